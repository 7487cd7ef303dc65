//! Tests with a distant store, which answers late and limits each connection.
//!
//! They count connections, requests and bytes in the server's log, and measure no time.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, FILES_VISIBLE, REQUEST_STALLED, TIMEOUT, exit};
use e2e::events::named;
use e2e::origin::{PREFIX, from_store, shards};
use e2e::reader::Outcome;
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use e2e::traffic::repeat_after_stalls;
use oss_server::{Config, Dialect, Distance, Entry, Fault, Object, Operation, Rule};

use crate::{MIB, reader_command};

/// A store with this latency, and this limit for each connection in bytes per second.
fn distant(latency_ms: u64, connection_rate: u64) -> Config {
    Config { distance: Distance::of(Duration::from_millis(latency_ms)), connection_rate, ..Config::default() }
}

/// Number of connections that have had a GET with at least these bytes sent.
fn connections(entries: &[Entry], sent: u64) -> usize {
    let gets = entries.iter().filter(|entry| entry.operation == Operation::Get && entry.sent >= sent);
    gets.map(|entry| entry.connection).collect::<HashSet<_>>().len()
}

/// A number of the agent's proc_pid_status(5).
fn status_field(agent: &mut Agent, name: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", agent.process().pid()?))?;
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value
        .and_then(|value| value.split_whitespace().next()?.parse().ok())
        .with_context(|| format!("no {name}"))
}

#[test]
fn slow_connections_grow_to_256_within_128_mib_over_https_slow() -> anyhow::Result<()> {
    let site =
        TestNode::on_disk(Scratch::directory()?, Config { tls: true, ..distant(30, 150_000) }, Vec::new())?;
    let server = site.origin().server();
    server.put(&format!("{PREFIX}model.bin"), Object::tiled(1, 2048 * MIB));
    let authority = site.scratch_dir().join("authority.pem");
    std::fs::write(&authority, server.ca_pem().context("the server's authority")?)?;
    let mut agent = site.agent().option("--ca-file", &authority).spawn()?;
    let has_grown = server.log().wait(TIMEOUT, |entries| connections(entries, MIB / 8) >= 256);
    ensure!(has_grown, "only {} connections", connections(&server.log().select(|_| true), 0));
    let peak = status_field(&mut agent, "VmHWM")?;
    println!("{peak} KiB");
    ensure!(peak <= 128 << 10, "the agent's memory reached {peak} KiB");
    server.set_connection_rate(0);
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn requests_are_long_against_the_latency_and_flags_limit_the_connections() -> anyhow::Result<()> {
    repeat_after_stalls(|| {
        let site = TestNode::new(FileSystem::Ext4, distant(100, 2_000_000), shards(2, 16 * MIB))?;
        let start =
            site.agent().option("--threads", "2").option("--connections", "5").option("--log-level", "debug");
        let ended = start.option("--block-size", "128K").arg("--exit-when-complete").run()?;
        ended.expect_status(exit::OK)?;
        site.verify_files()?;
        Ok((vec![ended], check_requests(&site)))
    })
}

fn check_requests(site: &TestNode) -> anyhow::Result<()> {
    let (blocks, requests) = (256, site.origin().request_count(Operation::Get));
    ensure!(requests < blocks / 2, "{requests} requests for {blocks} blocks");
    let used = connections(&site.origin().server().log().select(|_| true), 0);
    ensure!(used == 10, "{used} connections");
    ensure!(site.origin().bytes_sent() == site.origin().size(), "{} bytes", site.origin().bytes_sent());
    Ok(())
}

#[test]
fn a_page_arrives_before_its_block_whether_that_is_in_flight_or_not_slow() -> anyhow::Result<()> {
    read_pages(&[])
}

/// Each agent of the CSI driver listens for peers.
#[test]
fn a_page_arrives_before_its_block_while_no_peer_has_the_model_slow() -> anyhow::Result<()> {
    read_pages(&["--peers-listen=127.0.0.1:0", "--insecure-peers"])
}

fn read_pages(options: &[&str]) -> anyhow::Result<()> {
    // A block takes 80 s.
    let site = TestNode::on_disk(Scratch::directory()?, distant(10, 200_000), shards(1, 1024 * MIB))?;
    let agent = site.agent().option("--block-size", "16M").option("--threads", "2");
    let agent = options.iter().fold(agent, |agent, option| agent.arg(*option));
    let agent = agent.option("--connections", "20").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    site.origin().wait_sent(MIB, TIMEOUT)?;
    for offset in [15 * MIB, 1000 * MIB + 12_345] {
        let reading = reader_command("pread", &site.scratch_dir()).range(offset, 4096).ops(1);
        let outcome = reading.run(site.targets().last(), TIMEOUT)?;
        ensure!(outcome == Outcome::Correct, "{outcome:?}");
    }
    let most = site.origin().server().log().select(|_| true).iter().map(|entry| entry.sent).max();
    ensure!(most < Some(8 * MIB), "a request has got {most:?} bytes before the reader had its pages");
    site.origin().server().set_connection_rate(0);
    agent.interrupt()?.expect_status(exit::OK)
}

/// Otherwise readers wait while the agent reads its code again, behind the writes of the load.
#[test]
fn the_code_of_the_agent_is_locked_in_memory_and_the_model_is_not() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, distant(10, 200_000), shards(1, 64 * MIB))?;
    let mut agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let smaps = std::fs::read_to_string(format!("/proc/{}/smaps", agent.process().pid()?))?;
    let flags = smaps.lines().filter_map(|line| line.strip_prefix("VmFlags:"));
    // The flags of proc_pid_smaps(5): executable, locked, shared. The kernel's own code, as the vDSO, cannot grow (`de`).
    let code: Vec<_> = flags.clone().filter(|flags| flags.contains(" ex") && flags.contains(" rd")).collect();
    let is_locked = |flags: &&str| flags.contains(" lo");
    ensure!(code.iter().any(is_locked), "{smaps}");
    ensure!(code.iter().all(|flags| is_locked(flags) || flags.contains(" de")), "{smaps}");
    ensure!(!flags.filter(is_locked).any(|flags| flags.contains(" sh")), "{smaps}");
    site.origin().server().set_connection_rate(0);
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn small_objects_of_s3_are_verified_with_one_request_each_and_many_at_once() -> anyhow::Result<()> {
    const OBJECTS: usize = 150;
    from_store(Dialect::S3, || {
        let site = TestNode::new(FileSystem::Ext4, distant(200, 0), shards(OBJECTS, 20_000))?;
        let ended = site.agent().option("--log-level", "debug").arg("--exit-when-complete").run()?;
        ended.expect_status(exit::OK)?;
        let used = connections(&site.origin().server().log().select(|_| true), 0);
        ensure!(used >= 64, "only {used} connections");
        let verified =
            named(&ended.log, "file_finalized").filter(|event| event.line().contains("\"verified\":true"));
        ensure!(verified.count() == OBJECTS, "{}", ended.log_text());
        let requests = [Operation::Get, Operation::Head].map(|kind| site.origin().request_count(kind));
        let stalled = named(&ended.log, REQUEST_STALLED).count();
        ensure!(requests[0] <= OBJECTS + stalled && requests[1] == 0, "{requests:?} GETs and HEADs");
        site.verify_files()
    })
}

/// Each growth of the table would stop the layout and all dials for an RCU grace period: five times for 1,000 objects.
#[test]
fn the_descriptor_table_does_not_grow_during_a_load_of_small_objects() -> anyhow::Result<()> {
    let site = TestNode::on_disk(Scratch::directory()?, distant(30, 0), shards(1000, 100))?;
    let faults = site.origin().server().faults();
    let stall =
        |operation| faults.add(Rule::new(Fault::Stall { after: None, time: None }).operation(operation));
    let stalls = [Operation::List, Operation::Get].map(stall);
    let download = site.agent().subcommand("download").arg(site.origin().path()).arg(site.model_dir());
    let mut agent = download.wrapped_by(["prlimit", "--nofile=1024:"]).spawn()?;
    let mut sizes = Vec::new();
    for held in stalls {
        ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
        sizes.push(status_field(&mut agent, "FDSize")?);
        held.release();
    }
    ensure!(sizes[0] == sizes[1], "the table has grown: {sizes:?}");
    agent.wait()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn connections_for_small_objects_leave_descriptors_to_the_files() -> anyhow::Result<()> {
    let config = Config { distance: Distance::of(Duration::from_millis(30)), ..Config::default() };
    let site = TestNode::on_disk(Scratch::directory()?, config, shards(200, 100))?;
    let download = site.agent().subcommand("download").arg(site.origin().path()).arg(site.model_dir());
    download
        .option("--threads", "2")
        .wrapped_by(["prlimit", "--nofile=128:128"])
        .run()?
        .expect_status(exit::OK)?;
    site.verify_files()
}
