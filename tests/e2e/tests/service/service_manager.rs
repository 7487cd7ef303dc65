//! Tests of the agent under a service manager. The agent reports when the files can be used and how far the load is.
//! The service manager keeps copies of the file descriptors that hold readers, so readers stay held even when agent and
//! keeper are killed together.

use std::time::Duration;

use anyhow::{bail, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::fake_systemd::FakeSystemd;
use e2e::syscall_breakpoint::failing_syscall;
use nix::sys::signal::{Signal, kill};

use crate::reader_command;
use crate::recovery::keeper::{held_reader, keepers, kill_agent, site, wait_keeper_exit};

/// Value of WATCHDOG_USEC: the agent must send a notification at least this often.
const WATCHDOG: &str = "1500000";
/// Number of stored descriptors: the fanotify group, the list of held readers, and two files.
const STORED_FDS: usize = 4;

fn has_line(messages: &[String], line: &str) -> bool {
    messages.iter().any(|message| message.lines().any(|known| known == line))
}

#[test]
fn service_manager_receives_ready_watchdog_and_status_slow() -> anyhow::Result<()> {
    let site = site()?;
    let manager = FakeSystemd::start()?;
    let agent = site.agent().under_systemd(&manager).env("WATCHDOG_USEC", WATCHDOG).spawn()?;
    manager.wait_for("READY=1", TIMEOUT, |messages, _| has_line(messages, "READY=1"))?;
    for target in site.targets() {
        ensure!(target.path().exists(), "READY=1 before {} is visible", target.path().display());
    }
    // The descriptors are stored before a reader can open a file.
    ensure!(manager.stored_fds().len() == STORED_FDS, "{:?}", manager.stored_fds());
    let count = |messages: &[String]| messages.iter().filter(|text| text.contains("WATCHDOG=1")).count();
    manager.wait_for("WATCHDOG=1 three times", TIMEOUT, |messages, _| count(messages) >= 3)?;
    manager.wait_for("progress", TIMEOUT, |messages, _| {
        messages.iter().any(|text| text.starts_with("STATUS=loading: "))
    })?;
    agent.wait_for(ALL_COMPLETE)?;
    manager.wait_for("an empty fd store", TIMEOUT, |_, stored| stored == 0)?;
    manager.wait_for("the complete load", TIMEOUT, |messages, _| {
        messages.iter().any(|text| text.starts_with("STATUS=complete: 2 files"))
    })?;
    agent.terminate()?.expect_status(exit::OK)?;
    manager.wait_for("STOPPING=1", TIMEOUT, |messages, _| has_line(messages, "STOPPING=1"))?;
    Ok(())
}

#[test]
fn fd_store_is_empty_after_a_failed_start() -> anyhow::Result<()> {
    let site = site()?;
    let manager = FakeSystemd::start()?;
    let start = site.agent().under_systemd(&manager);
    let ended = start.wrapped_by(failing_syscall("fanotify_mark", "ENOMEM", 2)).run()?;
    ended.expect_status(exit::KERNEL)?;
    manager.wait_for("an empty fd store", TIMEOUT, |messages, stored| {
        messages.iter().any(|text| text.contains("FDSTOREREMOVE=1")) && stored == 0
    })?;
    Ok(())
}

#[test]
fn fd_store_holds_readers_when_agent_and_keeper_are_killed_slow() -> anyhow::Result<()> {
    let site = site()?;
    let manager = FakeSystemd::start()?;
    let mut first = site.agent().under_systemd(&manager).spawn()?;
    first.wait_for(FILES_VISIBLE)?;
    let mut held = held_reader(&site, &first)?;
    let sent = site.origin().bytes_sent();
    let [keeper] = keepers(&site.model_dir())?[..] else { bail!("not one keeper") };
    // A stopped agent cannot start a new keeper.
    first.process().signal(Signal::SIGSTOP)?;
    kill(keeper, Signal::SIGKILL)?;
    kill_agent(&mut first)?;
    wait_keeper_exit(&site)?;
    let late = reader_command("pread", &site.scratch_dir()).tail(4096).spawn(&site.targets()[..1])?;
    ensure!(held.process().is_running()?, "the reader continued without agent and keeper");

    let second = site.agent().under_systemd(&manager).spawn()?;
    second.wait_for(FILES_VISIBLE)?;
    for reader in [held, late] {
        reader.expect_correct(TIMEOUT)?;
    }
    second.wait_for(ALL_COMPLETE)?;
    manager.wait_for("an empty fd store", TIMEOUT, |_, stored| stored == 0)?;
    let again = site.origin().bytes_sent().saturating_sub(site.origin().size());
    ensure!(again < sent.max(site.origin().size() / 2), "{again} bytes were fetched twice");
    second.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}

#[test]
fn fd_store_does_not_grow_over_a_restart_slow() -> anyhow::Result<()> {
    let site = site()?;
    let manager = FakeSystemd::start()?;
    let mut first = site.agent().under_systemd(&manager).spawn()?;
    first.wait_for(FILES_VISIBLE)?;
    let held = held_reader(&site, &first)?;
    first.hand_over()?;
    let second = site.agent().under_systemd(&manager).spawn()?;
    second.wait_for(FILES_VISIBLE)?;
    held.expect_correct(TIMEOUT)?;
    ensure!(manager.stored_fds().len() <= STORED_FDS, "too many descriptors: {:?}", manager.stored_fds());
    second.wait_for(ALL_COMPLETE)?;
    manager.wait_for("an empty fd store", Duration::from_secs(60), |_, stored| stored == 0)?;
    second.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}
