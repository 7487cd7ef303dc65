//! Tests of one engine on several nodes, and of a pod without the driver.
//!
//! Each test has a network namespace of its own, so the default port of peers is free there.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, Build, TIMEOUT, exit};
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::memory_cgroup::MemoryCgroup;
use e2e::origin::{PREFIX, from_store, shards};
use e2e::process::{kill_together, wait_for_exiting};
use e2e::scratch::{run, unmount};
use e2e::{page_cache, user};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::Pid;
use oss_server::{Config, Dialect, Object};

use super::machine::{Machine, WAY_CHOSEN, expect_way, wait_for_line};
use super::preload::wait_for_readers;
use super::{VLLM, in_memory};
use crate::MIB;

pub(super) const KEY: &str = "a key of more than 16 bytes";
pub(super) const ADDRESS: &str = "10.9.0.1";
pub(super) const SHARD_BYTES: u64 = 4 * MIB;
/// Prints the checksum of its weights and whether it has the key, and stays.
const ENGINE: &str = r#"#!/bin/sh
echo "started $OSSC_PEERS_KEY$VLLM_ENGINE_READY_TIMEOUT_S"
echo "read $(cat "$2"/*.bin | md5sum)"
exec sleep 600
"#;

pub(super) fn enter_network() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    let script = format!(
        "ip link set lo up; ip link add name one type veth peer name two; ip addr add {ADDRESS}/24 dev one; ip link set one up; ip link set two up"
    );
    run(Command::new("sh").args(["-ec", &script]))
}

pub(super) fn machine() -> anyhow::Result<Machine> {
    machine_with(SHARD_BYTES)
}

fn machine_with(shard_bytes: u64) -> anyhow::Result<Machine> {
    enter_network()?;
    let machine = from_store(Dialect::S3, || Machine::new(Config::default(), shards(2, shard_bytes)))?;
    machine.install("vllm", ENGINE)?;
    Ok(machine)
}

fn cache(machine: &Machine, node: u8) -> PathBuf {
    machine.home().join(format!("node-{node}"))
}

/// The command of a node, which has only the key and its own cache.
pub(super) fn node(machine: &Machine, node: u8) -> AgentCommand {
    let start = machine.run().env_remove("OSSC_FROM").arg("--no-warm").arg("--log-level=debug");
    let (url, rank) = (machine.site.origin().path(), node.to_string());
    let words = ["vllm", "serve", &url, "--nnodes", "4", "--node-rank", &rank, "--master-addr", ADDRESS];
    start.env("OSSC_CACHE_DIR", cache(machine, node)).env("OSSC_PEERS_KEY", KEY).command(words)
}

/// The line with the checksum.
pub(super) fn read_by(running: &Agent) -> anyhow::Result<String> {
    Ok(running
        .output()
        .wait_for("the checksum", TIMEOUT, |line| line.line().starts_with("read "))?
        .line()
        .to_owned())
}

pub(super) fn wait_for_seeder(running: &Agent, is_after_load: bool) -> anyhow::Result<()> {
    eventually(|| {
        let log = running.log().snapshot();
        let count = named(&log, "peer_exchange_started").count();
        ensure!(count > usize::from(is_after_load), "no seeder:\n{}", e2e::events::text(&log));
        Ok(())
    })
}

/// Runs a node until it has its model. Returns it, and the bytes that the store has sent meanwhile.
pub(super) fn start_and_read(machine: &Machine, start: &AgentCommand) -> anyhow::Result<(Agent, u64)> {
    let before = machine.site.origin().bytes_sent();
    let running = start.spawn()?;
    read_by(&running)?;
    Ok((running, machine.site.origin().bytes_sent() - before))
}

pub(super) fn end(machine: &Machine, nodes: impl IntoIterator<Item = Agent>) -> anyhow::Result<()> {
    for node in nodes {
        let ended = node.terminate()?;
        ensure!(!ended.output.contains(KEY) && !ended.log_text().contains(KEY), "the key has leaked");
    }
    machine.wait_until_idle()
}

/// The processes that may listen for peers.
pub(super) fn listeners(machine: &Machine) -> anyhow::Result<Vec<Pid>> {
    machine.processes("loader")
}

/// Ends a node, and waits until only the listeners of `others` are left. The node's own ones outlive its program, and
/// would take the usual port if it became free.
pub(super) fn leave(machine: &Machine, node: Agent, others: &[Pid]) -> anyhow::Result<()> {
    let ended = node.terminate()?;
    ensure!(!ended.output.contains(KEY) && !ended.log_text().contains(KEY), "the key has leaked");

    eventually(|| {
        let left = listeners(machine)?;
        ensure!(left.iter().all(|pid| others.contains(pid)), "listeners are left: {left:?}");
        Ok(())
    })?;
    wait_for_exiting()
}

#[test]
fn engines_start_at_once_and_find_each_other_by_the_first_node() -> anyhow::Result<()> {
    let machine = machine()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let nodes =
        [2, 1, 0].map(|number| node(&machine, number).spawn()).into_iter().collect::<Result<Vec<_>, _>>()?;
    for running in &nodes {
        expect_way(running, "preload")?;
        wait_for_line(running, "started")?;
        let has_both = || (named(&running.log().snapshot(), "peer_discovered").count() >= 2).then_some(());
        eventually(|| has_both().context("a node is unknown"))?;
        let listening = running.wait_for("peer_exchange_started")?;
        ensure!(listening.str_field("address").starts_with(ADDRESS), "{}", listening.line());
    }
    stall.remove();
    let sums = nodes.iter().map(read_by).collect::<Result<Vec<_>, _>>()?;
    ensure!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
    for running in &nodes {
        let stats = running.wait_for("peer_stats_reported")?;
        ensure!(!stats.line().contains(r#""peers":0,"#), "no byte is from a peer: {}", stats.line());
    }
    end(&machine, nodes)
}

#[test]
fn a_late_node_reads_from_running_ones_also_after_a_start_on_a_complete_model() -> anyhow::Result<()> {
    let machine = machine()?;
    let (first, sent) = start_and_read(&machine, &node(&machine, 0))?;
    ensure!(sent >= 2 * SHARD_BYTES, "{sent}");
    wait_for_seeder(&first, true)?;
    let (second, sent) = start_and_read(&machine, &node(&machine, 1))?;
    let sum = read_by(&first)?;
    ensure!(sent <= 2 * SHARD_BYTES / 20 && read_by(&second)? == sum, "the store has sent {sent} bytes");
    end(&machine, [first, second])?;

    let (first, _) = start_and_read(&machine, &node(&machine, 0).arg("--offline"))?;
    wait_for_seeder(&first, false)?;
    // The seeder has no lock.
    let (replica, _) = start_and_read(&machine, &node(&machine, 0))?;
    wait_for_seeder(&replica, false)?;
    let (third, sent) = start_and_read(&machine, &node(&machine, 2).arg("--in-memory"))?;
    ensure!(sent <= 2 * SHARD_BYTES / 20 && read_by(&third)? == sum, "the store has sent {sent} bytes");
    end(&machine, [first, replica, third])
}

#[test]
fn a_node_with_another_key_or_version_gets_no_byte_and_a_changed_file_gives_no_wrong_one()
-> anyhow::Result<()> {
    let machine = machine()?;
    let (first, _) = start_and_read(&machine, &node(&machine, 0))?;
    wait_for_seeder(&first, true)?;
    let (stranger, sent) =
        start_and_read(&machine, &node(&machine, 1).env("OSSC_PEERS_KEY", "another key of 16 bytes"))?;
    ensure!(sent >= 2 * SHARD_BYTES, "{sent}");
    stranger.terminate()?.expect_event("refused_by_peer", &[])?;

    let script = r#"for file in "$0"/*/*/*.bin; do chmod u+w "$file"; dd if=/dev/zero of="$file" bs=1M count=4 conv=notrunc status=none; done"#;
    run(Command::new("sh").args(["-ec", script]).arg(cache(&machine, 0)))?;
    let (careful, _) = start_and_read(&machine, &node(&machine, 2))?;
    ensure!(read_by(&careful)? == read_by(&first)?, "the node has read wrong bytes");
    wait_for_seeder(&careful, true)?;

    for number in 1..=2 {
        let key = format!("{PREFIX}model-0000{number}-of-00002.bin");
        machine.site.origin().server().put(&key, Object::synthetic(number, SHARD_BYTES));
    }
    let (newer, sent) = start_and_read(&machine, &node(&machine, 3))?;
    ensure!(sent >= 2 * SHARD_BYTES && read_by(&newer)? != read_by(&first)?, "{sent}");
    end(&machine, [first, careful, newer])
}

#[test]
fn a_job_finds_its_first_node_while_another_job_has_the_port_and_after_that() -> anyhow::Result<()> {
    let machine = machine()?;
    let (stranger, _) =
        start_and_read(&machine, &node(&machine, 9).env("OSSC_PEERS_KEY", "another key of 16 bytes"))?;
    wait_for_seeder(&stranger, true)?;
    let (first, _) = start_and_read(&machine, &node(&machine, 0))?;
    wait_for_seeder(&first, true)?;
    let check = |number| {
        let mut doctor = Command::new(Build::UnderTest.binary()?);
        doctor.arg("doctor").env_clear().envs([("OSSC_PEERS", ADDRESS), ("OSSC_PEERS_KEY", KEY)]);
        let report = String::from_utf8(doctor.output()?.stdout)?;
        ensure!(report.contains("answers in"), "{report}");
        let (late, sent) = start_and_read(&machine, &node(&machine, number))?;
        ensure!(sent <= 2 * SHARD_BYTES / 20, "the store has sent {sent} bytes to node {number}");
        ensure!(read_by(&late)? == read_by(&first)?, "node {number} has read other bytes");
        wait_for_seeder(&late, true).map(|()| late)
    };
    let others = listeners(&machine)?;
    leave(&machine, check(1)?, &others)?;
    stranger.terminate()?;
    eventually(|| std::net::TcpStream::connect((ADDRESS, 7600)).err().context("the port is open").map(drop))?;
    let third = check(2)?;
    end(&machine, [first, third])
}

#[test]
fn a_restarted_node_returns_to_the_usual_port_when_its_predecessor_has_ended() -> anyhow::Result<()> {
    let machine = machine()?;
    let usual = format!("{ADDRESS}:7600");
    let (old, _) = start_and_read(&machine, &node(&machine, 0))?;
    wait_for_seeder(&old, true)?;

    // The new node loads another version, so it stays in its load.
    let key = format!("{PREFIX}model-00002-of-00002.bin");
    machine.site.origin().server().put(&key, Object::synthetic(7, SHARD_BYTES));
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let new = node(&machine, 1).spawn()?;
    let started = new.wait_for("peer_exchange_started")?;
    ensure!(started.str_field("address") != usual, "{}", started.line());

    // This node's only seed is the new node's alternate port, so it hears of the usual one only from the new node.
    let seed = started.str_field("address");
    let other = node(&machine, 2).env("OSSC_PEERS", seed).option("--peers-listen", format!("{ADDRESS}:7700"));
    let other = other.spawn()?;
    other.wait_for("peer_discovered")?;

    old.terminate()?;
    new.wait_for("peer_port_reclaimed")?;
    other.log().wait_for("the new node at the usual port", TIMEOUT, |event| {
        let line = event.line();
        line.contains("peer_discovered") && line.contains(&usual) && line.contains(started.str_field("node"))
    })?;

    stall.remove();
    ensure!(read_by(&new)? == read_by(&other)?, "the nodes have read different bytes");
    end(&machine, [new, other])
}

#[test]
fn a_node_with_one_new_shard_takes_the_other_from_three_old_nodes() -> anyhow::Result<()> {
    let machine = machine_with(16 * MIB)?;
    let mut nodes = Vec::new();
    for number in 0..3 {
        // The first node may know itself by another address than the others do.
        let start = node(&machine, number).env("OSSC_PEERS", if number == 0 { "127.0.0.1" } else { ADDRESS });
        nodes.push(start_and_read(&machine, &start)?.0);
        wait_for_seeder(&nodes[usize::from(number)], true)?;
    }
    let key = format!("{PREFIX}model-00002-of-00002.bin");
    machine.site.origin().server().put(&key, Object::synthetic(7, 16 * MIB));
    let (newer, sent) = start_and_read(&machine, &node(&machine, 3))?;
    let stats = newer.wait_for("peer_stats_reported")?;
    ensure!(stats.line().contains(r#""fallback":0,"#) && sent < 32 * MIB, "{sent}: {}", stats.line());
    end(&machine, nodes.into_iter().chain([newer]))
}

#[test]
fn a_model_without_room_on_the_disk_is_served_from_memory() -> anyhow::Result<()> {
    let machine = machine()?;
    in_memory::fill_disk(&machine)?;
    let (first, _) = start_and_read(&machine, &node(&machine, 0))?;
    first.wait_for("memory_load_completed")?;
    let (second, sent) = start_and_read(&machine, &node(&machine, 1))?;
    ensure!(
        sent <= 2 * SHARD_BYTES / 20 && read_by(&second)? == read_by(&first)?,
        "the store has sent {sent} bytes"
    );
    end(&machine, [first, second])
}

#[test]
fn serving_a_late_node_leaves_the_page_cache_to_the_engine_slow() -> anyhow::Result<()> {
    // 44 blocks, of which 32 may stay.
    let machine = machine_with(44 * MIB)?;
    let (first, _) = start_and_read(&machine, &node(&machine, 0).arg("--fsync"))?;
    wait_for_seeder(&first, true)?;
    let found = Command::new("find").arg(cache(&machine, 0)).args(["-name", "*.bin"]).output()?;
    let files: Vec<_> = String::from_utf8(found.stdout)?.lines().map(PathBuf::from).collect();
    ensure!(files.len() == 2, "{files:?}");
    files.iter().try_for_each(|file| page_cache::drop_cache(file))?;
    let (second, sent) = start_and_read(&machine, &node(&machine, 1))?;
    let cached: u64 = files.iter().map(|file| page_cache::cached_bytes(file)).sum::<anyhow::Result<_>>()?;
    ensure!(
        sent <= 4 * MIB && cached <= 72 * MIB,
        "{sent} bytes are from the store, and {cached} are cached"
    );
    end(&machine, [first, second])
}

#[test]
fn nodes_share_the_cache_of_a_hub_that_ossc_or_the_client_has_filled_slow() -> anyhow::Result<()> {
    enter_network()?;
    let machine = Machine::with_hub(&[])?;
    let engine = machine.site.scratch_dir().join("engine");
    fs::rename(machine.site.scratch_dir().join("vllm"), &engine)?;
    let engine = engine.to_str().context("path")?;
    machine.install(
        "vllm",
        &format!("#!/bin/sh\necho \"read $({engine} \"$@\" | md5sum)\"\nexec sleep 600\n"),
    )?;
    let node = |number| {
        let start = machine
            .run()
            .arg("--log-level=debug")
            .env("OSSC_PEERS_KEY", KEY)
            .env("LWS_LEADER_ADDRESS", ADDRESS);
        start
            .command(VLLM)
            .env("HF_HUB_CACHE", if number == 0 { machine.cache() } else { cache(&machine, number) })
    };
    ensure!(machine.alone(&[engine, VLLM[1], VLLM[2]])?.status.success(), "the client has failed");
    let (mut serving, _) = start_and_read(&machine, &node(0))?;
    wait_for_seeder(&serving, false)?;
    for number in 1..=2 {
        super::partial_files::idle_log(&machine)?.clear();
        let (late, _) = start_and_read(&machine, &node(number))?;
        let sent = machine.sent_weights(&[true, false]);
        ensure!(
            sent.is_empty() && read_by(&late)? == read_by(&serving)?,
            "the hub has sent {sent:?} to node {number}"
        );
        serving.terminate()?;
        late.terminate()?;
        machine.wait_until_idle()?;
        serving = node(number).spawn()?;
        wait_for_seeder(&serving, false)?;
    }
    end(&machine, [serving])
}

#[test]
fn without_a_key_no_port_is_open_and_one_line_says_what_a_key_gains() -> anyhow::Result<()> {
    let machine = machine()?;
    let url = machine.site.origin().path();
    let start = node(&machine, 0).env_remove("OSSC_PEERS_KEY");
    let (running, _) =
        start_and_read(&machine, &start.command(["vllm", "serve", &url, "-dp", "2", "-dpa", ADDRESS]))?;
    wait_for_line(&running, "started 86400")?;
    ensure!(std::net::TcpStream::connect((ADDRESS, 7600)).is_err(), "the port is open");
    let ended = running.terminate()?;
    ensure!(ended.log_text().matches("OSSC_PEERS_KEY").count() == 1, "{}", ended.log_text());
    machine.wait_until_idle()
}

#[test]
fn an_agent_needs_only_the_key_and_keeps_it_from_the_engine() -> anyhow::Result<()> {
    let machine = machine()?;
    let start = node(&machine, 0).arg("--sudo").wrapped_by(["env"]);
    let (first, _) = start_and_read(&machine, &start)?;
    expect_way(&first, "gate")?;
    let (second, sent) = start_and_read(&machine, &node(&machine, 1))?;
    ensure!(sent <= 2 * SHARD_BYTES / 20, "the store has sent {sent} bytes");
    end(&machine, [first, second])
}

#[test]
fn the_workers_of_ray_wait_for_files_after_ray_start_has_ended() -> anyhow::Result<()> {
    let machine = machine()?;
    // As Ray does, it leaves a raylet without its own descriptors, and exits when that runs. /proc shows no environment
    // of a process that is inside execve(2).
    let ray = r#"#!/bin/bash
for fd in {3..20}; do eval "exec $fd>&-"; done
raylet &
until test -e ~/started; do sleep 0.02; done"#;
    let raylet = r#"#!/bin/sh
touch ~/started
echo "read $(cat "$MODEL_DIR"/*.bin | md5sum)"; until test -e ~/end; do sleep 0.02; done"#;
    machine.install("raylet", raylet)?;
    machine.install("ray", ray)?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let start = machine.run().arg("--no-warm").arg("--log-level=debug");
    let mut ray = start.clone().command(["ray", "start", "--head"]).spawn()?;
    expect_way(&ray, "preload")?;
    ensure!(ray.process().wait(TIMEOUT)?.success(), "ray has failed");
    wait_for_readers(&ray, 1)?;
    let folder = machine.site.model_dir();
    let engine = start.command(["vllm", "serve", folder.to_str().context("path")?, "-dpb", "ray"]).spawn()?;
    wait_for_line(&engine, "started")?;
    stall.remove();
    ensure!(read_by(&ray)? == read_by(&engine)?, "the worker has read other bytes");
    fs::write(machine.home().join("end"), "")?;
    end(&machine, [engine])?;
    machine.site.verify_files()
}

#[test]
fn a_copy_of_the_program_starts_an_engine_early_without_a_home_and_takes_the_key_of_a_secret()
-> anyhow::Result<()> {
    let machine = machine()?;
    let (folder, secret) = (machine.home().join("ossc"), machine.site.disk().path().join("key"));
    run(Command::new(Build::UnderTest.binary()?).args(["supervise", "install"]).arg(&folder))?;
    run(user::command(folder.join("ossc-agent")).arg("--version"))?;
    fs::write(&secret, format!("{KEY}\n"))?;
    chown(&secret, Some(0), Some(user::ID))?;
    fs::set_permissions(&secret, Permissions::from_mode(0o440))?;
    let (first, _) = start_and_read(&machine, &node(&machine, 0))?;
    wait_for_seeder(&first, true)?;
    let pod = node(&machine, 1).env_remove("OSSC_PEERS_KEY").env("OSSC_PEERS_PSK_FILE", &secret);
    let (mut pod, sent) = start_and_read(&machine, &pod.env("HOME", "/").env("TMPDIR", machine.home()))?;
    expect_way(&pod, "preload")?;
    ensure!(sent <= 2 * SHARD_BYTES / 20, "the store has sent {sent} bytes");
    wait_for_seeder(&pod, true)?;
    kill_together(&[pod.process().pid()?])?;
    end(&machine, [first])?;
    // Its seeder has another HOME than the processes that the machine knows.
    eventually(|| {
        let listeners = Command::new("ss").arg("-Hltnp").output()?;
        ensure!(!String::from_utf8(listeners.stdout)?.contains("ossc-agent"), "a seeder is left");
        Ok(())
    })?;
    e2e::process::wait_for_exiting()
}

#[test]
fn a_folder_in_memory_beyond_the_limit_of_the_container_is_refused_before_the_load() -> anyhow::Result<()> {
    let machine = Machine::new(Config::default(), shards(2, 100 * MIB))?;
    let (folder, cgroup) = (machine.site.model_dir(), MemoryCgroup::with_limit(100 * MIB)?);
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=1G,mode=1777", "tmpfs"]).arg(&folder))?;
    let limited = machine.run().wrapped_by(cgroup.wrapper().iter().map(String::as_str).chain(user::SETPRIV));
    let results =
        ["on", "off"].map(|mode| limited.clone().option("--ld-preload", mode).command(["true"]).run());
    let idle = machine.wait_until_idle();
    unmount(&folder).and(idle)?;
    for ended in results {
        let ended = ended?;
        ended.expect_status(exit::LOCAL)?;
        ensure!(ended.log_text().contains("limit of this container"), "{}", ended.log_text());
        ensure!(
            !named(&ended.log, WAY_CHOSEN).any(|line| line.str_field("way") == "preload"),
            "the program has started"
        );
    }
    ensure!(machine.site.origin().bytes_sent() == 0, "the load has begun");
    Ok(())
}
