//! `cargo xtask cluster --simulate`: simulates clusters that are too large for one machine. The simulation is an
//! example program (`tests/simulation/main.rs`) that uses the agent's own placement and scheduling. This module
//! defines the simulated clusters and writes the table.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::cmd;

/// File with the table.
const REPORT: &str = "docs/bench/cluster-simulated.md";

/// A simulated cluster. Speeds are in Mbit/s.
struct Case {
    name: &'static str,
    nodes: u32,
    blocks: u32,
    /// In KiB.
    block_size: u32,
    link: u32,
    sink: u32,
    origin: u32,
    /// Milliseconds until the first byte of a response from the origin.
    latency: u32,
    /// Speed of one connection to the origin.
    connection: u32,
    /// Whether each node has its own path to the origin, with the speed `origin`.
    own_paths: bool,
    /// Whether nodes request blocks only from their owners.
    owners_only: bool,
}

/// 664 GB in blocks of 16 MiB. Each link has 100 Gbit/s, and a node receives up to 8.2 GB/s. OSS answers after 50 ms
/// and sends 150 MB/s per connection.
const REAL: Case = Case {
    name: "664 GB",
    nodes: 50,
    blocks: 39_578,
    block_size: 16 << 10,
    link: 100_000,
    sink: 65_600,
    origin: 100_000,
    latency: 50,
    connection: 1200,
    own_paths: false,
    owners_only: false,
};

/// The same from a hub, which answers after 100 ms and sends 9 MB/s per connection.
const HUB: Case =
    Case { name: "664 GB from a hub, one path", origin: 25_000, latency: 100, connection: 72, ..REAL };

/// The emulated cluster of `cargo xtask cluster`.
const TESTBED: Case = Case {
    name: "as the testbed",
    nodes: 8,
    blocks: 800,
    block_size: 128,
    link: 100,
    sink: 66,
    origin: 100,
    latency: 1,
    connection: 100,
    own_paths: false,
    owners_only: false,
};

const TESTBED_50: Case =
    Case { nodes: 50, blocks: 1600, link: 20, sink: 13, origin: 20, connection: 20, ..TESTBED };

const CASES: [Case; 8] = [
    TESTBED,
    Case { name: "as the testbed, owners only", owners_only: true, ..TESTBED },
    TESTBED_50,
    Case { name: "as the testbed, owners only", owners_only: true, ..TESTBED_50 },
    HUB,
    Case { name: "664 GB from a hub, a path for each", origin: 1000, own_paths: true, ..HUB },
    REAL,
    Case { nodes: 200, ..REAL },
];

/// Output of the simulation.
#[derive(Debug, Deserialize)]
struct SimulationResult {
    one: f64,
    mean: f64,
    slowest: f64,
    origin: f64,
    reader: f64,
    first: f64,
    connections: u32,
    seconds: f64,
}

/// Builds the simulation, runs it for all clusters, and prints the table. With `write`, also writes the report.
pub(super) fn simulate(write: bool) -> Result<()> {
    cmd::run(&mut cmd::cargo(&["build", "--release", "-p", "ossc-peer", "--example", "simulate"]))?;
    let mut ran = Vec::new();
    let mut table = "| cluster | nodes | blocks per node | one node | mean | slowest | OSS bytes / model \
                     | sequential reader | first 1 % | most connections |\n\
                     |---|---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    for case in CASES {
        let result = run(&case)?;
        let row = format!(
            "| {} | {} | {} | {:.1} s | {:.3} | {:.3} | {:.3} | {:.3} | {:.3} | {} |",
            case.name,
            case.nodes,
            case.blocks / case.nodes,
            result.one,
            result.mean,
            result.slowest,
            result.origin,
            result.reader,
            result.first,
            result.connections,
        );
        println!("{row}  ({:.0} s)", result.seconds);
        table += &format!("{row}\n");
        ran.push((case.nodes, result.seconds));
    }
    if write {
        let most = ran.iter().max_by_key(|(nodes, _)| *nodes);
        let most = most.map_or(String::new(), |(nodes, seconds)| {
            format!("The simulation of the largest cluster, with {nodes} nodes, took {seconds:.0} s.\n\n")
        });
        let text = format!("{HEAD}\n{table}\n{most}{TAIL}");
        fs::write(cmd::root().join(REPORT), text).with_context(|| format!("cannot write {REPORT}"))?;
        eprintln!("written to {REPORT}");
    }
    Ok(())
}

fn run(case: &Case) -> Result<SimulationResult> {
    let mut command = Command::new(cmd::root().join("target/release/examples/simulate"));
    for (name, value) in [
        ("--nodes", case.nodes),
        ("--blocks", case.blocks),
        ("--block-size", case.block_size),
        ("--link", case.link),
        ("--sink", case.sink),
        ("--origin", case.origin),
        ("--latency", case.latency),
        ("--connection", case.connection),
    ] {
        command.args([name, &value.to_string()]);
    }
    if case.own_paths {
        command.arg("--own-paths");
    }
    if case.owners_only {
        command.arg("--owners-only");
    }
    let line = cmd::output(&mut command)?;
    serde_json::from_str(&line).with_context(|| format!("the simulation printed {line:?}"))
}

const HEAD: &str = "# Simulated clusters\n\n\
     Computed by `cargo xtask cluster --simulate`, which writes this file with `--write`. The simulation uses the \
     agent's own placement, scheduling and connection controller (`peer` and `flow`, without sockets) on simulated links and clocks. \
     All nodes are running and know each other, and start to load at the same time. Times are relative to the \
     simulation of a single node. \"Sequential reader\" is the time in which a program on each node reads the model \
     from the first byte to the last. It reads as fast as its node receives data, and its requests have no priority. \
     \"First 1 %\" is the time in which it has read 1 %.\n";

const TAIL: &str = "\"664 GB\": blocks of 16 MiB, and 100 Gbit/s for each node and for OSS. A node receives at most \
     65.6 Gbit/s (8.2 GB/s). OSS answers after 50 ms and sends 150 MB/s per connection. \
     A hub answers after 100 ms and sends 9 MB/s per connection, over one path of 25 Gbit/s or over 1 Gbit/s to each node. \
     \"As the testbed\": the set-up \
     of [the testbed](cluster.md), with blocks of 128 KiB. 8 nodes have links of 100 Mbit/s and receive at most 66 \
     Mbit/s, and 50 nodes have links of 20 Mbit/s and receive at most 13 Mbit/s, twice what the machine allows the testbed. \"Owners only\": nodes request blocks \
     only from their owners.\n\n\
     ## Limits\n\n\
     - The link of a node is an unlimited first-in, first-out queue. The link of OSS is shared evenly by all \
     responses. TCP, switches that drop packets, processors and disks are not simulated.\n\
     - The requests of readers have no priority. A node that fails does so at once.\n\
     - Each node polls eight nodes four times a second, as the agent does, but the answers arrive without delay.\n\
     - The start has a greater weight in short loads, so the number of blocks per node matters.\n\
     - Each node keeps a table of the blocks that all others have. With the blocks of 664 GB, it has 2.5 MB for 500 \
     nodes and 25 MB for 5000. The tables of 5000 nodes together have 125 GB, so 5000 nodes are not simulated. \
     Each of them would need 156 s to poll all others once, which is longer than the load, so it would only find \
     blocks through owners and redirects. Divide such a cluster into groups of 500 nodes, and give each group its own \
     `--peers-cluster`. OSS is then read once per group.\n";
