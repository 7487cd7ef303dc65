//! Tests the kernel locks of a whole node. They refuse no foreign file, do not stay behind, serve many models, and are not
//! skipped by a kernel that preempts.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, FILES_VISIBLE, exit};
use e2e::doctor::DoctorReport;
use e2e::eventually::eventually;
use e2e::origin::ModelFile;
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::status_client::run_subcommand;
use e2e::test_node::TestNode;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use oss_server::{Config, Fault, Operation, Rule};

use super::count_from;
use super::features::Kernel;
use super::lock::{LOCK_ATTACHED, expect_lock, lock_prefix, locks_of};
use crate::recovery::keeper::kill_with_keeper;

/// Models of a node, unless `OSSC_TEST_MODELS` is set.
const MODELS: usize = 3;
/// The only file of the model.
const FILE: &str = "weights.bin";
/// Threads that keep a processor busy in the programs of the lock: the most for which docs/reference/kernels.md promises that
/// the kernel skips no check.
const BUSY_THREADS: usize = 3;
/// Opens of a locked file among these threads.
const OPENS: usize = 300;

/// Subvolumes repeat inode numbers, and a snapshot also repeats their generations.
#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn a_lock_leaves_other_subvolumes_alone() -> anyhow::Result<()> {
    let site = stalled_node(FileSystem::Btrfs)?;
    let [own, other, snapshot] = ["own", "other", "snapshot"].map(|name| site.disk().path().join(name));
    let subvolume =
        |task: &str, paths: &[&Path]| run(Command::new("btrfs").args(["subvolume", task]).args(paths));
    subvolume("create", &[&own])?;
    subvolume("create", &[&other])?;
    let mut foreign: Vec<_> = (0..40).map(|number| other.join(number.to_string())).collect();
    foreign.iter().try_for_each(|path| fs::write(path, "foreign"))?;
    let model = Model::new(own.join("model"))?;
    let abandoned = model.abandon(&site.agent());
    if !Kernel::running()?.describes_modules() {
        let error = abandoned.err().context("btrfs has a lock")?;
        ensure!(error.to_string().contains("lacks type information for btrfs"), "{error:#}");
        return Ok(());
    }
    abandoned?;
    subvolume("snapshot", &[&own, &snapshot])?;
    foreign.push(snapshot.join("model").join(FILE));
    for path in &foreign {
        fs::read(path).with_context(|| format!("read the foreign file {}", path.display()))?;
    }
    // The file is refused whichever memory its inode has.
    fs::write("/proc/sys/vm/drop_caches", "2")?;
    expect_refused(&model.file())?;
    subvolume("delete", &[&own])?;
    hide(&site)?;
    model.expect_no_lock()
}

/// An agent, `hide` and `doctor` remove the lock of a removed directory, and no lock that still protects a file. That
/// includes the locks of the agent of a release, if `OSSC_TEST_RELEASED_AGENT` names one.
#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn locks_of_removed_directories_are_removed() -> anyhow::Result<()> {
    let site = stalled_node(FileSystem::Ext4)?;
    remove_directories(&site, &site.agent())?;
    let Some(released) = std::env::var_os("OSSC_TEST_RELEASED_AGENT") else { return Ok(()) };
    let site = stalled_node(FileSystem::Ext4)?;
    let script = Path::new(r#"shift; exec "$0" "$@""#);
    let released = site.agent().wrapped_by([Path::new("sh"), Path::new("-c"), script, released.as_ref()]);
    remove_directories(&site, &released).context("locks of the release")?;

    let model = Model::new(site.disk().path().join("taken over"))?;
    model.abandon(&released)?;
    site.origin().server().faults().clear();
    model.complete(&site, model.start(&site.agent())?).context("take over the lock of the release")
}

fn remove_directories(site: &TestNode, killed: &AgentCommand) -> anyhow::Result<()> {
    let disk = Scratch::mounted(FileSystem::Ext4, 64 << 20)?;
    let unmounted = Model::new(disk.path().join("unmounted"))?;
    let mut renamed = Model::new(site.disk().path().join("renamed"))?;
    let open = Model::new(site.disk().path().join("open"))?;
    [&unmounted, &renamed, &open].into_iter().try_for_each(|model| model.abandon(killed))?;

    let new_name = site.scratch_dir().join("new name");
    fs::rename(&renamed.dir, &new_name)?;
    renamed.dir = new_name;
    let reader = File::options().read(true).custom_flags(libc::O_PATH).open(open.file())?;
    fs::remove_dir_all(&open.dir)?;
    drop(disk);
    hide(site)?;
    unmounted.expect_no_lock().context("after hide")?;
    expect_refused(&renamed.file())?;
    expect_refused(Path::new(&format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader))))?;

    drop(reader);
    // The doctor would wait for a stalled bucket.
    let healthy = TestNode::new(FileSystem::Tmpfs, Config::default(), site.origin().files().to_vec())?;
    let report = DoctorReport::run(&healthy, &[])?;
    open.expect_no_lock().context("after doctor")?;
    let found = report.check("leftover locks")?;
    let lock = renamed.locks()?.pop().context("doctor has removed a lock that protects a file")?;
    ensure!(found["verdict"] == "warn" && found.to_string().contains(&*lock.to_string_lossy()), "{found}");

    // Created first, because a new directory may get the inode of a removed one.
    let elsewhere = Model::new(site.disk().path().join("elsewhere"))?;
    fs::remove_dir_all(&renamed.dir)?;
    let agent = elsewhere.start(&site.agent())?;
    eventually(|| renamed.expect_no_lock()).context("after the start of another agent")?;
    agent.interrupt().map(drop)
}

/// All models have a lock, for the price of one, and the end of one agent leaves the files of the others alone.
#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn many_models_share_the_programs_of_their_locks() -> anyhow::Result<()> {
    let site = stalled_node(FileSystem::Ext4)?;
    let living = Model::new(site.disk().path().join("living"))?;
    let agent = living.start(&site.agent())?;
    let killed = (1..count_from("OSSC_TEST_MODELS", MODELS)?.max(2))
        .map(|number| Model::new(site.disk().path().join(number.to_string())));
    let killed = killed.collect::<anyhow::Result<Vec<_>>>()?;
    for (number, model) in killed.iter().enumerate() {
        model.abandon(&site.agent()).with_context(|| format!("model {}", number + 2))?;
    }
    let programs = living.programs()?;
    for model in &killed {
        expect_refused(&model.file())?;
        ensure!(!programs.is_empty() && model.programs()? == programs, "a lock has programs of its own");
    }

    // An administrator may remove the directory of a lock.
    let by_hand = killed.first().context("no second model")?;
    by_hand.locks()?.iter().try_for_each(fs::remove_dir_all)?;
    hide(&site)?;
    File::open(by_hand.file()).context("open a file whose lock was removed by hand")?;

    site.origin().server().faults().clear();
    living.complete(&site, agent)?;
    killed.iter().skip(1).try_for_each(|model| expect_refused(&model.file()))?;
    killed.iter().try_for_each(|model| fs::remove_dir_all(&model.dir))?;
    hide(&site)?;
    killed.iter().try_for_each(Model::expect_no_lock)
}

/// A thread that wakes up preempts the others, some of them within the programs of the lock.
#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn no_open_passes_a_lock_among_busy_programs() -> anyhow::Result<()> {
    let site = stalled_node(FileSystem::Tmpfs)?;
    let (model, plain) = (Model::new(site.disk().path().join("busy"))?, site.scratch_dir().join("plain"));
    fs::write(&plain, "plain")?;
    model.abandon(&site.agent())?;
    let mut processor = CpuSet::new();
    processor.set(sched_getcpu()?)?;
    let (is_done, file) = (AtomicBool::new(false), model.file());
    let open_often = || -> anyhow::Result<usize> {
        sched_setaffinity(Pid::from_raw(0), &processor)?;
        Ok(thread::scope(|scope| {
            for _ in 0..BUSY_THREADS {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        drop(File::open(&plain));
                    }
                });
            }
            let is_passed = |_: &usize| {
                thread::sleep(Duration::from_millis(1));
                expect_refused(&file).is_err()
            };
            let passed = (0..OPENS).filter(is_passed).count();
            is_done.store(true, Ordering::Relaxed);
            passed
        }))
    };
    let passed =
        thread::scope(|scope| scope.spawn(open_often).join()).ok().context("a thread has panicked")??;
    ensure!(passed == 0, "{passed} of {OPENS} opens of a locked file have passed");
    Ok(())
}

/// An agent in a container cannot read which security modules are active, and uses that of BPF all the same.
#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn the_lock_needs_no_securityfs() -> anyhow::Result<()> {
    let site = stalled_node(FileSystem::Tmpfs)?;
    let model = Model::new(site.disk().path().join("contained"))?;
    let script = r#"umount --quiet /sys/kernel/security; exec "$0" "$@""#;
    let mut agent = model.start(&site.agent().wrapped_by(["unshare", "--mount", "sh", "-c", script]))?;
    let attached = agent.wait_for(LOCK_ATTACHED)?;
    kill_with_keeper(&mut agent, &model.dir)?;
    expect_refused(&model.file())?;
    let modules = fs::read_to_string("/sys/kernel/security/lsm").context("list the security modules")?;
    let expected = if modules.trim().split(',').any(|name| name == "bpf") { "lsm" } else { "modify_return" };
    ensure!(attached.str_field("hooks") == expected, "not {expected} with {modules}: {}", attached.line());
    Ok(())
}

/// A node whose bucket sends no byte of the model.
fn stalled_node(file_system: FileSystem) -> anyhow::Result<TestNode> {
    let site = TestNode::new(file_system, Config::default(), vec![ModelFile::synthetic(FILE, 1 << 20)])?;
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*.bin");
    site.origin().server().faults().add(stall);
    Ok(site)
}

/// Runs `hide` without any model directory on record.
fn hide(site: &TestNode) -> anyhow::Result<()> {
    let state = format!("--state-dir={}", site.scratch_dir().display());
    let output = run_subcommand(&site.model_dir(), &["hide", &state])?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

fn expect_refused(file: &Path) -> anyhow::Result<()> {
    let result = File::open(file);
    let errno = result.as_ref().err().and_then(std::io::Error::raw_os_error);
    ensure!(errno == Some(libc::EIO), "{} is not refused: {result:?}", file.display());
    Ok(())
}

/// A model directory. Dropping it removes its locks.
struct Model {
    dir: PathBuf,
    /// Beginning of the names of its locks.
    prefix: String,
}

impl Model {
    fn new(dir: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir(&dir)?;
        Ok(Self { prefix: lock_prefix(&dir)?, dir })
    }

    fn file(&self) -> PathBuf {
        self.dir.join(FILE)
    }

    /// Starts an agent, and waits until its files are visible and locked.
    fn start(&self, command: &AgentCommand) -> anyhow::Result<Agent> {
        let agent = command.clone().env("MODEL_DIR", &self.dir).arg("--no-observe").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        match expect_lock(&agent) {
            Ok(()) => Ok(agent),
            Err(error) => agent.interrupt().and(Err(error)),
        }
    }

    /// Leaves a lock without agent and keeper.
    fn abandon(&self, command: &AgentCommand) -> anyhow::Result<()> {
        kill_with_keeper(&mut self.start(command)?, &self.dir)?;
        expect_refused(&self.file())
    }

    fn complete(&self, site: &TestNode, agent: Agent) -> anyhow::Result<()> {
        agent.wait_for(ALL_COMPLETE)?;
        for file in site.origin().files() {
            file.target(&self.dir).verify_file(file.size)?;
        }
        agent.terminate()?.expect_status(exit::OK)?;
        self.expect_no_lock()
    }

    fn locks(&self) -> anyhow::Result<Vec<PathBuf>> {
        locks_of(&self.prefix)
    }

    fn expect_no_lock(&self) -> anyhow::Result<()> {
        let locks = self.locks()?;
        ensure!(locks.is_empty(), "{locks:?} of {} is left", self.dir.display());
        Ok(())
    }

    /// The inodes of the pinned programs.
    fn programs(&self) -> anyhow::Result<HashSet<u64>> {
        let mut inodes = HashSet::new();
        for lock in self.locks()? {
            for entry in fs::read_dir(lock)? {
                let entry = entry?;
                if entry.file_name().to_string_lossy().contains("-lock_") {
                    inodes.insert(entry.metadata()?.ino());
                }
            }
        }
        Ok(inodes)
    }
}

impl Drop for Model {
    fn drop(&mut self) {
        for lock in self.locks().unwrap_or_default() {
            fs::remove_dir_all(lock).ok();
        }
    }
}
