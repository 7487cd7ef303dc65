//! Undoes the steps of a failed `ModelFiles::open`, newest first.

use std::io;

pub(super) type UndoStep = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// Undo steps, which run on drop unless `disarm` was called.
#[derive(Default)]
pub(super) struct Rollback {
    steps: Vec<UndoStep>,
}

impl From<Vec<UndoStep>> for Rollback {
    fn from(steps: Vec<UndoStep>) -> Self {
        Self { steps }
    }
}

impl Rollback {
    /// Adds the undo step for an operation that has just succeeded.
    pub(super) fn push(&mut self, step: impl FnOnce() -> io::Result<()> + Send + 'static) {
        self.steps.push(Box::new(step));
    }

    /// Returns the steps without running them, for a rollback that may follow later.
    pub(super) fn into_steps(mut self) -> Vec<UndoStep> {
        std::mem::take(&mut self.steps)
    }

    /// Drops the steps without running them.
    pub(super) fn disarm(mut self) {
        self.steps.clear();
    }
}

impl Drop for Rollback {
    fn drop(&mut self) {
        for step in self.steps.drain(..).rev() {
            if let Err(error) = step() {
                tracing::warn!(
                    event = "rollback_step_failed",
                    %error,
                    "cannot undo a step of the failed start; a file or directory of it may remain"
                );
            }
        }
    }
}
