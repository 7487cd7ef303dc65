//! Saves the progress of a load in the background. The records of ready blocks are written every few seconds. Complete
//! files are synced less often, to protect them against a power loss without slowing the load down. Driven by `load`;
//! `modeldir` writes the files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::{JoinHandle, spawn_blocking};

use ossc_modeldir::ModelFiles;

/// Interval of syncs of complete files while others are fetched, because writing to the disk takes CPU time and
/// memory from the load. The kernel does not write earlier by itself, either (vm.dirty_expire_centisecs).
const SYNC_EVERY: Duration = Duration::from_secs(30);

/// The save that runs, and the time of the last sync.
pub(super) struct Checkpointer {
    model: Arc<ModelFiles>,
    running: Option<JoinHandle<()>>,
    last_sync: Instant,
}

impl Checkpointer {
    pub(super) fn new(model: Arc<ModelFiles>) -> Self {
        Self { model, running: None, last_sync: Instant::now() }
    }

    /// Starts a save on another thread, because it waits for the disk. Does nothing while a save runs.
    pub(super) fn start_save(&mut self, is_complete: bool) {
        if self.running.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }
        let with_sync = is_complete || self.last_sync.elapsed() >= SYNC_EVERY;
        if with_sync {
            self.last_sync = Instant::now();
        }
        let model = Arc::clone(&self.model);
        self.running = Some(spawn_blocking(move || {
            // The last file may become complete meanwhile, and the source has to be listed before the old version goes.
            let saved = match (is_complete, with_sync) {
                (true, _) => model.persist(),
                (false, true) => model.sync(),
                (false, false) => model.flush_records(),
            };
            if let Err(error) = saved {
                tracing::warn!(
                    event = "progress_save_failed",
                    %error,
                    "cannot save the load progress; trying again soon"
                );
            }
        }));
    }

    /// Waits for the save that runs.
    pub(super) async fn wait(&mut self) {
        if let Some(running) = self.running.take()
            && let Err(error) = running.await
        {
            tracing::error!(
                event = "progress_save_failed",
                %error,
                "task that saves the load progress failed; a restart fetches more again"
            );
        }
    }
}
