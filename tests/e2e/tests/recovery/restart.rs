//! Tests of agent restarts and upgrades in the middle of a load. No reader fails, and no committed byte is fetched
//! again.

use std::ops::Range;

use anyhow::{bail, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::{Origin, shards};
use e2e::reader::Reader;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Operation, ReplyState};

use crate::recovery::keeper::{
    expect_eio, expect_takeover_timeout, held_reader, keepers, site, wait_keeper_exit,
};
use crate::{MIB, reader_command};

/// Rate limit of the server in bytes per second. Requests in flight at a stop finish before the drain timeout.
const RATE: u64 = 40_000_000;
const RESTARTS: u64 = 3;
/// Kinds of reads that use different paths in the kernel.
const KINDS: [&str; 5] = ["pread", "mmap-shared", "o-direct", "io-uring", "splice"];
/// Number of reads of each reader.
const READS: u64 = 12;
/// Logged by the keeper when the agent was stopped.
const AGENT_DETACHED: &str = "agent_detached";

#[test]
fn restart_fails_no_reader_and_refetches_nothing_slow() -> anyhow::Result<()> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(3, 64 * MIB + 77))?;
    let start = || site.agent().option("--threads", "1").option("--connections", "4").spawn();
    let mut readers: Vec<Reader> = Vec::new();
    let mut answered: Vec<Vec<Range<u64>>> = vec![Vec::new(); site.origin().files().len()];
    let mut agent = start()?;
    for restart in 1..=RESTARTS {
        agent.wait_for(FILES_VISIBLE)?;
        for (kind, seed) in KINDS.into_iter().zip(restart * 100..) {
            let reading = reader_command(kind, &site.scratch_dir()).seed(seed).ops(READS);
            readers.push(reading.spawn(&site.targets())?);
        }
        // Counts only the bytes sent to this agent, because the server's log was cleared.
        site.origin().wait_sent(site.origin().size() / 5, TIMEOUT)?;
        let count = keepers(&site.model_dir())?.len();
        ensure!(count == 1, "{count} keepers");
        agent.hand_over()?;
        if restart == 1 {
            // The keeper survives all restarts, and always writes to the log of the first agent.
            agent.wait_for(AGENT_DETACHED)?;
        }
        for target in site.targets() {
            ensure!(target.path().exists(), "{} is no longer visible", target.path().display());
        }
        check_no_refetch(site.origin(), &mut answered)?;
        // A reader that starts while no agent runs.
        readers.push(reader_command("pread", &site.scratch_dir()).tail(4096).spawn(&site.targets())?);
        agent = start()?;
    }
    agent.wait_for(ALL_COMPLETE)?;
    check_no_refetch(site.origin(), &mut answered)?;
    for reader in readers {
        reader.expect_correct(TIMEOUT)?;
    }
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}

/// Checks that no range was sent completely that had been sent completely before, and adds the new ranges to
/// `answered`.
fn check_no_refetch(origin: &Origin, answered: &mut [Vec<Range<u64>>]) -> anyhow::Result<()> {
    for (file, before) in origin.files().iter().zip(answered) {
        let key = file.key();
        let whole = |entry: &oss_server::Entry| {
            entry.operation == Operation::Get && entry.key == key && entry.state == ReplyState::Complete
        };
        for range in origin.server().log().select(whole).into_iter().filter_map(|entry| entry.range) {
            let twice = before.iter().find(|known| known.start < range.end && range.start < known.end);
            if let Some(known) = twice {
                bail!("{key}: {range:?} was fetched, although {known:?} was ready");
            }
            before.push(range);
        }
    }
    origin.server().log().clear();
    Ok(())
}

#[test]
fn readers_fail_at_the_restart_deadline() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = site.agent().option("--restart-deadline", "1").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = held_reader(&site, &agent)?;
    agent.hand_over()?;
    expect_takeover_timeout(&site, &agent, reader)?;
    wait_keeper_exit(&site)
}

#[test]
fn zero_restart_deadline_fails_readers_at_once() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = site.agent().option("--restart-deadline", "0").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let open = std::fs::File::open(site.targets()[1].path())?;
    agent.hand_over()?;
    expect_eio(&open)?;
    ensure!(!site.targets()[1].path().exists(), "an incomplete file is still visible");
    drop(open);
    wait_keeper_exit(&site)
}
