//! Settings of the probes.
//!
//! The probes run in the kernel, and so see every process of the machine. They report only the accesses of the chosen
//! processes, which are called *targets*.

use std::path::PathBuf;

/// The processes whose accesses are reported. The agent, which loads the probes, is never among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Targets {
    /// All processes.
    AllProcesses,
    /// Only these processes:
    ///
    /// - the processes `pids` and all their descendants,
    /// - all processes in `cgroups` and in their child cgroups,
    /// - the processes that [`Probes::add_pid`](super::Probes::add_pid) adds later.
    Selected {
        /// Process ids in the initial pid namespace.
        pids: Vec<u32>,
        /// Directories of the cgroup v2 tree; at most [`ossc_common::CGROUPS_MAX`].
        cgroups: Vec<PathBuf>,
    },
}

/// How reads are traced.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize, clap::ValueEnum,
)]
pub enum ReadProbeMode {
    /// In the page cache if the kernel reports reads there (whole pages, all ways to read), else at read calls
    #[default]
    Auto,
    /// At read calls as well, with exact byte ranges; slows down each read of every process on the machine
    Always,
}

/// How page faults are traced.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize, clap::ValueEnum,
)]
pub enum FaultProbeMode {
    /// In the page cache if the kernel reports page faults there, else by address
    #[default]
    Auto,
    /// By address, as on kernels that do not report page faults in the page cache
    Address,
}

/// Settings of the probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeConfig {
    /// Processes whose accesses are reported.
    pub targets: Targets,
    /// How many cgroups can be added to the targets later, with [`Probes::set_cgroup`](super::Probes::set_cgroup).
    pub late_cgroups: usize,
    /// How reads are traced.
    pub reads: ReadProbeMode,
    /// How page faults are traced.
    pub faults: FaultProbeMode,
    /// Whether changes of mappings are reported (munmap, mremap).
    pub mappings: bool,
    /// Whether to measure how long fanotify blocks each call while the call's bytes are being downloaded.
    pub stalls: bool,
    /// Whether to trace the startup of programs. This setting needs `mappings`.
    ///
    /// The probes then report [`ThreadEvent`](super::ThreadEvent)s. They also begin to observe each file of model
    /// weights that a target opens.
    pub starts: bool,
}

impl ProbeConfig {
    /// Returns the minimal settings, which report only which bytes are accessed, and in which order.
    #[must_use]
    pub fn new(targets: Targets) -> Self {
        Self {
            targets,
            late_cgroups: 0,
            reads: ReadProbeMode::default(),
            faults: FaultProbeMode::default(),
            mappings: false,
            stalls: false,
            starts: false,
        }
    }
}
