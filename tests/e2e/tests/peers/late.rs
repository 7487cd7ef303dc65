//! Tests of a node that starts beside a complete one.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, AgentOutput, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::events::named;
use e2e::malicious_peer::{Attack, MaliciousPeer};
use e2e::origin::shards;
use e2e::process::kill_together;
use oss_server::{Config, Fault, Operation, Rule};

use super::PEER_STATS_REPORTED;
use crate::MIB;

const GAVE_NOTHING: &str = "peers_gave_nothing";

fn agent(cluster: &Cluster, node: u8) -> AgentCommand {
    cluster.agent(node).option("--block-size", "128K")
}

fn load(command: &AgentCommand) -> anyhow::Result<Agent> {
    let running = command.spawn()?;
    running.wait_for(ALL_COMPLETE)?;
    running.wait_for(PEER_STATS_REPORTED)?;
    Ok(running)
}

fn load_and_end(cluster: &Cluster, node: u8, command: &AgentCommand) -> anyhow::Result<AgentOutput> {
    let ended = load(command)?.terminate()?;
    ended.expect_status(exit::OK)?;
    cluster.verify_files(node)?;
    Ok(ended)
}

#[test]
fn a_node_beside_a_capped_peer_reads_the_store() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(2, 32 * MIB))?;
    // Each of its blocks arrives in time, but the model would take more than four minutes.
    let first = load(&agent(&cluster, 0).option("--peers-serve-rate", "250K"))?;

    // `run`, and `download` on a terminal, show only warnings.
    let late = load_and_end(&cluster, 1, &agent(&cluster, 1))?;
    late.expect_event("store_faster_than_peers", &["WARN", "--origin-max-rate"])?;

    first.terminate()?.expect_status(exit::OK)
}

#[test]
fn a_rate_limit_for_the_store_keeps_a_node_with_its_capped_peer_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(1, 16 * MIB))?;
    let first = load(&agent(&cluster, 0).option("--peers-serve-rate", "2M"))?;
    let sent_to_first = cluster.origin().bytes_sent();

    load_and_end(&cluster, 1, &agent(&cluster, 1).option("--origin-max-rate", "64K"))?;

    let sent_to_late = cluster.origin().bytes_sent() - sent_to_first;
    ensure!(sent_to_late < cluster.origin().size() / 4, "the store sent {sent_to_late} bytes");
    first.terminate()?.expect_status(exit::OK)
}

#[test]
fn a_store_that_refuses_the_trial_leaves_the_blocks_to_the_peer() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(1, 32 * MIB))?;
    let first = load(&agent(&cluster, 0).option("--peers-serve-rate", "250K"))?;
    let denied = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    let refusal = cluster.origin().server().faults().add(Rule::new(denied).operation(Operation::Get));
    let late = agent(&cluster, 1).option("--log-level", "debug").spawn()?;
    late.wait_for("request_overtaken")?;
    let ended = late.interrupt()?;
    ensure!(refusal.hits() > 0 && named(&ended.log, "block_failed").count() == 0, "{}", ended.log_text());
    first.terminate()?.expect_status(exit::OK)
}

#[test]
fn one_warning_says_why_the_peers_have_given_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::new(6, Config::default(), shards(2, 4 * MIB))?;
    let beside = |node, seed| agent(&cluster, node).env("OSSC_PEERS", cluster.address(seed).to_string());
    let first = load(&beside(0, 0))?;
    let _silent = MaliciousPeer::start(cluster.address(1), cluster.address(0), Attack::NoReply)?;
    for (node, command, reason) in [
        (2, beside(2, 0), None),
        (3, beside(3, 1), Some("no full block arrived")),
        (4, beside(4, 5), Some("does not answer")),
        (5, beside(5, 0).option("--peers-zone", "other"), Some("--peers-zone")),
    ] {
        let ended = load_and_end(&cluster, node, &command)?;
        ensure!(named(&ended.log, GAVE_NOTHING).count() == reason.iter().count(), "{}", ended.log_text());
        reason.map(|reason| ended.expect_event(GAVE_NOTHING, &[reason])).transpose()?;
    }
    let first = first.terminate()?;
    ensure!(named(&first.log, GAVE_NOTHING).count() == 0, "the only node warns: {}", first.log_text());
    Ok(())
}

#[test]
fn a_killed_peer_is_not_taken_for_a_wrong_mtu() -> anyhow::Result<()> {
    let cluster = Cluster::new(4, Config::default(), shards(1, 4 * MIB))?;
    let beside = |node, seed| agent(&cluster, node).env("OSSC_PEERS", cluster.address(seed).to_string());
    let mut first = load(&beside(0, 0))?;
    // This peer sends no block, and answers polls for as long as the first node lives.
    let _silent = MaliciousPeer::start(cluster.address(3), cluster.address(0), Attack::NoReply)?;

    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let stall = cluster.origin().server().faults().add(stall);
    let second = beside(1, 3).spawn()?;
    second.wait_for("peer_discovered")?;
    // The node tries the store only after it has waited for its peer.
    ensure!(stall.wait(1, TIMEOUT), "the store was not asked");
    kill_together(&[first.process().pid()?])?;
    second.wait_for("peer_disconnected")?;
    stall.remove();
    second.wait_for(PEER_STATS_REPORTED)?;

    let after_kill = load_and_end(&cluster, 2, &beside(2, 0))?;
    for (ended, reason) in [(second.terminate()?, "stopped answering"), (after_kill, "does not answer")] {
        ended.expect_event(GAVE_NOTHING, &[reason])?;
        ensure!(!ended.log_text().contains("MTU"), "{}", ended.log_text());
    }
    Ok(())
}
