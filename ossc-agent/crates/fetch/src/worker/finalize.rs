//! Finalizes a full file by comparing its checksum with that of its object.
//!
//! A file is *full* when all its blocks have arrived. It is *complete* once it has been finalized. This module
//! gathers what the comparison needs: the checksum from the origin (the store that the model comes from), and the
//! hash of the file. `outcome` acts on the result.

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
use crate::nic_balancer::NicFailure;
use crate::retry::Retry;
use ossc_base::{FileId, error_chain};
use ossc_modeldir::File;

/// How long to wait before the origin is asked again for a checksum that it did not return.
const DIGEST_RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl<C: Connection + 'static> Worker<C> {
    /// Asks the origin for the checksum of the whole object, if no response has contained it. S3 never sends the
    /// checksum with a range, and other nodes are not trusted to supply it.
    ///
    /// Returns false if the file has failed or will be finalized later.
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
            // Some caches in front of a store refuse every HEAD request. The file is then finalized without this
            // checksum.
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

    /// Verifies a full file.
    ///
    /// Readers were allowed to read each block as soon as it arrived, because its response had passed the checks of a
    /// single request. A mismatch now means that the network path or the origin has corrupted bytes, and that earlier
    /// readers may have seen these bytes. After a mismatch, the file is fetched once more. It fails permanently after
    /// a second mismatch.
    pub(super) async fn finalize(&mut self, id: FileId) {
        // A streamed file is verified by its reader, and not here.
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

/// Releases the readers of a full file, and finalizes the file once its digest is calculated.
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
