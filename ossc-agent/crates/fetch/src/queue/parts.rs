//! Hands out the parts of blocks to connections.
//!
//! A held reader should not have to wait for a whole block. So its bytes are fetched first, as a [part](crate::parts).
//!
//! Besides the active [connections](crate::connections), a few spare connections exist only for such parts. A reader's
//! part goes to the first of these connections that exists:
//!
//! - A spare connection that is already open. It is preferred because its thread has no other work.
//! - An active connection that is idle.
//! - A spare connection that must connect first.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::{Queue, run_callbacks};
use crate::parts::{Part, PartEnd, PartPolicy};
use ossc_base::{BlockIndex, ByteRange, Extent, FileId, Layout, Priority, millis};
use ossc_peer::PeerMode;

/// How long a reader counts as waiting after it has requested parts, in milliseconds.
///
/// During this time, the other transfers yield to the runtime after each chunk, so that the tasks with the parts can
/// run. The value is four times the latency of the most distant store.
const DEMAND_MS: u64 = 1000;
/// How long a spare connection without a socket waits for an idle connection to take a part.
///
/// After that, the spare connection connects and fetches the part itself. The wait must be short, because the thread of
/// an idle connection may be blocked in a write.
const IDLE_GRACE: Duration = Duration::from_millis(10);

/// The time until which readers count as waiting for parts. It needs no lock, which matters because connections check
/// it after each chunk.
pub(super) struct Demand {
    start: Instant,
    /// End of the wait, in milliseconds since `start`.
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

/// A guard that counts a connection as idle and able to take a part, until the guard is dropped.
pub(super) struct Idle<'a> {
    queue: &'a Queue,
    /// The counter in [`IdleConnections`] that includes this connection.
    count: &'a AtomicU32,
}

impl<'a> Idle<'a> {
    pub(super) fn new(queue: &'a Queue, count: &'a AtomicU32) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self { queue, count }
    }
}

impl Drop for Idle<'_> {
    /// Wakes the other connections if this was the last idle one of its kind (spare or active).
    ///
    /// They may have left a reader's part to this connection, and must now take the part themselves.
    fn drop(&mut self) {
        let Self { queue, count } = self;
        let was_last = count.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last && queue.state.with(|state| state.parts.has_awaited()) {
            queue.wake();
            queue.part_signal.notify_all();
        }
    }
}

impl Queue {
    /// Schedules the bytes of a read before the rest of their blocks. Call it before [`Self::request`] for the same
    /// range. Does nothing for a reader of the whole file.
    ///
    /// While this node shares blocks with peers, a block is never split. The reader's bytes can only be hedged. The
    /// whole block still comes from the peer that owns it, so that the cluster reads the block from the store once.
    pub(crate) fn request_parts(&self, file: FileId, range: ByteRange, policy: PartPolicy) {
        let now = Instant::now();
        let peers = self.peers.as_ref().filter(|peers| peers.mode() == PeerMode::Sharing);

        let has_parts = self.state.with(|state| {
            let Some(layout) = state.scheduler.layout(file) else { return false };
            // Parts help only a reader that needs this one range. A reader that will soon need much more of the file is
            // served with whole blocks.
            if state.closing || !state.scheduler.is_single_read(file, range, now) {
                return false;
            }

            let clipped = range.clip(layout.size());
            if clipped.len() > policy.max_read_bytes {
                return false;
            }

            for block in layout.blocks_of(range).map(BlockIndex) {
                // Without peers, take a missing block from the scheduler, so that the parts fetch all of it. For any
                // other block, the reader's bytes can only be hedged.
                let is_claimed = peers.is_none() && state.scheduler.claim_block(file, block);
                if is_claimed {
                    state.counts.started[Priority::Demand as usize] += 1;
                }

                // Decides whether the block may be hedged. With peers, a hedge also needs their permission.
                let try_hedge = || match peers {
                    Some(peers) => {
                        let slices = layout.slices_of(block, clipped).count_ones();
                        state.scheduler.pending(file, block.0..block.0 + 1) > 0
                            && peers.try_hedge((file, block), u64::from(slices) * Layout::SLICE_BYTES)
                    }
                    // Do not hedge a read of the whole file. The hedge would have to fetch the same bytes as the
                    // running request, so it would not finish sooner.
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

    /// Must be called before a peer's bytes are written to a block. Returns false if parts of the block are queued or
    /// in flight. No new parts of the block are queued until [`Self::end_peer_block`].
    pub(crate) fn begin_peer_block(&self, file: FileId, block: BlockIndex) -> bool {
        self.state.with(|state| state.parts.begin_peer_block(file, block))
    }

    /// Allows parts of the block again, after the peer has sent the block or has failed.
    pub(crate) fn end_peer_block(&self, file: FileId, block: BlockIndex) {
        self.state.with(|state| state.parts.end_peer_block(file, block));
    }

    /// Whether a reader requested parts within the last `DEMAND_MS`.
    pub(crate) fn has_part_demand(&self) -> bool {
        millis(self.part_demand.start.elapsed()) < self.part_demand.until_ms.load(Ordering::Relaxed)
    }

    /// Splits an extent into parts if it is one of the load's last blocks. Returns the first part, and lets idle
    /// connections take the other parts.
    pub(crate) fn split_last(&self, extent: &Extent, part_bytes: u64) -> Option<Part> {
        let part = self.state.with(|state| state.parts.split_last(&state.scheduler, extent, part_bytes))?;
        self.wake();
        Some(part)
    }

    /// Like [`Self::split_last`], for one of the last blocks of a long read or of a mapping. A single range gets its
    /// parts from [`Self::request_parts`].
    pub(crate) fn split_awaited(&self, extent: &Extent, connections: u32) -> Option<Part> {
        let part = self.state.with(|state| {
            let layout = state.scheduler.layout(extent.file)?;
            let awaited = state.awaited();
            let is_last_round = awaited.has_long_read && awaited.missing_blocks < connections as usize;
            if !is_last_round || !awaited.contains(extent.file, BlockIndex(extent.blocks.start)) {
                return None;
            }
            state.parts.split_awaited(extent, layout)
        })?;
        self.wake();
        Some(part)
    }

    /// Like [`Self::split_last`], for one of the first blocks of a resumed load.
    pub(crate) fn split_resumed(&self, extent: &Extent, layout: Layout, part_bytes: u64) -> Option<Part> {
        let part = self.state.with(|state| state.parts.split_resumed(extent, layout, part_bytes))?;
        self.wake();
        Some(part)
    }

    /// Cuts a part whose request has not begun to `bytes`, and leaves the rest to other connections.
    pub(crate) fn shorten_part(&self, part: &mut Part, bytes: u64) {
        self.change(|state| state.parts.shorten(part, bytes));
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

        // If parts now fetch the rest of the first block, that block stays handed out, and only the later blocks go
        // back.
        let start = if has_parts { block.0 + 1 } else { block.0 };
        self.give_back(&Extent { file, blocks: start..extent.blocks.end });
    }

    /// Returns the next part that a reader needs, and waits if there is none. Cancel safe.
    ///
    /// Spare connections call this. `is_open` says whether the caller already has a socket.
    pub(crate) async fn next_awaited_part(&self, is_open: bool) -> Part {
        let _idle = is_open.then(|| Idle::new(self, &self.idle.spare));
        // If this connection is not open, it leaves a part to the idle connections until this time.
        let mut connect_at = None;

        let next = || {
            let now = Instant::now();
            self.state.with(|state| {
                if state.closing || !state.parts.has_awaited() {
                    connect_at = None;
                    // `Err` tells `wait_until` to keep waiting: until the next signal for `None`, and until the given
                    // time for `Some`.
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

    /// Queues a failed part again. Returns false if the part may not be retried.
    ///
    /// Call this function before [`Self::end_part`].
    pub(crate) fn retry_part(&self, part: &Part) -> bool {
        let is_queued = self.state.with(|state| state.parts.retry(part));
        self.part_signal.notify_all();
        is_queued
    }

    /// Records the end of a part. If the parts did not complete their block, the block goes back to the queue as a
    /// whole.
    pub(crate) fn end_part(&self, part: &Part, end: PartEnd) {
        let is_block_missing = self.state.with(|state| state.parts.end(part, end));
        if is_block_missing {
            self.give_back(&part.extent());
        }
    }

    /// Releases the waiters whose bytes are in the file. `covers` asks `ModelFiles` about a range.
    pub(crate) fn release_covered(&self, file: FileId, covers: impl Fn(ByteRange) -> bool) {
        let done = self.state.with(|state| state.waiters.take_covered(file, covers));
        run_callbacks(done, &Ok(()));
    }
}
