//! Carries out one plan on a test node, and runs the checks that `super` lists.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Object};

use super::containers::{self, Containers};
use super::plan::{Action, Plan};
use super::{SoakStats, checks};
use crate::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, KEEPER_RESTARTED, TIMEOUT, exit};
use crate::content::Content;
use crate::events::{Event, EventLog, named, text};
use crate::eventually::eventually;
use crate::origin::ModelFile;
use crate::reader::{Outcome, Reader, ReaderCommand};
use crate::scratch::Scratch;
use crate::test_node::TestNode;

/// Events of data whose readers get errors.
const FETCH_FAILURES: [&str; 2] = ["block_failed", "file_failed"];
/// Size of a file system that is created for a step. The image is sparse.
const FILE_SYSTEM_BYTES: u64 = 3 << 29;
/// Agents in a row that may exit by themselves, or fail to fetch data, while the server has faults.
const MAX_ATTEMPTS: u64 = 4;
/// Interval at which the readers and the progress are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time between SIGTERM and SIGKILL for a container whose model is complete.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Address of the server. No other test listens there, so its port is still free after an outage.
const SERVER: ([u8; 4], u16) = ([127, 1, 35, 1], 0);
/// Number of actions that an error shows.
const SHOWN_ACTIONS: usize = 24;
/// Number of logs that an error shows.
const SHOWN_LOGS: usize = 6;
/// Number of lines that an error shows of each log.
const SHOWN_LINES: usize = 40;

/// A running step. The fields are dropped in this order: processes before their file systems.
struct Step<'a> {
    plan: &'a Plan,
    figures: &'a mut SoakStats,
    reader: &'a Path,
    /// The running readers, and whether each may fail because its files were hidden.
    readers: Vec<(Reader, bool)>,
    agent: Option<Agent>,
    containers: Option<Containers>,
    node: TestNode,
    /// The current versions of the objects.
    files: Vec<ModelFile>,
    /// Whether a keeper service ran when the agent started.
    has_outer_keeper: bool,
    /// Number of actions that have begun.
    begun: usize,
    rng: fastrand::Rng,
    /// Logs of all agents and keeper services, for error messages.
    logs: Vec<EventLog>,
}

/// Carries out the plan with the reader binary at `reader`, and adds to `figures`.
pub fn run_step(plan: &Plan, reader: &Path, figures: &mut SoakStats) -> anyhow::Result<()> {
    let disk = match plan.file_system {
        Some(file_system) => Scratch::mounted(file_system, FILE_SYSTEM_BYTES)?,
        None => Scratch::directory()?,
    };
    let place = disk.path().to_owned();
    let config = Config { rate: plan.rate, listen: SERVER.into(), ..Config::default() };
    let mut step = Step {
        plan,
        figures,
        reader,
        readers: Vec::new(),
        agent: None,
        containers: if plan.in_containers { Some(Containers::new()?) } else { None },
        node: TestNode::on_disk(disk, config, plan.files.clone())?,
        files: plan.files.clone(),
        has_outer_keeper: false,
        begun: 0,
        rng: fastrand::Rng::with_seed(plan.seed),
        logs: Vec::new(),
    };

    let outcome = step.run().with_context(|| step.history());
    step.figures.bytes += step.node.origin().bytes_sent();
    let logs = step.logs.iter().flat_map(EventLog::snapshot);
    step.figures.reported_failures += logs.filter(is_fetch_failure).count() as u64;

    drop(step);
    outcome?;
    ensure!(!place.exists(), "{} is still there", place.display());
    checks::ensure_unmounted(&place)
}

impl Step<'_> {
    fn run(&mut self) -> anyhow::Result<()> {
        for (_, rule) in &self.plan.faults {
            self.node.origin().server().faults().add(rule.clone());
            self.figures.faults += 1;
        }

        for action in &self.plan.actions {
            self.begun += 1;
            self.check_memory()?;
            self.apply(*action)?;
        }
        self.wait_complete()?;
        self.finish_load()
    }

    fn apply(&mut self, action: Action) -> anyhow::Result<()> {
        match action {
            Action::Read(time) => {
                let until = Instant::now() + time;
                self.renew_readers()?;
                // The plan contains a time, not an event, so there is nothing to wait for.
                while let Some(left) = until.checked_duration_since(Instant::now()) {
                    sleep(left.min(POLL_INTERVAL));
                    self.renew_readers()?;
                }
            }
            Action::Sleep(time) => {
                self.renew_readers()?;
                sleep(time);
            }
            Action::Fetch(bytes) => self.wait_sent(bytes)?,
            Action::Start => self.start()?,
            Action::AwaitFiles => self.await_files()?,
            Action::KillAgent if self.plan.in_containers => {
                self.figures.agent_kills += u64::from(containers::kill_agent(self.agent()?)?);
            }
            Action::KillAgent => self.kill()?,
            Action::KillKeeper => self.kill_keeper()?,
            Action::StopAgent => {
                self.figures.stops += 1;
                self.take_agent()?.hand_over()?;
            }
            Action::Evict => {
                for file in &self.files {
                    let Ok(file) = File::open(self.node.model_dir().join(&file.name)) else { continue };
                    posix_fadvise(file.as_fd(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
                    self.figures.evictions += 1;
                }
            }
            Action::Remove => {
                self.finish_readers()?;
                self.take_agent()?.interrupt()?.expect_status(exit::OK)?;
                self.wait_processes_ended()?;
                fs::remove_dir_all(self.node.model_dir()).context("remove the model")?;
                self.figures.removals += 1;
            }
            Action::ReloadIfComplete if self.count(ALL_COMPLETE) > 0 => self.reload()?,
            Action::ReloadIfComplete => {}
            Action::Replace => {
                let index = self.rng.usize(..self.files.len());
                let seed = self.rng.u64(..);
                let file = &mut self.files[index];
                file.content = Content::Synthetic(seed);
                self.node.origin().server().put(&file.key(), Object::synthetic(seed, file.size));
                self.figures.replacements += 1;

                // Readers of the old version end before an agent loads the new one.
                self.finish_readers()?;
                self.take_agent()?.hand_over()?;
            }
            Action::Network(is_up) => self.node.origin().server().set_refusing(!is_up)?,
            Action::StartService => {
                let log = self.containers.as_mut().context("the plan has no containers")?.start_service()?;
                self.logs.push(EventLog::read_from(log));
            }
            Action::StopContainer(grace_period) => {
                for (_, may_fail) in &mut self.readers {
                    *may_fail |= !self.has_outer_keeper;
                }
                let is_killed = containers::stop(&mut self.take_agent()?, grace_period)?;
                self.figures.stops += 1;
                self.figures.agent_kills += u64::from(is_killed);
            }
            Action::Reset => {
                self.readers.clear();
                if self.agent.is_some() {
                    self.kill()?;
                }
                self.containers.as_mut().context("the plan has no containers")?.reset(&self.node)?;
            }
        }
        Ok(())
    }

    fn agent(&mut self) -> anyhow::Result<&mut Agent> {
        self.agent.as_mut().context("no agent runs")
    }

    fn take_agent(&mut self) -> anyhow::Result<Agent> {
        self.agent.take().context("no agent runs")
    }

    /// Number of events with this name in the log of the running agent.
    fn count(&self, name: &str) -> usize {
        self.agent.as_ref().map_or(0, |agent| named(&agent.log().snapshot(), name).count())
    }

    fn start(&mut self) -> anyhow::Result<()> {
        let mut command = self.node.agent();
        if let Some((threads, connections)) = self.plan.connections {
            command = command.option("--threads", threads.to_string());
            command = command.option("--connections", connections.to_string());
        }
        if let Some(containers) = &self.containers {
            command = containers.supervised(command);
            self.has_outer_keeper = containers.has_service();
        }

        self.figures.agents += 1;
        self.logs.push(self.agent.insert(command.spawn()?).log().clone());
        Ok(())
    }

    /// Waits until the files are visible. An agent that exits before must log the reason, and another one starts. After
    /// several of them, the faults of the server are removed.
    fn await_files(&mut self) -> anyhow::Result<()> {
        for attempt in 1..=MAX_ATTEMPTS {
            if self.agent()?.wait_for(FILES_VISIBLE).is_ok() {
                return Ok(());
            }
            let ended = self.take_agent()?.wait()?;
            ensure!(!self.plan.faults.is_empty(), "an agent exited without a fault");
            ensure!(ended.status.code().is_some_and(|code| code > exit::INTERNAL), "{}", ended.status);
            ensure!(ended.log.iter().any(Event::is_error), "an agent exited without an error in its log");
            self.figures.reported_failures += 1;

            if attempt == MAX_ATTEMPTS {
                self.node.origin().server().faults().clear();
            }
            self.start()?;
        }
        self.agent()?.wait_for(FILES_VISIBLE).map(drop)
    }

    /// Kills the agent, or its whole container.
    fn kill(&mut self) -> anyhow::Result<()> {
        let mut agent = self.take_agent()?;
        self.figures.agent_kills += 1;
        agent.process().signal(Signal::SIGKILL)?;
        agent.process().wait(TIMEOUT).map(drop)
    }

    fn kill_keeper(&mut self) -> anyhow::Result<()> {
        let before = self.count(KEEPER_RESTARTED);
        // A keeper exits by itself when the load is complete.
        let keeper =
            checks::processes_of(&self.node.model_dir())?.into_iter().find(|(_, is_keeper)| *is_keeper);
        if keeper.is_none_or(|(keeper, _)| kill(keeper, Signal::SIGKILL).is_err()) {
            return Ok(());
        }
        self.figures.keeper_kills += 1;

        // Agent and keeper must not be killed together, which is the documented limit.
        eventually(|| {
            let is_over = self.count(ALL_COMPLETE) > 0 || self.count(KEEPER_RESTARTED) > before;
            ensure!(is_over, "the agent did not start a new keeper");
            Ok(())
        })
    }

    fn wait_sent(&mut self, bytes: u64) -> anyhow::Result<()> {
        self.renew_readers()?;
        self.await_files()?;

        let goal = self.node.origin().bytes_sent() + bytes;
        let deadline = Instant::now() + TIMEOUT;
        while let Err(late) = self.node.origin().wait_sent(goal, POLL_INTERVAL) {
            if self.count(ALL_COMPLETE) > 0 {
                self.reload()?;
                // Readers start only when the files exist.
                self.await_files()?;
                return self.wait_sent(bytes);
            }
            ensure!(Instant::now() < deadline, late);
        }
        Ok(())
    }

    /// Checks the readers that have ended, and starts others. With containers, they start only while the link exists.
    fn renew_readers(&mut self) -> anyhow::Result<()> {
        for (mut reader, may_fail) in std::mem::take(&mut self.readers) {
            if reader.process().is_running()? {
                self.readers.push((reader, may_fail));
            } else {
                self.check_reader(reader, may_fail)?;
            }
        }

        let link = match &self.containers {
            Some(containers) => Some(containers.link(&self.node)?),
            None => None,
        };
        let directory = link.clone().unwrap_or_else(|| self.node.model_dir());
        let targets: Vec<_> = self.files.iter().map(|file| file.target(&directory)).collect();

        while self.readers.len() < self.plan.readers.count && link.as_ref().is_none_or(|link| link.exists()) {
            let kind = self.rng.choice(&self.plan.readers.kinds).context("the plan has no kind of reader")?;
            let command = ReaderCommand::new(self.reader, kind).scratch(&self.node.scratch_dir());
            let command = command.seed(self.rng.u64(..)).ops(self.plan.readers.reads);
            self.readers.push((command.spawn(&targets)?, false));
        }
        Ok(())
    }

    fn finish_readers(&mut self) -> anyhow::Result<()> {
        for (reader, may_fail) in std::mem::take(&mut self.readers) {
            self.check_reader(reader, may_fail)?;
        }
        Ok(())
    }

    fn check_reader(&mut self, reader: Reader, may_fail: bool) -> anyhow::Result<()> {
        let name = reader.name().to_owned();
        match reader.wait(TIMEOUT)? {
            Outcome::Correct => self.figures.readers_correct += 1,
            Outcome::Errno(_) if may_fail || self.plan.allows_errno() => self.figures.readers_with_errno += 1,
            Outcome::Failed(_) if may_fail => self.figures.readers_with_errno += 1,
            // A file that no process holds any more is emptied.
            Outcome::WrongByte(report) if may_fail && report.contains("the end of the file") => {}
            other => bail!("{name}: {other:?}"),
        }
        Ok(())
    }

    /// Waits until the load is complete. If data could not be fetched, removes the faults and starts a new agent.
    fn wait_complete(&mut self) -> anyhow::Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            let log = self.agent()?.log().clone();
            let is_end = |event: &Event| event.name() == ALL_COMPLETE || is_fetch_failure(event);
            if log.wait_for("the end of the load", TIMEOUT, is_end)?.name() == ALL_COMPLETE {
                return Ok(());
            }
            ensure!(self.plan.allows_errno(), "data failed without a fault");
            for event in log.snapshot().iter().filter(|event| FETCH_FAILURES.contains(&event.name())) {
                ensure!(event.field("cause").is_some(), "a failure without a cause: {}", event.line());
            }
            self.node.origin().server().faults().clear();
            self.finish_readers()?;
            self.take_agent()?.hand_over()?;
            self.start()?;
            self.await_files()?;
        }
        bail!("the load does not complete")
    }

    /// Verifies a complete model, removes it, and starts an agent that loads it again.
    fn reload(&mut self) -> anyhow::Result<()> {
        self.finish_load()?;
        self.figures.removals += 1;
        if let Some(containers) = &self.containers {
            fs::remove_file(containers.link(&self.node)?)?;
            eventually(|| Ok(fs::remove_dir_all(self.node.model_dir())?))?;
            fs::create_dir(self.node.model_dir())?;
        } else {
            // The state of the model directory stays.
            for target in self.node.targets() {
                fs::remove_file(target.path())?;
            }
        }
        self.start()
    }

    /// Checks a complete load, and stops its agent.
    fn finish_load(&mut self) -> anyhow::Result<()> {
        self.finish_readers()?;
        self.check_memory()?;
        self.check_descriptors()?;
        for file in &self.files {
            file.target(&self.node.model_dir()).verify_file(file.size)?;
        }

        // An earlier version is deleted when the new one is recorded, which is after the load.
        let incoming = self.node.model_dir().join(".ossc/incoming");
        eventually(|| {
            let left = fs::read_dir(&incoming).context("list the incoming files")?.count();
            ensure!(left == 0, "{left} files are left in .ossc/incoming");
            Ok(())
        })?;
        self.figures.loads += 1;
        if self.plan.in_containers {
            containers::stop(&mut self.take_agent()?, GRACE_PERIOD)?;
        } else {
            self.take_agent()?.terminate()?.expect_status(exit::OK)?;
        }
        self.wait_processes_ended()
    }

    fn check_memory(&mut self) -> anyhow::Result<()> {
        if self.plan.in_containers {
            return Ok(());
        }
        let Some(agent) = &mut self.agent else { return Ok(()) };

        let peak = checks::peak_kib(agent.process().pid()?);
        self.figures.peak_kib = self.figures.peak_kib.max(peak);
        ensure!(peak <= checks::MAX_RSS_KIB, "an agent's memory reached {peak} KiB");
        Ok(())
    }

    fn check_descriptors(&mut self) -> anyhow::Result<()> {
        if self.plan.in_containers {
            return Ok(());
        }
        let Some((threads, connections)) = self.plan.connections else { return Ok(()) };

        let pid = self.agent()?.process().pid()?;
        // 96 for event loop, log, probes and lock; one for each connection; two for each file, one of them for the
        // keeper.
        let most = 96 + threads * (connections + 8) + 2 * self.files.len() as u64;
        let now = eventually(|| {
            ensure!(checks::fanotify_marks(pid)? == 0, "complete files still have fanotify marks");
            let now = checks::open_descriptors(pid)?;
            ensure!(now <= most, "the agent has {now} descriptors after a complete load, more than {most}");
            Ok(now)
        })?;

        self.figures.descriptors = self.figures.descriptors.max(now);
        Ok(())
    }

    fn wait_processes_ended(&self) -> anyhow::Result<()> {
        eventually(|| {
            let left = checks::processes_of(&self.node.model_dir())?;
            ensure!(left.is_empty(), "processes are left: {left:?}");
            Ok(())
        })
    }

    /// The last actions and logs, for an error message.
    fn history(&self) -> String {
        let actions = last(&self.plan.actions[..self.begun], SHOWN_ACTIONS);
        let logs = last(&self.logs, SHOWN_LOGS).iter().map(|log| text(last(&log.snapshot(), SHOWN_LINES)));
        let logs = logs.collect::<Vec<_>>().join("\n--- next log\n");
        format!("after {} actions, of which the last were {actions:?}; the last logs:\n{logs}\n", self.begun)
    }
}

fn is_fetch_failure(event: &Event) -> bool {
    FETCH_FAILURES.contains(&event.name()) && event.is_error()
}

fn last<T>(items: &[T], count: usize) -> &[T] {
    &items[items.len().saturating_sub(count)..]
}
