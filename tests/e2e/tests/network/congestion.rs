//! Tests of the number of connections on real TCP: full links, loss and NAT.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, REQUEST_STALLED, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::events::{Event, named, text};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::{Scratch, run};
use e2e::test_node::TestNode;
use e2e::traffic::repeat_after_stalls;
use nix::sched::{CloneFlags, unshare};
use oss_server::{Config, Dialect, Distance, Fault, Operation, Rule};
use test_network::path::CongestionControl::{Bbr, Cubic};
use test_network::path::Shape;

use crate::MIB;
use crate::network::real_tcp::DistantNode;

/// The limit of connections before and after an event that changes it.
fn change(event: &Event) -> Option<(u64, u64)> {
    let number = |name| event.field(name)?.as_u64();
    number("before").zip(number("now")).filter(|_| event.name() == "concurrency_changed")
}

/// Objects of this size make the load begin with 32 connections, whose first blocks would take 50 s.
#[test]
fn connections_that_only_fill_the_queue_are_closed_slow() -> anyhow::Result<()> {
    for sender in [Cubic, Bbr] {
        let shape = Shape { sender, ..Shape::new(40, 20, 100) };
        let node = DistantNode::new(shape, Config::default(), shards(64, 4 * MIB))?;
        let download = node.download().option("--block-size", "4M").option("--threads", "2");
        let agent = download.option("--log-level", "debug").spawn()?;
        node.site.origin().wait_sent(MIB, TIMEOUT)?;
        eventually(|| {
            let counters = node.path.counters();
            ensure!(
                counters.peak_connections >= 32 && counters.connections <= 12,
                "{sender:?}: {counters:?}"
            );
            Ok(())
        })
        .with_context(|| {
            text(&named(&agent.log().snapshot(), "path_measured").cloned().collect::<Vec<_>>())
        })?;
        agent.terminate()?;
    }
    Ok(())
}

/// The model has only 20 blocks, so its connections share them.
#[test]
fn a_lossy_path_gets_more_connections_than_the_model_has_blocks_slow() -> anyhow::Result<()> {
    let shape = Shape { loss: 0.03, ..Shape::new(100, 200, 50) };
    let node = DistantNode::new(shape, Config::default(), shards(2, 20 * MIB))?;
    let ended = node.download().option("--log-level", "debug").run()?;
    ended.expect_status(exit::OK)?;
    node.site.verify_files()?;
    let counters = node.path.counters();
    ensure!(counters.peak_connections > 48, "{counters:?}\n{}", ended.log_text());
    Ok(())
}

/// A block takes one connection 20 s, and the last one is short.
#[test]
fn idle_connections_take_over_the_rest_of_a_slow_block_slow() -> anyhow::Result<()> {
    repeat_after_stalls(|| {
        let config = Config { connection_rate: 100_000, ..Config::default() };
        let node = DistantNode::new(Shape::new(200, 1000, 50), config, shards(1, 3 * MIB + 12_345))?;
        let ended = node.download().option("--log-level", "debug").run()?;
        ended.expect_status(exit::OK)?;
        node.site.verify_files()?;
        let check = || -> anyhow::Result<()> {
            ensure!(named(&ended.log, "request_preempted").count() > 0, "{}", ended.log_text());
            let requests = node.site.origin().server().log().select(|_| true);
            let starts = requests.iter().filter_map(|request| request.range_header.as_ref());
            ensure!(
                starts.filter(|range| range.starts_with("bytes=0-")).count() == 1,
                "a block began again: {requests:?}"
            );
            Ok(())
        };
        let traffic = check();
        Ok((vec![ended], traffic))
    })
}

/// Its block would take ten minutes, and a chunk of it longer than the warning waits.
#[test]
fn a_connection_that_only_trickles_is_replaced_slow() -> anyhow::Result<()> {
    let node = DistantNode::new(Shape::new(40, 200, 50), Config::default(), shards(1, 40 * MIB))?;
    let trickle = Rule::new(Fault::Drip { rate: 3000 }).operation(Operation::Get).skip(2).times(1);
    let trickle = node.site.origin().server().faults().add(trickle);
    let ended = node.download().option("--log-level", "debug").run()?;
    ended.expect_status(exit::OK)?;
    let is_replaced = named(&ended.log, REQUEST_STALLED).chain(named(&ended.log, "part_failed")).count() > 0;
    ensure!(trickle.hits() == 1 && is_replaced, "{}", ended.log_text());
    node.site.verify_files()
}

fn enter_own_network() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    run(Command::new("ip").args(["link", "set", "lo", "up"])).map(drop)
}

/// Drops the SYNs to a port that has so many connections, as a full NAT does.
fn limit_connections(port: u16, places: u64) -> anyhow::Result<()> {
    let rule = format!("tcp dport {port} ct state new ct count over {places} drop");
    let table =
        format!("table ip nat_limit {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}");
    run(Command::new("nft").arg(table)).map(drop)
}

#[test]
fn nodes_behind_a_full_nat_take_turns_on_its_connections_slow() -> anyhow::Result<()> {
    enter_own_network()?;
    let config = Config { connection_rate: 1_000_000, ..Config::default() };
    let cluster = Cluster::new(2, config, shards(1, 40 * MIB))?;
    let server = cluster.origin().server();
    limit_connections(server.address().port(), 6)?;
    let start = |node| {
        let agent = cluster.agent(node).option("--block-size", "256K").option("--threads", "8");
        agent.option("--log-level", "debug").spawn()
    };
    let agents: Vec<_> = cluster.nodes().map(start).collect::<anyhow::Result<_>>()?;
    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
        // Idle connections of one thread must not keep the dials of the others waiting until they time out.
        let log = agent.log().snapshot();
        ensure!(named(&log, "request_failed").count() == 0, "{}", text(&log));
    }
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))
}

#[test]
fn requests_for_checksums_get_a_turn_behind_a_full_nat_slow() -> anyhow::Result<()> {
    enter_own_network()?;
    let config = Config { dialect: Dialect::S3, connection_rate: 1_000_000, ..Config::default() };
    let site = TestNode::on_disk(Scratch::directory()?, config, shards(4, 3 * MIB))?;
    limit_connections(site.origin().server().address().port(), 3)?;
    let agent = site.agent().option("--block-size", "256K").option("--log-level", "debug");
    let agent = agent.spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let log = agent.log().snapshot();
    let failures = named(&log, "request_failed").chain(named(&log, "control_request_failed"));
    ensure!(failures.count() == 0, "{}", text(&log));
    site.verify_files()
}

#[test]
fn a_nat_that_drops_connections_lowers_the_limit_before_a_dial_times_out_slow() -> anyhow::Result<()> {
    const PLACES: u64 = 24;
    enter_own_network()?;
    // The late first response makes the agent begin with 32 connections.
    let distance = Distance::of(Duration::from_millis(100));
    let config = Config { distance, connection_rate: 400_000, ..Config::default() };
    let site = TestNode::on_disk(Scratch::directory()?, config, shards(2, 128 * MIB))?;
    let server = site.origin().server();
    limit_connections(server.address().port(), PLACES)?;
    let agent = site.agent().option("--threads", "2").option("--log-level", "debug");
    let agent = agent.arg("--exit-when-complete").spawn()?;
    let is_lowered =
        |event: &Event| change(event).is_some_and(|(before, now)| before > PLACES && now < PLACES);
    agent.log().wait_for("a lower limit", TIMEOUT, is_lowered)?;
    let log = agent.log().snapshot();
    let mut before = log.iter().take_while(|event| !is_lowered(event));
    ensure!(before.all(|event| event.name() != "request_failed"), "{}", text(&log));
    server.set_connection_rate(0);
    agent.wait()?.expect_status(exit::OK)?;
    site.verify_files()
}
