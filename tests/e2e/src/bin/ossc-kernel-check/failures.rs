//! Checks readers of unavailable data, and readers whose agent is killed. If data can never be loaded, exactly the
//! readers that need it get an errno. If the agent is killed, waiting readers get the right bytes from the next agent.
//! The module also checks that the agent could drop the privileges that it does not need.
//!
//! The results depend on the kernel: old kernels choose the errno themselves, and it is the kernel that holds readers
//! while no agent runs.

use std::path::Path;

use anyhow::{Context, ensure};
use e2e::agent::{AGENT_DIED, ALL_COMPLETE, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::events::named;
use e2e::origin::shards;
use e2e::reader::{Outcome, ReaderCommand};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};

use crate::report::{Denied, TakenOver};

/// Size of each file.
const SHARD: u64 = 4 << 20;
/// Events of agent and keeper if they cannot drop capabilities.
const PRIVILEGES_KEPT: [&str; 2] = ["capabilities_not_dropped", "no_new_privs_failed"];

/// OSS permanently refuses one of two objects.
pub(crate) fn check_denied_object(reader: &Path, file_system: FileSystem) -> anyhow::Result<Denied> {
    let site = TestNode::new(file_system, Config::default(), shards(2, SHARD))?;
    let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    site.origin().server().faults().add(Rule::new(fault).operation(Operation::Get).key("*-00002-of-*"));
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let targets = site.targets();
    let [whole, refused] = &targets[..] else { anyhow::bail!("two files") };
    let reading = ReaderCommand::new(reader, "pread").ops(1).scratch(&site.scratch_dir());
    let (refused, whole) = (reading.run([refused], TIMEOUT)?, reading.run([whole], TIMEOUT)?);
    ensure!(whole == Outcome::Correct, "a reader of the other object: {whole:?}");
    let Outcome::Errno(report) = &refused else {
        anyhow::bail!("a reader of the refused object: {refused:?}")
    };
    let errno = report.rsplit(' ').next().context("the reader printed no errno")?.to_owned();
    // The refused file stays incomplete. After SIGINT, the keeper does not wait for another agent.
    let ended = agent.interrupt()?;
    ended.expect_status(exit::OK)?;
    for kept in PRIVILEGES_KEPT {
        ensure!(named(&ended.log, kept).next().is_none(), "the log has {kept}:\n{}", ended.log_text());
    }
    Ok(Denied { file_system: file_system.name().to_owned(), errno })
}

/// Kills the agent while a reader waits, and starts another one.
pub(crate) fn check_takeover(reader: &Path, file_system: FileSystem) -> anyhow::Result<TakenOver> {
    let site = TestNode::new(file_system, Config::default(), shards(2, SHARD))?;
    // The first agent cannot load the second file.
    let stall =
        Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*-00002-of-*");
    let stall = site.origin().server().faults().add(stall);
    let mut first = site.agent().spawn()?;
    first.wait_for(FILES_VISIBLE)?;
    let targets = site.targets();
    let waits = ReaderCommand::new(reader, "read").ops(1).range(0, SHARD).scratch(&site.scratch_dir());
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
    second.terminate()?.expect_status(exit::OK)?;
    Ok(TakenOver { file_system: file_system.name().to_owned() })
}
