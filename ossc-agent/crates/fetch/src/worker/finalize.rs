//! Finalizes a full file: gets the checksum of its object, and compares. A file with wrong bytes is fetched again.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::Worker;
use crate::context::{FetchContext, ShutdownPhase};
use crate::error::{Cause, FetchError};
use crate::retry::Retry;
use crate::source::{RetryAction, Source};
use crate::{Event, nic_balancer};
use ossc_base::{FileId, error_chain};
use ossc_store::{File, FinalizeOutcome};

/// Wait before the origin is asked again for a checksum that it did not return.
const CRC64_RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl<S: Source + 'static> Worker<S> {
    /// Asks the origin for the checksum of the whole object, if no response had it. S3 never sends it with a range, and
    /// peers are not trusted for it. False if the file has failed or will be finalized later.
    async fn fetch_crc64(&mut self, file: &File) -> bool {
        let mut retry = Retry::new(self.shared.retry_policy);
        while !self.shared.checksums.is_answered(file) && file.layout().size() > 0 {
            let error = match self.source.object_digest(file.object()).await {
                Ok(digest) => {
                    self.shared.checksums.answer(file, digest.as_ref());
                    continue;
                }
                Err(error) => error,
            };
            let wait = match error.action {
                RetryAction::TryAgain => retry.after_failure(fastrand::f64()),
                RetryAction::SlowDown => retry.after_throttled(fastrand::f64()),
                // Some caches in front of a store refuse each HEAD.
                RetryAction::GiveUp if self.source.needs_digest_request(file.object()) => return true,
                RetryAction::GiveUp => None,
                RetryAction::GiveUpFile => {
                    let object = file.object();
                    let (key, etag) = (object.key.clone(), object.etag.clone());
                    self.shared.fail_file(file.id(), Cause::Changed { key, etag, source: error.cause });
                    return false;
                }
            };
            let Some(wait) = wait else {
                let cause = error_chain(&*error.cause);
                tracing::warn!(
                    event = "checksum_unavailable",
                    object = file.object().key,
                    cause,
                    "cannot get the checksum of the object from the object store; the file stays incomplete, retrying later"
                );
                let (shared, id) = (Arc::clone(&self.shared), file.id());
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(CRC64_RETRY_INTERVAL).await;
                    shared.queue.retry_finalize(id);
                });
                return false;
            };
            self.reconnect(Some(nic_balancer::NicFailure::Broken));
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                _ = self.phase.wait_for(|phase| *phase >= ShutdownPhase::Draining) => return false,
            }
        }
        true
    }

    /// Verifies a full file. Readers could already read each block, because it arrived over a checked request. So a
    /// mismatch is a fault of the path or of the origin, and earlier readers have seen the wrong bytes. The file is
    /// fetched once more, and fails permanently after a second mismatch.
    pub(super) async fn finalize(&mut self, id: FileId) {
        let Some(file) = self.shared.store.file(id).cloned() else { return };
        let is_asked_for = self.shared.peers.is_some() || self.source.needs_digest_request(file.object());
        if is_asked_for && !self.fetch_crc64(&file).await {
            return;
        }
        verify_and_finalize(&self.shared, file).await;
    }
}

/// Compares the checksum of a full file with that of its object. A file with wrong bytes is fetched again, or fails.
async fn verify_and_finalize(shared: &Arc<FetchContext>, file: Arc<File>) {
    let id = file.id();
    let full_file = Arc::clone(&file);
    let key = file.object().key.clone();
    match spawn_blocking(move || full_file.finalize()).await {
        Ok(Ok(outcome @ (FinalizeOutcome::Verified | FinalizeOutcome::Unverified))) => {
            tracing::debug!(
                event = "file_finalized",
                object = key,
                verified = outcome == FinalizeOutcome::Verified,
                "all blocks of the file are ready, and its checksum matches if the object store has one"
            );
            shared.send_event(Event::Complete(id));
            shared.notify_completion(id);
            // In a task of its own, because a virus scanner may delay the write. Readers and this connection continue.
            tokio::task::spawn_local(write_ready_file(Arc::clone(shared), file));
        }
        Ok(Ok(FinalizeOutcome::Mismatch { expected, found })) => {
            let suspects = match &shared.peers {
                Some(peers) => peers.suspect_blocks(id).await,
                None => Vec::new(),
            };
            if !suspects.is_empty() {
                tracing::error!(
                    event = "checksum_mismatched",
                    object = key,
                    expected,
                    found,
                    blocks = suspects.len(),
                    "CRC-64 is wrong; fetching the suspect blocks, which peers sent, again from the object store"
                );
                return shared.queue.invalidate(&file, Some(&suspects));
            }
            let is_first_mismatch = shared.queue.record_mismatch(id);
            let failure = FetchError::new(Cause::Checksum { key: key.clone(), expected, found });
            let has_failed = !is_first_mismatch && shared.queue.fail_file(id, &failure);
            shared.queue.invalidate(&file, None);
            if has_failed {
                shared.report_failed_file(id, failure);
            } else {
                tracing::error!(
                    event = "checksum_mismatched",
                    object = key,
                    expected,
                    found,
                    "CRC-64 is wrong; fetching the whole file again"
                );
            }
        }
        Ok(Err(error)) => shared.fail_file(id, Cause::Finalize { key, source: error.into() }),
        Err(error) => shared.fail_file(id, Cause::Finalize { key, source: error.into() }),
    }
}

/// Writes the ready file of a complete file, one at a time. After a failure, the next checkpoint writes it.
async fn write_ready_file(shared: Arc<FetchContext>, file: Arc<File>) {
    let Ok(_permit) = shared.ready_file_permit.acquire().await else { return };
    let object = file.object().key.clone();
    if let Ok(Err(error)) = spawn_blocking(move || file.flush_record()).await {
        tracing::warn!(
            event = "progress_save_failed",
            object,
            %error,
            "cannot write a ready file; the next checkpoint retries"
        );
    }
}
