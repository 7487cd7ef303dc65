//! `cargo xtask cluster --simulate`: simulates clusters that are too large for one machine. The simulation is an
//! example program (`tests/simulation/main.rs`) that uses the agent's own placement and scheduling. This module
//! defines the simulated clusters and writes the table.

use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;
use xtask::cmd;

use crate::bench_pages::{self, CLUSTER};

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
    }
    if write {
        bench_pages::write(CLUSTER, &format!("### Simulated loads\n\n{table}"))?;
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
