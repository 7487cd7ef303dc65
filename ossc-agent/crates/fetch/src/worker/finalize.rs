//! Finalizes a full file by comparing its checksum with that of its object.
//!
//! A file is downloaded in blocks, each with its own request. When the last block has arrived, the file is *full*, but
//! nothing has checked it as a whole yet. This module gets the checksum (digest) of the file's object from the
//! *origin*, the store that the model comes from, and has the file hashed. The module `outcome` compares the two
//! values. The file is then *complete*, or is fetched again.

mod archives;
mod md5_etags;
mod outcome;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use self::outcome::{fail_to_finalize, try_finalize};
use super::Worker;
use crate::connection::Connection;
use crate::context::{FetchContext, ShutdownPhase};
use crate::error::{Cause, RetryAction};
use crate::hash_queue::MAX_WAIT;
use crate::nic_balancer::NicFailure;
use crate::retry::{Step, Verdict};
use ossc_base::{FileId, error_chain};
use ossc_modeldir::File;

impl<C: Connection + 'static> Worker<C> {
    /// Asks the origin for the checksum of the whole object, if no response has contained it so far.
    ///
    /// The separate request is needed because S3 never sends the checksum with a range. Peers (other nodes that load
    /// the same model) are not trusted to supply the checksum either.
    ///
    /// Returns whether the file can be finalized now. Otherwise the file has failed, or will be finalized later.
    async fn fetch_digest(&mut self, file: &File) -> bool {
        let step = Step::Digest(file.id());
        while !self.shared.checksums.is_answered(file) && file.size() > 0 {
            let checksums = &self.shared.checksums;
            let object = file.object();
            // The checksum of a multipart upload depends on the sizes of its parts. If the sizes are in doubt,
            // `exact_digest` asks for them too, which may take one request for each part.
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
            // Some caches in front of a store refuse every HEAD request. The file is then finalized without this
            // checksum.
            if action == RetryAction::GiveUp && self.source.needs_digest_request(object) {
                return true;
            }

            let cause = error_chain(&error);
            let wait = match self.shared.tries.on_failure(step, error.failure(), file.size()) {
                Verdict::Retry(wait) => wait,
                Verdict::Stop(stop) => {
                    tracing::warn!(
                        event = "checksum_unavailable",
                        object = file.object().key,
                        cause,
                        "cannot get the checksum of the file from the source; the file stays incomplete, retrying later"
                    );
                    self.shared.report_last_try(file.id(), stop, &error);
                    tokio::task::spawn_local(finalize_later(Arc::clone(&self.shared), file.id(), stop.pause));
                    return false;
                }
            };

            self.reconnect(Some(NicFailure::Broken), &cause);
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.shared.reached(ShutdownPhase::Draining) => return false,
            }
        }

        self.shared.tries.on_success(step);
        true
    }

    /// Verifies a full file.
    ///
    /// Each block became readable as soon as it arrived and its response had passed the checks of a single request. A
    /// mismatch of the whole file means that the network path or the origin has corrupted bytes, and that readers may
    /// already have seen these bytes. After a mismatch, the file is fetched once more. It fails permanently after a
    /// second mismatch.
    pub(super) async fn finalize(&mut self, id: FileId) {
        let Some(file) = self.shared.model.file(id).cloned() else { return };
        // A streamed file is passed to a decoder and never stored. Its consumer verifies it.
        if file.is_streamed() {
            return;
        }

        // Blocks from peers bring no trusted checksum, and some stores send none with a range.
        let needs_digest = self.shared.peers.is_some() || self.source.needs_digest_request(file.object());
        if needs_digest && !self.fetch_digest(&file).await {
            return;
        }

        // A verification that must wait for a digest runs as a separate task, so that this connection is free for
        // other work. First remove the tasks that have finished.
        while self.verifications.try_join_next().is_some() {}
        if let Some(archive) = self.source.archive_of(file.object()) {
            // The object is inside a tar archive, and only the archive's digest can verify it.
            self.verifications.spawn_local(archives::finalize(Arc::clone(&self.shared), file, archive));
        } else if !try_finalize(&self.shared, &file).await {
            // The comparison needs a digest of the file that is not calculated yet.
            self.verifications.spawn_local(finalize_when_hashed(Arc::clone(&self.shared), file));
        }
    }
}

/// Queues a file for finalization again, after a pause.
async fn finalize_later(shared: Arc<FetchContext>, id: FileId, pause: Duration) {
    tokio::time::sleep(pause).await;
    shared.queue.retry_finalize(id);
}

/// Waits until the digest of a full file is calculated, and then finalizes the file. Readers that wait for the file's
/// completion are released at once, without waiting for the digest.
async fn finalize_when_hashed(shared: Arc<FetchContext>, file: Arc<File>) {
    loop {
        let (waiter, mut hashed) = oneshot::channel();
        // Have a hashing thread read the file, and report through `waiter` when it is done.
        shared.hashers.follow(&file, Some(waiter));
        shared.hurry_hashers_at_end();
        shared.notify_completion(file.id());

        // An MD5 may wait for others to share its thread. But these never come if the load has stalled.
        let hashed = if let Ok(hashed) = tokio::time::timeout(MAX_WAIT, &mut hashed).await {
            hashed
        } else {
            shared.hashers.hurry(file.id());
            hashed.await
        };
        let Ok(hashed) = hashed else { return };
        if let Err(error) = hashed {
            return fail_to_finalize(&shared, &file, error.into());
        }
        // `try_finalize` returns false if the file must be hashed once more.
        if try_finalize(&shared, &file).await {
            return;
        }
    }
}
