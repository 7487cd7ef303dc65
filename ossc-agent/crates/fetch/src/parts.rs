//! Blocks that are fetched in parts, so that a reader's own bytes arrive first.
//!
//! A *reader* is a process that waits for bytes of a model file. A block consists of *slices* of a fixed size, and a
//! *part* is a run of slices that one request fetches. This module does no I/O: `queue` calls it under its lock.
//!
//! When a reader needs a missing block, the block is split into parts. The slices that readers wait for go first,
//! over several connections if there are many slices. The rest of the block follows. If a longer request is already
//! fetching the block, the reader's slices are requested a second time. This is called *hedging*, and a budget limits
//! it.
//!
//! The last blocks of a load are also split if they take long, so that all connections work until the end. The same
//! is done with the rest of a block whose request was *preempted*, which means aborted in order to reduce the number
//! of connections on a full link, and with the first blocks of a resumed load (see `FetchContext::is_resuming`).
//!
//! A store is *distant* if it is known to answer each request late, and *near* otherwise.

use std::time::Duration;

use super::scheduler::BlockScheduler;
use ossc_base::{BlockIndex, BlockSize, ByteRange, Extent, FileId, Layout};

/// If one connection receives a whole block from a near store within this time, readers wait for whole blocks.
const MAX_BLOCK_TIME: Duration = Duration::from_millis(50);
/// Replaces `MAX_BLOCK_TIME` as the limit for hedging if blocks are small: up to `BlockSize::MIN_AUTOMATIC`, which is
/// 2 MiB.
const MAX_SMALL_BLOCK_TIME: Duration = Duration::from_secs(1);
/// Smallest size of the parts into which a long read is divided.
const MIN_PART_BYTES: u64 = 512 << 10;
/// The budget for hedging: the maximum number of bytes that are hedged in a burst. One read takes at most a quarter
/// of the remaining budget, so that some budget is left for short reads.
const HEDGE_BURST: u64 = 16 << 20;
/// Each block that arrives refills the budget for hedging by its size divided by this number. In the long run, at
/// most 1 % of the bytes are thus hedged.
const HEDGE_RATIO: u64 = 100;

/// Maximum number of retries per block. They apply to failed hedges, and to failed parts of the load's last blocks.
const MAX_RETRIES: u32 = 4;
/// Requests are no longer preempted once fetching in parts has failed for this many blocks.
const MAX_FAILURES: u32 = 8;

/// Adjacent slices of a block, fetched with one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) file: FileId,
    pub(super) block: BlockIndex,
    pub(super) range: ByteRange,
    /// Whether a reader waits for this part.
    pub(super) is_awaited: bool,
}

impl Part {
    /// The extent that consists of the part's block.
    pub(super) fn extent(&self) -> Extent {
        Extent { file: self.file, blocks: self.block.0..self.block.0 + 1 }
    }
}

/// How the bytes of a read are fetched before the rest of their blocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartPolicy {
    /// Maximum size of a part.
    pub(super) part_bytes: u64,
    /// Whether parts are also fetched from blocks in flight, and not only from missing blocks.
    pub(super) may_hedge: bool,
    /// Longer reads wait for their whole blocks.
    pub(super) max_read_bytes: u64,
}

/// The measurements of the network path from which a [`PartPolicy`] is derived.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PathEstimate {
    pub(super) is_distant: bool,
    pub(super) latency: Duration,
    /// Bytes per second of one connection; `None` before the first bytes.
    pub(super) speed: Option<f64>,
    /// Whether the store is probably distant, because its first response was late and no quick response has followed.
    /// This guess is available sooner than `is_distant`, which needs more responses.
    pub(super) is_presumed_distant: bool,
}

impl PartPolicy {
    /// Chooses the policy for blocks of this size. Returns `None` if whole blocks arrive soon enough.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
    pub(super) fn new(block: BlockSize, path: PathEstimate) -> Option<Self> {
        let bytes_in = |time: Duration| path.speed.map(|speed| (speed * time.as_secs_f64()) as u64);
        let is_slow = bytes_in(MAX_BLOCK_TIME).is_none_or(|bytes| bytes < block.bytes());
        let is_very_slow = bytes_in(MAX_SMALL_BLOCK_TIME).is_some_and(|bytes| bytes < block.bytes());

        // Hedging costs additional bytes, so it is allowed only if a reader would wait long for a whole block: the
        // store is distant, a block takes over `MAX_SMALL_BLOCK_TIME`, or a block of more than 2 MiB takes over
        // `MAX_BLOCK_TIME`.
        let may_hedge = path.is_distant || is_very_slow || (is_slow && block > BlockSize::MIN_AUTOMATIC);
        // If the store is only presumed to be distant, missing blocks are split, but nothing is hedged.
        let has_parts = may_hedge || (is_slow && path.is_presumed_distant);
        // A part should take at least one latency to arrive.
        let part_bytes = MIN_PART_BYTES.max(bytes_in(path.latency).unwrap_or(0));
        has_parts.then_some(Self { part_bytes, may_hedge, max_read_bytes: u64::MAX })
    }
}

/// Why a block is fetched in parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A reader waits for some of its slices.
    Reader,
    /// It is one of the load's last blocks, or its request was preempted. `part_bytes` limits all its parts.
    Spread,
    /// It is one of the first blocks of a resumed load. Each connection takes a part of the size of its requests.
    Resume,
}

/// A block with parts. Each set of slices is a bitmap.
#[derive(Debug)]
struct SplitBlock {
    file: FileId,
    block: BlockIndex,
    layout: Layout,
    /// Whether the block was claimed from the scheduler for the parts, so that the parts must fetch all of it. If
    /// false, an ordinary request is fetching the whole block, and the parts are only hedges.
    is_claimed: bool,
    /// Slices that readers have asked for.
    asked: u128,
    /// The slices in `asked` that are not handed out to a connection yet.
    awaited: u128,
    /// Other slices that are not handed out yet.
    rest: u128,
    /// Maximum size of a part that a reader waits for.
    part_bytes: u64,
    purpose: Purpose,
    /// Number of parts in flight.
    running: u32,
    retries: u32,
}

/// All blocks that are fetched in parts, in the order in which they were split.
#[derive(Debug, Default)]
pub(super) struct Parts {
    blocks: Vec<SplitBlock>,
    /// Used part of the budget for hedging, in bytes. Each block that arrives refills the budget a little.
    hedged: u64,
    /// Number of blocks for which fetching in parts has failed. After the first such failure, the last blocks of the
    /// load and the first blocks of a resumed load are no longer split.
    failures: u32,
    /// Blocks that peers (other nodes) are sending. A peer's bytes are written before they are verified, so no parts
    /// of these blocks are fetched.
    from_peers: Vec<(FileId, BlockIndex)>,
}

impl Parts {
    /// Queues the slices of a block that contain `range`. If `is_claimed`, the block was missing and is to be fetched
    /// in parts. Otherwise the block is already in flight, and the slices are hedged.
    pub(super) fn request(
        &mut self,
        (file, block, layout): (FileId, BlockIndex, Layout),
        range: ByteRange,
        part_bytes: u64,
        is_claimed: bool,
    ) {
        if !is_claimed && self.from_peers.contains(&(file, block)) {
            return;
        }

        let at = self.position(file, block).unwrap_or_else(|| {
            self.blocks.push(SplitBlock::new((file, block, layout), part_bytes));
            self.blocks.len() - 1
        });
        let Some(split) = self.blocks.get_mut(at) else { return };
        if is_claimed {
            split.claim();
        }

        // Of the newly requested slices, those in `rest` are only moved ahead. The others are already in flight, so
        // requesting them is a hedge, which uses up budget.
        let mut slices = layout.slices_of(block, range) & !split.asked;
        let hedged_bytes = u64::from((slices & !split.rest).count_ones()) * Layout::SLICE_BYTES;
        // Only `hedged_bytes` are charged to the budget, but the whole read must fit into it. The read may span
        // several blocks, and its reader gains nothing if the budget runs out after some of them. If the read does
        // not fit, keep only the slices that need no hedge.
        let budget_for_one_read = (HEDGE_BURST - self.hedged) / 4;
        if hedged_bytes.max(range.len()) <= budget_for_one_read {
            self.hedged += hedged_bytes;
        } else {
            slices &= split.rest;
        }

        split.asked |= slices;
        split.awaited |= slices;
        split.rest &= !slices;
        if split.is_idle() {
            self.blocks.remove(at);
        }
    }

    /// Splits the block of `extent` into parts of `part_bytes`, and returns the first part.
    ///
    /// The scheduler has already handed `extent` out to the caller. The result is `None` unless the extent is a
    /// single block, and fewer blocks are missing than there are connections.
    pub(super) fn split_last(
        &mut self,
        scheduler: &BlockScheduler,
        extent: &Extent,
        part_bytes: u64,
    ) -> Option<Part> {
        if !scheduler.is_last_round() {
            return None;
        }
        self.split(extent, scheduler.layout(extent.file)?, part_bytes, Purpose::Spread)
    }

    /// Like [`Self::split_last`], for a block of a resumed load. Only the first part has `part_bytes`.
    pub(super) fn split_resumed(&mut self, extent: &Extent, layout: Layout, part_bytes: u64) -> Option<Part> {
        self.split(extent, layout, part_bytes, Purpose::Resume)
    }

    fn split(&mut self, extent: &Extent, layout: Layout, part_bytes: u64, purpose: Purpose) -> Option<Part> {
        let file = extent.file;
        let block = BlockIndex(extent.blocks.start);
        if extent.blocks.len() != 1 || self.failures > 0 || self.position(file, block).is_some() {
            return None;
        }

        let mut split = SplitBlock::new((file, block, layout), part_bytes);
        split.purpose = purpose;
        split.claim();

        let is_awaited = false;
        let part = split.take(is_awaited, part_bytes);
        self.blocks.push(split);
        Some(part)
    }

    /// Whether [`Self::split_rest`] is allowed.
    pub(super) fn may_split_rest(&self) -> bool {
        self.failures < MAX_FAILURES
    }

    /// Queues the rest of a block in flight, whose request ended at offset `from`, in parts of `part_bytes`. Returns
    /// false if no part is left that could complete the block.
    pub(super) fn split_rest(
        &mut self,
        (file, block, layout): (FileId, BlockIndex, Layout),
        from: u64,
        part_bytes: u64,
    ) -> bool {
        let mut split = match self.position(file, block) {
            Some(at) => self.blocks.remove(at),
            None => SplitBlock::new((file, block, layout), part_bytes),
        };

        split.claim();
        split.rest &= split.layout.slices_of(split.block, ByteRange::new(from, split.layout.size()));
        split.purpose = Purpose::Spread;
        split.part_bytes = part_bytes;
        if split.is_idle() {
            return false;
        }

        self.blocks.push(split);
        true
    }

    /// Prevents new parts of a block, because a peer begins to send the block. Returns true if no parts of the block
    /// are queued or in flight.
    pub(super) fn begin_peer_block(&mut self, file: FileId, block: BlockIndex) -> bool {
        self.from_peers.push((file, block));
        self.position(file, block).is_none()
    }

    /// Records that the peer sent the block, or failed.
    pub(super) fn end_peer_block(&mut self, file: FileId, block: BlockIndex) {
        if let Some(at) = self.from_peers.iter().position(|other| *other == (file, block)) {
            self.from_peers.swap_remove(at);
        }
    }

    /// Whether a reader waits for a part that is not handed out.
    pub(super) fn has_awaited(&self) -> bool {
        self.blocks.iter().any(|split| split.awaited != 0)
    }

    /// Hands out the next part that a reader waits for.
    pub(super) fn next_awaited(&mut self) -> Option<Part> {
        let split = self.blocks.iter_mut().find(|split| split.awaited != 0)?;
        let is_awaited = true;
        Some(split.take(is_awaited, split.part_bytes))
    }

    /// Hands out the next part of any kind. A part that no reader waits for has about `request_bytes` bytes.
    pub(super) fn next(&mut self, request_bytes: u64) -> Option<Part> {
        self.next_awaited().or_else(|| self.next_rest(request_bytes))
    }

    /// Hands out the next part that no reader waits for, of about `request_bytes` bytes.
    pub(super) fn next_rest(&mut self, request_bytes: u64) -> Option<Part> {
        let split = self.blocks.iter_mut().find(|split| split.rest != 0)?;
        let bytes = match split.purpose {
            Purpose::Reader => request_bytes.max(2 * split.part_bytes),
            Purpose::Spread => split.part_bytes,
            Purpose::Resume => request_bytes,
        };
        let is_awaited = false;
        Some(split.take(is_awaited, bytes))
    }

    /// Like [`Self::next`], but only for the blocks of [`Self::split_resumed`].
    pub(super) fn next_resumed(&mut self, request_bytes: u64) -> Option<Part> {
        let mut resumed = self.blocks.iter_mut().filter(|split| split.purpose == Purpose::Resume);
        let split = resumed.find(|split| split.awaited != 0 || split.rest != 0)?;
        let is_awaited = split.awaited != 0;
        Some(split.take(is_awaited, request_bytes))
    }

    /// Queues a failed part again. Must be called before [`Self::end`] for that part. Returns false if the part may
    /// not be retried, for example because its block has no retries left.
    pub(super) fn retry(&mut self, part: &Part) -> bool {
        let Some(at) = self.position(part.file, part.block) else { return false };
        let Some(split) = self.blocks.get_mut(at) else { return false };
        if split.retries >= MAX_RETRIES {
            return false;
        }

        let slices = match (split.purpose, split.is_claimed) {
            (Purpose::Spread | Purpose::Resume, _) => &mut split.rest,
            // The part is a hedge. Without a retry, its reader would have to wait for the whole block.
            (Purpose::Reader, false) => &mut split.awaited,
            // The block was split for a reader. The part is not retried, because `end` lets the caller queue the
            // whole block again.
            (Purpose::Reader, true) => return false,
        };

        *slices |= split.layout.slices_of(part.block, part.range);
        split.retries += 1;
        true
    }

    /// Records the end of a part. After a failure, no more parts of its block are handed out.
    ///
    /// Returns true if the caller must queue the block again. That is the case if only parts were fetching the block,
    /// and its last part has ended without completing it.
    pub(super) fn end(&mut self, part: &Part, is_complete: bool) -> bool {
        let Some(at) = self.position(part.file, part.block) else { return false };
        let Some(split) = self.blocks.get_mut(at) else { return false };

        split.running = split.running.saturating_sub(1);
        if !is_complete {
            split.awaited = 0;
            split.rest = 0;
        }

        if !split.is_idle() {
            return false;
        }

        // `block_ready` removes a block from the list as soon as the block is complete. This block is still in the
        // list, so it is incomplete. If only its parts were fetching it, nothing fetches it now.
        let is_missing = self.blocks.remove(at).is_claimed;
        if is_missing {
            self.failures = self.failures.saturating_add(1);
        }
        is_missing
    }

    /// Forgets a block of `bytes` bytes that is ready.
    pub(super) fn block_ready(&mut self, file: FileId, block: BlockIndex, bytes: u64) {
        self.hedged = self.hedged.saturating_sub(bytes / HEDGE_RATIO);
        self.blocks.retain(|split| (split.file, split.block) != (file, block));
    }

    /// Forgets the blocks of a file that has failed.
    pub(super) fn drop_file(&mut self, file: FileId) {
        self.blocks.retain(|split| split.file != file);
    }

    fn position(&self, file: FileId, block: BlockIndex) -> Option<usize> {
        self.blocks.iter().position(|split| (split.file, split.block) == (file, block))
    }
}

impl SplitBlock {
    fn new((file, block, layout): (FileId, BlockIndex, Layout), part_bytes: u64) -> Self {
        Self {
            file,
            block,
            layout,
            is_claimed: false,
            asked: 0,
            awaited: 0,
            rest: 0,
            part_bytes,
            purpose: Purpose::Reader,
            running: 0,
            retries: 0,
        }
    }

    /// Makes the parts responsible for all slices of the block.
    fn claim(&mut self) {
        self.is_claimed = true;
        self.rest = self.layout.slices_of(self.block, self.layout.range_of(self.block)) & !self.asked;
    }

    fn is_idle(&self) -> bool {
        self.running == 0 && self.awaited == 0 && self.rest == 0
    }

    /// Hands out the first run of slices in `awaited` if `is_awaited`, and otherwise in `rest`. The chosen set must
    /// not be empty.
    fn take(&mut self, is_awaited: bool, max_bytes: u64) -> Part {
        let slices = if is_awaited { &mut self.awaited } else { &mut self.rest };
        // Bit n stands for slice n, so the lowest set bit is the first slice of the set.
        let first = slices.trailing_zeros();
        let max_slices = u32::try_from(max_bytes / Layout::SLICE_BYTES).unwrap_or(u32::MAX).max(1);
        let consecutive_slices = (*slices >> first).trailing_ones();
        let count = consecutive_slices.min(max_slices);
        let range = self.layout.range_of_slices(self.block, first..first + count);

        *slices &= !self.layout.slices_of(self.block, range);
        self.running += 1;
        Part { file: self.file, block: self.block, range, is_awaited }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_and_the_unchecked_bytes_of_a_peer_exclude_each_other() {
        let (mut parts, file, block) = (Parts::default(), FileId(0), BlockIndex(0));
        let layout = Layout::new(BlockSize::MAX.bytes(), BlockSize::MAX).unwrap();
        let read = |parts: &mut Parts| {
            parts.request((file, block, layout), ByteRange::new(0, 1), MIN_PART_BYTES, false);
            parts.has_awaited()
        };
        assert!(parts.begin_peer_block(file, block) && !read(&mut parts));
        parts.end_peer_block(file, block);
        assert!(read(&mut parts) && !parts.begin_peer_block(file, block));
    }

    #[test]
    fn a_failed_hedge_is_sent_again_a_few_times() {
        let layout = Layout::new(BlockSize::MAX.bytes(), BlockSize::MAX).unwrap();
        for (is_claimed, expected) in [(false, 1 + MAX_RETRIES), (true, 1)] {
            let (mut parts, mut tries) = (Parts::default(), 0);
            parts.request(
                (FileId(0), BlockIndex(0), layout),
                ByteRange::new(0, 1),
                MIN_PART_BYTES,
                is_claimed,
            );
            while let Some(part) = parts.next_awaited() {
                let is_retried = parts.retry(&part);
                parts.end(&part, is_retried);
                tries += 1;
            }
            assert_eq!(tries, expected);
        }
    }

    #[test]
    fn the_time_of_a_block_decides_on_parts_and_hedging() {
        let (small, large) = (BlockSize::MIN_AUTOMATIC, BlockSize::MAX);
        let (whole, parts, hedging) = (None, Some(false), Some(true));
        for (block, is_distant, is_presumed_distant, speed, expected) in [
            (small, false, true, Some(50e6), whole),
            (small, false, true, Some(40e6), parts),
            (small, false, true, Some(2.2e6), parts),
            (small, false, true, None, parts),
            (small, false, false, None, whole),
            (small, false, false, Some(2.2e6), whole),
            (small, false, false, Some(2e6), hedging),
            (small, true, false, Some(1e9), hedging),
            (large, false, false, Some(350e6), whole),
            (large, false, false, Some(320e6), hedging),
            (large, false, false, None, hedging),
        ] {
            let path = PathEstimate { is_distant, speed, is_presumed_distant, ..PathEstimate::default() };
            let may_hedge = PartPolicy::new(block, path).map(|policy| policy.may_hedge);
            assert_eq!(may_hedge, expected, "{block:?} {path:?}");
        }
    }
}
