//! Cluster node: an agent in its own network namespace. This module starts the agent, and finds in its log when all
//! files were complete.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use xtask::agent_log::{Event, LOAD_COMPLETED, PEER_STATS_REPORTED};
use xtask::cmd::{self, ChildGuard};
use xtask::server::Server;

use super::net::Network;
use super::scenario::Scenario;
use super::{Args, PROFILE};

/// Port on which the agents serve their peers.
const PORT: u16 = 7600;

pub(crate) struct NodeConfig<'a> {
    pub(crate) number: u8,
    pub(crate) nodes: u8,
    pub(crate) network: &'a Network,
    pub(crate) server: &'a Server,
    pub(crate) prefix: &'a str,
    pub(crate) scratch: &'a Path,
    /// Start of its load. `None` starts the load together with the agent.
    pub(crate) begin: Option<SystemTime>,
    /// Speed of its link in Mbit/s.
    pub(crate) speed: u32,
}

/// A running agent.
#[derive(Debug)]
pub(crate) struct Node {
    number: u8,
    model_dir: PathBuf,
    began: Timestamp,
    lines: Receiver<String>,
    counts: Vec<(String, u64)>,
    process: ChildGuard,
}

impl Node {
    pub(crate) fn start(config: &NodeConfig<'_>, args: &Args, scenario: Scenario) -> Result<Self> {
        let NodeConfig { number, nodes, network, scratch, .. } = *config;
        let (model_dir, state_dir) =
            (scratch.join(format!("node-{number}")), scratch.join(format!("state-{number}")));
        fs::create_dir(&model_dir)?;
        let agent =
            args.agent.clone().unwrap_or_else(|| cmd::root().join("target").join(PROFILE).join("ossc-agent"));
        let mut command = cmd::die_with_parent("nsenter");
        command.arg(format!("--net=/run/netns/{}", network.node(number))).arg("--");
        // All agents share one kernel, which would run the eBPF programs of every agent for each system call of any
        // agent. Without observation and without CAP_KILL, the agents load only the kernel lock, which they share.
        // Readers are held all the same.
        if scenario.uses_run() {
            // Linux divides the processors among sessions (sched(7), "The autogroup feature"), and each downloader has
            // its own. In one session, the last of 50 launchers would start half a minute late.
            command.arg("setsid");
            command.args(["setpriv", "--bounding-set=-all", "--inh-caps=-all"]).arg(agent);
            command
                .args(["run", "--ld-preload=on", "--no-warm", "--on-disk"])
                .env("XDG_CACHE_HOME", &state_dir);
        } else {
            command
                .args(["setpriv", "--bounding-set=-kill", "--inh-caps=-kill"])
                .arg(agent)
                .arg("--no-observe");
        }
        command.args(["--log-format", "json", "--takeover-deadline", "1", "--model-dir"]).arg(&model_dir);
        command.arg("--state-dir").arg(&state_dir).envs(config.server.environment(config.prefix));
        command.args(["--block-size", &format!("{}K", args.block)]);
        // Set explicitly, because an agent chooses few connections on a machine with few processors.
        command.args(["--threads", "2", "--connections", &(args.connections / 2).to_string()]);
        if args.sink > 0 {
            command.args(["--bandwidth-limit", &(u64::from(args.sink) * 125_000).to_string()]);
        }
        if let Some(begin) = config.begin {
            let millis = begin.duration_since(UNIX_EPOCH)?.as_millis().to_string();
            command.env("OSSC_TEST_PEERS_START", millis);
        }
        if scenario == Scenario::OwnersOnly {
            command.env("OSSC_TEST_PEERS", "owners-only");
        }
        if scenario.corrupting_node() == Some(number) {
            command.env("OSSC_TEST_PEERS", "lies");
        }
        command.args(["--log-level", if args.logs.is_some() { "debug" } else { "info" }]);
        if scenario.uses_run() {
            command.args(scenario.handicap().and_then(|handicap| handicap.flag(args.speed(), nodes - 1)));
            // `sleep` never becomes ready. The timers of 50 nodes would watch it with a seventh of two processors.
            command.env("OSSC_READY_COMMAND", "true");
            command.env("OSSC_PEERS_KEY", "the key of a test cluster");
            command.env("MASTER_ADDR", Network::address(0, nodes).to_string()).args(["sleep", "inf"]);
        } else {
            let seeds: Vec<_> =
                (0..nodes).map(|node| format!("{}:{PORT}", Network::address(node, nodes))).collect();
            command.args(["--insecure-peers", "--peers", &seeds.join(",")]);
            command.args(["--peers-listen", &format!("{}:{PORT}", Network::address(number, nodes))]);
            command.args(["--peers-gbps", &(f64::from(config.speed) / 1000.0).to_string()]);
        }
        let log = match &args.logs {
            Some(logs) => {
                fs::create_dir_all(logs)?;
                Some(fs::File::create(logs.join(format!("node-{number}.log")))?)
            }
            None => None,
        };
        let began = match config.begin {
            Some(begin) => Timestamp::try_from(begin)?,
            None => Timestamp::now(),
        };
        let mut process =
            ChildGuard::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()))?;
        let output = process.child().stderr.take().context("the agent has no standard error")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            use std::io::Write as _;
            let mut log = log;
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if let Some(log) = &mut log {
                    // The log is only for debugging, so errors are ignored.
                    writeln!(log, "{line}").ok();
                }
                // The thread reads until the agent exits, even without a receiver, so that the pipe does not fill.
                drop(sender.send(line));
            }
        });
        Ok(Self { number, model_dir, began, lines, counts: Vec::new(), process })
    }

    pub(crate) fn number(&self) -> u8 {
        self.number
    }

    /// Counters that the agent logged at the end of the load.
    pub(crate) fn counts(&self) -> &[(String, u64)] {
        &self.counts
    }

    /// Waits until all files are complete. Returns the seconds since the start of the load.
    pub(crate) fn wait_complete(&mut self, deadline: Instant) -> Result<f64> {
        let mut log = Vec::new();
        let mut complete = None;
        loop {
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            let Ok(line) = self.lines.recv_timeout(left) else {
                let tail = log.iter().rev().take(20).rev().map(String::as_str).collect::<Vec<_>>();
                bail!("node {} did not complete; the end of its log:\n{}", self.number, tail.join("\n"));
            };
            if let Some(event) = Event::parse(&line) {
                if event.is(LOAD_COMPLETED) {
                    complete = Some(event.timestamp.duration_since(self.began).as_secs_f64());
                } else if event.is(PEER_STATS_REPORTED) {
                    self.counts = event.counts();
                    if let Some(seconds) = complete {
                        return Ok(seconds);
                    }
                }
            }
            log.push(line);
        }
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.process.child().id())?;
        kill(Pid::from_raw(pid), signal).context("cannot signal an agent")
    }

    /// Sends a signal that ends the agent, and waits until it has exited.
    pub(crate) fn kill(mut self, signal: Signal) -> Result<()> {
        if self.process.child().try_wait()?.is_none() {
            self.signal(signal)?;
            self.process.child().wait()?;
        }
        Ok(())
    }

    /// Terminates the agent and checks the number and the sizes of its files. The agent itself has verified the
    /// checksums, and the end-to-end tests compare the bytes.
    pub(crate) fn verify_files(self, size: u64, files: u64) -> Result<()> {
        drop(self.process);
        let mut found = 0;
        for entry in fs::read_dir(&self.model_dir)? {
            let metadata = entry?.metadata()?;
            if metadata.is_file() {
                ensure!(
                    metadata.len() == size,
                    "node {} has a file of {} bytes",
                    self.number,
                    metadata.len()
                );
                found += 1;
            }
        }
        ensure!(found == files, "node {} has {found} files of {files}", self.number);
        Ok(())
    }
}
