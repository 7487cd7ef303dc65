//! Remembers the programs that have read a part of an unfinished update.
//!
//! They would read on in the old version after a rollback, so no later load rolls back while one of them is alive.

use std::path::Path;

use super::error::Error;
use super::model_dir::ModelDir;
use super::{ModelFiles, state_dir};
use ossc_sys::{file, procfs};

/// The file among the ready files, with one line for each process. It goes with the earlier ready files.
const READERS: &str = "readers.old";

/// Tells a living process from all others that have had its id.
fn line_of(pid: u32) -> Option<String> {
    let started = procfs::start_time(pid).ok().filter(|_| procfs::is_alive(pid))?;
    Some(format!("{pid} {started} {}", file::boot_id().ok()?))
}

/// The programs that are alive.
pub(super) fn living(model: &ModelDir) -> Vec<u32> {
    let text =
        String::from_utf8(state_dir::read_note(model, READERS).unwrap_or_default()).unwrap_or_default();
    let pid = |line: &str| {
        line.split(' ').next()?.parse().ok().filter(|pid| line_of(*pid).as_deref() == Some(line))
    };
    text.lines().filter_map(pid).collect()
}

/// One of these programs that is alive.
#[must_use]
pub fn reader_of_update(model_dir: &Path) -> Option<u32> {
    living(&ModelDir::open_existing(model_dir).ok()?).pop()
}

impl ModelFiles {
    /// Adds these processes to the programs that have read the update.
    pub fn add_update_readers(&self, pids: &[u32]) -> Result<(), Error> {
        let mut pids = [pids, &living(&self.directories.model)].concat();
        pids.sort_unstable();
        pids.dedup();
        let lines: Vec<_> = pids.into_iter().filter_map(line_of).collect();
        self.directories.state.write_note(READERS, lines.join("\n").as_bytes())
    }

    /// Forgets these programs, because the update is complete.
    pub fn forget_update_readers(&self) -> Result<(), Error> {
        self.directories.state.remove_ready(READERS)
    }
}
