//! Tests of every common way to access a model file. Each way gives the object's bytes or an error, never zeros.
//!
//! Each test covers one line of the table in docs/reference/readers.md. The reader starts while the load is stalled, and the
//! remaining bytes arrive only after the reader waits or has ended. A reader that is not held therefore reveals what it
//! saw.

mod after_the_end;
mod copies;
mod handles;
mod mounts;
mod programs;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::content::{Content, Target};
use e2e::events::{Event, named};
use e2e::origin::{ModelFile, shards};
use e2e::process::Process;
use e2e::reader::{Outcome, ReaderCommand};
use e2e::scratch::{FileSystem, Scratch, unshare_mount_namespace};
use e2e::test_node::TestNode;
use e2e::user;
use oss_server::Config;

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

/// Rate limit of the server in bytes per second during the stall. It is so low that the load makes almost no progress.
const STALLED_RATE: u64 = 100_000;
/// Size of a file: a multiple of the sector size, which some programs need, with an incomplete last block.
const FILE: u64 = 12 * MIB + 512;
/// Interval at which a reader is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A stalled load.
struct StalledLoad {
    site: TestNode,
    agent: Agent,
}

impl StalledLoad {
    fn on(file_system: FileSystem) -> anyhow::Result<Self> {
        Self::of(file_system, shards(1, FILE), STALLED_RATE)
    }

    fn of(file_system: FileSystem, files: Vec<ModelFile>, rate: u64) -> anyhow::Result<Self> {
        let config = Config { rate, ..Config::default() };
        Self::at(match file_system {
            // The machine's own disk works as well, and needs no set-up.
            FileSystem::Ext4 => TestNode::on_disk(Scratch::directory()?, config, files)?,
            other => TestNode::new(other, config, files)?,
        })
    }

    fn at(site: TestNode) -> anyhow::Result<Self> {
        // The mounts of a test are only visible for the programs that it starts.
        unshare_mount_namespace()?;
        let agent = site.agent().spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        Ok(Self { site, agent })
    }

    /// The last of its files.
    fn file(&self) -> anyhow::Result<Target> {
        self.site.targets().pop().context("a model without files")
    }

    /// Creates a directory on the same file system.
    fn directory(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.site.scratch_dir().join(name);
        std::fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Resumes the load when a reader is held or this process has ended.
    fn resume_when_held(&self, process: &mut Process) -> anyhow::Result<()> {
        self.resume_when(process, |_| true)
    }

    /// The same, if `is_expected` accepts the event of the held reader.
    fn resume_when(&self, process: &mut Process, is_expected: impl Fn(&Event) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while process.is_running()? && !named(&self.agent.log().snapshot(), READER_HELD).any(&is_expected) {
            ensure!(Instant::now() < deadline, "the program is neither held nor ends");
            std::thread::sleep(POLL_INTERVAL);
        }
        self.site.origin().server().set_rate(0);
        Ok(())
    }

    /// Runs a shell command of the ordinary user with the file as `$1` and a directory for copies as `$2`.
    fn shell(&self, line: &str) -> anyhow::Result<()> {
        self.run_in_shell(user::command("sh"), line)
    }

    /// The same with a shell of any user.
    fn run_in_shell(&self, mut command: Command, line: &str) -> anyhow::Result<()> {
        command.args(["-ec", line, "sh"]).arg(self.file()?.path()).arg(self.site.scratch_dir());
        self.run(&mut command).map(drop)
    }

    /// Runs a program, which must succeed, and returns its output.
    fn run(&self, command: &mut Command) -> anyhow::Result<String> {
        self.run_until(command, |_| true)
    }

    /// The same, but the load stays stalled until `is_expected` accepts the event of a held reader.
    fn run_until(
        &self,
        command: &mut Command,
        is_expected: impl Fn(&Event) -> bool,
    ) -> anyhow::Result<String> {
        // The output goes to files, because a full pipe would block the program.
        let output = |name| std::fs::File::create(self.site.state_dir().join(name));
        let mut process =
            Process::spawn(command.stdin(Stdio::null()).stdout(output("stdout")?).stderr(output("stderr")?))?;
        self.resume_when(&mut process, is_expected)?;
        let status = process.wait(TIMEOUT)?;
        let read = |name| std::fs::read_to_string(self.site.state_dir().join(name));
        ensure!(status.success(), "{command:?}: {status}: {}", read("stderr")?);
        Ok(read("stdout")?)
    }

    /// Reads the file at this path with a reader of this kind. Every byte must be that of the object.
    fn check_read(&self, path: &Path, kind: &str) -> anyhow::Result<()> {
        let target = Target::new(path.to_owned(), self.content()?);
        let mut reader = self.reading(kind).range(0, FILE).ops(1).spawn([&target])?;
        self.resume_when_held(reader.process())?;
        let outcome = reader.wait(TIMEOUT)?;
        ensure!(outcome == Outcome::Correct, "{kind} of {}: {outcome:?}", path.display());
        Ok(())
    }

    fn reading(&self, kind: &str) -> ReaderCommand {
        crate::reader_command(kind, &self.site.scratch_dir())
    }

    fn content(&self) -> anyhow::Result<Content> {
        Ok(self.site.origin().files().last().context("a model without files")?.content.clone())
    }

    /// Verifies a copy that a program has made.
    fn check_copy(&self, copy: &str) -> anyhow::Result<()> {
        Target::new(self.site.scratch_dir().join(copy), self.content()?).verify_file(FILE)
    }

    /// Completes the load, verifies the files, and waits until no process is left.
    fn complete(self) -> anyhow::Result<()> {
        self.site.origin().server().set_rate(0);
        self.agent.wait_for(ALL_COMPLETE)?;
        self.agent.terminate()?.expect_status(exit::OK)?;
        self.site.verify_files()?;
        wait_keeper_exit(&self.site)
    }
}
