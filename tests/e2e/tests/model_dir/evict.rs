//! Tests of file eviction. Complete files give their memory and disk space back, but never while a process has them
//! open. Later readers get the right bytes, even when the agent is killed at any step of the eviction.

use std::fs::File;
use std::num::NonZeroUsize;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use anyhow::{Context, ensure};
use e2e::agent::{
    ALL_COMPLETE, Agent, AgentCommand, FILE_COMPLETE, FILES_VISIBLE, READER_HELD, TIMEOUT, exit,
};
use e2e::events::{Event, named};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::status_client::{http_address, metrics, run_subcommand, status};
use e2e::sys::Mapping;
use e2e::syscall_breakpoint::{SyscallBreakpoint, SyscallDelay, count_syscalls};
use e2e::test_node::TestNode;
use nix::sys::mman::MapFlags;
use oss_server::{Config, Fault, Operation, Rule};
use serde_json::Value;

use crate::recovery::keeper::{kill_agent, wait_keeper_exit};
use crate::service::container::child;
use crate::{MIB, reader_command};

/// Size of each file.
const SHARD: u64 = 24 * MIB + 5;
/// Disk space that an evicted file may still use for the tree of its extents.
const MAX_RESIDUE: u64 = 64 << 10;
/// A file was evicted.
const FILE_EVICTED: &str = "file_evicted";
/// Exit status if the agent refuses a request.
const REFUSED: i32 = 9;

fn site(file_system: FileSystem, files: usize) -> anyhow::Result<TestNode> {
    TestNode::new(file_system, Config::default(), shards(files, SHARD))
}

fn agent_command(site: &TestNode) -> AgentCommand {
    site.agent().option("--http", "127.0.0.1:0").option("--block-size", "2M")
}

fn evict(site: &TestNode, path: &str) -> anyhow::Result<Output> {
    run_subcommand(&site.model_dir(), &["evict", path])
}

/// Evicts a file that this process had open until now. So have the children that other tests start at this moment,
/// until they execute their programs.
fn evict_released(site: &TestNode, shard: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = evict(site, file_name(site, shard))?;
        if output.status.success() {
            return Ok(());
        }
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(error.contains("open or mapped") && Instant::now() < deadline, "{output:?}");
    }
}

fn file_name(site: &TestNode, shard: usize) -> &str {
    &site.origin().files()[shard].name
}

fn disk_usage(path: &Path) -> anyhow::Result<u64> {
    Ok(path.metadata()?.blocks() * 512)
}

/// Waits for an event of this file.
fn wait_for_file(agent: &Agent, event_name: &str, file: &str) -> anyhow::Result<Event> {
    agent.log().wait_for(&format!("{event_name} of {file}"), TIMEOUT, |event| {
        event.name() == event_name && event.str_field("file") == file
    })
}

fn evicted_files(agent: &Agent) -> Vec<String> {
    let events = agent.log().snapshot();
    named(&events, FILE_EVICTED).map(|event| event.str_field("file").to_owned()).collect()
}

/// Reads a file through a mapping and with pread(2), and waits until it is complete again.
fn check_refetch(site: &TestNode, agent: &Agent, shard: usize) -> anyhow::Result<()> {
    let target = &site.targets()[shard..=shard];
    let mapped = reader_command("mmap-private", &site.scratch_dir()).range(0, SHARD).spawn(target)?;
    let read = reader_command("pread", &site.scratch_dir()).tail(4096).spawn(target)?;
    for reader in [mapped, read] {
        reader.expect_correct(TIMEOUT)?;
    }
    eventually(|| {
        let status = status(http_address(agent)?)?;
        ensure!(status["files"][shard]["state"] == "complete", "the file is not complete again");
        Ok(())
    })
}

#[test]
fn files_of_another_user_are_evicted_slow() -> anyhow::Result<()> {
    let site = site(FileSystem::Ext4, 1)?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    chown(site.targets()[0].path(), Some(12345), Some(12345))?;
    let agent = agent_command(&site).option("--log-level", "debug").spawn()?;
    agent.wait_for("capabilities_dropped")?;
    evict_released(&site, 0)?;
    check_refetch(&site, &agent, 0)?;
    // The keeper, too, finds out that no program has the empty file open.
    evict_released(&site, 0)?;
    agent.interrupt()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}

#[test]
fn evicted_file_frees_its_space_and_is_fetched_again_slow() -> anyhow::Result<()> {
    for file_system in [FileSystem::Ext4, FileSystem::Tmpfs, FileSystem::Xfs, FileSystem::Btrfs] {
        let site = site(file_system, 2)?;
        let agent = agent_command(&site).spawn()?;
        let (port, path) = (http_address(&agent)?, site.targets()[0].path().to_owned());
        agent.wait_for(ALL_COMPLETE)?;
        let modified = path.metadata()?.modified()?;
        let output = evict(&site, file_name(&site, 0))?;
        ensure!(output.status.success(), "{output:?}");
        ensure!(
            String::from_utf8_lossy(&output.stdout).contains("1 files were evicted, 24.0 MiB"),
            "{output:?}"
        );
        let left = disk_usage(&path)?;
        ensure!(left <= MAX_RESIDUE, "{file_system:?}: {left} bytes are left");
        ensure!(path.metadata()?.len() == SHARD && path.metadata()?.modified()? == modified);
        let shown = status(port)?;
        ensure!(shown["state"] == "complete" && shown["files_evicted"] == 1, "{shown}");
        ensure!(shown["files"][0]["state"] == "evicted" && shown["eviction"]["evictions"] == 1, "{shown}");
        let metrics = metrics(port)?;
        ensure!(metrics.get("ossc_evictions_total{cause=\"asked\"}") == Some(&1.0), "{metrics:?}");
        ensure!(metrics.get("ossc_files_evicted") == Some(&1.0), "{metrics:?}");
        let text = String::from_utf8(run_subcommand(&site.model_dir(), &["status"])?.stdout)?;
        ensure!(text.contains("1 of 2 files, 1 evicted"), "{text}");
        // Another eviction succeeds, and only a reader causes the file to be fetched again.
        ensure!(evict(&site, file_name(&site, 0))?.status.success());
        let requests = site.origin().request_count(Operation::Get);
        ensure!(run_subcommand(&site.model_dir(), &["verify"])?.status.code() != Some(exit::OK));
        ensure!(
            site.origin().request_count(Operation::Get) == requests,
            "the file was fetched without a reader"
        );
        check_refetch(&site, &agent, 0)?;
        ensure!(disk_usage(&path)? >= SHARD);
        ensure!(status(port)?["files_evicted"] == 0);
        agent.terminate()?.expect_status(exit::OK)?;
        site.verify_files()?;
        wait_keeper_exit(&site)?;
    }
    Ok(())
}

#[test]
fn open_or_mapped_files_are_not_evicted() -> anyhow::Result<()> {
    for file_system in [FileSystem::Ext4, FileSystem::Tmpfs] {
        let site = site(file_system, 2)?;
        let agent = agent_command(&site).spawn()?;
        agent.wait_for(ALL_COMPLETE)?;
        let paths: Vec<_> = site.targets().iter().map(|target| target.path().to_owned()).collect();
        let refuses = |shard: usize| -> anyhow::Result<()> {
            let output = evict(&site, file_name(&site, shard))?;
            let error = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.code() == Some(REFUSED), "{output:?}");
            ensure!(error.contains(file_name(&site, shard)) && error.contains("open or mapped"), "{error}");
            ensure!(disk_usage(&paths[shard])? >= SHARD);
            Ok(())
        };
        let open = File::open(&paths[0])?;
        refuses(0)?;
        let length = NonZeroUsize::new(4096).context("a page")?;
        let mapping = Mapping::new(&open, 0, length, MapFlags::MAP_PRIVATE)?;
        drop(open);
        refuses(0)?;
        // For a whole model, all unused files are evicted.
        let output = evict(&site, ".")?;
        ensure!(output.status.code() == Some(REFUSED) && disk_usage(&paths[1])? <= MAX_RESIDUE, "{output:?}");
        let mut page = vec![0; 4096];
        mapping.copy(0, &mut page).context("the page")?;
        site.targets()[0].check(0, &page).map_err(|mismatch| anyhow::anyhow!("{mismatch}"))?;
        drop(mapping);
        evict_released(&site, 0)?;
        ensure!(disk_usage(&paths[0])? <= MAX_RESIDUE);
        ensure!(evict(&site, "no-such-file")?.status.code() == Some(REFUSED));
        agent.interrupt()?.expect_status(exit::OK)?;
    }
    Ok(())
}

#[test]
fn idle_files_are_evicted_after_their_ttl_slow() -> anyhow::Result<()> {
    let site = site(FileSystem::Tmpfs, 2)?;
    let agent = agent_command(&site).option("--expire-time", "1").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    // The second file is open all the time. On tmpfs, open(2) waits until it is complete.
    let open = File::open(site.targets()[1].path())?;
    agent.wait_for(ALL_COMPLETE)?;
    let event = wait_for_file(&agent, FILE_EVICTED, file_name(&site, 0))?;
    ensure!(event.str_field("cause") == "expired", "{}", event.line());
    ensure!(disk_usage(site.targets()[0].path())? <= MAX_RESIDUE);
    ensure!(evicted_files(&agent) == [file_name(&site, 0)] && disk_usage(site.targets()[1].path())? >= SHARD);
    drop(open);
    wait_for_file(&agent, FILE_EVICTED, file_name(&site, 1))?;
    check_refetch(&site, &agent, 1)?;
    agent.interrupt()?.expect_status(exit::OK)?;

    // On a disk, only the page cache uses memory. The file itself does not change.
    let site = self::site(FileSystem::Ext4, 1)?;
    let agent = agent_command(&site).option("--expire-time", "1").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let event = wait_for_file(&agent, FILE_EVICTED, file_name(&site, 0))?;
    ensure!(event.field("emptied") == Some(&Value::Bool(false)), "{}", event.line());
    let path = site.targets()[0].path().to_owned();
    let cached =
        Command::new("fincore").args(["--bytes", "--noheadings", "-o", "RES"]).arg(&path).output()?;
    let cached = String::from_utf8(cached.stdout)?;
    ensure!(cached.trim() == "0" && disk_usage(&path)? >= SHARD, "{cached} bytes are cached");
    site.verify_files()?;
    agent.terminate()?.expect_status(exit::OK)
}

#[test]
fn memory_budget_evicts_the_least_recently_used_file() -> anyhow::Result<()> {
    let site = site(FileSystem::Tmpfs, 3)?;
    let server = site.origin().server();
    let stall = Fault::Stall { after: None, time: None };
    let last = Rule::new(stall).operation(Operation::Get).key(&format!("*{}", file_name(&site, 2)));
    let held = server.faults().add(last);
    // The limit is enough for two files, but not for three.
    let budget = (SHARD * 3 - 8 * MIB).to_string();
    let agent = agent_command(&site).option("--memory-budget", budget).spawn()?;
    let port = http_address(&agent)?;
    for shard in [0, 1] {
        wait_for_file(&agent, FILE_COMPLETE, file_name(&site, shard))?;
    }
    // The second file is complete later than the first one, but the first one is used afterwards.
    site.targets()[0].verify_file(SHARD)?;
    held.release();
    let event = wait_for_file(&agent, FILE_EVICTED, file_name(&site, 1))?;
    ensure!(event.str_field("cause") == "budget", "{}", event.line());
    agent.wait_for(ALL_COMPLETE)?;
    let shown = status(port)?;
    ensure!(shown["files_evicted"] == 1 && shown["files"][1]["state"] == "evicted", "{shown}");
    ensure!(evicted_files(&agent) == [file_name(&site, 1)]);
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn readers_of_an_evicted_file_survive_an_agent_kill_slow() -> anyhow::Result<()> {
    for was_complete_at_start in [false, true] {
        let site = site(FileSystem::Ext4, 2)?;
        let mut first = agent_command(&site).spawn()?;
        first.wait_for(ALL_COMPLETE)?;
        if was_complete_at_start {
            first.terminate()?.expect_status(exit::OK)?;
            first = agent_command(&site).spawn()?;
            first.wait_for(ALL_COMPLETE)?;
        }
        ensure!(evict(&site, file_name(&site, 1))?.status.success());
        kill_agent(&mut first)?;
        let mut reader =
            reader_command("pread", &site.scratch_dir()).range(0, SHARD).spawn(&site.targets()[1..])?;
        ensure!(reader.process().is_running()?, "a reader continued without an agent");
        // The file is not complete again before the reader accesses it.
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let stalled = site.origin().server().faults().add(stall);
        let second = agent_command(&site).spawn()?;
        second.wait_for(READER_HELD)?;
        stalled.remove();
        reader.expect_correct(TIMEOUT)?;
        second.wait_for(ALL_COMPLETE)?;
        second.terminate()?.expect_status(exit::OK)?;
        site.verify_files()?;
        wait_keeper_exit(&site)?;
    }
    Ok(())
}

/// System calls that change something in an eviction, in their order: to the keeper, the gate's marks, the journal, the
/// ready file, the bytes, the time.
const EVICTION_SYSCALLS: [&str; 6] =
    ["sendmsg", "fanotify_mark", "unlinkat", "renameat", "fallocate", "utimensat"];

/// Kills an agent after each of these system calls. Readers start after the call and after the kill.
#[test]
fn agent_kill_during_eviction_shows_no_reader_a_hole_slow() -> anyhow::Result<()> {
    for file_system in [FileSystem::Ext4, FileSystem::Tmpfs] {
        let site = site(file_system, 1)?;
        // Like the agents that are killed later, this agent starts with a complete model.
        start_complete(&site)?.terminate()?.expect_status(exit::OK)?;
        let mut agent = start_complete(&site)?;
        let counts = count_syscalls(agent.process().pid()?, &EVICTION_SYSCALLS, || {
            let output = run_subcommand(&site.model_dir(), &["evict", "."])?;
            ensure!(output.status.success(), "{output:?}");
            Ok(())
        })?;
        ensure!(
            EVICTION_SYSCALLS.iter().all(|call| counts.contains_key(*call)),
            "{file_system:?}: {counts:?}"
        );
        agent.interrupt()?.expect_status(exit::OK)?;
        start_complete(&site)?.terminate()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site)?;
        for (call, count) in &counts {
            for nth in 1..=*count {
                let was_killed = evict_and_kill(&site, call, nth)
                    .with_context(|| format!("{file_system:?}: killed after {call} {nth} of {count}"))?;
                // The count may include calls that belong to the start of the agent.
                ensure!(was_killed || nth > 1, "{file_system:?}: an eviction without {call}");
            }
        }
        println!("{file_system:?}: killed after each of {counts:?}");
    }
    Ok(())
}

fn start_complete(site: &TestNode) -> anyhow::Result<Agent> {
    let agent = agent_command(site).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    Ok(agent)
}

/// Kills an agent after the `nth` such call of an eviction, or after the eviction, and looks at what readers see.
/// Whether there was such a call.
fn evict_and_kill(site: &TestNode, call: &str, nth: usize) -> anyhow::Result<bool> {
    let mut agent = start_complete(site)?;
    let step = SyscallBreakpoint::set(agent.process().pid()?, call, nth)?;
    let path = site.model_dir();
    let eviction = std::thread::spawn(move || run_subcommand(&path, &["evict", "."]));
    let stopped = step.wait_hit(|| eviction.is_finished())?;
    let own = agent.process().pid()?;
    ensure!(stopped.is_none_or(|process| process == own), "another process has stopped: {stopped:?}");
    let mut readers = Vec::new();
    let mut start_readers = || -> anyhow::Result<()> {
        for kind in ["pread", "mmap-private"] {
            // The readers go on through the kill and the takeover.
            let reading = reader_command(kind, &site.scratch_dir()).range(0, SHARD).ops(100);
            readers.push(reading.spawn(&site.targets())?);
        }
        Ok(())
    };
    start_readers()?;
    kill_agent(&mut agent)?;
    start_readers()?;
    let next = agent_command(site).spawn()?;
    for reader in readers {
        reader.expect_correct(TIMEOUT)?;
    }
    // The command fails if its agent is killed. Without such a call, the eviction must have succeeded.
    let output = eviction.join().ok().and_then(Result::ok);
    ensure!(stopped.is_some() || output.as_ref().is_some_and(|output| output.status.success()), "{output:?}");
    next.wait_for(ALL_COMPLETE)?;
    next.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(site)?;
    Ok(stopped.is_some())
}

/// An eviction starts a keeper, which has a copy of the lock until it executes its program. The next agent waits for
/// it.
#[test]
fn next_agent_waits_for_the_lock_of_an_agent_killed_while_forking() -> anyhow::Result<()> {
    let site = site(FileSystem::Ext4, 1)?;
    let mut agent = agent_command(&site).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    agent = agent_command(&site).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    // Only the child calls chdir(2), before it executes the program.
    let process = agent.process().pid()?;
    let delay = SyscallDelay::set(process, "chdir")?;
    let path = site.model_dir();
    let eviction = std::thread::spawn(move || run_subcommand(&path, &["evict", "."]));
    eventually(|| child(process, "ossc-agent"))?;
    kill_agent(&mut agent)?;
    let next = agent_command(&site).spawn()?;
    next.wait_for("state_dir_lock_wait_started")?;
    drop(delay);
    next.wait_for(ALL_COMPLETE)?;
    drop(eviction.join());
    next.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}

#[test]
fn evict_and_prefetch_take_several_paths() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, MIB))?;
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let [first, second, third] = [0, 1, 2].map(|shard| file_name(&site, shard));
    for (words, status, printed) in [
        (&["evict", first, "/etc/passwd"][..], exit::USAGE, ""),
        (&["evict", first, second], exit::OK, "2 files were evicted"),
        (&["evict", "no-such-file", third], REFUSED, "1 files were evicted"),
        (&["prefetch", first, third], exit::OK, "2 files are fetched next"),
    ] {
        let output = run_subcommand(&site.model_dir(), words)?;
        let is_printed = output.stdout.starts_with(printed.as_bytes());
        ensure!(output.status.code() == Some(status) && is_printed, "{words:?}: {output:?}");
    }
    agent.interrupt()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}
