//! Tests of `run --sidecar`, and of the `run` that takes its load over.

use anyhow::ensure;
use e2e::agent::{Agent, AgentCommand, TIMEOUT, exit};
use e2e::events::named;

use super::lifetime::{BLOCK_BYTES, fill_disk, stall_last_byte, wait_for_partial_load};
use super::machine::{Machine, SHARDS, expect_way, wait_for_line};
use super::nodes::{SHARD_BYTES, end, machine, node, read_by, start_and_read, wait_for_seeder};
use super::partial_files::idle_log;
use super::{VLLM, expect_model};
use crate::MIB;

fn in_pod(machine: &Machine, start: AgentCommand) -> AgentCommand {
    start.env("OSSC_SIDECAR_LOCK", machine.home().join("sidecar.lock"))
}

fn start_sidecar(engine: &AgentCommand) -> anyhow::Result<Agent> {
    engine.clone().arg("--sidecar").spawn()
}

/// Checks that a sidecar becomes idle without a load. Returns its log.
fn expect_no_load(engine: &AgentCommand) -> anyhow::Result<String> {
    let sidecar = start_sidecar(engine)?;
    sidecar.wait_for("sidecar_idle")?;
    ensure!(named(&sidecar.log().snapshot(), "sidecar_load_started").count() == 0, "the sidecar has loaded");
    let ended = sidecar.terminate()?;
    ended.expect_status(exit::OK)?;
    Ok(ended.log_text())
}

#[test]
fn an_engine_starts_at_once_and_continues_the_load_on_the_disk_or_in_memory() -> anyhow::Result<()> {
    for (option, last_event) in [("--on-disk", "load_completed"), ("--in-memory", "memory_load_completed")] {
        let machine = machine()?;
        let (origin, engine) = (machine.site.origin(), in_pod(&machine, node(&machine, 0)));
        let stall = origin.server().faults().add(Machine::stall("*00002-of*"));
        let sidecar = start_sidecar(&engine)?;
        origin.wait_sent(SHARD_BYTES, TIMEOUT)?;
        let running = engine.clone().arg(option).spawn()?;
        wait_for_line(&running, "started")?;
        sidecar.wait_for("sidecar_idle")?;
        // A sidecar that restarts leaves the load to the engine.
        expect_no_load(&engine)?;
        stall.remove();
        running.wait_for(last_event)?;
        ensure!(origin.bytes_sent() < 3 * SHARD_BYTES, "the store has sent {} bytes", origin.bytes_sent());
        let (alone, _) = start_and_read(&machine, &node(&machine, 1).env_remove("OSSC_PEERS_KEY"))?;
        ensure!(read_by(&running)? == read_by(&alone)?, "the engine has read wrong bytes");
        end(&machine, [sidecar, running, alone])?;
    }
    Ok(())
}

#[test]
fn a_sidecar_serves_its_complete_model_and_then_frees_the_port_of_peers() -> anyhow::Result<()> {
    let machine = machine()?;
    let engine = in_pod(&machine, node(&machine, 0));
    let sidecar = start_sidecar(&engine)?;
    wait_for_seeder(&sidecar, true)?;
    let (late, sent) = start_and_read(&machine, &node(&machine, 1))?;
    ensure!(sent <= SHARD_BYTES / 10, "the store has sent {sent} bytes to a peer");
    wait_for_seeder(&late, true)?;
    let (running, sent) = start_and_read(&machine, &engine)?;
    ensure!(sent == 0, "the store has sent {sent} bytes to the engine");
    let address =
        |agent: &Agent| anyhow::Ok(agent.wait_for("peer_exchange_started")?.str_field("address").to_owned());
    ensure!(address(&running)? == address(&sidecar)?, "the engine has another port");
    end(&machine, [sidecar, late, running])
}

#[test]
fn an_engine_continues_the_partial_file_of_a_hub_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let engine =
        in_pod(&machine, machine.run()).option("--block-size", BLOCK_BYTES.to_string()).command(VLLM);
    let (stall, sidecar) = (stall_last_byte(&machine, SHARDS[1]), start_sidecar(&engine)?);
    machine.wait_for_blobs(3)?;
    wait_for_partial_load(&machine)?;
    let go = machine.home().join("go");
    let running = engine.env("WAIT_FOR", &go).spawn()?;
    expect_way(&running, "locks")?;
    ensure!(machine.processes("sidecar-loader")?.is_empty(), "the sidecar still loads");
    stall.into_iter().for_each(|rule| rule.remove());
    std::fs::write(go, "")?;
    let ended = running.wait()?;
    sidecar.terminate()?.expect_event("sidecar_idle", &[])?;
    let beginnings = idle_log(&machine)?.select(|entry| {
        SHARDS.contains(&&*entry.key)
            && entry.sent > 0
            && entry.range.as_ref().is_some_and(|it| it.start == 0)
    });
    ensure!(beginnings.len() == SHARDS.len() && machine.sent_weights(&[false]).is_empty(), "{beginnings:?}");
    expect_model(&machine, &ended)
}

#[test]
fn a_sidecar_that_cannot_or_must_not_load_says_why_and_stays() -> anyhow::Result<()> {
    let machine = machine()?;
    node(&machine, 0).arg("--sidecar").run()?.expect_status(exit::USAGE)?;
    let engine = in_pod(&machine, node(&machine, 0)).env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    // Less than the reserve of this disk.
    fill_disk(&machine, 32 * MIB)?;
    for (name, value, reason) in [
        ("OSSC_DISK_COPY", "off", "gets no copy"),
        ("OSSC_DISK_COPY", "auto", "of the disk free"),
        ("AWS_SECRET_ACCESS_KEY", "wrong", "SignatureDoesNotMatch"),
        ("OSSC_SIDECAR_LOCK", "/missing/lock", "writable volume"),
    ] {
        let log = expect_no_load(&engine.clone().env(name, value))?;
        ensure!(log.contains(reason), "{name}={value}: {log}");
    }
    end(&machine, [start_and_read(&machine, &engine)?.0])
}
