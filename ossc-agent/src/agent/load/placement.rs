//! Moves the complete files of a running load to their destination.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Load;
use ossc_base::error_chain;
use ossc_load::{Destination, Error};
use ossc_modeldir::File;

/// How long a file keeps its name in the model directory after it has replaced the link to that name. A reader may have resolved
/// the link, and not have opened the file yet.
const SECOND_NAME_TIME: Duration = Duration::from_secs(2);

impl Load<'_> {
    /// Gives files their places.
    pub(super) fn place_files(&mut self, files: &[Arc<File>]) {
        self.move_files(files, Destination::place);
        if !files.is_empty() {
            self.schedule_unstage();
        }
    }

    pub(super) fn schedule_unstage(&mut self) {
        self.unstage_at = self.parts.destination.moves_files().then(|| Instant::now() + SECOND_NAME_TIME);
    }

    /// Leaves the files that were handed over with the names that a client would have given them.
    pub(super) fn unstage(&mut self) {
        self.unstage_at = None;
        self.move_files(self.parts.model.files(), Destination::unstage);
    }

    /// Does a step for those files that are complete and not being evicted.
    fn move_files(&self, files: &[Arc<File>], step: impl Fn(&Destination, &File) -> Result<(), Error>) {
        for file in files.iter().filter(|file| file.is_complete() && !self.evictor.is_evicting(file.id())) {
            if let Err(error) = step(&self.parts.destination, file) {
                tracing::warn!(
                    event = "file_hand_over_failed",
                    file = %file.object().name,
                    error = error_chain(&error),
                    "cannot move a complete file into the cache of the hub's clients; the end of the load tries again"
                );
            }
        }
    }
}
