//! Bench: downloads over the kernel's TCP, on paths with delay, a queue and loss.
//!
//! Beside the time, it reports what a tool does to the path: how many packets the path drops, and how many connections
//! the tool opens. `test_network::path` emulates the paths.

use std::fmt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use test_network::SERVER;
use test_network::path::CongestionControl::{self, Bbr, Cubic};
use test_network::path::{EmulatedPath, Shape};
use xtask::server::{Dialect, Server, Settings};
use xtask::setup;

use super::columns::describe_files;
use super::comparison::QUICK_DIVISOR;
use super::contenders::{Run, Tool};
use super::memory::MemoryReserve;
use super::mount::{Mount, TMPFS_OPTIONS};
use super::quotes::MIN_ROUNDS;
use super::reader::{self, Reader};
use super::table::{median, sorted};
use super::{Args, Workload, agent, page, select, turns};
use crate::bench_pages::{self, Conditions, SOURCES};

/// Number of files of each model.
const FILES: u32 = 4;
/// Time after the start of a tool at which its connections are counted.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// Another tool is stopped, and left out of later rounds, when it has taken this many times as long as the agent. It might take hours.
const MAX_SLOWDOWN: f64 = 2.0;

/// What the server stands for, and the tools that download from it.
#[derive(Debug, Clone, Copy)]
struct Store {
    /// None = each tool gets the protocol that it is made for.
    dialect: Option<Dialect>,
    tools: &'static [Tool],
}

const ANY: Store =
    Store { dialect: None, tools: &[Tool::AgentDownload, Tool::S5cmd, Tool::Crt, Tool::HfTransfer] };
/// Its blobs have no MD5, like those that were uploaded in blocks.
const AZURE: Store = Store { dialect: Some(Dialect::Azure), tools: &[Tool::AgentDownload, Tool::RcloneCopy] };
const REGISTRY: Store =
    Store { dialect: Some(Dialect::Registry), tools: &[Tool::AgentDownload, Tool::OrasPull] };

/// A path and a model.
#[derive(Debug)]
pub(super) struct Case {
    /// Name on the command line.
    name: &'static str,
    shape: Shape,
    file_mib: u64,
    store: Store,
}

const CASES: [Case; 11] = [
    Case { name: "gigabit-cubic", shape: shape(30, 1000, 20, 0.0, Cubic), file_mib: 256, store: ANY },
    Case { name: "gigabit-bbr-short", shape: shape(100, 1000, 20, 0.001, Bbr), file_mib: 256, store: ANY },
    Case { name: "gigabit-bbr-long", shape: shape(100, 1000, 20, 0.001, Bbr), file_mib: 640, store: ANY },
    Case { name: "slow-bbr", shape: shape(30, 100, 50, 0.0, Bbr), file_mib: 40, store: ANY },
    Case { name: "slow-bufferbloat", shape: shape(40, 10, 500, 0.0, Cubic), file_mib: 6, store: ANY },
    Case { name: "loss-1-short", shape: shape(150, 200, 50, 0.01, Cubic), file_mib: 180, store: ANY },
    Case { name: "loss-1-long", shape: shape(150, 200, 50, 0.01, Cubic), file_mib: 360, store: ANY },
    Case { name: "loss-2-short", shape: shape(200, 100, 50, 0.02, Cubic), file_mib: 20, store: ANY },
    Case { name: "loss-2-long", shape: shape(200, 100, 50, 0.02, Cubic), file_mib: 180, store: ANY },
    Case { name: "azure", shape: shape(30, 1000, 20, 0.0, Cubic), file_mib: 640, store: AZURE },
    Case { name: "registry", shape: shape(30, 1000, 20, 0.0, Cubic), file_mib: 640, store: REGISTRY },
];

/// A path of 1 Gbit/s has jumbo frames, because the emulation would otherwise take a processor from the tools.
const fn shape(rtt_ms: u64, mbit: u32, queue_ms: u64, loss: f64, sender: CongestionControl) -> Shape {
    Shape { loss, sender, mtu: if mbit >= 1000 { 9000 } else { 1500 }, ..Shape::new(rtt_ms, mbit, queue_ms) }
}

/// A row of a table.
struct Contender {
    name: String,
    tool: Tool,
    dialect: Dialect,
    /// Program of the agent.
    agent: PathBuf,
}

/// Result of one download.
#[derive(Debug, Clone, Copy)]
struct Download {
    seconds: f64,
    /// Share of the server's packets.
    dropped: f64,
    peak_connections: usize,
    /// Most memory of the tool itself, in bytes.
    peak_memory: Option<u64>,
    /// Connections after [`SETTLED_AFTER`], unless the download had ended.
    settled_connections: Option<usize>,
}

/// A download that was stopped after so many seconds.
#[derive(Debug, Clone, Copy)]
struct TooSlow(f64);

impl fmt::Display for TooSlow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "more than {:.0}", self.0.floor())
    }
}

/// The downloads of a contender, or the text that stands for them after a failure.
type Downloads = Result<Vec<Download>, String>;

/// What all downloads share.
struct Bench {
    reader: Reader,
    /// Folder of the Python packages with tools.
    packages: PathBuf,
    memory: Mount,
    /// Directory below `target` with the test server.
    server_build: Option<&'static str>,
}

/// The cases whose names begin with one of `names`, or all.
pub(super) fn cases(names: &[String]) -> Result<Vec<&'static Case>> {
    select(&CASES, |case| case.name, names)
}

/// Runs the measurement and returns the report.
pub(super) fn report(args: &Args, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let cases = cases(&args.columns)?;
    let is_measured = |tool: &Tool| cases.iter().any(|case| case.store.tools.contains(tool));
    if let Some(tool) = args.tool.iter().find(|tool| !is_measured(tool)) {
        bail!("--tcp does not measure {} on these paths", tool.name());
    }
    let bench = Bench {
        reader: Reader::compile()?,
        packages: setup::contender_wheels()?,
        memory: Mount::tmpfs(scratch.join("memory"), TMPFS_OPTIONS)?,
        server_build: (!args.agent.is_empty()).then_some("debug"),
    };
    let rounds = args.rounds.map_or(if args.quick { 1 } else { MIN_ROUNDS }, |rounds| rounds as usize);
    let mut text = String::new();
    for case in cases {
        let contenders = contenders(args, case.store);
        let file_bytes = (case.file_mib << 20) / if args.quick { QUICK_DIVISOR } else { 1 };
        let workload = Workload { files: FILES, file_bytes, connections: 0 };
        let mut results: Vec<Downloads> = vec![Ok(Vec::new()); contenders.len()];
        let mut agent_seconds = None;
        for round in 0..rounds {
            for turn in turns(round, contenders.len()) {
                let (contender, Ok(downloads)) = (&contenders[turn], &mut results[turn]) else { continue };
                let name = format!("{}, round {}, {}", case.name, round + 1, contender.name);
                let shape = Shape { seed: round as u64, ..case.shape };
                let is_agent = contender.tool == Tool::AgentDownload;
                let limit =
                    agent_seconds.filter(|_| !is_agent).map_or(f64::MAX, |seconds| seconds * MAX_SLOWDOWN);
                // Each download has its own thread, because it changes the network namespace of the thread.
                let run = || bench.download(contender, shape, workload, limit);
                match thread::scope(|scope| scope.spawn(run).join())
                    .map_err(|_| anyhow!("{name} panicked"))?
                {
                    Ok(download) => {
                        eprintln!("{name}: {download:.3?}");
                        agent_seconds = if is_agent { Some(download.seconds) } else { agent_seconds };
                        downloads.push(download);
                    }
                    Err(error) => {
                        eprintln!("{name} failed: {error:#}");
                        results[turn] =
                            Err(error.downcast_ref().map_or("failed".to_owned(), TooSlow::to_string));
                    }
                }
            }
        }
        let rows = contenders.iter().map(|contender| contender.name.as_str()).zip(&results);
        let section = format!("### {}\n\n{conditions}\n{}\n", case.name, table(case, workload, rows));
        bench_pages::publish(SOURCES, &section, conditions)?;
        text += &section;
    }
    Ok(text)
}

/// The selected tools, with each selected build of the agent.
fn contenders(args: &Args, store: Store) -> Vec<Contender> {
    let mut contenders = Vec::new();
    for &tool in store.tools.iter().filter(|tool| args.tool.is_empty() || args.tool.contains(tool)) {
        let new =
            |name, agent| Contender { name, tool, dialect: store.dialect.unwrap_or(tool.dialect()), agent };
        if tool == Tool::AgentDownload && !args.agent.is_empty() {
            contenders.extend(args.agent.iter().map(|agent| new(agent.display().to_string(), agent.clone())));
        } else {
            contenders.push(new(tool.name().to_owned(), agent::release_build()));
        }
    }
    contenders
}

impl Bench {
    /// Downloads the model over a new path, about which the kernel has cached no metrics. `limit` is in seconds.
    fn download(
        &self,
        contender: &Contender,
        shape: Shape,
        workload: Workload,
        limit: f64,
    ) -> Result<Download> {
        // The emulated path leads to no registry of packages.
        match contender.tool {
            Tool::RcloneCopy => drop(setup::rclone()?),
            Tool::OrasPull => drop(setup::oras()?),
            _ => {}
        }
        let path = EmulatedPath::new(shape)?;
        let settings = Settings {
            synthetic: workload.objects(),
            dialect: contender.dialect,
            public: true,
            listen: Some(format!("{SERVER}:0").parse()?),
            build: self.server_build,
            ..Settings::default()
        };
        let server = path.on_server(move || Server::start(&settings))??;
        let (work, files) = (tempfile::tempdir_in(self.memory.path())?, workload.names());
        let _reserve = MemoryReserve::fill(workload.bytes())?;
        let run = Run {
            server: &server,
            agent: &contender.agent,
            files: &files,
            file_bytes: workload.file_bytes,
            packages: &self.packages,
            work: work.path(),
        };
        let mut settled_connections = None;
        let timing = run.download(contender.tool, |elapsed| {
            if elapsed >= SETTLED_AFTER {
                settled_connections.get_or_insert_with(|| path.counters().connections);
            }
            ensure!(elapsed.as_secs_f64() < limit, TooSlow(limit));
            Ok(())
        })?;
        let counters = path.counters();
        let files: Vec<_> = files.iter().map(|file| run.model_dir().join(file)).collect();
        let bytes = reader::run(&mut self.reader.command("once", &files))?.bytes;
        ensure!(bytes == Some(workload.bytes()), "the files have {bytes:?} bytes, not {}", workload.bytes());
        Ok(Download {
            seconds: timing.seconds,
            dropped: counters.dropped_share(),
            peak_connections: counters.peak_connections,
            peak_memory: timing.max_rss,
            settled_connections,
        })
    }
}

/// The path and the table of a case.
fn table<'a>(
    case: &Case,
    workload: Workload,
    rows: impl Iterator<Item = (&'a str, &'a Downloads)>,
) -> String {
    let Shape { rtt, mbit, queue, loss, sender, mtu, .. } = case.shape;
    let link_seconds = case.shape.transmission_time(workload.bytes()).as_secs_f64();
    let row = |(name, downloads): (&str, &Downloads)| {
        let downloads = match downloads {
            Ok(downloads) => downloads,
            Err(text) => return format!("| {name} | {text} | - | - | - | - | - |\n"),
        };
        let figure = |decimals: usize, value: &dyn Fn(&Download) -> Option<f64>| {
            let median = median(&sorted(downloads.iter().filter_map(value)));
            if median.is_nan() { "-".to_owned() } else { format!("{median:.decimals$}") }
        };
        format!(
            "| {name} | {} | {} | {} | {} | {} | {} |\n",
            page::seconds(downloads.iter().map(|download| download.seconds)),
            figure(2, &|download| Some(link_seconds / download.seconds)),
            figure(1, &|download| Some(download.dropped * 100.0)),
            figure(0, &|download| Some(download.peak_connections as f64)),
            figure(0, &|download| download.settled_connections.map(|count| count as f64)),
            figure(0, &|download| download.peak_memory.map(|bytes| (bytes >> 20) as f64)),
        )
    };
    format!(
        "{} over {mbit} Mbit/s, with a round trip of {rtt:?}, a queue of {queue:?}, {:.1} % loss, {} and an MTU of \
         {mtu}. The link alone needs {link_seconds:.1} s.\n\n\
         | tool | seconds | share of the link | dropped packets, % | peak connections | connections after {SETTLED_AFTER:?} | peak memory, MiB |\n\
         |---|---|---|---|---|---|---|\n{}",
        describe_files(workload.files, workload.file_bytes),
        loss * 100.0,
        sender.name().to_uppercase(),
        rows.map(row).collect::<String>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_medians_and_marks_what_was_not_measured() {
        let download = |seconds, dropped, peak_connections, settled_connections| Download {
            seconds,
            dropped,
            peak_connections,
            peak_memory: Some(40 << 20),
            settled_connections,
        };
        let long = vec![
            download(10.0, 0.01, 30, Some(9)),
            download(16.0, 0.2, 90, Some(70)),
            download(9.0, 0.02, 8, Some(8)),
        ];
        let short = vec![download(4.0, 0.0, 4, None)];
        let rows = [("long", &Ok(long)), ("short", &Ok(short)), ("slow", &Err(TooSlow(20.9).to_string()))];
        let workload = Workload { files: 4, file_bytes: 250_000_000, connections: 0 };
        let text = table(&CASES[0], workload, rows.into_iter());
        let rows = "| long | 10.0 (9.0-16.0) | 0.80 | 2.0 | 30 | 9 | 40 |\n| short | 4.0 | 2.00 | 0.0 | 4 | - | 40 |\n\
                    | slow | more than 20 | - | - | - | - | - |\n";
        assert!(text.contains("The link alone needs 8.0 s.") && text.ends_with(rows), "{text}");
    }
}
