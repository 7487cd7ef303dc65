//! Tests of the lifetime of a load of `run`, and of an early end.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, TIMEOUT, exit};
use e2e::events::Event;
use e2e::eventually::eventually;
use e2e::origin::REPOSITORY;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::signal::{Signal, kill};
use oss_server::{Entry, Fault, Object, Operation, Rule, RuleHandle};

use super::machine::{
    Machine, SHARDS, WAIT_IN_SHELL, WEIGHT_BYTES, WITH_GATE, expect_way, wait_for_end_of_load, wait_for_line,
};
use super::sudo::run_as_sudoer;
use super::{VLLM, expect_model};

pub(super) const HF_DOWNLOAD: [&str; 3] = ["hf", "download", REPOSITORY];
pub(super) const BLOCK_BYTES: u64 = 128 << 10;

/// Checks that the snapshot has both shards.
fn expect_shards(machine: &Machine) -> anyhow::Result<()> {
    let commit = fs::read_to_string(machine.model().join("refs/main"))?;
    for name in SHARDS {
        let size = fs::metadata(machine.model().join("snapshots").join(&commit).join(name))?.len();
        ensure!(size == WEIGHT_BYTES, "{name} has {size} bytes");
    }
    Ok(())
}

/// Has the hub withhold the last byte of a file.
pub(super) fn stall_last_byte<'a>(machine: &'a Machine, name: &str) -> [RuleHandle<'a>; 2] {
    let stall = |after| {
        Rule::new(Fault::Stall { after, time: None }).operation(Operation::Get).key(name).at(WEIGHT_BYTES - 1)
    };
    // Repeated requests get no byte at all.
    [stall(Some(WEIGHT_BYTES - 1)).times(1), stall(None)]
        .map(|rule| machine.site.origin().server().faults().add(rule))
}

/// Waits until a download has written the blocks before that byte.
pub(super) fn wait_for_partial_load(machine: &Machine) -> anyhow::Result<()> {
    eventually(|| {
        let hidden = fs::read_dir(machine.model().join("ossc/.ossc/incoming"))?.flatten();
        let written =
            hidden.flat_map(|file| fs::read(file.path())).flatten().filter(|byte| *byte != 0).count();
        ensure!(written as u64 > BLOCK_BYTES * 19 / 10, "{written} bytes have arrived");
        Ok(())
    })
}

/// Starts a program that waits for the file `go`, and returns when the hub withholds the last block of a shard.
pub(super) fn start_partial_load(
    machine: &Machine,
    has_gate: bool,
) -> anyhow::Result<(Agent, Vec<RuleHandle<'_>>)> {
    let spawn = |start: AgentCommand| {
        let start = start.option("--block-size", BLOCK_BYTES.to_string());
        start.env("WAIT_FOR", machine.site.scratch_dir().join("go")).command(VLLM).spawn()
    };
    if !has_gate {
        let (stall, running) = (stall_last_byte(machine, SHARDS[1]), spawn(machine.run())?);
        machine.wait_for_blobs(3)?;
        wait_for_partial_load(machine)?;
        return Ok((running, stall.into()));
    }
    // A look into the file would wait at the gate. Of many blocks, the first ones have requests of their own.
    let (server, size) = (machine.site.origin().server(), BLOCK_BYTES * 64);
    machine.put_object(SHARDS[1], Object::synthetic(1, size));
    let stall = vec![server.faults().add(Machine::stall(SHARDS[1]).at(size - 1))];
    let running = spawn(machine.run_with_agent().arg(WITH_GATE))?;
    wait_for_line(&running, "started")?;
    eventually(|| {
        let is_first =
            |entry: &Entry| entry.key == SHARDS[1] && entry.range.as_ref().is_some_and(|it| it.start == 0);
        ensure!(
            server.log().select(is_first).iter().any(|entry| entry.sent >= BLOCK_BYTES),
            "no block was sent"
        );
        Ok(())
    })?;
    Ok((running, stall))
}

/// Leaves only so many bytes of the disk to the user.
pub(super) fn fill_disk(machine: &Machine, free: u64) -> anyhow::Result<()> {
    let filler = fs::File::create(machine.home().join("filler"))?;
    let disk = nix::sys::statvfs::fstatvfs(&filler)?;
    Ok(nix::fcntl::posix_fallocate(
        &filler,
        0,
        i64::try_from(disk.blocks_available() * disk.fragment_size() - free)?,
    )?)
}

/// Bytes of the disk that the incomplete files of a load and the partial files of the client take.
pub(super) fn incomplete_bytes(machine: &Machine) -> anyhow::Result<u64> {
    let list = |folder| fs::read_dir(machine.model().join(folder));
    let partial = list("blobs")?.flatten().filter(|file| file.path().extension().is_some());
    list("ossc/.ossc/incoming")?
        .flatten()
        .chain(partial)
        .map(|file| Ok(file.metadata()?.blocks() * 512))
        .sum()
}

#[test]
fn a_download_of_root_or_with_sudo_ends_with_the_model_slow() -> anyhow::Result<()> {
    for (has_sudo, way) in [(false, "locks"), (false, "gate"), (true, "gate")] {
        let machine = Machine::with_hub(&[])?;
        let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let start = if has_sudo { run_as_sudoer(&machine)? } else { machine.run_with_agent() };
        let running =
            if way == "gate" { start.arg(WITH_GATE) } else { start }.command(HF_DOWNLOAD).spawn()?;
        if way == "gate" {
            running.wait_for("load_continued")?;
        }
        stall.remove();
        let ended = running.wait()?;
        ended.expect_status(exit::OK)?;
        expect_shards(&machine)?;
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn a_gated_download_that_stays_incomplete_is_no_success_slow() -> anyhow::Result<()> {
    for (has_sudo, is_refused) in [(false, false), (false, true), (true, false), (true, true)] {
        let machine = Machine::with_hub(&[])?;
        machine.install("hf", "#!/bin/sh\n")?;
        let rule = if is_refused { crate::hub::cache::refusal(SHARDS[1]) } else { Machine::stall(SHARDS[1]) };
        let _fault = machine.site.origin().server().faults().add(rule);
        let start = if has_sudo { run_as_sudoer(&machine)? } else { machine.run_with_agent() };
        let running = start.arg(WITH_GATE).command(HF_DOWNLOAD).spawn()?;
        running.wait_for("command_exited")?;
        let ended = if is_refused { running.wait() } else { running.terminate() }?;
        ensure!(is_refused || ended.status.signal() == Some(Signal::SIGTERM as i32), "{}", ended.status);
        ensure!(!ended.status.success(), "sudo {has_sudo}, refused {is_refused}:\n{}", ended.log_text());
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn a_gated_engine_that_ends_on_a_signal_ends_the_load_slow() -> anyhow::Result<()> {
    for has_sudo in [false, true] {
        let machine = Machine::with_hub(&[])?;
        machine
            .install("hf", "#!/bin/sh\ntrap 'exit 0' INT\necho started\nwhile :; do sleep 0.05; done\n")?;
        let _stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let start = if has_sudo { run_as_sudoer(&machine)? } else { machine.run_with_agent() };
        let running = start.arg(WITH_GATE).command(HF_DOWNLOAD).spawn()?;
        wait_for_line(&running, "started")?;
        running.interrupt()?.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn the_download_continues_for_an_engine_in_the_background_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let go = machine.site.scratch_dir().join("go");
    let start = run_as_sudoer(&machine)?.option("--from", machine.site.origin().path());
    let script = "vllm serve org/name & while ! test -e \"$WAIT_FOR.end\"; do sleep 0.05; done";
    let start = start.option("--reader-timeout", "3600").env("WAIT_FOR", &go);
    let mut running = start.command(["sh", "-c", script]).spawn()?;
    expect_way(&running, "locks")?;
    fs::write(&go, "")?;
    wait_for_line(&running, SHARDS[0])?;
    let looks = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    looks.add_watch(&machine.cache().join(".locks/models--org--name"), AddWatchFlags::IN_OPEN)?;
    let wait_for_look = || eventually(|| Ok(looks.read_events().map(drop)?));
    wait_for_look()?;
    fs::write(go.with_extension("end"), "")?;
    ensure!(running.process().wait(TIMEOUT)?.success(), "the script has failed");
    // The client still finds the lock taken.
    (0..5).try_for_each(|_| wait_for_look())?;
    stall.remove();
    wait_for_line(&running, SHARDS[1])?;
    ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
    machine.wait_until_idle()
}

#[test]
fn the_load_continues_for_an_engine_that_asks_after_its_script_has_ended_slow() -> anyhow::Result<()> {
    for has_gate in [false, true] {
        let machine = Machine::with_hub(&[])?;
        let stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
        let go = machine.site.scratch_dir().join("go");
        let start = if has_gate { run_as_sudoer(&machine)?.arg(WITH_GATE) } else { machine.run() };
        let start = start.option("--from", machine.site.origin().path()).option("--reader-timeout", "3600");
        let mut running =
            start.env("WAIT_FOR", &go).command(["sh", "-c", "setsid vllm serve org/name &"]).spawn()?;
        let mut load = || {
            if has_gate {
                running.wait_for("command_exited")?;
            } else {
                ensure!(running.process().wait(TIMEOUT)?.success(), "the script has failed");
            }
            eventually(|| Ok(fs::metadata(go.with_extension("ready"))?))
        };
        let started = load();
        stall.remove();
        let loaded = started.and_then(|_| wait_for_end_of_load(&running));
        // The engine must end also after a failure.
        fs::write(&go, "")?;
        let ended = running.wait()?;
        loaded?;
        ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
        expect_model(&machine, &ended)?;
    }
    Ok(())
}

#[test]
fn a_second_run_continues_the_load_when_the_first_one_ends_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (mut first, stall) = start_partial_load(&machine, false)?;
    let downloader = *machine.processes("loader")?.first().context("no download runs")?;
    let go = machine.site.scratch_dir().join("second");
    let start = machine.run().option("--block-size", BLOCK_BYTES.to_string()).env("WAIT_FOR", &go);
    let second = start.command(VLLM).spawn()?;
    expect_way(&second, "present")?;
    first.process().signal(Signal::SIGKILL)?;
    kill(downloader, Signal::SIGTERM)?;
    let is_resumed =
        |line: &Event| line.name() == "partial_file_resumed" || line.line().contains(r#""resumed":1"#);
    second.log().wait_for("the blocks of the first run", TIMEOUT, is_resumed)?;
    stall.into_iter().rev().for_each(RuleHandle::remove);
    machine.wait_for_blobs(4)?;
    fs::write(go, "")?;
    let ended = second.wait()?;
    ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
    expect_model(&machine, &ended)
}

#[test]
fn a_download_keeps_its_locks_for_the_program_of_a_second_run_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (mut first, stall) = start_partial_load(&machine, false)?;
    let go = machine.site.scratch_dir().join("second");
    let second = machine.run().env("WAIT_FOR", &go).command(VLLM).spawn()?;
    wait_for_line(&second, "started")?;
    first.process().signal(Signal::SIGKILL)?;
    // Longer than a download needs to notice the end of its program, and to end.
    let ended =
        first.log().wait_for("the end", Duration::from_secs(3), |it| it.name() == "download_interrupted");
    stall.into_iter().rev().for_each(RuleHandle::remove);
    fs::write(go, "")?;
    let second = second.wait()?;
    ensure!(ended.is_err() && machine.sent_weights(&[false]).is_empty(), "{}", first.wait()?.log_text());
    expect_model(&machine, &second)
}

#[test]
fn a_link_that_is_dead_in_the_middle_of_a_file_costs_no_progress_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (running, stall) = start_partial_load(&machine, false)?;
    // Longer than a download waits for its first block.
    let given_up =
        running.log().wait_for("the end", Duration::from_secs(24), |line| line.str_field("way") == "alone");
    stall.into_iter().rev().for_each(RuleHandle::remove);
    wait_for_end_of_load(&running)?;
    fs::write(machine.site.scratch_dir().join("go"), "")?;
    let ended = running.wait()?;
    ensure!(given_up.is_err() && machine.sent_weights(&[false]).is_empty(), "{}", ended.log_text());
    expect_model(&machine, &ended)
}

#[test]
fn an_early_end_leaves_the_client_the_space_that_it_needs_slow() -> anyhow::Result<()> {
    for (is_disk_full, has_gate) in [(false, false), (true, false), (true, true)] {
        let machine = Machine::with_hub(&[])?;
        let (running, _stall) = start_partial_load(&machine, has_gate)?;
        if is_disk_full {
            fill_disk(&machine, BLOCK_BYTES)?;
        }
        running.terminate()?;
        machine.wait_until_idle()?;
        let kept = incomplete_bytes(&machine)?;
        let size = if has_gate { BLOCK_BYTES * 64 } else { WEIGHT_BYTES };
        let has_room = nix::sys::statvfs::statvfs(&machine.home())
            .map(|disk| disk.blocks_available() * disk.fragment_size())?
            >= size;
        ensure!(
            if is_disk_full { kept == 0 || has_room } else { kept > 0 },
            "full: {is_disk_full}, {kept} bytes are kept"
        );
    }
    Ok(())
}

#[test]
fn a_disk_that_fills_during_the_load_ends_the_wait_of_the_program_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let running = machine.run().option("--reader-timeout", "3600").command(VLLM).spawn()?;
    wait_for_line(&running, SHARDS[0])?;
    let mut ballast = fs::File::create(machine.home().join("ballast"))?;
    ensure!(std::io::copy(&mut std::io::repeat(1), &mut ballast).is_err());
    stall.remove();
    let ended = running.wait()?;
    let names_cause = |line: &str| line.contains("cannot write to") && line.contains("No space left");
    ensure!(ended.log_text().lines().any(names_cause), "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_load_takes_no_space_for_bytes_that_it_lacks_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let running = machine.run().env("WAIT_FOR", "never").command(VLLM).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    machine.wait_for_blobs(2)?;
    let taken = incomplete_bytes(&machine)?;
    running.terminate()?;
    ensure!(taken < WEIGHT_BYTES, "{taken} bytes are reserved");
    machine.wait_until_idle()
}

#[test]
fn a_gated_load_that_ends_early_keeps_no_space_for_bytes_that_it_lacks_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let server = machine.site.origin().server();
    machine.put_object(SHARDS[1], Object::synthetic(1, BLOCK_BYTES * 1024));
    let _stall = server.faults().add(Machine::stall(SHARDS[1]).at(0));
    let _slow = server.faults().add(Rule::new(Fault::Drip { rate: BLOCK_BYTES }).key(SHARDS[1]));
    let start = machine.run_with_agent().arg(WITH_GATE).option("--block-size", BLOCK_BYTES.to_string());
    // The first block and the hedged requests for its header take some of these.
    let running = start.option("--connections", "8").env("WAIT_FOR", "never").command(VLLM).spawn()?;
    let is_sent = |entry: &Entry| entry.key == SHARDS[1] && entry.sent >= BLOCK_BYTES;
    wait_for_line(&running, "started")?;
    eventually(|| server.log().select(is_sent).pop().context("no block was sent"))?;
    running.terminate()?;
    machine.wait_until_idle()?;
    let kept = incomplete_bytes(&machine)?;
    ensure!(kept < BLOCK_BYTES * 512, "{kept} bytes are kept");
    Ok(())
}

#[test]
fn a_second_server_behind_a_gate_keeps_its_files_when_the_first_one_stops_slow() -> anyhow::Result<()> {
    for has_sudo in [false, true] {
        let machine = Machine::with_hub(&[])?;
        let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let start = if has_sudo { run_as_sudoer(&machine)? } else { machine.run_with_agent() };
        let mut first = start.arg(WITH_GATE).env("WAIT_FOR", "never").command(VLLM).spawn()?;
        wait_for_line(&first, "started")?;
        let second = machine.run().command(VLLM).spawn()?;
        wait_for_line(&second, SHARDS[0])?;
        first.process().signal(Signal::SIGTERM)?;
        let is_decided = |line: &Event| ["load_continued", "load_interrupted"].contains(&line.name());
        first.log().wait_for("the end of the first program", TIMEOUT, is_decided)?;
        stall.remove();
        let (first, second) = (first.wait()?, second.wait()?);
        ensure!(
            first.status.signal() == Some(Signal::SIGTERM as i32),
            "{}\n{}",
            first.status,
            first.log_text()
        );
        ensure!(
            machine.sent_weights(&[false]).is_empty(),
            "the client has fetched weights:\n{}",
            first.log_text()
        );
        expect_model(&machine, &second)?;
    }
    Ok(())
}

#[test]
fn files_that_a_client_has_returned_stay_when_the_program_of_an_agent_fails_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let go = machine.site.scratch_dir().join("go");
    let start = machine.site.agent().env_remove("MODEL_DIR").env("HOME", machine.home()).env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &format!("{WAIT_IN_SHELL}; exit 7")]).spawn()?;
    running.wait_for("command_started")?;
    let beside = machine.alone(&HF_DOWNLOAD)?;
    ensure!(beside.status.success(), "{beside:?}");
    fs::write(go, "")?;
    let is_decided = |line: &Event| ["load_continued", "load_interrupted"].contains(&line.name());
    running.log().wait_for("the end of the program", TIMEOUT, is_decided)?;
    stall.remove();
    running.wait()?.expect_status(7)?;
    expect_shards(&machine)
}
