//! What passes between the launcher of `ossc-agent run` and its agent.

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
    /// The process of `run --sudo`, which starts the PROGRAM in place of the agent.
    pub pid: Option<u32>,
    /// The source's answer, if the launcher has listed it.
    pub answer: Option<SourceAnswer>,
}
