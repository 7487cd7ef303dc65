//! Reports the failures of a [`Transfer`] to [`crate::retry`], and carries out its verdict.

use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::Transfer;
use crate::buffers::MIN_CHUNK_SIZE;
use crate::error::{Cause, FetchError, RequestError, write_errno};
use crate::retry::{Failure, Stop, Verdict};
use ossc_modeldir::Error as FileError;

/// Number of consecutive stalls at which a stall counts as a failed request. Earlier stalls are retried at once.
///
/// A request *stalls* if its response makes no progress for too long (see `stall_detector`).
const MAX_CONSECUTIVE_STALLS: u32 = 6;

impl Transfer<'_> {
    /// Counts a failed try of the first remaining block, and returns the wait before the next try.
    ///
    /// Returns `None` if that was the last try. The remaining blocks are then back in the queue.
    pub(crate) fn on_failure(&mut self, error: RequestError) -> Option<Duration> {
        let tries = &self.shared.tries;
        let has_progressed = self.take_progress();
        if has_progressed {
            tries.reset_count(self.step());
        }

        // A store that answers, and then fails to send any new bytes, is not down.
        let has_answered = !self.latency.is_zero();
        let failure = match error.failure() {
            Failure::Outage if has_answered && !has_progressed => Failure::LostBytes,
            failure => failure,
        };
        if !matches!(failure, Failure::Refused | Failure::DiskFull | Failure::Unwritable) {
            self.mark_failing(&error);
        }

        match tries.on_failure(self.step(), failure, self.position) {
            Verdict::Retry(wait) => Some(wait),
            Verdict::Stop(stop) => {
                self.stop(stop, error);
                None
            }
        }
    }

    /// Whether the transfer has made progress since the last call that returned true.
    ///
    /// Progress is a finished block, or at least one small chunk. A source that sends a few bytes for each connection
    /// would otherwise keep a load going for years.
    fn take_progress(&mut self) -> bool {
        let has_finished_block = self.layout.range_of(self.block()).start() > self.last_progress;
        let has_progressed = has_finished_block || self.position >= self.last_progress + MIN_CHUNK_SIZE;
        if has_progressed {
            self.last_progress = self.position;
        }
        has_progressed
    }

    /// Ends the transfer after its last try. If readers keep waiting, the blocks go back to the queue. Otherwise the
    /// first block fails, unless it has already arrived in another way.
    fn stop(&self, stop: Stop, error: RequestError) {
        if let RequestError::Write(source) = &error {
            self.record_write_error(source);
        }
        if !self.is_in_flight() {
            return self.give_back();
        }

        self.shared.report_last_try(self.file.id(), stop, &error);
        if stop.readers_wait {
            self.shared.queue.back_off(&self.remaining, stop.pause);
        } else {
            self.fail(error, stop.pause);
        }
    }

    /// Fails the first remaining block. Its readers receive an errno, and the failure is logged once.
    fn fail(&self, error: RequestError, pause: Duration) {
        let shared = self.shared;
        let key = self.file.object().key.clone();
        let range = self.failed_range();

        let failure = FetchError::new(match error {
            RequestError::Write(source) => Cause::Write { key, range, source },
            source => Cause::Origin { key, range, source },
        });
        // This file may never be verified now, so other files must stop waiting for its verification.
        shared.checksums.unavailable.with(|files| files.insert(self.file.id()));

        let errno = FetchError::ERRNO;
        let cause = failure.error_chain();
        // Each new demand retries the block. Only the first failure is logged as an error, so that the retries do not
        // repeat the message.
        let is_first_failure = shared.queue.fail_extent(&self.remaining, &failure, pause);
        if is_first_failure {
            tracing::error!(
                event = "block_failed",
                %errno,
                cause,
                "block failed; the readers that wait for it get an error"
            );
        } else {
            tracing::debug!(
                event = "block_failed",
                %errno,
                cause,
                "block failed; the readers that wait for it get an error"
            );
        }
    }

    /// Records that the first remaining block could not be written. If the disk is full, notifies
    /// `watchers::full_disk`.
    fn record_write_error(&self, error: &FileError) {
        let errno = write_errno(error);
        self.shared.write_error.get_or_init(|| errno);
        // The block's written bytes no longer count as progress.
        self.shared.arrived.with(|blocks| blocks.remove(&(self.file.id(), self.block())));
        if errno == Errno::ENOSPC {
            self.shared.disk_full.notify_one();
        }
    }

    /// Counts a stalled request. Returns false if `MAX_CONSECUTIVE_STALLS` is reached, in which case the stall counts
    /// as a failure.
    pub(crate) fn count_stall(&mut self) -> bool {
        self.stalls += 1;
        self.consecutive_stalls += 1;
        self.consecutive_stalls < MAX_CONSECUTIVE_STALLS
    }

    /// Records that a request failed and is retried.
    pub(crate) fn mark_failing(&mut self, error: &RequestError) {
        self.shared.record_failure(error);
        self.set_failing(true);
    }

    pub(super) fn set_failing(&mut self, is_failing: bool) {
        self.is_failing = is_failing;

        let file = self.remaining.file;
        let block = self.remaining.blocks.start;
        let since = is_failing.then(Instant::now);
        self.shared
            .queue
            .with_scheduler(|scheduler| scheduler.change(file, |file| file.set_failing(block, since)));
    }
}
