//! Tests of what `run` puts into a hub's cache, and what stays there.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, AgentOutput, exit};
use e2e::eventually::eventually;
use e2e::{python, user};
use oss_server::{Entry, Object};

use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, wait_for_end_of_load};
use super::partial_files::idle_log;
use crate::MIB;

/// Runs a script when the load has ended.
fn run_after_load(machine: &Machine, start: AgentCommand, script: &str) -> anyhow::Result<AgentOutput> {
    let go = machine.site.scratch_dir().join("go");
    let running =
        start.env("WAIT_FOR", &go).command(["sh", "-c", &format!("{WAIT_IN_SHELL}; {script}")]).spawn()?;
    let waited = wait_for_end_of_load(&running);
    fs::write(&go, "")?;
    let ended = running.wait()?;
    machine.wait_until_idle()?;
    fs::remove_file(go)?;
    waited.and(ended.expect_status(exit::OK)).map(|()| ended)
}

/// Prints the files with bytes of the model that the scan of the hub's tools misses. A `.downloadInProgress` is that of llama.cpp.
const FIND_UNSEEN: &str = r#"
import sys
from pathlib import Path
from huggingface_hub import scan_cache_dir

model = Path(sys.argv[1])
if model.exists():
    found = scan_cache_dir(model.parent)
    assert not found.warnings, found.warnings
    seen = [file.file_path for repo in found.repos for revision in repo.revisions for file in revision.files]
    inodes = {path.stat().st_ino for path in seen + [file.file_path for file in found.incomplete_files]}
    state = model / "ossc/.ossc"
    files = [*model.glob("blobs/*"), *state.glob("incoming/*")]
    files += [path for path in model.glob("ossc/**/*") if state not in path.parents and path.is_file()]
    for path in files:
        if path.stat().st_ino not in inodes and path.suffix != ".downloadInProgress":
            print(path)
"#;

/// Checks that the newest huggingface_hub finds every file that a load has left.
pub(super) fn expect_seen_by_tools(machine: &Machine) -> anyhow::Result<()> {
    let (python, model) = (python::interpreter()?, machine.model());
    let words = ["PYTHONPATH=", &python.to_string_lossy(), "-c", FIND_UNSEEN, &model.to_string_lossy()];
    let unseen = machine.alone(&words)?;
    ensure!(unseen.status.success() && unseen.stdout.is_empty(), "the tools miss files: {unseen:?}");
    Ok(())
}

/// The number of the files that only a load continues.
pub(super) fn count_hidden_files(machine: &Machine) -> anyhow::Result<usize> {
    let blobs = fs::read_dir(machine.model().join("blobs")).into_iter().flatten().flatten();
    let parked = blobs.filter(|blob| blob.file_name().to_string_lossy().ends_with(".hidden.incomplete"));
    Ok(fs::read_dir(machine.model().join("ossc/.ossc/incoming"))?.count() + parked.count())
}

/// Has a script fail while the load has the first shard, and blocks of the second one that no client can continue.
fn end_before_load(machine: &Machine, start: AgentCommand, script: &str) -> anyhow::Result<()> {
    let (go, server) = (machine.site.scratch_dir().join("go"), machine.site.origin().server());
    let stall = server.faults().add(Machine::stall(SHARDS[1]).at(0));
    let script = format!("{WAIT_IN_SHELL}; {script}; exit 7");
    let start = start.option("--reader-timeout", "3600").env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &script]).spawn()?;
    let is_sent = |entry: &Entry| entry.key == SHARDS[1] && entry.sent >= MIB;
    let waited = machine
        .wait_for_blobs(3)
        .and_then(|()| eventually(|| server.log().select(is_sent).pop().context("no block was sent")));
    fs::write(&go, "")?;
    let ended = running.wait()?;
    machine.wait_until_idle()?;
    stall.remove();
    fs::remove_file(go)?;
    waited.and(ended.expect_status(7))
}

#[test]
fn the_tools_of_the_hub_see_and_prune_what_an_incomplete_load_leaves_slow() -> anyhow::Result<()> {
    for is_pinned in [false, true] {
        let machine = Machine::with_hub(&[])?;
        for (seed, name) in (1..).zip(SHARDS) {
            machine.put_object(name, Object::synthetic(seed, 8 * MIB));
        }
        let shell = |script| {
            let ended = machine.alone(&["sh", "-ec", script])?;
            ensure!(ended.status.success(), "{ended:?}");
            Ok(String::from_utf8(ended.stdout)?)
        };
        let (from, script) = if is_pinned {
            let commit =
                shell("hf download org/name config.json >&2; cat .cache/*/hub/*/refs/main; rm -r .cache")?;
            (format!("hf://org/name@{commit}"), "true")
        } else {
            ("hf://org/name".to_owned(), "hf download org/name config.json")
        };
        let start = machine.run().option("--from", from).option("--block-size", "1M");
        end_before_load(&machine, start.clone(), script)?;
        expect_seen_by_tools(&machine)?;
        let named = shell("find .cache/*/hub/*/snapshots -path '*/snapshots/[!.]*' -printf '%f\\n'")?;
        ensure!(if is_pinned { named.is_empty() } else { !named.contains(".safetensors\n") }, "{named}");

        if is_pinned {
            shell("hf cache prune --yes")?;
            ensure!(!machine.model().exists(), "the model is left");
            continue;
        }
        // The next load continues the hidden file, and the one after `prune` does without it.
        idle_log(&machine)?.clear();
        shell("cp -a .cache pruned; HF_HOME=pruned/huggingface hf cache prune --yes")?;
        let left = shell("find pruned -type f -size +512k; cat pruned/*/hub/*/snapshots/*/config.json")?;
        ensure!(left == r#"{"model_type": "llama"}"#, "after prune: {left}");
        let log = run_after_load(&machine, start.clone(), "true")?.log_text();
        ensure!(log.contains(r#""resumed":1"#) && machine.sent_weights(&[true]) == SHARDS[1..], "{log}");
        let snapshots = fs::read_dir(machine.model().join("snapshots"))?.count();
        ensure!((snapshots, count_hidden_files(&machine)?) == (1, 0), "{snapshots} snapshots");
        shell("rm -r .cache; mv pruned .cache")?;
        super::expect_model(&machine, &run_after_load(&machine, start, "vllm serve org/name")?)?;
    }
    Ok(())
}

#[test]
fn weights_that_a_program_has_not_used_stay_where_the_tools_of_the_hub_see_them_slow() -> anyhow::Result<()> {
    for file in [SHARDS[0], "config.json"] {
        let machine = Machine::with_hub(&[])?;
        for (seed, name) in (1..).zip(SHARDS) {
            machine.put_object(name, Object::synthetic(seed, 20 * MIB));
        }
        let start = machine.run().option("--from", machine.site.origin().path());
        run_after_load(&machine, start.clone(), &format!("hf download org/name {file}"))?;
        let listed = String::from_utf8(machine.alone(&["hf", "cache", "ls"])?.stdout)?;
        ensure!(listed.contains("41.9M"), "{file}: {listed}");
        idle_log(&machine)?.clear();
        run_after_load(&machine, start, "vllm serve org/name")?;
        let sent = machine.sent_weights(&[true, false]);
        ensure!(sent.is_empty(), "fetched again: {sent:?}");
    }
    Ok(())
}

#[test]
fn a_snapshot_with_only_a_configuration_gets_its_weights_ahead_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    machine.put_object(SHARDS[1], Object::synthetic(1, 20 * MIB));
    ensure!(machine.alone(&["hf", "download", "org/name", "config.json"])?.status.success(), "no snapshot");
    run_after_load(&machine, machine.run().option("--from", machine.site.origin().path()), "true")?;
    let sent = machine.sent_weights(&[true]);
    ensure!(sent == SHARDS, "{sent:?}");
    Ok(())
}

#[test]
fn a_program_that_root_starts_as_another_user_can_use_a_cache_that_is_open_to_all_slow() -> anyhow::Result<()>
{
    let machine = Machine::with_hub(&["pytorch_model.bin"])?;
    let volume = machine.site.disk().path().join("volume");
    fs::create_dir(&volume)?;
    fs::set_permissions(&volume, Permissions::from_mode(0o777))?;
    let start = machine.run_as_root().option("--from", machine.site.origin().path()).env("HF_HOME", &volume);
    // As supervisord does with `user=`.
    let ended =
        run_after_load(&machine, start, &format!("exec {} vllm serve org/name", user::SETPRIV.join(" ")))?;
    ensure!(
        machine.sent_weights(&[false]).is_empty(),
        "the client has fetched weights:\n{}",
        ended.log_text()
    );
    machine.put("config.json", "{}");
    let later = machine.alone(&[&format!("HF_HOME={}", volume.display()), "hf", "download", "org/name"])?;
    ensure!(later.status.success() && !machine.cache().exists(), "{later:?}");
    Ok(())
}
