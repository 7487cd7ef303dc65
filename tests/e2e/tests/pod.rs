//! Tests of how readers wait in a pod. Single reads wait as outside of one. Where the pod lacks a right for that, open(2)
//! waits, and the log names what is missing.
//!
//! `pod/run.py` starts the agent as the DaemonSet does, by a container runtime and with a runtime's seccomp profile.
//! `pod/manifests.py` checks the manifests.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT, exit};
use e2e::origin::shards;
use e2e::python;
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use oss_server::Config;

use crate::keeper::wait_keeper_exit;
use crate::{MIB, container, reader_command};

/// Rate limit of the server in bytes per second. The tests end long before the load.
const RATE: u64 = 2_000_000;
const FILE: u64 = 64 * MIB;

/// Starts the agent in a container of the DaemonSet that lacks these capabilities.
fn in_pod(site: &TestNode, folder: &Scratch, without: &str) -> anyhow::Result<AgentCommand> {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/pod/run.py");
    let wrapper: [OsString; 5] =
        [python::interpreter()?, "-B".into(), program.into(), folder.path().into(), without.into()];
    Ok(site.agent().wrapped_by(wrapper))
}

fn slow_site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(2, FILE))
}

#[test]
fn kubernetes_manifests_are_valid() -> anyhow::Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut check = Command::new(python::interpreter()?);
    check.arg("-B").arg(folder.join("tests/pod/manifests.py")).arg(folder.join("../../packaging"));
    let output = check.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn single_reads_wait_in_a_pod() -> anyhow::Result<()> {
    let (site, folder) = (slow_site()?, Scratch::directory()?);
    let agent = in_pod(&site, &folder, "-")?.spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reading = reader_command("pread", &site.scratch_dir()).tail(4096).ops(1);
    reading.spawn(&site.targets()[1..])?.expect_correct(TIMEOUT)?;
    ensure!(site.origin().bytes_sent() < FILE, "the reader waited for the whole file");
    agent.interrupt()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}

/// A program that grows a mapping would see zeros if its mmap(2) counted as a read.
fn check_growing_mapping(
    site: &TestNode,
    agent: &Agent,
    (gate, event, advice): (&str, &str, &str),
) -> anyhow::Result<()> {
    let chosen = agent.wait_for(GATE_CHOSEN)?;
    ensure!(chosen.str_field("mode") == gate, "{}", chosen.line());
    agent.wait_for(FILES_VISIBLE)?;
    let reader = reader_command("mremap", &site.scratch_dir()).range(0, FILE).ops(1);
    let reader = reader.spawn(&site.targets()[1..])?;
    agent.wait_for(READER_HELD)?;
    let warning = agent.wait_for(event)?;
    ensure!(warning.line().contains(advice), "{}", warning.line());
    site.origin().server().set_rate(0);
    reader.expect_correct(TIMEOUT)?;
    agent.wait_for(ALL_COMPLETE)?;
    Ok(())
}

#[test]
fn open_waits_without_the_capability_to_inspect_readers() -> anyhow::Result<()> {
    let (site, folder) = (slow_site()?, Scratch::directory()?);
    let agent = in_pod(&site, &folder, "SYS_PTRACE")?.spawn()?;
    check_growing_mapping(&site, &agent, ("open", "readers_hidden", "CAP_SYS_PTRACE"))?;
    agent.terminate()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}

#[test]
fn open_waits_for_readers_outside_of_the_pid_namespace() -> anyhow::Result<()> {
    let site = slow_site()?;
    let mut agent = container::agent_in_container(&site).spawn()?;
    check_growing_mapping(&site, &agent, ("pre-content", "reader_hidden", "hostPID"))?;
    kill(container::init(&mut agent)?, Signal::SIGTERM)?;
    agent.wait()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}
