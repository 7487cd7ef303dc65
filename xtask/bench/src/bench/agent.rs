//! Runs and measures one load by the release agent. The time runs from the start of the agent's process to the log
//! event `load_completed`. The CPU time is what the agent has used up to then, including its start-up. Later work
//! (removing the gate, writing to the disk, shutting down) is not measured, as with the baseline program.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, Command, Stdio};
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use nix::unistd::{SysconfVar, sysconf};
use tempfile::TempDir;
use xtask::agent_log::{Event, LOAD_COMPLETED};
use xtask::cmd::{self, ChildGuard};
use xtask::server::Server;

use super::table::Sample;
use super::{PREFIX, Workload};

/// A running agent.
#[derive(Debug)]
pub(super) struct Agent {
    process: ChildGuard,
    log: BufReader<ChildStderr>,
    started: Timestamp,
}

/// The variable with which the agent leaves its files in the page cache, as the programs beside it do.
pub(super) const NO_FSYNC: (&str, &str) = ("OSSC_FSYNC", "false");

/// Options of [`Agent::start`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Options<'a> {
    /// Program to run. The default is the release build of this source tree.
    pub(super) program: Option<&'a Path>,
    /// Most connections. The default is that of the agent.
    pub(super) connections: Option<u32>,
    /// Source addresses of the connections, comma-separated. Empty for the default.
    pub(super) sources: &'a str,
    /// Whether the agent keeps running when all files are complete.
    pub(super) keeps_running: bool,
}

/// A running load.
#[derive(Debug)]
pub(super) struct Load {
    agent: Agent,
    /// Contains the model directory and the state directory.
    work: TempDir,
}

/// The release agent of this source tree.
pub(super) fn release_build() -> PathBuf {
    cmd::root().join("target/release/ossc-agent")
}

/// Loads the model into an empty directory, and removes it. `program` is another build of the agent.
pub(super) fn run(
    program: Option<&Path>,
    server: &Server,
    workload: Workload,
    scratch: &Path,
) -> Result<Sample> {
    Load::start(program, server, workload, "", scratch)?.finish(workload)
}

impl Agent {
    /// Starts the agent in the network namespace of the calling thread. It uses the directories `models` and `state` in
    /// `work`, and creates them if they are missing.
    pub(super) fn start(server: &Server, options: Options<'_>, work: &Path) -> Result<Self> {
        let Options { program, connections, sources, keeps_running } = options;
        let model_dir = work.join("models");
        fs::create_dir_all(&model_dir)?;
        let release = release_build();
        let mut command = cmd::die_with_parent(program.unwrap_or(&release));
        command
            .args((!keeps_running).then_some("--exit-when-complete"))
            .envs([NO_FSYNC])
            .args(["--log-format", "json", "--model-dir"])
            .arg(&model_dir)
            .arg("--state-dir")
            .arg(work.join("state"))
            .envs(server.environment(PREFIX));
        if let Some(connections) = connections {
            let threads = threads(connections)?;
            command.args([
                "--threads",
                &threads.to_string(),
                "--connections",
                &(connections / threads).to_string(),
            ]);
        }
        if !sources.is_empty() {
            command.env("HTTP_SOURCE_IP", sources);
        }
        if let Some(ca_file) = server.ca_file() {
            command.arg("--ca-file").arg(ca_file);
        }
        Self::spawn(&mut command)
    }

    /// Runs an agent that writes a JSON log.
    pub(super) fn spawn(command: &mut Command) -> Result<Self> {
        let started = Timestamp::now();
        let mut process = ChildGuard::spawn(command.stdin(Stdio::null()).stderr(Stdio::piped()))?;
        let log = process.child().stderr.take().context("the agent has no log")?;
        Ok(Self { process, log: BufReader::new(log), started })
    }

    pub(super) fn pid(&mut self) -> u32 {
        self.process.child().id()
    }

    /// Waits until the agent logs the event with this name.
    pub(super) fn wait_for(&mut self, name: &str) -> Result<Event> {
        let mut log = String::new();
        loop {
            let begin = log.len();
            if self.log.read_line(&mut log).context("cannot read the agent's log")? == 0 {
                bail!("the agent's log ended without the event `{name}`:\n{log}");
            }
            let event = log.get(begin..).and_then(Event::parse);
            if let Some(event) = event.filter(|event| event.is(name)) {
                return Ok(event);
            }
        }
    }

    /// Waits until every file is complete.
    pub(super) fn wait_complete(&mut self) -> Result<Sample> {
        let complete = self.wait_for(LOAD_COMPLETED)?;
        let (cpu_seconds, max_rss) = resource_usage(self.pid())?;
        let seconds = complete.timestamp.duration_since(self.started).as_secs_f64();
        Ok(Sample { seconds, cpu_seconds, max_rss: Some(max_rss) })
    }

    /// Waits until the agent exits. Fails unless its exit status is 0.
    pub(super) fn wait_exit(mut self) -> Result<()> {
        let mut log = String::new();
        self.log.read_to_string(&mut log).context("cannot read the agent's log")?;
        let status = self.process.child().wait().context("cannot wait for the agent")?;
        ensure!(status.success(), "the agent failed: {status}\n{log}");
        Ok(())
    }
}

impl Load {
    /// Starts the agent with an empty directory.
    pub(super) fn start(
        program: Option<&Path>,
        server: &Server,
        workload: Workload,
        sources: &str,
        scratch: &Path,
    ) -> Result<Self> {
        let work = tempfile::tempdir_in(scratch)?;
        let options =
            Options { program, connections: Some(workload.connections), sources, keeps_running: false };
        let agent = Agent::start(server, options, work.path())?;
        Ok(Self { agent, work })
    }

    /// Waits until the load is complete and the agent exits, and removes the files.
    pub(super) fn finish(mut self, workload: Workload) -> Result<Sample> {
        let sample = self.agent.wait_complete()?;
        self.agent.wait_exit()?;
        // The agent also keeps a folder with its ready files here, which is not counted.
        let loaded: u64 = fs::read_dir(self.work.path().join("models"))?
            .map(|entry| entry?.metadata())
            .filter_map(|found| found.map(|found| found.is_file().then_some(found.len())).transpose())
            .sum::<Result<u64, _>>()
            .context("cannot read the sizes of the loaded files")?;
        let bytes = workload.bytes();
        ensure!(loaded == bytes, "the agent loaded {loaded} bytes instead of {bytes}");
        self.work.close().context("cannot remove the loaded files")?;
        Ok(sample)
    }
}

/// CPU time in seconds and maximum resident set size in bytes of a running process (proc_pid_stat(5)).
pub(super) fn resource_usage(pid: u32) -> Result<(f64, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).context("the process has ended")?;
    // The second field is the name, which may contain spaces. User and system time are the 14th and 15th field.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_ascii_whitespace();
    let ticks: f64 = fields.skip(11).take(2).filter_map(|field| field.parse::<f64>().ok()).sum();
    let ticks_per_second = sysconf(SysconfVar::CLK_TCK)?.context("the length of a clock tick is unknown")?;
    let [peak] = memory(pid, ["VmHWM:"])?;
    Ok((ticks / ticks_per_second as f64, peak))
}

/// Resident set size in bytes of a running process, without the pages of files in memory that it has mapped: those are the model.
pub(super) fn own_memory(pid: u32) -> Result<u64> {
    let [resident, shared] = memory(pid, ["VmRSS:", "RssShmem:"])?;
    Ok(resident.saturating_sub(shared))
}

/// Amounts of memory of a running process in bytes, by their names in proc_pid_status(5).
fn memory<const N: usize>(pid: u32, names: [&str; N]) -> Result<[u64; N]> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context("the process has ended")?;
    let mut amounts = [0; N];
    for (amount, name) in amounts.iter_mut().zip(names) {
        let kib =
            status.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB")?.trim().parse().ok());
        let kib: u64 = kib.with_context(|| format!("the process has no {name}"))?;
        *amount = kib << 10;
    }
    Ok(amounts)
}

/// Number of fetch threads: at most one per processor, so that each thread has the same number of connections.
fn threads(connections: u32) -> Result<u32> {
    let processors = thread::available_parallelism().context("cannot count processors")?.get();
    let most = connections.min(u32::try_from(processors).unwrap_or(u32::MAX));
    Ok((1..=most).rev().find(|threads| connections.is_multiple_of(*threads)).unwrap_or(1))
}
