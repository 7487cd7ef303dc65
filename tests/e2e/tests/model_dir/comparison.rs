//! Tests of files that another program made or changed. They are compared once, and the model is visible meanwhile.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILE_COMPLETE, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::events::{Event, named};
use e2e::eventually::eventually;
use e2e::origin::{from_store, shards};
use e2e::reader::Outcome;
use e2e::scratch::{FileSystem, run};
use e2e::syscall_breakpoint::{held_reads, slow_reads, tracer};
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Dialect, Operation};

use crate::recovery::keeper::wait_keeper_exit;
use crate::{MIB, reader_command};

/// Smaller files are compared before the model is visible.
const SHARD: u64 = 65 * MIB + 5;
const COMPARISON_STARTED: &str = "file_comparison_started";

/// A node whose model was loaded, and then copied by another program (`is_copy`) or touched.
fn node_with_changed_files(file_system: FileSystem, is_copy: bool) -> anyhow::Result<TestNode> {
    let site = TestNode::new(file_system, Config::default(), shards(3, SHARD))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)?;
    for target in site.targets() {
        if is_copy {
            let copy = target.path().with_extension("copy");
            run(Command::new("cp").args([target.path(), &copy]))?;
            fs::rename(&copy, target.path())?;
        } else {
            File::options().write(true).open(target.path())?.set_modified(SystemTime::now())?;
        }
    }
    if is_copy {
        fs::remove_dir_all(site.model_dir().join(".ossc"))?;
    }
    site.origin().server().log().clear();
    Ok(site)
}

#[test]
fn files_are_visible_while_they_are_compared_once_slow() -> anyhow::Result<()> {
    for (file_system, is_copy) in
        [(FileSystem::Ext4, true), (FileSystem::Ext4, false), (FileSystem::Tmpfs, false)]
    {
        let site = node_with_changed_files(file_system, is_copy)?;
        let last = &site.targets()[2];
        let held = held_reads(last.path())?;
        let mut agent = site.agent().wrapped_by(&held).spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        // The agent reads the last file now, and has recorded the others.
        for file in &site.origin().files()[..2] {
            let is_complete =
                |event: &Event| event.name() == FILE_COMPLETE && event.str_field("file") == file.name;
            agent.log().wait_for(FILE_COMPLETE, TIMEOUT, is_complete)?;
        }
        let strace = tracer(agent.process().pid()?)?;
        agent.process().signal(Signal::SIGKILL)?;
        kill(strace, Signal::SIGKILL)?;
        agent.process().wait(TIMEOUT)?;

        let mut agent = site.agent().wrapped_by(&held).spawn()?;
        let files = agent.wait_for(COMPARISON_STARTED)?;
        ensure!(files.line().contains("\"files\":1"), "{}", files.line());
        let reader = reader_command("mmap-private", &site.scratch_dir()).range(0, SHARD).spawn([last])?;
        agent.wait_for(READER_HELD)?;
        ensure!(agent.log().snapshot().iter().all(|event| event.name() != ALL_COMPLETE));
        kill(tracer(agent.process().pid()?)?, Signal::SIGKILL)?;
        reader.expect_correct(TIMEOUT)?;
        agent.wait_for(ALL_COMPLETE)?;
        agent.terminate()?.expect_status(exit::OK)?;

        let ended = site.agent().arg("--exit-when-complete").run()?;
        ended.expect_status(exit::OK)?;
        ensure!(named(&ended.log, COMPARISON_STARTED).next().is_none(), "{}", ended.log_text());
        ensure!(site.origin().request_count(Operation::Get) == 0, "bytes were fetched");
        site.verify_files()?;
    }
    Ok(())
}

#[test]
fn a_large_file_with_other_bytes_is_set_aside_and_never_read_as_the_object_slow() -> anyhow::Result<()> {
    let site = node_with_changed_files(FileSystem::Ext4, false)?;
    let edited = &site.targets()[1];
    File::options().write(true).open(edited.path())?.write_all_at(b"mine", SHARD / 2)?;
    let mut agent = site.agent().wrapped_by(held_reads(edited.path())?).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = reader_command("pread", &site.scratch_dir()).range(SHARD / 2, 4).spawn([edited])?;
    agent.wait_for(READER_HELD)?;
    kill(tracer(agent.process().pid()?)?, Signal::SIGKILL)?;
    let outcome = reader.wait(TIMEOUT)?;
    ensure!(matches!(outcome, Outcome::Errno(_)), "{outcome:?}");
    agent.wait_for("agent_restarting")?;
    agent.wait_for(ALL_COMPLETE)?;
    site.verify_files()?;
    agent.terminate()?.expect_status(exit::OK)?;
    let sent = site.origin().bytes_sent();
    ensure!(sent < 2 * SHARD, "{sent} bytes were fetched for one file of {SHARD}");
    let aside = fs::read_dir(site.model_dir())?.flatten().map(|entry| entry.path());
    let aside = aside.into_iter().find(|path| path.to_string_lossy().contains(".edited-"));
    let mut kept = [0; 4];
    File::open(aside.context("no renamed file")?)?.read_exact_at(&mut kept, SHARD / 2)?;
    ensure!(&kept == b"mine");
    Ok(())
}

/// A node whose model directory another tool has filled.
fn node_with_foreign_files(count: usize, size: u64) -> anyhow::Result<TestNode> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(count, size))?;
    for target in site.targets() {
        let mut bytes = vec![0; usize::try_from(size)?];
        target.fill(0, &mut bytes)?;
        fs::write(target.path(), bytes)?;
    }
    Ok(site)
}

/// Kills an agent and its strace as soon as it has recorded something of so many files.
fn kill_when_recorded(site: &TestNode, mut agent: Agent, files: usize) -> anyhow::Result<()> {
    eventually(|| {
        let names = fs::read_dir(site.model_dir().join(".ossc/ready"))?.flatten().map(|entry| entry.path());
        let count = names.filter(|name| name.extension().is_some_and(|suffix| suffix == "compared")).count();
        ensure!(count >= files, "{count} files are on record");
        Ok(())
    })?;
    let strace = tracer(agent.process().pid()?)?;
    agent.process().signal(Signal::SIGKILL)?;
    kill(strace, Signal::SIGKILL)?;
    agent.process().wait(TIMEOUT).map(drop)
}

/// Completes the load, and checks that nothing was fetched and no record of a comparison is left.
fn check_taken_over(site: &TestNode, agent: Agent) -> anyhow::Result<()> {
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(site.origin().bytes_sent() == 0, "bytes were fetched");
    let records = fs::read_dir(site.model_dir().join(".ossc/ready"))?.count();
    ensure!(records == site.targets().len(), "{records} records are left");
    site.verify_files()
}

#[test]
fn a_comparison_continues_in_the_middle_of_a_file_slow() -> anyhow::Result<()> {
    let site = node_with_foreign_files(1, 60 * MIB)?;
    let slow_disk = slow_reads(site.targets()[0].path(), Duration::from_millis(600))?;
    let agent = site.agent().wrapped_by(slow_disk).spawn()?;
    let all = agent.wait_for(COMPARISON_STARTED)?;
    kill_when_recorded(&site, agent, 1)?;
    let agent = site.agent().spawn()?;
    let rest = agent.wait_for(COMPARISON_STARTED)?;
    ensure!(rest.str_field("bytes") != all.str_field("bytes"), "{}", rest.line());
    check_taken_over(&site, agent)
}

#[test]
fn files_of_a_hub_are_read_once_over_several_starts() -> anyhow::Result<()> {
    let site = from_store(Dialect::HuggingFace, || node_with_foreign_files(3, 11 * MIB))?;
    let targets = site.targets();
    kill_when_recorded(&site, site.agent().wrapped_by(held_reads(targets[2].path())?).spawn()?, 2)?;
    check_taken_over(&site, site.agent().wrapped_by(held_reads(targets[0].path())?).spawn()?)
}
