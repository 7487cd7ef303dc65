//! Fails the readers of a block or a file that cannot be fetched.

use std::sync::atomic::Ordering;

use nix::errno::Errno;

use crate::Event;
use crate::context::FetchContext;
use crate::error::{Cause, FetchError};
use crate::transfer::Transfer;
use ossc_base::{ByteRange, FileId};
use ossc_modeldir::File;

impl FetchContext {
    /// Fails the first missing block of a transfer. Its readers get an errno, and the log one line.
    pub(super) fn fail_extent(
        &self,
        file: &File,
        transfer: &Transfer<'_>,
        cause: impl FnOnce(String, ByteRange) -> Cause,
    ) {
        let cause = cause(file.object().key.clone(), transfer.failed_range());
        let (is_of_write, failure) = (matches!(cause, Cause::Write { .. }), FetchError::new(cause));
        if is_of_write {
            self.write_error.get_or_init(|| failure.os_errno().unwrap_or(failure.errno()));
            self.bytes_arrived.fetch_sub(transfer.uncommitted_bytes(), Ordering::Relaxed);
        }
        if is_of_write && failure.os_errno() == Some(Errno::ENOSPC) {
            self.disk_full.notify_one();
        }
        self.checksums.unavailable.with(|files| files.insert(file.id()));
        // Each new demand retries the block, and only its first failure is logged as an error.
        if self.queue.fail_extent(transfer.remaining(), &failure, self.retry_policy.retry_pause) {
            tracing::error!(
                event = "block_failed",
                errno = %failure.errno(),
                cause = failure.error_chain(),
                "block failed; the readers that wait for it get an error"
            );
        } else {
            tracing::debug!(
                event = "block_failed",
                errno = %failure.errno(),
                cause = failure.error_chain(),
                "block failed; the readers that wait for it get an error"
            );
        }
    }

    /// Fails a file permanently.
    pub(super) fn fail_file(&self, file: FileId, cause: Cause) {
        let failure = FetchError::new(cause);
        if self.queue.fail_file(file, &failure) {
            self.report_failed_file(file, failure);
        }
    }

    pub(super) fn report_failed_file(&self, file: FileId, failure: FetchError) {
        tracing::error!(
            event = "file_failed",
            errno = %failure.errno(),
            cause = failure.error_chain(),
            "file failed permanently; all its readers get an error"
        );
        self.send_event(Event::Failed(file, failure));
    }

    pub(super) fn send_event(&self, event: Event) {
        if self.events.send(event).is_err() {
            tracing::debug!(event = "fetch_event_dropped", "fetch event dropped during shutdown");
        }
    }
}
