//! Undoes the steps of a failed change to the model directory, newest first.

use std::io;

pub(super) type UndoStep = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// Undo steps, which run on drop unless `disarm` was called.
#[derive(Default)]
pub(super) struct Rollback(pub(super) Vec<UndoStep>);

impl Rollback {
    /// Adds the undo step for an operation that has just succeeded.
    pub(super) fn push(&mut self, step: impl FnOnce() -> io::Result<()> + Send + 'static) {
        self.0.push(Box::new(step));
    }

    /// Cancels the rollback. Returns the steps without running them, in case the caller wants to roll back later.
    pub(super) fn disarm(mut self) -> Vec<UndoStep> {
        std::mem::take(&mut self.0)
    }
}

impl Drop for Rollback {
    fn drop(&mut self) {
        for step in self.0.drain(..).rev() {
            if let Err(error) = step() {
                tracing::warn!(
                    event = "rollback_step_failed",
                    %error,
                    "cannot undo a step of the failed start; a file or directory may be left behind"
                );
            }
        }
    }
}

impl std::fmt::Debug for Rollback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Rollback({} steps)", self.0.len())
    }
}
