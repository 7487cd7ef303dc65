//! Checks that no reader sees a zero when agent and keeper are killed together. The lock in the kernel fails the readers.
//! Some wait at that moment, some have the file open, some come later, some through an overlay.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT, exit};
use e2e::content::Target;
use e2e::origin::ModelFile;
use e2e::reader::{KINDS, Outcome, PROCESS_KINDS, Reader, ReaderCommand};
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::test_node::TestNode;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oss_server::{Config, Fault, Operation, Rule};
use serde_json::Value;

use crate::report::Lock;

/// Size of each of the two files.
const SHARD: u64 = 4 << 20;
/// How often agent and keeper are killed on each file system, if all checks run.
pub(crate) const KILLS: usize = 4;
/// Each kill has another kind of waiting reader. Of 21, the first four are read(2), mmap(2), sendfile(2) and cp(1).
const KIND_STEP: usize = 5;
/// Reads whose time is measured, and how many are measured together.
const READS: u64 = 10_000;
const READS_TIMED: u64 = 100;
/// Event of an agent that has attached its lock.
pub(crate) const LOCK_ATTACHED: &str = "kernel_lock_attached";
/// Event of an agent that cannot have one.
pub(crate) const LOCK_MISSING: &str = "kernel_lock_missing";
/// Directory of the locks.
const LOCKS: &str = "/sys/fs/bpf";

/// Kills agent and keeper this many times, then completes the load.
pub(crate) fn check(reader: &Path, file_system: FileSystem, kills: usize) -> anyhow::Result<Lock> {
    let files = ["a.safetensors", "b.safetensors"].map(|name| ModelFile::synthetic(name, SHARD));
    let site = TestNode::new(file_system, Config::default(), files.to_vec())?;
    let overlay = Overlay::over(&site.model_dir())?;
    let stall =
        Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*.safetensors");
    let stall = site.origin().server().faults().add(stall);
    let other = File::open(overlay.plain_file()).context("open another file")?;
    let mut read_ns = [read_time(&other)?, 0, 0];
    let (mut wrong, mut errors, mut attach_ms) = (Vec::new(), 0, 0);
    let kinds: Vec<_> = KINDS.into_iter().chain(PROCESS_KINDS).collect();
    for round in 0..kills {
        eprintln!("kernel lock on {}: kill {} of {kills}", file_system.name(), round + 1);
        let agent = site.agent().option("--log-level", "debug").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let missing = agent.log().snapshot().into_iter().find(|event| event.name() == LOCK_MISSING);
        if let Some(missing) = missing {
            let (file_system, missing) =
                (file_system.name().to_owned(), missing.str_field("error").to_owned());
            return Ok(Lock { file_system, missing, attach_ms, read_ns, errors, wrong });
        }
        let attached = agent.wait_for(LOCK_ATTACHED)?;
        if round == 0 {
            read_ns[1] = read_time(&other)?;
            attach_ms = attached.field("ms").and_then(Value::as_u64).unwrap_or(0);
        }
        let outcomes =
            kill_while_reading(&site, agent, reader, kinds[round * KIND_STEP % kinds.len()], &overlay)?;
        if round == 0 {
            read_ns[2] = read_time(&other)?;
        }
        for (who, outcome) in outcomes {
            match outcome {
                Ok(()) => wrong.push(format!("kill {}: {who}: read a file that is not there", round + 1)),
                Err(Refused::Error) => errors += 1,
                Err(Refused::Zeros(report)) => wrong.push(format!("kill {}: {who}: {report}", round + 1)),
            }
        }
    }
    stall.remove();
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    site.verify_files()?;
    agent.terminate()?.expect_status(exit::OK)?;
    let left = locks()?;
    ensure!(left.is_empty(), "locks are left after a complete load: {left:?}");
    Ok(Lock {
        file_system: file_system.name().to_owned(),
        missing: String::new(),
        attach_ms,
        read_ns,
        errors,
        wrong,
    })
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

/// What a reader of a missing byte got.
enum Refused {
    Error,
    Zeros(String),
}

type Results = Vec<(String, Result<(), Refused>)>;

/// Starts readers, kills agent and keeper, and returns what all readers got.
fn kill_while_reading(
    site: &TestNode,
    mut agent: Agent,
    reader: &Path,
    kind: &str,
    overlay: &Overlay,
) -> anyhow::Result<Results> {
    let targets = site.targets();
    let [first, second] = &targets[..] else { bail!("two files") };
    let start = |kind: &str, target: &Target| {
        ReaderCommand::new(reader, kind).ops(1).range(0, 8192).scratch(&site.scratch_dir()).spawn([target])
    };
    let is_open_held = agent.wait_for(GATE_CHOSEN)?.str_field("mode") == "open";
    let open =
        if is_open_held { None } else { Some(File::open(first.path()).context("open an incomplete file")?) };
    // Before Linux 6.5, an overlay asks nobody, and only the lock refuses this reader.
    let overlaid = &site.origin().targets(&overlay.path)[0];
    // It does not wait in open(2) on any kernel.
    let mut server = ReaderCommand::new(reader, "pread").title("VLLM::APIServer").ops(1).spawn([second])?;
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

    let mut results = Vec::new();
    for reader in waiting {
        results.push((format!("waiting {}", reader.name()), outcome(reader)?));
    }
    if let Some(open) = &open {
        results.push(("reader with an open file".to_owned(), read(open)));
    }
    for path in [first.path(), overlaid.path()] {
        let result = match File::open(path) {
            Ok(file) => read(&file),
            Err(error) => refused(&error),
        };
        results.push((format!("later reader of {}", path.display()), result));
    }
    Ok(results)
}

/// Kills an agent and its keeper, and waits until both have closed their descriptors.
pub(crate) fn kill_with_keeper(agent: &mut Agent, model_dir: &Path) -> anyhow::Result<()> {
    let [keeper] = keepers(model_dir)?[..] else { bail!("not one keeper") };
    let keeper_exit = e2e::sys::pidfd_open(keeper)?;
    // A stopped agent cannot start a new keeper.
    agent.process().signal(Signal::SIGSTOP)?;
    kill(keeper, Signal::SIGKILL)?;
    agent.process().signal(Signal::SIGKILL)?;
    agent.process().wait(TIMEOUT)?;
    let ended =
        poll(&mut [PollFd::new(keeper_exit.as_fd(), PollFlags::POLLIN)], PollTimeout::try_from(TIMEOUT)?)?;
    ensure!(ended == 1, "the keeper has not ended");
    Ok(())
}

fn outcome(reader: Reader) -> anyhow::Result<Result<(), Refused>> {
    Ok(match reader.wait(TIMEOUT)? {
        Outcome::Correct => Ok(()),
        Outcome::WrongByte(report) => Err(Refused::Zeros(report)),
        Outcome::Errno(_) | Outcome::Failed(_) => Err(Refused::Error),
    })
}

fn read(file: &File) -> Result<(), Refused> {
    match file.read_at(&mut [0; 64], 4096) {
        Ok(_) => Err(Refused::Zeros("read bytes".to_owned())),
        Err(error) => refused(&error),
    }
}

fn refused(error: &io::Error) -> Result<(), Refused> {
    match error.raw_os_error() {
        Some(libc::EIO) => Err(Refused::Error),
        _ => Err(Refused::Zeros(format!("unexpected error: {error}"))),
    }
}

/// The locks of all model directories.
pub(crate) fn locks() -> anyhow::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(LOCKS).with_context(|| format!("list {LOCKS}"))?;
    Ok(entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?)
}

/// The keepers of a model directory, by their command lines.
fn keepers(model_dir: &Path) -> anyhow::Result<Vec<Pid>> {
    let directory = model_dir.to_str().context("a path in UTF-8")?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let words: Vec<_> = line.split(|byte| *byte == 0).collect();
        if words.get(1) == Some(&b"keeper".as_slice()) && words.contains(&directory.as_bytes()) {
            found.push(Pid::from_raw(pid));
        }
    }
    Ok(found)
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
