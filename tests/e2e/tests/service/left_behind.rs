//! Tests of a PROGRAM that leaves processes behind, as inference engines do for a moment. The memory of its model is freed
//! when they have ended.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, TIMEOUT, exit};
use e2e::origin::shards;
use e2e::scratch::{FileSystem, unshare_mount_namespace};
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use oss_server::Config;

use crate::MIB;

/// Shell script that has a model file open for some seconds after the command has ended. The agent has noticed the end by
/// then, because a process exists until its parent has asked for its status.
fn worker(site: &TestNode, seconds: u32) -> String {
    let file = site.targets().swap_remove(0);
    let file = file.path().display();
    format!(
        "(trap '' TERM; exec 3<{file}; echo ready; exec >/dev/null 2>&1; while kill -0 $$; do sleep 0.1; done; \
         sleep {seconds}) &"
    )
}

fn expect_freed(site: &TestNode, log: &str) -> anyhow::Result<()> {
    let is_in_memory =
        site.model_dir().exists() && statfs(&site.model_dir())?.filesystem_type() == TMPFS_MAGIC;
    ensure!(!is_in_memory, "the model is still in memory: {log}");
    Ok(())
}

fn site() -> anyhow::Result<TestNode> {
    unshare_mount_namespace()?;
    TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 5 * MIB))
}

#[test]
fn a_worker_that_ends_after_the_command_does_not_keep_the_model_in_memory() -> anyhow::Result<()> {
    let site = site()?;
    let files =
        site.targets().iter().map(|file| file.path().display().to_string()).collect::<Vec<_>>().join(" ");
    // The load is complete when the command ends.
    let script = format!("cat {files} >/dev/null; {} sleep 1", worker(&site, 1));
    let ended = site.agent().arg("--in-memory").command(["sh", "-c", &script]).run()?;
    ended.expect_status(exit::OK)?;
    expect_freed(&site, &ended.log_text())
}

#[test]
fn a_worker_that_ends_slowly_after_a_signal_does_not_keep_the_model_in_memory() -> anyhow::Result<()> {
    let site = site()?;
    let script = format!("{} wait", worker(&site, 4));
    let mut agent = site.agent().arg("--in-memory").command(["sh", "-c", &script]).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.output().wait_for("ready", TIMEOUT, |line| line.line() == "ready")?;
    agent.process().signal(Signal::SIGTERM)?;
    let ended = agent.wait()?;
    ended.expect_status(128 + Signal::SIGTERM as i32)?;
    expect_freed(&site, &ended.log_text())
}
