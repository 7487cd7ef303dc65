//! `ossc-agent supervise`: runs as process 1 of a container, and restarts the agent.
//!
//! If the agent were process 1 itself, its crash would end the whole container. This file only prepares the arguments,
//! and `ossc_keeper::supervise` does the work.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::exit::{self, Exit};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(super) struct Supervise {
    /// Options of the agent, optionally followed by -- PROGRAM; or another subcommand, which runs instead
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) arguments: Vec<OsString>,
}

impl Supervise {
    /// Runs the supervisor, or else a subcommand. `command` is clap's definition of all subcommands of `ossc-agent`.
    pub(super) fn run(mut self, command: &clap::Command) -> Exit {
        // Execute a subcommand directly, as in `docker run IMAGE download ...`. A subcommand needs no supervisor to
        // restart it, and any user may run it.
        if self.arguments.first().is_some_and(|first| command.find_subcommand(first).is_some()) {
            // `exec` returns only if it fails.
            let error = match std::env::current_exe() {
                Ok(path) => Command::new(path).args(&self.arguments).exec(),
                Err(error) => error,
            };
            return exit::from_system_error("start the subcommand", error, exit::NO_LOG_ON_STDERR);
        }

        // clap removes a leading `--`. Restore it if the first argument has no dash: that argument must be a PROGRAM,
        // because every option begins with a dash.
        if self.arguments.first().is_some_and(|first| !first.as_encoded_bytes().starts_with(b"-")) {
            self.arguments.insert(0, "--".into());
        }

        match ossc_keeper::supervise(&self.arguments) {
            Ok(status) => Exit::from_program(status),
            Err(source) => exit::from_system_error("supervise the agent", source, exit::NO_LOG_ON_STDERR),
        }
    }
}
