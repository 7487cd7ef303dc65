//! Tests that the kernel lock stops each process that would get zeros, and no other.
//!
//! They pass with each kind of lock. An emulated kernel takes the one at tracepoints if it is booted with
//! `sysctl.kernel.ftrace_enabled=0`.

use std::fs;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, exit};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::{FileSystem, hide_bpf_file_system, run};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};

use super::lock::{LOCK_ATTACHED, expect_lock, lock_prefix, locks_of};
use crate::readers::engine::{Answer, Engine, Named};
use crate::recovery::keeper::{kill_agent, kill_with_keeper};

const SHARD: u64 = 1 << 20;
const OPEN: &str = "file = os.open(path, 0)";
const READ: &str = "os.pread(file, 1, 4096)";
const MAP: &str = "mmap.mmap(file, 0, prot=mmap.PROT_READ)[4096]";
const SEEK_DATA: &str = "os.lseek(file, 0, os.SEEK_DATA)";
const FIEMAP: &str = "fcntl.ioctl(file, 0xc020660b, bytes(8) + (4096).to_bytes(8, 'little') + bytes(16))";

#[test]
fn a_search_for_holes_is_stopped_with_pid_slow() -> anyhow::Result<()> {
    search_for_holes(&Load::stalled(FileSystem::Ext4)?, Named::ByPid)
}

#[test]
fn a_search_for_holes_is_stopped_with_cgroup_and_no_bpf_file_system_slow() -> anyhow::Result<()> {
    let load = Load::stalled(FileSystem::Ext4)?;
    hide_bpf_file_system()?;
    search_for_holes(&load, Named::ByCgroup)
}

fn search_for_holes(load: &Load, named_by: Named) -> anyhow::Result<()> {
    let [mut seeker, mut mapper, mut bystander] = [load.engine()?, load.engine()?, load.engine()?];
    let agent = seeker.name_to(load.site.agent(), named_by)?.spawn()?;
    agent.wait_for(FILES_VISIBLE)?;

    if opens_wait(&agent)? {
        seeker.send(&format!("{OPEN}; assert {SEEK_DATA} == 0"))?;
        agent.wait_for(READER_HELD)?;
        load.complete(agent)?;
        ensure!(seeker.answer()? == Answer::Done);
        return Ok(());
    }

    for (engine, search) in [(&mut seeker, SEEK_DATA), (&mut mapper, FIEMAP)] {
        engine.run(OPEN)?;
        engine.send(search)?;
        expect_stopped(engine).context(search)?;
    }

    bystander.run(&format!("{OPEN}; os.lseek(file, 3, os.SEEK_SET); os.lseek(file, 0, os.SEEK_HOLE)"))?;
    load.use_other_files(&mut bystander)?;
    load.complete(agent)?;
    bystander.run(&format!("{SEEK_DATA}; {FIEMAP}"))
}

#[test]
fn readers_are_stopped_without_agent_and_keeper_with_pid_slow() -> anyhow::Result<()> {
    kill_agent_and_keeper(FileSystem::Ext4, Named::ByPid)
}

#[test]
fn readers_are_stopped_without_agent_and_keeper_with_cgroup_slow() -> anyhow::Result<()> {
    kill_agent_and_keeper(FileSystem::Tmpfs, Named::ByCgroup)
}

fn kill_agent_and_keeper(file_system: FileSystem, named_by: Named) -> anyhow::Result<()> {
    let load = Load::stalled(file_system)?;
    let [mut waiting, mut mapping, mut idle] = [load.engine()?, load.engine()?, load.engine()?];
    let [mut later, mut bystander] = [load.engine()?, load.engine()?];
    let command = waiting.name_to(load.site.agent(), named_by)?;

    // The lock must not take the end of one agent, or the start of the next, for the end of both processes.
    let mut first = command.spawn()?;
    first.wait_for(FILES_VISIBLE)?;
    expect_lock(&first)?;
    println!("\nhooks: {}", first.wait_for(LOCK_ATTACHED)?.str_field("hooks"));
    // Where open(2) waits, no descriptor is idle.
    let has_idle_descriptor = !opens_wait(&first)?;
    if has_idle_descriptor {
        idle.run(OPEN)?;
    }
    for (engine, access) in [(&mut waiting, READ), (&mut mapping, MAP)] {
        engine.send(&format!("{OPEN}; {access}"))?;
        wait_until_held(engine)?;
    }
    load.use_other_files(&mut bystander)?;
    kill_agent(&mut first)?;
    let mut agent = command.spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    wait_until_held(&mut waiting)?;
    wait_until_held(&mut mapping)?;
    load.use_other_files(&mut bystander)?;

    kill_with_keeper(&mut agent, &load.site.model_dir())?;

    expect_stopped(&mut waiting).context("a waiting read")?;
    expect_stopped(&mut mapping).context("a waiting mapping")?;
    if has_idle_descriptor {
        idle.send(READ)?;
        expect_stopped(&mut idle).context("a read through an older descriptor")?;
    }
    later.send(&format!("{OPEN}; {READ}"))?;
    expect_stopped(&mut later).context("a later reader")?;
    bystander.run("os.stat(path); os.open(path, os.O_PATH); os.listdir(os.path.dirname(path))")?;
    load.use_other_files(&mut bystander)?;

    load.complete(load.site.agent().spawn()?)?;
    bystander.run(&format!("{OPEN}; {READ}; {MAP}; {SEEK_DATA}"))?;
    let left = locks_of(&lock_prefix(&load.site.model_dir())?)?;
    ensure!(left.is_empty(), "locks are left after a complete load: {left:?}");
    Ok(())
}

fn opens_wait(agent: &Agent) -> anyhow::Result<bool> {
    Ok(agent.wait_for(GATE_CHOSEN)?.str_field("mode") == "open")
}

fn wait_until_held(engine: &mut Engine) -> anyhow::Result<()> {
    let path = format!("/proc/{}/stack", engine.pid());
    eventually(|| {
        let stack = fs::read_to_string(&path)?;
        ensure!(stack.contains("fanotify"), "the engine is not held: {stack}");
        Ok(())
    })
}

fn expect_stopped(engine: &mut Engine) -> anyhow::Result<()> {
    let answer = engine.answer()?;
    ensure!(matches!(answer, Answer::Killed | Answer::Errno(libc::EIO)), "{answer:?}");
    Ok(())
}

/// A model of which the store sends only the first of two files. Its locks end with the test's mount namespace.
struct Load {
    site: TestNode,
}

impl Load {
    fn stalled(file_system: FileSystem) -> anyhow::Result<Self> {
        let site = TestNode::new(file_system, Config::default(), shards(2, SHARD))?;
        run(Command::new("mount").args(["-t", "bpf", "bpf", "/sys/fs/bpf"]))?;
        let stall = Fault::Stall { after: None, time: None };
        site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get).key("*-00002-of-*"));
        Ok(Self { site })
    }

    /// An engine for the incomplete file.
    fn engine(&self) -> anyhow::Result<Engine> {
        Engine::start(self.site.targets()[1].path())
    }

    /// Does with the complete file and with a foreign one all that a lock refuses.
    fn use_other_files(&self, engine: &mut Engine) -> anyhow::Result<()> {
        let [complete, _] = &self.site.targets()[..] else { bail!("not two files") };
        let foreign = self.site.scratch_dir().join("foreign");
        fs::write(&foreign, [1; 8192])?;

        for path in [complete.path(), &foreign] {
            let open = format!("other = os.open('{}', 0)", path.display());
            let uses = [MAP, READ, SEEK_DATA].join("; ").replace("file", "other");
            engine.run(&format!("{open}; {uses}; fcntl.flock(other, fcntl.LOCK_SH); os.close(other)"))?;
        }
        // The descriptor of a fanotify group has the same inode.
        engine.run("other = os.eventfd(0); fcntl.flock(other, fcntl.LOCK_SH); os.close(other)")
    }

    fn complete(&self, agent: Agent) -> anyhow::Result<()> {
        self.site.origin().server().faults().clear();
        agent.wait_for(ALL_COMPLETE)?;
        self.site.verify_files()?;
        agent.terminate()?.expect_status(exit::OK)
    }
}
