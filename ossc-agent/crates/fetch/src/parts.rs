//! Splits blocks into parts, so that a reader's own bytes arrive first.
//!
//! A load normally fetches whole blocks. But a reader may need only a few bytes of a block. So a request can also fetch
//! just a run of adjacent slices, which is called a *part*.
//!
//! When a reader needs a missing block, the reader's slices go first, over several connections if there are many
//! slices. The rest of the block follows. If a longer request is already fetching the block, the reader's slices are
//! requested a second time. Such a duplicate request is a *hedge*. A budget limits the hedged bytes.
//!
//! Three kinds of blocks are also split, so that several connections share them:
//!
//! - The last blocks of a load or of an [awaited](crate::awaited) file, if they take long. All connections then work on
//!   them until the end.
//! - The rest of a block whose request was preempted.
//! - The first blocks of a load that resumes an interrupted load (see `FetchContext::is_resuming`).
//!
//! This module does no I/O. `queue` calls it under the queue's lock.

use std::time::Duration;

use super::scheduler::BlockScheduler;
use ossc_base::{BlockIndex, BlockSize, ByteRange, Extent, FileId, Layout};

/// A block is slow if one connection needs longer than this time to receive it.
const MAX_BLOCK_TIME: Duration = Duration::from_millis(50);
/// A block is very slow if one connection needs longer than this time to receive it. From a nearby store, small blocks
/// (up to 2 MiB, `BlockSize::MIN_AUTOMATIC`) are hedged only if they are very slow.
const MAX_SMALL_BLOCK_TIME: Duration = Duration::from_secs(1);
/// Smallest size of the parts into which a long read is divided.
const MIN_PART_BYTES: u64 = 512 << 10;
/// The size of the full budget for hedging, in bytes.
///
/// One read takes at most a quarter of the remaining budget, so that some budget is left for short reads.
const HEDGE_BURST: u64 = 16 << 20;
/// One byte of the budget for hedging is refilled for this many bytes that arrive. So in the long run, at most 1 % of
/// the bytes are hedged.
const HEDGE_RATIO: u64 = 100;

/// Maximum number of retries for all failed parts of one block together.
const MAX_RETRIES: u32 = 4;
/// Number of blocks that may fail in parts before preemption stops. The rest of a preempted block needs parts.
const MAX_FAILURES: u32 = 8;

/// How the request for a part has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartEnd {
    Arrived,
    /// The request has failed, and its slices are queued again.
    Retried,
    /// The request has failed, which cancels the other parts of its block.
    Failed,
}

/// The two sets of a split block's slices that have yet to be handed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Slices {
    /// The slices that readers wait for.
    Awaited,
    Rest,
}

/// Adjacent slices of a block, fetched with one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) file: FileId,
    pub(super) block: BlockIndex,
    pub(super) range: ByteRange,
    /// Whether a reader waits for this part.
    pub(super) is_awaited: bool,
    /// Whether the part is one of those into which a slow block is spread. Such a part lasts several latencies.
    pub(super) is_spread: bool,
}

impl Part {
    /// The part's whole block, as an extent of length one.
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
    /// The longest read that gets parts. A longer read waits for its whole blocks.
    pub(super) max_read_bytes: u64,
}

/// The measurements of the network path from which a [`PartPolicy`] is derived.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PathEstimate {
    /// Whether the store is known to answer each request late.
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

        // Hedging costs additional bytes, so allow it only if a reader would wait long for a whole block.
        let may_hedge = path.is_distant || is_very_slow || (is_slow && block > BlockSize::MIN_AUTOMATIC);
        // If the store is only presumed to be distant, missing blocks are split, but nothing is hedged.
        let has_parts = may_hedge || (is_slow && path.is_presumed_distant);
        // Make a part large enough that its transfer takes at least as long as the wait for its first byte.
        let part_bytes = MIN_PART_BYTES.max(bytes_in(path.latency).unwrap_or(0));
        // Reads of any length get parts. The caller lowers that limit for a resumed load.
        has_parts.then_some(Self { part_bytes, may_hedge, max_read_bytes: u64::MAX })
    }
}

/// Why a block is fetched in parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SplitReason {
    /// A reader waits for some of its slices.
    Reader,
    /// The block is one of the last blocks of the load or of an awaited file, or its request was preempted. The parts
    /// spread the block over several connections, and none of them exceeds `part_bytes`.
    Spread,
    /// The block is one of the first blocks of a resumed load. Each connection takes a part of its usual request size.
    Resume,
}

/// A block that is fetched in parts. Each `u128` is a set of slices, in which bit n stands for slice n.
#[derive(Debug)]
struct SplitBlock {
    file: FileId,
    block: BlockIndex,
    layout: Layout,
    /// Whether the parts must fetch the whole block, because the scheduler gives the block to no other request. If
    /// false, an ordinary request is fetching the block, and the parts are only hedges.
    is_claimed: bool,
    /// All slices that readers have asked for so far, including those in flight and those that have arrived.
    asked: u128,
    /// The slices in `asked` that are not handed out to a connection yet.
    awaited: u128,
    /// The slices that no reader has asked for, and that are not handed out yet.
    rest: u128,
    /// Maximum size of a part that a reader waits for.
    part_bytes: u64,
    reason: SplitReason,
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
    /// Blocks that peers are sending. These blocks get no parts, because a peer's bytes are written before they are
    /// verified and could overwrite the bytes of a part.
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

        // A new slice that is still in `rest` only moves ahead in the queue. Any other new slice is already in flight.
        // Requesting it again is a hedge, which uses up budget.
        let mut slices = layout.slices_of(block, range) & !split.asked;
        let hedged_bytes = u64::from((slices & !split.rest).count_ones()) * Layout::SLICE_BYTES;
        // Hedge only if the whole read fits into the budget, although just this block's slices are charged here. The
        // read may span several blocks, and its reader gains nothing if the budget runs out after some of them. If the
        // read does not fit, keep only the slices that need no hedge.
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
        self.split(extent, scheduler.layout(extent.file)?, part_bytes, SplitReason::Spread)
    }

    /// Splits one of the last blocks that readers wait for, like [`Self::split_last`]. Its parts get their sizes from
    /// [`Self::shorten`].
    pub(super) fn split_awaited(&mut self, extent: &Extent, layout: Layout) -> Option<Part> {
        self.split(extent, layout, layout.block_size().bytes(), SplitReason::Spread)
    }

    /// Splits a block of a resumed load, like [`Self::split_last`].
    ///
    /// `part_bytes` is the size of the returned part. Other connections take further parts of their own request sizes.
    pub(super) fn split_resumed(&mut self, extent: &Extent, layout: Layout, part_bytes: u64) -> Option<Part> {
        self.split(extent, layout, part_bytes, SplitReason::Resume)
    }

    /// Splits the block of `extent`, and returns the first part.
    ///
    /// Returns `None` if the extent has several blocks, if the block is already split, or if any block has failed in
    /// parts before.
    fn split(
        &mut self,
        extent: &Extent,
        layout: Layout,
        part_bytes: u64,
        reason: SplitReason,
    ) -> Option<Part> {
        let file = extent.file;
        let block = BlockIndex(extent.blocks.start);
        if extent.blocks.len() != 1 || self.failures > 0 || self.position(file, block).is_some() {
            return None;
        }

        let mut split = SplitBlock::new((file, block, layout), part_bytes);
        split.reason = reason;
        split.claim();

        let part = split.take(Slices::Rest, part_bytes);
        self.blocks.push(split);
        Some(part)
    }

    /// Whether a request may be preempted, so that [`Self::split_rest`] fetches the rest of its block.
    pub(super) fn may_split_rest(&self) -> bool {
        self.failures < MAX_FAILURES
    }

    /// Queues the rest of a block whose request was preempted at offset `from`, in parts of `part_bytes`.
    ///
    /// Returns false if no part is left that could complete the block.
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
        // The slices before `from` have already arrived, so keep only the later slices.
        split.rest &= split.layout.slices_of(split.block, ByteRange::new(from, split.layout.size()));
        split.reason = SplitReason::Spread;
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
        Some(split.take(Slices::Awaited, split.part_bytes))
    }

    /// Whether the rest of a block for which `is_wanted` holds is not handed out.
    pub(super) fn has_rest(&self, is_wanted: impl Fn(FileId, BlockIndex) -> bool) -> bool {
        self.blocks.iter().any(|split| split.rest != 0 && is_wanted(split.file, split.block))
    }

    /// Hands out the next part of the rest of a block, of about `request_bytes` bytes.
    ///
    /// A block that is only spread over the connections is skipped unless `is_due` holds for it.
    pub(super) fn next_rest(
        &mut self,
        request_bytes: u64,
        is_due: impl Fn(FileId, BlockIndex) -> bool,
    ) -> Option<Part> {
        let may_go =
            |split: &SplitBlock| split.reason != SplitReason::Spread || is_due(split.file, split.block);
        let split = self.blocks.iter_mut().find(|split| split.rest != 0 && may_go(split))?;
        let bytes = match split.reason {
            SplitReason::Reader => request_bytes.max(2 * split.part_bytes),
            SplitReason::Spread => split.part_bytes,
            SplitReason::Resume => request_bytes,
        };
        Some(split.take(Slices::Rest, bytes))
    }

    /// Hands out the next part of a block that [`Self::split_resumed`] has split. Within a block, the slices that
    /// readers wait for go first.
    pub(super) fn next_resumed(&mut self, request_bytes: u64) -> Option<Part> {
        let mut resumed = self.blocks.iter_mut().filter(|split| split.reason == SplitReason::Resume);
        let split = resumed.find(|split| split.awaited != 0 || split.rest != 0)?;
        let slices = if split.awaited == 0 { Slices::Rest } else { Slices::Awaited };
        Some(split.take(slices, request_bytes))
    }

    /// Cuts a part that was just handed out to `bytes`, which are whole slices, and queues its other slices again.
    pub(super) fn shorten(&mut self, part: &mut Part, bytes: u64) {
        let Some(split) = self.position(part.file, part.block).and_then(|at| self.blocks.get_mut(at)) else {
            return;
        };

        let end = part.range.end().min(part.range.start() + bytes);
        split.rest |= split.layout.slices_of(part.block, ByteRange::new(end, part.range.end()));
        part.range = ByteRange::new(part.range.start(), end);
    }

    /// Queues a failed part again. Must be called before [`Self::end`] for that part. Returns false if the part may
    /// not be retried, for example because its block has no retries left.
    pub(super) fn retry(&mut self, part: &Part) -> bool {
        let Some(at) = self.position(part.file, part.block) else { return false };
        let Some(split) = self.blocks.get_mut(at) else { return false };
        if split.retries >= MAX_RETRIES {
            return false;
        }

        let slices = match (split.reason, split.is_claimed) {
            (SplitReason::Spread | SplitReason::Resume, _) => &mut split.rest,
            // The part is a hedge. Without a retry, its reader would have to wait for the whole block.
            (SplitReason::Reader, false) => &mut split.awaited,
            // The block was split for a reader. The part is not retried, because `end` lets the caller queue the
            // whole block again.
            (SplitReason::Reader, true) => return false,
        };

        *slices |= split.layout.slices_of(part.block, part.range);
        split.retries += 1;
        true
    }

    /// Records the end of a part. After a failure, no more parts of its block are handed out.
    ///
    /// Returns true if the caller must queue the block again. That is the case if only parts were fetching the block,
    /// and its last part has ended without completing it.
    pub(super) fn end(&mut self, part: &Part, end: PartEnd) -> bool {
        let Some(at) = self.position(part.file, part.block) else { return false };
        let Some(split) = self.blocks.get_mut(at) else { return false };

        split.running = split.running.saturating_sub(1);
        if end == PartEnd::Failed {
            split.awaited = 0;
            split.rest = 0;
        }

        if !split.is_idle() {
            return false;
        }

        // A complete block would no longer be in `self.blocks`, because `block_ready` removes it. So this block is
        // incomplete. If the block was claimed, no ordinary request is fetching it either.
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
            reason: SplitReason::Reader,
            running: 0,
            retries: 0,
        }
    }

    /// Makes the parts responsible for all slices of the block.
    fn claim(&mut self) {
        self.is_claimed = true;
        self.rest = self.layout.slices_of(self.block, self.layout.range_of(self.block)) & !self.asked;
    }

    /// Whether the block has no part that is queued or in flight.
    fn is_idle(&self) -> bool {
        self.running == 0 && self.awaited == 0 && self.rest == 0
    }

    /// Hands out the first run of slices of a set, which must not be empty.
    fn take(&mut self, set: Slices, max_bytes: u64) -> Part {
        let is_awaited = set == Slices::Awaited;
        let slices = if is_awaited { &mut self.awaited } else { &mut self.rest };
        // Bit n stands for slice n, so the lowest set bit is the first slice of the set.
        let first = slices.trailing_zeros();
        let max_slices = u32::try_from(max_bytes / Layout::SLICE_BYTES).unwrap_or(u32::MAX).max(1);
        let consecutive_slices = (*slices >> first).trailing_ones();
        let count = consecutive_slices.min(max_slices);
        let range = self.layout.range_of_slices(self.block, first..first + count);

        *slices &= !self.layout.slices_of(self.block, range);
        self.running += 1;
        Part {
            file: self.file,
            block: self.block,
            range,
            is_awaited,
            is_spread: !is_awaited && self.reason == SplitReason::Spread,
        }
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
                parts.end(&part, if is_retried { PartEnd::Retried } else { PartEnd::Failed });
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
