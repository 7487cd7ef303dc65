//! Serves a hub's client that waits at its own locks.

use super::Load;
use crate::error::Error;
use ossc_base::error_chain;
use ossc_load::IdleTimeouts;
use ossc_modeldir::File;

impl Load<'_> {
    /// Gives a complete file to the client.
    pub(super) fn release_lock(&mut self, file: &File) {
        if let Some(Err(error)) = self.parts.locks.as_mut().map(|locks| locks.release_file(file)) {
            tracing::warn!(
                event = "file_hand_over_failed",
                file = %file.object().name,
                error = error_chain(&error),
                "cannot move a complete file into the cache of the hub's clients; the client fetches it itself"
            );
        }
    }

    /// Fetches first what the client waits for. Returns why the load should leave the rest to the client.
    pub(super) fn serve_client(&mut self) -> Option<Error> {
        let parts = &mut self.parts;
        for file in parts.locks.as_mut()?.new_demands().iter().rev().filter_map(|name| parts.model.find(name))
        {
            parts.fetcher.plan_first(file.id());
        }
        parts.pending.check(&parts.fetcher, IdleTimeouts::for_client(self.config)).err().map(Error::from)
    }
}
