//! Tests of prefetching in the learned read order. The agent learns the order in which a model is read. The next load
//! fetches the model in that order, and its reader hardly waits. A wrong order changes no byte.
//!
//! The reader reads the model in a fixed shuffled order, at half the rate of the link. It is paced by the bytes that
//! the server has sent rather than by a clock: it reads the next piece when two more pieces, or all of them, have been
//! sent. The agent's log has the time for which the reader was held.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{
    ALL_COMPLETE, AgentOutput, Build, FILES_VISIBLE, PROBES_ATTACHED, READER_RELEASED, TIMEOUT, exit,
};
use e2e::cluster::Cluster;
use e2e::content::Target;
use e2e::events::{Event, named};
use e2e::eventually::eventually;
use e2e::origin::{PREFIX, shards};
use e2e::scratch::{FileSystem, run};
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Object};
use serde_json::{Value, json};

use crate::MIB;

/// Rate limit of the server in bytes per second.
const RATE: u64 = 50_000_000;
/// Number of files, and size of each.
const FILES: u64 = 3;
const SIZE: u64 = 128 * MIB;
/// Size of one read.
const PIECE: u64 = 4 * MIB;
/// Seed of the order, which is the same in every load.
const SEED: u64 = 4;
/// Most reads of the second load that wait, in percent of those of the first one. Its first read always waits.
const MAX_HELD_PERCENT: usize = 20;
/// Bytes that a command reads. They are enough for a learned order, and are read long before the file is complete.
const READ_BY_COMMAND: u64 = SIZE / 4;
/// The agent has saved the order of this load.
const ORDER_LEARNED: &str = "order_learned";
/// The object beside the model that has learned orders.
const ORDER_OBJECT: &str = ".ossc-order.json";
/// The name of a command in learned orders, for loads without a PROGRAM.
const ALL_READERS: &str = "\"everybody\"";
/// The agent cannot use a learned order.
const ORDER_UNREADABLE: &str = "learned_order_unreadable";
/// The configuration disables the eBPF probes.
const PROBES_DISABLED: &str = "probes_disabled";
/// The whole order is known, and the agent has detached its eBPF probes.
const PROBES_DETACHED: &str = "probes_detached";

#[test]
fn learned_order_reduces_reader_waits_slow() -> anyhow::Result<()> {
    check_second_load_waits_less(|_| Ok(()))
}

#[test]
fn order_in_the_bucket_helps_a_node_that_has_learned_nothing_slow() -> anyhow::Result<()> {
    check_second_load_waits_less(|site| {
        let mut export = Command::new(Build::UnderTest.binary()?);
        export.args(["order", "export", "--state-dir"]).arg(site.state_dir()).arg(site.origin().path());
        // The other node learned it from a PROGRAM, and this one has none.
        let order = String::from_utf8(export.output()?.stdout)?;
        ensure!(order.contains(ALL_READERS), "{order}");
        let order = order.replace(ALL_READERS, "\"vllm\"");
        std::fs::remove_dir_all(site.state_dir().join("orders")).context("forget the learned order")?;
        site.origin().server().put(&format!("{PREFIX}{ORDER_OBJECT}"), Object::bytes(order));
        Ok(())
    })
}

#[test]
fn order_of_a_peer_is_taken_over() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config { rate: RATE, ..Config::default() }, shards(2, 16 * MIB + 5))?;
    let first = cluster.agent(0).spawn()?;
    first.wait_for(FILES_VISIBLE)?;
    cluster.verify_files(0)?;
    first.wait_for(ORDER_LEARNED)?;
    let second = cluster.agent(1).spawn()?;
    let shared = second.wait_for("shared_order_added")?;
    ensure!(shared.str_field("from") == "peer", "{}", shared.line());
    second.wait_for("learned_order_found")?;
    second.wait_for(ALL_COMPLETE)?;
    for agent in [first, second] {
        agent.terminate()?.expect_status(exit::OK)?;
    }
    cluster.verify_files(1)
}

/// Loads the model twice, with the same reader, and compares how often it had to wait. `between` runs between the loads.
fn check_second_load_waits_less(between: fn(&TestNode) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(usize::try_from(FILES)?, SIZE))?;
    let mut held = [0; 2];
    for (load, held) in (1..).zip(&mut held) {
        let waits = held_ms(&load_and_read(&site)?);
        *held = waits.len();
        let (reads, total) = (FILES * SIZE / PIECE, waits.iter().sum::<u64>());
        println!("load {load}: {held} of {reads} reads were held, {total} ms in total");
        if load == 1 {
            between(&site)?;
        }
    }
    let [first, second] = held;
    ensure!(first > 0, "the first reader did not wait, so this test proves nothing");
    ensure!(!site.model_dir().join(ORDER_OBJECT).exists(), "the learned order is not part of the model");
    ensure!(
        second * 100 <= first * MAX_HELD_PERCENT,
        "{second} reads of the second load waited, more than {MAX_HELD_PERCENT} % of the {first} of the first one"
    );
    Ok(())
}

#[test]
fn damaged_learned_order_changes_no_byte() -> anyhow::Result<()> {
    // The reader is as fast as the load, so that the gate sees its accesses.
    let site =
        TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(3, 16 * MIB + 5))?;
    let mut logs = Vec::new();
    let changes: [fn(&mut Vec<u8>); 4] = [|_| (), |text| text.truncate(100), |text| text.fill(b'['), |_| ()];
    for change in changes {
        for order in std::fs::read_dir(site.state_dir().join("orders")).into_iter().flatten() {
            let path = order?.path();
            let mut text = std::fs::read(&path)?;
            change(&mut text);
            std::fs::write(&path, text)?;
        }
        clear_model_dir(&site)?;
        let agent = site.agent().spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        site.verify_files()?;
        agent.wait_for(ALL_COMPLETE)?;
        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        logs.push(ended.log);
    }
    let learned: Vec<_> = logs.iter().map(|log| named(log, ORDER_LEARNED).count() > 0).collect();
    // Only at the start: the agent logs the same event when it replaces a damaged order at the end.
    let unreadable = |log: &Vec<Event>| {
        let mut start = log.iter().take_while(|event| event.name() != FILES_VISIBLE);
        start.any(|event| event.name() == ORDER_UNREADABLE)
    };
    let unreadable: Vec<_> = logs.iter().map(unreadable).collect();
    ensure!(
        learned == [true; 4] && unreadable == [false, true, true, false],
        "{learned:?} {unreadable:?} {logs:#?}"
    );
    Ok(())
}

#[test]
fn no_observe_disables_order_learning() -> anyhow::Result<()> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, 16 * MIB + 5))?;
    for observed in [true, false] {
        clear_model_dir(&site)?;
        let start = site.agent();
        let agent = if observed { start } else { start.arg("--no-observe") }.spawn()?;
        agent.wait_for(if observed { PROBES_ATTACHED } else { PROBES_DISABLED })?;
        // The files are read during the load, because then the gate sees the reader too.
        site.verify_files()?;
        agent.wait_for(ALL_COMPLETE)?;
        if observed {
            // The agent detaches the probes when every block was read. On a busy machine, they miss the first reads.
            eventually(|| {
                site.verify_files()?;
                let log = agent.log().snapshot();
                ensure!(named(&log, PROBES_DETACHED).count() > 0, "no {PROBES_DETACHED}");
                Ok(())
            })?;
        }
        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        let has = |name| named(&ended.log, name).count() > 0;
        ensure!(
            has(ORDER_LEARNED) == observed && has(PROBES_DISABLED) != observed,
            "{observed}: {}",
            ended.log_text()
        );
        std::fs::remove_dir_all(site.state_dir().join("orders")).ok();
    }
    Ok(())
}

#[test]
fn a_kernel_feature_that_many_probes_lack_is_one_warning() -> anyhow::Result<()> {
    // Without BTF no probe is tried, so tracefs comes first.
    for (feature, folders) in
        [("tracefs", &["/sys/kernel/tracing", "/sys/kernel/debug"][..]), ("BTF", &["/sys/kernel/btf"])]
    {
        let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
        // Only the processes of this test see these mounts.
        for folder in folders.iter().filter(|folder| Path::new(folder).is_dir()) {
            run(Command::new("mount").args(["-t", "tmpfs", "none", folder]))?;
        }
        let agent = site.agent().spawn()?;
        agent.wait_for(PROBES_ATTACHED)?;
        agent.wait_for(ALL_COMPLETE)?;
        let ended = agent.terminate()?;
        let missing: Vec<_> =
            named(&ended.log, "probe_feature_missing").map(|it| it.str_field("what")).collect();
        ensure!(missing == [feature], "{}", ended.log_text());
        site.verify_files()?;
    }
    Ok(())
}

#[test]
fn learned_order_is_that_of_the_command_and_its_children() -> anyhow::Result<()> {
    // The gate sees no reads of a complete file, and the probes may be late on a busy machine.
    let config = Config { rate: RATE / 2, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(1, SIZE))?;
    let targets = site.targets();
    let script = format!(
        "head -c {READ_BY_COMMAND} {} >/dev/null; echo ready; exec sleep 1000",
        targets[0].path().display()
    );
    let mut agent = site.agent().command(["sh", "-c", &script]).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    // The agent must not learn from the reads of another process, although the gate sees them too.
    let mut piece = vec![0; usize::try_from(PIECE)?];
    File::open(targets[0].path())?.read_exact_at(&mut piece, SIZE / 2)?;
    agent.output().wait_for("ready", TIMEOUT, |line| line.line() == "ready")?;
    agent.process().signal(Signal::SIGTERM)?;
    agent.wait()?.expect_status(128 + Signal::SIGTERM as i32)?;

    let mut show = Command::new(Build::UnderTest.binary()?);
    // The command's released name.
    show.args(["order", "show", "--json", "--state-dir"]).arg(site.state_dir()).arg(site.origin().path());
    let shown: Value = serde_json::from_slice(&show.output()?.stdout).context("the JSON of order show")?;
    let learned = &shown["models"][0]["commands"];
    let order = json!([{ "key": site.origin().files()[0].key(), "start": 0, "end": READ_BY_COMMAND }]);
    ensure!(learned.as_array().is_some_and(|commands| commands.len() == 1), "one command: {shown:#}");
    ensure!(learned[0]["command"] == "sh -c" && learned[0]["order"] == order, "{shown:#}");
    Ok(())
}

/// Loads the model into an empty directory while a reader reads it in the shuffled order.
fn load_and_read(site: &TestNode) -> anyhow::Result<AgentOutput> {
    clear_model_dir(site)?;
    site.origin().server().log().clear();
    // Few connections, so that the pieces in flight at the start are a small part of the model.
    let start =
        site.agent().option("--log-level", "debug").option("--threads", "2").option("--connections", "2");
    let agent = start.spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    read_shuffled(site)?;
    agent.wait_for(ALL_COMPLETE)?;
    // Every block was read, so there is nothing left to learn.
    agent.wait_for(PROBES_DETACHED)?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    Ok(ended)
}

fn clear_model_dir(site: &TestNode) -> anyhow::Result<()> {
    std::fs::remove_dir_all(site.model_dir()).context("remove the model directory")?;
    std::fs::create_dir(site.model_dir()).context("make the model directory")
}

fn read_shuffled(site: &TestNode) -> anyhow::Result<()> {
    let open = |target: Target| Ok((File::open(target.path()).context("open the model")?, target));
    let files = site.targets().into_iter().map(open).collect::<anyhow::Result<Vec<_>>>()?;
    let pieces = files.iter().flat_map(|file| (0..SIZE / PIECE).map(move |piece| (file, piece * PIECE)));
    let mut pieces: Vec<_> = pieces.collect();
    fastrand::Rng::with_seed(SEED).shuffle(&mut pieces);
    let mut bytes = vec![0; usize::try_from(PIECE)?];
    for ((file, target), offset) in pieces {
        file.read_exact_at(&mut bytes, offset)?;
        let next = (site.origin().bytes_sent() + 2 * PIECE).min(site.origin().size());
        target.check(offset, &bytes)?;
        site.origin().wait_sent(next, TIMEOUT)?;
    }
    Ok(())
}

/// The wait of each held read in milliseconds.
fn held_ms(ended: &AgentOutput) -> Vec<u64> {
    named(&ended.log, READER_RELEASED).filter_map(|event| event.field("wait_ms")?.as_u64()).collect()
}
