//! Tests of `ossc-agent keeper`, which holds readers while the container of an agent is replaced. Each container has its
//! own mounts and processes, and sees the model under another path than the keeper.

mod hub;
mod mounts;
mod stops;

use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, Build, FILES_VISIBLE, KEEPER_RESTARTED, TIMEOUT, exit};
use e2e::events::EventLog;
use e2e::eventually::eventually;
use e2e::process::Process;
use e2e::reader::Outcome;
use e2e::scratch::{FileSystem, Scratch};
use e2e::syscall_breakpoint::SyscallBreakpoint;
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    AddressFamily, Backlog, MsgFlags, SockFlag, SockType, UnixAddr, accept, bind, listen, send, socket,
};
use nix::unistd::Pid;

use crate::MIB;
use crate::recovery::keeper::{RATE, held_reader, site};
use crate::service::container::child;

/// Creates namespaces for a container.
const UNSHARE: [&str; 6] = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
/// The same with the process ids of the host.
const UNSHARE_MOUNTS: [&str; 2] = ["unshare", "--mount"];
/// Script that mounts `$1` as /run and `$2` as /mnt, leaves no place for the kernel lock, and executes the rest.
const MOUNT: &str = r#"mount --bind "$1" /run && mount --bind "$2" /mnt && mount -t tmpfs none /sys/fs/bpf &&
    shift 2 && exec "$@""#;

/// A node, and its /run.
struct Node(TestNode, Scratch);

impl Node {
    fn new() -> anyhow::Result<Self> {
        Self::on(site()?)
    }

    fn on(site: TestNode) -> anyhow::Result<Self> {
        Ok(Self(site, Scratch::mounted(FileSystem::Tmpfs, 16 * MIB)?))
    }

    fn container(&self, unshare: &[&str]) -> anyhow::Result<Vec<String>> {
        let models = self.0.model_dir().parent().context("a parent")?.to_owned();
        let paths = [self.1.path(), &models].map(|path| path.display().to_string());
        Ok(unshare.iter().chain(&["sh", "-c", MOUNT, "-"]).map(ToString::to_string).chain(paths).collect())
    }

    /// Whether /run/ossc has a link to the model.
    fn has_link(&self) -> bool {
        self.1.path().join("ossc/mnt/model").is_symlink()
    }

    /// Starts an agent in a container with the process ids of the host, as the chart does.
    fn agent_with_host_pids(&self) -> anyhow::Result<Agent> {
        let agent = self.0.agent().wrapped_by(self.container(&UNSHARE_MOUNTS)?).subcommand("supervise");
        agent.env("MODEL_DIR", "/mnt/model").option("--takeover-deadline", "120").arg("--no-observe").spawn()
    }

    /// Starts an agent in a container.
    fn agent(&self, takeover_deadline: &str) -> anyhow::Result<Agent> {
        let agent = self.0.agent().wrapped_by(self.container(&UNSHARE)?).subcommand("supervise");
        let agent = agent.env("MODEL_DIR", "/mnt/model").option("--takeover-deadline", takeover_deadline);
        let agent = agent.spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        Ok(agent)
    }

    /// Starts the service in a container, where the models have another path.
    fn keeper(&self) -> anyhow::Result<Service> {
        self.keeper_with(&[])
    }

    fn keeper_with(&self, options: &[&str]) -> anyhow::Result<Service> {
        let container = self.container(&UNSHARE)?;
        let (program, words) = container.split_first().context("a program")?;
        let mut command = Command::new(program);
        command
            .args(words)
            .arg(Build::UnderTest.binary()?)
            .args(["keeper", "--log-format", "json"])
            .args(options);
        let mut process = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))?;
        let log = EventLog::read_from(process.child().stderr.take().context("standard error")?);
        log.wait_for("the service", TIMEOUT, |event| event.name() == "keeper_service_started")?;
        let socket = self.1.path().join("ossc/keeper.sock");
        let mode = std::fs::metadata(socket)?.permissions().mode() & 0o777;
        ensure!(mode == 0o600, "others than root can connect: {mode:o}");
        Ok(Service { process, log })
    }
}

/// The running service.
struct Service {
    process: Process,
    log: EventLog,
}

impl Service {
    fn wait_for(&self, name: &str) -> anyhow::Result<()> {
        self.log.wait_for(name, TIMEOUT, |event| event.name() == name).map(drop)
    }

    /// Ends the container, and expects it to end by itself.
    fn stop(mut self) -> anyhow::Result<()> {
        self.terminate()?;
        self.process.wait(TIMEOUT).map(drop)
    }

    fn terminate(&self) -> anyhow::Result<()> {
        Ok(kill(child(self.process.pid()?, "ossc-keepers")?, Signal::SIGTERM)?)
    }

    /// Waits until no keeper is left.
    fn wait_until_unused(&self) -> anyhow::Result<()> {
        let service = child(self.process.pid()?, "ossc-keepers")?;
        eventually(|| {
            ensure!(child(service, "ossc-keeper").is_err(), "a keeper is still running");
            Ok(())
        })
    }
}

/// Process 1 of an agent's container.
fn supervisor(agent: &mut Agent) -> anyhow::Result<Pid> {
    child(agent.process().pid()?, "ossc-supervisor")
}

fn finish_load(node: &Node, mut agent: Agent) -> anyhow::Result<()> {
    agent.wait_for(ALL_COMPLETE)?;
    kill(supervisor(&mut agent)?, Signal::SIGTERM)?;
    agent.wait()?.expect_status(exit::OK)?;
    node.0.verify_files()
}

#[test]
fn readers_wait_while_the_container_of_the_agent_is_replaced_slow() -> anyhow::Result<()> {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let node = Node::new()?;
        let service = node.keeper()?;
        let mut first = node.agent("120")?;
        let mut reader = held_reader(&node.0, &first)?;
        kill(supervisor(&mut first)?, signal)?;
        first.process().wait(TIMEOUT)?;
        service.wait_for(if signal == Signal::SIGTERM { "agent_detached" } else { "agent_died" })?;
        ensure!(reader.process().is_running()?, "the reader did not wait");
        let next = node.agent("120")?;
        service.wait_for("takeover_completed")?;
        reader.expect_correct(TIMEOUT)?;
        finish_load(&node, next)?;
        service.wait_until_unused()?;
        service.stop()?;
    }
    Ok(())
}

#[test]
fn readers_fail_if_no_container_follows() -> anyhow::Result<()> {
    let node = Node::new()?;
    let service = node.keeper()?;
    let mut agent = node.agent("1")?;
    let reader = held_reader(&node.0, &agent)?;
    ensure!(node.has_link(), "the model has no link");
    kill(supervisor(&mut agent)?, Signal::SIGKILL)?;
    service.wait_for("takeover_timed_out")?;
    let outcome = reader.wait(TIMEOUT)?;
    ensure!(matches!(outcome, Outcome::Errno(_)), "{outcome:?}");
    for target in node.0.targets() {
        ensure!(!target.path().exists(), "{} is still visible", target.path().display());
    }
    ensure!(!node.has_link(), "the link has outlived the files");
    service.wait_until_unused()
}

/// Each service stops after the next one has started, and no agent runs meanwhile.
#[test]
fn a_keeper_without_an_agent_hands_over_to_its_successor() -> anyhow::Result<()> {
    let node = Node::new()?;
    node.0.origin().server().set_rate(100_000);
    let mut service = node.keeper()?;
    let mut agent = node.agent("120")?;
    let mut reader = held_reader(&node.0, &agent)?;
    kill(supervisor(&mut agent)?, Signal::SIGKILL)?;
    service.wait_for("agent_died")?;
    for _ in 0..2 {
        std::mem::replace(&mut service, node.keeper()?).stop()?;
        ensure!(reader.process().is_running()?, "the reader did not wait");
        let held = service.log.wait_for("the readers", TIMEOUT, |event| event.name() == "agent_detached")?;
        let deadline = held.field("deadline_s").and_then(serde_json::Value::as_u64);
        ensure!(matches!(deadline, Some(1..=120)) && node.has_link(), "{}", held.line());
    }
    // The last one has no successor.
    service.stop()?;
    let outcome = reader.wait(TIMEOUT)?;
    ensure!(matches!(outcome, Outcome::Errno(_)), "{outcome:?}");
    ensure!(!node.has_link(), "the link has outlived the files");
    Ok(())
}

/// All pods of keepers are deleted during an upgrade, and the newer one ends first.
#[test]
fn a_lingering_service_waits_for_a_successor_that_runs() -> anyhow::Result<()> {
    let node = Node::new()?;
    node.0.origin().server().set_rate(100_000);
    let mut service = node.keeper_with(&["--linger=600"])?;
    let mut agent = node.agent("120")?;
    let mut reader = held_reader(&node.0, &agent)?;
    kill(supervisor(&mut agent)?, Signal::SIGKILL)?;
    service.wait_for("agent_died")?;
    node.keeper()?.stop()?;
    service.terminate()?;
    service.wait_for("keeper_successor_awaited")?;
    // The kubelet's crash kills a container as it starts, so the readers stay with the old one for some seconds.
    drop(node.keeper()?);
    let (started, next) = (Instant::now(), node.keeper()?);
    next.wait_for("agent_detached")?;
    ensure!(started.elapsed().as_secs() >= 4, "the readers went to a successor during its start");
    service.process.wait(TIMEOUT)?;
    ensure!(reader.process().is_running()?, "the reader did not wait");
    next.stop()?;
    reader.wait(TIMEOUT).map(drop)
}

/// An upgrade is rolled back before the earlier pod has ended.
#[test]
fn an_earlier_service_takes_the_socket_back() -> anyhow::Result<()> {
    let node = Node::new()?;
    node.0.origin().server().set_rate(100_000);
    let earlier = node.keeper_with(&["--linger=600"])?;
    let later = node.keeper_with(&["--linger=600"])?;
    let mut agent = node.agent("120")?;
    let mut reader = held_reader(&node.0, &agent)?;
    kill(supervisor(&mut agent)?, Signal::SIGKILL)?;
    later.wait_for("agent_died")?;
    later.stop()?;
    earlier.wait_for("agent_detached")?;
    ensure!(reader.process().is_running()?, "the reader did not wait");
    node.0.origin().server().set_rate(0);
    let next = node.agent("120")?;
    reader.expect_correct(TIMEOUT)?;
    finish_load(&node, next)
}

#[test]
fn an_agent_bridges_an_update_of_the_keeper_slow() -> anyhow::Result<()> {
    let node = Node::new()?;
    // The load cannot end meanwhile.
    node.0.origin().server().set_rate(100_000);
    let service = node.keeper()?;
    let mut first = node.agent("120")?;
    let reader = held_reader(&node.0, &first)?;
    service.stop()?;
    first.wait_for(KEEPER_RESTARTED)?;
    // The agent's own keeper makes room for the next service.
    let service = node.keeper()?;
    first.wait_for("keeper_service_found")?;
    eventually(|| {
        let count = first.log().snapshot().iter().filter(|event| event.name() == KEEPER_RESTARTED).count();
        ensure!(count == 2, "{count} keepers started again");
        Ok(())
    })?;
    kill(supervisor(&mut first)?, Signal::SIGTERM)?;
    first.process().wait(TIMEOUT)?;
    service.wait_for("agent_detached")?;
    node.0.origin().server().set_rate(RATE);
    let next = node.agent("120")?;
    reader.expect_correct(TIMEOUT)?;
    finish_load(&node, next)
}

/// The container of the agent is killed at the end of its grace period, so its readers must have failed before.
#[test]
fn readers_fail_when_the_service_stops_during_the_grace_period_of_a_command() -> anyhow::Result<()> {
    let node = Node::new()?;
    node.0.origin().server().set_rate(100_000);
    let service = node.keeper()?;
    let agent = node.0.agent().wrapped_by(node.container(&UNSHARE)?).subcommand("supervise");
    let survive = ["sh", "-c", "trap 'echo signalled' TERM; echo started; while :; do sleep 1 & wait; done"];
    let mut agent = agent.env("MODEL_DIR", "/mnt/model").command(survive).spawn()?;
    agent.output().wait_for("the command", TIMEOUT, |line| line.line() == "started")?;
    let reader = held_reader(&node.0, &agent)?;
    kill(supervisor(&mut agent)?, Signal::SIGTERM)?;
    agent.output().wait_for("the signal", TIMEOUT, |line| line.line() == "signalled")?;
    service.stop()?;
    let outcome = reader.wait(TIMEOUT)?;
    ensure!(matches!(outcome, Outcome::Errno(_)), "{outcome:?}");
    Ok(())
}

/// On a node that boots, the pods of agent and keeper start at the same time.
#[test]
fn a_service_that_starts_together_with_the_keeper_of_the_agent_is_found() -> anyhow::Result<()> {
    let node = Node::new()?;
    // The load cannot end meanwhile.
    node.0.origin().server().set_rate(100_000);
    let mut former = node.keeper()?;
    let mut agent = node.agent("120")?;
    let breakpoint = SyscallBreakpoint::set(child(supervisor(&mut agent)?, "ossc-agent")?, "setsid", 1)?;
    former.terminate()?;
    let own_keeper = breakpoint.wait_hit(|| false)?.context("a keeper of the agent")?;
    let service = node.keeper()?;
    let has_stayed = former.process.is_running()?;
    kill(own_keeper, Signal::SIGCONT)?;
    ensure!(has_stayed, "the keeper exited before the agent had another one");
    former.process.wait(TIMEOUT)?;
    agent.wait_for("keeper_service_found")?;
    node.0.origin().server().set_rate(RATE);
    finish_load(&node, agent)?;
    service.wait_until_unused()
}

/// The service answers with a message of protocol version 3.
#[test]
fn an_agent_keeps_its_own_keeper_beside_a_service_of_another_version() -> anyhow::Result<()> {
    let node = Node::new()?;
    let folder = node.1.path().join("ossc");
    std::fs::create_dir_all(&folder)?;
    let listener = socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?;
    bind(listener.as_raw_fd(), &UnixAddr::new(&folder.join("keeper.sock"))?)?;
    listen(&listener, Backlog::new(8)?)?;
    let answer = [0x6f73_7363_6b65_6570_u64 + 3, 7, 1, 0].map(u64::to_ne_bytes).concat();
    let service = std::thread::spawn(move || -> anyhow::Result<_> {
        let agent = accept(&listener)?;
        send(agent.as_raw_fd(), &answer, MsgFlags::empty())?;
        // Closing the connection with the agent's message unread would reset it.
        Ok(agent)
    });
    let agent = node.agent("120")?;
    let connection = service.join();
    ensure!(matches!(connection, Ok(Ok(_))), "no connection to the service");
    let refused = agent.wait_for("keeper_service_unusable")?;
    ensure!(refused.line().contains("\"theirs\":3"), "{}", refused.line());
    finish_load(&node, agent)
}
