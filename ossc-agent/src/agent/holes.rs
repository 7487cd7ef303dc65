//! Says why a program that has searched an incomplete file for holes was stopped.
//!
//! The gate cannot hold such a search (lseek(2) with `SEEK_HOLE` or `SEEK_DATA`, and FIEMAP), and the program would take
//! missing bytes for zeros. So the kernel lock kills the program, or fails its call. The probes report the searches, and
//! this module logs them.

use std::collections::HashSet;

use ossc_bpf::HoleSearch;
use ossc_modeldir::ModelFiles;
use ossc_sys::procfs;

/// Maximum number of searches that are remembered, so that each is logged once.
const MAX_REMEMBERED: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct HoleSearchLog {
    logged: HashSet<HoleSearch>,
}

impl HoleSearchLog {
    /// Logs a search, unless the file has all its bytes or the same search was already logged.
    pub(super) fn log_once(&mut self, model: &ModelFiles, search: HoleSearch) {
        let Some(file) = model.file(search.file).filter(|file| !file.ready().is_full()) else { return };

        // Bound the memory. At worst, a search is then logged a second time.
        if self.logged.len() >= MAX_REMEMBERED {
            self.logged.clear();
        }
        let is_new = self.logged.insert(search);
        if !is_new {
            return;
        }

        let name = procfs::name_of(search.pid);
        tracing::warn!(
            event = "hole_search_detected",
            program = name.as_deref().unwrap_or("(exited)"),
            pid = search.pid,
            file = %file.path().display(),
            "a program searched an incomplete file for holes, which the kernel lock stops, because a copy would \
             contain zeros; hint: start the program again when the file is complete"
        );
    }
}
