//! Bench: compares loads to a disk and into memory with a baseline program. That program only receives and writes. The report
//! is in docs/bench/disks.md.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use xtask::server::{Server, Settings};

use super::baseline::{Baseline, Mode};
use super::mount::{Mount, TMPFS_OPTIONS};
use super::table::{self, Row, Sample};
use super::{Args, STALLS, Workload, agent, reset_page_cache, turns};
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
         {gib} GiB are loaded from the local test server with {connections} connections, over plain HTTP unless a row says otherwise. \
         The baseline program ([baseline.c](../../xtask/bench/baseline.c)) only receives and writes bytes, in pieces of \
         {DISK_BUFFER_KIB} KiB on the disk and {MEMORY_BUFFER_KIB} KiB in memory. In memory, it can also receive into mappings of the \
         files, which saves a copy, as the agent does. The files on the disk fit into the page cache. The files in memory are on a \
         tmpfs with huge pages (`{TMPFS_OPTIONS}`).\n"
    );
    for files in FILES {
        let workload = Workload { files, file_bytes: (gib << 30) / u64::from(files), connections };
        let plain = Settings { synthetic: workload.objects(), public: true, ..Settings::default() };
        let server = &Server::start(&plain)?;
        let rows = |(name, mode): (&str, Mode)| {
            let own = [
                ("recv + pwrite (baseline)", Loader::Baseline(Mode::Buffers)),
                (name, Loader::Baseline(mode)),
                ("ossc-agent", Loader::Agent(None)),
            ];
            let others = others.iter().map(|other| (other.display().to_string(), Loader::Agent(Some(other))));
            let all = own.into_iter().map(|(name, loader)| (name.to_owned(), loader)).chain(others);
            all.map(|(name, loader)| (name, loader, server)).collect::<Vec<_>>()
        };
        let (tls, stalls);
        let mut on_disk = rows(("recv + pwrite, aligned buffers", Mode::AlignedBuffers));
        if others.is_empty() && files > 1 {
            tls = Server::start(&Settings { tls: Some(scratch.join("ca.pem")), ..plain.clone() })?;
            stalls = Server::start(&Settings { faults: vec![STALLS.to_owned()], ..plain.clone() })?;
            on_disk.extend([
                ("ossc-agent, 1 % of the requests stall for 10 s".to_owned(), Loader::Agent(None), &stalls),
                (
                    "recv + decrypt + pwrite, aligned buffers, https".to_owned(),
                    Loader::Baseline(Mode::Tls),
                    &tls,
                ),
                ("ossc-agent, https".to_owned(), Loader::Agent(None), &tls),
            ]);
        }
        let in_memory = rows(("recv into a mapping", Mode::Mappings));
        for (place, directory, buffer_kib, contenders) in [
            ("on a disk", disk.as_path(), DISK_BUFFER_KIB, on_disk),
            ("in memory", memory.path(), MEMORY_BUFFER_KIB, in_memory),
        ] {
            let title = format!("{files} {} {place}", if files == 1 { "file" } else { "files" });
            eprintln!("{title}");
            let load = |loader, server: &Server| match loader {
                Loader::Baseline(mode) => baseline.run(server, workload, buffer_kib, directory, mode),
                Loader::Agent(program) => agent::run(program, server, workload, directory),
            };
            text += &format!("\n### {title}\n\n{}", measure(contenders, rounds, workload.bytes(), load)?);
        }
    }
    Ok(text)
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
