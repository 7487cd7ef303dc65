//! Settings of the probes, the eBPF programs that observe accesses to the model files.

use std::path::PathBuf;

/// The processes whose accesses are reported, which are called targets. The agent's own accesses are never reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Targets {
    /// All processes.
    AllProcesses,
    /// The processes `pids` with all their descendants, all processes in `cgroups` and below, and the processes that
    /// [`Probes::add_pid`](super::Probes::add_pid) adds later.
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
    /// How many cgroups can be added to the targets later, with [`Probes::set_cgroup`](super::Probes::set_cgroup).
    pub late_cgroups: usize,
    /// How reads are traced.
    pub reads: ReadProbeMode,
    /// How page faults are traced.
    pub faults: FaultProbeMode,
    /// Whether changes of mappings are reported (munmap, mremap).
    pub mappings: bool,
    /// Whether to measure how long calls wait for the answer to a fanotify permission event.
    pub stalls: bool,
    /// Whether to trace the startup of programs. The probes then report [`ThreadEvent`](super::ThreadEvent)s, and watch
    /// the weights that targets open. This setting needs `mappings`.
    pub starts: bool,
}

impl Config {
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
