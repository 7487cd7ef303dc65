//! Queue operations for blocks that are fetched in parts. A connection that is open and idle takes a part before a spare one
//! has to connect for it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::{Queue, run_callbacks};
use crate::parts::Part;
use ossc_base::{BlockIndex, ByteRange, Extent, FileId, Priority, millis};

/// How long a read counts as waiting for its parts, in milliseconds: 4 latencies of the most distant store.
const DEMAND_MS: u64 = 1000;

/// Until when readers wait for parts. It has no lock, because connections ask after each chunk.
pub(super) struct Demand {
    start: Instant,
    until_ms: AtomicU64,
}

impl Demand {
    pub(super) fn new() -> Self {
        Self { start: Instant::now(), until_ms: AtomicU64::new(0) }
    }

    fn record(&self) {
        self.until_ms.store(millis(self.start.elapsed()) + DEMAND_MS, Ordering::Relaxed);
    }
}

/// Counts a connection as idle and ready for a part, until it is dropped.
pub(super) struct Idle<'a>(&'a Queue);

impl<'a> Idle<'a> {
    pub(super) fn new(queue: &'a Queue) -> Self {
        queue.idle.fetch_add(1, Ordering::SeqCst);
        Self(queue)
    }
}

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        let queue = self.0;
        if queue.idle.fetch_sub(1, Ordering::SeqCst) == 1
            && queue.state.with(|state| state.parts.has_awaited())
        {
            queue.part_signal.notify_all();
        }
    }
}

impl Queue {
    /// Has the bytes of a read fetched before the rest of their blocks, in parts of at most `part_bytes`. Called before
    /// [`Self::request`] for the same range. Does nothing for a reader of the whole file.
    pub(crate) fn request_parts(&self, file: FileId, range: ByteRange, part_bytes: u64) {
        let now = Instant::now();
        let has_parts = self.state.with(|state| {
            let Some(layout) = state.scheduler.layout(file) else { return false };
            if state.closing || !state.parts.is_open() || !state.scheduler.is_single_read(file, range, now) {
                return false;
            }
            for block in layout.blocks_of(range).map(BlockIndex) {
                let is_claimed = state.scheduler.claim_block(file, block);
                if is_claimed {
                    state.counts.count_blocks(Priority::Demand, 1);
                }
                if state.scheduler.is_in_flight(file, block) {
                    state.parts.request(
                        (file, block, layout),
                        range.clip(layout.size()),
                        part_bytes,
                        is_claimed,
                    );
                }
            }
            state.parts.has_awaited()
        });
        if has_parts {
            self.part_demand.record();
            self.signal.notify_one();
            self.part_signal.notify_all();
        }
    }

    /// To be called before peers are asked for a block. False if parts of it are queued or in flight.
    pub(crate) fn begin_sharing(&self, file: FileId, block: BlockIndex) -> bool {
        self.state.with(|state| state.parts.begin_sharing(file, block))
    }

    /// Whether a reader has just asked for parts.
    pub(crate) fn has_part_demand(&self) -> bool {
        millis(self.part_demand.start.elapsed()) < self.part_demand.until_ms.load(Ordering::Relaxed)
    }

    /// Exchanges one of the last blocks for its first part, and lets idle connections take the others.
    pub(crate) fn split_last(&self, extent: &Extent, part_bytes: u64) -> Option<Part> {
        let part = self.state.with(|state| state.parts.split_last(&state.scheduler, extent, part_bytes))?;
        self.signal.notify_one();
        Some(part)
    }

    /// Waits for a part that a reader waits for. For spare connections. Cancel safe.
    pub(crate) async fn next_awaited_part(&self, is_open: bool) -> Part {
        let _idle = is_open.then(|| Idle::new(self));
        let next = || {
            self.state.with(|state| {
                let is_due = !state.closing && (is_open || self.idle.load(Ordering::SeqCst) == 0);
                let part = is_due.then(|| state.parts.next_awaited()).flatten().ok_or(None)?;
                state.counts.requests += 1;
                Ok(part)
            })
        };
        self.part_signal.wait_until(next).await
    }

    /// Records the end of a part. A block that its parts have not completed is fetched as any other.
    pub(crate) fn end_part(&self, part: &Part, is_complete: bool) {
        let is_missing = self.state.with(|state| {
            let is_missing = state.parts.end(part, is_complete);
            if is_missing {
                let blocks = part.block.0..part.block.0 + 1;
                state.scheduler.give_back(&Extent { file: part.file, blocks });
                state.request_awaited(part.file);
            }
            is_missing
        });
        if is_missing {
            self.signal.notify_one();
        }
    }

    /// Ends the wait of those whose bytes are in the file. `covers` asks the store about a range.
    pub(crate) fn release_covered(&self, file: FileId, covers: impl Fn(ByteRange) -> bool) {
        run_callbacks(self.state.with(|state| state.waiters.take_covered(file, covers)), &Ok(()));
    }
}
