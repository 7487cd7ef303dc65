//! Tests that only the readers of wrong bytes are ended when a checksum fails.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, READER_HELD, exit};
use e2e::events::named;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};

use super::engine::{Answer, Engine, Named};
use crate::MIB;

const SHARD: u64 = 24 * MIB;
/// The offset of the wrong byte, which is not in the first block.
const WRONG: u64 = 3_000_000;
/// An offset whose block comes late, and so keeps the file unverified.
const LATE: u64 = 20_000_000;
const READER_KILLED: &str = "reader_killed";

#[test]
fn only_the_reader_of_wrong_bytes_is_killed_with_pid() -> anyhow::Result<()> {
    read_wrong_bytes_once(Named::ByPid)
}

#[test]
fn only_the_reader_of_wrong_bytes_is_killed_with_cgroup() -> anyhow::Result<()> {
    read_wrong_bytes_once(Named::ByCgroup)
}

fn read_wrong_bytes_once(named_by: Named) -> anyhow::Result<()> {
    let site = site()?;
    let faults = site.origin().server().faults();
    let flip = faults.add(flip());
    let stall = faults.add(stall());
    let mut misled = engine(&site)?;
    let mut header_reader = engine(&site)?;
    let mut mapper = engine(&site)?;
    let agent = misled.name_to(site.agent(), named_by)?.option("--log-level", "debug").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;

    mapper.send("page = mmap.mmap(os.open(path, 0), 0, prot=mmap.PROT_READ)")?;
    agent.wait_for(READER_HELD)?;
    misled.run(&read_at(WRONG))?;
    header_reader.run(&read_at(0))?;
    flip.remove();
    stall.remove();

    misled.expect_killed()?;
    let killed = agent.wait_for(READER_KILLED)?;
    ensure!(killed.field("pid") == Some(&misled.pid().into()), "{}", killed.line());
    ensure!(killed.line().contains("checksum"), "{}", killed.line());

    // A mapping that has waited for the whole file begins after the second download.
    ensure!(mapper.answer()? == Answer::Done);
    let mut right = [0];
    site.targets()[0].fill(WRONG, &mut right)?;
    mapper.run(&format!("assert page[{WRONG}] == {}", right[0]))?;

    agent.wait_for(ALL_COMPLETE)?;
    header_reader.run("pass")?;
    site.verify_files()?;
    let ended = agent.terminate()?;
    ensure!(named(&ended.log, READER_KILLED).count() == 1, "{}", ended.log_text());
    ended.expect_status(exit::OK)
}

/// Nothing tells which block is wrong if both downloads are.
#[test]
fn readers_of_a_file_that_stays_wrong_are_killed() -> anyhow::Result<()> {
    let site = site()?;
    site.origin().server().faults().add(flip());
    let stall = site.origin().server().faults().add(stall());
    let mut reader = engine(&site)?;
    let mut opener = engine(&site)?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;

    reader.run(&read_at(WRONG))?;
    opener.run("os.open(path, 0)")?;
    stall.remove();

    reader.expect_killed()?;
    agent.wait_for(READER_KILLED)?;
    agent.interrupt()?;
    opener.run("pass")
}

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config::default(), shards(1, SHARD))
}

fn engine(site: &TestNode) -> anyhow::Result<Engine> {
    Engine::start(site.targets()[0].path())
}

fn flip() -> Rule {
    Rule::new(Fault::Flip { offset: WRONG }).operation(Operation::Get).at(WRONG)
}

fn stall() -> Rule {
    Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).at(LATE)
}

fn read_at(offset: u64) -> String {
    format!("os.pread(os.open(path, 0), 1, {offset})")
}
