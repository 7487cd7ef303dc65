//! Bench: loads in a scale model of a machine with 192 processors and 100 Gbit/s.
//!
//! The report is docs/bench/large.md. `model` runs one load.

mod model;

use std::path::Path;

use anyhow::{Context, Result};

use self::model::{Case, Model, Outcome, Place, Program};
use super::table::{median, sorted};
use super::{Args, agent, select};

const METHOD: &str = "\
## Method

- **The agent is the real one**, with a [preloaded library](../../xtask/bench/large.c) that shows it 192 processors. Each byte stands for 128, and a thread
  sleeps for as long as a processor would work on those. A file on a disk admits one writer at a time.
- **The load** has 332 GB in 15 files, for which 100 Gbit/s need 26.6 s. The store answers after 20 ms, and gives a connection 200 MB/s, over https unless
  a row says otherwise. Peers share one such link to the store. A reader maps the files in turn; with a learned order, from the last to the first.
- **The costs** are seconds of a processor for a GB: 0.35 to receive, 0.45 more for TLS, 0.2 to send (1.1 with TLS), and 1.1 for SHA-256. A write takes 0.7
  on Linux 5.10, so a file needs at least 15.5 s. It takes 0.4 in memory, and with the large folios of a kernel that holds readers at mmap(2): 8.9 s.
  SHA-256 is [measured](../developers/data-path.md); the others are estimates from [loads on two processors](places.md).
- **The disk** writes 15 GB/s, behind a dirty limit of 100 GB.
- **Limits.** The model is not checked against a real machine. It has no memory bandwidth and no NUMA, and the reader's work is not scaled. Each write is a
  whole block, so threads wait longer for each other than real ones do. One node keeps more than one real processor of 2 GHz busy, so two of those limit
  the cases with peers or a hub.
";

const OPEN: Case = Case {
    program: Program::HeldAtOpen,
    place: Place::FastDisk,
    files: 15,
    nodes: 1,
    has_tls: true,
    has_order: false,
    gigabits: 100,
};
const MMAP: Case = Case { program: Program::HeldAtMmap, ..OPEN };
const DOWNLOAD: Case = Case { program: Program::Download, ..OPEN };

/// The name of each case on the command line and in the table.
const CASES: [(&str, &str, Case); 16] = [
    ("open-https", "a reader held at open(2)", OPEN),
    (
        "open-order",
        "held at open(2), with a learned order, over http",
        Case { has_tls: false, has_order: true, ..OPEN },
    ),
    ("open-memory", "held at open(2), `--in-memory`", Case { place: Place::Memory, ..OPEN }),
    ("mmap-http", "a reader held at mmap(2), over http", Case { has_tls: false, ..MMAP }),
    ("mmap-order", "held at mmap(2), with a learned order", Case { has_order: true, ..MMAP }),
    ("download", "`download`", DOWNLOAD),
    ("hub", "`download` from a hub, with SHA-256", Case { program: Program::HubDownload, ..OPEN }),
    ("peers-2-plain", "`download` on 2 peers, without TLS", Case { nodes: 2, has_tls: false, ..DOWNLOAD }),
    ("peers-2-tls", "`download` on 2 peers", Case { nodes: 2, ..DOWNLOAD }),
    ("peers-4-plain", "`download` on 4 peers, without TLS", Case { nodes: 4, has_tls: false, ..DOWNLOAD }),
    ("peers-4-tls", "`download` on 4 peers", Case { nodes: 4, ..DOWNLOAD }),
    ("many-files", "60 files, held at open(2)", Case { files: 60, ..OPEN }),
    (
        "one-memory",
        "one file, `--in-memory`, over http",
        Case { files: 1, place: Place::Memory, has_tls: false, ..OPEN },
    ),
    ("one-disk", "one file on a disk", Case { files: 1, ..OPEN }),
    ("slow-disk", "a disk of 2 GB/s, held at open(2)", Case { place: Place::SlowDisk, ..OPEN }),
    ("400", "400 Gbit/s, `--in-memory`", Case { gigabits: 400, place: Place::Memory, ..OPEN }),
];
/// The options of the columns. The second ones are the Connector's `vcpus` and `workers`.
const SETTINGS: [&str; 2] = ["", "--threads 32 --connections 32"];

/// Runs the measurement and returns the report. `--quick` leaves out the second column.
pub(super) fn report(args: &Args, machine: &str, scratch: &Path) -> Result<String> {
    let cases = select(&CASES, |case| case.0, &args.columns)?;
    let model = Model::new(
        args.agent.first().cloned().unwrap_or_else(agent::release_build),
        args.agent.first().map(|_| "debug"),
    )?;
    let (rounds, settings) = if args.quick { (1, &SETTINGS[..1]) } else { (5, &SETTINGS[..]) };
    let rounds = args.rounds.unwrap_or(rounds);
    let mut samples = vec![vec![Vec::new(); settings.len()]; cases.len()];
    for round in 1..=rounds {
        for ((name, _, case), samples) in cases.iter().zip(&mut samples) {
            for (options, samples) in settings.iter().zip(samples) {
                let outcome = model.load(*case, options, scratch).context(*name)?;
                eprintln!("round {round}, {name} {options}: {outcome:.3?}");
                samples.push(outcome);
            }
        }
    }
    let mut text = format!(
        "# A model of a large machine\n\n\
         **These are figures of a scale model, not of a real machine.** Written by `cargo xtask bench --large`, on this one:\n\n\
         {machine}\n{METHOD}\n## Results\n\n\
         The share of the link from the start of the command until the reader ends or the last file is verified, and the seconds until the first file is complete. Medians; rounds: {rounds}.\n\n\
         | | defaults | first file | `vcpus: 32, workers: 32` | first file |\n|---|---|---|---|---|\n"
    );
    for ((_, title, _), samples) in cases.iter().zip(&samples) {
        text += &format!("| {title} |{}\n", samples.iter().map(|it| cells(it)).collect::<String>());
    }
    Ok(text)
}

fn cells(outcomes: &[Outcome]) -> String {
    let of = |figure: fn(&Outcome) -> f64| median(&sorted(outcomes.iter().map(figure)));
    format!(" {:.2} | {:.1} |", of(|it| it.share_of_link), of(|it| it.first_file_seconds))
}
