//! Tests of `--on-change restart`, for objects that change in OSS during a load. The new version is loaded as a new
//! file, and no reader ever sees a mix of both versions. `--on-change fail` is covered by `faults`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use anyhow::{Context, ensure};
use e2e::agent::{AGENT_DIED, ALL_COMPLETE, AgentCommand, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::content::Content;
use e2e::events::named;
use e2e::origin::{ModelFile, shards};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::errno::Errno;
use oss_server::{Config, Object};

use crate::recovery::keeper::wait_keeper_exit;
use crate::{MIB, reader_command};

/// Rate limit of the server in bytes per second. The load lasts for some more seconds after the change.
const RATE: u64 = 10_000_000;
const SHARD: u64 = 32 * MIB + 77;
/// Seed of the new version.
const NEW_SEED: u64 = 77;
/// The agent restarts to load the new version.
const AGENT_RESTARTING: &str = "agent_restarting";

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(3, SHARD))
}

fn agent_command(site: &TestNode) -> AgentCommand {
    site.agent().option("--on-change", "restart").option("--threads", "1").option("--connections", "4")
}

#[test]
pub(crate) fn changed_object_is_reloaded_without_disturbing_other_readers_slow() -> anyhow::Result<()> {
    let site = site()?;
    let agent = agent_command(&site).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let [changing, other, _] = &site.targets()[..] else { anyhow::bail!("three files") };
    // This descriptor stays open during the change, and refers to the old version.
    let old = File::open(changing.path())?;
    let reader = reader_command("mmap-private", &site.scratch_dir()).range(0, SHARD).spawn([other])?;
    agent.wait_for(READER_HELD)?;
    let file = site.origin().files()[0].clone();
    let new = ModelFile { content: Content::Synthetic(NEW_SEED), ..file.clone() };
    site.origin().server().put(&file.key(), Object::synthetic(NEW_SEED, SHARD));
    agent.wait_for(AGENT_RESTARTING)?;
    site.origin().server().set_rate(0);
    let before = agent.log().snapshot().len();
    agent.wait_for(ALL_COMPLETE)?;
    ensure!(agent.log().snapshot().len() > before, "the load was complete before the restart");
    agent.wait_for("agent_detached")?;
    ensure!(named(&agent.log().snapshot(), AGENT_DIED).count() == 0, "a planned restart is no death");
    reader.expect_correct(TIMEOUT)?;
    new.target(&site.model_dir()).verify_file(SHARD)?;
    for (file, target) in site.origin().files().iter().zip(site.targets()).skip(1) {
        target.verify_file(file.size)?;
    }
    // A read of the old version returns its own bytes or an error, but never bytes of the new version.
    for offset in [0, SHARD / 2, SHARD - 64] {
        let mut bytes = [0; 64];
        match old.read_exact_at(&mut bytes, offset) {
            Ok(()) => changing.check(offset, &bytes).context("the old version through its descriptor")?,
            Err(error) => ensure!(error.raw_os_error() == Some(Errno::EIO as i32), "{error}"),
        }
    }
    drop(old);
    let ended = agent.interrupt()?;
    ended.expect_status(exit::OK)?;
    // The error names both versions.
    ended.expect_event("file_failed", &["expected ETag"])?;
    wait_keeper_exit(&site)
}

#[test]
fn deleted_object_is_dropped_from_the_load() -> anyhow::Result<()> {
    // The files are no series, because a gap in a series is an error.
    let files = ["a.bin", "b.bin", "c.bin"].map(|name| ModelFile::synthetic(name, SHARD));
    let site = TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, files.into())?;
    let agent = agent_command(&site).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    site.origin().server().delete(&site.origin().files()[2].key());
    agent.wait_for(AGENT_RESTARTING)?;
    site.origin().server().set_rate(0);
    agent.wait_for(ALL_COMPLETE)?;
    let [first, second, deleted] = &site.targets()[..] else { anyhow::bail!("three files") };
    first.verify_file(SHARD)?;
    second.verify_file(SHARD)?;
    ensure!(!deleted.path().exists(), "the deleted object has a file");
    agent.terminate()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}

#[test]
fn command_keeps_running_when_an_object_changes() -> anyhow::Result<()> {
    let site = site()?;
    let go = site.scratch_dir().join("go");
    let script = format!("until [ -e {} ]; do sleep 0.1; done; exit 17", go.display());
    let agent = agent_command(&site).command(["sh", "-c", &script]).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let file = site.origin().files()[0].clone();
    site.origin().server().put(&file.key(), Object::synthetic(NEW_SEED, SHARD));
    agent.wait_for(AGENT_RESTARTING)?;
    site.origin().server().set_rate(0);
    agent.wait_for(ALL_COMPLETE)?;
    std::fs::write(go, "")?;
    agent.wait()?.expect_status(17)?;
    wait_keeper_exit(&site)
}
