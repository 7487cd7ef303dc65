//! The kinds of process that load a model.
//!
//! `ossc-agent run` starts its other processes with its own arguments, and tells them their kind in an environment variable.

use super::Environment;
use super::layer::Value;

const VARIABLE: &str = "OSSC_RUN_ROLE";

/// The job of this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Process {
    /// The agent without a subcommand, or a command that examines its load.
    #[default]
    Service,
    /// `ossc-agent download`.
    Download,
    /// The `ossc-agent run` that the user has started, also called the launcher. It chooses the strategy, and starts the program.
    Run,
    /// Downloads into the cache of a hub while the program with this process id runs.
    RunDownloader(u32),
    /// The agent that sudo has started for the launcher with this process id. Its standard input and output are pipes to the
    /// launcher.
    RunElevated(u32),
    /// Reads ahead the own files of the program with this process id, and records them.
    RunReadahead(u32),
}

impl Process {
    /// The process of `ossc-agent run` that has this environment.
    #[must_use]
    pub fn of_run(environment: &Environment) -> Self {
        let given = environment.get(VARIABLE).and_then(|value| value.split_once(':'));
        match given.and_then(|(role, pid)| Some((role, pid.parse().ok()?))) {
            Some(("downloader", pid)) => Self::RunDownloader(pid),
            Some(("elevated", pid)) => Self::RunElevated(pid),
            Some(("readahead", pid)) => Self::RunReadahead(pid),
            _ => Self::Run,
        }
    }

    /// Whether it is one of the processes of `ossc-agent run`.
    #[must_use]
    pub fn is_run(self) -> bool {
        !matches!(self, Self::Service | Self::Download)
    }

    /// The environment variable for [`Self::of_run`].
    #[must_use]
    pub fn variable(self) -> (&'static str, String) {
        let value = match self {
            Self::Service | Self::Download | Self::Run => String::new(),
            Self::RunDownloader(pid) => format!("downloader:{pid}"),
            Self::RunElevated(pid) => format!("elevated:{pid}"),
            Self::RunReadahead(pid) => format!("readahead:{pid}"),
        };
        (VARIABLE, value)
    }
}

/// Only the command line gives it.
impl Value for Process {
    fn is_given(&self) -> bool {
        *self != Self::default()
    }
}
