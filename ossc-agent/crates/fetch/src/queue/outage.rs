//! Queue operations while requests fail. They find the readers that have waited for too long, and the new readers for
//! whom a failed request is sent again early. `worker` and `reader_timeout` call them.

use std::time::{Duration, Instant};

use super::{Queue, State};
use crate::FetchCallback;
use ossc_base::{BlockIndex, Extent, FileId};

/// Pause before readers' requests for a file are sent again after a whole round of tries, which leaves the connections to
/// readers of other files.
const DEMAND_PAUSE: Duration = Duration::from_secs(2);

impl State {
    /// Fails readers that nothing can help within their patience, and forgets their demands.
    fn expire(&mut self, deadline: Instant, last_progress: Instant) -> Vec<(FileId, Vec<FetchCallback>)> {
        let Self { scheduler, waiters, .. } = self;
        let expired = waiters.expire(deadline, |file, blocks| {
            scheduler.failing_since(file, blocks).map_or(last_progress, |since| since.min(last_progress))
        });
        for (file, _) in &expired {
            self.scheduler.drop_demands(*file);
            self.request_awaited(*file);
        }
        expired
    }
}

impl Queue {
    /// Takes blocks back whose tries are used up. Their readers keep waiting, and planned and background work does not
    /// fetch from the file for `retry_pause`.
    pub(crate) fn back_off(&self, remaining: &Extent, retry_pause: Duration) {
        let now = Instant::now();
        self.state.with(|state| {
            state.counts.failed_blocks += 1;
            state.scheduler.back_off(remaining, now + retry_pause, now + DEMAND_PAUSE);
            state.request_awaited(remaining.file);
        });
        self.signal.notify_one();
    }

    /// Lets all files be fetched again at once.
    pub(crate) fn end_backoffs(&self) {
        self.state.with(|state| state.scheduler.end_backoffs());
        self.signal.notify_one();
    }

    /// Exchanges an extent for the rest of its file, whose server sends no ranges. `None` if another request has that, and
    /// with it the blocks of the extent.
    pub(crate) fn claim_stream(&self, file: FileId) -> Option<Extent> {
        Some(Extent { file, blocks: self.state.with(|state| state.scheduler.claim_stream(file))? })
    }

    /// Records that a request for a block has failed and is sent again, or that its bytes arrive.
    pub(crate) fn set_failing(&self, file: FileId, block: BlockIndex, is_failing: bool) {
        let since = is_failing.then(Instant::now);
        self.state.with(|state| state.scheduler.set_failing(file, block, since));
    }

    /// Waits for the next new reader of a block. Cancel safe.
    pub(crate) async fn next_reader(&self, file: FileId, block: BlockIndex) {
        let began = Instant::now();
        let has_reader = || self.state.with(|state| state.waiters.has_newer(file, block, began));
        self.reader_signal.wait_until(|| if has_reader() { Ok(()) } else { Err(None) }).await;
    }

    /// Since when the requests for any block fail.
    pub(crate) fn failing_since(&self) -> Option<Instant> {
        self.state.with(|state| state.scheduler.first_failing())
    }

    /// Removes the held readers that have waited since before `deadline` while the requests for one of their blocks
    /// failed, or while nothing arrived at all. Returns their callbacks, by file.
    pub(crate) fn expire_readers(
        &self,
        deadline: Instant,
        last_progress: Instant,
    ) -> Vec<(FileId, Vec<FetchCallback>)> {
        self.state.with(|state| state.expire(deadline, last_progress))
    }
}
