//! The processes of `ossc-agent run`.
//!
//! The launcher is the process that the user started. It starts the others with the same arguments, and tells them their role
//! in an environment variable, which `resolve` reads.

use super::Environment;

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
    pub(super) fn of(environment: &Environment) -> Self {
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
