//! Tests of what programs find in the cache during a load and after it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use e2e::agent::{AgentOutput, TIMEOUT, exit};
use e2e::origin::REPOSITORY;
use e2e::{python, user};
use oss_server::Object;

use super::machine::{
    Machine, SHARDS, WAY_CHOSEN, WEIGHT_BYTES, WITH_GATE, expect_way, wait_for_end_of_load, wait_for_line,
};
use super::partial_files::idle_log;
use super::{VLLM, run_behind_locks};

pub(super) const SGLANG: [&str; 4] = ["sglang", "serve", "--model-path", REPOSITORY];
/// Executes its arguments where flock(2) fails with ENOSYS, as on Lustre without its option `flock` (seccomp(2)).
const WITHOUT_FLOCK: &str = "
import ctypes, os, platform, struct, sys
number = {'x86_64': 73, 'aarch64': 32}[platform.machine()]
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, number), (6, 0, 0, 0x50000 | 38), (6, 0, 0, 0x7fff0000)]
code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *step) for step in steps))
assert ctypes.CDLL(None).prctl(22, 2, struct.pack('HP', len(steps), ctypes.addressof(code)), 0, 0) == 0
os.execvp(sys.argv[1], sys.argv[1:])
";

/// Checks that the program has printed these files, and does so again without `run`.
fn expect_files(
    machine: &Machine,
    ended: &AgentOutput,
    program: &[&str],
    names: &[&str],
) -> anyhow::Result<()> {
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    let later = String::from_utf8(machine.alone(program)?.stdout)?;
    let read: Vec<_> = later.lines().filter_map(|line| Some(line.split_once(' ')?.0)).collect();
    ensure!(read == names && later.trim() == ended.output.trim(), "{}\nand later\n{later}", ended.output);
    Ok(())
}

#[test]
fn sglang_gets_all_weights_during_the_load_and_after_it_slow() -> anyhow::Result<()> {
    for is_during_load in [true, false] {
        let machine = Machine::with_hub(&["mtp.safetensors"])?;
        let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let go = machine.site.scratch_dir().join("go");
        let start = if is_during_load { machine.run() } else { machine.run_with_agent().arg(WITH_GATE) };
        let running =
            start.option("--reader-timeout", "3600").env("WAIT_FOR", &go).command(SGLANG).spawn()?;
        if is_during_load {
            machine.wait_for_blobs(3)?;
            fs::write(&go, "")?;
            wait_for_line(&running, "looked")?;
        }
        stall.remove();
        wait_for_end_of_load(&running)?;
        fs::write(&go, "")?;
        expect_files(&machine, &running.wait()?, &SGLANG, &[SHARDS[0], SHARDS[1], "mtp.safetensors"])?;
    }
    Ok(())
}

#[test]
fn a_cache_that_sglang_takes_as_it_is_gets_no_further_weights_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&["mtp.safetensors"])?;
    ensure!(machine.alone(&VLLM)?.status.success(), "no shards");
    idle_log(&machine)?.clear();
    let go = machine.site.scratch_dir().join("go");
    let running = machine.run().env("WAIT_FOR", &go).command(SGLANG).spawn()?;
    wait_for_end_of_load(&running)?;
    fs::write(go, "")?;
    expect_files(&machine, &running.wait()?, &SGLANG, &SHARDS)?;
    let sent = machine.sent_weights(&[true, false]);
    ensure!(sent.is_empty(), "{sent:?}");
    Ok(())
}

#[test]
fn a_program_that_tries_the_cache_first_finds_no_part_of_the_model_slow() -> anyhow::Result<()> {
    let names = ["model.onnx", "model_fp16.onnx"];
    for has_gate in [false, true] {
        let machine = Machine::with_weights(&[&names[..], &["model.safetensors"]].concat())?;
        machine.put("config.json", "{}");
        let go = machine.site.scratch_dir().join("go");
        let start = if has_gate { machine.run_with_agent().arg(WITH_GATE) } else { machine.run() };
        let start = start.option("--from", machine.site.origin().path()).env("WAIT_FOR", &go);
        let running = start.command(["cache-first"]).spawn()?;
        wait_for_end_of_load(&running)?;
        fs::write(&go, "")?;
        expect_files(
            &machine,
            &running.wait()?,
            &["cache-first"],
            &[names[0], "model.safetensors", names[1]],
        )?;
    }
    Ok(())
}

#[test]
fn files_that_a_client_has_begun_are_not_called_present_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    ensure!(machine.alone(&VLLM)?.status.success(), "the client has failed");
    let blob = fs::canonicalize(snapshot(&machine)?.join(SHARDS[1]))?;
    fs::remove_file(&blob)?;
    let locks = machine.cache().join(".locks/models--org--name");
    let path = locks.join(blob.file_name().unwrap_or_default()).with_extension("lock");
    let lock = fs::File::create(&path)?;
    lock.lock()?;
    user::allow_writes(&path)?;
    let running = machine.run().env("WAIT_FOR", "never").command(VLLM).spawn()?;
    running.wait_for(WAY_CHOSEN)?;
    running.terminate()?.expect_event(WAY_CHOSEN, &["client has begun"])?;
    machine.wait_until_idle()
}

#[test]
fn a_cache_without_flock_gets_no_lock_file_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let python = python::interpreter()?.into_string().unwrap_or_default();
    let start =
        machine.run_as_root().wrapped_by([&[&python, "-c", WITHOUT_FLOCK], &user::SETPRIV[..]].concat());
    let running = start.env("WAIT_FOR", "never").command(VLLM).spawn()?;
    expect_way(&running, "alone")?;
    // Clients before 1.0 wait until such a file is gone.
    let left: Vec<_> = fs::read_dir(machine.cache().join(".locks/models--org--name"))?.collect();
    running.terminate()?;
    ensure!(left.is_empty(), "{left:?}");
    machine.wait_until_idle()
}

/// The snapshot that the branch names.
fn snapshot(machine: &Machine) -> anyhow::Result<PathBuf> {
    Ok(machine.model().join("snapshots").join(fs::read_to_string(machine.model().join("refs/main"))?))
}

#[test]
fn the_cache_has_the_times_and_the_links_that_the_client_gives_it_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let start = machine.run().env("HF_HUB_DISABLE_SYMLINKS", "1");
    run_behind_locks(&machine, start)?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    for name in SHARDS {
        let about = fs::symlink_metadata(snapshot(&machine)?.join(name))?;
        let age = about.modified()?.elapsed().unwrap_or(Duration::ZERO);
        ensure!(about.is_file() && age < TIMEOUT * 2, "{about:?}");
    }
    Ok(())
}

#[test]
fn a_cache_without_symbolic_links_has_each_file_once_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (go, model) = (machine.site.scratch_dir().join("go"), machine.site.origin().path());
    let offline = [&["env", "HF_HUB_OFFLINE=1"], &VLLM[..]].concat();
    for start in [
        machine.run().command(VLLM),
        machine.run().subcommand("download").arg(&model),
        machine.run_with_agent().option("--from", &model).command(offline),
    ] {
        let running = start.env("HF_HUB_DISABLE_SYMLINKS", "1").env("WAIT_FOR", &go).spawn()?;
        wait_for_end_of_load(&running)?;
        fs::write(&go, "")?;
        let ended = running.wait()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        for name in SHARDS {
            ensure!(fs::symlink_metadata(snapshot(&machine)?.join(name))?.is_file(), "{}", ended.log_text());
        }
        let size = format!("{WEIGHT_BYTES}c");
        // With a second name, a file that the user has removed would keep its space and return.
        let found = String::from_utf8(machine.alone(&["find", ".cache", "-size", &size])?.stdout)?;
        ensure!(found.lines().count() == SHARDS.len(), "{found}{}", ended.log_text());
        idle_log(&machine)?.clear();
        let run = || machine.run().env("HF_HUB_DISABLE_SYMLINKS", "1");
        for again in
            [run().subcommand("download").arg(&model), run().subcommand("verify").option("--from", &model)]
        {
            again.run()?.expect_status(exit::OK)?;
        }
        ensure!(machine.sent_weights(&[true]).is_empty(), "weights were fetched again");
        fs::remove_file(&go)?;
        fs::remove_dir_all(machine.cache())?;
    }
    Ok(())
}

#[test]
fn a_file_of_another_repository_is_loaded_once_unless_it_is_edited_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    for (seed, name) in (0..).zip(SHARDS) {
        // The hub keeps files of this size outside of git.
        machine.site.origin().server().put(name, Object::synthetic(seed, crate::MIB));
    }
    run_behind_locks(&machine, machine.run())?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    let script = format!(
        "cd .cache/huggingface/hub; mv models--org--name models--org--copy; echo edit 1<> $(echo models--org--copy/snapshots/*/{})",
        SHARDS[1]
    );
    ensure!(machine.alone(&["sh", "-ec", &script])?.status.success(), "no other repository");
    idle_log(&machine)?.clear();
    fs::remove_file(machine.site.scratch_dir().join("go"))?;
    let ended = run_behind_locks(&machine, machine.run().env_remove("HF_HUB_DISABLE_XET"))?;
    let sent = machine.sent_weights(&[true, false]);
    ensure!(sent == SHARDS[1..], "{sent:?}");
    super::expect_model(&machine, &ended)
}

#[test]
fn the_locks_of_root_belong_to_the_user_of_the_cache_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let start = machine.run_with_agent().option("--from", machine.site.origin().path());
    let go = machine.site.scratch_dir().join("go");
    let running = start.env("WAIT_FOR", &go).command([&user::SETPRIV[..], &VLLM].concat()).spawn()?;
    expect_way(&running, "locks")?;
    fs::write(go, "")?;
    let ended = running.wait()?;
    for lock in fs::read_dir(machine.cache().join(".locks/models--org--name"))? {
        ensure!(lock?.metadata()?.uid() == user::ID, "a lock file belongs to root");
    }
    super::expect_model(&machine, &ended)
}
