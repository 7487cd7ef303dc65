//! `ossc-agent hide`: hides incomplete model files that nothing guards any longer.
//!
//! After a crash of the machine, neither the agent nor its [keeper](ossc_keeper) holds the readers of incomplete files,
//! and programs would read zeros in place of the missing bytes. So `ossc-hide.service` runs this command early at boot,
//! to hide the incomplete files.
//!
//! The command also removes leftover [kernel locks](ossc_bpf::lock). A lock is left over if its model directory no
//! longer exists.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use super::exit::{self, Exit};
use super::message::{print_error, print_message};
use crate::agent::{self, HideOutcome};
use ossc_base::error_chain;
use ossc_bpf::lock::Leftovers;
use ossc_config::{Environment, Flags};
use ossc_modeldir::STATE_DIR;

/// Arguments of the command.
#[derive(Debug, Args)]
pub(super) struct Hide {
    /// Model directories [default: all directories on disks that agents on this machine have used]
    model_dirs: Vec<PathBuf>,

    /// State directory, which lists these directories [env: OSSC_STATE_DIR] [default: /var/lib/ossc]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,

    /// JSON configuration file to read the state directory from
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl Hide {
    /// Runs the command. The locks are removed last, because the search for their directories can take long.
    pub(super) fn run(self) -> Exit {
        let exit = self.hide_all();
        remove_leftover_locks();
        exit
    }

    /// Hides the incomplete files of each directory. Continues after a failure, and returns the last failure.
    fn hide_all(self) -> Exit {
        if !self.model_dirs.is_empty() {
            return self.model_dirs.iter().map(|model_dir| hide(model_dir)).fold(Exit::SUCCESS, last_failure);
        }

        let flags = Flags { state_dir: self.state_dir, config: self.config, ..Flags::default() };
        let state_dir = match ossc_config::state_dir(&flags, &Environment::from_process()) {
            Ok(state_dir) => state_dir,
            Err(error) => return exit::report(&agent::Error::from(error), exit::NO_LOG_ON_STDERR),
        };
        let report_unreadable = |path: &Path, error| {
            print_error(format_args!("cannot read {}: {error}", path.display()));
            Exit::INTERNAL
        };
        // Agents record each model directory that they use as a symbolic link in the state directory.
        match agent::recorded_model_dirs(&state_dir) {
            Ok(records) => {
                let hide_recorded = |record: &PathBuf| match fs::read_link(record) {
                    Ok(model_dir) => hide(&model_dir),
                    Err(error) => report_unreadable(record, error),
                };
                records.iter().map(hide_recorded).fold(Exit::SUCCESS, last_failure)
            }
            Err(error) => report_unreadable(&state_dir, error),
        }
    }
}

/// Removes the kernel locks that protect nothing. A failure does not change the exit status.
fn remove_leftover_locks() {
    match Leftovers::remove_unneeded(STATE_DIR) {
        Ok(leftovers) => {
            for lock in leftovers.removed {
                print_message(format_args!(
                    "{}: removed a kernel lock whose files no longer exist",
                    lock.display()
                ));
            }
        }
        Err(error) => print_message(error_chain(&error)),
    }
}

/// Combines two exit statuses, so that a success never replaces an earlier failure.
fn last_failure(before: Exit, next: Exit) -> Exit {
    if next == Exit::SUCCESS { before } else { next }
}

/// Hides the incomplete files of one directory, or prints why nothing was hidden.
fn hide(model_dir: &Path) -> Exit {
    let path = model_dir.display();
    match agent::hide_and_link(model_dir) {
        Ok(HideOutcome::Hidden) => {}
        Ok(HideOutcome::Guarded) => {
            print_message(format_args!("{path}: an agent or its keeper holds the readers"))
        }
        Ok(HideOutcome::NotFound) => {
            print_message(format_args!(
                "{path}: no model found; it was removed, or its file system is not mounted yet"
            ));
        }
        Err(error) => return exit::report(&error, exit::NO_LOG_ON_STDERR),
    }
    Exit::SUCCESS
}
