//! Predicts from the current accesses which byte ranges a model's readers need next.
//!
//! The downloading process reports each access to this module, and fetches the predicted ranges before other data.
//! This module does no I/O.
//!
//! The download normally follows the [plan](crate::Plan). The plan is enough only if the readers repeat it exactly.
//! Readahead handles the other cases: a reader that begins in the middle of the plan, several readers at once, and a
//! reader that leaves the plan.
//!
//! Each reader is tracked as a [`ReadStream`]. Once a stream has predicted a few accesses, it is *confirmed*.
//!
//! A [block](ossc_base::Layout) usually has 2 to 16 MiB. Only the first access to a block is considered, so many small
//! reads cause no more work than one large read.
//!
//! A wrong prediction costs little. At most one window is fetched too early, and those bytes would have been downloaded
//! later anyway.

mod stream;

use self::stream::{FirstTouch, ReadPattern, ReadStream};
use super::Plan;
use super::merge::Block;
use ossc_base::{ByteRange, FileId, Layout};
use ossc_telemetry::metrics::PrefetchMetrics;

/// Maximum number of streams: 3 for each of 16 threads.
///
/// Programs read a model with up to 16 threads, and an unpredicted access starts up to three streams. Further streams
/// would come from random reads, which cannot be predicted anyway.
const MAX_STREAMS: usize = 48;
/// The value in `plan_positions` for a block that is not in the plan.
const NOT_PLANNED: usize = usize::MAX;

/// Predicts the accesses of all readers of a load.
#[derive(Debug)]
pub struct Readahead {
    layouts: Vec<Layout>,
    /// The blocks of the plan, in order.
    planned_blocks: Vec<Block>,
    /// Position in the plan of each block of each file.
    plan_positions: Vec<Vec<usize>>,
    /// Whether each block of each file was accessed.
    touched: Vec<Vec<bool>>,
    /// For each file, the offset of the last access that no stream predicted. At the next unpredicted access in the
    /// file, the difference between the two offsets becomes the stride of a new stream.
    last_unpredicted_start: Vec<Option<u64>>,
    /// The streams, from the least recently to the most recently used.
    streams: Vec<ReadStream>,
    prefetch_metrics: PrefetchMetrics,
}

impl Readahead {
    /// Creates the readahead for files with these layouts, whose readers are expected to follow `plan`.
    #[must_use]
    pub fn new(layouts: Vec<Layout>, plan: &Plan) -> Self {
        let mut readahead = Self {
            touched: layouts.iter().map(|layout| vec![false; layout.block_count() as usize]).collect(),
            last_unpredicted_start: vec![None; layouts.len()],
            streams: Vec::new(),
            prefetch_metrics: PrefetchMetrics::default(),
            layouts,
            planned_blocks: Vec::new(),
            plan_positions: Vec::new(),
        };
        readahead.set_plan(plan);
        readahead
    }

    /// Replaces the plan that readers are expected to follow.
    pub fn set_plan(&mut self, plan: &Plan) {
        self.streams.clear();
        self.planned_blocks.clear();
        self.plan_positions =
            self.layouts.iter().map(|layout| vec![NOT_PLANNED; layout.block_count() as usize]).collect();

        for &(file, range) in plan {
            let Some(layout) = self.layouts.get(file.index()) else { continue };
            let Some(positions) = self.plan_positions.get_mut(file.index()) else { continue };

            for block in layout.blocks_of(range) {
                // A block that is planned twice keeps its first position.
                if let Some(position) = positions.get_mut(block as usize)
                    && *position == NOT_PLANNED
                {
                    *position = self.planned_blocks.len();
                    self.planned_blocks.push((file, block));
                }
            }
        }
    }

    /// Returns the counters of hits and misses. The first access to a block is a hit if its bytes are downloaded
    /// already.
    #[must_use]
    pub fn prefetch_metrics(&self) -> PrefetchMetrics {
        self.prefetch_metrics.clone()
    }

    /// Handles an access to `range`, and returns the ranges to fetch ahead of all readers.
    ///
    /// The returned ranges replace the ranges of the previous call. `None` means that the previous ranges are still
    /// valid. `is_ready` returns whether a range is already downloaded.
    pub fn on_access(
        &mut self,
        file: FileId,
        range: ByteRange,
        is_ready: impl Fn(FileId, ByteRange) -> bool,
    ) -> Option<Plan> {
        let touch = self.mark_touched(file, range)?;

        let is_hit = is_ready(file, range);
        if is_hit {
            self.prefetch_metrics.hits.inc();
        } else {
            self.prefetch_metrics.misses.inc();
        }

        let matching = self.take_matching(&touch);
        self.start_streams(&touch, matching.as_ref());

        let mut stream = matching?;
        stream.advance(&touch);
        let window = stream.window(&self.layouts, &self.planned_blocks);
        let reader_had_to_wait = !is_hit;
        // Adjust how far the stream reads ahead. New ranges are due only if the stream was just confirmed, or if its
        // window has moved or grown enough.
        let is_due = stream.adapt(reader_had_to_wait, range.len(), &window, &is_ready);
        // Put the stream back at the end of the list, as the most recently used.
        self.streams.push(stream);

        is_due.then(|| self.interleaved_windows(is_ready))
    }

    /// Marks the blocks of `range` as accessed, and describes the new blocks. Returns `None` if all blocks were
    /// accessed before.
    fn mark_touched(&mut self, file: FileId, range: ByteRange) -> Option<FirstTouch> {
        let layout = self.layouts.get(file.index())?;
        let range = range.clip(layout.size());
        let blocks = layout.blocks_of(range);
        let touched = self.touched.get_mut(file.index())?;

        let is_new = |block: &u32| touched.get(*block as usize) == Some(&false);
        let first = blocks.clone().find(is_new)?;
        let last = blocks.rev().find(is_new)?;
        let indices = first as usize..=last as usize;
        touched.get_mut(indices.clone())?.fill(true);

        let positions = self.plan_positions.get(file.index())?.get(indices)?;
        let planned = positions.iter().copied().filter(|position| *position != NOT_PLANNED);
        let lowest = planned.clone().min();
        let highest = planned.max();
        // `None` if none of the blocks is in the plan.
        let plan_positions = lowest.zip(highest);

        Some(FirstTouch { file, range, blocks: first..last + 1, plan_positions })
    }

    /// Removes and returns the stream that predicted this access.
    ///
    /// If several streams predicted the access, a stream that follows the plan is preferred, and otherwise the most
    /// recently used stream. Any other sequential or strided stream that predicted the access describes the same
    /// reader, and is dropped as a duplicate.
    fn take_matching(&mut self, touch: &FirstTouch) -> Option<ReadStream> {
        let expects = |stream: &ReadStream| stream.expects(touch);
        let along_plan = self.streams.iter().rposition(|stream| stream.is_along_plan() && expects(stream));
        let index = along_plan.or_else(|| self.streams.iter().rposition(expects))?;

        let stream = self.streams.remove(index);
        self.streams.retain(|other| other.is_along_plan() || !expects(other));
        Some(stream)
    }

    /// Starts a stream for each pattern that could begin with this access.
    ///
    /// `matching` is the stream that predicted the access, if any. Without one, a strided and a sequential stream are
    /// started. A stream along the plan is started too, unless `matching` already follows the plan.
    ///
    /// The caller has taken `matching` out of the list and puts it back later, so one place in the list stays free.
    fn start_streams(&mut self, touch: &FirstTouch, matching: Option<&ReadStream>) {
        if matching.is_none() {
            let last_unpredicted_start = self.last_unpredicted_start.get_mut(touch.file.index());
            // `replace` stores this access's offset, and returns the offset that was stored before.
            let previous_start = last_unpredicted_start.and_then(|start| start.replace(touch.range.start()));
            if let Some(pattern) = ReadPattern::strided(touch, previous_start) {
                self.streams.push(ReadStream::new(pattern));
            }
            self.streams.push(ReadStream::new(ReadPattern::sequential(touch)));
        }

        let follows_plan = matching.is_some_and(ReadStream::is_along_plan);
        if !follows_plan && let Some(pattern) = ReadPattern::along_plan(touch) {
            self.streams.push(ReadStream::new(pattern));
        }

        // Evict the least recently used stream that is not confirmed. If all streams are confirmed, evict the least
        // recently used stream of all.
        while self.streams.len() >= MAX_STREAMS {
            let unconfirmed = self.streams.iter().position(|stream| !stream.is_confirmed());
            self.streams.remove(unconfirmed.unwrap_or(0));
        }
    }

    /// Merges the windows of all confirmed streams, by taking one range from each window in turn.
    ///
    /// The most recently used stream comes first. Ranges that are downloaded already are left out.
    fn interleaved_windows(&self, is_ready: impl Fn(FileId, ByteRange) -> bool) -> Plan {
        let confirmed = self.streams.iter().rev().filter(|stream| stream.is_confirmed());
        let mut windows: Vec<_> =
            confirmed.map(|stream| stream.window(&self.layouts, &self.planned_blocks).into_iter()).collect();

        // `find` advances a window to its next missing range. A window without such a range is dropped.
        let mut plan = Plan::new();
        while !windows.is_empty() {
            windows.retain_mut(|window| {
                let next_missing = window.find(|(file, range)| !is_ready(*file, *range));
                let Some(missing) = next_missing else { return false };
                plan.push(missing);
                true
            });
        }
        plan
    }
}

#[cfg(test)]
mod tests;
