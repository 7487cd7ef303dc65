//! Tests of `--origin-max-rate`, the rate limit that all nodes share. Together the nodes read from OSS no faster than
//! the limit, however fast each of them could read.
//!
//! `--bandwidth-limit` does the same for one node. The tests only assert that bytes do not arrive sooner than the limit allows, so a slow machine does not affect them.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, Build, exit};
use e2e::cluster::Cluster;
use e2e::origin::shards;
use oss_server::{Config, Operation};

use crate::MIB;

/// Rate limit of all nodes together in bytes per second.
const RATE: u64 = 8 * MIB;
const NODES: u8 = 3;
const CONNECTIONS: u64 = 2;
/// Bytes that a connection reserves at a time.
const PIECE: u64 = MIB / 2;
/// Time in which the nodes find each other before the load starts.
const HEAD_START: Duration = Duration::from_secs(4);

#[test]
pub(crate) fn origin_rate_limit_holds_for_one_node_slow() -> anyhow::Result<()> {
    check_rate_limit(1, "--origin-max-rate")
}

#[test]
fn bandwidth_limit_holds_for_one_node_slow() -> anyhow::Result<()> {
    check_rate_limit(1, "--bandwidth-limit")
}

#[test]
fn origin_rate_limit_is_shared_by_several_nodes_slow() -> anyhow::Result<()> {
    check_rate_limit(NODES, "--origin-max-rate")
}

fn check_rate_limit(nodes: u8, option: &str) -> anyhow::Result<()> {
    let cluster = Cluster::new(nodes, Config::default(), shards(2, 12 * MIB + 3))?;
    let begin = (SystemTime::now() + HEAD_START).duration_since(UNIX_EPOCH)?.as_millis();
    let start = |node| {
        let start = cluster.agent(node).build(Build::Debug);
        let start = start.env("OSSC_TEST_PEERS_START", begin.to_string());
        let start = start.option(option, RATE.to_string()).option("--threads", "1");
        start.option("--connections", CONNECTIONS.to_string()).spawn()
    };
    let agents: Vec<Agent> = cluster.nodes().map(start).collect::<anyhow::Result<_>>()?;
    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
    }
    let end = Instant::now();
    let gets = cluster.origin().server().log().select(|entry| entry.operation == Operation::Get);
    let first = gets.iter().map(|get| get.started).min().context("no object was read")?;
    let (sent, took) = (cluster.origin().bytes_sent(), end - first);
    // Each connection may exceed the limit by one piece, and all together by the bytes of 1/20 s.
    let at_once = u64::from(nodes) * (CONNECTIONS * PIECE + RATE / 20);
    let most = RATE * u64::try_from(took.as_millis())? / 1000 + at_once;
    ensure!(sent >= cluster.origin().size(), "{sent} bytes of {} sent", cluster.origin().size());
    ensure!(sent <= most, "{nodes} nodes read {sent} bytes in {took:?}, more than {most}");
    for agent in agents {
        agent.terminate()?.expect_status(exit::OK)?;
    }
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))
}
