//! Updates the download queue when blocks cannot be fetched, or must be fetched again.
//!
//! The reader of a missing block puts a demand for the block into the queue, and leaves a [waiter](crate::waiters)
//! there. Demands come before planned work and background work.
//!
//! After a failure, each waiter must either get the error or have its blocks requested again. Otherwise its reader
//! would wait forever. The same holds when a file loses blocks, because they fail a checksum or are evicted to free
//! memory.

use std::time::{Duration, Instant};

use super::{Queue, State, run_callbacks};
use crate::error::FetchError;
use crate::progress::FileState;
use crate::waiters::FetchCallback;
use ossc_base::{BlockIndex, Extent, FileId, Priority};

/// How long a file is not fetched at all, even for its readers, after all tries of a request have failed.
///
/// The pause frees the connections for readers of other files.
const DEMAND_PAUSE: Duration = Duration::from_secs(2);

impl Queue {
    /// Puts blocks back into the queue after their last try has failed. Their readers keep waiting. For the time
    /// `retry_pause`, the file is fetched only for readers, and not as planned or background work.
    pub(crate) fn back_off(&self, remaining: &Extent, retry_pause: Duration) {
        let now = Instant::now();
        let blocks = remaining.blocks.clone();

        self.change(|state| {
            state.counts.failed_blocks += 1;
            state
                .scheduler
                .change(remaining.file, |file| file.back_off(blocks, now + retry_pause, now + DEMAND_PAUSE));
            // Queue the ranges that readers wait for again.
            state.request_awaited(remaining.file);
        });
    }

    /// Lets all files be fetched again at once.
    pub(crate) fn end_backoffs(&self) {
        self.change(|state| state.scheduler.end_backoffs());
    }

    /// Waits until another reader begins to wait for this block. Readers that already wait do not count. Cancel safe.
    pub(crate) async fn next_reader(&self, file: FileId, block: BlockIndex) {
        let began = Instant::now();
        let has_reader = || self.state.with(|state| state.waiters.has_newer(file, block, began));
        // `Err(None)` means to sleep until the next signal, without a timeout.
        self.reader_signal.wait_until(|| if has_reader() { Ok(()) } else { Err(None) }).await;
    }

    /// Removes the readers that have timed out, and returns their callbacks by file.
    ///
    /// A reader has timed out if two conditions hold. First, it has waited since before `deadline`. Second, during
    /// that time either the requests for one of its blocks kept failing, or the load received nothing at all.
    /// `last_progress` is when the load last received bytes.
    pub(crate) fn expire_readers(
        &self,
        deadline: Instant,
        last_progress: Instant,
    ) -> Vec<(FileId, Vec<FetchCallback>)> {
        self.state.with(|state| {
            let State { scheduler, waiters, .. } = state;
            // The closure returns since when the blocks have been stuck: since their requests began to fail, or since
            // the whole load stalled, whichever is earlier.
            let expired = waiters.expire(deadline, |file, blocks| {
                let failing_since = scheduler.file(file).and_then(|file| file.failing_since(blocks));
                failing_since.map_or(last_progress, |since| since.min(last_progress))
            });

            // Drop the demands of the expired readers, and keep those of the remaining readers.
            for (file, _) in &expired {
                state.renew_demands(*file);
            }
            expired
        })
    }

    /// Fails the first block of `remaining`, the unfinished part of a request, for the block's current waiters.
    ///
    /// The block is retried when a reader demands it later. The other blocks go back to the scheduler, which fetches
    /// them again for their own waiters. For the time `retry_pause`, the file is fetched only for readers.
    ///
    /// Returns true if the block failed and the file had no failed blocks before.
    pub(crate) fn fail_extent(
        &self,
        remaining: &Extent,
        failure: &FetchError,
        retry_pause: Duration,
    ) -> bool {
        let file = remaining.file;
        let first = remaining.blocks.start;

        let (is_first_failure, done) = self.change(|state| {
            state.counts.failed_blocks += 1;

            let is_first_block_missing = state.scheduler.pending(file, first..first + 1) > 0;
            let failed = if is_first_block_missing {
                let retry_at = Instant::now() + retry_pause;
                let is_first =
                    state.scheduler.change(file, |file| file.fail(remaining.blocks.clone(), retry_at));
                (is_first == Some(true), state.waiters.fail_block(file, BlockIndex(first)))
            } else {
                // The block has meanwhile arrived from a copy of the model on the disk, so nothing fails.
                state.scheduler.give_back(remaining);
                (false, Vec::new())
            };

            state.renew_demands(file);
            failed
        });

        run_callbacks(done, &Err(failure.clone()));
        is_first_failure
    }

    /// Fails a file permanently, for its current waiters and for every later demand. Returns false if the file had
    /// already failed.
    ///
    /// The first failure is passed to `log` before the waiters get it. A program may exit as soon as its read fails.
    /// `ossc-agent run` then stops logging, and a later message would be lost.
    pub(crate) fn fail_file(&self, file: FileId, failure: &FetchError, log: fn(&FetchError)) -> bool {
        let (is_first_failure, done) = self.state.with(|state| {
            let is_first_failure = state.scheduler.failure(file).is_none();
            state.scheduler.set_state(file, FileState::Failed(failure.clone()));
            state.scheduler.drop_demands(file);
            state.parts.drop_file(file);
            (is_first_failure, state.waiters.fail_file(file))
        });

        if is_first_failure {
            log(failure);
        }
        run_callbacks(done, &Err(failure.clone()));
        is_first_failure
    }

    /// Queues a file for another attempt to finalize it. The file is full.
    pub(crate) fn retry_finalize(&self, file: FileId) {
        self.change(|state| state.full.push_back(file));
        self.full_signal.notify_one();
    }

    /// Schedules the blocks that a full file has lost, ahead of the background work.
    ///
    /// `is_ready` tells whether the file still has a block. Nothing is fetched if the file has failed permanently.
    pub(crate) fn refetch(&self, file: FileId, is_ready: impl Fn(BlockIndex) -> bool) {
        self.change(|state| {
            state.add_missing(file, is_ready);
            if let Some(layout) = state.scheduler.layout(file) {
                state.scheduler.request(file, 0..layout.block_count(), Priority::Planned);
            }
        });
    }

    /// Pauses a file before it is evicted, or compared with its object in the store. Requests for the file wait until
    /// [`Self::resume_file`].
    pub(crate) fn suspend_file(&self, file: FileId) {
        self.state.with(|state| state.scheduler.set_state(file, FileState::Suspended));
    }

    /// Ends [`Self::suspend_file`]. `is_ready` tells whether the file still has a block.
    pub(crate) fn resume_file(&self, file: FileId, is_ready: impl Fn(BlockIndex) -> bool) {
        let done = self.change(|state| {
            state.scheduler.set_state(file, FileState::Loading);
            let has_missing_blocks = state.add_missing(file, is_ready);
            if !has_missing_blocks {
                // No block was invalidated, so all waiters can succeed. Despite its name, `fail_file` only removes
                // the waiters and returns their callbacks, which run below with `Ok`.
                return state.waiters.fail_file(file);
            }

            // If nobody waits for the missing blocks, do not fetch them until the file is requested again.
            if state.waiters.for_file(file).next().is_none() {
                state.scheduler.set_state(file, FileState::Evicted);
            }
            state.request_awaited(file);
            Vec::new()
        });

        run_callbacks(done, &Ok(()));
    }
}
