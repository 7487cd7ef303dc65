//! A stand-in for an engine that an agent observes by `--pid` or `--cgroup`.
//!
//! It is a Python process of the ordinary user, which runs the statements that a test sends it.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, TIMEOUT};
use e2e::eventually::eventually;
use e2e::process::Process;
use e2e::python;

/// Runs each line, and answers with the errno of its failure, or with 0.
const INTERPRETER: &str = "
import fcntl, mmap, os, sys
for line in sys.stdin:
    try:
        exec(line)
        print(0, flush=True)
    except OSError as error:
        print(error.errno, flush=True)
";

/// How an agent is told of its engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Named {
    ByPid,
    ByCgroup,
}

/// What has become of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Done,
    Errno(i32),
    Killed,
}

pub(crate) struct Engine {
    process: Process,
    answers: BufReader<ChildStdout>,
    /// Dropped after the process, because only an empty cgroup can be removed.
    cgroup: Option<Cgroup>,
}

impl Engine {
    /// Starts an engine whose variable `path` names this file.
    pub(crate) fn start(file: &Path) -> anyhow::Result<Self> {
        let mut command = python::reader()?;
        command.args(["-S", "-c", INTERPRETER]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        let answers = BufReader::new(process.child().stdout.take().context("no output")?);

        let mut engine = Self { process, answers, cgroup: None };
        engine.run(&format!("path = '{}'", file.display()))?;
        Ok(engine)
    }

    /// Makes this engine the target of an agent.
    pub(crate) fn name_to(&mut self, agent: AgentCommand, named: Named) -> anyhow::Result<AgentCommand> {
        let pid = self.pid().to_string();
        if named == Named::ByPid {
            return Ok(agent.option("--pid", pid));
        }

        let cgroup = self.cgroup.insert(Cgroup::create(&format!("ossc-engine-{pid}"))?);
        fs::write(cgroup.0.join("cgroup.procs"), pid).context("move the engine into its cgroup")?;
        Ok(agent.option("--cgroup", &cgroup.0))
    }

    pub(crate) fn pid(&mut self) -> u32 {
        self.process.child().id()
    }

    /// Starts a statement.
    pub(crate) fn send(&mut self, statement: &str) -> anyhow::Result<()> {
        let input = self.process.child().stdin.as_mut().context("no input")?;
        writeln!(input, "{statement}").context("the engine has ended")
    }

    /// Waits until the last statement or the engine has ended.
    pub(crate) fn answer(&mut self) -> anyhow::Result<Answer> {
        let mut line = String::new();
        if self.answers.read_line(&mut line)? == 0 {
            return self.expect_killed().map(|()| Answer::Killed);
        }
        Ok(match line.trim().parse()? {
            0 => Answer::Done,
            errno => Answer::Errno(errno),
        })
    }

    /// Runs a statement, which must succeed.
    pub(crate) fn run(&mut self, statement: &str) -> anyhow::Result<()> {
        self.send(statement)?;
        let answer = self.answer()?;
        ensure!(answer == Answer::Done, "{statement}: {answer:?}");
        Ok(())
    }

    pub(crate) fn expect_killed(&mut self) -> anyhow::Result<()> {
        let status = self.process.wait(TIMEOUT)?;
        ensure!(status.signal() == Some(libc::SIGKILL), "the engine has ended with {status}");
        Ok(())
    }
}

/// A cgroup of version 2, which is removed when this is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn create(name: &str) -> anyhow::Result<Self> {
        let mounts = fs::read_to_string("/proc/mounts")?;
        let mount = mounts.lines().find(|line| line.contains(" cgroup2 ")).context("no cgroup v2")?;
        let path = Path::new(mount.split(' ').nth(1).context("no mount point")?).join(name);
        fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = eventually(|| Ok(fs::remove_dir(&self.0)?)) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}
