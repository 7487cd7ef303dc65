//! Reads ahead the own files of the program of `run`, in a process beside it.

use std::ffi::OsString;
use std::fs::File;

use crate::agent::RUN_TARGET;
use ossc_config::Environment;
use ossc_order::{Error, PlanStore, StartRecord};
use ossc_sys::process::find_program;
use ossc_warm::start::{StartReport, observe};

/// The start records of this user.
pub(crate) fn start_records() -> Option<PlanStore> {
    PlanStore::of_starts(&Environment::from_process().state_home()?)
}

/// Serves the start of the process `pid`. Does nothing without a place for records.
pub(crate) fn read_ahead(
    words: &[OsString],
    pid: u32,
    report: impl FnOnce(StartReport),
) -> Result<(), Error> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let found =
        start_records().zip(StartRecord::new(words, |name| find_program(name, &folders, "".as_ref())));
    // Otherwise its file system could not be unmounted.
    std::env::set_current_dir("/").ok();
    found.map_or(Ok(()), |(store, record)| observe(&store, record, pid, report))
}

/// Logs the report of a cold start, and closes the standard error, for whose end the caller of `run` may wait.
pub(crate) fn log(report: StartReport) {
    if report.is_cold {
        tracing::info!(target: RUN_TARGET, event = "program_read_ahead", "{}", report.summary);
    }
    File::options().write(true).open("/dev/null").map(nix::unistd::dup2_stderr).ok();
}
