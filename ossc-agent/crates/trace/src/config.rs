//! Defines the settings of `ossc-agent trace`, which shows how programs read model files.
//!
//! The eBPF programs of a trace need root, so they may run in a separate [tracer](crate::tracer) process. The settings
//! are serializable so that they can be sent to that process.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use ossc_bpf::{FaultProbeMode, ReadProbeMode};

/// What to trace, and where to write the trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceConfig {
    /// Processes that are traced, with all their descendants.
    pub pids: Vec<u32>,
    /// Directories of the cgroup v2 tree whose processes are traced.
    #[serde(with = "paths_as_bytes")]
    pub cgroups: Vec<PathBuf>,
    /// The program to start and trace, with its arguments. It is empty if no program is to be started.
    ///
    /// If `pids`, `cgroups` and `command` are all empty, all processes are traced.
    pub command: Vec<OsString>,
    /// Whether the trace continues after the program exits, for the processes that it leaves behind.
    pub follow: bool,
    /// The files to trace. A directory stands for all files below it.
    ///
    /// If the list is empty, any file with model weights is traced once a traced process opens it.
    #[serde(with = "paths_as_bytes")]
    pub paths: Vec<PathBuf>,
    /// Shell command that succeeds when the program is ready.
    pub ready: Option<OsString>,
    /// Time after which the trace ends.
    pub duration: Option<Duration>,
    /// The file to which the trace is written instead of standard output. The path is not serialized, because the
    /// tracer receives a descriptor of the opened file.
    #[serde(skip)]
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

impl TraceConfig {
    /// Whether the user named processes to trace. Only then does the trace explain a program's startup time.
    pub(super) fn has_target(&self) -> bool {
        !(self.pids.is_empty() && self.cgroups.is_empty() && self.command.is_empty())
    }
}

/// Output format of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, clap::ValueEnum)]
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

/// Serializes paths as bytes, because serde's default for paths fails if a path is not UTF-8.
mod paths_as_bytes {
    use std::ffi::OsString;
    use std::path::PathBuf;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(paths: &[PathBuf], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(paths.iter().map(|path| path.as_os_str()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
        let paths = Vec::<OsString>::deserialize(deserializer)?;
        Ok(paths.into_iter().map(PathBuf::from).collect())
    }
}
