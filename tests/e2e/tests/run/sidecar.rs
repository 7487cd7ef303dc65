//! Tests of `run --sidecar`, and of the `run` that takes its load over.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{Agent, AgentCommand, TIMEOUT, exit};
use e2e::events::named;
use nix::sys::statvfs::statvfs;

use super::lifetime::{BLOCK_BYTES, fill_disk, stall_last_byte, wait_for_partial_load};
use super::machine::{Machine, SHARDS, expect_way, wait_for_line};
use super::nodes::{
    ADDRESS, KEY, SHARD_BYTES, end, enter_network, leave, listeners, machine, node, read_by, start_and_read,
    wait_for_seeder,
};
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
    let of_sidecar = listeners(&machine)?;
    let (late, sent) = start_and_read(&machine, &node(&machine, 1))?;
    ensure!(sent <= SHARD_BYTES / 10, "the store has sent {sent} bytes to a peer");
    // The nodes of this test share one address, so the peer would take the port that the sidecar frees.
    leave(&machine, late, &of_sidecar)?;
    let (running, sent) = start_and_read(&machine, &engine)?;
    ensure!(sent == 0, "the store has sent {sent} bytes to the engine");
    let address =
        |agent: &Agent| anyhow::Ok(agent.wait_for("peer_exchange_started")?.str_field("address").to_owned());
    ensure!(address(&running)? == address(&sidecar)?, "the engine has another port");
    end(&machine, [sidecar, running])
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
    ensure!(machine.phase_threads("sidecar")?.is_empty(), "the sidecar still loads");
    // SGLang takes the shards of a snapshot for all shards.
    for snapshot in fs::read_dir(machine.model().join("snapshots"))? {
        let shard = snapshot?.path().join(SHARDS[0]);
        ensure!(!shard.exists(), "the snapshot has only {}", shard.display());
    }
    stall.into_iter().for_each(|rule| rule.remove());
    fs::write(go, "")?;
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

#[test]
fn a_sidecar_loads_when_its_network_comes_late() -> anyhow::Result<()> {
    let machine = machine()?;
    let engine = in_pod(&machine, node(&machine, 0)).env_remove("OSSC_PEERS_KEY");
    machine.site.origin().server().set_refusing(true)?;
    let sidecar = start_sidecar(&engine)?;
    sidecar.wait_for("sidecar_load_delayed")?;

    machine.site.origin().server().set_refusing(false)?;
    sidecar.wait_for("download_completed")?;
    // The store may count the last bytes after the sidecar has received them.
    idle_log(&machine)?;
    let (running, sent) = start_and_read(&machine, &engine)?;
    ensure!(sent == 0, "the store has sent {sent} bytes to the engine");
    end(&machine, [sidecar, running])
}

/// The files of weights below the home, and the blobs of such files.
fn stored_weights(machine: &Machine) -> anyhow::Result<String> {
    let mut find = Command::new("find");
    find.arg(machine.home()).arg(machine.site.model_dir());
    find.args(["-type", "f", "(", "-name", "*.bin", "-o", "-path", "*/blobs/*", ")"]);
    Ok(String::from_utf8(find.output()?.stdout)?)
}

#[test]
fn a_sidecar_removes_its_model_when_the_image_needs_the_space() -> anyhow::Result<()> {
    for place in ["url", "directory"] {
        let machine = machine()?;
        let model_dir = machine.site.model_dir().display().to_string();
        let engine = match place {
            "url" => node(&machine, 0),
            _ => machine.run().command(["vllm", "serve", &model_dir]),
        };
        let engine = in_pod(&machine, engine).env("KUBERNETES_SERVICE_HOST", "127.0.0.1");

        // The sidecar that removes the model need not be the one that has loaded it.
        let first = start_sidecar(&engine)?;
        first.wait_for("download_completed")?;
        first.terminate()?;
        ensure!(!stored_weights(&machine)?.is_empty(), "{place}: nothing is loaded");
        let own_file = machine.site.model_dir().join("notes");
        fs::write(&own_file, "")?;

        let sidecar = start_sidecar(&engine)?;
        fill_disk(&machine, 16 * MIB)?;
        sidecar.wait_for("sidecar_model_removed")?;
        let left = stored_weights(&machine)?;
        ensure!(left.is_empty() && own_file.exists(), "{place}: {left}");
        end(&machine, [sidecar])?;
    }
    Ok(())
}

#[test]
fn a_sidecar_that_is_short_of_space_leaves_the_cache_of_a_hub_to_other_pods() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let engine = in_pod(&machine, machine.run().command(VLLM)).env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    let sidecar = start_sidecar(&engine)?;
    sidecar.wait_for("download_completed")?;
    let loaded = stored_weights(&machine)?;

    fill_disk(&machine, 16 * MIB)?;
    sidecar.wait_for("sidecar_stopped")?;
    let left = stored_weights(&machine)?;
    ensure!(!left.is_empty() && left == loaded, "{left}\nis not\n{loaded}");
    end(&machine, [sidecar])
}

#[test]
fn a_restarted_sidecar_counts_the_space_of_its_incomplete_files_once() -> anyhow::Result<()> {
    let machine = machine()?;
    let engine = in_pod(&machine, node(&machine, 0)).env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    let engine = engine.env_remove("OSSC_PEERS_KEY");
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let first = start_sidecar(&engine)?;
    first.wait_for("files_laid_out")?;
    first.terminate()?;
    stall.remove();

    let disk = statvfs(&machine.home())?;
    let reserve = disk.blocks() * disk.fragment_size() * 16 / 100;
    fill_disk(&machine, reserve + SHARD_BYTES)?;
    let sidecar = start_sidecar(&engine)?;
    sidecar.wait_for("download_completed")?;
    end(&machine, [sidecar])
}

#[test]
fn a_sidecar_keeps_the_model_of_an_earlier_pod_on_a_full_disk() -> anyhow::Result<()> {
    let machine = machine()?;
    let engine = node(&machine, 0).env_remove("OSSC_PEERS_KEY").env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    let (earlier, _) = start_and_read(&machine, &engine)?;
    earlier.wait_for("load_completed")?;
    end(&machine, [earlier])?;

    let engine = in_pod(&machine, engine);
    let sidecar = start_sidecar(&engine)?;
    sidecar.wait_for("sidecar_idle")?;
    fill_disk(&machine, 16 * MIB)?;
    let (running, sent) = start_and_read(&machine, &engine)?;
    ensure!(sent == 0, "the store has sent {sent} bytes to the engine");
    end(&machine, [sidecar, running])
}

#[test]
fn peers_get_the_complete_files_of_a_hub_after_the_takeover() -> anyhow::Result<()> {
    enter_network()?;
    let machine = Machine::with_hub(&[])?;
    machine.install("vllm", "#!/bin/sh\nexec sleep 600\n")?;
    let start = machine.run().arg("--log-level=debug").env("OSSC_PEERS_KEY", KEY).env("OSSC_PEERS", ADDRESS);
    let engine = in_pod(&machine, start.clone().command(VLLM));
    let faults = machine.site.origin().server().faults();
    let _last_shard = faults.add(Machine::stall(SHARDS[1]));
    let sidecar = start_sidecar(&engine)?;
    machine.wait_for_blobs(3)?;
    let running = engine.spawn()?;
    running.wait_for("peer_exchange_started")?;

    // From here on, only the first pod can provide the first shard.
    let _first_shard = faults.add(Machine::stall(SHARDS[0]));
    let second = start.env("HF_HUB_CACHE", machine.home().join("second")).command(VLLM).spawn()?;
    second.log().wait_for("the first shard", TIMEOUT, |event| {
        event.line().contains("file_completed") && event.line().contains(SHARDS[0])
    })?;
    end(&machine, [sidecar, running, second])
}

#[test]
fn an_engine_with_peers_reads_the_files_of_the_sidecar_and_its_own_slow() -> anyhow::Result<()> {
    for option in ["--on-disk", "--in-memory"] {
        enter_network()?;
        let machine = Machine::with_hub(&[])?;
        let start = machine.run().env("OSSC_PEERS_KEY", KEY).env("OSSC_PEERS", ADDRESS);
        let engine = in_pod(&machine, start.command(VLLM));
        let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
        let sidecar = start_sidecar(&engine)?;
        machine.wait_for_blobs(3)?;

        let running = engine.arg(option).spawn()?;
        running.wait_for("peer_exchange_started")?;
        stall.remove();
        let ended = running.wait()?;
        sidecar.terminate()?;
        expect_model(&machine, &ended)?;
    }
    Ok(())
}
