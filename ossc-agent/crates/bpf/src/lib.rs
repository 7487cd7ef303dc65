//! eBPF probes that report accesses to the model files. This crate loads the programs that build.rs compiled, tells
//! them which processes and files to trace, and passes their events to a sink, mostly as [`Access`]es.
//!
//! `agent` and `trace` start the probes, each with its own sink. The probes only help to load faster: they never change
//! a byte. So a feature that this kernel lacks is listed in [`Probes::summary`] and left out, and only a mistake in the
//! configuration or a kernel that refuses BPF altogether is an [`Error`].
//!
//! One thread reads the ring buffer and calls the sink; it ends with [`Probes`]. Log lines of the programs (aya-log) go
//! to the `log` facade, which tracing-subscriber's `init` forwards to tracing.

mod address_resolver;
mod attach;
mod btf;
mod consumer;
mod decode;
mod error;
mod fanotify_marks;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/bpf.rs"]
pub mod fuzzing;
mod inode;
mod load;
pub mod lock;
mod lockdown;
mod mapping_table;
mod probes;
mod summary;
mod targets;

#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use probes::Probes;

pub use error::Error;
pub use fanotify_marks::PermissionMarks;
pub use load::raise_memlock_limit;
pub use lockdown::Lockdown;
pub use summary::{MissingFeature, ProbeSummary};

use ossc_base::{Access, FileId};

/// Processes whose accesses are reported. The agent's own accesses never are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Targets {
    /// All processes.
    AllProcesses,
    /// The processes `pids` with all their descendants, all processes in `cgroups` and below, and the processes that
    /// [`Probes::add_pid`] adds later.
    Selected {
        /// Process ids in the initial pid namespace.
        pids: Vec<u32>,
        /// Directories of the cgroup v2 tree; at most [`ossc_common::CGROUPS_MAX`].
        cgroups: Vec<PathBuf>,
    },
}

/// How reads are traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum ReadProbeMode {
    /// In the page cache if the kernel reports reads there (whole pages, all ways to read), else at read calls
    #[default]
    Auto,
    /// At read calls as well, with exact byte ranges; slows down each read of every process on the machine
    Always,
}

/// How page faults are traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum FaultProbeMode {
    /// In the page cache if the kernel reports page faults there, else by address
    #[default]
    Auto,
    /// By address, as on kernels that do not report page faults in the page cache
    Address,
}

/// Settings of the probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Processes whose accesses are reported.
    pub targets: Targets,
    /// How reads are traced.
    pub reads: ReadProbeMode,
    /// How page faults are traced.
    pub faults: FaultProbeMode,
    /// Whether changes of mappings are reported (munmap, mremap).
    pub mappings: bool,
    /// Whether the time is measured that calls wait for a fanotify permission.
    pub stalls: bool,
}

impl Config {
    /// The settings that suffice to learn which bytes are accessed, and in which order.
    #[must_use]
    pub fn new(targets: Targets) -> Self {
        let (reads, faults) = (ReadProbeMode::default(), FaultProbeMode::default());
        Self { targets, reads, faults, mappings: false, stalls: false }
    }
}

/// An event that the probes report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeEvent {
    /// A file was accessed.
    Access(Access),
    /// A call had to wait for a fanotify permission.
    Stall(Stall),
    /// A file with a fanotify permission mark was searched for holes.
    Holes(HoleSearch),
}

/// A search for holes: lseek(2) with SEEK_DATA or SEEK_HOLE, or FIEMAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HoleSearch {
    /// The file.
    pub file: FileId,
    /// Process id of the program.
    pub pid: u32,
}

/// A read call or mmap(2) on a file with a fanotify permission mark, and how long it was held: the time from its entry
/// until it reached the file's pages, or its end. A call that is allowed at once takes some microseconds, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    /// The file.
    pub file: FileId,
    /// Process id of the reader.
    pub pid: u32,
    /// Thread id of the reader.
    pub tid: u32,
    /// Start of the call, `CLOCK_MONOTONIC` in nanoseconds.
    pub at_ns: u64,
    /// Nanoseconds.
    pub duration_ns: u64,
}
