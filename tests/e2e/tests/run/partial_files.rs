//! Tests of the partial files that loads and clients leave to each other.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::process::Process;
use nix::sys::signal::Signal;
use oss_server::{Fault, Log, Object, Operation, Rule, synthetic};

use super::cache_contents::count_hidden_files;
use super::lifetime::{
    BLOCK_BYTES, fill_disk, incomplete_bytes, stall_last_byte, start_partial_load, wait_for_partial_load,
};
use super::machine::{Client, Machine, SHARDS, WEIGHT_BYTES, WITH_GATE, wait_for_end_of_load};
use super::{VLLM, expect_model};
use crate::MIB;

/// The client writes this many bytes at a time (`DOWNLOAD_CHUNK_SIZE`).
const CHUNK_BYTES: u64 = 10 * MIB;

/// The entries of `blobs` that are not blobs.
fn partial_files(machine: &Machine) -> anyhow::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(machine.model().join("blobs"))?.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_some()).collect())
}

/// The log of the hub, when all responses have ended. The hub records their bytes after it has sent them, and [`Log::clear`] keeps a
/// running one.
pub(super) fn idle_log(machine: &Machine) -> anyhow::Result<&Log> {
    let log = machine.site.origin().server().log();
    ensure!(log.wait_idle(TIMEOUT), "a response has not ended");
    Ok(log)
}

/// The first byte of the second shard that the hub has sent since its log was cleared.
fn first_sent_byte(machine: &Machine) -> anyhow::Result<Option<u64>> {
    let log = idle_log(machine)?;
    let sent =
        log.select(|entry| entry.operation == Operation::Get && entry.key == SHARDS[1] && entry.sent > 0);
    Ok(sent.iter().map(|entry| entry.range.as_ref().map_or(0, |range| range.start)).min())
}

/// A machine whose client was killed after one chunk of the second shard. `before` is a copy of its cache.
fn after_killed_client() -> anyhow::Result<Machine> {
    let machine = Machine::with_hub(&[])?.with_client(Client::Oldest);
    let server = machine.site.origin().server();
    server.put(SHARDS[1], Object::synthetic(1, CHUNK_BYTES + MIB));
    let stall = Fault::Stall { after: Some(CHUNK_BYTES + 1), time: None };
    let stall = server.faults().add(Rule::new(stall).operation(Operation::Get).key(SHARDS[1]));
    let script = format!(
        "vllm serve org/name & until find . -size {CHUNK_BYTES}c | grep .; do kill -0 $!; sleep 0.05; done; kill -9 $!; \
         wait; cp -a .cache before"
    );
    let killed = machine.alone(&["sh", "-ec", &script])?;
    ensure!(killed.status.success(), "{killed:?}");
    stall.remove();
    Ok(machine)
}

fn restore_cache(machine: &Machine) -> anyhow::Result<()> {
    ensure!(machine.alone(&["sh", "-ec", "rm -r .cache; cp -a before .cache"])?.status.success(), "no cache");
    idle_log(machine)?.clear();
    Ok(())
}

#[test]
fn a_load_continues_the_partial_file_of_a_client_slow() -> anyhow::Result<()> {
    // This client would begin again.
    let machine = after_killed_client()?.with_client(Client::Newest);
    let go = machine.site.scratch_dir().join("go");
    for start in [machine.run(), machine.run_with_agent().arg(WITH_GATE)] {
        restore_cache(&machine)?;
        let running = start.env("WAIT_FOR", &go).command(VLLM).spawn()?;
        wait_for_end_of_load(&running)?;
        fs::write(&go, "")?;
        let ended = running.wait()?;
        fs::remove_file(&go)?;
        let (first, left) = (first_sent_byte(&machine)?, partial_files(&machine)?);
        ensure!(
            first == Some(CHUNK_BYTES) && left.is_empty(),
            "from {first:?}, {left:?}\n{}",
            ended.log_text()
        );
        expect_model(&machine, &ended)?;
    }
    Ok(())
}

#[test]
fn a_partial_file_with_all_bytes_is_not_fetched_again_slow() -> anyhow::Result<()> {
    let machine = after_killed_client()?;
    let mut bytes = vec![0; usize::try_from(CHUNK_BYTES + MIB)?];
    synthetic::fill(1, 0, &mut bytes);
    restore_cache(&machine)?;
    fs::write(partial_files(&machine)?.first().context("no file")?, bytes)?;
    let ended = machine.run().subcommand("download").arg(machine.site.origin().path()).run()?;
    ended.expect_status(exit::OK)?;
    ensure!(
        first_sent_byte(&machine)?.is_none() && partial_files(&machine)?.is_empty(),
        "{}",
        ended.log_text()
    );
    Ok(())
}

#[test]
fn a_partial_file_with_a_hole_or_a_wrong_byte_is_fetched_again_slow() -> anyhow::Result<()> {
    let machine = after_killed_client()?;
    for has_hole in [false, true] {
        restore_cache(&machine)?;
        let partial =
            fs::File::options().write(true).open(partial_files(&machine)?.first().context("no file")?)?;
        if has_hole {
            partial.set_len(MIB)?;
        }
        partial.write_all_at(b"wrong", CHUNK_BYTES - 5)?;
        drop(partial);
        let ended = machine.run().subcommand("download").arg(machine.site.origin().path()).run()?;
        ended.expect_status(exit::OK)?;
        ensure!(ended.log_text().contains("checksum_mismatched") != has_hole, "{}", ended.log_text());
        ensure!(
            first_sent_byte(&machine)? == Some(0) && partial_files(&machine)?.is_empty(),
            "{}",
            ended.log_text()
        );
    }
    Ok(())
}

#[test]
fn a_partial_file_with_a_wrong_byte_is_not_left_to_the_client_slow() -> anyhow::Result<()> {
    let machine = after_killed_client()?;
    let partial = partial_files(&machine)?.pop().context("no file")?;
    fs::File::options().write(true).open(&partial)?.write_all_at(b"wrong", 5)?;
    // The load asks for the first byte only after the checksum has failed.
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]).at(5));
    let running = machine.run().env("WAIT_FOR", "never").command(VLLM).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request for the first byte");
    running.terminate()?;
    machine.wait_until_idle()?;
    ensure!(!partial.exists(), "the partial file is there");
    Ok(())
}

#[test]
fn a_tight_disk_frees_no_block_of_a_file_that_a_reader_has_open_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (mut running, _stall) = start_partial_load(&machine, true)?;
    let shard = machine.model().join("ossc").join(SHARDS[1]);
    let mut script = Command::new("sh");
    script.args(["-c", r#"exec sleep 600 3<"$0""#]).arg(&shard);
    let reader = Process::spawn(&mut script)?;
    let file = format!("/proc/{}/fd/3", reader.pid()?);
    eventually(|| {
        // At first, the dynamic loader has this descriptor.
        ensure!(fs::metadata(&file)?.ino() == fs::metadata(&shard)?.ino(), "another file is open");
        Ok(())
    })?;
    fill_disk(&machine, BLOCK_BYTES)?;
    // The keeper stays for this reader.
    running.process().signal(Signal::SIGTERM)?;
    running.process().wait(TIMEOUT)?;
    let bytes = fs::metadata(&file)?.blocks() * 512;
    ensure!(bytes >= BLOCK_BYTES, "{bytes} bytes are left");
    drop(reader);
    machine.wait_until_idle()
}

#[test]
fn the_client_continues_a_file_that_run_has_begun_slow() -> anyhow::Result<()> {
    for has_gate in [false, true] {
        let machine = Machine::with_hub(&[])?.with_client(Client::Oldest);
        let (mut running, stall) = start_partial_load(&machine, has_gate)?;
        running.process().signal(Signal::SIGTERM)?;
        let ended = running.wait()?;
        machine.wait_until_idle()?;
        stall.into_iter().rev().for_each(oss_server::RuleHandle::remove);
        idle_log(&machine)?.clear();
        let continued = machine.alone(&VLLM)?;
        let first = first_sent_byte(&machine)?;
        ensure!(first >= Some(BLOCK_BYTES), "from {first:?}: {continued:?}\n{}", ended.log_text());
        fs::remove_dir_all(machine.cache())?;
        ensure!(
            continued.status.success() && continued.stdout == machine.alone(&VLLM)?.stdout,
            "{continued:?}"
        );
    }
    Ok(())
}

#[test]
fn a_file_that_arrives_while_run_ends_does_not_stay_hidden_slow() -> anyhow::Result<()> {
    let name = "m-Q8_0.gguf";
    let machine = Machine::with_weights(&[name])?;
    machine.install("llama-server", "#!/bin/sh\nexec sleep 1000\n")?;
    let stall = stall_last_byte(&machine, name);
    let start = machine.run().option("--block-size", BLOCK_BYTES.to_string());
    let mut running = start.command(["llama-server", "-hf", "org/name"]).spawn()?;
    wait_for_partial_load(&machine)?;
    running.process().signal(Signal::SIGINT)?;
    stall.into_iter().rev().for_each(oss_server::RuleHandle::remove);
    let ended = running.wait()?;
    let blobs = fs::read_dir(machine.model().join("blobs"))?.count();
    // On a busy machine, the last block may be too late, and the blob is a partial file.
    ensure!((count_hidden_files(&machine)?, blobs) == (0, 1), "{}", ended.log_text());
    Ok(())
}

#[test]
fn llama_cpp_and_run_continue_a_download_that_was_interrupted_slow() -> anyhow::Result<()> {
    let name = "m-Q8_0.gguf";
    let machine = Machine::with_weights(&[name])?;
    machine.install("llama-server", "#!/bin/sh\n")?;
    let start = machine.run().option("--block-size", BLOCK_BYTES.to_string());
    let start = start.command(["llama-server", "-hf", "org/name"]);
    let (stall, running) = (stall_last_byte(&machine, name), start.spawn()?);
    wait_for_partial_load(&machine)?;
    running.interrupt()?;
    machine.wait_until_idle()?;
    stall.into_iter().rev().for_each(oss_server::RuleHandle::remove);
    let [partial] = &partial_files(&machine)?[..] else { anyhow::bail!("not one partial file") };
    let (found, mut expected) = (fs::read(partial)?, vec![0; usize::try_from(WEIGHT_BYTES)?]);
    synthetic::fill(synthetic::seed_of(name), 0, &mut expected);
    ensure!(partial.extension().is_some_and(|it| it == "downloadInProgress"), "{}", partial.display());
    ensure!(!found.is_empty() && expected.starts_with(&found), "{} other bytes", found.len());
    start.run()?.expect_event("partial_file_resumed", &[name])?;
    ensure!(partial_files(&machine)?.is_empty(), "a partial file is left");
    Ok(())
}

#[test]
fn the_next_run_continues_the_hidden_file_of_a_killed_one_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (mut running, stall) = start_partial_load(&machine, false)?;
    machine.kill_all(&mut running)?;
    running.wait()?;
    stall.into_iter().rev().for_each(oss_server::RuleHandle::remove);
    idle_log(&machine)?.clear();
    let go = machine.home().join("go");
    let start = machine.run().option("--block-size", BLOCK_BYTES.to_string());
    let running = start.env("WAIT_FOR", &go).command(VLLM).spawn()?;
    wait_for_end_of_load(&running)?;
    fs::write(go, "")?;
    let (ended, first) = (running.wait()?, first_sent_byte(&machine)?);
    ensure!(first >= Some(BLOCK_BYTES), "from {first:?}\n{}", ended.log_text());
    expect_model(&machine, &ended)
}

#[test]
fn a_run_without_space_frees_the_hidden_files_of_a_killed_one_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    for (seed, name) in (1..).zip(SHARDS) {
        machine.put_object(name, Object::synthetic(seed, 8 * MIB));
    }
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
    ensure!(count_hidden_files(&machine)? == 0, "{}", ended.log_text());
    fs::remove_file(machine.home().join("filler"))?;
    expect_model(&machine, &start.run()?)
}
