//! Tests that no reader sees a zero when agent and keeper are killed together. The lock in the kernel fails the readers.
//! Some wait at that moment, some have the file open, some come later, some through an overlay.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT, exit};
use e2e::content::Target;
use e2e::events::named;
use e2e::origin::ModelFile;
use e2e::reader::{KINDS, Outcome, PROCESS_KINDS};
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};
use serde_json::Value;

use super::{count_from, on_each_file_system};
use crate::reader_command;
use crate::recovery::keeper::kill_with_keeper;

/// Size of each of the two files.
const SHARD: u64 = 4 << 20;
/// How often agent and keeper are killed on each file system, unless `OSSC_TEST_KILLS` is set.
const KILLS: usize = 4;
/// Each kill has another kind of waiting reader. Of 21, the first four are read(2), mmap(2), sendfile(2) and cp(1).
const KIND_STEP: usize = 5;
/// Reads whose time is measured, and how many are measured together.
const READS: u64 = 10_000;
const READS_TIMED: u64 = 100;
/// Event of an agent that has attached its lock.
pub(super) const LOCK_ATTACHED: &str = "kernel_lock_attached";
/// Directory of the locks.
const LOCKS: &str = "/sys/fs/bpf";

#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn readers_get_errors_when_agent_and_keeper_are_killed() -> anyhow::Result<()> {
    on_each_file_system(|file_system| kill_and_complete(file_system, count_from("OSSC_TEST_KILLS", KILLS)?))
}

/// Fails if an agent whose files are visible has no lock.
pub(super) fn expect_lock(agent: &Agent) -> anyhow::Result<()> {
    match named(&agent.log().snapshot(), "kernel_lock_missing").next() {
        Some(missing) => bail!("no lock: {}", missing.str_field("error")),
        None => Ok(()),
    }
}

/// Kills agent and keeper this many times, then completes the load. Prints the overhead of the lock.
fn kill_and_complete(file_system: FileSystem, kills: usize) -> anyhow::Result<()> {
    let files = ["a.safetensors", "b.safetensors"].map(|name| ModelFile::synthetic(name, SHARD));
    let site = TestNode::new(file_system, Config::default(), files.to_vec())?;
    let overlay = Overlay::over(&site.model_dir())?;
    let stall =
        Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*.safetensors");
    let stall = site.origin().server().faults().add(stall);
    let other = File::open(overlay.plain_file()).context("open another file")?;
    let mut read_ns = [read_time(&other)?, 0, 0];
    let kinds: Vec<_> = KINDS.into_iter().chain(PROCESS_KINDS).collect();
    for round in 0..kills {
        let agent = site.agent().option("--log-level", "debug").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        expect_lock(&agent)?;
        agent.wait_for(LOCK_ATTACHED)?;
        if round == 0 {
            read_ns[1] = read_time(&other)?;
        }
        kill_while_reading(&site, agent, kinds[round * KIND_STEP % kinds.len()], &overlay)
            .with_context(|| format!("kill {} of {kills}", round + 1))?;
        if round == 0 {
            read_ns[2] = read_time(&other)?;
        }
    }
    // The kernel frees the programs of an earlier lock some time after its end, so only the first file system is measured.
    if file_system == FileSystem::Ext4 {
        println!("\noverhead: ns of a read without a lock, with it, and after a kill: {read_ns:?}");
    }
    stall.remove();
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    site.verify_files()?;
    agent.terminate()?.expect_status(exit::OK)?;
    let left = locks_of(&lock_prefix(&site.model_dir())?)?;
    ensure!(left.is_empty(), "locks are left after a complete load: {left:?}");
    Ok(())
}

/// The shortest time of a read, in nanoseconds: others were interrupted.
fn read_time(file: &File) -> anyhow::Result<u64> {
    let mut shortest = u64::MAX;
    for _ in 0..READS / READS_TIMED {
        let started = Instant::now();
        for _ in 0..READS_TIMED {
            file.read_at(&mut [0], 0)?;
        }
        shortest = shortest.min(u64::try_from(started.elapsed().as_nanos())? / READS_TIMED);
    }
    Ok(shortest)
}

/// Starts readers, kills agent and keeper, and expects that each reader gets an error.
fn kill_while_reading(
    site: &TestNode,
    mut agent: Agent,
    kind: &str,
    overlay: &Overlay,
) -> anyhow::Result<()> {
    let targets = site.targets();
    let [first, second] = &targets[..] else { bail!("two files") };
    let start = |kind: &str, target: &Target| {
        reader_command(kind, &site.scratch_dir()).ops(1).range(0, 8192).spawn([target])
    };
    let is_open_held = agent.wait_for(GATE_CHOSEN)?.str_field("mode") == "open";
    let open =
        if is_open_held { None } else { Some(File::open(first.path()).context("open an incomplete file")?) };
    // Before Linux 6.5, an overlay asks nobody, and only the lock refuses this reader.
    let overlaid = &site.origin().targets(&overlay.path)[0];
    // It does not wait in open(2) on any kernel.
    let mut server =
        reader_command("pread", &site.scratch_dir()).title("VLLM::APIServer").ops(1).spawn([second])?;
    let server_pid = u64::try_from(server.process().pid()?.as_raw())?;
    let waiting = [start("pread", overlaid)?, start(kind, first)?, start("mmap-shared", second)?, server];
    for target in [first, second] {
        let path = target.path().display().to_string();
        agent.log().wait_for("a waiting reader", TIMEOUT, |event| {
            event.name() == READER_HELD && event.str_field("path") == path
        })?;
    }
    agent.log().wait_for("a waiting read", TIMEOUT, |event| {
        event.name() == READER_HELD && event.field("pid").and_then(Value::as_u64) == Some(server_pid)
    })?;
    kill_with_keeper(&mut agent, &site.model_dir())?;

    for reader in waiting {
        let (name, outcome) = (reader.name().to_owned(), reader.wait(TIMEOUT)?);
        ensure!(matches!(outcome, Outcome::Errno(_) | Outcome::Failed(_)), "waiting {name}: {outcome:?}");
    }
    if let Some(open) = open {
        expect_eio(Ok(open)).context("a reader with an open file")?;
    }
    [first.path(), overlaid.path()]
        .into_iter()
        .try_for_each(|path| expect_eio(File::open(path)).with_context(|| format!("read {}", path.display())))
}

fn expect_eio(opened: io::Result<File>) -> anyhow::Result<()> {
    let read = opened.and_then(|file| file.read_at(&mut [0; 64], 4096));
    ensure!(read.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EIO)), "{read:?}");
    Ok(())
}

/// The beginning of the names of the locks of a model directory.
pub(super) fn lock_prefix(model_dir: &Path) -> io::Result<String> {
    std::fs::metadata(model_dir).map(|about| format!("ossc-{:x}-{:x}-", about.dev(), about.ino()))
}

pub(super) fn locks_of(prefix: &str) -> anyhow::Result<Vec<PathBuf>> {
    let entries =
        std::fs::read_dir(LOCKS).and_then(Iterator::collect::<io::Result<Vec<_>>>).context(LOCKS)?;
    let own = entries.into_iter().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    Ok(own.map(|entry| entry.path()).collect())
}

/// A read-only overlay over the model directory.
struct Overlay {
    path: PathBuf,
    folder: Scratch,
}

impl Overlay {
    fn over(model_dir: &Path) -> anyhow::Result<Self> {
        let folder = Scratch::directory()?;
        let [empty, path] = ["empty", "merged"].map(|name| folder.path().join(name));
        std::fs::create_dir(&empty)?;
        std::fs::create_dir(&path)?;
        let lower = format!("lowerdir={}:{}", model_dir.display(), empty.display());
        run(Command::new("mount").args(["-t", "overlay", "overlay", "-o", &lower]).arg(&path))?;
        let overlay = Self { path, folder };
        std::fs::write(overlay.plain_file(), [7])?;
        Ok(overlay)
    }

    /// A file that has nothing to do with the model.
    fn plain_file(&self) -> PathBuf {
        self.folder.path().join("plain")
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        drop(run(Command::new("umount").arg("--lazy").arg(&self.path)));
    }
}
