//! Defines what passes between the launcher of `ossc-agent run` and its agent.
//!
//! The launcher is the `run` process that the user starts.

use ossc_base::env_vars::{self, internal};
use ossc_load::SourceAnswer;

/// The line by which the agent behind sudo tells the launcher that the files are visible.
pub(crate) const READY_LINE: &str = "ossc-agent: ready\n";

/// The environment variables that the program of `run` does not inherit.
pub(crate) const RUN_VARIABLES: [&str; 3] =
    [internal::OSSC_RUN_COMMAND, internal::OSSC_RUN_VERSION, env_vars::OSSC_PEERS_KEY];

/// What the launcher gives an agent. The default is that of an agent without a launcher.
#[derive(Debug, Default)]
pub struct FromLauncher {
    /// The process id of `run --sudo`. That process starts the user's program, and the agent does not.
    pub pid: Option<u32>,
    /// The result of listing the source, if the launcher has already listed it.
    pub answer: Option<SourceAnswer>,
}
