//! Tests that stalled requests are replaced. When a reply stalls while others arrive, its remaining range is requested
//! again, each byte is written once, and the stalled request is cancelled.
//!
//! The server holds some replies for longer than any test lasts. The test compares the server's log with the agent's
//! log and does not measure time.

use std::time::Duration;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, REQUEST_STALLED, exit};
use e2e::events::named;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, ReplyState, Rule};

use crate::MIB;

/// Rate limit of the server in bytes per second. The load continues for a while after the first responses have stalled.
const RATE: u64 = 100_000_000;
/// Number of responses that never start, and of those that stall in the body.
const STALLED_REPLIES: u64 = 3;

#[test]
fn stalled_request_is_reissued_and_written_once() -> anyhow::Result<()> {
    let site =
        TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(2, 128 * MIB))?;
    for after in [None, Some(MIB)] {
        let stall = Fault::Stall { after, time: Some(Duration::from_secs(3600)) };
        site.origin()
            .server()
            .faults()
            .add(Rule::new(stall).operation(Operation::Get).skip(8).times(STALLED_REPLIES));
    }
    let agent = site.agent().option("--log-level", "debug").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    let stalled = named(&ended.log, REQUEST_STALLED).count();
    ensure!(stalled as u64 >= STALLED_REPLIES, "only {stalled} stalled requests were replaced");
    // Each byte was written once: the agent kept the bytes of the stalled responses, and requested only the rest.
    let cancelled = site.origin().server().log().count(|entry| entry.state == ReplyState::Gone);
    ensure!(cancelled as u64 >= STALLED_REPLIES, "the agent cancelled only {cancelled} responses");
    let sent = site.origin().bytes_sent();
    let least = site.origin().size();
    ensure!(sent < least + 2 * STALLED_REPLIES * MIB, "{sent} bytes sent for a model of {least}");
    Ok(())
}
