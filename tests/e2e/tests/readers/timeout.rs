//! Tests of how long a reader waits for bytes that do not arrive.

use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::shards;
use e2e::reader::Outcome;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};

use crate::{MIB, reader_command};

/// Event after 10 s in which requests fail.
const REQUESTS_FAILING: &str = "requests_failing";

/// A server that does not answer requests for objects.
fn silent_site(files: usize) -> anyhow::Result<TestNode> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(files, 4 * MIB))?;
    let silence = Fault::Stall { after: None, time: None };
    site.origin().server().faults().add(Rule::new(silence).operation(Operation::Get));
    Ok(site)
}

#[test]
fn readers_outlast_refused_connections_slow() -> anyhow::Result<()> {
    let site = silent_site(2)?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let server = site.origin().server();
    server.set_refusing(true)?;
    server.faults().clear();
    let (targets, copies) = (site.targets(), site.scratch_dir());
    let readers: Vec<_> =
        targets.iter().map(|target| reader_command("cp", &copies).ops(1).spawn([target])).collect();
    let failing = agent.wait_for(REQUESTS_FAILING)?;
    ensure!(failing.str_field("cause").contains("refused"), "{}", failing.line());
    server.set_refusing(false)?;
    for reader in readers {
        reader?.expect_correct(TIMEOUT)?;
    }
    agent.wait_for("requests_recovered")?;
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn the_reader_timeout_ends_the_wait_for_a_silent_server() -> anyhow::Result<()> {
    let site = silent_site(1)?;
    let agent = site.agent().option("--reader-timeout", "3").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let (targets, copies) = (site.targets(), site.scratch_dir());
    let reading = reader_command("pread", &copies).ops(1);
    let outcome = reading.run(&targets, TIMEOUT)?;
    ensure!(matches!(&outcome, Outcome::Errno(text) if text.contains("EIO")), "{outcome:?}");
    let failed = agent.wait_for("block_failed")?;
    ensure!(failed.str_field("cause").contains("3 s (--reader-timeout)"), "{}", failed.line());
    let denied = agent.wait_for("reader_denied")?;
    let waited = denied.field("wait_ms").and_then(serde_json::Value::as_u64).context("the wait")?;
    ensure!(Duration::from_millis(waited) >= Duration::from_secs(3), "{}", denied.line());
    // The next read tries again.
    site.origin().server().faults().clear();
    reading.spawn(&targets)?.expect_correct(TIMEOUT)?;
    agent.interrupt()?.expect_status(exit::OK)
}
