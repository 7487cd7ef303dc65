//! Tests of what a cache offers without the hub after `run` and `download`.

use std::ffi::OsString;
use std::fs;

use anyhow::{Context, ensure};
use e2e::agent::{Build, exit};
use e2e::origin::REPOSITORY;
use e2e::python;
use oss_server::Object;
use serde_json::{Value, json};

use super::VLLM;
use super::machine::{
    Machine, SHARDS, WAIT_IN_SHELL, WEIGHT_BYTES, WITH_GATE, wait_for_end_of_load, wait_for_line,
};

/// Weights in a format that the engine does not read.
const UNREAD: &str = "pytorch_model.bin";
/// `offline` prints for several selections whether the client finds them complete.
const OFFLINE: &str = "
import sys
from huggingface_hub import snapshot_download as find
from huggingface_hub.errors import IncompleteSnapshotError
selections = [{}, {'ignore_patterns': '*.bin'}, {'ignore_patterns': ['*.bin', '.git*']}, {'allow_patterns': '*.json'}]
def is_complete(**options):
    try: return bool(find('org/name', local_files_only=True, **options))
    except IncompleteSnapshotError: return False
def offline(**options): print([is_complete(**options, **selection) for selection in selections])
";

fn machine() -> anyhow::Result<Machine> {
    let machine = Machine::with_hub(&[UNREAD])?;
    machine.put(".gitattributes", "*.bin filter=lfs");
    Ok(machine)
}

/// A command that tells `run` that the program works offline.
fn offline(program: impl IntoIterator<Item = impl Into<OsString>>) -> Vec<OsString> {
    ["env".into(), "HF_HUB_OFFLINE=1".into()].into_iter().chain(program.into_iter().map(Into::into)).collect()
}

#[test]
fn a_run_leaves_as_much_for_an_offline_client_as_the_program_alone_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    let interpreter = python::interpreter()?.into_string().ok().context("path of Python")?;
    let read = "find('org/name', allow_patterns=['*.json', '*.safetensors']); offline()";
    machine.install("vllm", &format!("#!{interpreter}\n{OFFLINE}{read}"))?;
    let alone = String::from_utf8(machine.alone(&VLLM)?.stdout)?;
    ensure!(alone.trim() == "[False, False, True, True]", "{alone}");
    for start in [machine.run(), machine.run_with_agent().arg(WITH_GATE)] {
        fs::remove_dir_all(machine.cache())?;
        let ended = start.command(VLLM).run()?;
        machine.wait_until_idle()?;
        ensure!(ended.output.trim() == alone.trim(), "{}\n{}", ended.output, ended.log_text());
    }
    Ok(())
}

#[test]
fn a_download_leaves_as_much_as_one_of_the_client_with_the_same_selection_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    fs::copy(Build::UnderTest.binary()?, machine.site.scratch_dir().join("ossc-agent"))?;
    // The client compares a snapshot with the listing that an earlier call has stored.
    let compare = "
import os
options = ['--include *', '', '--exclude *.bin --exclude .git*', '--include *.json', '--exclude *.bin']
for at, (option, selection) in enumerate(zip(options, selections + [selections[1]])):
    assert os.system(f'set -f; unset OSSC_FROM OSSC_INCLUDE; HF_HUB_CACHE=ours{at} ossc-agent download hf://org/name {option} >&2') == 0
    find('org/name', cache_dir=f'ours{at}', allow_patterns='config.json')
    find('org/name', cache_dir=f'theirs{at}', **selection)
    for cache in 'ours', 'theirs': offline(cache_dir=f'{cache}{at}')
";
    let interpreter = python::interpreter()?.into_string().ok().context("path of Python")?;
    let output = machine.alone(&[&interpreter, "-c", &format!("{OFFLINE}{compare}")])?;
    let text = String::from_utf8_lossy(&output.stdout);
    let lines: Vec<_> = text.lines().collect();
    ensure!(output.status.success() && lines.len() == 10, "{output:?}");
    ensure!(lines.chunks(2).all(|pair| pair[0] == pair[1]) && !lines[0].contains("False"), "{text}");
    Ok(())
}

#[test]
fn a_program_that_ends_before_it_asks_the_hub_leaves_the_branch_at_its_complete_commit() -> anyhow::Result<()>
{
    let machine = machine()?;
    let download = machine.run_as_root().subcommand("download").arg(machine.site.origin().path());
    download.run()?.expect_status(exit::OK)?;
    let reference = machine.cache().join("models--org--name/refs/main");
    let complete = fs::read_to_string(&reference)?;
    machine.site.origin().server().put(SHARDS[1], Object::synthetic(1, WEIGHT_BYTES));
    let _refused = machine.site.origin().server().faults().add(crate::hub::cache::refusal(SHARDS[1]));
    machine.install("vllm", "#!/bin/sh\nexit 2\n")?;
    machine.run_with_agent().arg(WITH_GATE).command(VLLM).run()?.expect_status(2)?;
    ensure!(fs::read_to_string(reference)? == complete, "the branch names a commit without weights");
    Ok(())
}

#[test]
fn an_offline_program_that_is_stopped_leaves_no_branch_without_weights() -> anyhow::Result<()> {
    let machine = machine()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let start = machine.run_with_agent().option("--from", machine.site.origin().path());
    let running =
        start.command(["env", "HF_HUB_OFFLINE=1", "sh", "-c", "echo started; exec sleep 1000"]).spawn()?;
    wait_for_line(&running, "started")?;
    let reference = machine.model().join("refs/main");
    ensure!(reference.exists(), "the program finds no model");
    running.terminate()?;
    ensure!(!reference.exists(), "the branch names a commit without weights");
    let taken = super::lifetime::incomplete_bytes(&machine)?;
    ensure!(taken < WEIGHT_BYTES, "{taken} bytes are reserved");
    Ok(())
}

#[test]
fn an_offline_job_keeps_the_cached_commit_if_that_is_complete_slow() -> anyhow::Result<()> {
    // The command that fills the cache, and whether the job runs as root.
    for (fill, is_root) in [
        ("vllm serve org/name", false),
        ("run", false),
        ("run", true),
        ("hf download org/name model-00001-of-00002.safetensors", false),
    ] {
        let machine = machine()?;
        machine.install("job.sh", "#!/bin/sh\nexport HF_HUB_OFFLINE=1\nexec vllm serve org/name\n")?;
        let start = if is_root { machine.run_with_agent() } else { machine.run() };
        let start = start.option("--from", machine.site.origin().path()).command(offline(["job.sh"]));
        let is_filled =
            if fill == "run" { start.run()?.status } else { machine.alone(&["sh", "-c", fill])?.status };
        ensure!(is_filled.success(), "{fill} has failed");
        machine.wait_until_idle()?;
        let before = machine.alone(&["job.sh"])?;
        machine.put_object(SHARDS[1], Object::synthetic(1, WEIGHT_BYTES));
        let ended = start.run()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        let later = machine.alone(&["job.sh"])?;
        // A job that fails alone gets the newest commit.
        let expected = if before.status.success() { before.stdout } else { machine.alone(&VLLM)?.stdout };
        let expected = String::from_utf8(expected)?;
        ensure!(
            expected.contains(SHARDS[1]) && ended.output.trim() == expected.trim(),
            "{fill}: {}\n{}",
            ended.output,
            ended.log_text()
        );
        ensure!(later.stdout == expected.as_bytes(), "{fill}: {later:?}");
    }
    Ok(())
}

#[test]
fn a_hub_that_is_silent_after_the_end_of_the_program_ends_run_with_an_error() -> anyhow::Result<()> {
    let machine = machine()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let start = machine
        .run_with_agent()
        .option("--from", machine.site.origin().path())
        .option("--reader-timeout", "1");
    start.command(["env", "HF_HUB_OFFLINE=1", "true"]).run()?.expect_status(crate::download::MISSING)
}

#[test]
fn an_offline_job_without_weights_keeps_its_commit_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    ensure!(machine.alone(&["hf", "download", "org/name", "config.json"])?.status.success(), "no snapshot");
    machine.put("config.json", "newer");
    let read = "cd ~/.cache/huggingface/hub/models--*; cat snapshots/$(cat refs/main)/config.json";
    let ended = machine
        .run()
        .option("--from", machine.site.origin().path())
        .command(offline(["sh", "-c", read]))
        .run()?;
    ensure!(ended.output.contains("llama"), "{}", ended.output);
    ended.expect_event("cached_version_kept", &["ossc-agent download"])
}

#[test]
fn an_offline_script_gets_a_file_outside_the_choice() -> anyhow::Result<()> {
    let machine = machine()?;
    machine.put("voices/a.txt", "voice");
    let read = "cat ~/.cache/huggingface/hub/models--*/snapshots/*/voices/a.txt";
    machine.install("entrypoint.sh", &format!("#!/bin/sh\n{read}\n"))?;
    let ended = machine
        .run()
        .option("--from", machine.site.origin().path())
        .command(offline(["entrypoint.sh"]))
        .run()?;
    ensure!(ended.output.trim() == "voice", "{}", ended.log_text());
    Ok(())
}

#[test]
fn the_text_of_a_script_does_not_change_what_is_loaded() -> anyhow::Result<()> {
    let machine = machine()?;
    machine.put("voices/a.txt", "voice");
    let script = "#!/bin/sh\nexport HF_HUB_OFFLINE=1\n: local_files_only=True models--org--name\n";
    machine.install("entrypoint.sh", &format!("{script}{WAIT_IN_SHELL}\n"))?;

    let go = machine.home().join("go");
    let start = machine.run().option("--from", machine.site.origin().path());
    let running = start.env("WAIT_FOR", &go).command(["entrypoint.sh"]).spawn()?;
    running.wait_for("unread_files_skipped")?;

    fs::write(go, "")?;
    running.wait()?.expect_status(exit::OK)?;
    machine.wait_until_idle()
}

#[test]
fn verify_expects_the_files_that_a_run_has_loaded() -> anyhow::Result<()> {
    let machine = Machine::with_weights(&["m-Q4_K_M.gguf", "m-Q8_0.gguf"])?;
    machine.install("llama-server", "#!/bin/sh\n")?;
    machine.run().command(["llama-server", "-hf", "org/name:Q8_0"]).run()?.expect_status(exit::OK)?;
    let verify =
        machine.run().subcommand("verify").option("--from", format!("hf://{REPOSITORY}")).arg("--json");
    let expect = |verify: &e2e::agent::AgentCommand, expected: Value| {
        let report: Value = serde_json::from_str(&verify.run()?.output)?;
        let files = report["files"].as_array().context("no files")?;
        let names: Vec<_> = files.iter().map(|file| &file["name"]).collect();
        ensure!(json!([report["status"], names, report["left_out"]]) == expected, "{report:#}");
        Ok(())
    };
    expect(&verify, json!(["ok", ["m-Q8_0.gguf"], ["m-Q4_K_M.gguf"]]))?;
    expect(&verify.clone().option("--include", "*Q4*"), json!(["incomplete", ["m-Q4_K_M.gguf"], []]))?;
    fs::remove_dir_all(machine.cache().join("models--org--name/blobs"))?;
    expect(&verify, json!(["incomplete", ["m-Q8_0.gguf"], ["m-Q4_K_M.gguf"]]))
}

#[test]
fn root_serves_a_program_that_reads_only_local_files() -> anyhow::Result<()> {
    let (machine, python) = (machine()?, python::interpreter()?);
    let read = format!(
        "from huggingface_hub import hf_hub_download as find; \
         print(len(open(find('org/name', '{}', local_files_only=True), 'rb').read()))",
        SHARDS[1]
    );
    let start = machine.run_with_agent().option("--from", machine.site.origin().path());
    let ended = start.command(offline([python, "-c".into(), read.into()])).run()?;
    ensure!(ended.output.trim() == WEIGHT_BYTES.to_string(), "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_script_that_skips_its_download_if_the_folder_exists_finds_the_model_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    let script = format!(
        "#!/bin/sh\n{WAIT_IN_SHELL}\nmodel=~/.cache/huggingface/hub/models--org--name\n\
         test -d $model || hf download org/name >&2\ncat $model/snapshots/$(cat $model/refs/main)/{UNREAD} | wc -c\n"
    );
    machine.install("job.sh", &script)?;
    let (go, start) =
        (machine.home().join("go"), machine.run().option("--from", machine.site.origin().path()));
    let running = start.option("--include", "*").env("WAIT_FOR", &go).command(offline(["job.sh"])).spawn()?;
    let waited = wait_for_end_of_load(&running);
    fs::write(go, "")?;
    let ended = running.wait()?;
    waited.and(machine.wait_until_idle())?;
    let later = String::from_utf8(machine.alone(&["job.sh"])?.stdout)?;
    ensure!(
        [ended.output.trim(), later.trim()] == [&WEIGHT_BYTES.to_string(); 2],
        "{later}\n{}",
        ended.log_text()
    );
    Ok(())
}
