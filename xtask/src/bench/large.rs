//! Bench: loads in a scale model of a machine with 192 processors and 100 Gbit/s.
//!
//! The report is docs/bench/large.md. `model` runs one load.

mod model;

use std::cmp::Reverse;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use anyhow::{Context, Result};

use self::model::{Case, Model, Outcome, Place, Program};
use super::table::{median, sorted};
use super::{Args, agent, select};

pub(super) const PAGE: &str = "docs/bench/large.md";

const METHOD: &str = "\
## Method

- **The agent is the real one**, with a [preloaded library](../../xtask/bench/large.c) that shows it 192 processors. Each byte stands for 512, and a thread
  sleeps for as long as a processor would work on those. A file on a disk admits one writer at a time.
- **The load** has 664 GB in 15 files, for which 100 Gbit/s need 53.1 s. The store answers after 20 ms, and gives a connection 200 MB/s, over https unless
  a row says otherwise. Peers share one such link to the store. A reader maps the files in turn; with a learned order, from the last to the first.
- **The costs** are seconds of a Xeon with 2 GHz for a GB, from `download --threads 1` of 1 GiB over loopback, medians of 5: 0.79 to receive, 2.2 with TLS,
  1.11 in pwrite(2) on ext4 without large folios, as on Linux 5.10, 0.59 with them, as for readers held at mmap(2), and 0.26 into memory. Sending takes
  the test server 0.26, and 1.8 with TLS.
- **The processors** have twice that speed, because [an AMD EPYC](places.md) needs half the time or less for the same loads over http.
  SHA-256 takes that EPYC [1.1 s](../developers/data-path.md). So one file needs 24.6 s for its writes, 13.1 s with large folios, and 48.7 s for its SHA-256.
- **Unpacking** BF16 weights from [Xet](xet.md) takes that Xeon 0.87 s for a GB. One row charges this for each byte, while its link carries the plain bytes and its
  requests are plain ones. At this rate ossc [uses Xet](../guides/hubs.md#compressed-downloads-with-xet) only for files that the hub refuses over HTTP.
- **The disk** writes 15 GB/s, behind a dirty limit of 100 GB.
- **The first two rows** load into anonymous files, so the disk has no part in them. With the small pages of Linux 5.10, that EPYC fills such a file in 1.06 s for a GB,
  and the reader maps it in 0.13 s. The other rows leave out the reader's time.
- **The check.** With two processors of the measured speed, which also pay for the server's sending, the model predicts `download` of 2 GiB on that Xeon within 11 %.
  Predicted and measured seconds: over http 1.90 and 1.72 to a disk, 1.51 and 1.37 into memory; over https 5.07 and 5.09, and 4.69 and 4.76. No large machine has confirmed it.
- **Limits.** The model has no memory bandwidth, no NUMA and no limit on the links between peers. The work of the agent's scheduler is not
  scaled. A block stands for four real ones and is written at once, so a load adapts more slowly than a real one. Several loads share the real processors, and single rounds can fall to 0.73 of the link.
  The hub and the store of peers speak http, at the cost of https.
";

const BOTTLENECKS: &str = "
## What limits a load

- **One file on a disk** gets what one writer can do, because ext4 and XFS lock the file for each write: 1.8 GB/s without large folios.
- **A slow disk** sets the rate beyond the dirty limit. A load into memory avoids both limits.
- **Small pages** cost a reader 86 s of one processor, in memory and on a disk alike. From Linux 6.1 on, anonymous files have huge pages, which it maps in under 1 s.
- **At 400 Gbit/s** the fetch threads come first: with TLS, the default 64 take 52 GB/s, and 32 half of that. `--threads` raises their number.
  The model reaches that speed by time dilation, which also speeds up the agent's timers. SHA-256 keeps a hub's files of this size at 48.7 s on any link.
";

const OPEN: Case = Case {
    program: Program::HeldAtOpen,
    place: Place::FastDisk,
    files: 15,
    nodes: 1,
    has_tls: true,
    has_order: false,
    is_packed: false,
    dilation: 1,
    speed: 2.0,
};
const MMAP: Case = Case { program: Program::HeldAtMmap, ..OPEN };
const DOWNLOAD: Case = Case { program: Program::Download, ..OPEN };

const HUB: Case = Case { program: Program::HubDownload, ..OPEN };
const MEMORY: Case = Case { place: Place::Memory, ..OPEN };

/// The name of each case on the command line and in the table. Those that begin with [`LIMIT`] cannot fill their link.
const CASES: [(&str, &str, Case); 22] = [
    (
        "user-numa",
        "the Connector's line as a user, on any disk, with `--numa` and 48 threads",
        Case { program: Program::Preloaded(48), ..MEMORY },
    ),
    (
        "user-populate",
        "the same without `--numa`, so that one thread maps all pages",
        Case { program: Program::Preloaded(1), ..MEMORY },
    ),
    ("open-https", "a reader held at open(2)", OPEN),
    (
        "open-order",
        "held at open(2), with a learned order, over http",
        Case { has_tls: false, has_order: true, ..OPEN },
    ),
    ("open-memory", "held at open(2), `--in-memory`", MEMORY),
    ("one-memory", "one file, `--in-memory`, over http", Case { files: 1, has_tls: false, ..MEMORY }),
    ("mmap-http", "a reader held at mmap(2), over http", Case { has_tls: false, ..MMAP }),
    ("mmap-order", "held at mmap(2), with a learned order", Case { has_order: true, ..MMAP }),
    ("mmap-plain-order", "the same over http", Case { has_tls: false, has_order: true, ..MMAP }),
    ("mmap-memory", "held at mmap(2), `--in-memory`", Case { place: Place::Memory, ..MMAP }),
    ("hub-disk", "`download` from a hub, with SHA-256", HUB),
    ("hub-memory", "the same into a tmpfs", Case { place: Place::Memory, ..HUB }),
    ("download", "`download`", DOWNLOAD),
    ("peers-2-plain", "held at open(2) on 2 peers, without TLS", Case { nodes: 2, has_tls: false, ..OPEN }),
    ("peers-2-tls", "`download` on 2 peers", Case { nodes: 2, ..DOWNLOAD }),
    ("peers-4-plain", "held at open(2) on 4 peers, without TLS", Case { nodes: 4, has_tls: false, ..OPEN }),
    ("peers-4-tls", "`download` on 4 peers", Case { nodes: 4, ..DOWNLOAD }),
    ("limit-one-file", "one file on a disk", Case { files: 1, ..OPEN }),
    ("limit-disk", "a disk of 2 GB/s", Case { place: Place::SlowDisk, ..OPEN }),
    ("limit-processors", "processors of half the speed", Case { speed: 1.0, ..OPEN }),
    ("limit-xet", "`download` from a hub, with the cost of unpacking", Case { is_packed: true, ..HUB }),
    ("limit-400", "400 Gbit/s, `--in-memory`", Case { dilation: 4, ..MEMORY }),
];
/// These cases take up to six minutes, and run once.
const LIMIT: &str = "limit-";
/// The options of the columns. The second ones are the Connector's `vcpus` and `workers`.
const SETTINGS: [&str; 2] = ["", "--threads 32 --connections 32"];

/// Most [`Case::weight`] of the loads that run at a time.
const CAPACITY: u64 = 180;

/// Runs the measurement and returns the report. `--quick` leaves out the second column.
pub(super) fn report(args: &Args, machine: &str, scratch: &Path) -> Result<String> {
    let cases = select(&CASES, |case| case.0, &args.columns)?;
    let model = Model::new(
        args.agent.first().cloned().unwrap_or_else(agent::release_build),
        args.agent.first().map(|_| "debug"),
    )?;
    let (rounds, settings) = if args.quick { (1, &SETTINGS[..1]) } else { (5, &SETTINGS[..]) };
    let rounds = args.rounds.unwrap_or(rounds);
    let mut loads = Vec::new();
    for round in 0..rounds {
        for (name, _, case) in cases.iter().filter(|it| round == 0 || !it.0.starts_with(LIMIT)) {
            loads.extend(settings.iter().map(|options| Load { name, case: *case, options }));
        }
    }
    let outcomes = run_in_parallel(&model, loads, scratch)?;
    let mut text = format!(
        "# A model of a large machine\n\n\
         **These are figures of a scale model, not of a real machine.** Written by `cargo xtask bench --large`, on this one:\n\n\
         {machine}\n{METHOD}\n## Results\n\n\
         The time from the start of the command until the reader ends or the last file is verified. Medians of {rounds} rounds. The rows from \"one file on a disk\" on show limits, in one round, for a reader held at open(2) unless they name `download`.\n\n\
         | | defaults, s | of the link | first file, s | `vcpus: 32, workers: 32`, s | of the link | first file, s |\n|---|---|---|---|---|---|---|\n"
    );
    let earlier = std::fs::read_to_string(crate::cmd::root().join(PAGE)).unwrap_or_default();
    for (name, title, _) in &CASES {
        let head = format!("| {title} |");
        if cases.iter().all(|case| case.0 != *name) {
            // Cases that were not measured keep their rows.
            text.extend(earlier.split_inclusive('\n').find(|row| rounds == 5 && row.starts_with(&head)));
            continue;
        }
        text += &head;
        for options in settings {
            let of_cell = outcomes.iter().filter(|(load, _)| (load.name, load.options) == (name, options));
            let of = |figure: fn(&Outcome) -> f64| median(&sorted(of_cell.clone().map(|it| figure(&it.1))));
            text += &format!(
                " {:.1} | {:.2} | {:.1} |",
                of(|it| it.seconds),
                of(|it| it.share_of_link),
                of(|it| it.first_file_seconds)
            );
        }
        text += "\n";
    }
    Ok(text + BOTTLENECKS)
}

#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    case: Case,
    options: &'static str,
}

/// Runs as many loads at a time as [`CAPACITY`] allows, the heaviest first (first-fit decreasing).
fn run_in_parallel(model: &Model, mut loads: Vec<Load>, scratch: &Path) -> Result<Vec<(Load, Outcome)>> {
    let ((sender, ended), count) = (mpsc::channel(), loads.len());
    let (mut outcomes, mut used) = (Vec::new(), 0);
    loads.sort_by_key(|load| Reverse(load.case.weight()));
    thread::scope(|scope| {
        while outcomes.len() < count {
            while let Some(at) =
                loads.iter().position(|load| used == 0 || used + load.case.weight() <= CAPACITY)
            {
                let (load, sender) = (loads.remove(at), sender.clone());
                scope.spawn(move || sender.send((load, model.load(load.case, load.options, scratch))));
                used += load.case.weight();
            }
            let (load, outcome) = ended.recv()?;
            let outcome = outcome.context(load.name)?;
            eprintln!("{} {}: {outcome:.3?}", load.name, load.options);
            used -= load.case.weight();
            outcomes.push((load, outcome));
        }
        Ok(outcomes)
    })
}
