//! Tests of the gate, which holds readers of incomplete files. It has two ways to do so: at each read and mmap(2) where
//! the kernel has pre-content events, and at open(2) elsewhere.

use anyhow::{bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT, exit};
use e2e::origin::shards;
use e2e::reader::{Outcome, Reader};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::Config;

use crate::recovery::keeper::{expect_takeover_timeout, kill_agent, wait_keeper_exit};
use crate::{MIB, reader_command};

/// Rate limit of the server in bytes per second. A reader of a whole file waits until the test removes the limit.
const RATE: u64 = 2_000_000;
const FILE: u64 = 48 * MIB + 77;
const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Tmpfs];

struct GatedLoad {
    site: TestNode,
    agent: Agent,
}

impl GatedLoad {
    fn start(file_system: FileSystem, options: &[&str]) -> anyhow::Result<Self> {
        let site = TestNode::new(file_system, Config { rate: RATE, ..Config::default() }, shards(2, FILE))?;
        let start = options.chunks(2).fold(site.agent(), |start, pair| start.option(pair[0], pair[1]));
        let agent = start.spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        Ok(Self { site, agent })
    }

    /// Starts a reader of the whole second file, and waits until it is held.
    fn held_reader(&self, kind: &str) -> anyhow::Result<Reader> {
        let reading = reader_command(kind, &self.site.scratch_dir()).range(0, FILE).ops(1);
        let reader = reading.spawn(&self.site.targets()[1..])?;
        self.agent.wait_for(READER_HELD)?;
        Ok(reader)
    }

    /// Completes the load, and checks that these readers see correct bytes.
    fn complete(self, readers: impl IntoIterator<Item = Reader>) -> anyhow::Result<()> {
        self.site.origin().server().set_rate(0);
        for reader in readers {
            reader.expect_correct(TIMEOUT)?;
        }
        self.agent.wait_for(ALL_COMPLETE)?;
        self.agent.terminate()?.expect_status(exit::OK)?;
        self.site.verify_files()?;
        wait_keeper_exit(&self.site)
    }
}

#[test]
fn gate_mode_depends_on_the_file_system_slow() -> anyhow::Result<()> {
    for (file_system, mode) in FILE_SYSTEMS.into_iter().zip(["pre-content", "open"]) {
        let scene = GatedLoad::start(file_system, &[])?;
        let event = scene.agent.wait_for(GATE_CHOSEN)?;
        ensure!(event.str_field("mode").starts_with(mode), "{}: {}", file_system.name(), event.line());
        scene.agent.interrupt()?.expect_status(exit::OK)?;
        wait_keeper_exit(&scene.site)?;
    }
    Ok(())
}

/// The kernel sends no event when mremap(2) grows a mapping.
#[test]
fn gate_holds_a_reader_that_grows_its_mapping() -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        let scene = GatedLoad::start(file_system, &[])?;
        let reader = scene.held_reader("mremap")?;
        scene.complete([reader])?;
    }
    Ok(())
}

#[test]
fn open_calls_are_held_while_no_agent_runs() -> anyhow::Result<()> {
    let mut scene = GatedLoad::start(FileSystem::Tmpfs, &[])?;
    let held = scene.held_reader("mmap-private")?;
    kill_agent(&mut scene.agent)?;
    let late = reader_command("mmap-shared", &scene.site.scratch_dir()).range(0, FILE).ops(1);
    let mut late = late.spawn(&scene.site.targets()[..1])?;
    let first = std::mem::replace(&mut scene.agent, scene.site.agent().spawn()?);
    scene.agent.wait_for(FILES_VISIBLE)?;
    ensure!(late.process().is_running()?, "a reader continued without an agent");
    scene.complete([held, late])?;
    drop(first);
    Ok(())
}

#[test]
fn open_calls_fail_when_no_agent_takes_over() -> anyhow::Result<()> {
    let mut scene = GatedLoad::start(FileSystem::Tmpfs, &["--takeover-deadline", "1"])?;
    let reader = scene.held_reader("mmap-private")?;
    kill_agent(&mut scene.agent)?;
    expect_takeover_timeout(&scene.site, &scene.agent, reader)?;
    wait_keeper_exit(&scene.site)
}

#[test]
fn open_calls_fail_when_the_objects_are_deleted() -> anyhow::Result<()> {
    let scene = GatedLoad::start(FileSystem::Tmpfs, &[])?;
    let reader = scene.held_reader("mmap-private")?;
    for file in scene.site.origin().files() {
        scene.site.origin().server().delete(&file.key());
    }
    match reader.wait(TIMEOUT)? {
        Outcome::Errno(_) => {}
        other => bail!("{other:?}"),
    }
    scene.agent.interrupt()?;
    wait_keeper_exit(&scene.site)
}
