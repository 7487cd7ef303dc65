//! Defines what passes between the launcher of `ossc-agent run` and its agent.
//!
//! The user starts `ossc-agent run -- PROGRAM`. That process is the *launcher*. It starts an agent. With `--sudo`, the
//! agent is a separate process that runs as root, while the launcher starts the program as the user.

use ossc_base::env_vars::{self, internal};
use ossc_load::SourceAnswer;

/// The line that an agent under sudo prints when the model's files are visible. The launcher waits for this line.
pub(crate) const READY_LINE: &str = "ossc-agent: ready\n";

/// The environment variables that are removed before the user's program starts.
///
/// The first two are internal to `run`. The third is the secret key with which nodes exchange blocks.
pub(crate) const RUN_VARIABLES: [&str; 3] =
    [internal::OSSC_RUN_COMMAND, internal::OSSC_RUN_VERSION, env_vars::OSSC_PEERS_KEY];

/// What the launcher gives an agent. Both fields are `None` if no launcher has started the agent.
#[derive(Debug, Default)]
pub struct FromLauncher {
    /// The launcher's process id, if the agent runs under sudo. The agent then leaves it to the launcher to start the
    /// user's program.
    pub pid: Option<u32>,
    /// The result of listing the model's files at their source, if the launcher has already done that.
    pub answer: Option<SourceAnswer>,
}
