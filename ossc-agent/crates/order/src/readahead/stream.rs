//! Predicts the next accesses of one reader, and how far ahead to fetch.
//!
//! A reader is held whenever it reaches a missing block. To avoid that, ossc guesses how the reader will continue, and
//! downloads those blocks first.
//!
//! Each guess is a *stream*. The reader may follow the [plan](crate::Plan), read a file sequentially, or advance by a
//! constant stride. The stream's *window* is the ranges that it predicts next, and the window's size is the readahead
//! *distance*. The window is passed to the fetcher.
//!
//! [`super::Readahead`] calls this module for each *touch*, an access that reaches a block for the first time. This
//! module does no I/O.

use std::ops::Range;

use super::super::Plan;
use super::super::merge::{self, Block};
use ossc_base::{ByteRange, FileId, Layout};

/// Number of correct predictions after which a stream is confirmed. Only the window of a confirmed stream is fetched.
/// The first read creates the stream, and the next two reads must be predicted, so the third read confirms it.
const MIN_HITS: u32 = 2;
/// Initial readahead distance in bytes. It is also the cost of a wrong prediction, which fetches this many bytes before
/// they are needed.
const MIN_DISTANCE: u64 = 32 << 20;
/// Maximum readahead distance in bytes. Even a link of 100 Gbit/s needs 40 ms to transfer this much. A window of this
/// size does not delay blocked readers, because their requests take precedence over it.
const MAX_DISTANCE: u64 = 512 << 20;
/// Maximum size in bytes of one range in a window. The windows of several readers are interleaved range by range, and
/// small ranges give each reader a fair turn.
const CHUNK: u64 = 16 << 20;
/// How many positions in the plan an access may be away from the expected block, and still count as predicted. The
/// tolerance is needed because a program that reads with several threads accesses the blocks slightly out of order.
const MAX_REORDERING: usize = 8;

/// Access pattern of a stream, with the predicted next access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPattern {
    /// Follows the plan. `next` is the position in the plan of the expected block.
    Planned { next: usize },
    /// Reads the file sequentially. `next` is the expected block.
    Sequential { file: FileId, next: u32 },
    /// Reads ranges of equal length, whose starts differ by `stride` bytes (negative if backwards).
    Strided { file: FileId, last: ByteRange, stride: i64 },
}

impl ReadPattern {
    /// The pattern that follows the plan, if the plan contains the accessed blocks.
    pub(super) fn along_plan(touch: &FirstTouch) -> Option<Self> {
        touch.plan_positions.map(|(_, last)| Self::Planned { next: last + 1 })
    }

    /// The sequential pattern that starts after this access.
    pub(super) fn sequential(touch: &FirstTouch) -> Self {
        Self::Sequential { file: touch.file, next: touch.blocks.end }
    }

    /// The pattern whose stride is the distance from the earlier access at offset `last_start` to this access.
    pub(super) fn strided(touch: &FirstTouch, last_start: Option<u64>) -> Option<Self> {
        let stride = touch.range.start().checked_signed_diff(last_start?)?;
        if stride == 0 {
            return None;
        }
        Some(Self::Strided { file: touch.file, last: touch.range, stride })
    }

    /// The range that starts `steps` strides after `last`; `None` on overflow.
    fn at_stride(last: ByteRange, stride: i64, steps: i64) -> Option<ByteRange> {
        let start = last.start().checked_add_signed(stride.checked_mul(steps)?)?;
        Some(ByteRange::new(start, start.checked_add(last.len())?))
    }
}

/// The predicted accesses of one reader, and its readahead window.
#[derive(Debug)]
pub(super) struct ReadStream {
    pattern: ReadPattern,
    /// Number of accesses that the stream predicted correctly.
    hits: u32,
    /// Readahead distance in bytes.
    distance: u64,
    /// Number of bytes at the start of the window that were already downloaded, as of the reader's previous access. If
    /// this number shrinks, the reader is faster than the download.
    ready_ahead: u64,
    /// Bytes read since the window was last passed to the fetcher.
    consumed: u64,
}

impl ReadStream {
    pub(super) fn new(pattern: ReadPattern) -> Self {
        Self { pattern, hits: 0, distance: MIN_DISTANCE, ready_ahead: 0, consumed: 0 }
    }

    pub(super) fn is_along_plan(&self) -> bool {
        matches!(self.pattern, ReadPattern::Planned { .. })
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.hits >= MIN_HITS
    }

    /// Whether the stream predicted this access.
    pub(super) fn expects(&self, touch: &FirstTouch) -> bool {
        match self.pattern {
            ReadPattern::Planned { next } => {
                touch.plan_positions.is_some_and(|(first, _)| first.abs_diff(next) <= MAX_REORDERING)
            }
            ReadPattern::Sequential { file, next } => touch.file == file && touch.blocks.start == next,
            ReadPattern::Strided { file, last, stride } => {
                let expected = ReadPattern::at_stride(last, stride, 1);
                touch.file == file && expected.is_some_and(|range| range.start() == touch.range.start())
            }
        }
    }

    /// Advances past an access that was predicted correctly.
    pub(super) fn advance(&mut self, touch: &FirstTouch) {
        self.hits += 1;
        match &mut self.pattern {
            ReadPattern::Planned { next } => {
                if let Some((_, last)) = touch.plan_positions {
                    // A slightly late access (see `MAX_REORDERING`) must not move the stream backwards.
                    *next = (*next).max(last + 1);
                }
            }
            ReadPattern::Sequential { next, .. } => *next = touch.blocks.end,
            ReadPattern::Strided { last, .. } => *last = touch.range,
        }
    }

    /// Returns the next `distance` bytes that the reader is predicted to need.
    ///
    /// `layouts` says how each file is divided into blocks, and `planned_blocks` is the plan.
    pub(super) fn window(&self, layouts: &[Layout], planned_blocks: &[Block]) -> Plan {
        let mut budget = WindowBudget { layouts, bytes_left: self.distance };
        let block_ranges: Vec<_> = match self.pattern {
            ReadPattern::Planned { next } => planned_blocks
                .iter()
                .skip(next)
                .map_while(|&(file, block)| budget.take_block(file, block))
                .collect(),
            ReadPattern::Sequential { file, next } => {
                (next..u32::MAX).map_while(|block| budget.take_block(file, block)).collect()
            }
            ReadPattern::Strided { file, last, stride } => {
                let ranges = (1..).map_while(|steps| ReadPattern::at_stride(last, stride, steps));
                ranges.map_while(|range| budget.take_range(file, range)).collect()
            }
        };

        // Flatten the ranges into single blocks, join adjacent blocks into byte ranges, and cut those ranges into
        // chunks.
        let blocks =
            block_ranges.into_iter().flat_map(|(file, blocks)| blocks.map(move |block| (file, block)));
        merge::coalesce(layouts, blocks).into_iter().flat_map(|(file, range)| chunks(file, range)).collect()
    }

    /// Adapts the distance after the reader accessed `bytes`, and returns whether to pass the window to the fetcher.
    ///
    /// The window must be passed on when the stream becomes confirmed, when the distance grows, and when the reader has
    /// consumed a quarter of the distance since the window was last passed on.
    ///
    /// `had_to_wait` is whether this access blocked the reader. `is_ready` tells whether a range is already downloaded.
    pub(super) fn adapt(
        &mut self,
        had_to_wait: bool,
        bytes: u64,
        window: &Plan,
        is_ready: impl Fn(FileId, ByteRange) -> bool,
    ) -> bool {
        if !self.is_confirmed() {
            return false;
        }

        let ready = window.iter().take_while(|(file, range)| is_ready(*file, *range));
        let ready_ahead = ready.map(|(_, range)| range.len()).sum();
        // The downloaded bytes in front of the reader have shrunk, and cover less than half of the window.
        let is_catching_up = ready_ahead < self.ready_ahead && ready_ahead < self.distance / 2;
        self.ready_ahead = ready_ahead;
        self.consumed = self.consumed.saturating_add(bytes);

        // Double the distance if the reader had to wait, or is catching up with the fetched data. A newly confirmed
        // stream is exempt, because nothing has been fetched for it yet.
        let is_newly_confirmed = self.hits == MIN_HITS;
        let is_too_short = had_to_wait || is_catching_up;
        let should_grow = !is_newly_confirmed && is_too_short && self.distance < MAX_DISTANCE;
        if should_grow {
            self.distance = (2 * self.distance).min(MAX_DISTANCE);
        }

        let is_due = is_newly_confirmed || should_grow || self.consumed >= self.distance / 4;
        if is_due {
            self.consumed = 0;
        }
        is_due
    }
}

/// The room that is left in a readahead window. A block counts with its whole size, because blocks are fetched whole.
struct WindowBudget<'a> {
    layouts: &'a [Layout],
    bytes_left: u64,
}

impl WindowBudget<'_> {
    /// Adds the blocks of `range` to the window, and returns them. Returns `None` if the window is already full, or if
    /// the range is past the end of the file.
    fn take_range(&mut self, file: FileId, range: ByteRange) -> Option<(FileId, Range<u32>)> {
        let layout = self.layouts.get(file.index())?;
        let blocks = layout.blocks_of(range);
        let bytes = layout.range_of_blocks(blocks.clone()).len();
        if self.bytes_left == 0 || bytes == 0 {
            return None;
        }

        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        Some((file, blocks))
    }

    /// Like [`Self::take_range`], for a single block.
    fn take_block(&mut self, file: FileId, block: u32) -> Option<(FileId, Range<u32>)> {
        let range = self.layouts.get(file.index())?.range_of_blocks(block..block + 1);
        self.take_range(file, range)
    }
}

/// Splits a range into pieces of at most [`CHUNK`] bytes.
fn chunks(file: FileId, range: ByteRange) -> impl Iterator<Item = (FileId, ByteRange)> {
    (0..range.len().div_ceil(CHUNK))
        .map(move |nth| (file, ByteRange::at(range.start() + nth * CHUNK, CHUNK).clip(range.end())))
}

/// An access of a reader that includes blocks which were not accessed before.
#[derive(Debug, Clone)]
pub(super) struct FirstTouch {
    pub(super) file: FileId,
    /// The range that the reader accessed.
    pub(super) range: ByteRange,
    /// The blocks of that range, trimmed at both ends so that the first and the last block are new. Blocks between them
    /// may have been accessed before.
    pub(super) blocks: Range<u32>,
    /// The lowest and the highest position of these blocks in the plan.
    pub(super) plan_positions: Option<(usize, usize)>,
}
