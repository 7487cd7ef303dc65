//! Tests of loads with peers, which read the store about once.

mod distant;
mod in_memory;
mod late;
mod links;
pub(crate) mod manifest;
mod names;
pub(crate) mod origin_rate;
mod serving;

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, AgentOutput, Build, FILES_VISIBLE, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::malicious_peer::{Attack, MaliciousPeer};
use e2e::origin::shards;
use e2e::scratch::{Scratch, run};
use e2e::status_client;
use e2e::traffic::{self, repeat_after_stalls};
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};
use serde_json::Value;

use crate::MIB;

/// Event at the end of a load with peers, with the bytes by source.
pub(crate) const PEER_STATS_REPORTED: &str = "peer_stats_reported";

/// Runs an agent on every node until all loads are complete, and verifies the files. Returns the output of each agent.
fn load_everywhere(
    cluster: &Cluster,
    start: impl Fn(u8) -> AgentCommand,
) -> anyhow::Result<Vec<AgentOutput>> {
    let agents: Vec<Agent> =
        cluster.nodes().map(|node| start(node).spawn()).collect::<anyhow::Result<_>>()?;
    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
    }
    let ended: Vec<_> = agents.into_iter().map(Agent::terminate).collect::<anyhow::Result<_>>()?;
    ended.iter().try_for_each(|ended| ended.expect_status(exit::OK))?;
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))?;
    Ok(ended)
}

/// Checks that the last node was told once why its peers refuse it, and that no node repeats its warnings.
fn check_refusal(outputs: &[AgentOutput], reason: &str) -> anyhow::Result<()> {
    let refused = outputs.last().context("no agent")?;
    refused.expect_event("refused_by_peer", &[reason])?;
    for output in outputs {
        for event in ["refused_by_peer", "peer_request_refused"] {
            let count = named(&output.log, event).count();
            ensure!(count <= 1, "{count} times {event}:\n{}", output.log_text());
        }
    }
    Ok(())
}

fn check_sent(cluster: &Cluster, percent: u64) -> anyhow::Result<()> {
    let (sent, size) = (cluster.origin().bytes_sent(), cluster.origin().size());
    ensure!(sent >= size, "{sent} bytes sent of a model of {size}");
    ensure!(sent <= size * percent / 100, "{sent} bytes sent of a model of {size}, {} %", sent * 100 / size);
    Ok(())
}

/// Starts a node that has small blocks.
fn agent_with_small_blocks(cluster: &Cluster, node: u8) -> anyhow::Result<Agent> {
    let start = cluster.agent(node).option("--block-size", "2M");
    start.option("--log-level", "debug").spawn()
}

/// Configuration of a server that is slower than the exchange between the nodes.
pub(crate) fn origin_config() -> Config {
    Config { rate: 100_000_000, ..Config::default() }
}

#[test]
pub(crate) fn two_nodes_read_the_model_once() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, origin_config(), shards(3, 64 * MIB + 77))?;
    load_everywhere(&cluster, |node| cluster.agent(node))?;
    check_sent(&cluster, 110)
}

#[test]
pub(crate) fn eight_nodes_read_the_model_once_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(8, origin_config(), shards(2, 96 * MIB + 5))?;
    load_everywhere(&cluster, |node| cluster.agent(node))?;
    check_sent(&cluster, 110)
}

#[test]
fn each_zone_reads_the_model_once_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(4, origin_config(), shards(2, 48 * MIB + 5))?;
    let zone = |node| if node % 2 == 0 { "even" } else { "odd" };
    load_everywhere(&cluster, |node| cluster.agent(node).option("--peers-zone", zone(node)))?;
    let (sent, size) = (cluster.origin().bytes_sent(), cluster.origin().size());
    ensure!(sent >= 2 * size && sent <= size * 220 / 100, "{sent} bytes sent of two models of {size}");
    Ok(())
}

/// A number in the status of an agent.
fn number(json: &Value, path: &str) -> anyhow::Result<u64> {
    json.pointer(path).and_then(Value::as_u64).with_context(|| format!("no {path}: {json}"))
}

/// Checks the list of the other nodes in the status, and that their statistics add up to the totals.
fn check_nodes(cluster: &Cluster, node: u8, json: &Value) -> anyhow::Result<()> {
    let nodes = json["peers"]["nodes"].as_array().context("no nodes")?;
    let mut named: Vec<_> = nodes.iter().filter_map(|node| node["name"].as_str()).collect();
    named.sort_unstable();
    let others = cluster.nodes().filter(|other| *other != node).map(|other| format!("n{other}"));
    ensure!(named == others.collect::<Vec<_>>(), "node {node}: {json}");
    ensure!(nodes.iter().all(|node| node["state"] == "there"), "{json}");
    let sum = |field: &str| nodes.iter().filter_map(|node| node[field].as_u64()).sum::<u64>();
    let [received, served] =
        ["received", "served"].map(|total| number(json, &format!("/peers/bytes/{total}")));
    ensure!(sum("received_bytes") == received?, "{json}");
    // Bytes sent to a node before this one has discovered it count only in the total.
    let served = served?;
    ensure!(sum("served_bytes") <= served && (sum("served_bytes") > 0) == (served > 0), "{json}");
    let asked = number(json, "/peers/requests/owner")? + number(json, "/peers/requests/holder")?;
    ensure!(sum("requests") == asked, "{asked} requests: {json}");
    Ok(())
}

/// Checks that the status page shows the same nodes and numbers as the JSON.
fn check_page(shown: &str, json: &Value) -> anyhow::Result<()> {
    for node in json["peers"]["nodes"].as_array().context("no nodes")? {
        let (received, served) = (number(node, "/received_bytes")?, number(node, "/served_bytes")?);
        let name = node["name"].as_str().context("no name")?;
        let row = format!("data-node=\"{name}\" data-received=\"{received}\" data-served=\"{served}\"");
        ensure!(shown.contains(&row), "{row} is not on the page: {shown}");
    }
    let [owner, holder, redirected] =
        ["owner", "holder", "redirected"].map(|count| number(json, &format!("/peers/requests/{count}")));
    for (name, value) in [
        ("Reachable now", "2".to_owned()),
        ("Requests to owners, to others", format!("{}, {}", owner?, holder?)),
        ("Redirected to another node", redirected?.to_string()),
    ] {
        let shows = format!("<dt>{name}</dt><dd>{value}</dd>");
        ensure!(shown.contains(&shows), "{shows} is not on the page: {shown}");
    }
    for name in [
        "From the store as owner",
        "From the store in place of owners",
        "From the store because peers did not send it",
    ] {
        ensure!(shown.contains(&format!("<dt>{name}</dt><dd>")), "{name} is not on the page: {shown}");
    }
    Ok(())
}

/// Checks that the audit log has each request to a peer, with its bytes.
fn check_audit(cluster: &Cluster, node: u8, path: &Path, json: &Value) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(path).context("the audit log")?;
    let lines: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let (to_peers, others): (Vec<_>, Vec<_>) = lines.iter().partition(|line| line["operation"] == "peer");
    ensure!(others.iter().all(|line| line.get("peer").is_none()) && !others.is_empty(), "{text}");
    let mut received = 0;
    for line in &to_peers {
        let who = line["peer"].as_str().context("no peer")?;
        ensure!(cluster.nodes().any(|other| other != node && who == format!("n{other}")), "{line}");
        let file = cluster.origin().files().iter().find(|file| line["key"] == file.key());
        let file = file.with_context(|| format!("no such object: {line}"))?;
        let range = line["range"].as_str().and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let (first, last) = range.with_context(|| format!("no range: {line}"))?;
        let (first, last): (u64, u64) = (first.parse()?, last.parse()?);
        ensure!(first % (2 * MIB) == 0 && last < file.size, "{line}");
        ensure!(line["duration_ms"].as_f64().is_some() && line["attempt"].as_u64() > Some(0), "{line}");
        let (bytes, is_whole) =
            (number(line, "/bytes")?, line["status"] == 200 && line.get("error").is_none());
        ensure!(bytes == if is_whole { last - first + 1 } else { 0 }, "{line}");
        received += bytes;
    }
    ensure!(received == number(json, "/peers/bytes/received")?, "{received} in the log: {json}");
    let asked = number(json, "/peers/requests/owner")? + number(json, "/peers/requests/holder")?;
    ensure!(to_peers.len() as u64 == asked, "{} lines of {asked} requests", to_peers.len());
    Ok(())
}

/// Compares the statistics of all agents after a load with each other and with the server's log.
fn compare(cluster: &Cluster, agents: &[Agent]) -> anyhow::Result<()> {
    let (mut asked, mut received, mut served) = (0, 0, 0);
    for (node, agent) in cluster.nodes().zip(agents) {
        let port = status_client::http_address(agent)?;
        let (json, metrics) = (status_client::status(port)?, status_client::metrics(port)?);
        ensure!(number(&json, "/peers/members")? == 2 && number(&json, "/peers/quarantined")? == 0, "{json}");
        for why in ["owner", "backup", "fallback", "no_peers", "refetch"] {
            let bytes = number(&json, &format!("/peers/bytes/{why}"))?;
            let metric = metrics.get(&format!("ossc_peer_origin_read_bytes_total{{reason=\"{why}\"}}"));
            #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
            let same = metric.copied() == Some(bytes as f64);
            ensure!(same, "{why}: {bytes} and {metric:?}");
            asked += bytes;
        }
        let (from_peers, to_peers) =
            (number(&json, "/peers/bytes/received")?, number(&json, "/peers/bytes/served")?);
        check_nodes(cluster, node, &json)?;
        received += from_peers;
        served += to_peers;
        let text = status_client::run_subcommand(&cluster.model_dir(node), &["status"])?;
        let text = String::from_utf8_lossy_owned(text.stdout);
        ensure!(text.contains("2 peers, 0 in quarantine"), "{text}");
    }
    let (sent, size) = (cluster.origin().bytes_sent(), cluster.origin().size());
    // A node also requests the first byte of a file from OSS if it does not know the checksum.
    ensure!((asked..=asked + 6).contains(&sent), "{sent} bytes sent, {asked} asked for");
    ensure!(received == served, "{received} received, {served} served");
    ensure!(asked + received == 3 * size, "{asked} asked for, {received} received of 3 times {size}");
    Ok(())
}

#[test]
fn peer_statistics_match_the_server_log_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(3, origin_config(), shards(2, 48 * MIB + 9))?;
    let logs = Scratch::directory()?;
    let log = |node: u8| logs.path().join(format!("audit-{node}"));
    let start = |node| {
        let named =
            cluster.agent(node).option("--peers-node", format!("n{node}")).option("--block-size", "2M");
        named.option("--http", "127.0.0.1:0").option("--audit-path", log(node)).spawn()
    };
    let agents: Vec<Agent> = cluster.nodes().map(start).collect::<anyhow::Result<_>>()?;
    for agent in &agents {
        agent.wait_for(PEER_STATS_REPORTED)?;
    }
    // A sender counts a block shortly after the receiver.
    eventually(|| compare(&cluster, &agents))?;
    let first = agents.first().context("no agents")?;
    let (port, home) = (status_client::http_address(first)?, Scratch::directory()?);
    check_page(&status_client::render_page(port, home.path())?, &status_client::status(port)?)?;
    for (node, agent) in cluster.nodes().zip(agents) {
        let json = status_client::status(status_client::http_address(&agent)?)?;
        agent.terminate()?.expect_status(exit::OK)?;
        check_audit(&cluster, node, &log(node), &json)?;
    }
    Ok(())
}

/// Names of the threads of a process.
fn threads(pid: u64) -> anyhow::Result<Vec<String>> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).context("its threads")?;
    // A thread may have ended since the listing.
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    Ok(names.map(|name| name.trim().to_owned()).collect())
}

#[test]
fn peer_sharing_is_off_by_default() -> anyhow::Result<()> {
    // The same load without peers, and with sharing but no other node. With one block per file and one connection, size
    // and order of the requests do not depend on timing.
    let mut asked = Vec::new();
    for is_sharing in [false, true] {
        let cluster = Cluster::new(1, Config::default(), shards(8, 4 * MIB))?;
        let start = if is_sharing { cluster.agent(0) } else { cluster.agent_without_peers(0) };
        let start = start.option("--threads", "1").option("--connections", "1").option("--block-size", "4M");
        let agent = start.option("--http", "127.0.0.1:0").spawn()?;
        agent.wait_for(ALL_COMPLETE)?;
        let port = status_client::http_address(&agent)?;
        let (json, metrics) = (status_client::status(port)?, status_client::metrics(port)?);
        ensure!(json["peers"].is_null() != is_sharing, "{json}");
        ensure!(metrics.keys().any(|name| name.starts_with("ossc_peer")) == is_sharing, "{metrics:?}");
        let threads = threads(number(&json, "/agent/pid")?)?;
        ensure!(threads.iter().any(|name| name == "ossc-peer") == is_sharing, "{threads:?}");
        agent.terminate()?.expect_status(exit::OK)?;
        cluster.verify_files(0)?;
        check_sent(&cluster, 100)?;
        let entries = cluster.origin().server().log().entries();
        let requests = entries.into_iter().map(|entry| (entry.operation, entry.key, entry.range_header));
        asked.push(requests.collect::<Vec<_>>());
    }
    ensure!(asked[0] == asked[1], "the requests to OSS differ: {asked:#?}");
    Ok(())
}

/// Runs `ossc-agent peers ...`.
fn run_peers_command(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(Build::UnderTest.binary()?).arg("peers").args(arguments).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn certificates_let_nodes_in_and_keep_others_out() -> anyhow::Result<()> {
    let keys = Scratch::directory()?;
    let path = |name: &str| keys.path().join(name).display().to_string();
    run_peers_command(&["init-ca", "--cluster", "blue", "--dir", &path("ca")])?;
    run_peers_command(&["init-ca", "--cluster", "blue", "--dir", &path("other-ca")])?;
    let cluster = Cluster::new(3, origin_config(), shards(2, 48 * MIB))?;
    for node in ["n0", "n1"] {
        run_peers_command(&["issue", "--node", node, "--dir", &path("ca"), "--out", &path(node)])?;
    }
    // The third node has a certificate with the same cluster name, but from another authority.
    run_peers_command(&["issue", "--node", "n2", "--dir", &path("other-ca"), "--out", &path("n2")])?;
    let outputs = load_everywhere(&cluster, |node| {
        let name = format!("n{node}");
        let file = |file: &str| keys.path().join(&name).join(file);
        cluster
            .agent_with_peers(node)
            .option("--peers-cluster", "blue")
            .option("--peers-node", &name)
            .option("--peers-ca", file("ca.pem"))
            .option("--peers-cert", file(&format!("{name}.pem")))
            .option("--peers-key", file(&format!("{name}-key.pem")))
    })?;
    check_refusal(&outputs, "same authority")?;
    // Two nodes read one model together, and the third node another one.
    let (sent, size) = (cluster.origin().bytes_sent(), cluster.origin().size());
    ensure!((2 * size..=2 * size + size / 5).contains(&sent), "{sent} bytes sent of a model of {size}");
    Ok(())
}

fn write_key(directory: &Scratch, name: &str, content: &str) -> anyhow::Result<PathBuf> {
    let path = directory.path().join(name);
    std::fs::write(&path, content).context("write the key")?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).context("protect the key")?;
    Ok(path)
}

#[test]
fn a_shared_key_lets_nodes_in_and_keeps_others_out() -> anyhow::Result<()> {
    let keys = Scratch::directory()?;
    let right = write_key(&keys, "right", "a key of more than sixteen bytes")?;
    let wrong = write_key(&keys, "wrong", "another key of more bytes")?;
    let cluster = Cluster::new(3, origin_config(), shards(2, 48 * MIB))?;
    let outputs = load_everywhere(&cluster, |node| {
        cluster.agent_with_peers(node).option("--peers-psk-file", if node < 2 { &right } else { &wrong })
    })?;
    check_refusal(&outputs, "different keys")?;
    let (sent, size) = (cluster.origin().bytes_sent(), cluster.origin().size());
    ensure!((2 * size..=2 * size + size / 5).contains(&sent), "{sent} bytes sent of a model of {size}");
    Ok(())
}

/// Library for `LD_PRELOAD` that sets the clock of a program forward.
const LATE_CLOCK: &str = "#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    long outcome = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += 120;
    return outcome;
}";

#[test]
fn nodes_with_a_key_share_although_their_clocks_are_apart() -> anyhow::Result<()> {
    let files = Scratch::directory()?;
    let key = write_key(&files, "key", "a key of more than sixteen bytes")?;
    let (source, library) = (files.path().join("clock.c"), files.path().join("clock.so"));
    std::fs::write(&source, LATE_CLOCK)?;
    run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]))?;
    let cluster = Cluster::new(2, origin_config(), shards(2, 48 * MIB))?;
    load_everywhere(&cluster, |node| {
        let agent = cluster.agent_with_peers(node).option("--peers-psk-file", &key);
        if node == 1 { agent.env("LD_PRELOAD", &library) } else { agent }
    })?;
    check_sent(&cluster, 150)
}

#[test]
fn peers_need_authentication_or_the_insecure_flag() -> anyhow::Result<()> {
    let cluster = Cluster::new(1, Config::default(), shards(1, MIB))?;
    let ended = cluster.agent_with_peers(0).run()?;
    ended.expect_status(exit::USAGE)?;
    ensure!(ended.log_text().contains("--insecure-peers"), "the message has no advice: {}", ended.log_text());
    Ok(())
}

#[test]
fn a_node_alone_reads_the_model_once() -> anyhow::Result<()> {
    repeat_after_stalls(|| {
        let cluster = Cluster::new(2, origin_config(), shards(1, 64 * MIB))?;
        let agent = cluster.agent(0).option("--log-level", "debug").spawn()?;
        agent.wait_for(ALL_COMPLETE)?;
        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        cluster.verify_files(0)?;
        Ok((vec![ended], traffic::check_sent(cluster.origin(), cluster.origin().size())))
    })
}

/// When all nodes lose each other, they all read from OSS. They must not start with all connections at the same time.
#[test]
fn a_node_that_finds_nobody_begins_with_few_requests() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, origin_config(), shards(16, 4 * MIB))?;
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let stall = cluster.origin().server().faults().add(stall);
    let agent = cluster.agent(0).option("--threads", "2").option("--connections", "64");
    let agent = agent.option("--block-size", "1M").option("--log-level", "debug").spawn()?;
    // A load without peers begins with 8 connections, and takes 32 if the first response is late.
    ensure!(stall.wait_held(32, TIMEOUT), "only {} requests have started", stall.hits());
    let growth = agent.wait_for("concurrency_changed")?;
    ensure!(growth.field("before") == Some(&8.into()), "{}", growth.line());
    let has_more = stall.wait_held(33, Duration::from_millis(200));
    ensure!(!has_more, "{} requests started before the first response", stall.hits());
    stall.remove();
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)
}

#[test]
fn nodes_that_know_one_other_find_all_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(4, origin_config(), shards(2, 64 * MIB))?;
    // All nodes know the first one, which knows no other node.
    let seed = cluster.address(0).to_string();
    load_everywhere(&cluster, |node| {
        cluster.agent(node).env("OSSC_PEERS", if node == 0 { "" } else { &seed })
    })?;
    // The first node starts its load alone, before the others have discovered it.
    check_sent(&cluster, 150)
}

/// Loads a model with a malicious peer, which must be quarantined. The server may send `percent` of the model.
fn load_beside_malicious_peer(attack: Attack, percent: u64) -> anyhow::Result<()> {
    repeat_after_stalls(|| {
        let cluster = Cluster::new(2, origin_config(), shards(2, 64 * MIB))?;
        let evil = MaliciousPeer::start(cluster.address(1), cluster.address(0), attack)?;
        let agent = agent_with_small_blocks(&cluster, 0)?;
        agent.wait_for(ALL_COMPLETE)?;
        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        ensure!(evil.blocks_sent() > 0, "no request to the malicious peer: {}", ended.log_text());
        ended.expect_event("peer_quarantined", &[])?;
        cluster.verify_files(0)?;
        Ok((vec![ended], traffic::check_sent(cluster.origin(), cluster.origin().size() * percent / 100)))
    })
}

#[test]
fn peer_blocks_with_a_wrong_checksum_are_rejected() -> anyhow::Result<()> {
    load_beside_malicious_peer(Attack::WrongChecksum, 100)
}

#[test]
fn forged_peer_blocks_are_detected_and_refetched() -> anyhow::Result<()> {
    load_beside_malicious_peer(Attack::MatchingChecksum, 200)
}

#[test]
fn a_reader_does_not_wait_for_a_peer_that_does_not_answer_slow() -> anyhow::Result<()> {
    repeat_after_stalls(|| {
        let cluster = Cluster::new(3, origin_config(), shards(2, 64 * MIB))?;
        let first = agent_with_small_blocks(&cluster, 0)?;
        first.wait_for(ALL_COMPLETE)?;
        // A store that is faster than the peers would get the blocks instead.
        cluster.origin().server().set_rate(1_000_000);
        let silent = MaliciousPeer::start(cluster.address(1), cluster.address(0), Attack::NoReply)?;
        let second = agent_with_small_blocks(&cluster, 2)?;
        second.wait_for(FILES_VISIBLE)?;
        cluster.verify_files(2)?;
        second.wait_for(ALL_COMPLETE)?;
        let stats = second.wait_for(PEER_STATS_REPORTED)?;
        let hedged = stats.field("hedged").and_then(Value::as_u64);
        ensure!(hedged > Some(0), "no hedged request to another peer: {}", stats.line());
        ensure!(silent.blocks_sent() > 0, "no request to the silent peer");
        let ended = [first.terminate()?, second.terminate()?];
        ended.iter().try_for_each(|ended| ended.expect_status(exit::OK))?;
        // The second node may try the store.
        Ok((ended.into(), traffic::check_sent(cluster.origin(), cluster.origin().size() * 110 / 100)))
    })
}

#[test]
fn trickling_peer_does_not_delay_a_load_slow() -> anyhow::Result<()> {
    repeat_after_stalls(|| {
        let cluster = Cluster::new(2, origin_config(), shards(2, 64 * MIB))?;
        let evil = MaliciousPeer::start(cluster.address(1), cluster.address(0), Attack::SlowTrickle)?;
        let agent = agent_with_small_blocks(&cluster, 0)?;
        agent.wait_for(ALL_COMPLETE)?;
        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        ensure!(evil.blocks_sent() > 0, "no request to the malicious peer: {}", ended.log_text());
        cluster.verify_files(0)?;
        Ok((vec![ended], traffic::check_sent(cluster.origin(), cluster.origin().size())))
    })
}

#[test]
fn a_load_goes_on_when_a_node_dies_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(4, origin_config(), shards(2, 96 * MIB))?;
    let mut agents: Vec<Agent> =
        cluster.nodes().map(|node| cluster.agent(node).spawn()).collect::<anyhow::Result<_>>()?;
    cluster.origin().wait_sent(cluster.origin().size() / 4, TIMEOUT)?;
    let mut dead = agents.remove(1);
    dead.process().signal(Signal::SIGKILL)?;
    dead.process().wait(TIMEOUT)?;
    for agent in &agents {
        agent.wait_for(ALL_COMPLETE)?;
    }
    for agent in agents {
        agent.terminate()?.expect_status(exit::OK)?;
    }
    [0, 2, 3].into_iter().try_for_each(|node| cluster.verify_files(node))?;
    check_sent(&cluster, 150)
}
