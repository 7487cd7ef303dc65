//! Bench: peers behind limited links, as a late node and with two NICs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xtask::cmd::{self, ChildGuard};
use xtask::server::{Server, Settings};

use super::{FILES, Load, download_on_all, store_bytes};
use crate::bench::table::{median, sorted};
use crate::bench::{PREFIX, Workload, page, turns};
use crate::cluster::net::{Handicap, Network};

/// Mbit/s of the store's link, and of a late node's.
const LINK: u32 = 200;
const WORKLOAD: Workload = Workload { files: FILES, file_bytes: 64 << 20, connections: 0 };
/// The model has a quarter of the blocks of one of 8 GB or more.
const BLOCK_SIZE: &str = "--block-size=256K";
/// Groups of running nodes: their name, their number, and what holds them back.
const GROUPS: [(&str, u8, Option<Handicap>); 8] = [
    ("1 fast", 1, None),
    ("3 fast", 3, None),
    ("1 capped", 1, Some(Handicap::Cap)),
    ("3 capped", 3, Some(Handicap::Cap)),
    ("1 slow", 1, Some(Handicap::SlowLink)),
    ("3 slow", 3, Some(Handicap::SlowLink)),
    ("1 behind a wrong MTU", 1, Some(Handicap::WrongMtu)),
    ("3 behind a wrong MTU", 3, Some(Handicap::WrongMtu)),
];
const NODES_WITH_NICS: u8 = 6;
/// Longest time until a running node serves its peers.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// What both measurements need.
pub(super) struct Bench<'a> {
    pub(super) agent: PathBuf,
    /// See [`Settings::build`].
    pub(super) server_build: Option<&'static str>,
    pub(super) memory: &'a Path,
    pub(super) rounds: usize,
}

/// Nodes and their store.
struct Testbed<'a> {
    agent: &'a Path,
    server: Server,
    network: Network,
    nodes: u8,
    work: tempfile::TempDir,
}

impl Bench<'_> {
    /// Measures a late node beside each group, and returns its section of the page.
    pub(super) fn late_node(&self) -> Result<String> {
        let testbed = self.testbed(1 + GROUPS.iter().map(|group| group.1).sum::<u8>(), LINK)?;
        let model = testbed.work.path().join("model");
        cmd::run_quietly(testbed.command(0, "download", None).arg(testbed.server.url(PREFIX)).arg(&model))?;
        let (mut running, mut seeds, mut first) = (Vec::new(), vec![None], 1);
        for (_, count, handicap) in GROUPS {
            for node in first..first + count {
                let mut command = testbed.command(node, "run", Some(first));
                if let Some(handicap) = handicap {
                    command.args(handicap.flag(LINK, count));
                    testbed.network.impair(node, handicap, LINK, count)?;
                }
                running.push(testbed.serve(command, node, &model)?);
            }
            seeds.push(Some(first));
            first += count;
        }
        let names: Vec<_> = ["none"].into_iter().chain(GROUPS.map(|group| group.0)).collect();
        let table = self.table("running nodes", &names, |case| {
            testbed.load([testbed.command(0, "download", seeds[case])])
        })?;
        Ok(format!(
            "One node downloads {} MiB beside nodes that have the model and are `run` with a key. Each node and \
             the store have a link of {LINK} Mbit/s, and the nodes have `{BLOCK_SIZE}`. Capped nodes together send at half of that \
             speed, by `--peers-serve-rate`. The links of slow nodes together have a fifth of it. Behind a wrong MTU, full packets \
             are lost. The targets are 1.1 times the time alone, and 0.05 reads of the store beside fast nodes.\n\n{table}",
            WORKLOAD.bytes() >> 20
        ))
    }

    /// Measures nodes with one NIC and with two of half the speed, and returns their section of the page.
    pub(super) fn two_nics(&self) -> Result<String> {
        let load = |case: usize| {
            let testbed = self.testbed(NODES_WITH_NICS, [LINK, LINK / 2][case])?;
            let command = |node| {
                let mut command = testbed.command(node, "download", Some(0));
                if case == 1 {
                    command.env("HTTP_SOURCE_IP", testbed.network.add_nic(node, LINK / 2, node % 2 == 0)?);
                }
                Ok(command)
            };
            testbed.load((0..NODES_WITH_NICS).map(command).collect::<Result<Vec<_>>>()?)
        };
        let names = [&format!("1 of {LINK} Mbit/s")[..], &format!("2 of {} Mbit/s", LINK / 2)];
        Ok(format!(
            "{NODES_WITH_NICS} nodes download {} MiB together. Half of them give their NICs in `HTTP_SOURCE_IP` by \
             name, and half by address. The target is 1.1 times the time with one NIC.\n\n{}",
            WORKLOAD.bytes() >> 20,
            self.table("NICs of each node", &names, load)?
        ))
    }

    /// Lets the cases take turns, and compares each with the first one.
    fn table(&self, heading: &str, names: &[&str], load: impl Fn(usize) -> Result<Load>) -> Result<String> {
        let mut loads = vec![Vec::new(); names.len()];
        for case in (0..self.rounds).flat_map(|round| turns(round, names.len())) {
            let result = load(case)?;
            eprintln!("{heading}: {}: {result:.3?}", names[case]);
            loads[case].push(result);
        }
        let seconds = |loads: &[Load]| sorted(loads.iter().map(|load| load.seconds));
        let mut text =
            format!("| {heading} | seconds | of the first row | reads of the store |\n|---|---|---|---|\n");
        for (name, own) in names.iter().zip(&loads) {
            text += &format!(
                "| {name} | {} | {:.2} | {:.3} |\n",
                page::seconds(seconds(own).into_iter()),
                median(&seconds(own)) / median(&seconds(&loads[0])),
                median(&sorted(own.iter().map(|load| load.store_reads))),
            );
        }
        Ok(text)
    }

    fn testbed(&self, nodes: u8, link: u32) -> Result<Testbed<'_>> {
        let (network, work) = (Network::create(nodes, link, LINK)?, tempfile::tempdir_in(self.memory)?);
        let server = Server::start(&Settings {
            synthetic: WORKLOAD.objects(),
            log: Some(work.path().join("requests")),
            listen: Some((Network::ORIGIN, 0).into()),
            network_namespace: Some(network.origin()),
            build: self.server_build,
            ..Settings::default()
        })?;
        Ok(Testbed { agent: &self.agent, server, network, nodes, work })
    }
}

impl Testbed<'_> {
    /// The agent on a node, without privileges. It is a peer in the job whose first node is `seed`.
    fn command(&self, node: u8, subcommand: &str, seed: Option<u8>) -> Command {
        let mut command = cmd::die_with_parent("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.network.node(node)));
        command.args(["--", "setpriv", "--bounding-set=-all", "--inh-caps=-all"]).arg(self.agent);
        command.args([subcommand, BLOCK_SIZE]).envs(self.server.environment(PREFIX));
        command.env("XDG_CACHE_HOME", self.work.path().join(format!("cache-{node}")));
        if let Some(seed) = seed {
            command.env("OSSC_PEERS_KEY", format!("the key of the job of node {seed}"));
            command.env("OSSC_PEERS", Network::address(seed, self.nodes).to_string());
        }
        command
    }

    /// Starts `run` on a complete model, and waits until it serves its peers.
    fn serve(&self, mut command: Command, node: u8, model: &Path) -> Result<ChildGuard> {
        let log = self.work.path().join(format!("running-{node}.log"));
        command
            .args(["--offline", "--no-warm", "--log-format=json", "--log-level=info", "--model-dir"])
            .arg(model);
        command.args(["sleep", "inf"]).stdout(Stdio::null()).stderr(fs::File::create(&log)?);
        let (running, began) = (ChildGuard::spawn(&mut command)?, Instant::now());
        while !fs::read_to_string(&log)?.contains("peer_exchange_started") {
            ensure!(
                began.elapsed() < START_TIMEOUT,
                "node {node} serves no peers:\n{}",
                fs::read_to_string(&log)?
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(running)
    }

    fn load(&self, commands: impl IntoIterator<Item = Command>) -> Result<Load> {
        let (work, log) = (tempfile::tempdir_in(self.work.path())?, [self.work.path().join("requests")]);
        let before = store_bytes(&log)?;
        let seconds = download_on_all(commands, &self.server.url(PREFIX), work.path())?;
        Ok(Load { seconds, store_reads: (store_bytes(&log)? - before) as f64 / WORKLOAD.bytes() as f64 })
    }
}
