//! Tests that a restarted agent resumes an interrupted load. A complete model starts without fetching anything.
//!
//! Three agents run on the same test node, one after the other: the first is stopped half-way, the second runs to the
//! end, and the third has nothing left to do. The test compares what the server sent to each. Killed agents are not
//! covered here.

use std::ops::Range;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::content::{Content, Target};
use e2e::origin::{Origin, shards};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Object, Operation};

use crate::MIB;

/// Rate limit of the server in bytes per second. A load takes some seconds.
const RATE: u64 = 100_000_000;
/// Share of the model in percent after which the load is stopped.
const STOP_PERCENT: u64 = 50;
/// Bytes that may be fetched twice: the blocks in flight at the time of the signal, one for each connection.
const MAX_IN_FLIGHT: u64 = 48 * MIB;

#[test]
pub(crate) fn after_a_stop_only_what_is_missing_is_fetched_slow() -> anyhow::Result<()> {
    let files = shards(2, 128 * MIB + 99);
    let site = TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, files)?;

    // Bytes in the buffer of a socket count as sent, so the limit depends on the number of connections.
    let agent = site.agent().option("--threads", "2").option("--connections", "2").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    site.wait_sent_percent(STOP_PERCENT, TIMEOUT)?;
    agent.interrupt()?.expect_status(exit::OK)?;
    for (file, target) in site.origin().files().iter().zip(site.targets()) {
        // Without a gate, only complete files may be visible.
        if target.path().exists() {
            target.verify_file(file.size)?;
        }
    }
    let before = fetched(site.origin());
    site.origin().server().log().clear();

    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    let after = fetched(site.origin());
    let twice: u64 = before.iter().zip(&after).map(|(before, after)| overlap(before, after)).sum();
    ensure!(twice <= MAX_IN_FLIGHT, "{twice} bytes were fetched twice: {before:?}, then {after:?}");

    site.origin().server().log().clear();
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.verify_files()?;
    let requests = site.origin().server().log().entries();
    ensure!(
        requests.len() == 1 && site.origin().request_count(Operation::List) == 1,
        "a complete model needs more than one listing: {requests:#?}"
    );
    Ok(())
}

/// With many complete files, the gate may release all of them before it holds the last file.
#[test]
fn a_model_of_which_only_the_last_file_is_missing_is_completed() -> anyhow::Result<()> {
    const FILES: usize = 200;
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(FILES, 4099))?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    let last = &site.origin().files()[FILES - 1];
    for version in 0..4 {
        site.origin().server().put(&last.key(), Object::synthetic(version, last.size));
        let target = Target::new(site.model_dir().join(&last.name), Content::Synthetic(version));
        let agent = site.agent().spawn()?;
        agent.wait_for(ALL_COMPLETE)?;
        agent.terminate()?.expect_status(exit::OK)?;
        target.verify_file(last.size)?;
    }
    Ok(())
}

/// The sent ranges of each file.
fn fetched(origin: &Origin) -> Vec<Vec<Range<u64>>> {
    origin.files().iter().map(|file| origin.sent_ranges(file)).collect()
}

/// Number of bytes that are in both lists. The ranges of one list do not overlap.
fn overlap(one: &[Range<u64>], other: &[Range<u64>]) -> u64 {
    one.iter().flat_map(|a| other.iter().map(|b| a.end.min(b.end).saturating_sub(a.start.max(b.start)))).sum()
}
