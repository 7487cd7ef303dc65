//! Finalizes a full file by comparing its checksum with that of its object.
//!
//! A file with wrong bytes is fetched again.

mod archives;
mod md5_etags;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::Worker;
use crate::connection::Connection;
use crate::context::{FetchContext, ShutdownPhase};
use crate::error::{BoxError, Cause, FetchError, RetryAction};
use crate::nic_balancer::NicFailure;
use crate::progress::Event;
use crate::retry::Retry;
use ossc_base::{Algorithm, Certainty, Digest, FileId, error_chain};
use ossc_modeldir::{File, FinalizeOutcome};

/// Wait before the origin is asked again for a checksum that it did not return.
const DIGEST_RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl<C: Connection + 'static> Worker<C> {
    /// Asks the origin for the checksum of the whole object, if no response contained it. S3 never sends it with a
    /// range, and peers are not trusted for it. False if the file failed or will be finalized later.
    async fn fetch_digest(&mut self, file: &File) -> bool {
        let mut retry = Retry::new(self.shared.retry_policy);
        while !self.shared.checksums.is_answered(file) && file.size() > 0 {
            let checksums = &self.shared.checksums;
            let object = file.object();
            let answered = if checksums.is_doubted(file) {
                self.source
                    .exact_digest(object)
                    .await
                    .map(|digest| checksums.answer_exactly(file, digest.as_ref()))
            } else {
                self.source.object_digest(object).await.map(|digest| checksums.answer(file, digest.as_ref()))
            };
            let Err(error) = answered else { continue };

            self.shared.record_failure(&error);
            let action = error.action();
            if action == RetryAction::GiveUpFile {
                self.shared.fail_file(file.id(), Cause::Changed(error));
                return false;
            }
            // Some caches in front of a store refuse each HEAD.
            if action == RetryAction::GiveUp && self.source.needs_digest_request(object) {
                return true;
            }

            let Some(wait) = retry.after(action, fastrand::f64()) else {
                let cause = error_chain(&error);
                tracing::warn!(
                    event = "checksum_unavailable",
                    object = file.object().key,
                    cause,
                    "cannot get the checksum of the file from the source; the file stays incomplete, retrying later"
                );
                tokio::task::spawn_local(finalize_later(Arc::clone(&self.shared), file.id()));
                return false;
            };

            self.reconnect(Some(NicFailure::Broken), &error);
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.shared.reached(ShutdownPhase::Draining) => return false,
            }
        }
        true
    }

    /// Verifies a full file. Readers could already read each block, because it arrived over a checked request. So a
    /// mismatch is a fault of the path or of the origin, and earlier readers have seen the wrong bytes. The file is
    /// fetched once more, and fails permanently after a second mismatch.
    pub(super) async fn finalize(&mut self, id: FileId) {
        // The reader of a streamed file verifies it.
        let Some(file) = self.shared.model.file(id).filter(|file| !file.is_streamed()).cloned() else {
            return;
        };

        let needs_digest = self.shared.peers.is_some() || self.source.needs_digest_request(file.object());
        if needs_digest && !self.fetch_digest(&file).await {
            return;
        }

        // Reap finished tasks. Verifications run as tasks, so that this connection is free for other readers.
        while self.verifications.try_join_next().is_some() {}
        if let Some(archive) = self.source.archive_of(file.object()) {
            self.verifications.spawn_local(archives::finalize(Arc::clone(&self.shared), file, archive));
        } else if !try_finalize(&self.shared, &file).await {
            self.verifications.spawn_local(finalize_when_hashed(Arc::clone(&self.shared), file));
        }
    }
}

/// Queues a file for finalization again, after `DIGEST_RETRY_INTERVAL`.
async fn finalize_later(shared: Arc<FetchContext>, id: FileId) {
    tokio::time::sleep(DIGEST_RETRY_INTERVAL).await;
    shared.queue.retry_finalize(id);
}

/// Releases the readers of a full file, and finalizes it once its digest is calculated.
async fn finalize_when_hashed(shared: Arc<FetchContext>, file: Arc<File>) {
    loop {
        let (waiter, hashed) = oneshot::channel();
        shared.hashers.follow(&file, Some(waiter));
        shared.notify_completion(file.id());

        let Ok(hashed) = hashed.await else { return };
        if let Err(error) = hashed {
            return fail_to_finalize(&shared, &file, error.into());
        }
        if try_finalize(&shared, &file).await {
            return;
        }
    }
}

/// Compares the checksum of a full file with that of its object. A file with wrong bytes is fetched again, or fails.
/// False if the file must be hashed first.
async fn try_finalize(shared: &Arc<FetchContext>, file: &Arc<File>) -> bool {
    let id = file.id();
    let full_file = Arc::clone(file);

    match spawn_blocking(move || full_file.finalize()).await {
        Ok(Ok(outcome @ (FinalizeOutcome::Verified | FinalizeOutcome::Unverified))) => {
            tracing::debug!(
                event = "file_finalized",
                object = file.object().key,
                verified = outcome == FinalizeOutcome::Verified,
                "all blocks of the file are ready, and its checksum matches if the source has one"
            );
            shared.send_event(Event::Complete(id));
            shared.notify_completion(id);
            // A virus scanner may delay the write, so a separate task does it while readers and this worker continue.
            tokio::task::spawn_local(write_ready_file(Arc::clone(shared), Arc::clone(file)));
        }
        Ok(Ok(FinalizeOutcome::Unhashed)) => return false,
        Ok(Ok(FinalizeOutcome::Mismatch { expected, found })) => {
            return on_mismatch(shared, file, expected, found).await;
        }
        Ok(Err(error)) => fail_to_finalize(shared, file, error.into()),
        Err(error) => fail_to_finalize(shared, file, error.into()),
    }
    true
}

fn fail_to_finalize(shared: &FetchContext, file: &File, source: BoxError) {
    shared.fail_file(file.id(), Cause::Finalize { key: file.object().key.clone(), source });
}

/// Fetches a file with a wrong checksum again, or fails it, unless the expected checksum may be at fault. False if it
/// is at fault, and the file can be finalized.
async fn on_mismatch(shared: &Arc<FetchContext>, file: &Arc<File>, expected: Digest, found: Digest) -> bool {
    let id = file.id();
    if expected.certainty() == Certainty::Inferred && shared.checksums.doubt(file) {
        shared.queue.retry_finalize(id);
        return true;
    }

    let suspects = match &shared.peers {
        Some(peers) => peers.suspect_blocks(id).await,
        None => Vec::new(),
    };
    if !suspects.is_empty() {
        let what = "the suspect blocks, which peers sent, again from the source";
        log_mismatch(file, &expected, &found, Some(suspects.len()), what);
        file.invalidate_blocks(&suspects);
        refetch(shared, file);
        return true;
    }

    let earlier = shared.checksums.record_mismatch(id, &found);
    let is_first = earlier.is_none();
    let is_repeated = earlier.as_ref() == Some(&found);

    if expected.certainty() == Certainty::Guessed {
        if is_repeated {
            md5_etags::ignore_guess(file);
            return false;
        }
    } else if found.algorithm() == Algorithm::Md5
        // Azure reports the MD5 in a separate property. Its ETags are shorter than the 32 digits of an MD5.
        && file.object().etag.as_str().len() > 32
        && (is_repeated || (is_first && md5_etags::is_undecided(shared, file)))
    {
        let shared = Arc::clone(shared);
        let file = Arc::clone(file);
        tokio::task::spawn_local(async move {
            if md5_etags::decide(&shared, &file).await {
                refetch_or_fail(&shared, &file, expected, found, is_first);
            } else {
                shared.queue.retry_finalize(id);
            }
        });
        return true;
    }

    refetch_or_fail(shared, file, expected, found, is_first);
    true
}

/// Fetches a file again after its first mismatch, and fails it after the second one.
fn refetch_or_fail(shared: &FetchContext, file: &File, expected: Digest, found: Digest, is_first: bool) {
    let id = file.id();
    let key = file.object().key.clone();
    let failure = FetchError::new(Cause::Checksum { key, expected: expected.clone(), found: found.clone() });

    let has_failed = !is_first && shared.queue.fail_file(id, &failure);
    file.invalidate();
    refetch(shared, file);

    if has_failed {
        shared.report_failed_file(id, failure);
    } else {
        log_mismatch(file, &expected, &found, None, "the whole file again");
    }
}

/// Fetches the invalidated blocks of a file again.
fn refetch(shared: &FetchContext, file: &File) {
    shared.queue.refetch(file.id(), |block| file.ready().is_ready(block));
}

fn log_mismatch(file: &File, expected: &Digest, found: &Digest, blocks: Option<usize>, what: &str) {
    tracing::error!(
        event = "checksum_mismatched",
        object = file.object().key,
        expected = expected.crc64(),
        found = found.crc64(),
        expected_digest = %expected,
        found_digest = %found,
        blocks,
        "{} is wrong; fetching {what}",
        found.algorithm()
    );
}

/// Writes the ready file of a complete file, one at a time. After a failure, the next checkpoint writes it.
async fn write_ready_file(shared: Arc<FetchContext>, file: Arc<File>) {
    shared.unrecorded.with(|files| files.push(file));
    let Ok(_permit) = shared.ready_file_permit.acquire().await else { return };

    // Write them as a batch: small objects complete faster than a busy thread can hand them over one by one.
    let files = shared.unrecorded.with(std::mem::take);
    if !files.is_empty() {
        let record_all = move || {
            for file in &files {
                record_completion(file);
            }
        };
        // If the task fails, the next checkpoint writes the ready files.
        drop(spawn_blocking(record_all).await);
    }
}

fn record_completion(file: &File) {
    if let Err(error) = file.record_completion() {
        tracing::warn!(
            event = "progress_save_failed",
            object = file.object().key,
            %error,
            "cannot write a ready file; the next checkpoint retries"
        );
    }
}
