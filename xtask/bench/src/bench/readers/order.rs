//! Measures two starts of a program that maps shards out of order.
//!
//! Both starts load the whole model. The second one finds the order that the first one has learned.

use std::fmt::Write as _;

use anyhow::Result;
use xtask::server::{Server, Settings};

use super::{Bench, Mapper, Way, cell, median};
use crate::bench::columns::describe_files;
use crate::bench::{Workload, turns};
use crate::bench_pages::Conditions;

const WORKLOAD: Workload = Workload { files: 8, file_bytes: 48 << 20, connections: 0 };
/// The order in which the program maps the shards.
const ORDER: [usize; 8] = [5, 2, 7, 0, 6, 3, 1, 4];
/// Bytes per second of the store, which needs half a second for a shard.
const RATE: u64 = 100_000_000;
const LATENCY_MS: u32 = 30;
/// The program's own time before each shard. It is that of the link, so that a good order can hide the load.
const WORK_MS: u32 = 500;

/// Measures both ways, and returns the section of the page.
pub(super) fn section(bench: &Bench, conditions: &Conditions) -> Result<String> {
    let server = Server::start(&Settings {
        synthetic: WORKLOAD.objects(),
        rate: Some(RATE),
        latency_ms: LATENCY_MS,
        build: bench.server_build,
        ..Settings::default()
    })?;
    let names = WORKLOAD.names();
    let files = ORDER.map(|shard| names[shard].clone());
    let mapper = Mapper { start_ms: WORK_MS, work_ms: WORK_MS, files: &files, outlives_load: false };

    let mut waits = Way::ALL.map(|_| [Vec::new(), Vec::new()]);
    for round in 0..bench.rounds {
        for turn in turns(round, Way::ALL.len()) {
            let way = Way::ALL[turn];
            let home = bench.home(way)?;
            for of_start in &mut waits[turn] {
                let waited = bench.start(way, home.path(), &server, mapper)?.waited;
                eprintln!("order, round {}, {way:?}: {waited:.2}", round + 1);
                of_start.push(waited);
            }
        }
    }

    let mut text = format!(
        "### Shards out of order\n\n{conditions}\n\
         {}, from a store with {LATENCY_MS} ms and {} MB/s. The program works for {WORK_MS} ms before each of them, \
         and exits right after the last one. {} rounds.\n\n\
         | the program waits | in its first start, seconds | in its second start | ratio |\n|---|---|---|---|\n",
        describe_files(WORKLOAD.files, WORKLOAD.file_bytes),
        RATE / 1_000_000,
        bench.rounds,
    );
    for (way, [first, second]) in Way::ALL.iter().zip(&waits) {
        let ratio = median(second) / median(first);
        writeln!(text, "| {} | {} | {} | {ratio:.2} |", way.title(), cell(first), cell(second))?;
    }
    Ok(text + "\n")
}
