//! Runs a scenario on a cluster. It sets up the network, the server and the agents, injects the faults of the scenario,
//! and collects the results.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use xtask::server::{Request, Server, Settings, parse_log};

use super::net::Network;
use super::node::{Node, NodeConfig};
use super::outcome::Outcome;
use super::reader::{self, Reader};
use super::scenario::Scenario;
use super::{Args, PROFILE};

/// Key prefix of the objects.
const PREFIX: &str = "cluster/";
/// Number of files of the model.
const FILES: u64 = 4;
/// Port of the first server in its namespace.
const SERVER_PORT: u16 = 8080;
/// Maximum time until a node is complete.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Delay before a warm load, in which the agents start and discover each other.
const START_DELAY: Duration = Duration::from_secs(2);
/// Additional delay per node, because all agents start on the few processors of one machine.
const START_DELAY_PER_NODE: Duration = Duration::from_millis(400);
/// Time in which all nodes start in the scenario `cold`.
const COLD_START_WINDOW: Duration = Duration::from_secs(2);
const PARTITION_TIME: Duration = Duration::from_secs(5);

pub(crate) struct ScenarioRun<'a> {
    pub(crate) args: &'a Args,
    pub(crate) scenario: Scenario,
    /// Time of a single node in seconds.
    pub(crate) alone: Option<f64>,
    pub(crate) scratch: &'a Path,
}

impl ScenarioRun<'_> {
    pub(crate) fn run(&self) -> Result<Outcome> {
        let Self { args, scenario, scratch, .. } = self;
        let nodes = if *scenario == Scenario::Single { 1 } else { args.nodes };
        let mut network = Network::create(nodes, args.link, args.origin)?;
        let slow = scenario.slow_nodes(nodes);
        for node in slow.clone() {
            network.set_speed(node, args.link / 4)?;
        }
        let size = (args.model_bytes() / FILES).max(1);
        let paths = if *scenario == Scenario::OwnPaths { nodes } else { 1 };
        let log = |path: u8| scratch.join(format!("requests-{path}.log"));
        // Each path is a server with the same objects.
        let settings = |path: u8| Settings {
            rate: (paths > 1).then(|| u64::from(args.origin) * 1_000_000 / 8 / u64::from(paths)),
            synthetic: (0..FILES).map(|file| (format!("{PREFIX}part-{file}.bin"), size)).collect(),
            latency_ms: args.latency,
            connection_rate: Some(u64::from(args.origin_connection) * 1_000_000 / 8),
            log: Some(log(path)),
            listen: Some(SocketAddr::new(Network::ORIGIN.into(), SERVER_PORT + u16::from(path))),
            network_namespace: Some(network.origin()),
            build: Some(if args.agent.is_some() { "debug" } else { PROFILE }),
            ..Settings::default()
        };
        let servers = (0..paths).map(|path| Server::start(&settings(path))).collect::<Result<Vec<_>>>()?;
        if *scenario == Scenario::NoPeers {
            (0..nodes).try_for_each(|node| network.isolate(node))?;
        }
        let mut begin = SystemTime::now()
            + if scenario.is_warm() {
                START_DELAY + START_DELAY_PER_NODE * u32::from(nodes)
            } else {
                Duration::ZERO
            };
        let alone = Duration::from_secs_f64(self.alone.unwrap_or(0.0));
        let start_window = match scenario {
            Scenario::Spread => alone / 3,
            _ if *scenario == Scenario::Cold || scenario.uses_run() => COLD_START_WINDOW,
            _ => Duration::ZERO,
        };
        let mut started = Vec::<Node>::new();
        // The nodes before this one are complete when the measurement begins.
        let first_measured = if scenario.is_late() { nodes - 1 } else { 0 };
        for (number, server) in (0..nodes).zip(servers.iter().cycle()) {
            if number == first_measured && number > 0 {
                let deadline = Instant::now() + TIMEOUT;
                started.iter_mut().try_for_each(|node| node.wait_complete(deadline).map(drop))?;
                if let Some(handicap) = scenario.handicap() {
                    (0..number).try_for_each(|node| network.impair(node, handicap, args.speed(), number))?;
                }
                begin = SystemTime::now();
            }
            let config = NodeConfig {
                number,
                nodes,
                network: &network,
                server,
                prefix: PREFIX,
                scratch,
                begin: scenario.is_warm().then_some(begin),
                speed: if slow.contains(&number) { args.link / 4 } else { args.link },
            };
            started.push(Node::start(&config, args, *scenario)?);
            let next = begin + start_window * u32::from(number + 1) / u32::from(nodes);
            if !scenario.is_warm() {
                sleep(next.duration_since(SystemTime::now()).unwrap_or_default());
            }
        }
        ensure!(
            !scenario.is_warm() || SystemTime::now() < begin,
            "the agents took too long to start; use fewer nodes"
        );
        let readers = if *scenario == Scenario::Readers { nodes } else { 0 };
        let readers = started.iter().take(readers.into());
        let readers: Vec<_> = readers.map(|node| Reader::start(self.files(node), size, begin)).collect();
        self.inject_fault(&mut network, &mut started, begin, alone)?;
        let failing = scenario.failing_nodes(nodes);
        let deadline = Instant::now() + TIMEOUT;
        let (mut times, mut counts) = (Vec::new(), Vec::<(String, u64)>::new());
        for node in
            started.iter_mut().skip(first_measured.into()).filter(|node| !failing.contains(&node.number()))
        {
            let seconds = node.wait_complete(deadline)?;
            times.push((seconds, !slow.contains(&node.number())));
            for (name, count) in node.counts() {
                match counts.iter_mut().find(|(known, _)| known == name) {
                    Some((_, sum)) => *sum += count,
                    None => counts.push((name.clone(), *count)),
                }
            }
        }
        let readers = readers.into_iter().map(Reader::end).collect::<Result<Vec<_>>>()?;
        if let Some(first) = started.first().filter(|_| !readers.is_empty()) {
            // The agent has verified these files with the server's checksums.
            let expected = reader::checksum(&self.files(first), size)?;
            ensure!(readers.iter().all(|times| times.sum == expected), "a reader got wrong bytes");
        }
        let readers = readers.into_iter().zip(times.iter().map(|(seconds, _)| *seconds)).collect();
        for node in started {
            if failing.contains(&node.number()) {
                node.kill(Signal::SIGKILL)?;
            } else {
                node.verify_files(size, FILES)?;
            }
        }
        drop(servers);
        let log = (0..paths)
            .map(|path| fs::read_to_string(log(path)))
            .collect::<Result<String, _>>()
            .context("cannot read the server's log")?;
        let (sent, timeline) = sent(&log, begin, *scenario)?;
        Ok(Outcome {
            scenario: *scenario,
            alone: self.alone.or(times.first().map(|(seconds, _)| *seconds)).unwrap_or_default(),
            took: times,
            sent,
            model: size * FILES,
            timeline,
            counts,
            readers,
        })
    }

    /// Paths of the model's files on a node, in order.
    fn files(&self, node: &Node) -> Vec<PathBuf> {
        let directory = self.scratch.join(format!("node-{}", node.number()));
        (0..FILES).map(|file| directory.join(format!("part-{file}.bin"))).collect()
    }

    /// Injects the fault of the scenario after a quarter of the load time.
    fn inject_fault(
        &self,
        network: &mut Network,
        nodes: &mut [Node],
        begin: SystemTime,
        alone: Duration,
    ) -> Result<()> {
        let count = u8::try_from(nodes.len())?;
        let quarter = begin + alone / 4;
        let wait = || sleep(quarter.duration_since(SystemTime::now()).unwrap_or_default());
        let numbers = self.scenario.failing_nodes(count);
        let mut failing = nodes.iter_mut().filter(|node| numbers.contains(&node.number()));
        match self.scenario {
            Scenario::Kill | Scenario::Late => {
                wait();
                failing.try_for_each(|node| node.signal(Signal::SIGKILL))
            }
            Scenario::Stop => {
                wait();
                failing.try_for_each(|node| node.signal(Signal::SIGSTOP))
            }
            Scenario::Unplug => {
                wait();
                failing.try_for_each(|node| network.unplug(node.number()))
            }
            Scenario::Partition => {
                wait();
                network.set_partitioned(true)?;
                sleep(PARTITION_TIME);
                network.set_partitioned(false)
            }
            _ => Ok(()),
        }
    }
}

/// Reads the server's request log. Returns the number of object bytes sent, and the sum after each response.
/// For a late node, only the bytes since `begin` count.
fn sent(log: &str, begin: SystemTime, scenario: Scenario) -> Result<(u64, Vec<(f64, f64)>)> {
    let requests = parse_log(log)?;
    let gets = requests.iter().filter(|request| request.operation == "get");
    ensure!(gets.clone().any(|get| get.sent > 0), "the server sent nothing");
    let begin = begin.duration_since(UNIX_EPOCH)?.as_secs_f64();
    // Only the end of each response counts, because a block takes little of the whole load time.
    let end =
        |get: &&Request| get.time as f64 / 1e3 + get.end_ns.saturating_sub(get.start_ns) as f64 / 1e9 - begin;
    let gets: Vec<_> = gets.filter(|get| !scenario.is_late() || end(get) >= 0.0).collect();
    let sent = gets.iter().map(|get| get.sent).sum();
    let mut ends: Vec<_> = gets.iter().map(|get| (end(get), get.sent as f64)).collect();
    ends.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut sum = 0.0;
    let timeline = ends.into_iter().map(|(at, bytes)| {
        sum += bytes;
        (at, sum)
    });
    Ok((sent, timeline.collect()))
}
