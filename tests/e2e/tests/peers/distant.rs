//! Tests of nodes that share the blocks of a distant store.
//!
//! They count requests and bytes in the server's log, and measure no time.

use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::origin::shards;
use e2e::reader::Outcome;
use e2e::scratch::Scratch;
use oss_server::{Config, Distance, Entry, Operation};

use crate::{MIB, reader_command};

/// Two nodes, and a store that answers after 30 ms and sends 200 kB/s over each connection.
fn cluster(model_bytes: u64) -> anyhow::Result<Cluster> {
    let distance = Distance::of(Duration::from_millis(30));
    Cluster::new(
        2,
        Config { distance, connection_rate: 200_000, ..Config::default() },
        shards(1, model_bytes),
    )
}

/// Starts the agents, and waits until they know each other.
fn start(cluster: &Cluster, block_size: &str) -> anyhow::Result<Vec<Agent>> {
    let start =
        |node| cluster.agent(node).option("--block-size", block_size).option("--threads", "2").spawn();
    let agents: Vec<Agent> = cluster.nodes().map(start).collect::<anyhow::Result<_>>()?;
    for agent in &agents {
        agent.wait_for("peer_discovered")?;
        agent.wait_for(FILES_VISIBLE)?;
    }
    Ok(agents)
}

#[test]
fn nodes_open_more_connections_while_each_brings_throughput() -> anyhow::Result<()> {
    let cluster = cluster(1024 * MIB)?;
    let agents = start(&cluster, "256K")?;
    let (shared_since, log) = (Instant::now(), cluster.origin().server().log());
    let is_running = |entry: &Entry| {
        entry.operation == Operation::Get && entry.started > shared_since && entry.ended.is_none()
    };
    // The cluster begins with 32 at most.
    let has_grown =
        log.wait(TIMEOUT, |entries| entries.iter().filter(|entry| is_running(entry)).count() >= 48);
    ensure!(has_grown, "only {} requests at a time", log.count(is_running));
    cluster.origin().server().set_connection_rate(0);
    agents.into_iter().try_for_each(|agent| agent.interrupt()?.expect_status(exit::OK))
}

#[test]
fn a_page_arrives_before_its_block_whichever_node_owns_that() -> anyhow::Result<()> {
    // A block takes 80 s.
    let (cluster, scratch) = (cluster(96 * MIB)?, Scratch::directory()?);
    let agents = start(&cluster, "16M")?;
    cluster.origin().wait_sent(MIB, TIMEOUT)?;
    let offsets = [15 * MIB, 90 * MIB + 12_345];
    for (node, offset) in cluster.nodes().flat_map(|node| offsets.map(|offset| (node, offset))) {
        let reading = reader_command("pread", scratch.path()).range(offset, 4096).ops(1);
        let outcome = reading.run(&cluster.origin().targets(&cluster.model_dir(node)), TIMEOUT)?;
        ensure!(outcome == Outcome::Correct, "node {node}: {outcome:?}");
    }
    let most = cluster.origin().server().log().select(|_| true).iter().map(|entry| entry.sent).max();
    ensure!(most < Some(8 * MIB), "a request has got {most:?} bytes before the readers had their pages");
    // The blocks arrive around these pages, half of them from the peer.
    cluster.origin().server().set_connection_rate(0);
    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
    }
    agents.into_iter().try_for_each(|agent| agent.terminate()?.expect_status(exit::OK))?;
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))
}

#[test]
fn a_node_does_not_wait_for_a_peer_that_gets_nothing_from_the_store_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config { rate: 20_000_000, ..Config::default() }, shards(2, 32 * MIB))?;
    let agent = |node| cluster.agent(node).option("--block-size", "256K");
    // It answers its peer as a healthy node does, and would need hours for its half.
    let straggler = agent(1).option("--origin-max-rate", "1K").spawn()?;
    straggler.wait_for(FILES_VISIBLE)?;
    let healthy = agent(0).spawn()?;
    healthy.wait_for("peer_straggles")?;
    healthy.wait_for(ALL_COMPLETE)?;
    // It gives up its own reads, and takes their blocks from its peer.
    straggler.wait_for(ALL_COMPLETE)?;
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))?;
    [straggler, healthy].into_iter().try_for_each(|agent| agent.interrupt()?.expect_status(exit::OK))
}

#[test]
fn a_node_does_not_wait_for_a_peer_that_sends_slowly_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config { rate: 20_000_000, ..Config::default() }, shards(2, 64 * MIB))?;
    let agent = |node| cluster.agent(node).option("--block-size", "128K");
    // Each of its blocks arrives in time, but its half would take more than four minutes.
    let slow = agent(1).option("--peers-serve-rate", "250K").spawn()?;
    slow.wait_for(FILES_VISIBLE)?;
    let healthy = agent(0).spawn()?;
    healthy.wait_for(ALL_COMPLETE)?;
    cluster.verify_files(0)?;
    [slow, healthy].into_iter().try_for_each(|agent| agent.interrupt()?.expect_status(exit::OK))
}

#[test]
fn a_peer_that_sends_slowly_leaves_the_store_to_the_others_slow() -> anyhow::Result<()> {
    const MODEL_BYTES: u64 = 256 * MIB;
    let cluster = Cluster::new(2, Config { rate: 4_000_000, ..Config::default() }, shards(1, MODEL_BYTES))?;
    let agent = |node| cluster.agent(node).option("--block-size", "256K");
    let slow = agent(1).option("--peers-serve-rate", "50K").spawn()?;
    slow.wait_for(FILES_VISIBLE)?;
    let healthy = agent(0).spawn()?;
    slow.wait_for("node_sends_slowly")?;
    cluster.origin().server().set_rate(0);
    healthy.wait_for(ALL_COMPLETE)?;
    slow.wait_for(ALL_COMPLETE)?;
    // If it went on with its half, both nodes would read that.
    let sent: u64 = cluster.origin().server().log().select(|_| true).iter().map(|entry| entry.sent).sum();
    ensure!(sent < MODEL_BYTES * 5 / 4, "the store has sent {sent} bytes");
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))?;
    [slow, healthy].into_iter().try_for_each(|agent| agent.interrupt()?.expect_status(exit::OK))
}

#[test]
fn nodes_open_few_connections_for_few_reads() -> anyhow::Result<()> {
    let cluster = cluster(MIB / 2)?;
    let agents = start(&cluster, "128K")?;
    agents.iter().try_for_each(|agent| agent.wait_for(ALL_COMPLETE).map(drop))?;
    // One node alone opens 32 while it waits for the listing.
    let connections = cluster.origin().server().log().connections();
    ensure!(connections < 32, "{connections} connections for four blocks");
    agents.into_iter().try_for_each(|agent| agent.interrupt()?.expect_status(exit::OK))
}
