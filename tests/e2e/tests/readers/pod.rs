//! Tests of how readers wait in a pod. Single reads wait as outside of one. Where the pod lacks a right for that, open(2)
//! waits, and the log names what is missing.

use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT, exit};
use e2e::doctor::{self, DoctorReport};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use oss_server::Config;

use crate::recovery::keeper::wait_keeper_exit;
use crate::{MIB, reader_command, service::container};

/// Rate limit of the server in bytes per second. The tests end long before the load.
const RATE: u64 = 2_000_000;
const FILE: u64 = 64 * MIB;

/// The capabilities that the agent has in a pod (docs/reference/privileges.md).
const CAPABILITIES: &str = "-all,+sys_admin,+bpf,+perfmon,+dac_override,+dac_read_search,+fowner,+lease,+kill,\
                            +sys_ptrace,+sys_resource";

/// Command line that starts a program with the rights of a pod.
fn in_pod(may_inspect_readers: bool) -> [String; 3] {
    let less = if may_inspect_readers { "" } else { ",-sys_ptrace" };
    ["setpriv".into(), "--no-new-privs".into(), format!("--bounding-set={CAPABILITIES}{less}")]
}

fn slow_site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(2, FILE))
}

#[test]
fn single_reads_wait_in_a_pod_slow() -> anyhow::Result<()> {
    let site = slow_site()?;
    let agent = site.agent().few_connections().wrapped_by(in_pod(true)).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reading = reader_command("pread", &site.scratch_dir()).tail(4096).ops(1);
    reading.spawn(&site.targets()[1..])?.expect_correct(TIMEOUT)?;
    ensure!(site.origin().bytes_sent() < FILE, "the reader waited for the whole file");
    site.origin().server().set_rate(0);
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
    let site = slow_site()?;
    let agent = site.agent().wrapped_by(in_pod(false)).spawn()?;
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

/// Runs the doctor as `kubectl exec` does.
fn doctor_in_pod(may_inspect_readers: bool) -> anyhow::Result<DoctorReport> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
    let doctor = doctor::command(&site, &["--json", "--measure=0"])?;
    let [program, arguments @ ..] = in_pod(may_inspect_readers);
    let mut pod = Command::new(program);
    pod.args(arguments).arg(doctor.get_program()).args(doctor.get_args());
    pod.envs(doctor.get_envs().filter_map(|(name, value)| Some((name, value?))));
    DoctorReport::from_command(&mut pod)
}

#[test]
fn the_doctor_in_a_pod_says_how_readers_of_its_agent_wait() -> anyhow::Result<()> {
    let complete = doctor_in_pod(true)?;
    complete.expect_finding(("privileges", "ok", "all required capabilities"))?;
    complete.expect_finding(("gate", "ok", "each read waits for exactly its bytes"))?;
    let less = doctor_in_pod(false)?;
    less.expect_finding(("privileges", "warn", "CAP_SYS_PTRACE (single reads that wait)"))?;
    less.expect_finding(("gate", "warn", "waits until the file is complete"))
}
