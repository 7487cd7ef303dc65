//! `cargo xtask bench`: how long users wait for a model, with the agent and without.
//!
//! `comparison` measures the agent and other tools, with a near and a distant store. From its `results`, `page` writes
//! docs/bench/README.md and `quotes` the figures of the READMEs.
//!
//! With options, it answers questions of developers: how fast a load is beside a program that only receives and writes
//! (`loads`), with several NICs (`nics`) or nodes (`nodes`) and over TCP with a queue and loss (`tcp`), how long a
//! short read waits (`reads`), how fast a complete model is read (`warm`), one on a shared file system (`share`) or in compressed layers (`layers`), and how long
//! engines take on a cold machine (`starts`) and during a download (`overlap`), also to a slow disk (`disk`). `large` is a scale model of a large machine.
//! `xet` compares downloads from a hub with those of Hugging Face's client. `scaling` shows how the time grows with the input.
//! `complete` shows what `run` adds to a start that needs no download. `minio` compares downloads from a real MinIO with s5cmd.
//! `readers` shows how long a program waits for its shards on a full link, and with a learned order.
//! `library` serves a library of models, beside FUSE mounts.
//!
//! The speed of a shared or virtual machine changes by the minute, so the contenders take turns, and the tables show
//! medians and ratios.

mod agent;
mod bar_chart;
mod baseline;
mod cache;
mod columns;
mod comparison;
mod complete;
mod contenders;
mod disk;
mod engines;
mod first_token;
mod large;
mod layers;
mod library;
mod loads;
mod memory;
mod minio;
mod mount;
mod nics;
mod nodes;
mod overlap;
mod page;
mod quotes;
mod reader;
mod readers;
mod reads;
mod results;
mod scaling;
mod share;
mod slow_disk;
mod starts;
mod table;
mod tcp;
mod usage;
mod warm;
mod xet;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::server::Server;
use xtask::{build, cmd, setup};

use crate::bench_pages::{self, Conditions, DISKS, LARGE, SCALING, SOURCES, STARTS};
use memory::MemoryReserve;
use quotes::MIN_ROUNDS;

/// Key prefix of the synthetic objects.
const PREFIX: &str = "synthetic/";
/// Fault rule for a slow tail: 1 % of the requests take 10 s. Usually a request takes about 0.1 s
/// (`fetch::request_size`).
const STALLS: &str = "stall=10000,op=get,probability=0.01,seed=7";

/// Options of `cargo xtask bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure only the columns whose names begin so, such as near, distant or distant-cdn; the others keep their figures
    #[arg(value_name = "COLUMN", conflicts_with_all = ["loads", "nics", "warm", "reads"])]
    columns: Vec<String>,
    /// Run only these tools, and only print the report
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["loads", "nics", "warm", "reads"])]
    tool: Vec<contenders::Tool>,
    /// Measure nothing; write the page and the figures of the READMEs again from docs/bench/results.json
    #[arg(long, exclusive = true)]
    rewrite: bool,
    /// Load small models once, and only print the report
    #[arg(long, conflicts_with_all = ["nics", "warm", "reads"])]
    quick: bool,
    /// Instead, compare loads to a disk and into memory with a program that only receives and writes, and with these other builds
    /// of the agent; without other builds, writes docs/bench/disks.md
    #[arg(long, visible_alias = "places", value_name = "AGENT", num_args = 0..)]
    loads: Option<Vec<PathBuf>>,
    /// With --loads, measure only the table with this title, such as "1 file on a disk", and only print it
    #[arg(long, value_name = "TITLE", requires = "loads")]
    table: Option<String>,
    /// Instead, load over several links of 1 Gbit/s; writes docs/bench/sources.md
    #[arg(long, conflicts_with = "loads")]
    nics: bool,
    /// Instead, read a complete model from an emulated slow disk and from the disk of this machine, with the agent and
    /// without it; installs the emulator; writes docs/bench/starts.md
    #[arg(long, conflicts_with_all = ["loads", "nics"])]
    warm: bool,
    /// Instead, time reads of 4 KiB while an object of 100 GB loads from a distant store; writes docs/bench/disks.md
    #[arg(long, conflicts_with_all = ["loads", "nics", "warm"])]
    reads: bool,
    /// Instead, download over emulated paths with delay, a queue and loss; a COLUMN is then a path, such as gigabit, slow or
    /// loss-1-short; writes docs/bench/sources.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads"])]
    tcp: bool,
    /// Instead, load from an emulated shared file system, beside cp and rclone; writes docs/bench/sources.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "tcp", "quick", "columns", "tool"])]
    share: bool,
    /// Instead, load a modelcar with gzip layers from a distant registry, beside crane and skopeo; writes
    /// docs/bench/sources.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick", "columns", "tool"])]
    layers: bool,
    /// Instead, start llama.cpp while its model loads to an emulated slow or small disk; writes docs/bench/disks.md and
    /// its bars in the READMEs; --quick measures only the bars; a COLUMN is then first, hub, cold, update or s5cmd, or
    /// sixth for only the first disk, and nothing is written
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "tool"])]
    disk: bool,
    /// Instead, start vLLM and transformers from an emulated slow disk (40 minutes); a COLUMN is then a table:
    /// transformers-recorded, transformers-unrecorded or first-command; writes docs/bench/starts.md
    #[arg(long, conflicts_with_all = ["loads", "nics", "warm", "reads", "tcp", "share", "quick", "tool"])]
    starts: bool,
    /// Instead, start engines during the download and after it; a COLUMN is then a table: llama, transformers, order or
    /// vllm; writes docs/bench/starts.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "share", "starts", "quick", "tool"])]
    overlap: bool,
    /// Instead, start engines alone and under `ossc-agent trace`; a COLUMN is then llama, transformers or vllm; writes
    /// docs/bench/starts.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick", "tool"])]
    trace: bool,
    /// Instead, download on several nodes that are peers, and on one; a COLUMN is then a case, such as shared, own-8,
    /// late or nics; writes docs/bench/cluster.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "share", "starts", "quick", "tool"])]
    nodes: bool,
    /// Instead, load in a scale model of 192 processors and 100 Gbit/s; a COLUMN is then a case, such as open, download or peers-2;
    /// their rows become the table of docs/bench/large.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "tool"])]
    large: bool,
    /// Instead, download from a hub with Xet's own server, beside hf_xet; a COLUMN is then a case, such as xet-slow;
    /// writes their rows of docs/bench/sources.md and their bars in the READMEs
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick"])]
    xet: bool,
    /// Instead, time ten times the JSON keys, traced files and objects of an update; a COLUMN is then json, trace or update,
    /// and nothing is written; writes docs/bench/scaling.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick", "tool"])]
    scaling: bool,
    /// Instead, time starts whose model is complete, with `run` and without, and count their requests; writes docs/bench/starts.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick", "columns", "tool"])]
    complete: bool,
    /// Instead, start the next release of a cached model beside s5cmd, and a model among 2,000; writes docs/bench/starts.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "columns", "tool"])]
    cache: bool,
    /// Instead, time a program that maps shards during a load; a COLUMN is then slow-store, slow-tcp, gigabit-tcp or order;
    /// writes docs/bench/starts.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick", "tool"])]
    readers: bool,
    /// Instead, download from a real MinIO, whose only checksum is MD5, beside s5cmd; writes docs/bench/sources.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "columns", "tool"])]
    minio: bool,
    /// Instead, serve a library of models in a real MinIO with llama.cpp's router, beside s3fs and rclone; a COLUMN is then
    /// token, storm or listing; writes docs/bench/starts.md
    #[arg(long, group = "builds", conflicts_with_all = ["loads", "nics", "warm", "reads", "starts", "quick", "tool"])]
    library: bool,
    /// With --library, --minio, --xet, --tcp, --nodes, --large, --layers, --disk, --share, --scaling, --complete, --readers, --trace or --overlap, measure this build
    /// of the agent, and only print the report; --tcp takes several, and --overlap also reads `OSSC_AGENT`
    #[arg(long, value_name = "PROGRAM", requires = "builds")]
    agent: Vec<PathBuf>,
    /// Number of connections of each contender of --loads
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    connections: u32,
    /// Rounds after the warm-up; with fewer than 5, only print the report [default: 5, and 21 with a near store or --complete]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: Option<u32>,
    /// Directory on the file system to measure (default: target/bench)
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Args {
    /// Whether the run has only the release agent, all tools and tables, the full models and enough rounds. Only such a
    /// run writes a page.
    fn is_standard(&self) -> bool {
        let is_release = self.agent.is_empty() && self.loads.as_ref().is_none_or(Vec::is_empty);
        let is_whole = self.tool.is_empty() && self.table.is_none();
        is_release && is_whole && !self.quick && self.rounds() >= MIN_ROUNDS
    }

    fn rounds(&self) -> usize {
        self.rounds.map_or(MIN_ROUNDS, |rounds| rounds as usize)
    }
}

/// Size of a load.
#[derive(Debug, Clone, Copy)]
struct Workload {
    files: u32,
    file_bytes: u64,
    connections: u32,
}

impl Workload {
    fn bytes(&self) -> u64 {
        u64::from(self.files) * self.file_bytes
    }

    /// Names of the files.
    fn names(&self) -> Vec<String> {
        (0..self.files).map(|file| format!("{file:02}.bin")).collect()
    }

    /// Key and size of each synthetic object.
    fn objects(&self) -> Vec<(String, u64)> {
        self.names().iter().map(|name| (format!("{PREFIX}{name}"), self.file_bytes)).collect()
    }
}

/// Installs and builds everything, runs the selected measurement, and prints or writes the report.
pub(crate) fn bench(args: &Args) -> Result<()> {
    if args.rewrite {
        return quotes::publish(&cmd::root(), &results::Results::read(&cmd::root())?);
    }
    // A wrong name is reported before the builds.
    if args.tcp {
        tcp::cases(&args.columns)?;
    } else if args.readers {
        readers::cases(&args.columns)?;
    } else if args.nodes {
        nodes::cases(&args.columns)?;
    } else if args.scaling {
        scaling::cases(&args.columns)?;
    } else if args.library {
        library::cases(&args.columns)?;
    } else if !args.disk && !args.starts && !args.overlap && !args.large && !args.trace && !args.xet {
        comparison::columns(&args.columns)?;
    }
    cmd::require_root("bench")?;
    setup::tests()?;
    let named = std::env::var_os("OSSC_AGENT").filter(|_| args.overlap).map(PathBuf::from);
    let agent = args.agent.first().or(named.as_ref()).map(PathBuf::as_path);
    if agent.is_none() {
        build::build()?;
    }
    match agent {
        _ if args.minio || args.library => {}
        None => Server::build()?,
        // The debug profile optimises the server, too.
        Some(_) => build::debug(&["oss-server"])?,
    }
    let directory = args.dir.clone().unwrap_or_else(|| cmd::root().join("target/bench"));
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let scratch = tempfile::Builder::new().prefix("run-").tempdir_in(&directory)?;
    let conditions = Conditions::observe(scratch.path(), args.is_standard() && named.is_none())?;
    let rounds = args.rounds();
    let (page, report) = if let Some(others) = &args.loads {
        (Some(DISKS), loads::report(args, others, &conditions, scratch.path()))
    } else if args.nics {
        (Some(SOURCES), nics::report(rounds, &conditions, scratch.path()))
    } else if args.reads {
        (Some(DISKS), reads::report(rounds, &conditions, scratch.path()))
    } else if args.warm {
        setup::slow_disk()?;
        (Some(STARTS), warm::report(rounds, &conditions, scratch.path()))
    } else if args.share {
        setup::shares::bench()?;
        (Some(SOURCES), share::report(rounds, agent, &conditions, scratch.path()))
    } else if args.layers {
        (Some(SOURCES), layers::report(rounds, agent, &conditions, scratch.path()))
    } else if args.minio {
        (Some(SOURCES), minio::report(args, &conditions, scratch.path()))
    } else if args.library {
        (None, library::report(args, &conditions))
    } else if args.disk {
        setup::slow_disk()?;
        (
            args.columns.is_empty().then_some(DISKS),
            disk::report(rounds, args.quick, &args.columns, agent, &conditions, scratch.path()),
        )
    } else if args.starts {
        setup::slow_disk()?;
        let report = starts::report(&args.columns, rounds, &conditions);
        (None, report)
    } else if args.overlap {
        (None, overlap::report(&args.columns, rounds, agent, &conditions))
    } else if args.trace {
        (None, overlap::trace_report(&args.columns, rounds, agent, &conditions))
    } else if args.xet {
        (None, xet::report(args, &conditions, scratch.path()))
    } else if args.scaling {
        (args.columns.is_empty().then_some(SCALING), scaling::report(args, &conditions, scratch.path()))
    } else if args.complete {
        (Some(STARTS), complete::report(args, &conditions))
    } else if args.cache {
        (Some(STARTS), cache::report(args, &conditions, scratch.path()))
    } else if args.large {
        (Some(LARGE), large::report(args, &conditions, scratch.path()))
    } else if args.tcp {
        (None, tcp::report(args, &conditions, scratch.path()))
    } else if args.readers {
        (None, readers::report(args, &conditions))
    } else if args.nodes {
        (None, nodes::report(args, &conditions, scratch.path()))
    } else {
        (None, comparison::report(args, &conditions, scratch.path()))
    };
    scratch.close().context("cannot remove the files of the bench")?;
    let report = report?;
    println!("{report}");
    page.map_or(Ok(()), |page| bench_pages::publish(page, &report, &conditions))
}

/// The items whose names begin with one of `prefixes`, or all.
fn select<'a, T>(items: &'a [T], name: fn(&T) -> &'static str, prefixes: &[String]) -> Result<Vec<&'a T>> {
    let matches = |item: &T, prefix: &String| name(item).starts_with(&prefix.to_lowercase());
    for prefix in prefixes {
        let known = items.iter().map(name).collect::<Vec<_>>().join(", ");
        ensure!(
            items.iter().any(|item| matches(item, prefix)),
            "no column begins with `{prefix}`; there are {known}"
        );
    }
    let is_selected = |item: &&T| prefixes.is_empty() || prefixes.iter().any(|prefix| matches(item, prefix));
    Ok(items.iter().filter(is_selected).collect())
}

/// The order of `count` contenders in a round. Each round starts with another one, so that none always runs first.
fn turns(round: usize, count: usize) -> impl Iterator<Item = usize> {
    (round..round + count).map(move |turn| turn % count)
}

/// Compiles a C or Go program of xtask/bench. Returns the path of the executable.
fn compile(source: &str) -> Result<PathBuf> {
    let target = cmd::root().join("target/bench");
    fs::create_dir_all(&target)?;
    let program = target.join(source).with_extension("");
    let (compiler, arguments): (_, &[_]) = if source.ends_with(".go") {
        ("go", &["build", "-o"])
    } else {
        ("cc", &["-O2", "-Wall", "-Wextra", "-Werror", "-pthread", "-o"])
    };
    let libraries: &[_] = match source {
        "baseline.c" => &["-lssl", "-lcrypto"],
        "large.c" => &["-shared", "-fPIC"],
        _ => &[],
    };
    let source = cmd::root().join("xtask/bench").join(source);
    cmd::run(Command::new(compiler).args(arguments).arg(&program).arg(source).args(libraries))?;
    Ok(program)
}

/// Writes back dirty pages and drops the page cache, so that runs do not influence each other. Returns the memory
/// reserve of the next run, which must be kept until the run has ended.
fn reset_page_cache(bytes: u64) -> Result<MemoryReserve> {
    cmd::run_quietly(&mut Command::new("sync"))?;
    fs::write("/proc/sys/vm/drop_caches", "1").context("cannot drop the page cache")?;
    // Reads the agent's program back into the page cache, because the time to read it should not be measured.
    drop(fs::read(agent::release_build()));
    MemoryReserve::fill(bytes)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn other_builds_fewer_rounds_and_single_tools_are_not_standard() {
        for (line, expected) in [
            ("bench", true),
            ("bench --loads", true),
            ("bench --trace --rounds=5 llama", true),
            ("bench --nics --rounds=4", false),
            ("bench --layers --agent=old", false),
            ("bench --loads old", false),
            ("bench --disk --quick", false),
            ("bench --tool=s5cmd", false),
        ] {
            assert_eq!(CommandLine::parse_from(line.split(' ')).args.is_standard(), expected, "{line}");
        }
    }
}
