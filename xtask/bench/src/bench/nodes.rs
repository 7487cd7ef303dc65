//! Bench: several nodes download one model as peers, beside one node alone.
//!
//! The nodes are processes with their defaults that share the loopback interface. `links` has nodes behind limited links.

mod links;

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::cmd::{self, ChildGuard};
use xtask::server::{Server, Settings, parse_log};

use super::memory::MemoryReserve;
use super::mount::{Mount, TMPFS_OPTIONS};
use super::table::{median, sorted};
use super::{Args, PREFIX, Workload, agent, page, select, turns};
use crate::bench_pages::{self, CLUSTER, Conditions};

const MB: u64 = 1_000_000;
const FILES: u32 = 4;

/// A cluster and its store.
#[derive(Debug)]
struct Case {
    /// Name on the command line. The nodes have a path each if it begins with `own`.
    name: &'static str,
    nodes: usize,
    latency_ms: u32,
    /// MB/s of a connection, and of a path.
    connection: u64,
    path: u64,
    file_mib: u64,
}

/// A path needs at least 20 s for each model. `own-8` moves 640 MB/s, which can saturate two processors.
const CASES: [Case; 6] = [
    Case { name: "shared-2", nodes: 2, latency_ms: 100, connection: 2, path: 100, file_mib: 480 },
    Case { name: "shared-4", nodes: 4, latency_ms: 100, connection: 9, path: 80, file_mib: 384 },
    Case { name: "shared-8", nodes: 8, latency_ms: 30, connection: 20, path: 40, file_mib: 192 },
    Case { name: "own-4-near", nodes: 4, latency_ms: 30, connection: 20, path: 20, file_mib: 128 },
    Case { name: "own-4-distant", nodes: 4, latency_ms: 100, connection: 2, path: 20, file_mib: 128 },
    Case { name: "own-8", nodes: 8, latency_ms: 100, connection: 2, path: 10, file_mib: 72 },
];

/// Result of one load.
#[derive(Debug, Clone, Copy)]
struct Load {
    /// Until the last node has exited.
    seconds: f64,
    /// Bytes that the store has sent, divided by those of the model.
    store_reads: f64,
}

/// The names of the cases that begin with one of `names`, or all.
pub(super) fn cases(names: &[String]) -> Result<Vec<&'static str>> {
    let all: Vec<_> = CASES.iter().map(|case| case.name).chain(["late", "nics"]).collect();
    Ok(select(&all, |name| *name, names)?.into_iter().copied().collect())
}

/// Runs the measurement and returns the report.
pub(super) fn report(args: &Args, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let memory = Mount::tmpfs(scratch.join("memory"), TMPFS_OPTIONS)?;
    let rounds = args.rounds();
    let mut report = String::new();
    let mut add_section = |heading: &str, text: String| {
        let section = format!("### {heading}\n\n{conditions}\n{text}\n");
        report += &section;
        bench_pages::publish(CLUSTER, &section, conditions)
    };
    let head = format!(
        "Each node is an `ossc-agent download` with its defaults, which writes into memory. All start at the same time, and the time \
         runs until the last one exits. The store waits before each response, and limits each connection and each path. One node and \
         all nodes take turns; each figure is the median of {rounds} rounds. The ideal is the time of one node, divided by the number \
         of paths. The targets are 1.1 times the ideal with one path, 1.4 times with a path for each node, and 1.1 reads of the store.\n\n\
         | case | nodes | paths | store | model, MiB | one node, s | all nodes, s | of the ideal | reads of the store |\n\
         |---|---|---|---|---|---|---|---|---|\n"
    );
    let (chosen, mut rows) = (cases(&args.columns)?, String::new());
    for case in CASES.iter().filter(|case| chosen.contains(&case.name)) {
        let mut loads = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for turn in turns(round, loads.len()) {
                let nodes = [1, case.nodes][turn];
                let load = case.load(nodes, args.agent.first(), memory.path())?;
                eprintln!("{}, round {}, {nodes} nodes: {load:.3?}", case.name, round + 1);
                loads[turn].push(load);
            }
        }
        rows += &case.row(&loads[0], &loads[1]);
    }
    if !rows.is_empty() {
        add_section("Several nodes and one", head + &rows)?;
    }
    let bench = links::Bench {
        agent: args.agent.first().cloned().unwrap_or_else(agent::release_build),
        server_build: args.agent.first().map(|_| "debug"),
        memory: memory.path(),
        rounds,
    };
    if chosen.contains(&"late") {
        add_section("A late node", bench.late_node()?)?;
    }
    if chosen.contains(&"nics") {
        add_section("Two NICs", bench.two_nics()?)?;
    }
    Ok(report)
}

/// Runs these `download` commands at once, each into a folder in `work`. Returns the seconds until the last one has exited.
fn download_on_all(commands: impl IntoIterator<Item = Command>, url: &str, work: &Path) -> Result<f64> {
    let (began, mut running) = (Instant::now(), Vec::new());
    for (number, mut command) in commands.into_iter().enumerate() {
        let log = work.join(format!("{number}.log"));
        command.arg(url).arg(work.join(number.to_string()));
        command.stdout(Stdio::null()).stderr(fs::File::create(&log)?);
        running.push((ChildGuard::spawn(&mut command)?, command, log));
    }
    // A download succeeds only if its files match the checksums of the store.
    for (process, command, log) in &mut running {
        cmd::check_status(process.child().wait()?, command)
            .with_context(|| fs::read_to_string(log).unwrap_or_default())?;
    }
    Ok(began.elapsed().as_secs_f64())
}

/// Bytes of objects that the servers with these logs have sent.
fn store_bytes(logs: &[PathBuf]) -> Result<u64> {
    let requests = parse_log(&logs.iter().map(fs::read_to_string).collect::<Result<String, _>>()?)?;
    Ok(requests.iter().filter(|request| request.operation == "get").map(|get| get.sent).sum())
}

impl Case {
    fn paths(&self, nodes: usize) -> usize {
        if self.name.starts_with("own") { nodes } else { 1 }
    }

    /// Loads the model on so many nodes. `program` is another build of the agent.
    fn load(&self, nodes: usize, program: Option<&PathBuf>, memory: &Path) -> Result<Load> {
        let workload = Workload { files: FILES, file_bytes: self.file_mib << 20, connections: 0 };
        let work = tempfile::tempdir_in(memory)?;
        let logs: Vec<_> =
            (0..self.paths(nodes)).map(|path| work.path().join(format!("requests-{path}"))).collect();
        let settings = |log: &PathBuf| Settings {
            synthetic: workload.objects(),
            rate: Some(self.path * MB),
            connection_rate: Some(self.connection * MB),
            latency_ms: self.latency_ms,
            log: Some(log.clone()),
            build: program.map(|_| "debug"),
            ..Settings::default()
        };
        let servers = logs.iter().map(|log| Server::start(&settings(log))).collect::<Result<Vec<_>>>()?;
        let _reserve = MemoryReserve::fill(workload.bytes() * nodes as u64)?;
        let addresses = free_addresses(nodes)?;
        let commands = addresses.iter().zip(servers.iter().cycle()).map(|(address, server)| {
            let mut command = cmd::die_with_parent(program.cloned().unwrap_or_else(agent::release_build));
            command.arg("download").envs(server.environment(PREFIX));
            if nodes > 1 {
                command.args([
                    "--insecure-peers",
                    "--peers-listen",
                    address,
                    "--peers",
                    &addresses.join(","),
                ]);
            }
            command
        });
        let seconds = download_on_all(commands, &servers[0].url(PREFIX), work.path())?;
        drop(servers);
        Ok(Load { seconds, store_reads: store_bytes(&logs)? as f64 / workload.bytes() as f64 })
    }

    fn row(&self, alone: &[Load], all: &[Load]) -> String {
        let Self { name, nodes, latency_ms, connection, path, file_mib } = self;
        let seconds = |loads: &[Load]| sorted(loads.iter().map(|load| load.seconds));
        let paths = self.paths(*nodes);
        format!(
            "| `{name}` | {nodes} | {paths} | {latency_ms} ms, {connection} / {path} MB/s | {} | {} | {} | {:.2} | {:.2} |\n",
            file_mib * u64::from(FILES),
            page::seconds(seconds(alone).into_iter()),
            page::seconds(seconds(all).into_iter()),
            median(&seconds(all)) * paths as f64 / median(&seconds(alone)),
            median(&sorted(all.iter().map(|load| load.store_reads))),
        )
    }
}

fn free_addresses(count: usize) -> Result<Vec<String>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ideal_is_the_time_of_one_node_divided_by_the_paths() {
        let loads = |all: [f64; 3]| all.map(|seconds| Load { seconds, store_reads: seconds / 10.0 });
        let row = |case: usize| CASES[case].row(&loads([32.0, 40.0, 31.0]), &loads([10.0, 9.0, 30.0]));
        assert!(row(1).ends_with("| 32.0 (31.0-40.0) | 10.0 (9.0-30.0) | 0.31 | 1.00 |\n"), "{}", row(1));
        assert!(row(3).ends_with("| 1.25 | 1.00 |\n"), "{}", row(3));
    }
}
