//! Tests of the agent of `run --sudo` on a hub's cache, and of peers there.

use std::fs;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::eventually::eventually;
use nix::sys::signal::{Signal, kill};
use oss_server::{Config, Object};

use super::machine::{Machine, SHARDS, WEIGHT_BYTES, WITH_GATE, expect_way, wait_for_line};
use super::sudo::run_as_sudoer;
use super::{VLLM, expect_model};

#[test]
fn run_ends_after_its_agent_was_stopped_and_continued_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let go = machine.home().join("go");
    let mut running = run_as_sudoer(&machine)?.arg(WITH_GATE).env("WAIT_FOR", &go).command(VLLM).spawn()?;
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
        machine.run_with_agent().arg("--in-memory").command(VLLM).run()?.expect_status(exit::OK)?;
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
