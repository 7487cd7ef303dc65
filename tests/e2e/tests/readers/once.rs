//! Tests that each byte of the model is fetched exactly once. This holds however many readers request it at the same
//! time.
//!
//! The proof is the server's request log: the ranges sent of each object must add up to the object, without overlaps or
//! gaps.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use e2e::traffic::{Load, repeat_after_stalls};
use oss_server::Config;

use crate::{MIB, reader_command};

/// Rate limit of the server in bytes per second. It is low enough that the readers need missing bytes, and so high
/// that a block of one of 8 connections takes far less than the second after which it would be hedged.
const RATE: u64 = 100_000_000;
/// Kinds of readers, four of each. Some need the same ranges: mappings and digests need the whole file.
const KINDS: [&str; 4] = ["pread", "mmap-shared", "io-uring", "sha256sum"];

#[test]
fn each_byte_is_fetched_by_one_request_slow() -> anyhow::Result<()> {
    repeat_after_stalls(load_with_readers)
}

fn load_with_readers() -> anyhow::Result<Load> {
    let files = shards(3, 64 * MIB + 77);
    let site = TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, files)?;
    let (targets, copies) = (site.targets(), site.scratch_dir());
    let agent = site.agent().few_connections().option("--log-level", "debug").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let readers = (0..16)
        .map(|index| {
            let kind = KINDS[index % KINDS.len()];
            let ops = if kind == "sha256sum" { 1 } else { 200 };
            // Two readers of each kind have the same seed, and so read the same ranges.
            reader_command(kind, &copies).seed(index as u64 / 8).ops(ops).spawn(&targets)
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    for reader in readers {
        reader.expect_correct(TIMEOUT)?;
    }
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    Ok((vec![ended], check_ranges(&site)))
}

fn check_ranges(site: &TestNode) -> anyhow::Result<()> {
    for file in site.origin().files() {
        let ranges = site.origin().sent_ranges(file);
        let mut end = 0;
        for range in &ranges {
            ensure!(
                range.start == end,
                "{}: bytes between {end} and {} were sent twice or never: {ranges:?}",
                file.name,
                range.start
            );
            end = range.end;
        }
        ensure!(end == file.size, "{}: {end} of {} bytes fetched", file.name, file.size);
    }
    let sent = site.origin().bytes_sent();
    ensure!(sent == site.origin().size(), "{sent} bytes sent for a model of {}", site.origin().size());
    Ok(())
}
