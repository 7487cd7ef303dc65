//! Restarts the agent in the same process when a file has to be replaced.
//!
//! That is the case after an object changed in the object store, or if an existing file differs from its object. The
//! agent re-executes itself. Its keeper (the process that keeps readers blocked while the agent restarts) treats that
//! like a crash followed by a takeover. The readers of all other files therefore stay blocked, and no block that has
//! been recorded is fetched again.
//!
//! Readers of the replaced version get an error, and the new version is a new file. A PROGRAM (the command that the
//! agent started) keeps running, and the restarted agent waits for it by its process id.
//!
//! `agent::run` calls this module when the loop of `load` ends for this reason.

use std::time::Duration;

use super::Error;
use ossc_base::env_vars::internal::{OSSC_RESTARTED, OSSC_RUN_VERSION};
use ossc_config::{Config, Environment};

/// The minimum time between the agent's start and a restart. An upload may replace several objects one by one, and the
/// delay lets one restart cover all changes within this time.
pub(super) const MIN_UPTIME: Duration = Duration::from_secs(5);

/// Whether the agent has re-executed itself. A PROGRAM is the command that the agent has started for the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartKind {
    /// The first start in this process.
    Fresh,
    /// A restart without a PROGRAM.
    Reexec,
    /// A restart while the PROGRAM with this process id is running.
    ReexecWithCommand(u32),
}

/// Reads from the environment whether the agent has re-executed itself.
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

/// The variables that describe the descriptors from the service manager. They are removed from the environment, because
/// these descriptors are closed on exec. `NOTIFY_SOCKET` stays.
const LISTEN_VARIABLES: [&str; 4] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PIDFDID"];

/// Re-executes the agent. Returns only if that fails.
///
/// The secrets that the agent wiped from its environment are put back, because the new agent needs them. `command` is
/// the process id of the PROGRAM, if one is running.
pub(super) fn execute(config: &Config, command: Option<u32>) -> Error {
    // For `start_kind`, the process id 0 means that no PROGRAM is running.
    let command_pid = command.unwrap_or(0).to_string();
    let secrets = config.agent.secret_variables.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let mut variables: Vec<_> = secrets.collect();
    variables.push((OSSC_RESTARTED, &command_pid));

    // Pass the chosen version on, so that the restarted agent uses the directory that `run` chose for the program's
    // URL.
    let version = config.run.chosen_version.as_ref().and_then(|version| serde_json::to_string(version).ok());
    if let Some(version) = &version {
        variables.push((OSSC_RUN_VERSION, version));
    }

    let source = ossc_sys::process::reexec(variables, &LISTEN_VARIABLES);
    ossc_sys::Error::context("restart the agent")(source).into()
}
