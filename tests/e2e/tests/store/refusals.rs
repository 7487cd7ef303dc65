//! Tests of permanent OSS failures. Exactly the readers that need bytes which cannot be fetched get an errno, never
//! zeros. Readers of all other bytes notice nothing.
//!
//! OSS permanently refuses one object, or one range of it. The agent's own tests cover transient failures.

use std::ops::Range;

use anyhow::{Context, ensure};
use e2e::agent::{AGENT_FAILED, FILES_VISIBLE, TIMEOUT, exit};
use e2e::events::{Event, named};
use e2e::origin::shards;
use e2e::reader::{KINDS, Outcome};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Object, Operation, Rule};

use crate::{MIB, reader_command};

/// Size of each file.
const SHARD: u64 = 48 * MIB;
/// The range that cannot be fetched.
const DENIED_RANGE: Range<u64> = 24 * MIB..24 * MIB + 4096;

/// Permanently refuses requests for the second object.
fn access_denied_rule() -> Rule {
    let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    Rule::new(fault).operation(Operation::Get).key("*-00002-of-*")
}

#[test]
fn denied_object_fails_only_its_readers_slow() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, SHARD))?;
    site.origin().server().faults().add(access_denied_rule());
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let (targets, copies) = (site.targets(), site.scratch_dir());
    let [first, refused, last] = &targets[..] else { anyhow::bail!("three files") };
    for kind in KINDS {
        let outcome = reader_command(kind, &copies).ops(1).run([refused], TIMEOUT)?;
        // Its bytes are not there, so a read that must not wait gets EAGAIN, which this reader accepts.
        let is_nowait = kind == "preadv2-nowait" && outcome == Outcome::Correct;
        ensure!(is_denied(&outcome) || is_nowait, "{kind} of the refused object: {outcome:?}");
        reader_command(kind, &copies).ops(2).spawn([first, last])?.expect_correct(TIMEOUT)?;
    }
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn denied_range_fails_only_its_readers() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, SHARD))?;
    site.origin().server().faults().add(access_denied_rule().range(DENIED_RANGE));
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let (targets, copies) = (site.targets(), site.scratch_dir());
    let refused = targets.get(1).context("the second file")?;
    // A mapping can grow over every byte of the file, so it needs the whole file.
    let mapping = reader_command("mmap-private", &copies).ops(1).range(0, 4096).run([refused], TIMEOUT)?;
    ensure!(is_denied(&mapping), "a mapping of the file with the refused range: {mapping:?}");
    for kind in ["pread", "splice", "io-uring", "dd"] {
        let reading = reader_command(kind, &copies).ops(1);
        let outcome = reading.clone().range(DENIED_RANGE.start + 100, 100).run([refused], TIMEOUT)?;
        ensure!(is_denied(&outcome), "{kind} of the refused range: {outcome:?}");
        // These ranges are in other blocks, because a block has at most 16 MiB.
        for offset in [0, SHARD - 4096] {
            reading.clone().range(offset, 4096).spawn([refused])?.expect_correct(TIMEOUT)?;
        }
    }
    agent.interrupt()?.expect_status(exit::OK)
}

#[test]
fn denied_range_is_logged_once() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, SHARD))?;
    site.origin().server().faults().add(access_denied_rule().range(DENIED_RANGE));
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let copies = site.scratch_dir();
    let refused = site.origin().files().get(1).context("the second file")?;
    let reading = reader_command("pread", &copies).range(DENIED_RANGE.start, 4096).ops(3).ignore_errnos();
    reading.spawn([&refused.target(&site.model_dir())])?.expect_correct(TIMEOUT)?;
    let ended = agent.interrupt()?;
    ended.expect_status(exit::OK)?;
    let errors: Vec<&Event> = ended.log.iter().filter(|event| event.is_error()).collect();
    let [error] = errors[..] else { anyhow::bail!("not one error: {errors:#?}") };
    let cause = error.str_field("cause");
    ensure!(
        error.name() == "block_failed" && cause.contains(&refused.key()) && cause.contains("AccessDenied"),
        "{}",
        error.line()
    );
    Ok(())
}

#[test]
fn load_that_cannot_complete_exits_with_an_error() -> anyhow::Result<()> {
    /// Exit status if OSS permanently refuses some objects.
    const MISSING: i32 = 10;
    let archive = |site: &TestNode, key: &str| {
        site.origin().server().put(key, Object::synthetic(1, MIB).storage_class("Archive"));
    };
    let refuse = |site: &TestNode, _: &str| {
        site.origin().server().faults().add(access_denied_rule());
    };
    let delete = |site: &TestNode, key: &str| {
        let fault = Fault::Delete { key: key.to_owned() };
        site.origin().server().faults().add(Rule::new(fault).operation(Operation::Get).times(1));
    };
    type SetUp = fn(&TestNode, &str);
    let failures: [(&str, SetUp); 3] =
        [("restore", archive), ("AccessDenied", refuse), ("does not exist", delete)];
    for (reason, set_up) in failures {
        let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(3, 4 * MIB))?;
        let files = site.origin().files();
        let refused = files.get(1).context("the second file")?;
        set_up(&site, &refused.key());
        let ended = site.agent().arg("--exit-when-complete").run()?;
        ended.expect_status(MISSING)?;
        let error = named(&ended.log, AGENT_FAILED).next().with_context(|| ended.log_text())?;
        let message = error.str_field("message");
        for part in ["1 of 3 files cannot be loaded", &refused.name, reason] {
            ensure!(message.contains(part), "no {part:?} in {message}");
        }
        // The other files are complete.
        for file in [&files[0], &files[2]] {
            file.target(&site.model_dir()).verify_file(file.size)?;
        }
        ensure!(!site.model_dir().join(&refused.name).exists(), "{reason}: incomplete and visible");
    }
    Ok(())
}

fn is_denied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Errno(text) if text.contains("EIO") || text.contains("EACCES"))
}
