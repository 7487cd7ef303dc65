//! Collects the accesses of one start, and saves them for the next load.
//!
//! The facade fills the record during a load. A program may open files long after they have arrived, so the record
//! needs nothing of the load, and the loader of `run` keeps it afterwards.

use std::sync::Mutex;

use ossc_base::{Access, ByteSize, error_chain, lock};
use ossc_order::{AccessRecorder, Model, PlanStore, RecordedRuns, Run};

/// The percentage of the model that a run must have read in order to be saved. A run that read less ended early, or did
/// not load the model.
const MIN_PERCENT: u64 = 10;

/// The accesses of one start, and the place where they are saved.
pub(crate) struct OrderRecord {
    pub(super) recorder: AccessRecorder,
    /// Identifies the model in the store of recorded runs.
    pub(super) model: Model,
    /// The name under which the order is stored.
    pub(super) command: String,
    /// When the load started, in milliseconds since the Unix epoch.
    pub(super) started_ms: u64,
    /// Locked while a run is saved.
    pub(super) plan_store: Mutex<PlanStore>,
}

impl OrderRecord {
    pub(crate) fn add(&self, access: &Access) {
        self.recorder.record(access);
    }

    /// The number of blocks that were accessed so far, and the number of all blocks.
    pub(crate) fn touched_blocks(&self) -> (u64, u64) {
        self.recorder.touched_blocks()
    }

    /// Saves the accesses so far, in place of what this load saved before. Blocks on the disk.
    pub(crate) fn save(&self) {
        let steps = self.model.to_stored(&self.recorder.steps());
        let run = Run { version: self.model.version.clone(), started_ms: self.started_ms, steps };

        let plan_store = lock(&self.plan_store);
        let known = plan_store.load(&self.model.id()).unwrap_or_else(|error| {
            tracing::warn!(
                event = "learned_order_unreadable",
                error = error_chain(&error),
                "cannot read the learned order; this load's read order will replace it"
            );
            None
        });
        let mut recorded = known.unwrap_or_else(|| RecordedRuns::new(&self.model));

        let touched = run.bytes();
        let total = recorded.size();
        // This is `touched / total < MIN_PERCENT / 100`, written without a division.
        if touched.saturating_mul(100) < total.saturating_mul(MIN_PERCENT) {
            tracing::debug!(
                event = "order_not_learned",
                touched = %ByteSize(touched),
                "not saving the read order, because too little of the model was read"
            );
            return;
        }
        let is_already_saved = recorded.runs(&self.command, &run.version).contains(&&run);
        if is_already_saved {
            return;
        }

        let steps = run.steps.len();
        recorded.source.clone_from(&self.model.source);
        recorded.add(&self.command, run);
        match plan_store.save(&recorded) {
            Ok(()) => {
                tracing::info!(
                    event = "order_learned",
                    command = self.command,
                    steps,
                    touched = %ByteSize(touched),
                    "saved the read order for the next load"
                );
            }
            Err(error) => {
                tracing::warn!(
                    event = "order_save_failed",
                    error = error_chain(&error),
                    "cannot save the read order for the next load"
                );
            }
        }
    }
}
