//! The processes of `ossc-agent run`, and the line that names its way.
//!
//! The launcher is the process that the user started. It starts the others with the same arguments, and tells them their role
//! in an environment variable.

use std::fmt::Display;

use ossc_config::Environment;

/// Target of the log lines that `run` shows at every log level.
pub const RUN_TARGET: &str = "ossc_agent::run";
/// The line by which the elevated agent tells the launcher that the files are visible.
pub const READY_LINE: &str = "ossc-agent: ready\n";

const VARIABLE: &str = "OSSC_RUN_ROLE";

/// The job of this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Chooses the way, and starts the program.
    Launcher,
    /// Downloads into the cache of a hub while the program with this process id runs.
    Downloader(u32),
    /// The agent that sudo has started for the launcher with this process id. Its standard input and output are pipes to the
    /// launcher.
    Elevated(u32),
}

impl Role {
    /// The role of this process.
    #[must_use]
    pub fn of_process() -> Self {
        let environment = Environment::from_process();
        let given = environment.get(VARIABLE).and_then(|value| value.split_once(':'));
        match given.and_then(|(role, pid)| Some((role, pid.parse().ok()?))) {
            Some(("downloader", pid)) => Self::Downloader(pid),
            Some(("elevated", pid)) => Self::Elevated(pid),
            _ => Self::Launcher,
        }
    }

    /// The environment variable that gives a process this role.
    #[must_use]
    pub fn variable(self) -> (&'static str, String) {
        let value = match self {
            Self::Launcher => String::new(),
            Self::Downloader(pid) => format!("downloader:{pid}"),
            Self::Elevated(pid) => format!("elevated:{pid}"),
        };
        (VARIABLE, value)
    }
}

/// How `run` provides the files of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// Readers wait in the kernel.
    Gate,
    /// The hub's client waits at its lock files.
    Locks,
    /// The program starts after the download.
    DownloadFirst,
    /// The files are there, or another process loads them.
    Present,
    /// The program gets no help.
    Alone,
}

impl Way {
    /// Logs the line that names this way.
    pub fn announce(self, message: impl Display) {
        let way = match self {
            Self::Gate => "gate",
            Self::Locks => "locks",
            Self::DownloadFirst => "download_first",
            Self::Present => "present",
            Self::Alone => "alone",
        };
        tracing::info!(target: RUN_TARGET, event = "way_chosen", way, "{message}");
    }
}
