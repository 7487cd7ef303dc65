//! Implements `ossc-agent trace`, which records the file accesses of processes. It shows which bytes of which files the
//! chosen processes access, in which order, and whether by system call or by page fault. It works with any files, and
//! fetches, holds and changes nothing.
//!
//! `cli` calls [`run()`]. The eBPF probes pass each access to a [`recorder`], which counts it and merges related accesses
//! into lines. An event loop writes these lines in the requested format, and the summary at the end. The summary always
//! states what the probes lost and what this kernel does not show.

mod access_pattern;
mod coalesce;
mod files;
mod format_writer;
mod html;
mod json;
mod perfetto;
mod plot;
mod range_set;
mod recorder;
mod run;
mod summary;
mod text;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use ossc_bpf::{FaultProbeMode, ReadProbeMode};
pub use run::run;

/// What to trace, and where to write the trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Processes that are traced, with all their descendants.
    pub pids: Vec<u32>,
    /// Directories of the cgroup v2 tree whose processes are traced.
    pub cgroups: Vec<PathBuf>,
    /// Program to start and trace, if not empty. Without any target, all processes are traced.
    pub command: Vec<OsString>,
    /// Files, and directories whose files are traced with those of all directories below.
    pub paths: Vec<PathBuf>,
    /// Time after which the trace ends.
    pub duration: Option<Duration>,
    /// File for the trace, instead of standard output.
    pub output: Option<PathBuf>,
    /// Output format.
    pub format: Format,
    /// Whether to show a live table instead of lines, which needs a terminal.
    pub top: bool,
    /// How reads are observed.
    pub reads: ReadProbeMode,
    /// How page faults are observed.
    pub faults: FaultProbeMode,
}

/// Output format of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Lines of text, printed as the accesses happen
    #[default]
    Text,
    /// JSON lines (docs/reference/trace.md)
    Json,
    /// Chrome trace events, for ui.perfetto.dev
    Perfetto,
    /// An HTML page with a plot of offset against time
    Html,
}

/// A trace that failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// A path to trace cannot be read.
    #[error("cannot trace {}", path.display())]
    Path { path: PathBuf, source: io::Error },
    /// The paths hold nothing to trace.
    #[error("no regular file is at or below the given paths, so there is nothing to trace")]
    NoFiles,
    /// The probes refuse a target or a file, or the kernel refuses the probes.
    #[error(transparent)]
    Probes(#[from] ossc_bpf::Error),
    /// Programs are loaded but none could be attached.
    #[error("this kernel supports none of the eBPF probes for file accesses: {why}")]
    NoProbes { why: String },
    /// The command cannot be started.
    #[error("cannot start {program}")]
    Command { program: String, source: io::Error },
    /// The trace cannot be written.
    #[error("cannot write the trace to {}", path.display())]
    Output { path: PathBuf, source: io::Error },
    /// The operating system refused something that should always work.
    #[error(transparent)]
    System(#[from] ossc_sys::Error),
}

impl Error {
    /// Whether the kernel or the privileges do not allow eBPF.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        match self {
            Self::Probes(error) => error.is_unsupported(),
            Self::NoProbes { .. } => true,
            _ => false,
        }
    }

    /// Whether an argument of the command line is wrong.
    #[must_use]
    pub fn is_usage(&self) -> bool {
        match self {
            Self::Path { .. } | Self::NoFiles => true,
            Self::Output { source, .. } => source.kind() == io::ErrorKind::NotFound,
            Self::Probes(error) => !error.is_unsupported(),
            Self::NoProbes { .. } | Self::Command { .. } | Self::System(_) => false,
        }
    }
}
