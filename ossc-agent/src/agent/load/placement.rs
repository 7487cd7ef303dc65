//! Moves complete files into the cache of a model hub's client library.
//!
//! A program such as vLLM gets its model through the hub's client, which looks in its own cache. The agent downloads
//! the files into a separate model directory. Meanwhile the cache has links to them.
//!
//! To *place* a complete file is to give it its name in the client's cache. To *unstage* the file is to remove its name
//! in the model directory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::AgentLoop;
use ossc_base::error_chain;
use ossc_load::{Error, Placement};
use ossc_modeldir::File;

/// How long a file keeps its name in the model directory after it has been moved into a hub's cache.
///
/// Until that move, the cache had a symbolic link to this name. A reader may have resolved the link without having
/// opened the file yet. The old name stays for a moment, so that this reader's open(2) succeeds.
const OLD_NAME_LIFETIME: Duration = Duration::from_secs(2);

impl AgentLoop<'_> {
    /// Moves files to their destination.
    pub(super) fn place_files(&mut self, files: &[Arc<File>]) {
        self.move_files(files, Placement::place);
        if !files.is_empty() {
            self.schedule_unstage();
        }
    }

    /// Schedules [`Self::unstage`], if this load moves its files into a hub's cache.
    pub(super) fn schedule_unstage(&mut self) {
        self.unstage_at =
            self.load.placement.destination.moves_files().then(|| Instant::now() + OLD_NAME_LIFETIME);
    }

    /// Unlinks from the model directory the files that are at their destination.
    pub(super) fn unstage(&mut self) {
        self.unstage_at = None;
        self.move_files(self.load.model.files(), Placement::unstage);
    }

    /// Places or unstages, as `step` says, each file that is complete. Skips a file whose bytes are being evicted.
    fn move_files(&self, files: &[Arc<File>], step: impl Fn(&Placement, &File) -> Result<(), Error>) {
        for file in files.iter().filter(|file| file.is_complete() && !self.evictor.is_evicting(file.id())) {
            warn_if_failed(file, step(&self.load.placement, file));
        }
    }
}

fn warn_if_failed(file: &File, moved: Result<(), Error>) {
    if let Err(error) = moved {
        tracing::warn!(
            event = "file_hand_over_failed",
            file = %file.name(),
            error = error_chain(&error),
            "cannot move a complete file into the hub cache; retrying at the end of the load"
        );
    }
}
