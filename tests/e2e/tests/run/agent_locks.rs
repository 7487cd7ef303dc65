//! Tests of an agent whose program waits at the locks of huggingface_hub.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Build, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::eventually::eventually;
use e2e::scratch::run;
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Object};

use super::machine::{Machine, SHARDS, WAIT_IN_SHELL, WEIGHT_BYTES, WITH_AGENT, expect_way, wait_for_line};
use super::sudo::run_as_sudoer;
use super::{VLLM, expect_model};
use crate::recovery::keeper::keepers;

#[test]
fn a_kill_of_all_processes_leaves_no_link_to_an_incomplete_file_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let start = run_as_sudoer(&machine)?.arg(WITH_AGENT).option("--reader-timeout", "3600");
    let mut running = start.command(VLLM).spawn()?;
    wait_for_line(&running, SHARDS[0])?;
    machine.kill_all(&mut running)?;
    running.wait()?;
    let reserved = fs::metadata(machine.model().join("ossc").join(SHARDS[1]))?.blocks();
    ensure!(reserved * 512 < WEIGHT_BYTES, "missing bytes take space");
    stall.remove();
    let later = machine.alone(&VLLM)?;
    ensure!(
        machine.sent_weights(&[false]) == SHARDS[1..],
        "the client has not fetched the incomplete shard: {later:?}"
    );
    fs::remove_dir_all(machine.cache())?;
    ensure!(later.status.success() && later.stdout == machine.alone(&VLLM)?.stdout, "{later:?}");
    Ok(())
}

#[test]
fn the_program_gets_and_edits_each_file_when_it_is_complete_slow() -> anyhow::Result<()> {
    for options in [&[WITH_AGENT][..], &["--in-memory"]] {
        let machine = Machine::with_hub(&[])?;
        let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let start = options.iter().fold(run_as_sudoer(&machine)?, |start, option| start.arg(option));
        let running = start.option("--reader-timeout", "3600").command(VLLM).spawn()?;
        expect_way(&running, "locks")?;
        wait_for_line(&running, SHARDS[0])?;
        let edit =
            machine.alone(&["sh", "-c", "test -w .cache/huggingface/hub/*/snapshots/*/model-00001-*"])?;
        ensure!(edit.status.success() || options != [WITH_AGENT], "the user may not write a complete file");
        stall.remove();
        let ended = running.wait()?;
        ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
        machine.wait_until_idle()?;
        expect_model(&machine, &ended)?;
    }
    Ok(())
}

#[test]
fn a_load_that_fails_leaves_the_rest_and_the_status_to_the_program_slow() -> anyhow::Result<()> {
    for (has_sudo, is_refused) in [(false, true), (true, true), (false, false)] {
        let machine = Machine::with_hub(&[])?;
        let rule = if is_refused { crate::hub::cache::refusal(SHARDS[1]) } else { Machine::stall(SHARDS[1]) };
        let (fault, go) = (machine.site.origin().server().faults().add(rule), machine.home().join("go"));
        let start = if has_sudo { run_as_sudoer(&machine)? } else { machine.run_as_root() };
        let running = start
            .arg(WITH_AGENT)
            .option("--reader-timeout", "1")
            .env("WAIT_FOR", &go)
            .command(VLLM)
            .spawn()?;
        running.log().wait_for("the end of the load", TIMEOUT, |line| line.str_field("way") == "alone")?;
        ensure!(super::cache_contents::count_hidden_files(&machine)? == 0, "an incomplete file takes space");
        fault.remove();
        fs::write(go, "")?;
        let ended = running.wait()?;
        ended.expect_status(exit::OK)?;
        machine.wait_until_idle()?;
        expect_model(&machine, &ended)?;
    }
    Ok(())
}

#[test]
fn a_failed_load_in_memory_is_unmounted_when_the_program_ends_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let fault = machine.site.origin().server().faults().add(crate::hub::cache::refusal(SHARDS[1]));
    let go = machine.home().join("go");
    let start = run_as_sudoer(&machine)?.arg("--in-memory").option("--reader-timeout", "1");
    let running = start.env("WAIT_FOR", &go).command(VLLM).spawn()?;
    running.log().wait_for("the end of the load", TIMEOUT, |line| line.str_field("way") == "alone")?;
    fault.remove();
    fs::write(go, "")?;
    let ended = running.wait()?;
    ended.expect_event("tmpfs_unmounted", &[])?;
    expect_model(&machine, &ended)
}

#[test]
fn a_program_outlives_a_load_whose_shutdown_fails_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (stall, go) = (
        machine.site.origin().server().faults().add(Machine::stall("*.safetensors")),
        machine.home().join("go"),
    );
    let start = machine.run_as_root().arg(WITH_AGENT).option("--reader-timeout", "3");
    // Its keeper stays for this time, because it cannot hide the files either.
    let start = start.option("--takeover-deadline", "1");
    let running = start.env("WAIT_FOR", &go).command(VLLM).spawn()?;
    wait_for_line(&running, "started")?;
    // Not even root can move a file into an immutable folder.
    let incoming = machine.model().join("ossc/.ossc/incoming");
    run(Command::new("chattr").arg("+i").arg(&incoming))?;
    running.log().wait_for("the end of the load", TIMEOUT, |line| line.str_field("way") == "alone")?;
    run(Command::new("chattr").arg("-i").arg(&incoming))?;
    stall.remove();
    fs::write(go, "")?;
    let ended = running.wait()?;
    ended.expect_event("shutdown_failed", &[])?;
    expect_model(&machine, &ended)
}

#[test]
fn a_client_at_its_locks_gets_the_weights_from_a_peer_slow() -> anyhow::Result<()> {
    let (machine, cluster) = (Machine::with_hub(&[])?, Cluster::new(2, Config::default(), Vec::new())?);
    let start = |node: u8| {
        let peers = format!("{},{}", cluster.address(0), cluster.address(1));
        let start = machine.run_as_root().arg("--insecure-peers").env("OSSC_PEERS", peers);
        start.env("OSSC_PEERS_LISTEN", cluster.address(node).to_string()).command(VLLM)
    };
    let go = machine.home().join("go");
    let first = start(0).env("HF_HOME", machine.home().join("first")).env("WAIT_FOR", &go).spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    // The server may record the end of a response after the agent has its bytes.
    ensure!(machine.site.origin().server().log().wait_idle(TIMEOUT), "a request is still running");
    machine.site.origin().server().log().clear();
    let second = start(1).spawn()?;
    expect_way(&second, "locks")?;
    let ended = second.wait()?;
    let sent = machine.sent_weights(&[false, true]);
    ensure!(sent.is_empty(), "the hub has sent {sent:?}\n{}", ended.log_text());
    fs::write(go, "")?;
    ensure!(first.wait()?.output == ended.output, "the nodes have different files");
    expect_model(&machine, &ended)
}

#[test]
fn a_program_outlives_a_kill_of_agent_and_keeper_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let go = machine.home().join("go");
    let start = run_as_sudoer(&machine)?.arg(WITH_AGENT).option("--reader-timeout", "3600");
    // Longer than the interval at which `run` looks for lost files.
    let script = format!("{WAIT_IN_SHELL}; sleep 1; exec vllm serve org/name");
    let start = start.option("--from", "hf://org/name").env("WAIT_FOR", &go);
    let running = start.command(["sh", "-c", &script]).spawn()?;
    eventually(|| Ok(fs::metadata(go.with_extension("ready"))?))?;
    let mut processes = machine.processes("elevated")?;
    processes.extend(keepers(&machine.model().join("ossc"))?);
    e2e::process::kill_together(&processes)?;
    stall.remove();
    fs::write(go, "")?;
    expect_model(&machine, &running.wait()?)
}

#[test]
fn run_ends_after_its_agent_was_stopped_and_continued_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let go = machine.home().join("go");
    let mut running = run_as_sudoer(&machine)?.arg(WITH_AGENT).env("WAIT_FOR", &go).command(VLLM).spawn()?;
    wait_for_line(&running, "started")?;
    machine.with_stopped_sudo(&mut running, |agent| Ok(kill(agent, Signal::SIGCONT)?))?;
    fs::write(go, "")?;
    expect_model(&machine, &running.wait()?)
}

#[test]
fn a_model_stays_in_memory_for_an_engine_that_a_script_has_left_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let (go, output) = (machine.home().join("go"), machine.home().join("output"));
    let start = run_as_sudoer(&machine)?.arg("--in-memory").option("--from", "hf://org/name");
    let script = r#"vllm serve org/name >"$HOME/output" 2>&1 &"#;
    let mut running = start.env("WAIT_FOR", &go).command(["sh", "-c", script]).spawn()?;
    ensure!(running.process().wait(TIMEOUT)?.success(), "the script has failed");
    running.wait_for("model_kept_in_memory")?;
    fs::write(go, "")?;
    eventually(|| {
        let text = fs::read_to_string(&output)?;
        ensure!(text.contains(SHARDS[1]) || text.contains("Error"), "the engine has not ended: {text}");
        Ok(())
    })?;
    let (text, sent) = (fs::read_to_string(&output)?, machine.sent_weights(&[false]));
    ensure!(!text.contains("Error"), "{text}");
    ensure!(sent.is_empty(), "the client has fetched {sent:?}");
    machine.wait_until_idle()
}

#[test]
fn a_model_that_was_in_memory_leaves_the_branch_as_it_was_slow() -> anyhow::Result<()> {
    for has_earlier in [false, true] {
        let machine = Machine::with_hub(&[])?;
        let earlier = has_earlier.then(|| machine.alone(&VLLM)).transpose()?;
        machine.put_object(SHARDS[1], Object::synthetic(7, WEIGHT_BYTES));
        machine.run_as_root().arg("--in-memory").command(VLLM).run()?.expect_status(exit::OK)?;
        ensure!(machine.model().join("refs/main").exists() == has_earlier, "earlier: {has_earlier}");
        let offline = machine.alone(&[&["HF_HUB_OFFLINE=1"], &VLLM[..]].concat())?;
        ensure!(
            offline.status.success().then_some(&offline.stdout) == earlier.as_ref().map(|it| &it.stdout),
            "{offline:?}"
        );
    }
    Ok(())
}

#[test]
fn the_user_removes_the_files_of_a_killed_agent_after_the_advised_command_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let mut running =
        run_as_sudoer(&machine)?.arg(WITH_AGENT).env("WAIT_FOR", "never").command(VLLM).spawn()?;
    machine.wait_for_blobs(3)?;
    machine.kill_all(&mut running)?;
    running.wait()?;
    stall.remove();
    let (ended, model_dir) = (machine.run().command(VLLM).run()?, machine.model().join("ossc"));
    ended.expect_status(exit::OK)?;
    let advice = format!("sudo ossc-agent hide {}", model_dir.display());
    ensure!(ended.log_text().contains(&advice), "{}", ended.log_text());
    run(Command::new(Build::UnderTest.binary()?).arg("hide").arg(model_dir))?;
    let removed = machine.alone(&["hf", "cache", "rm", "--yes", "model/org/name"])?;
    ensure!(removed.status.success() && !machine.model().exists(), "{removed:?}");
    Ok(())
}
