//! Tests with tight resource limits and large models. They cover little memory, few file descriptors, many readers and
//! many files. Every load completes, and every byte is right.

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::Barrier;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, AgentCommand, FILES_VISIBLE, exit};
use e2e::content::Target;
use e2e::memory_cgroup::MemoryCgroup;
use e2e::origin::{ModelFile, shards};
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use oss_server::Config;

use crate::MIB;

/// Memory limit of an agent with its page cache.
const MEMORY_LIMIT: u64 = 256 * MIB;
/// Size of the model: six times the limit.
const MODEL_BYTES: u64 = 1536 * MIB;
const READERS: u64 = 1000;
/// Fewer descriptors than readers.
const FEW_DESCRIPTORS: &str = "--nofile=1400:1400";
const FILES: u64 = 10_000;

#[test]
fn load_completes_with_less_memory_than_the_model_slow() -> anyhow::Result<()> {
    let cgroup = MemoryCgroup::with_limit(MEMORY_LIMIT)?;
    // On the machine's own disk: a loop device would cache every byte a second time.
    let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(2, MODEL_BYTES / 2))?;
    let [shell, option, join] = cgroup.wrapper();
    let agent = site.agent().wrapped_by([&shell, &option, &join]).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    ensure!(cgroup.oom_kills()? == 0, "the OOM killer has killed a process");
    // The kernel may exceed `memory.max` a little for a moment (Documentation/admin-guide/cgroup-v2.rst).
    let peak = cgroup.peak_usage()?;
    ensure!((MEMORY_LIMIT / 2..MEMORY_LIMIT * 2).contains(&peak), "the peak was {peak} bytes");
    agent.terminate()?.expect_status(exit::OK)?;
    crate::recovery::keeper::wait_keeper_exit(&site)?;
    site.verify_files()
}

/// Reads and verifies a page in each of `readers` threads. They start at the same time and read different pages.
fn read_all_at_once(targets: &[Target], size: u64, readers: u64) -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    let barrier = Barrier::new(usize::try_from(readers)?);
    let read = |reader: u64| -> anyhow::Result<()> {
        let target = &targets[usize::try_from(reader)? % targets.len()];
        let offset = (size - 4096) / readers * reader;
        barrier.wait();
        let mut bytes = vec![0; 4096];
        fs::File::open(target.path())?.read_exact_at(&mut bytes, offset)?;
        Ok(target.check(offset, &bytes)?)
    };
    std::thread::scope(|scope| {
        let builder = || std::thread::Builder::new().stack_size(256 << 10);
        let thread = |reader| builder().spawn_scoped(scope, move || read(reader));
        let threads = (0..readers).map(thread).collect::<Result<Vec<_>, _>>()?;
        for thread in threads {
            thread.join().ok().context("a reader panicked")??;
        }
        Ok(())
    })
}

/// Loads a model in one or two seconds while many readers read it at the same time.
fn load_under_many_readers(prepare: impl FnOnce(AgentCommand) -> AgentCommand) -> anyhow::Result<()> {
    let (config, size) = (Config { rate: 40_000_000, ..Config::default() }, 48 * MIB);
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, size))?;
    let agent = prepare(site.agent()).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    read_all_at_once(&site.targets(), size, READERS)?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn thousand_concurrent_readers_are_served_slow() -> anyhow::Result<()> {
    load_under_many_readers(|start| start)
}

#[test]
fn low_descriptor_limit_delays_readers_without_errors_slow() -> anyhow::Result<()> {
    load_under_many_readers(|start| start.wrapped_by(["prlimit", FEW_DESCRIPTORS]))
}

#[test]
fn ten_thousand_files_are_loaded_slow() -> anyhow::Result<()> {
    let files =
        (0..FILES).map(|at| ModelFile::synthetic(&format!("{:02}/{at:05}.bin", at % 100), 3000 + at % 3000));
    let site = TestNode::new(FileSystem::Ext4, Config::default(), files.collect())?;
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn a_download_with_any_limit_on_threads_completes_or_names_the_limit() -> anyhow::Result<()> {
    let site = TestNode::on_disk(Scratch::directory()?, Config::default(), shards(4, MIB))?;
    // The limit counts the threads of a real user, and does not apply to root's capabilities.
    let user = format!("--ruid={}", 100_000 + std::process::id());
    for limit in 2..40 {
        let download = site.agent().subcommand("download").arg(site.origin().path()).arg(site.model_dir());
        let nproc = format!("--nproc={limit}");
        let wrapper = ["setpriv", &user, "--bounding-set=-all", "prlimit", &nproc];
        let ended = download.option("--threads", "2").wrapped_by(wrapper).run()?;
        if ended.expect_status(exit::OK).is_ok() {
            ensure!(limit > 4, "{limit} threads were enough");
            return site.verify_files();
        }
        let log = ended.log_text();
        ensure!(log.contains("thread") && !log.contains("panicked"), "{limit}: {log}");
    }
    anyhow::bail!("no limit was high enough")
}
