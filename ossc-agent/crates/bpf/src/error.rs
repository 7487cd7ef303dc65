//! Errors of the probes.
//!
//! A missing kernel feature is not an error. [`ProbeSummary`](super::ProbeSummary) lists such a feature, and the probes
//! work without it.

use std::io;
use std::path::PathBuf;

use aya::EbpfError;
use aya::maps::MapError;

use ossc_base::FileId;
use ossc_common::{TARGETS_MAX, WATCHED_MAX};

/// A failure to set up the probes or to change what they watch.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel rejects all eBPF programs of this process.
    #[error(
        "cannot load the eBPF programs; hint: they need Linux 5.8 or newer, and root or CAP_BPF with CAP_PERFMON"
    )]
    Load(#[source] EbpfError),
    /// eBPF programs may not read kernel memory.
    #[error(
        "the kernel is locked down for confidentiality, which forbids eBPF programs to read its memory \
         (kernel_lockdown(7)); hint: boot with lockdown=integrity to observe readers"
    )]
    LockedDown,
    /// The compiled eBPF programs do not match this executable: a map is missing, or has another type.
    #[error("cannot use the eBPF map {name}: the eBPF object does not match the agent; hint: rebuild both")]
    Map {
        /// Name of the map.
        name: &'static str,
        /// Error of aya; `None` if there is no map of that name.
        source: Option<MapError>,
    },
    /// The cgroup cannot be opened.
    #[error("cannot open cgroup {}; hint: name an existing directory of the cgroup v2 tree, such as the slice of a service that starts later", path.display())]
    NoCgroup {
        /// As configured.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The directory is not in the cgroup v2 tree.
    #[error("cannot trace cgroup {}; hint: name a directory of the cgroup v2 tree", path.display())]
    Cgroup {
        /// As configured.
        path: PathBuf,
        /// Error of the kernel.
        source: MapError,
    },
    /// More cgroups were configured than the eBPF programs support.
    #[error("cannot trace {given} cgroups: the limit is {max}; hint: name a common parent instead")]
    TooManyCgroups {
        /// How many were configured.
        given: usize,
        /// How many are allowed.
        max: u32,
    },
    /// The process cannot be traced, for example because it has exited.
    #[error(
        "cannot trace process {pid}; hint: check that it is running, and that this is its process id on the host"
    )]
    Process {
        /// The process.
        pid: u32,
        /// Cause.
        source: io::Error,
    },
    /// The agent runs in its own pid namespace, so its process ids differ from the ids that eBPF programs see.
    #[error(
        "cannot trace process {pid}: the agent runs in its own pid namespace, and eBPF programs see the process ids \
         of the host; hint: run the agent in the host's pid namespace (hostPID, --pid=host), or name a cgroup"
    )]
    PidNamespace {
        /// The process.
        pid: u32,
    },
    /// The map of target processes is full.
    #[error(
        "cannot trace process {pid}: at most {TARGETS_MAX} processes can be traced; hint: name a cgroup instead"
    )]
    TargetsFull {
        /// The process.
        pid: u32,
        /// Error of the kernel.
        source: MapError,
    },
    /// The inode of a file cannot be determined.
    #[error("cannot trace file {}: its inode cannot be determined", file.0)]
    Identify {
        /// The file.
        file: FileId,
        /// Cause.
        source: io::Error,
    },
    /// The map of watched files is full.
    #[error("cannot trace file {}: at most {WATCHED_MAX} files can be traced", file.0)]
    Watch {
        /// The file.
        file: FileId,
        /// Error of the kernel.
        source: MapError,
    },
    /// The thread that reads the ring buffer cannot be started.
    #[error("cannot start the thread that reads the events of the eBPF programs")]
    Consumer(#[source] io::Error),
}

impl Error {
    /// Whether the error is caused by the machine rather than by the configuration.
    ///
    /// After such an error, the download of a model can continue without probes.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Load(_) | Self::LockedDown | Self::Map { .. } | Self::Consumer(_))
    }
}

#[cfg(test)]
mod tests {
    use ossc_base::error_chain;

    use super::*;

    /// The messages of `EbpfError` contain those of their sources.
    #[test]
    fn each_cause_is_named_once() {
        let io_error = io::Error::other("out of locked memory");
        let error = Error::Load(MapError::CreateError { name: "TARGETS".to_owned(), io_error }.into());
        let chain = error_chain(&error);
        let (problem, _) = chain.split_once("; hint: ").unwrap();
        let (_, causes) = problem.split_once("the eBPF programs: ").unwrap();
        assert_eq!(causes, "map error: failed to create map `TARGETS`: out of locked memory");
    }
}
