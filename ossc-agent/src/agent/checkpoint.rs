//! Saves a download's progress in the background, so that a restart can resume it.
//!
//! Every few seconds, the caller starts a save, which writes the records of the downloaded blocks. Meanwhile a
//! [`Syncer`] writes the blocks to the disk, and syncs each file when it is complete.

use std::sync::Arc;

use tokio::task::{JoinHandle, spawn_blocking};

use ossc_modeldir::{Error, ModelFiles, Syncer};

/// Runs one save at a time.
pub(super) struct Checkpointer {
    model: Arc<ModelFiles>,
    running: Option<JoinHandle<()>>,
    syncer: Option<Syncer>,
}

impl Checkpointer {
    pub(super) fn new(model: Arc<ModelFiles>) -> Self {
        // If the syncer fails, the saves of the complete model sync its files.
        let syncer = Syncer::start(&model, log_failure).map_err(|error| log_failure(Err(error))).ok();
        Self { model, running: None, syncer }
    }

    /// Starts a save on another thread, because saving waits for the disk. Does nothing while a save is running.
    ///
    /// `is_complete` says whether the whole model is downloaded.
    pub(super) fn start_save(&mut self, is_complete: bool) {
        if self.running.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }

        let model = Arc::clone(&self.model);
        self.running = Some(spawn_blocking(move || {
            // `persist` also removes the previous version of a complete model. That version must stay until the source
            // has been listed again, which happens as soon as the download completes. If the last file completes during
            // this save, that listing is still to come. So `persist` is safe only if the download was complete before
            // the save.
            log_failure(if is_complete { model.persist() } else { model.flush_records() });
        }));
    }

    /// Stops the syncer, and waits for the running save, if there is one.
    pub(super) async fn wait(&mut self) {
        self.syncer = None;
        if let Some(running) = self.running.take()
            && let Err(error) = running.await
        {
            tracing::error!(
                event = "progress_save_failed",
                %error,
                "the task that saves the load progress failed; a restart will fetch some blocks again"
            );
        }
    }
}

fn log_failure(saved: Result<(), Error>) {
    if let Err(error) = saved {
        tracing::warn!(event = "progress_save_failed", %error, "cannot save the load progress; retrying soon");
    }
}
