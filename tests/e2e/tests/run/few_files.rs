//! Tests of `run` with programs that want few files, and on tight disks.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, exit};
use e2e::eventually::eventually;
use e2e::syscall_breakpoint::SyscallBreakpoint;
use nix::sys::signal::{Signal, kill};
use oss_server::{Entry, Fault, Object, Operation, Rule};

use super::lifetime::{fill_disk, incomplete_bytes};
use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, wait_for_end_of_load, wait_for_line};
use super::partial_files::idle_log;
use super::{VLLM, expect_model};
use crate::MIB;

fn with_shards_of(bytes: u64) -> anyhow::Result<Machine> {
    let machine = Machine::with_hub(&[])?;
    for (seed, name) in (1..).zip(SHARDS) {
        machine.put_object(name, Object::synthetic(seed, bytes));
    }
    Ok(machine)
}

/// A machine with three shards that count as weights, and the name of the third.
fn with_third_shard() -> anyhow::Result<(Machine, &'static str)> {
    let (machine, last) = (with_shards_of(20 * MIB)?, "tail.safetensors");
    machine.put_object(last, Object::synthetic(3, 20 * MIB));
    let index = format!(r#"{{"weight_map": {{"a": "{}", "b": "{}", "c": "{last}"}}}}"#, SHARDS[0], SHARDS[1]);
    machine.put("model.safetensors.index.json", &index);
    Ok((machine, last))
}

#[test]
fn a_program_that_wants_one_shard_keeps_the_space_of_a_tight_disk_slow() -> anyhow::Result<()> {
    let machine = with_shards_of(4 * MIB)?;
    fill_disk(&machine, 12 * MIB)?;
    let script =
        format!("{WAIT_IN_SHELL}; hf download org/name {} && head -c 6M /dev/zero >~/result", SHARDS[1]);
    let go = machine.home().join("go");
    let start = machine.run().option("--from", "hf://org/name").env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &script]).spawn()?;
    running.wait_for("files_deferred")?;
    fs::write(go, "")?;
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;
    ensure!(ended.log_text().contains("downloading up to 8"), "{}", ended.log_text());
    machine.wait_until_idle()?;
    let sent = [[true], [false]].map(|to_agent| machine.sent_weights(&to_agent));
    ensure!(sent == [&SHARDS[1..], &[]], "sent to ossc and to the client: {sent:?}");
    Ok(())
}

#[test]
fn a_program_that_skips_a_shard_does_not_wait_for_its_blocks_slow() -> anyhow::Result<()> {
    let machine = with_shards_of(20 * MIB)?;
    let server = machine.site.origin().server();
    // All connections have blocks of the first shard, each of which takes minutes.
    let _slow =
        server.faults().add(Rule::new(Fault::Drip { rate: 60_000 }).operation(Operation::Get).key(SHARDS[0]));
    let start = machine.run().option("--from", "hf://org/name").option("--block-size", "16M");
    let start = start.option("--threads", "1").option("--connections", "2");
    let script = format!("{WAIT_IN_SHELL}; hf download org/name {}", SHARDS[1]);
    let go = machine.home().join("go");
    let running = start.env("WAIT_FOR", &go).command(["sh", "-c", &script]).spawn()?;
    let is_skipped = |entry: &Entry| entry.key == SHARDS[0] && entry.operation == Operation::Get;
    eventually(|| {
        ensure!(server.log().count(is_skipped) >= 2, "a connection is idle");
        Ok(())
    })?;
    fs::write(go, "")?;
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    let sent: u64 = server.log().select(is_skipped).iter().map(|entry| entry.sent).sum();
    ensure!(
        sent < 6 * MIB && machine.sent_weights(&[false]).is_empty(),
        "{sent} bytes\n{}",
        ended.log_text()
    );
    Ok(())
}

#[test]
fn a_later_start_of_a_program_that_has_used_one_shard_fetches_no_other_slow() -> anyhow::Result<()> {
    let machine = with_shards_of(20 * MIB)?;
    ensure!(machine.alone(&["hf", "download", "org/name", SHARDS[1]])?.status.success(), "no shard");
    let go = machine.home().join("go");
    for is_update in [false, true] {
        if is_update {
            machine.put("config.json", "{}");
        }
        idle_log(&machine)?.clear();
        let start = machine.run().option("--from", "hf://org/name").env("WAIT_FOR", &go);
        let running = start.command(["sh", "-c", &format!("hf download org/name {}", SHARDS[1])]).spawn()?;
        running.wait_for("files_deferred")?;
        fs::write(&go, "")?;
        running.wait()?.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        fs::remove_file(&go)?;
        let sent = machine.sent_weights(&[true, false]);
        ensure!(sent.is_empty(), "update {is_update}: {sent:?}");
    }
    Ok(())
}

#[test]
fn a_program_that_skips_a_complete_shard_ends_the_load_of_the_others_slow() -> anyhow::Result<()> {
    let (machine, last) = with_third_shard()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall(last));
    let (go, script) =
        (machine.home().join("go"), format!("hf download org/name {}; exec sleep 600", SHARDS[1]));
    let start = machine.run().option("--from", "hf://org/name").env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &script]).spawn()?;
    machine.wait_for_blobs(4)?;
    fs::write(go, "")?;
    running.wait_for("files_deferred")?;
    running.terminate()?;
    machine.wait_until_idle()
}

/// The number of blobs and partial files that have more bytes than a JSON file.
fn weight_blobs(machine: &Machine) -> anyhow::Result<usize> {
    let blobs = fs::read_dir(machine.model().join("blobs"))?.flatten();
    Ok(blobs.filter(|blob| blob.metadata().is_ok_and(|about| about.len() >= MIB)).count())
}

#[test]
fn weights_that_a_program_has_not_used_leave_the_cache_after_its_end_slow() -> anyhow::Result<()> {
    // A program that has used no weights may have failed early.
    for (file, is_whole, left) in [(SHARDS[0], true, 1), (SHARDS[0], false, 1), ("config.json", true, 2)] {
        let machine = with_shards_of(20 * MIB)?;
        let faults = machine.site.origin().server().faults();
        let stall = (!is_whole).then(|| faults.add(Machine::stall(SHARDS[1]).at(10 * MIB)));
        let (go, script) = (machine.home().join("go"), format!("hf download org/name {file}"));
        let start = machine.run().option("--from", "hf://org/name").option("--block-size", "1M");
        let running = start.env("WAIT_FOR", &go).command(["sh", "-c", &script]).spawn()?;
        if is_whole {
            running.wait_for("download_completed")?;
        }
        eventually(|| {
            let is_begun = is_whole || incomplete_bytes(&machine)? >= 4 * MIB;
            ensure!(is_begun && weight_blobs(&machine)? > 0, "blocks are missing");
            Ok(())
        })?;
        fs::write(go, "")?;
        running.wait()?.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        let found = (weight_blobs(&machine)?, incomplete_bytes(&machine)?);
        ensure!(found == (left, 0), "{file}, whole {is_whole}: blobs and hidden bytes {found:?}");
        stall.into_iter().for_each(oss_server::RuleHandle::remove);
        expect_model(&machine, &machine.run().command(VLLM).run()?)?;
    }
    Ok(())
}

/// Starts a script that reads the first shard and then runs `rest`. Returns when both shards are blobs, and the script may begin.
fn start_after_load(machine: &Machine, rest: &str) -> anyhow::Result<Agent> {
    let (go, script) = (machine.home().join("go"), format!("hf download org/name {}; {rest}", SHARDS[0]));
    let start = machine.run().option("--from", "hf://org/name").env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &script]).spawn()?;
    running.wait_for("download_completed")?;
    fs::write(go, "")?;
    Ok(running)
}

#[test]
fn unused_weights_go_while_their_program_fills_the_disk_slow() -> anyhow::Result<()> {
    let machine = with_shards_of(20 * MIB)?;
    let running = start_after_load(&machine, "echo read; exec sleep 600")?;
    wait_for_line(&running, "read")?;
    ensure!(weight_blobs(&machine)? == 2, "a shard is gone although the disk has room");
    fill_disk(&machine, 10 * MIB)?;
    machine.wait_until_load_is_gone()?;
    ensure!(weight_blobs(&machine)? == 1, "the unused shard takes space");
    running.terminate().map(drop)
}

#[test]
fn an_unused_blob_returns_for_a_client_that_has_seen_it_slow() -> anyhow::Result<()> {
    let machine = with_shards_of(20 * MIB)?;
    let mut running = start_after_load(&machine, "echo read; exec sleep 600")?;
    wait_for_line(&running, "read")?;
    let snapshot = fs::read_dir(machine.model().join("snapshots"))?.next().context("no snapshot")??.path();
    let used = snapshot.join(SHARDS[0]).canonicalize()?;
    let mut blobs = fs::read_dir(used.with_file_name(""))?.flatten().map(|entry| entry.path());
    let is_unused = |blob: &PathBuf| *blob != used && blob.metadata().is_ok_and(|about| about.len() >= MIB);
    let blob = blobs.find(is_unused).context("no unused blob")?;
    let lock = machine.cache().join(".locks/models--org--name").join(blob.file_name().context("no name")?);
    // The downloader stops when the blob has lost its name.
    let downloader = *machine.processes("downloader")?.first().context("no downloader")?;
    let breakpoint = SyscallBreakpoint::set(downloader, "inotify_add_watch", 1)?;
    running.process().signal(Signal::SIGTERM)?;
    breakpoint.wait_hit(|| false)?;
    let (has_name, tried) = (blob.exists(), fs::File::open(lock.with_extension("lock")));
    // Before any check, because a stopped process would outlive the test.
    kill(downloader, Signal::SIGCONT)?;
    tried?;
    ensure!(!has_name, "the blob has its name");
    machine.wait_until_idle()?;
    ensure!(blob.exists(), "the client would link a blob that is gone");
    Ok(())
}

#[test]
fn weights_stay_for_a_program_that_ends_while_it_waits_for_others_slow() -> anyhow::Result<()> {
    let (machine, last) = with_third_shard()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall(last));
    let script = format!("hf download org/name {}; exec hf download org/name {last}", SHARDS[0]);
    let go = machine.home().join("go");
    let start = machine.run().option("--from", "hf://org/name").env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &script]).spawn()?;
    machine.wait_for_blobs(4)?;
    fs::write(go, "")?;
    running.wait_for("files_deferred")?;
    running.terminate()?;
    machine.wait_until_idle()?;
    ensure!(weight_blobs(&machine)? == 2, "a complete shard is lost");
    Ok(())
}

#[test]
fn a_run_without_space_frees_the_hidden_files_of_a_killed_one_slow() -> anyhow::Result<()> {
    let machine = with_shards_of(8 * MIB)?;
    let server = machine.site.origin().server();
    // Without its first block, no byte of the file can be a partial file of the client.
    let stall = server.faults().add(Machine::stall(SHARDS[1]).at(0));
    let start = machine.run().option("--block-size", "1M").option("--reader-timeout", "3600").command(VLLM);
    let mut running = start.clone().env("WAIT_FOR", "never").spawn()?;
    machine.wait_for_blobs(3)?;
    eventually(|| {
        ensure!(incomplete_bytes(&machine)? >= 4 * MIB, "blocks are missing");
        Ok(())
    })?;
    machine.kill_all(&mut running)?;
    running.wait()?;
    stall.remove();
    fill_disk(&machine, MIB / 2)?;
    let go = machine.site.scratch_dir().join("go");
    let running = start.clone().env("WAIT_FOR", &go).spawn()?;
    wait_for_end_of_load(&running)?;
    fs::write(go, "")?;
    let ended = running.wait()?;
    ensure!(fs::read_dir(machine.model().join("ossc/.ossc/incoming"))?.count() == 0, "{}", ended.log_text());
    fs::remove_file(machine.home().join("filler"))?;
    expect_model(&machine, &start.run()?)
}
