//! Starts the reader binary and returns its outcome.
//!
//! The tests use it: a [`ReaderCommand`] describes what to read and how, a [`Reader`] is a running process, and an
//! [`Outcome`] is its result. Several readers can run at the same time. Dropping a reader kills it. A
//! reader is an ordinary user (`user`), unless the test asks for root.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::content::Target;
use crate::process::Process;
use crate::{python, user};

/// All kinds of reads that work on any file, by their names on the reader's command line.
pub const KINDS: [&str; 19] = [
    "read",
    "pread",
    "readv",
    "preadv2",
    "preadv2-nowait",
    "mmap-private",
    "mmap-shared",
    "map-populate",
    "madv-populate-read",
    "splice",
    "sendfile",
    "copy-file-range",
    "o-direct",
    "io-uring",
    "io-uring-registered",
    "cp",
    "sha256sum",
    "dd",
    "python-mmap",
];

/// Two more kinds: a mapping that grows with mremap(2), and one that a child process reads.
pub const PROCESS_KINDS: [&str; 2] = ["mremap", "mmap-forked"];

/// The kinds in [`KINDS`] that start a program or read a whole file for each read, so that a few reads are enough.
pub const SLOW_KINDS: [&str; 4] = ["cp", "sha256sum", "dd", "python-mmap"];

/// The kind that needs safetensors files.
pub const SAFETENSORS: &str = "safetensors";

/// How often [`Reader::wait`] waits for a reader that uses CPU time. A reader that never exits must fail its test.
const MAX_WAITS: u32 = 5;

/// Result of a reader. The strings are its standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Every byte was right.
    Correct,
    /// A byte was wrong.
    WrongByte(String),
    /// A read ended with an errno.
    Errno(String),
    /// The reader itself failed, or was killed.
    Failed(String),
}

/// How to start a reader.
#[derive(Debug, Clone)]
pub struct ReaderCommand {
    program: PathBuf,
    title: Option<String>,
    arguments: Vec<String>,
    starts_python: bool,
    is_root: bool,
    scratch: Option<PathBuf>,
}

impl ReaderCommand {
    /// A reader of this kind, with the reader binary at `program`.
    #[must_use]
    pub fn new(program: &Path, kind: &str) -> Self {
        Self {
            program: program.to_owned(),
            title: None,
            arguments: vec![format!("--kind={kind}")],
            starts_python: ["python-mmap", SAFETENSORS].contains(&kind),
            is_root: false,
            scratch: None,
        }
    }

    /// Reads as root.
    #[must_use]
    pub fn root(mut self) -> Self {
        self.is_root = true;
        self
    }

    /// Shows this instead of the program's path as the first word of its command line, as setproctitle(3) does.
    #[must_use]
    pub fn title(mut self, title: &str) -> Self {
        self.title = Some(title.to_owned());
        self
    }

    /// Sets the seed for the ranges that are read.
    #[must_use]
    pub fn seed(self, seed: u64) -> Self {
        self.option("seed", seed)
    }

    /// Sets the number of reads per thread.
    #[must_use]
    pub fn ops(self, ops: u64) -> Self {
        self.option("ops", ops)
    }

    /// Sets the number of threads.
    #[must_use]
    pub fn threads(self, threads: u64) -> Self {
        self.option("threads", threads)
    }

    /// Reads `length` bytes at `offset` in each file.
    #[must_use]
    pub fn range(self, offset: u64, length: u64) -> Self {
        self.option("range", format!("{offset}+{length}"))
    }

    /// Reads the last `length` bytes of each file.
    #[must_use]
    pub fn tail(self, length: u64) -> Self {
        self.option("range", format!("-{length}"))
    }

    /// Ignores errnos.
    #[must_use]
    pub fn ignore_errnos(self) -> Self {
        self.option("expect-errno", "any")
    }

    /// Sets the directory for copies, which becomes writable for all users.
    #[must_use]
    pub fn scratch(mut self, directory: &Path) -> Self {
        self.scratch = Some(directory.to_owned());
        self.option("scratch", directory.display())
    }

    fn option(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.arguments.push(format!("--{name}={value}"));
        self
    }

    /// Starts the reader on these files.
    pub fn spawn<'a>(&self, targets: impl IntoIterator<Item = &'a Target>) -> anyhow::Result<Reader> {
        if let Some(scratch) = &self.scratch {
            user::allow_writes(scratch)?;
        }

        let mut command = if self.is_root {
            Command::new(&self.program)
        } else if self.starts_python {
            let own = self.program.parent().map(Path::to_owned);
            user::command_with(&self.program, &[python::directories(), Vec::from_iter(own)].concat())?
        } else {
            user::command(&self.program)
        };

        if let Some(title) = &self.title {
            command.arg0(title);
        }
        command.args(&self.arguments).args(targets.into_iter().map(ToString::to_string));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());

        Ok(Reader { process: Process::spawn(&mut command)?, name: self.arguments.join(" ") })
    }

    /// Starts the reader on these files, and waits until it ends.
    pub fn run<'a>(
        &self,
        targets: impl IntoIterator<Item = &'a Target>,
        limit: Duration,
    ) -> anyhow::Result<Outcome> {
        self.spawn(targets)?.wait(limit)
    }
}

/// A running reader.
#[derive(Debug)]
pub struct Reader {
    process: Process,
    name: String,
}

impl Reader {
    /// The process, to send signals and to check whether it is still running.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// The options of the reader, which identify it in messages.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Waits until the reader ends, and returns an error unless every byte was right.
    pub fn expect_correct(self, limit: Duration) -> anyhow::Result<()> {
        let name = self.name.clone();
        let outcome = self.wait(limit)?;
        ensure!(outcome == Outcome::Correct, "{name}: {outcome:?}");
        Ok(())
    }

    /// Waits until the reader exits. Returns an error if it uses no CPU time for `limit`, because then it is held or
    /// hangs. On a busy machine, many readers may take longer than `limit`, but at most [`MAX_WAITS`] times as long.
    pub fn wait(mut self, limit: Duration) -> anyhow::Result<Outcome> {
        let mut previous_ticks = self.process.cpu_ticks()?;
        let mut waits = 0;
        let status = loop {
            let exited = self.process.wait(limit);
            let ticks = self.process.cpu_ticks()?;
            waits += 1;
            if exited.is_ok() || ticks == previous_ticks || waits == MAX_WAITS {
                break exited.with_context(|| format!("reader {}", self.name))?;
            }
            previous_ticks = ticks;
        };

        let mut report = String::new();
        // A reader prints a few lines, which fit into the pipe.
        let mut pipe = self.process.child().stderr.take().context("the reader's standard error")?;
        pipe.read_to_string(&mut report).context("read the reader's standard error")?;
        let report = report.trim().to_owned();

        Ok(match status.code() {
            Some(0) => Outcome::Correct,
            Some(1) => Outcome::WrongByte(report),
            Some(2) => Outcome::Errno(report),
            _ => Outcome::Failed(format!("{status}: {report}")),
        })
    }
}
