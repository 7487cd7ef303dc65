//! Stops the containers of agent and keeper service in any order, at any distance.
//!
//! The kernel lock is off, so a process that leaves too early shows as zeros. Each stop has four readers: one that waits,
//! one that has the file open and reads at the end, one that comes between the two signals, and one after both.

use std::io::{Read, Write};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT};
use e2e::content::Target;
use e2e::events::{EventLog, named, text};
use e2e::origin::{ModelFile, shards};
use e2e::process::Process;
use e2e::scratch::Scratch;
use e2e::test_node::TestNode;
use e2e::user;
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Fault, Operation, Rule};

use super::{Node, Service};
use crate::MIB;
use crate::service::container::child;

/// Each reader reads the last page of the first file.
const SIZE: u64 = 2 * MIB;
const PAGE: usize = 4096;
/// Script that opens `$1`, waits for a line, and copies page `$2`.
const READ_PAGE: &str = r#"exec 3<"$1"; echo opened >&2; read go; exec dd bs=4096 skip="$2" count=1 <&3"#;
const STOPS: u64 = 200;
/// Stops that run at the same time. They mostly sleep.
const LANES: usize = 12;
const MAX_DISTANCE_MS: u64 = 6000;

/// How the two containers are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Successors {
    /// Not at all, as on a node that loses its label.
    None,
    /// As by `helm upgrade`: the next service starts before the old one stops, the next agent after the old one.
    Surge,
    /// Each after its predecessor has ended, as after `kubectl delete pod`.
    Recreate,
}

const SUCCESSORS: [Successors; 3] = [Successors::None, Successors::Surge, Successors::Recreate];

#[derive(Debug, Clone, Copy)]
struct Stop {
    is_agent_first: bool,
    distance: Duration,
    successors: Successors,
    /// The keeper process itself gets SIGTERM before all others.
    is_keeper_signalled: bool,
}

impl Stop {
    fn random(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        // The processes take less than a second to exit, so most races need a short distance.
        let limit_ms = [20, 1000, MAX_DISTANCE_MS][random.usize(..3)];
        Self {
            is_agent_first: random.bool(),
            distance: Duration::from_millis(random.u64(0..=limit_ms)),
            successors: SUCCESSORS[random.usize(..3)],
            is_keeper_signalled: random.bool(),
        }
    }

    fn run(self) -> anyhow::Result<()> {
        let files = [shards(2, SIZE), vec![ModelFile::synthetic("empty", 0)]].concat();
        let node = Node::on(TestNode::on_disk(Scratch::directory()?, Config::default(), files)?)?;
        let mut containers = Containers::default();
        let outcome = self.run_on(&node, &mut containers);
        outcome.with_context(|| format!("{self:?}\n{}", containers.logs()))
    }

    fn run_on(self, node: &Node, containers: &mut Containers) -> anyhow::Result<()> {
        let stall = Rule::new(Fault::Stall { after: Some(0), time: None }).operation(Operation::Get);
        let stall = node.0.origin().server().faults().add(stall);
        let target = &node.0.targets()[0];
        containers.services.push(node.keeper()?);
        containers.agents.push(node.agent_with_host_pids()?);
        containers.agents[0].wait_for(FILES_VISIBLE)?;
        ensure!(node.has_link(), "the model has no link");
        let mut readers = vec![PageReader::open(target)?.read()];
        containers.agents[0].wait_for(READER_HELD)?;
        let open = PageReader::open(target)?;
        if containers.agents[0].wait_for(GATE_CHOSEN)?.str_field("mode").contains("pre-content") {
            open.log.wait_for("open(2)", TIMEOUT, |line| line.line() == "opened")?;
        }
        if self.successors == Successors::Surge {
            containers.services.push(node.keeper()?);
        }
        let is_in_time = self
            .replace(node, containers, || PageReader::open(target).map(|late| readers.push(late.read())))?;
        readers.extend([open.read(), PageReader::open(target)?.read()]);
        stall.remove();
        for (number, reader) in readers.into_iter().enumerate() {
            let has_bytes = reader.finish(target).with_context(|| format!("reader {number}"))?;
            ensure!(has_bytes || !is_in_time, "reader {number} failed, although successors came in time");
        }
        let Some(next) = containers.agents.get_mut(1) else {
            ensure!(!target.path().exists(), "an incomplete file is visible");
            ensure!(!node.has_link(), "the link has outlived the files");
            return Ok(());
        };
        next.wait_for(ALL_COMPLETE)?;
        next.hand_over()?;
        ensure!(node.has_link(), "the complete model has no link");
        containers.services[1].wait_until_unused()?;
        node.0.verify_files()
    }

    /// Sends both signals, and starts the successors. Returns whether one of them ran before the second signal.
    fn replace(
        self,
        node: &Node,
        Containers { agents, services }: &mut Containers,
        mut between: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<bool> {
        let service = child(services[0].process.pid()?, "ossc-keepers")?;
        if self.is_keeper_signalled {
            kill(child(service, "ossc-keeper")?, Signal::SIGTERM)?;
        }
        let agent = agents[0].process().pid()?;
        let (first, second) = if self.is_agent_first { (agent, service) } else { (service, agent) };
        kill(first, Signal::SIGTERM)?;
        let started = Instant::now();
        between()?;
        let mut is_in_time = None;
        loop {
            if is_in_time.is_none() && started.elapsed() >= self.distance {
                let has_files = |next: &Agent| named(&next.log().snapshot(), FILES_VISIBLE).next().is_some();
                is_in_time = Some(services.len() == 2 || agents.get(1).is_some_and(has_files));
                kill(second, Signal::SIGTERM)?;
            }
            let running = [agents[0].process().is_running()?, services[0].process.is_running()?];
            if self.successors != Successors::None && !running[0] && agents.len() == 1 {
                agents.push(node.agent_with_host_pids()?);
            }
            if self.successors != Successors::None && !running[1] && services.len() == 1 {
                services.push(node.keeper()?);
            }
            if let (Some(is_in_time), [false, false]) = (is_in_time, running) {
                return Ok(is_in_time);
            }
            ensure!(started.elapsed() < TIMEOUT, "a container has not ended");
            thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The old container of each kind, then its successor.
#[derive(Default)]
struct Containers {
    agents: Vec<Agent>,
    services: Vec<Service>,
}

impl Containers {
    fn logs(&self) -> String {
        let logs = self.agents.iter().map(Agent::log).chain(self.services.iter().map(|service| &service.log));
        logs.map(|log| text(&log.snapshot())).collect::<Vec<_>>().join("\n---\n")
    }
}

/// A program of an ordinary user that opens a file at once, and reads one page when it is told to.
struct PageReader {
    process: Process,
    log: EventLog,
}

impl PageReader {
    fn open(target: &Target) -> anyhow::Result<Self> {
        let mut command = user::command("sh");
        command.args(["-c", READ_PAGE, "-"]).arg(target.path()).arg((SIZE / PAGE as u64 - 1).to_string());
        let mut process =
            Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        let log = EventLog::read_from(process.child().stderr.take().context("standard error")?);
        Ok(Self { process, log })
    }

    fn read(mut self) -> Self {
        // Fails if the program could not open the file.
        self.process.child().stdin.take().map(|mut input| input.write_all(b"\n"));
        self
    }

    /// Whether the program got its page. It may get an error or the end of the file, but no wrong byte.
    fn finish(mut self, target: &Target) -> anyhow::Result<bool> {
        self.process.wait(TIMEOUT)?;
        let mut page = Vec::new();
        self.process.child().stdout.take().context("standard output")?.read_to_end(&mut page)?;
        target.check(SIZE - PAGE as u64, &page).map_err(|mismatch| anyhow::anyhow!("{mismatch}"))?;
        Ok(page.len() == PAGE)
    }
}

/// Runs stops in parallel, and returns the first failure.
fn run_all(count: u64, stop: impl Fn(u64) -> Stop + Sync) -> anyhow::Result<()> {
    let next = AtomicU64::new(0);
    let lane = || loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= count {
            return Ok(());
        }
        let outcome = stop(number).run().with_context(|| format!("stop {number}"));
        outcome.inspect_err(|_| next.store(count, Ordering::Relaxed))?;
    };
    thread::scope(|scope| {
        let lanes: Vec<_> = (0..LANES).map(|_| scope.spawn(lane)).collect();
        lanes.into_iter().try_for_each(|lane| lane.join().expect("a lane has panicked"))
    })
}

#[test]
fn agent_and_keeper_service_stop_together() -> anyhow::Result<()> {
    run_all(6, |number| Stop {
        is_agent_first: number < 3,
        distance: Duration::ZERO,
        successors: SUCCESSORS[usize::try_from(number % 3).unwrap_or_default()],
        is_keeper_signalled: false,
    })
}

#[test]
fn two_hundred_seeded_stops_show_no_zeros_slow() -> anyhow::Result<()> {
    run_all(STOPS, Stop::random)
}
