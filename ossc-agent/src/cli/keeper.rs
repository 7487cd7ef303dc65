//! `ossc-agent keeper`: runs the keeper service of a node.
//!
//! The service starts a [keeper](ossc_keeper) for each agent that connects to it. Without the service, an agent starts
//! its own keeper. In both cases, the keeper runs this same subcommand, with hidden flags.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::exit::{self, Exit};
use super::logging;
use crate::agent::boot_rule;
use ossc_config::{Log, LogFormat, LogLevel};

/// The argument that the service passes to the keepers that it starts.
const ACCEPTED: &str = "--accepted";

/// Arguments of the command. Agents of all versions pass the hidden ones, and those for the log.
#[derive(Debug, clap::Args)]
pub(super) struct Keeper {
    /// Socket of the service; agents connect to /run/ossc/keeper.sock
    #[arg(long, value_name = "PATH", default_value = ossc_keeper::SERVICE_SOCKET)]
    socket: PathBuf,

    /// After SIGTERM, wait this long for the next service while a load needs a keeper; keep it below the container's grace period
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    linger: u16,

    /// Minimum level to log
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: LogLevel,

    /// Format of the log lines
    #[arg(long, value_name = "FORMAT", default_value = "human")]
    log_format: LogFormat,

    /// Append the log to this file instead of standard error
    #[arg(long, value_name = "FILE")]
    log_path: Option<PathBuf>,

    /// Serve the agent that started this process, for this model directory
    #[arg(long, hide = true)]
    model_dir: Option<PathBuf>,

    /// Serve an agent that the service has accepted
    #[arg(long, hide = true, conflicts_with = "model_dir")]
    accepted: bool,

    /// Exit when a service starts, so that the service provides the keeper
    #[arg(long, hide = true, requires = "model_dir")]
    await_service: bool,
}

impl Keeper {
    pub(super) fn run(self) -> Exit {
        let log = Log { level: self.log_level, format: self.log_format, path: self.log_path };
        if let Err(error) = logging::start_auto_reopen(&log) {
            return exit::report(&error, exit::NO_LOG_ON_STDERR);
        }

        // With one of these hidden flags, this process is the keeper of one agent. Otherwise it is the service.
        let result = if self.accepted || self.model_dir.is_some() {
            ossc_keeper::run(&ossc_keeper::ServerOptions {
                model_dir: self.model_dir,
                awaits_service: self.await_service,
                clean_up,
            })
        } else {
            // Each keeper gets the options of the service. The first two words are the program and the subcommand.
            let own_arguments = std::env::args_os().skip(2);
            let arguments: Vec<OsString> = own_arguments.chain([ACCEPTED.into()]).collect();
            ossc_keeper::run_service(&self.socket, Duration::from_secs(self.linger.into()), &arguments)
        };
        match result {
            Ok(()) => Exit::SUCCESS,
            Err(source) => exit::from_system_error("keep readers held", source, exit::LOG_ON_STDERR),
        }
    }
}

/// See [`ossc_keeper::ServerOptions::clean_up`].
fn clean_up(path: &Path, model_dir: &Path) {
    boot_rule::remove_abandoned(path, model_dir);
    ossc_load::release_abandoned(path, model_dir);
}
