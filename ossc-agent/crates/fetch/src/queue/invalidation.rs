//! Queue operations for blocks that failed, were invalidated or evicted. They schedule the blocks again, and fail the
//! waiters or request the blocks for them. `worker` calls them, and the agent for evictions.

use std::time::{Duration, Instant};

use super::{Queue, run_callbacks};
use crate::{FetchError, FileState};
use ossc_base::{BlockIndex, Extent, FileId, Priority};
use ossc_modeldir::File;

impl Queue {
    /// Fails the first block of an extent for its current waiters; a later demand retries it. The other blocks go back
    /// to the scheduler, which fetches them again for their own waiters. Planned and background work does not fetch
    /// from the file for `retry_pause`. A block that has arrived from the copy on a disk does not fail. True if the
    /// block failed and the file had no failed blocks before.
    pub(crate) fn fail_extent(
        &self,
        remaining: &Extent,
        failure: &FetchError,
        retry_pause: Duration,
    ) -> bool {
        let file = remaining.file;
        let (is_first_failure, done) = self.state.with(|state| {
            state.counts.failed_blocks += 1;
            let first = BlockIndex(remaining.blocks.start);
            let has_failed = state.scheduler.pending(file, first.0..first.0 + 1) > 0;
            let is_first_failure = if has_failed {
                state.scheduler.fail(remaining, Instant::now() + retry_pause)
            } else {
                state.scheduler.give_back(remaining);
                false
            };
            let done = if has_failed { state.waiters.fail_block(file, first) } else { Vec::new() };
            state.scheduler.drop_demands(file);
            state.request_awaited(file);
            (is_first_failure, done)
        });
        self.signal.notify_one();
        run_callbacks(done, &Err(failure.clone()));
        is_first_failure
    }

    /// Fails a file permanently, for its current waiters and for every later demand. False if it had failed before.
    pub(crate) fn fail_file(&self, file: FileId, failure: &FetchError) -> bool {
        let (is_first_failure, done) = self.state.with(|state| {
            let is_first_failure = state.scheduler.failure(file).is_none();
            state.scheduler.set_state(file, FileState::Failed(failure.clone()));
            state.scheduler.drop_demands(file);
            state.parts.drop_file(file);
            (is_first_failure, state.waiters.fail_file(file))
        });
        run_callbacks(done, &Err(failure.clone()));
        is_first_failure
    }

    /// Queues a full file again that could not be finalized.
    pub(crate) fn retry_finalize(&self, file: FileId) {
        self.state.with(|state| state.full.push_back(file));
        self.signal.notify_one();
        self.full_signal.notify_one();
    }

    /// Invalidates these blocks of a full file, or all, and fetches them again.
    pub(crate) fn invalidate(&self, file: &File, blocks: Option<&[BlockIndex]>) {
        match blocks {
            Some(blocks) => file.invalidate_blocks(blocks),
            None => file.invalidate(),
        }
        self.refetch(file.id(), |block| file.ready().is_ready(block));
    }

    /// Fetches the blocks of a full file that are no longer ready, before the background, unless the file has failed.
    /// `is_ready` asks `ModelFiles` about a block.
    pub(crate) fn refetch(&self, file: FileId, is_ready: impl Fn(BlockIndex) -> bool) {
        self.state.with(|state| {
            state.add_missing(file, is_ready);
            if let Some(layout) = state.scheduler.layout(file) {
                state.scheduler.request(file, 0..layout.block_count(), Priority::Planned);
            }
        });
        self.signal.notify_one();
    }

    /// Fetches a file that lacks blocks only when it is requested.
    pub(crate) fn defer(&self, file: FileId) {
        self.state.with(|state| state.scheduler.set_state(file, FileState::Evicted));
    }

    pub(crate) fn is_deferred(&self, file: FileId) -> bool {
        self.state.with(|state| state.scheduler.is_evicted(file))
    }

    /// Called before `ModelFiles` evicts or compares a file. Requests for the file wait until [`Self::resume_file`].
    pub(crate) fn suspend_file(&self, file: FileId) {
        self.state.with(|state| state.scheduler.set_state(file, FileState::Suspended));
    }

    /// Ends [`Self::suspend_file`]. `is_ready` asks `ModelFiles` about a block.
    pub(crate) fn resume_file(&self, file: FileId, is_ready: impl Fn(BlockIndex) -> bool) {
        let done = self.state.with(|state| {
            state.scheduler.set_state(file, FileState::Loading);
            if state.scheduler.add_missing(file, is_ready).is_empty() {
                return state.waiters.fail_file(file);
            }
            if let Some(sources) = state.block_sources.get_mut(file.index()) {
                sources.clear_all();
            }
            if state.waiters.of_file(file).next().is_none() {
                state.scheduler.set_state(file, FileState::Evicted);
            }
            state.request_awaited(file);
            Vec::new()
        });
        self.signal.notify_one();
        run_callbacks(done, &Ok(()));
    }
}
