//! Tracks the blocks of one file: missing, being fetched, or fetched from which source.
//!
//! A file is downloaded in blocks, over many connections. The scheduler *hands out* each missing block to one
//! connection. The block is then *in flight*. If the request fails or ends early, the connection *gives back* the
//! block, which is missing again. Missing blocks and blocks in flight are *pending*.
//!
//! Readers may use the file meanwhile, and demand the blocks that they wait for. This module tells two kinds of readers
//! apart:
//! - A reader of a *single range* needs only a part of the file, such as a header or a tensor.
//! - Other readers need the whole file. They map it, or they read it sequentially from its start, as a *stream*.
//!
//! After a failure, the file *backs off*: it hands out no blocks for a while. The pause is long for blocks that no
//! reader waits for. For demands it is short, just long enough to let connections serve other files.
//!
//! This module does no I/O and reads no clock. It does not decide whether a block is readable, which only `ModelFiles`
//! knows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::progress::{BlockState, FileState};
use ossc_base::{BlockIndex, ByteRange, Layout, Priority};

/// The longest demand that counts as a single range, in bytes. A longer demand counts as a demand for the whole file.
///
/// Model loaders usually read 4 KiB to 16 MiB at a time, and sometimes a whole tensor (hundreds of MiB). When they map
/// a file, they map all of it.
pub(crate) const SINGLE_RANGE: u64 = 32 << 20;
/// Largest size that is assumed for a file's header. A reader that has read more than this from the start of a file,
/// without a gap, is assumed to read the whole file.
const MAX_HEADER: u64 = 12 << 20;
/// Size within which the header of a safetensors file ends. A program that reads on probably reads the whole file.
const USUAL_HEADER: u64 = 256 << 10;
/// Largest read that never counts as part of a stream. Programs that read a whole file read 32 KiB or more at a time.
const SHORT_READ: u64 = 16 << 10;
/// Time within which requests for whole files count as simultaneous. The threads of a model loader start in any
/// order, but the loader uses the files in the order of their names. The order of requests within this time is
/// therefore ignored.
const SAME_MOMENT: Duration = Duration::from_millis(200);
/// The largest useful number of *writers*: tasks that write to this file, or wait for their turn to write.
///
/// The data arrives in bursts, so it takes several writers to keep the file busy.
pub(super) const MAX_WRITERS: u32 = 8;
/// The smallest step by which `adapt_window` shrinks the window, in blocks.
const WINDOW_DECREASE: f64 = 0.25;

impl BlockState {
    /// Whether the block is yet to arrive. Otherwise it is ready, unless `ModelFiles` has invalidated it since.
    fn is_pending(self) -> bool {
        matches!(self, Self::Missing | Self::Fetching)
    }
}

#[derive(Debug)]
pub(crate) struct FileBlocks {
    layout: Layout,
    states: Vec<BlockState>,
    /// Blocks in state `Missing`.
    missing: u32,
    /// Blocks in state `Missing` or `Fetching`.
    pending: u32,
    /// Largest useful number of blocks in flight. Only one thread writes to a file at a time, so more blocks would
    /// arrive faster than they can be written.
    ///
    /// The window shrinks when many writers wait for the file, and grows when few do. TCP Vegas adapts its window to
    /// the queue of a link in the same way. The number of waiting writers cannot serve as the limit itself, because
    /// that number reacts too late to a change in the number of requests.
    window: f64,
    /// Index of the first block that may be missing.
    first_missing: u32,
    /// End of the backoff after a failure. Before that, blocks are handed out for demands only.
    retry_at: Option<Instant>,
    /// End of the backoff for demands.
    demand_retry_at: Option<Instant>,
    /// Blocks whose failure was reported to their readers, and that have not arrived since.
    failed_blocks: BTreeSet<u32>,
    /// Blocks whose requests fail and are retried, with the time of the first failure.
    failing_since: BTreeMap<u32, Instant>,
    /// How far readers have read sequentially from the start of the file, as the index of the next block.
    read_up_to: u32,
    /// When the sequential reading from the start of the file began.
    read_since: Option<Instant>,
    /// When a reader first asked for the whole file.
    asked_at: Option<Instant>,
    /// Whether one request covers all pending blocks, because the server does not support ranges.
    has_request_for_rest: bool,
    /// Whether blocks may be fetched ahead of the readers' demands.
    has_readahead: bool,
    /// Blocks are handed out only while this is `Loading`. It is never `Complete`, because only `ModelFiles` knows
    /// whether a file is complete.
    state: FileState,
}

impl FileBlocks {
    pub(super) fn new(layout: Layout, is_ready: impl Fn(BlockIndex) -> bool) -> Self {
        let mut file = Self {
            layout,
            // All blocks start as ready. `add_missing` below corrects the blocks that are not.
            states: vec![BlockState::AtStart; layout.block_count() as usize],
            missing: 0,
            pending: 0,
            window: f64::INFINITY,
            first_missing: layout.block_count(),
            retry_at: None,
            demand_retry_at: None,
            failed_blocks: BTreeSet::new(),
            failing_since: BTreeMap::new(),
            read_up_to: 0,
            read_since: None,
            asked_at: None,
            has_request_for_rest: false,
            has_readahead: true,
            state: FileState::Loading,
        };
        file.add_missing(is_ready);
        file
    }

    /// Schedules the blocks that are not ready. Returns the number of blocks that were not scheduled before.
    pub(crate) fn add_missing(&mut self, is_ready: impl Fn(BlockIndex) -> bool) -> u32 {
        let before = self.pending;
        for block in (0..self.layout.block_count()).map(BlockIndex) {
            if !self.block_state(block).is_pending() && !is_ready(block) {
                self.set_missing(block);
                self.pending += 1;
            }
        }
        self.pending - before
    }

    /// Stops treating the file's readers as streams, so that no blocks are fetched ahead of them. This is needed if
    /// fetched blocks stay in memory until the reader consumes them.
    pub(crate) fn forbid_readahead(&mut self) {
        self.has_readahead = false;
    }

    /// The state of a block. A block past the end of the file needs no fetch.
    pub(crate) fn block_state(&self, block: BlockIndex) -> BlockState {
        self.states.get(block.0 as usize).copied().unwrap_or(BlockState::AtStart)
    }

    pub(crate) fn layout(&self) -> Layout {
        self.layout
    }

    pub(super) fn state(&self) -> &FileState {
        &self.state
    }

    /// Changes the state, unless the file has failed, which is permanent.
    pub(super) fn set_state(&mut self, state: FileState) {
        if !matches!(self.state, FileState::Failed(_)) {
            self.state = state;
        }
        if matches!(self.state, FileState::Failed(_)) {
            self.failing_since.clear();
        }
        // An evicted file has lost its data to free memory, so forget how it was read.
        if matches!(self.state, FileState::Evicted) {
            self.read_up_to = 0;
            self.read_since = None;
            self.asked_at = None;
        }
    }

    /// Number of blocks that can be handed out.
    pub(super) fn missing(&self) -> u32 {
        if self.is_paused() { 0 } else { self.missing }
    }

    /// Whether more blocks are in flight than `window` allows. A further request would then not fill the file any
    /// faster.
    pub(super) fn is_saturated(&self) -> bool {
        f64::from(self.pending - self.missing) > self.window
    }

    /// Adapts the window when a block in flight has ended. `writers` is the number of other writers of the file.
    pub(super) fn adapt_window(&mut self, writers: u32) {
        let in_flight = f64::from(self.pending - self.missing);
        let max_writers = f64::from(MAX_WRITERS);

        let window = match writers {
            // The file could take more writes, so allow one more block in flight.
            0 | 1 => self.window + 1.0,
            2..=MAX_WRITERS => self.window,
            _ => {
                // Divide the surplus writers by the blocks in flight. With 12 writers (4 too many) and 16 blocks in
                // flight, each block that ends shrinks the window by 0.25. Once all 16 have ended, the window has
                // shrunk by 4.
                let decrease = WINDOW_DECREASE.max((f64::from(writers) - max_writers) / in_flight);
                self.window.min(in_flight) - decrease
            }
        };

        // Keep the window close to the number of blocks in flight. A much larger window is untested, so it may be too
        // large (as for TCP in RFC 7661). It would also give this file all connections at once when a reader next waits
        // for it.
        self.window = window.clamp(max_writers, in_flight * 2.0 + max_writers);
    }

    fn is_paused(&self) -> bool {
        !matches!(self.state, FileState::Loading)
    }

    /// Ends of the backoffs that are not over yet.
    pub(super) fn retries_after(&self, now: Instant) -> impl Iterator<Item = Instant> + use<> {
        [self.retry_at, self.demand_retry_at].into_iter().flatten().filter(move |at| *at > now)
    }

    pub(super) fn is_backing_off(&self, now: Instant, priority: Priority) -> bool {
        let until = if priority == Priority::Demand { self.demand_retry_at } else { self.retry_at };
        until.is_some_and(|until| now < until)
    }

    pub(super) fn end_backoff(&mut self) {
        self.retry_at = None;
        self.demand_retry_at = None;
    }

    pub(super) fn is_in_flight(&self, block: BlockIndex) -> bool {
        self.block_state(block) == BlockState::Fetching
    }

    /// How many of these blocks are missing or in flight. While the file is suspended, for example during an
    /// eviction, all blocks count, because the file may lose them.
    pub(super) fn pending(&self, blocks: Range<u32>) -> u32 {
        let states = self.states.get(blocks.start as usize..blocks.end as usize).unwrap_or_default();
        let is_suspended = matches!(self.state, FileState::Suspended);
        count(states.iter().filter(|state| is_suspended || state.is_pending()).count())
    }

    /// No block before this one can be handed out.
    pub(super) fn first_missing(&self) -> u32 {
        self.first_missing
    }

    /// Blocks of a range that can be handed out.
    pub(crate) fn missing_in(&self, within: Range<u32>) -> impl Iterator<Item = BlockIndex> + use<'_> {
        let end = if self.is_paused() { 0 } else { within.end.min(self.layout.block_count()) };
        let start = within.start.max(self.first_missing);
        let states = self.states.get(start as usize..end as usize).unwrap_or_default();

        let missing = (start..).zip(states).filter(|(_, state)| **state == BlockState::Missing);
        missing.map(|(block, _)| BlockIndex(block))
    }

    /// Blocks that were handed out and are not ready yet.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = BlockIndex> + use<'_> {
        (0..self.layout.block_count()).map(BlockIndex).filter(|block| self.is_in_flight(*block))
    }

    /// Hands out the first run of missing blocks in a range, at most `max` of them.
    pub(crate) fn claim(&mut self, within: Range<u32>, max: u32) -> Option<Range<u32>> {
        if self.is_paused() {
            return None;
        }

        let end = within.end.min(self.layout.block_count());
        let states = self.states.get_mut(within.start as usize..end as usize)?;
        let run_start = states.iter().position(|state| *state == BlockState::Missing)?;
        let run_len = states[run_start..]
            .iter()
            .take(max as usize)
            .take_while(|state| **state == BlockState::Missing)
            .count();

        states[run_start..run_start + run_len].fill(BlockState::Fetching);
        self.missing -= count(run_len);

        let block_count = self.layout.block_count();
        let first_missing = self.missing_in(0..block_count).next();
        self.first_missing = first_missing.map_or(block_count, |block| block.0);

        let start = within.start + count(run_start);
        Some(start..start + count(run_len))
    }

    /// Hands out the rest of the file to a single request, for a server that does not support ranges. The name refers
    /// to that long response, and not to a reader that is a stream.
    ///
    /// The result starts at the first pending block. It includes blocks that were handed out to other requests, and
    /// those requests can no longer give them back. Returns `None` if no block is pending, or if another request
    /// already covers the rest of the file.
    pub(crate) fn claim_stream(&mut self) -> Option<Range<u32>> {
        let first = self.states.iter().position(|state| state.is_pending())?;
        if self.has_request_for_rest {
            return None;
        }
        self.has_request_for_rest = true;

        for state in &mut self.states {
            if *state == BlockState::Missing {
                *state = BlockState::Fetching;
            }
        }
        self.missing = 0;
        self.first_missing = self.layout.block_count();

        Some(count(first)..self.layout.block_count())
    }

    /// Records that a block in flight is ready. Returns how many blocks of the file are not ready yet, or
    /// `None` if the block was not in flight.
    pub(super) fn block_ready(&mut self, block: BlockIndex, source: BlockState) -> Option<u32> {
        let state = self.states.get_mut(block.0 as usize).filter(|state| **state == BlockState::Fetching)?;
        *state = source;
        self.pending -= 1;
        if self.pending == 0 {
            self.has_request_for_rest = false;
        }

        self.end_backoff();
        self.failed_blocks.remove(&block.0);
        self.failing_since.remove(&block.0);
        Some(self.pending)
    }

    /// Marks blocks that were handed out but not fetched as missing again.
    ///
    /// After `claim_stream`, only the request for the rest of the file can give blocks back. It gives back all its
    /// blocks.
    pub(super) fn give_back(&mut self, blocks: Range<u32>) {
        // The request for the rest of the file gives back every block in flight. If a block in flight is left out, the
        // caller must be another request.
        let is_from_other_request =
            self.has_request_for_rest && self.in_flight().any(|block| !blocks.contains(&block.0));
        if is_from_other_request {
            return;
        }

        for block in blocks.map(BlockIndex) {
            if self.is_in_flight(block) {
                self.set_missing(block);
            }
        }
    }

    /// Gives blocks back after the first of them has failed, and its readers get an error. Returns true if the file had
    /// no failed block before.
    pub(crate) fn fail(&mut self, blocks: Range<u32>, retry_at: Instant) -> bool {
        self.failing_since.remove(&blocks.start);
        let is_first_failure = self.failed_blocks.is_empty();
        self.failed_blocks.insert(blocks.start);
        self.retry_at = Some(retry_at);
        self.give_back(blocks);
        is_first_failure
    }

    /// Gives blocks back that cannot be fetched for now.
    pub(crate) fn back_off(&mut self, blocks: Range<u32>, retry_at: Instant, demand_retry_at: Instant) {
        self.retry_at = Some(retry_at);
        self.demand_retry_at = Some(demand_retry_at);
        self.give_back(blocks);
    }

    /// Records that a request for a block failed at `now` and is being retried. If `now` is `None`, records instead
    /// that the block's bytes are arriving again.
    pub(crate) fn set_failing(&mut self, block: u32, now: Option<Instant>) {
        // A block that another request has completed is not marked as failing, because no later arrival would clear
        // the mark.
        if let Some(now) = now
            && self.block_state(BlockIndex(block)).is_pending()
        {
            self.failing_since.entry(block).or_insert(now);
        } else {
            self.failing_since.remove(&block);
        }
    }

    /// The earliest time since which the requests for one of these blocks have been failing.
    pub(crate) fn failing_since(&self, blocks: Range<u32>) -> Option<Instant> {
        self.failing_since.iter().filter(|(block, _)| blocks.contains(block)).map(|(_, since)| *since).min()
    }

    /// Records that a new reader waits for these blocks. If one of them is failing, the backoff for demands ends.
    pub(crate) fn add_reader(&mut self, blocks: Range<u32>, now: Instant) {
        if self.failing_since(blocks.clone()).is_some() {
            self.demand_retry_at = None;
        }

        // A read is sequential if it skips no pending block. Blocks that are already ready do not count as a gap.
        let is_sequential =
            self.bytes(&blocks) <= SINGLE_RANGE && self.pending(self.read_up_to..blocks.start) == 0;
        if is_sequential {
            self.read_up_to = self.read_up_to.max(blocks.end);
            self.read_since.get_or_insert(now);
        }

        if !self.is_single_range(&blocks) {
            self.asked_at.get_or_insert(now);
        }
    }

    /// Whether a reader of these blocks needs only a part of the file, such as a header or a tensor. Otherwise the
    /// reader maps the file, or reads all of it.
    pub(super) fn is_single_range(&self, blocks: &Range<u32>) -> bool {
        self.bytes(blocks) <= SINGLE_RANGE && !self.is_next_piece(blocks)
    }

    /// Whether a read of `range` is a single range. The bytes of such a read may be fetched on their own, before the
    /// rest of their blocks.
    ///
    /// Unlike [`Self::is_single_range`], this function is called before [`Self::add_reader`] has recorded the reader.
    pub(super) fn is_single_read(&self, range: ByteRange) -> bool {
        let blocks = self.layout.blocks_of(range);
        let is_sequential = self.is_past_header(&blocks) && self.pending(self.read_up_to..blocks.start) == 0;
        let continues_stream = is_sequential && range.len() > SHORT_READ;
        if self.bytes(&blocks) > SINGLE_RANGE || continues_stream {
            return false;
        }

        // The bytes cannot be fetched on their own if the file takes no further requests, or if requests for these
        // blocks are failing.
        let takes_requests = !self.is_paused() && !self.has_request_for_rest;
        takes_requests && self.failing_since(blocks).is_none()
    }

    /// Whether these blocks continue a stream: readers have requested all earlier blocks, and are past the file's
    /// header.
    pub(super) fn is_next_piece(&self, blocks: &Range<u32>) -> bool {
        blocks.end <= self.read_up_to && self.is_past_header(blocks)
    }

    /// Whether the waiting reader of `range` seems to read a large file from start to end. This guess comes before a
    /// stream is recognized, because a reader would need many round trips to get past `MAX_HEADER`.
    pub(super) fn is_read_through(&self, range: ByteRange) -> bool {
        let is_sequential = self.layout.blocks_of(range).end <= self.read_up_to;
        let is_large_file = self.layout.size() > SINGLE_RANGE && self.has_readahead;
        is_large_file && is_sequential && range.start() >= USUAL_HEADER && range.len() > SHORT_READ
    }

    /// Whether these blocks reach past the header of a large file for which readahead is allowed.
    fn is_past_header(&self, blocks: &Range<u32>) -> bool {
        let header_blocks = MAX_HEADER.div_ceil(self.layout.block_size().bytes());
        let is_large_file = self.layout.size() > SINGLE_RANGE;
        u64::from(blocks.end) > header_blocks && is_large_file && self.has_readahead
    }

    /// Whether a reader has asked for the whole file, and blocks of it are missing.
    pub(super) fn is_awaited(&self) -> bool {
        self.asked_at.is_some() && self.missing() > 0
    }

    /// The last block that a stream has asked for, as a range of one block. It is `None` if the stream is not
    /// waiting.
    pub(super) fn awaited_piece(&self) -> Option<Range<u32>> {
        let last_block = self.read_up_to.checked_sub(1)?;
        let is_reader_waiting = self.is_stream() && self.pending(0..self.read_up_to) > 0;
        is_reader_waiting.then_some(last_block..self.read_up_to)
    }

    fn is_stream(&self) -> bool {
        self.is_past_header(&(0..self.read_up_to))
    }

    /// Whether readers of whole files need this file before `other`. `other` must come later in the list of files,
    /// because this file wins a tie.
    ///
    /// Two streams are ordered by the times of their first reads. The times at which they were recognized as streams
    /// would not do, because it is a matter of chance which stream gets past the header first.
    pub(super) fn is_needed_before_next(&self, other: &Self) -> bool {
        let are_streams = self.is_stream() && other.is_stream();
        let needed_since = |file: &Self| if are_streams { file.read_since } else { file.asked_at };

        match (needed_since(self), needed_since(other)) {
            (Some(own_time), Some(other_time)) => own_time <= other_time + SAME_MOMENT,
            _ => true,
        }
    }

    fn bytes(&self, blocks: &Range<u32>) -> u64 {
        self.layout.range_of_blocks(blocks.clone()).len()
    }

    fn set_missing(&mut self, block: BlockIndex) {
        if let Some(state) = self.states.get_mut(block.0 as usize) {
            *state = BlockState::Missing;
            // A single request for the rest of the file has either ended or may have passed this block, so it no
            // longer covers all pending blocks.
            self.has_request_for_rest = false;
            self.missing += 1;
            self.first_missing = self.first_missing.min(block.0);
        }
    }
}

/// Converts a number of blocks of one file. `Layout` guarantees that the number fits.
fn count(blocks: usize) -> u32 {
    u32::try_from(blocks).unwrap_or(u32::MAX)
}
