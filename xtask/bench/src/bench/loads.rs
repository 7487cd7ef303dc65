//! Bench: compares loads to a disk and into memory with a baseline program. That program only receives and writes. The report
//! is in docs/bench/disks.md.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use xtask::server::{BUCKET, Dialect, Server, Settings};
use xtask::{cmd, setup};

use super::baseline::{Baseline, Mode};
use super::mount::{Mount, TMPFS_OPTIONS};
use super::table::{self, Row, Sample};
use super::{Args, PREFIX, STALLS, Workload, agent, reset_page_cache, turns, usage};
use crate::bench_pages::Conditions;

/// Numbers of the files of the models, which have the same size.
const FILES: [u32; 2] = [8, 1];
/// Buffer sizes of the baseline program, the fastest for a disk and for memory. Of a whole huge page, the kernel zeroes
/// nothing before the write.
const DISK_BUFFER_KIB: u32 = 128;
const MEMORY_BUFFER_KIB: u32 = 2048;

/// The program of a row.
#[derive(Clone, Copy)]
enum Loader<'a> {
    Baseline(Mode),
    /// The agent of this source tree, or another build.
    Agent(Option<&'a Path>),
    S5cmd,
}

/// A row: its name, its program, and the server that this loads from.
type Contender<'a> = (String, Loader<'a>, &'a Server);

/// Runs the measurement and returns the report. `others` are further builds of the agent.
pub(super) fn report(
    args: &Args,
    others: &[PathBuf],
    conditions: &Conditions,
    scratch: &Path,
) -> Result<String> {
    let (rounds, connections) = (args.rounds(), args.connections);
    let gib: u64 = if args.quick { 1 } else { 4 };
    let baseline = Baseline::compile()?;
    let memory = Mount::tmpfs(scratch.join("memory"), TMPFS_OPTIONS)?;
    let disk = scratch.join("disk");
    fs::create_dir_all(&disk)?;
    let mut text = format!(
        "## A model on a disk and in memory\n\n\
         Written by `cargo xtask bench --loads`. Each figure is the median of {rounds} interleaved rounds after a \
         warm-up, with the slowest and the fastest round in brackets.\n\n{conditions}\n\
         {gib} GiB are loaded from the local test server with {connections} connections, over plain HTTP unless a title says otherwise. \
         The store has a CRC-64, which only the agent compares. s5cmd has its default number of connections. No contender syncs, so the agent has `--no-fsync`. \
         The baseline program ([baseline.c](../../xtask/bench/baseline.c)) only receives and writes bytes, in pieces of \
         {DISK_BUFFER_KIB} KiB on the disk and {MEMORY_BUFFER_KIB} KiB in memory. In memory, it can also receive into mappings of the \
         files, which saves a copy, as the agent does. The files on the disk fit into the page cache. The files in memory are on a \
         tmpfs with huge pages (`{TMPFS_OPTIONS}`).\n"
    );
    let mut titles = Vec::new();
    for files in FILES {
        let workload = Workload { files, file_bytes: (gib << 30) / u64::from(files), connections };
        let plain = Settings { synthetic: workload.objects(), public: true, ..Settings::default() };
        let server = &Server::start(&plain)?;
        let stalling = &Server::start(&Settings { faults: vec![STALLS.to_owned()], ..plain.clone() })?;
        // s5cmd speaks only the protocol of S3.
        let tls = Settings { tls: Some(scratch.join("ca.pem")), dialect: Dialect::S3, ..plain.clone() };
        let tls = &Server::start(&tls)?;

        let pwrite = ("recv + pwrite (baseline)", Loader::Baseline(Mode::Buffers));
        let aligned = ("recv + pwrite, aligned buffers", Loader::Baseline(Mode::AlignedBuffers));
        let mappings = ("recv into a mapping", Loader::Baseline(Mode::Mappings));
        let decrypt = ("recv + decrypt + pwrite (baseline)", Loader::Baseline(Mode::Tls));

        let mut on_disk = contenders([pwrite, aligned], others, server);
        if others.is_empty() && files > 1 {
            let name = "ossc-agent, 1 % of the requests stall for 10 s".to_owned();
            on_disk.push((name, Loader::Agent(None), stalling));
        }
        let over_tls = contenders([decrypt, ("s5cmd", Loader::S5cmd)], others, tls);
        let in_memory = contenders([pwrite, mappings], others, server);

        for (place, directory, buffer_kib, contenders) in [
            ("on a disk", disk.as_path(), DISK_BUFFER_KIB, on_disk),
            ("on a disk, over https", disk.as_path(), DISK_BUFFER_KIB, over_tls),
            ("in memory", memory.path(), MEMORY_BUFFER_KIB, in_memory),
        ] {
            let title = format!("{files} {} {place}", if files == 1 { "file" } else { "files" });
            titles.push(title.clone());
            if args.table.as_ref().is_some_and(|wanted| *wanted != title) {
                continue;
            }

            eprintln!("{title}");
            let load = |loader, server: &Server| match loader {
                Loader::Baseline(mode) => baseline.run(server, workload, buffer_kib, directory, mode),
                Loader::Agent(program) => agent::run(program, server, workload, directory),
                Loader::S5cmd => run_s5cmd(server, directory),
            };
            text += &format!("\n### {title}\n\n{}", measure(contenders, rounds, workload.bytes(), load)?);
        }
    }

    if let Some(wanted) = &args.table {
        ensure!(titles.contains(wanted), "no table has the title `{wanted}`; there are {titles:?}");
    }
    Ok(text)
}

/// The rows of one table: two programs to compare with, the agent, and the `others` builds of it.
fn contenders<'a>(
    references: [(&str, Loader<'a>); 2],
    others: &'a [PathBuf],
    server: &'a Server,
) -> Vec<Contender<'a>> {
    let mut rows: Vec<_> = references.map(|(name, loader)| (name.to_owned(), loader, server)).into();
    rows.push(("ossc-agent".to_owned(), Loader::Agent(None), server));
    for other in others {
        rows.push((other.display().to_string(), Loader::Agent(Some(other)), server));
    }
    rows
}

/// Downloads the model with s5cmd into an empty folder below `directory`, and removes it.
fn run_s5cmd(server: &Server, directory: &Path) -> Result<Sample> {
    let s5cmd = setup::contender_wheels()?.join("s5cmd/bin/s5cmd");
    let target = tempfile::tempdir_in(directory)?;
    let report = target.path().join("usage");

    let mut time = cmd::die_with_parent(usage::program()?);
    usage::report_to(&mut time, &report);
    time.arg(s5cmd).args(["--log=error", "--endpoint-url", server.endpoint()]);
    time.args(["cp", &format!("s3://{BUCKET}/{PREFIX}*")]);
    time.arg(target.path().join(""));

    time.envs(server.environment(PREFIX)).env("AWS_EC2_METADATA_DISABLED", "true").env("no_proxy", "*");
    time.env_remove("AWS_CA_BUNDLE").envs(server.ca_file().map(|file| ("SSL_CERT_FILE", file)));
    cmd::run_quietly(&mut time)?;
    usage::read(&report)
}

/// Lets the contenders load `bytes` in turns, and returns their table.
fn measure<'a>(
    contenders: Vec<Contender<'a>>,
    rounds: usize,
    bytes: u64,
    load: impl Fn(Loader<'a>, &Server) -> Result<Sample>,
) -> Result<String> {
    let mut samples: Vec<Vec<Sample>> = vec![Vec::new(); contenders.len()];
    for round in 0..=rounds {
        for contender in turns(round, contenders.len()) {
            let _memory = reset_page_cache(bytes)?;
            let (name, loader, server) = &contenders[contender];
            let sample = load(*loader, server)?;
            eprintln!("round {round}, {name}: {:.2} s", sample.seconds);
            // The first round is the warm-up.
            samples[contender].extend((round > 0).then_some(sample));
        }
    }
    let rows = contenders.into_iter().zip(&samples);
    Ok(table::markdown(&rows.map(|((name, ..), samples)| Row::new(name, bytes, samples)).collect::<Vec<_>>()))
}
