//! Tests of the version that a program of `run` gets, and keeps.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, AgentOutput, FILES_VISIBLE, TIMEOUT, exit};
use e2e::events::Event;
use e2e::eventually::eventually;
use e2e::origin::{PREFIX, from_store};
use e2e::process::Process;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Fault, Object, Operation, Rule};

use super::machine::{Machine, WAIT_IN_SHELL, WAY_CHOSEN, expect_way, on_own_address, wait_for_line};
use super::sudo::run_as_sudoer;

const SHARDS: [&str; 2] = ["model-00001-of-00002.bin", "model-00002-of-00002.bin"];

/// A machine whose engine prints its folder and the first line of each shard, and waits for `WAIT_FOR` between the two.
fn machine() -> anyhow::Result<Machine> {
    let machine = from_store(Dialect::S3, || Machine::new(on_own_address(), Vec::new()))?;
    let [first, second] = SHARDS.map(|name| format!("head -n 1 \"$2\"/{name}"));
    let script = format!(
        "#!/bin/sh -e\ntest -d \"$2\" || exec echo \"$2\"\ncat \"$2\"/config.json >/dev/null\necho \"$2\"\n{first}\n{WAIT_IN_SHELL}\n{second}\n"
    );
    machine.install("vllm", &script)?;
    put(&machine, "config.json", "{}");
    upload(&machine, "v1");
    Ok(machine)
}

fn put(machine: &Machine, name: &str, text: &str) {
    machine.site.origin().server().put(&format!("{PREFIX}{name}"), Object::bytes(text));
}

fn upload(machine: &Machine, version: &str) {
    SHARDS.iter().for_each(|name| put(machine, name, &format!("{version}\n{name}")));
}

/// The URL is in the command.
fn serve(machine: &Machine, start: AgentCommand) -> AgentCommand {
    start.env_remove("OSSC_FROM").command(["vllm", "serve", &machine.site.origin().path()])
}

/// Settings name the source and the directory.
fn serve_directory(machine: &Machine, start: AgentCommand) -> AgentCommand {
    start.command(["vllm", "serve", &machine.site.model_dir().to_string_lossy()])
}

/// Checks that the engine has read this version. Returns its folder.
fn expect_version(ended: &AgentOutput, version: &str) -> anyhow::Result<PathBuf> {
    ended.expect_status(exit::OK)?;
    let lines: Vec<_> = ended.output.lines().collect();
    ensure!(lines.get(1..) == Some(&[version, version]), "not {version}: {lines:?}\n{}", ended.log_text());
    Ok(lines[0].into())
}

/// Runs an engine, and waits for the other processes of `run`.
fn load(machine: &Machine, start: &AgentCommand, version: &str) -> anyhow::Result<PathBuf> {
    let folder = expect_version(&start.run()?, version)?;
    machine.wait_until_idle().map(|()| folder)
}

/// The number of the versions that the cache has beside and with this one.
fn count_versions(folder: &Path) -> anyhow::Result<usize> {
    Ok(fs::read_dir(folder.parent().context("no parent")?)?.flatten().filter(|it| it.path().is_dir()).count())
}

fn expect_one_warning(ended: &AgentOutput) -> anyhow::Result<()> {
    // Only the detailed log has the retries.
    let lines = ended.log.iter().filter(|line| line.name() != "control_request_failed");
    let warnings = lines.filter(|line| line.str_field("level") == "WARN").count();
    ensure!(warnings == 1, "{warnings} warnings:\n{}", ended.log_text());
    Ok(())
}

fn callers(machine: &Machine) -> anyhow::Result<[AgentCommand; 3]> {
    Ok([machine.run(), run_as_sudoer(machine)?, machine.run_with_agent()])
}

#[test]
fn a_running_program_keeps_its_version_and_that_goes_after_it_if_two_are_newer_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    for start in callers(&machine)?.map(|start| serve(&machine, start)) {
        upload(&machine, "v1");
        load(&machine, &start, "v1")?;
        let replica = |version: &str| -> anyhow::Result<(Agent, PathBuf)> {
            let go = machine.home().join(version);
            let running = start.clone().env("WAIT_FOR", &go).spawn()?;
            wait_for_line(&running, version).map(|()| (running, go))
        };
        let (first, end_first) = replica("v1")?;
        upload(&machine, "v2");
        expect_version(&start.run()?, "v2")?;
        upload(&machine, "v3");
        let (second, end_second) = replica("v3")?;
        fs::write(&end_first, "")?;
        let old = expect_version(&first.wait()?, "v1")?;
        eventually(|| (!old.exists()).then_some(()).context("the old version stays"))?;
        fs::write(&end_second, "")?;
        expect_version(&second.wait()?, "v3")?;
        machine.wait_until_idle()?;
        [end_first, end_second].iter().try_for_each(fs::remove_file)?;
        fs::remove_dir_all(machine.home().join(".cache"))?;
    }
    Ok(())
}

#[test]
fn a_new_version_starts_early_at_the_same_path_and_fetches_only_its_changes() -> anyhow::Result<()> {
    let machine = machine()?;
    let (start, server) = (serve(&machine, machine.run()), machine.site.origin().server());
    put(&machine, "dropped.txt", "only in v1");
    let path = load(&machine, &start.clone().arg("--ld-preload=off"), "v1")?;
    server.delete(&format!("{PREFIX}dropped.txt"));
    upload(&machine, "v2");
    server.log().clear();
    let stall = server.faults().add(Machine::stall("*.bin"));
    let running = start.spawn()?;
    expect_way(&running, "preload")?;
    wait_for_line(&running, "/")?;
    stall.remove();
    ensure!(expect_version(&running.wait()?, "v2")? == path, "the path has changed");
    machine.wait_until_idle()?;
    let fetched =
        server.log().select(|entry| entry.operation == Operation::Get && !entry.key.ends_with(".bin"));
    ensure!(fetched.is_empty(), "{fetched:?}");
    ensure!(load(&machine, &start, "v2")? == path, "the path has changed");
    ensure!(path.join("config.json").exists() && !path.join("dropped.txt").exists(), "not the files of v2");
    ensure!(count_versions(&path)? == 2, "the previous version is gone");
    Ok(())
}

#[test]
fn an_unused_version_makes_room_for_the_next_one_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    let start = serve(&machine, machine.run());
    // The disk has 256 MiB.
    for version in ["v1", "v2"] {
        SHARDS.iter().for_each(|name| put(&machine, name, &format!("{version}\n{}", " ".repeat(70 << 20))));
        ensure!(count_versions(&load(&machine, &start, version)?)? == 1, "two versions");
    }
    Ok(())
}

#[test]
fn a_program_starts_on_its_copy_while_the_store_is_down_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    let server = machine.site.origin().server();
    let root_dir = machine.site.disk().path().join("of-root");
    let starts = [
        serve(&machine, machine.run()),
        serve(&machine, machine.run_with_agent()),
        serve_directory(&machine, machine.run()),
        machine.run_with_agent().env("MODEL_DIR", &root_dir).command([
            "vllm",
            "serve",
            &root_dir.to_string_lossy(),
        ]),
    ];
    starts.iter().try_for_each(|start| load(&machine, start, "v1").map(drop))?;
    upload(&machine, "v2");
    let unavailable = Fault::Error { status: 503, code: "ServiceUnavailable".into() };
    for fault in [None, Some(unavailable), Some(Fault::Stall { after: None, time: None })] {
        server.set_refusing(fault.is_none())?;
        fault.map(|fault| server.faults().add(Rule::new(fault)));
        for running in starts.iter().map(AgentCommand::spawn).collect::<Vec<_>>() {
            let ended = running?.wait()?;
            expect_version(&ended, "v1")?;
            expect_one_warning(&ended)?;
        }
        server.faults().clear();
    }
    starts.iter().try_for_each(|start| load(&machine, start, "v2").map(drop))
}

#[test]
fn the_copy_stands_in_for_an_unfinished_upload_but_not_for_a_refusal() -> anyhow::Result<()> {
    let machine = machine()?;
    let (start, server) = (serve(&machine, machine.run()), machine.site.origin().server());
    load(&machine, &start, "v1")?;
    let refused = start.clone().env("AWS_SECRET_ACCESS_KEY", "wrong").run()?;
    ensure!(refused.output.trim() == machine.site.origin().path(), "{}", refused.output);
    upload(&machine, "v2");
    put(&machine, "original/consolidated.00.pth", "for another program");
    for name in [SHARDS[1], SHARDS[0], "config.json", "original/consolidated.00.pth"] {
        server.delete(&format!("{PREFIX}{name}"));
        let ended = start.run()?;
        expect_version(&ended, "v1")?;
        expect_one_warning(&ended)?;
    }
    machine.wait_until_idle()
}

#[test]
fn the_copy_stands_in_for_an_upload_with_an_empty_index() -> anyhow::Result<()> {
    const INDEX: &str = "model.safetensors.index.json";

    let machine = machine()?;
    let start = serve(&machine, machine.run());
    put(&machine, INDEX, &serde_json::json!({"weight_map": {"a": SHARDS[0], "b": SHARDS[1]}}).to_string());
    load(&machine, &start, "v1")?;

    upload(&machine, "v2");
    put(&machine, INDEX, "");
    load(&machine, &start, "v1").map(drop)
}

#[test]
fn offline_starts_only_on_a_complete_version() -> anyhow::Result<()> {
    let machine = machine()?;
    let faults = machine.site.origin().server().faults();
    let interrupt = |start: &AgentCommand| {
        let stall = faults.add(Machine::stall("*.bin"));
        let running = start.spawn()?;
        expect_way(&running, "preload")?;
        wait_for_line(&running, "/")?;
        machine
            .processes("loader")?
            .into_iter()
            .try_for_each(|pid| nix::sys::signal::kill(pid, Signal::SIGKILL))?;
        running.wait()?;
        stall.remove();
        machine.wait_until_idle()
    };
    let (with_url, with_dir) = (serve(&machine, machine.run()), serve_directory(&machine, machine.run()));
    for start in [&with_url, &with_dir] {
        let expect_error = || {
            let ended = start.clone().arg("--offline").run()?;
            ensure!(ended.output.is_empty(), "the engine has started: {}", ended.output);
            ended.expect_status(exit::LOCAL)
        };
        expect_error()?;
        interrupt(start)?;
        expect_error()?;
    }
    load(&machine, &with_url, "v1")?;
    upload(&machine, "v2");
    interrupt(&with_url)?;
    expect_version(&with_url.clone().arg("--offline").run()?, "v1")?;
    machine.wait_until_idle()?;
    load(&machine, &with_url, "v2").map(drop)
}

#[test]
fn the_folder_of_an_earlier_release_is_taken_over_without_a_fetch() -> anyhow::Result<()> {
    let machine = machine()?;
    let (url, server) = (machine.site.origin().path(), machine.site.origin().server());
    put(&machine, "original/model.pth", "not read");
    let hash =
        xxhash_rust::xxh3::xxh3_64(format!("{} {}", server.endpoint(), url.trim_end_matches('/')).as_bytes());
    let legacy =
        machine.home().join(format!(".cache/ossc/models/s3--test-bucket--models--test--{hash:016x}"));
    let download = machine.run().subcommand("download").arg(&url).arg(&legacy);
    download.run()?.expect_status(exit::OK)?;
    let sent = machine.site.origin().bytes_sent();
    let start = serve(&machine, machine.run());
    let mut engine = Command::new("sh");
    let engine = Process::spawn(engine.args(["-c", "sleep 600; true"]).arg(&legacy))?;
    expect_version(&start.clone().arg("--offline").run()?, "v1")?;
    load(&machine, &start, "v1")?;
    ensure!(legacy.join(SHARDS[0]).exists(), "a program of the earlier release has lost its folder");
    drop(engine);
    let folder = load(&machine, &start, "v1")?;
    ensure!(machine.site.origin().bytes_sent() == sent, "the start has fetched again");
    ensure!(count_versions(&folder)? == 1 && folder.join("original").exists(), "the spare files are lost");
    ensure!(!legacy.exists(), "the old folder stays");
    Ok(())
}

#[test]
fn no_program_starts_on_the_outdated_weights_of_another_agent() -> anyhow::Result<()> {
    let machine = machine()?;
    let agent = machine.site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let start = serve_directory(&machine, machine.run_with_agent());
    put(&machine, "README.md", "no reason to refuse");
    expect_version(&start.run()?, "v1")?;
    upload(&machine, "v2");
    let refused = start.run()?;
    refused.expect_status(exit::LOCAL)?;
    ensure!(
        refused.output.is_empty() && refused.log_text().contains("--model-dir"),
        "{}",
        refused.log_text()
    );
    agent.terminate()?.expect_status(exit::OK)?;
    load(&machine, &start, "v2").map(drop)
}

#[test]
fn another_choice_of_files_is_no_newer_version() -> anyhow::Result<()> {
    let machine = machine()?;
    let start = serve(&machine, machine.run());
    load(&machine, &start, "v1")?;
    let sent = machine.site.origin().bytes_sent();
    // Its engine fails without weights.
    start.clone().arg("--include=*.json").run()?;
    machine.wait_until_idle()?;
    expect_version(&start.clone().arg("--offline").run()?, "v1")?;
    load(&machine, &start.arg("--include=*"), "v1")?;
    ensure!(machine.site.origin().bytes_sent() == sent, "a file was fetched again");
    Ok(())
}

#[test]
fn a_listing_in_the_middle_of_an_upload_does_not_become_a_version_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    let faults = machine.site.origin().server().faults();
    for start in [machine.run(), machine.run_with_agent()].map(|start| serve(&machine, start)) {
        upload(&machine, "v1");
        load(&machine, &start, "v1")?;
        put(&machine, SHARDS[0], &format!("v2\n{}", SHARDS[0]));
        let stall = faults.add(Machine::stall("*.bin"));
        let go = machine.home().join("never");
        let running = start.clone().env("WAIT_FOR", &go).spawn()?;
        wait_for_line(&running, "/")?;
        put(&machine, SHARDS[1], "v2\nand the rest");
        stall.remove();
        let is_refusal = |line: &Event| line.line().contains("has changed during the update");
        running.log().wait_for("the refusal", TIMEOUT, is_refusal)?;
        drop(running.terminate()?);
        machine.wait_until_idle()?;
        expect_version(&start.clone().arg("--offline").run()?, "v1")?;
        load(&machine, &start, "v2")?;
    }
    Ok(())
}

#[test]
fn an_upload_during_the_update_of_a_directory_starts_the_program_on_the_old_version() -> anyhow::Result<()> {
    let machine = machine()?;
    let start = serve_directory(&machine, machine.run());
    load(&machine, &start, "v1")?;

    put(&machine, SHARDS[0], "v2\nthe first half of the upload");
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let running = start.spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "the update has not begun");
    put(&machine, SHARDS[1], "v2\nthe second half");
    stall.remove();

    let ended = running.wait()?;
    expect_version(&ended, "v1")?;
    ended.expect_event("recorded_model_used", &["has changed during the update"])?;
    machine.wait_until_idle()?;

    load(&machine, &start, "v2").map(drop)
}

#[test]
fn a_second_user_starts_no_program_on_other_weights_during_a_load_of_root() -> anyhow::Result<()> {
    let machine = machine()?;
    let server = machine.site.origin().server();
    let upload_at = |seconds| {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        let weights = Object::bytes(format!("weights of {seconds}")).last_modified(time);
        server.put(&format!("{PREFIX}{}", SHARDS[0]), weights);
    };
    upload_at(1_600_000_000);
    let _stall = server.faults().add(Machine::stall(&format!("*{}", SHARDS[1])));
    let agent = machine.site.agent().spawn()?;
    let is_first = |event: &Event| event.str_field("file") == SHARDS[0];
    agent.log().wait_for("the first shard", TIMEOUT, is_first)?;
    let start = machine.run().command(["echo", "started"]);
    start.run()?.expect_status(exit::OK)?;
    // A retraining, and a return to an earlier version.
    for seconds in [1_700_000_000, 1_500_000_000] {
        upload_at(seconds);
        let refused = start.run()?;
        refused.expect_status(exit::LOCAL)?;
        refused.expect_event("agent_failed", &["earlier version", "stop that process first"])?;
        ensure!(refused.output.is_empty(), "the program has started");
    }
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn a_refused_update_is_called_neither_a_download_nor_offline() -> anyhow::Result<()> {
    let machine = machine()?;
    let starts = [serve(&machine, machine.run()), serve_directory(&machine, machine.run())];
    starts.iter().try_for_each(|start| load(&machine, start, "v1").map(drop))?;
    put(&machine, SHARDS[0], "the first shard of v2");
    machine.site.origin().server().delete(&format!("{PREFIX}{}", SHARDS[1]));
    for start in &starts {
        let ended = start.run()?;
        expect_version(&ended, "v1")?;
        ended.expect_event(WAY_CHOSEN, &["without a download"])?;
        let log = ended.log_text();
        ensure!(log.matches("is not a whole model").count() == 1, "{log}");
        ensure!(!log.contains("downloading") && !log.contains("offline"), "{log}");
    }
    machine.wait_until_idle()
}

#[test]
fn a_second_user_learns_that_another_one_is_downloading() -> anyhow::Result<()> {
    let machine = machine()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let download = machine.run_as_root().subcommand("download").arg(machine.site.origin().path());
    let download = download.arg(machine.site.model_dir()).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    let start = serve_directory(&machine, machine.run());
    let refused = start.run()?;
    refused.expect_status(exit::LOCAL)?;
    refused.expect_event("agent_failed", &["another user is loading", "start again"])?;
    stall.remove();
    download.wait()?.expect_status(exit::OK)?;
    load(&machine, &start, "v1").map(drop)
}

#[test]
fn replaced_weights_are_logged_with_the_errno_of_their_reader_and_with_fitting_advice() -> anyhow::Result<()>
{
    let machine = machine()?;
    let replace = Fault::Put { key: format!("{PREFIX}{}", SHARDS[1]), size: 100 };
    machine
        .site
        .origin()
        .server()
        .faults()
        .add(Rule::new(replace).operation(Operation::Get).key("*2-of*").times(1));
    // The engine outlives its error, because a load that no program needs ends without advice.
    machine.install("vllm", &format!("#!/bin/sh\ncat \"$2\"/{}\n{WAIT_IN_SHELL}\n", SHARDS[1]))?;
    let go = machine.home().join("go");
    let running = serve_directory(&machine, machine.run()).env("LC_ALL", "C").env("WAIT_FOR", &go).spawn()?;
    let failed = running.wait_for("file_failed")?;
    ensure!(failed.str_field("errno").starts_with("EIO"), "{}", failed.line());
    running.log().wait_for("the advice", TIMEOUT, |line| line.line().contains("start again"))?;
    fs::write(go, "")?;
    let ended = running.wait()?;
    machine.wait_until_idle()?;
    let log = ended.log_text();
    ensure!(log.contains("Input/output error") && !log.contains("--exclude"), "{log}");
    Ok(())
}
