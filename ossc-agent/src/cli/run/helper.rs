//! `ossc-agent run-helper`: the background process of `run` (see [`Loader`](crate::run::loader::Loader)).

use clap::Args;

use crate::cli::exit::{self, Exit};
use crate::cli::logging;
use crate::run::loader::phases::{self, ReportError};
use crate::run::loader::{Context, READAHEAD_NAME};
use ossc_config::Log;
use ossc_status::Terminal;
use ossc_sys::privileges;

/// Arguments of `ossc-agent run-helper`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Helper {
    /// The name of the task in the process list
    name: String,
}

impl Helper {
    /// Runs the subcommand.
    pub(in crate::cli) fn run(self) -> Exit {
        // Lower the priority first. That writes to /proc/self/autogroup, which a non-dumpable process may not do.
        if self.name == READAHEAD_NAME {
            ossc_sys::process::lower_priority();
        }
        // The jobs contain secrets.
        if let Err(source) = privileges::set_nondumpable() {
            return exit::from_system_error("keep memory out of core files", source, exit::NO_LOG_ON_STDERR);
        }

        // The program writes to the same terminal, so a progress bar would overwrite its lines.
        Terminal::set_shared(true);
        match phases::run(start_log) {
            Ok(()) => Exit::SUCCESS,
            Err(error) => exit::report(&error, exit::NO_LOG_ON_STDERR),
        }
    }
}

/// Starts the log, and falls back to standard error if the log file cannot be opened.
fn start_log(Context { log, is_level_given, .. }: &Context) -> ReportError {
    let started = logging::start_brief(log, *is_level_given)
        .or_else(|_| logging::start_brief(&Log { path: None, ..log.clone() }, *is_level_given));

    // `start_brief` returns the log file, so `None` means standard error.
    match started {
        Ok(None) => |error| exit::report(error, exit::LOG_ON_STDERR).code(),
        _ => |error| exit::report(error, exit::NO_LOG_ON_STDERR).code(),
    }
}
