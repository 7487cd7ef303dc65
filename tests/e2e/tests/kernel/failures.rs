//! Tests readers of a refused object, and readers whose agent is killed.
//!
//! The results depend on the kernel: old kernels choose the errno themselves, and it is the kernel that holds readers
//! while no agent runs.

use anyhow::ensure;
use e2e::agent::{AGENT_DIED, ALL_COMPLETE, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::events::named;
use e2e::origin::shards;
use e2e::reader::Outcome;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};

use super::features::Kernel;
use super::on_each_file_system;
use crate::reader_command;

/// Size of each file.
const SHARD: u64 = 4 << 20;
/// Events of agent and keeper if they cannot drop capabilities.
const PRIVILEGES_KEPT: [&str; 2] = ["capabilities_not_dropped", "no_new_privs_failed"];

#[test]
fn only_the_reader_of_a_refused_object_gets_an_error() -> anyhow::Result<()> {
    on_each_file_system(refuse_one_object)
}

#[test]
fn a_waiting_reader_gets_its_bytes_from_the_next_agent() -> anyhow::Result<()> {
    on_each_file_system(kill_agent_while_reading)
}

fn refuse_one_object(file_system: FileSystem) -> anyhow::Result<()> {
    let site = TestNode::new(file_system, Config::default(), shards(2, SHARD))?;
    let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    site.origin().server().faults().add(Rule::new(fault).operation(Operation::Get).key("*-00002-of-*"));
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let targets = site.targets();
    let [whole, refused] = &targets[..] else { anyhow::bail!("two files") };
    let reading = reader_command("pread", &site.scratch_dir()).ops(1);
    let (refused, whole) = (reading.run([refused], TIMEOUT)?, reading.run([whole], TIMEOUT)?);
    ensure!(whole == Outcome::Correct, "a reader of the other object: {whole:?}");
    let errno = Kernel::running()?.denial();
    ensure!(
        matches!(&refused, Outcome::Errno(report) if report.ends_with(errno)),
        "not {errno}: {refused:?}"
    );
    // The refused file stays incomplete. After SIGINT, the keeper does not wait for another agent.
    let ended = agent.interrupt()?;
    ended.expect_status(exit::OK)?;
    for kept in PRIVILEGES_KEPT {
        ensure!(named(&ended.log, kept).next().is_none(), "the log has {kept}:\n{}", ended.log_text());
    }
    Ok(())
}

fn kill_agent_while_reading(file_system: FileSystem) -> anyhow::Result<()> {
    let site = TestNode::new(file_system, Config::default(), shards(2, SHARD))?;
    // The first agent cannot load the second file.
    let stall =
        Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*-00002-of-*");
    let stall = site.origin().server().faults().add(stall);
    let mut first = site.agent().spawn()?;
    first.wait_for(FILES_VISIBLE)?;
    let targets = site.targets();
    let waits = reader_command("read", &site.scratch_dir()).ops(1).range(0, SHARD);
    let mut waits = waits.spawn(&targets[1..])?;
    first.wait_for(READER_HELD)?;
    first.process().signal(Signal::SIGKILL)?;
    first.process().wait(TIMEOUT)?;
    first.wait_for(AGENT_DIED)?;
    ensure!(waits.process().is_running()?, "the held reader continued without an agent");
    stall.remove();
    let second = site.agent().spawn()?;
    waits.expect_correct(TIMEOUT)?;
    second.wait_for(ALL_COMPLETE)?;
    site.verify_files()?;
    second.terminate()?.expect_status(exit::OK)
}
