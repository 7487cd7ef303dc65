//! `ossc-agent connector`: installs the library that replaces the OSS Connector.
//!
//! The OSS Connector is another model loader, whose users name its library in `LD_PRELOAD`. With this replacement at
//! the same path, their commands work unchanged. When a program loads the replacement, the library starts the download
//! by running the hidden subcommand `coordinate`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use super::exit::{self, Exit};
use super::logging;
use crate::run::preload::connector::{LIBRARY_PATH, is_own_library};
use crate::run::preload::coordinator::coordinate;
use crate::run::preload::library::write_library;
use ossc_config::Log;

/// The subcommands of `ossc-agent connector`.
#[derive(Debug, Subcommand)]
pub(super) enum Connector {
    /// Write the library, unless a different library is at its path
    Install {
        /// The path that LD_PRELOAD names
        #[arg(default_value = LIBRARY_PATH)]
        path: PathBuf,
    },
    /// Remove the library, unless the file is a different library
    Uninstall {
        /// The path that LD_PRELOAD names
        #[arg(default_value = LIBRARY_PATH)]
        path: PathBuf,
    },
    /// The process that the library starts
    #[command(hide = true)]
    Coordinate,
}

impl Connector {
    /// Runs the subcommand.
    pub(super) fn run(self) -> Exit {
        let cannot_load = |source| {
            exit::from_system_error(
                "start the load that the Connector's variables describe",
                source,
                exit::NO_LOG_ON_STDERR,
            )
        };
        match self {
            Self::Install { path } => install(&path),
            Self::Uninstall { path } => uninstall(&path),
            Self::Coordinate => coordinate(start_log).map_or_else(cannot_load, |()| Exit::SUCCESS),
        }
    }
}

/// Writes ossc's library to `path`. Replaces an earlier copy, but never a different library.
fn install(path: &Path) -> Exit {
    let written = match is_own_library(path) {
        Ok(false) => {
            let path = path.display();
            let message = format_args!(
                "{path} is another library; hint: remove the OSS Connector first, or choose another path"
            );
            return exit::with_message(message, Exit::LOCAL);
        }
        Ok(true) => write_library(path),
        Err(error) if error.kind() == ErrorKind::NotFound => write_library(path),
        Err(error) => Err(error),
    };
    report_change(path, written)
}

/// Removes ossc's library from `path`. Succeeds without a change if the file is missing or is a different library.
fn uninstall(path: &Path) -> Exit {
    let removed = match is_own_library(path) {
        Ok(true) => fs::remove_file(path),
        Ok(false) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    report_change(path, removed)
}

fn report_change(path: &Path, changed: std::io::Result<()>) -> Exit {
    match changed {
        Ok(()) => Exit::SUCCESS,
        Err(error) => {
            exit::with_message(format_args!("cannot change {}: {error}", path.display()), Exit::LOCAL)
        }
    }
}

/// Starts the log, and silently falls back to standard error if the log file is not writable.
///
/// No warning is needed here. The download later executes `ossc-agent run`, which reports that problem.
fn start_log(log: &Log) {
    let started = logging::start_brief_unless_changed(log);
    if started.is_err() {
        // This call cannot fail, because it opens no log file.
        logging::start_brief_unless_changed(&Log { path: None, ..log.clone() }).ok();
    }
}
