//! Tests how much memory the agent uses, and how it counts and shows memory.
//!
//! The first test compares the peak of a whole load (VmHWM in /proc/PID/status) with the promised limit. The page cache,
//! which the model fills, does not count.

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, exit};
use e2e::origin::{PREFIX, shards};
use e2e::scratch::{FileSystem, Scratch, unmount};
use e2e::status_client::{http_address, metrics, run_subcommand, status};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Object, Operation, Rule};

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

/// Size of the model: many times the limit, but loaded in seconds.
const MODEL: u64 = 2048 * MIB;
/// Memory limit that the agent promises for models of any size.
const LIMIT_KIB: u64 = 128 << 10;

#[test]
fn agent_memory_stays_below_its_limit_slow() -> anyhow::Result<()> {
    // On the machine's own disk: a loop device would cache every byte a second time.
    let site = TestNode::on_disk(Scratch::directory()?, Config::default(), Vec::new())?;
    site.origin().server().put(&format!("{PREFIX}model.bin"), Object::tiled(1, MODEL));
    let mut agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    agent.wait_for(ALL_COMPLETE)?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", agent.process().pid()?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("VmHWM")?;
    let peak: u64 = peak.trim().trim_end_matches(" kB").parse().context("VmHWM")?;
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(peak <= LIMIT_KIB, "the agent's memory reached {peak} KiB for a model of {} MiB", MODEL / MIB);
    Ok(())
}

#[test]
fn bytes_from_the_copy_on_a_disk_are_counted() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 16 * MIB + 5))?;
    let start = || site.agent().arg("--in-memory").option("--copy-dir", site.scratch_dir().join("copy"));
    start().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)?;
    unmount(&site.model_dir())?;
    // The server answers only the listing.
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let _held = site.origin().server().faults().add(stall);
    let agent = start().option("--http", "127.0.0.1:0").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let (port, size) = (http_address(&agent)?, site.origin().size());
    let status = status(port)?;
    let sources = status["sources"].as_array().context("no sources")?;
    let copy = sources.iter().find(|source| source["source"] == "copy").context("no copy")?;
    ensure!(copy["received_bytes"] == size && copy["nic"].is_null(), "{status}");
    ensure!(status["files"][0]["blocks"].as_str().is_some_and(|blocks| blocks.starts_with('d')), "{status}");
    let sample = "ossc_received_bytes_total{source=\"copy\",nic=\"\"}";
    let counted = metrics(port)?.get(sample).copied().context("no metric")?;
    ensure!(counted.to_string() == size.to_string(), "{counted}");
    let text = run_subcommand(&site.model_dir(), &["status"])?;
    ensure!(String::from_utf8_lossy(&text.stdout).contains("copy on a disk"), "{text:?}");
    agent.interrupt()?.expect_status(exit::OK)
}
