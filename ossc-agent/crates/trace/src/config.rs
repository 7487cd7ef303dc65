//! Settings of a trace.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use ossc_bpf::{FaultProbeMode, ReadProbeMode};

/// What to trace, and where to write the trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Processes that are traced, with all their descendants.
    pub pids: Vec<u32>,
    /// Directories of the cgroup v2 tree whose processes are traced.
    pub cgroups: Vec<PathBuf>,
    /// Program to start and trace, if not empty. Without any target, all processes are traced.
    pub command: Vec<OsString>,
    /// Files, and directories whose files are traced with those of all directories below. Without any, the weights
    /// that the targets open are traced.
    pub paths: Vec<PathBuf>,
    /// Shell command that succeeds when the program is ready.
    pub ready: Option<OsString>,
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

impl Config {
    /// Whether the user named processes to trace. A start can be explained only for such targets.
    pub(super) fn has_target(&self) -> bool {
        !(self.pids.is_empty() && self.cgroups.is_empty() && self.command.is_empty())
    }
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
    /// An HTML page with the timeline of the start, and a plot of offset against time
    Html,
}
