//! Restarts the agent in the same process when a model file has to be replaced.
//!
//! Sometimes the agent finds that an object has changed in the store, or that an existing file differs from its
//! object. Only the agent's startup code can replace a file, so the agent executes its own command line again.
//!
//! The restart loses little:
//!
//! - The [keeper](ossc_keeper) keeps the readers blocked meanwhile, as it would after a crash. Only the readers of the
//!   replaced file get an error.
//! - Blocks that are recorded as downloaded are not fetched again.
//! - If the agent has started a [PROGRAM](super::command), that program keeps running. The restarted agent waits for
//!   it by its process id.

use std::time::Duration;

use super::Error;
use ossc_base::env_vars::internal::{OSSC_RESTARTED, OSSC_RUN_VERSION};
use ossc_config::{Config, Environment};

/// The minimum time between the agent's start and a restart.
///
/// An upload may replace several objects one by one. With this delay, one restart covers several of the changes.
pub(super) const MIN_UPTIME: Duration = Duration::from_secs(5);

/// Whether the agent has re-executed itself.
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

/// The variables that describe the descriptors from systemd.
///
/// These descriptors are closed on exec, so the restarted agent must not see the variables. `NOTIFY_SOCKET` names an
/// address instead of a descriptor, and stays.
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

    // `ossc-agent run` may have chosen a version of the model, and thereby the directory that the PROGRAM reads. Pass
    // that choice on, so that the restarted agent loads into the same directory.
    let version = config.run.chosen_version.as_ref().and_then(|version| serde_json::to_string(version).ok());
    if let Some(version) = &version {
        variables.push((OSSC_RUN_VERSION, version));
    }

    let source = ossc_sys::process::reexec(variables, &LISTEN_VARIABLES);
    ossc_sys::Error::context("restart the agent")(source).into()
}
