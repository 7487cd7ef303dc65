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
use ossc_base::env_vars::internal::{OSSC_RESTARTED, OSSC_RUN_VERSION};
use ossc_config::{Config, Environment};

/// Minimum time between the start and a restart, so that an upload that replaces objects one by one causes one restart.
pub(super) const MIN_UPTIME: Duration = Duration::from_secs(5);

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
    match Environment::from_process().get(OSSC_RESTARTED).map(str::parse) {
        Some(Ok(0)) => StartKind::Reexec,
        Some(Ok(pid)) => StartKind::ReexecWithCommand(pid),
        _ => StartKind::Fresh,
    }
}

/// Whether this process has been an agent before, and has executed its command line again.
pub(crate) fn is_restarted() -> bool {
    start_kind() != StartKind::Fresh
}

/// Removed from the environment, because the descriptors from the service manager are closed on exec. `NOTIFY_SOCKET`
/// stays.
const LISTEN_VARIABLES: [&str; 4] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PIDFDID"];

/// Executes the program again, with the secrets that were wiped from the environment. Returns only if that fails.
pub(super) fn execute(config: &Config, command: Option<u32>) -> Error {
    let command = command.unwrap_or(0).to_string();
    let secrets = config.agent.secret_variables.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let mut set: Vec<_> = secrets.collect();
    set.push((OSSC_RESTARTED, &command));

    // The program keeps the directory that `run` chose for its URL.
    let version = config.run.chosen_version.as_ref().and_then(|version| serde_json::to_string(version).ok());
    if let Some(version) = &version {
        set.push((OSSC_RUN_VERSION, version));
    }

    let source = ossc_sys::process::reexec(set, &LISTEN_VARIABLES);
    ossc_sys::Error::context("restart the agent")(source).into()
}
