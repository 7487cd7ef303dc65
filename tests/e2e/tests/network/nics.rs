//! Tests of loads over several NICs. Each NIC carries as much as it can, and a NIC that fails in the middle of a load
//! costs time but no bytes.
//!
//! The links are veth pairs with a shaped rate. The server's log tells how many bytes each link carried, and no test
//! depends on timing.

use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, REQUEST_STALLED, TIMEOUT, exit};
use e2e::events::named;
use e2e::origin::shards;
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};
use test_network::SERVER;
use test_network::links::{Links, address};

use crate::MIB;

/// Size of each of the two files.
const SHARD: u64 = 64 * MIB;
/// The agent stops using a NIC.
const NIC_FAILED: &str = "nic_failed";
/// The agent uses a NIC again.
const NIC_RECOVERED: &str = "nic_recovered";

/// Runs a test in a new thread, which may enter another network namespace.
pub(crate) fn run_in_own_thread(test: impl FnOnce() -> anyhow::Result<()> + Send) -> anyhow::Result<()> {
    std::thread::scope(|scope| scope.spawn(test).join()).map_err(|_| anyhow::anyhow!("the test panicked"))?
}

/// A node whose server is at the other end of the links, with two files of `shard` bytes.
pub(crate) fn site(links: &Links, shard: u64) -> anyhow::Result<TestNode> {
    links.on_server(move || {
        let listen = format!("{SERVER}:0").parse().context("the server's address")?;
        TestNode::on_disk(Scratch::directory()?, Config { listen, ..Config::default() }, shards(2, shard))
    })?
}

/// Bytes of objects that the server has sent over a link.
pub(crate) fn bytes_over_link(site: &TestNode, link: usize) -> u64 {
    let own = address(link);
    let through = |peer: std::net::SocketAddr| peer.ip().to_string() == own;
    site.origin().server().log().bytes_sent(|entry| entry.operation == Operation::Get && through(entry.peer))
}

/// Waits until the load is complete, and verifies every byte. Returns the agent's log.
fn complete(site: &TestNode, agent: Agent) -> anyhow::Result<String> {
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    Ok(ended.log_text())
}

#[test]
fn equal_nics_carry_equal_shares_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let links = Links::new(&[200, 200])?;
        let site = site(&links, SHARD)?;
        let agent = site.agent().env("HTTP_SOURCE_IP", links.addresses());
        let log = complete(&site, agent.option("--log-level", "debug").spawn()?)?;
        let (first, second) = (bytes_over_link(&site, 0), bytes_over_link(&site, 1));
        ensure!(first.min(second) * 2 > first.max(second), "{first} and {second} bytes:\n{log}");
        Ok(())
    })
}

#[test]
fn unequal_nics_named_by_name_carry_unequal_shares_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let links = Links::new(&[200, 50])?;
        let site = site(&links, SHARD)?;
        let agent = site.agent().option("--nic", links.names());
        let log = complete(&site, agent.option("--log-level", "debug").spawn()?)?;
        let (fast, slow) = (bytes_over_link(&site, 0), bytes_over_link(&site, 1));
        ensure!(slow > site.origin().size() / 20, "the slow NIC carried only {slow} bytes");
        ensure!(fast > slow * 2, "{fast} and {slow} bytes:\n{log}");
        Ok(())
    })
}

#[test]
fn a_mistyped_source_address_is_named_with_its_cause() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let links = Links::new(&[100])?;
        let site = site(&links, 8 * MIB)?;
        let mistyped = address(1);
        let agent = site.agent().env("HTTP_SOURCE_IP", format!("{mistyped},{}", address(0)));
        let agent = agent.option("--block-size", "256K").spawn()?;
        let warning = agent.wait_for(NIC_FAILED)?;
        let has_cause = warning.str_field("cause").contains("no NIC of this machine has");
        ensure!(warning.str_field("source") == mistyped && has_cause, "{}", warning.line());
        complete(&site, agent).map(drop)
    })
}

/// Runs a load over two equal NICs, and changes the links after a fifth of it.
fn change_links_mid_load(
    change: impl FnOnce(&Links, &TestNode, &Agent) -> anyhow::Result<()> + Send,
) -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let links = Links::new(&[100, 100])?;
        let site = site(&links, SHARD)?;
        // With a connection for each block, no request would be left to meet the change.
        let agent = site.agent().option("--threads", "2").option("--connections", "8");
        let agent = agent.env("HTTP_SOURCE_IP", links.addresses()).spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        site.wait_sent_percent(20, TIMEOUT)?;
        change(&links, &site, &agent)?;
        complete(&site, agent).map(drop)
    })
}

#[test]
fn dead_nic_fails_over_and_is_used_again_after_recovery_slow() -> anyhow::Result<()> {
    change_links_mid_load(|links, site, agent| {
        ensure!(bytes_over_link(site, 0) > 0, "the first NIC was not used before its failure");
        links.kill(0)?;
        agent.wait_for(NIC_FAILED)?;
        links.revive(0)?;
        agent.wait_for(NIC_RECOVERED)?;
        Ok(())
    })
}

#[test]
fn a_nic_is_tried_again_although_no_request_begins_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let links = Links::new(&[20, 20])?;
        let site = site(&links, SHARD)?;
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = site.origin().server().faults().add(stall);
        // Each of the 8 connections gets one of the 8 blocks, for which the remaining NIC needs about 50 s.
        let agent = site.agent().env("HTTP_SOURCE_IP", links.addresses()).option("--block-size", "16M");
        let agent = agent.few_connections().spawn()?;
        ensure!(held.wait_held(8, TIMEOUT), "too few requests");
        links.kill(0)?;
        held.remove();
        agent.wait_for(NIC_FAILED)?;
        links.set_rate(0, 1000)?;
        links.revive(0)?;
        agent.wait_for(NIC_RECOVERED)?;
        links.set_rate(1, 1000)?;
        complete(&site, agent).map(drop)
    })
}

#[test]
fn load_completes_over_the_remaining_nic_slow() -> anyhow::Result<()> {
    change_links_mid_load(|links, _, _| links.kill(1))
}

#[test]
fn slow_nic_is_abandoned_mid_load_slow() -> anyhow::Result<()> {
    change_links_mid_load(|links, site, agent| {
        links.set_rate(1, 1)?;
        let before = bytes_over_link(site, 1);
        agent.wait_for(ALL_COMPLETE)?;
        let after = bytes_over_link(site, 1) - before;
        ensure!(after < site.origin().size() / 4, "the slow NIC still carried {after} bytes");
        Ok(())
    })
}

#[test]
fn stalled_requests_alone_do_not_disable_a_nic_slow() -> anyhow::Result<()> {
    // Slow enough that the load continues long after the first requests have stalled.
    let config = Config { rate: 60_000_000, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, 2 * SHARD))?;
    // The server does not answer requests for the second file, which are half of the first requests through each NIC.
    let stall = Fault::Stall { after: None, time: Some(Duration::from_secs(3600)) };
    let rule = Rule::new(stall).operation(Operation::Get).key("*00002-of*").times(6);
    site.origin().server().faults().add(rule);
    let agent = site.agent().env("HTTP_SOURCE_IP", "127.0.0.1,127.0.0.2");
    let agent = agent.option("--log-level", "debug").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    ensure!(named(&ended.log, REQUEST_STALLED).count() > 0, "no request stalled:\n{}", ended.log_text());
    ensure!(named(&ended.log, NIC_FAILED).count() == 0, "a NIC was disabled:\n{}", ended.log_text());
    Ok(())
}
