//! Queue operations for blocks that are fetched in parts.
//!
//! A part that a reader waits for goes to an open spare connection, whose thread has no other work. If there is none,
//! an idle active connection takes the part. Only as a last resort does a spare connection connect.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::{Queue, run_callbacks};
use crate::parts::{Part, PartPolicy};
use ossc_base::{BlockIndex, ByteRange, Extent, FileId, Layout, Priority, millis};
use ossc_peer::PeerMode;

/// How long a read counts as waiting for its parts, in milliseconds: 4 latencies of the most distant store.
const DEMAND_MS: u64 = 1000;
/// How long a part is left to idle connections, whose thread may be blocked in a write, before a spare one connects.
const IDLE_GRACE: Duration = Duration::from_millis(10);

/// Until when readers wait for parts. Lock-free, because connections check it after each chunk.
pub(super) struct Demand {
    start: Instant,
    until_ms: AtomicU64,
}

impl Default for Demand {
    fn default() -> Self {
        Self { start: Instant::now(), until_ms: AtomicU64::new(0) }
    }
}

/// Numbers of the open connections that wait for work.
#[derive(Default)]
pub(super) struct IdleConnections {
    pub(super) active: AtomicU32,
    spare: AtomicU32,
}

impl IdleConnections {
    pub(super) fn has_spare(&self) -> bool {
        self.spare.load(Ordering::SeqCst) > 0
    }

    fn has_any(&self) -> bool {
        self.has_spare() || self.active.load(Ordering::SeqCst) > 0
    }
}

/// Counts a connection as idle and ready for a part, until it is dropped.
pub(super) struct Idle<'a> {
    queue: &'a Queue,
    /// One of [`IdleConnections`].
    count: &'a AtomicU32,
}

impl<'a> Idle<'a> {
    pub(super) fn new(queue: &'a Queue, count: &'a AtomicU32) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self { queue, count }
    }
}

impl Drop for Idle<'_> {
    /// The last connection of its kind leaves the awaited parts to the next kind.
    fn drop(&mut self) {
        let Self { queue, count } = self;
        if count.fetch_sub(1, Ordering::SeqCst) == 1 && queue.state.with(|state| state.parts.has_awaited()) {
            queue.wake();
            queue.part_signal.notify_all();
        }
    }
}

impl Queue {
    /// Schedules the bytes of a read before the rest of their blocks. Call it before [`Self::request`] for the same
    /// range. Does nothing for a reader of the whole file.
    ///
    /// Among peers, the bytes are always hedged: the rest of the block comes from its owner, so that the cluster reads
    /// the block once.
    pub(crate) fn request_parts(&self, file: FileId, range: ByteRange, policy: PartPolicy) {
        let now = Instant::now();
        let peers = self.peers.as_ref().filter(|peers| peers.mode() == PeerMode::Sharing);

        let has_parts = self.state.with(|state| {
            let Some(layout) = state.scheduler.layout(file) else { return false };
            if state.closing || !state.scheduler.is_single_read(file, range, now) {
                return false;
            }

            let clipped = range.clip(layout.size());
            for block in layout.blocks_of(range).map(BlockIndex) {
                let is_claimed = peers.is_none() && state.scheduler.claim_block(file, block);
                state.counts.started[Priority::Demand as usize] += u64::from(is_claimed);

                let try_hedge = || match peers {
                    Some(peers) => {
                        let slices = layout.slices_of(block, clipped).count_ones();
                        state.scheduler.pending(file, block.0..block.0 + 1) > 0
                            && peers.try_hedge((file, block), u64::from(slices) * Layout::SLICE_BYTES)
                    }
                    // A hedge for a whole file would skip no byte of the running request.
                    None => range.len() < layout.size() && state.scheduler.is_in_flight(file, block),
                };
                if is_claimed || (policy.may_hedge && try_hedge()) {
                    state.parts.request((file, block, layout), clipped, policy.part_bytes, is_claimed);
                }
            }
            state.parts.has_awaited()
        });

        if has_parts {
            let until_ms = millis(self.part_demand.start.elapsed()) + DEMAND_MS;
            self.part_demand.until_ms.store(until_ms, Ordering::Relaxed);
            self.wake();
            self.part_signal.notify_all();
        }
    }

    /// Calls [`Self::request_parts`] for each reader that waits.
    pub(crate) fn request_parts_of_readers(&self, policy: PartPolicy) {
        let reads: Vec<_> = self.state.with(|state| state.waiters.reads().collect());
        for (file, range) in reads {
            self.request_parts(file, range, policy);
        }
    }

    /// Must be called before a peer's bytes are written to a block. False if parts of the block are queued or in
    /// flight. No new parts are queued for it until [`Self::end_peer_block`].
    pub(crate) fn begin_peer_block(&self, file: FileId, block: BlockIndex) -> bool {
        self.state.with(|state| state.parts.begin_peer_block(file, block))
    }

    pub(crate) fn end_peer_block(&self, file: FileId, block: BlockIndex) {
        self.state.with(|state| state.parts.end_peer_block(file, block));
    }

    /// Whether a reader requested parts within the last `DEMAND_MS`.
    pub(crate) fn has_part_demand(&self) -> bool {
        millis(self.part_demand.start.elapsed()) < self.part_demand.until_ms.load(Ordering::Relaxed)
    }

    /// Exchanges one of the last blocks for its first part, and lets idle connections take the others.
    pub(crate) fn split_last(&self, extent: &Extent, part_bytes: u64) -> Option<Part> {
        let part = self.state.with(|state| state.parts.split_last(&state.scheduler, extent, part_bytes))?;
        self.wake();
        Some(part)
    }

    /// Whether active connections are idle because all missing blocks are in flight.
    pub(crate) fn has_idle_connections(&self) -> bool {
        self.idle.active.load(Ordering::SeqCst) > 0 && self.is_endgame()
    }

    /// Whether [`Self::give_back_from`] is allowed.
    pub(crate) fn may_split_rest(&self) -> bool {
        self.state.with(|state| state.parts.may_split_rest())
    }

    /// Gives back an extent whose first block is written up to `offset`. The rest of that block is fetched in parts.
    pub(crate) fn give_back_from(&self, extent: &Extent, offset: u64, part_bytes: u64) {
        let file = extent.file;
        let block = BlockIndex(extent.blocks.start);

        let has_parts = self.state.with(|state| {
            let Some(layout) = state.scheduler.layout(file) else { return false };
            state.scheduler.is_in_flight(file, block)
                && state.parts.split_rest((file, block, layout), offset, part_bytes)
        });

        let start = if has_parts { block.0 + 1 } else { block.0 };
        self.give_back(&Extent { file, blocks: start..extent.blocks.end });
    }

    /// Waits for a part that a reader waits for. For spare connections. Cancel safe.
    pub(crate) async fn next_awaited_part(&self, is_open: bool) -> Part {
        let _idle = is_open.then(|| Idle::new(self, &self.idle.spare));
        let mut connect_at = None;

        let next = || {
            let now = Instant::now();
            self.state.with(|state| {
                if state.closing || !state.parts.has_awaited() {
                    connect_at = None;
                    return Err(None);
                }

                let grace_end = *connect_at.get_or_insert(now + IDLE_GRACE);
                if !is_open && self.idle.has_any() && now < grace_end {
                    return Err(Some(grace_end));
                }

                state.counts.requests += 1;
                state.parts.next_awaited().ok_or(None)
            })
        };

        self.part_signal.wait_until(next).await
    }

    /// Requeues a failed hedge, or a failed part of one of the last blocks. Call it before [`Self::end_part`]. False if
    /// the part may not be retried.
    pub(crate) fn retry_part(&self, part: &Part) -> bool {
        let is_queued = self.state.with(|state| state.parts.retry(part));
        self.part_signal.notify_all();
        is_queued
    }

    /// Records the end of a part. If the parts did not complete their block, it is fetched like any other.
    pub(crate) fn end_part(&self, part: &Part, is_complete: bool) {
        if self.state.with(|state| state.parts.end(part, is_complete)) {
            self.give_back(&part.extent());
        }
    }

    /// Releases the waiters whose bytes are in the file. `covers` asks `ModelFiles` about a range.
    pub(crate) fn release_covered(&self, file: FileId, covers: impl Fn(ByteRange) -> bool) {
        let done = self.state.with(|state| state.waiters.take_covered(file, covers));
        run_callbacks(done, &Ok(()));
    }
}
