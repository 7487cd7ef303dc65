//! Restarts the agent in the same process when a file has to be replaced.
//!
//! That is the case after an object changed in the object store, or if an existing file differs from its object. The
//! agent re-executes itself, which its keeper treats like a crash and a takeover. Readers of all other files therefore
//! stay held, and no committed block is fetched again. Readers of the replaced version get an error, and the new
//! version is a new file. A PROGRAM keeps running, and the restarted agent waits for it by its process id.
//!
//! Called by `agent::run` when the loop of `load` ends for this reason.

use std::time::Duration;

use super::Error;
use ossc_config::{Config, Environment};

/// Minimum time between the start and a restart, so that an upload that replaces objects one by one causes one restart.
pub(super) const MIN_UPTIME: Duration = Duration::from_secs(5);
/// Passes the process id of the PROGRAM to the restarted program; 0 if there is none.
const REEXEC_VARIABLE: &str = "OSSC_RESTARTED";

/// Whether this program was restarted in its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartKind {
    /// The first start in this process.
    Fresh,
    /// A restart without a PROGRAM.
    Reexec,
    /// A restart while the PROGRAM with this process id is running.
    ReexecWithCommand(u32),
}

/// Reads from the environment whether this program was restarted.
pub(super) fn start_kind() -> StartKind {
    match Environment::from_process().get(REEXEC_VARIABLE).map(str::parse) {
        Some(Ok(0)) => StartKind::Reexec,
        Some(Ok(pid)) => StartKind::ReexecWithCommand(pid),
        _ => StartKind::Fresh,
    }
}

/// Removed from the environment, because the descriptors from the service manager are closed on exec. `NOTIFY_SOCKET`
/// stays.
const LISTEN_VARIABLES: [&str; 4] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PIDFDID"];

/// Executes the program again, with the secrets that were wiped from the environment. Returns only if that fails.
pub(super) fn execute(config: &Config, command: Option<u32>) -> Error {
    let command = command.unwrap_or(0).to_string();
    let secrets = config.agent.secret_variables.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let set = secrets.chain([(REEXEC_VARIABLE, command.as_str())]);
    let source = ossc_sys::process::reexec(set, &LISTEN_VARIABLES);
    ossc_sys::Error::context("restart the agent")(source).into()
}
