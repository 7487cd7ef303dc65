//! Decides which blocks of a model are fetched next.
//!
//! Whenever a connection is free, it asks the scheduler for an [extent](ossc_base::Extent). Some blocks are urgent,
//! because a reader is held until they arrive. Blocks can also come from [peers](ossc_peer).
//!
//! The scheduler tracks which blocks are missing or in flight, whereas `ModelFiles` knows which blocks are ready. The
//! scheduler does no I/O and reads no clock. The module `queue` calls it under a lock, and passes the time. There are
//! three priorities:
//!
//! - Demand: bytes that blocked readers wait for. Single ranges, such as a header or a tensor, go first, in order of
//!   arrival. Whole files follow in a second queue.
//! - Planned: first the ranges that readers will probably need next, as predicted by the crate `order`. Other planned
//!   ranges follow in the order in which they were given.
//! - Background: all other blocks. Each thread works on one file at a time.
//!
//! A reader asks for a whole file by mapping it, or by reading it sequentially from its start, as a stream. The file
//! that was asked for first receives all connections until all its blocks are handed out. Files that were asked for at
//! the same moment go in the order of their numbers. Single ranges overtake whole files, but cannot starve them: every
//! block is fetched only once, so the single ranges run out.
//!
//! A file is *saturated* when its blocks arrive faster than they can be written to it. While the most urgent file is
//! saturated, connections fetch from the next files instead. This is called *spillover*.
//!
//! A block is handed out (claimed) once, however many readers request it. A failed block becomes missing again, and its
//! file enters a backoff. Until the backoff ends, the file is fetched only for a reader's demand. After all tries of a
//! request have failed, even demands for the file pause briefly, so that the connections can serve other files. The
//! module `waiters` tracks the readers that wait for a block.

mod file_blocks;

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

pub(super) use self::file_blocks::SINGLE_RANGE;
use self::file_blocks::{FileBlocks, MAX_WRITERS};
use super::error::FetchError;
use super::progress::{BlockState, FileState};
use super::write_slots::WriteSlots;
use ossc_base::{BlockIndex, ByteRange, Extent, FileId, Layout, Priority};
use ossc_peer::Peers;

/// Maximum number of demanded blocks that are offered to `BlockPicker::claim`. If the picker can fetch none of these
/// blocks now, it is assumed that it cannot fetch a later block either.
const MAX_OFFERED_DEMANDS: usize = 64;
/// Maximum number of requests that the spillover scans in a queue. It is also the maximum number of blocks per
/// request that are offered to a `BlockPicker`.
const MAX_SCANNED: usize = 512;
/// Largest number of blocks of a *short* request, such as a header or a tokenizer. The spillover reorders long
/// requests, but keeps short requests in their order.
const MAX_SHORT_BLOCKS: usize = 16;
/// How far the oldest stream is fetched ahead of its reader, in requests per connection.
const STREAM_AHEAD: u32 = 2;

/// Scheduled blocks and queues of all files. Files are numbered in the order in which they were added.
#[derive(Debug, Default)]
pub(super) struct BlockScheduler {
    /// Number of connections that share the work, at least one.
    connections: u32,
    files: Vec<FileBlocks>,
    /// Single ranges that readers wait for, in order of arrival. Each queue holds blocks that are not handed out yet.
    ranges: VecDeque<Extent>,
    /// Whole files that readers wait for, and the next blocks of streams. The file that is needed first is at the
    /// front.
    whole_files: VecDeque<Extent>,
    /// Files that a stream reads, and that still have missing blocks.
    streams: Vec<FileId>,
    /// Ranges that readers are predicted to need next.
    readahead: VecDeque<Extent>,
    /// The other planned ranges, which are fetched after `readahead`.
    planned: VecDeque<Extent>,
    /// The `since` of [`Self::plan_again`] for each extent, by its file and its end. Claims change only its start.
    planned_since: HashMap<(FileId, u32), Option<Instant>>,
    /// Whether blocks that nobody has requested are fetched, too.
    pub(super) background: bool,
    /// Counts the writers of each file.
    write_slots: Arc<WriteSlots>,
    /// Number of threads that run the connections. It is 0 unless `with_spillover` was called.
    threads: u32,
    /// Set once any file has too many writers. From then on, each file has a *window*, which is the number of blocks
    /// in flight above which the file counts as saturated.
    has_contention: bool,
    /// Index of the last file that a reader asked for as a whole.
    last_whole_file: Option<usize>,
    /// Index of the first file that may have a missing block.
    first_missing_file: usize,
    /// Number of blocks that can be handed out, in all files.
    missing: u64,
    /// Size of all files.
    total_bytes: u64,
    total_blocks: u64,
    /// Request size, in bytes, that a connection last passed to `next_demand`.
    request_bytes: u64,
}

impl BlockScheduler {
    pub(super) fn new(connections: u32) -> Self {
        Self { connections: connections.max(1), ..Self::default() }
    }

    pub(super) fn with_spillover(self, write_slots: Arc<WriteSlots>, threads: u32) -> Self {
        Self { write_slots, threads, ..self }
    }

    /// Adds the next file. Some of its blocks may be ready from an earlier run.
    pub(super) fn add_file(&mut self, layout: Layout, is_ready: impl Fn(BlockIndex) -> bool) {
        let file = FileBlocks::new(layout, is_ready);
        self.missing += u64::from(file.missing());
        self.total_bytes = self.total_bytes.saturating_add(layout.size());
        self.total_blocks += u64::from(layout.block_count());
        self.files.push(file);
    }

    pub(super) fn set_connections(&mut self, connections: u32) {
        self.connections = connections.max(1);
    }

    /// About how many bytes can be handed out.
    pub(super) fn missing_bytes(&self) -> u64 {
        self.missing.saturating_mul(self.total_bytes / self.total_blocks.max(1))
    }

    /// Queues blocks for a blocked reader (Demand), or after the ranges that are already planned (Planned).
    /// Background blocks need no request.
    pub(super) fn request(&mut self, file: FileId, blocks: Range<u32>, priority: Priority) {
        let Some(requested) = self.file(file) else { return };
        let request = Extent { file, blocks };
        match priority {
            Priority::Demand if requested.is_single_range(&request.blocks) => self.ranges.push_back(request),
            Priority::Demand => self.request_whole_file(request),
            Priority::Planned => self.planned.push_back(request),
            Priority::Background => {}
        }
    }

    /// Queues blocks before the other planned ranges, but after the ranges that readers are about to need.
    pub(super) fn plan_first(&mut self, file: FileId, blocks: Range<u32>) {
        self.reactivate(file);
        self.planned.push_front(Extent { file, blocks });
    }

    /// Queues blocks before the other planned ranges, except those that this function has queued with an earlier `since`.
    ///
    /// Requests give way in any order. With the time at which each began, their blocks regain the order of the plan.
    pub(super) fn plan_again(&mut self, extent: Extent, since: Option<Instant>) {
        let is_earlier = |other: &&Extent| {
            self.planned_since.get(&(other.file, other.blocks.end)).is_some_and(|other| *other < since)
        };
        let position = self.planned.iter().take_while(is_earlier).count();

        self.reactivate(extent.file);
        self.planned_since.insert((extent.file, extent.blocks.end), since);
        self.planned.insert(position, extent);
    }

    /// Replaces the ranges that readers are about to need. These ranges precede the other planned ranges.
    pub(super) fn plan_readahead(&mut self, ranges: impl IntoIterator<Item = (FileId, Range<u32>)>) {
        self.readahead = ranges.into_iter().map(|(file, blocks)| Extent { file, blocks }).collect();
    }

    /// Enables the background work, which fetches all blocks that were not requested.
    pub(super) fn start_background(&mut self) {
        self.background = true;
    }

    /// Hands out the next extent, of about `request_bytes` bytes, to a connection of this `thread`.
    pub(super) fn next(
        &mut self,
        request_bytes: u64,
        thread: usize,
        now: Instant,
    ) -> Option<(Extent, Priority)> {
        self.skip_complete_files();

        // Limit the extent to one connection's share of the missing blocks. Extents thus become smaller towards the
        // end of the load, so that all connections finish at the same time.
        let share = u32::try_from(self.missing / u64::from(self.connections)).unwrap_or(u32::MAX).max(1);
        let max_blocks = |file: &FileBlocks| blocks_per_request(request_bytes, file.layout()).min(share);

        // Look for work in this order: spillover, demanded, planned, background. `next_demand` and `next_planned`
        // claim their blocks themselves. The other two only name a candidate, which is claimed below.
        let (Extent { file, blocks }, priority) = match self.spillover(Some(thread), now).into_iter().next() {
            Some(request) => request,
            None if let Some(demand) = self.next_demand(request_bytes, now) => return Some(demand),
            None => {
                if let Some(extent) = self.next_planned(now, max_blocks) {
                    return Some((extent, Priority::Planned));
                }
                (self.background(Some(thread), now).next()?, Priority::Background)
            }
        };

        // One `?` is for an unknown file, and the other for an extent without a missing block.
        let blocks = self.change(file, |file| file.claim(blocks, max_blocks(file)))??;
        Some((Extent { file, blocks }, priority))
    }

    /// Hands out the next planned extent. `max_blocks` returns the maximum length of an extent in a file.
    fn next_planned(&mut self, now: Instant, max_blocks: impl Fn(&FileBlocks) -> u32) -> Option<Extent> {
        for queue in [&mut self.readahead, &mut self.planned] {
            let claimed =
                claim_next(&mut self.files, queue, now, Priority::Planned, |file, _| max_blocks(file));
            if let Some(extent) = claimed {
                self.missing -= extent.blocks.len() as u64;
                return Some(extent);
            }
        }
        None
    }

    /// The missing blocks of each file, in the order in which background work fetches them.
    ///
    /// The order has three cases:
    ///
    /// - If `thread` is `None`, the files go in the order of their numbers, which all peers follow.
    /// - If a reader has asked for a whole file, the order starts at the last such file and wraps around. That reader
    ///   will probably ask for the following file soon.
    /// - Otherwise each thread starts with a different file if possible (see `preferred_file`), so that files are
    ///   written and hashed in parallel.
    pub(super) fn background(
        &self,
        thread: Option<usize>,
        now: Instant,
    ) -> impl Iterator<Item = Extent> + Clone {
        let first = self.first_missing_file;
        let start = match (thread, self.last_whole_file) {
            (Some(_), Some(last)) => last.max(first),
            _ => first,
        };

        let indices = (start..self.files.len()).chain(first..start);
        // The `take_while` makes the result empty while background work is disabled.
        let files = indices.take_while(|_| self.background).filter_map(move |index| {
            let id = FileId(u32::try_from(index).ok()?);
            let file = self.files.get(index)?;
            let rest = Extent { file: id, blocks: file.first_missing()..file.layout().block_count() };
            self.is_available(&rest, now, Priority::Background).then_some(rest)
        });

        let preferred = match (thread, self.last_whole_file) {
            (Some(thread), None) => self.preferred_file(files.clone(), thread),
            _ => None,
        };
        preferred.into_iter().chain(files)
    }

    /// Picks the file with which `thread` starts. With n threads, the candidates are the first n of `files`. A
    /// candidate whose index modulo n equals `thread` is preferred. Otherwise the candidate with the longest range of
    /// remaining blocks is picked.
    fn preferred_file(&self, files: impl Iterator<Item = Extent>, thread: usize) -> Option<Extent> {
        let threads = self.threads as usize;
        let candidates: Vec<_> = files.take(threads).collect();

        let own = candidates.iter().find(|rest| rest.file.index() % threads == thread);
        own.or_else(|| candidates.iter().max_by_key(|rest| rest.blocks.len())).cloned()
    }

    /// Whether the request has a missing block that may be fetched now.
    fn is_available(&self, request: &Extent, now: Instant, priority: Priority) -> bool {
        missing_of(&self.files, request).next().is_some() && !self.is_backing_off(request.file, now, priority)
    }

    /// Returns the requests to serve while the file of the most urgent request is saturated, the best request first.
    /// The result is empty while that file is not saturated.
    ///
    /// `thread` is the thread of the asking connection. It is `None` if the blocks are shared with peers.
    ///
    /// The result contains the next requests in the queues, one request for every two threads. Short requests keep
    /// their order. Among the long requests, the file with the most missing blocks goes first (longest remaining
    /// processing time). Otherwise that file would be left over at the end of the load, and a single file cannot be
    /// written fast enough to use the whole link.
    fn spillover(&self, thread: Option<usize>, now: Instant) -> Vec<(Extent, Priority)> {
        use Priority::{Background, Demand, Planned};

        if !self.has_contention {
            return Vec::new();
        }

        let queues = [(&self.whole_files, Demand), (&self.readahead, Planned), (&self.planned, Planned)];
        let background = || self.background(thread, now).map(|request| (request, Background));
        let mut requests = queues
            .into_iter()
            .flat_map(|(queue, priority)| {
                queue.iter().take(MAX_SCANNED).map(move |request| (request.clone(), priority))
            })
            .filter(|(request, priority)| self.is_available(request, now, *priority))
            .chain(background());
        let has_room =
            |(request, _): &(Extent, _)| self.file(request.file).is_some_and(|file| !file.is_saturated());

        let max_offered = self.threads.div_ceil(2) as usize;
        // Spillover begins when the file of a *watched* request is saturated. Normally only the first request is
        // watched. With peers (`thread` is then `None`), several requests are watched: the peers may lack the last
        // blocks of the first files, so a later file may be the one that receives the blocks.
        let watched_requests = if thread.is_none() && self.whole_files.is_empty() { max_offered } else { 1 };
        if requests.clone().take(watched_requests).all(|entry| has_room(&entry)) {
            return Vec::new();
        }
        // Single ranges take precedence over the spillover, and `next` reaches them only if the result is empty.
        let has_demanded_range = || self.ranges.iter().any(|range| self.is_available(range, now, Demand));
        if thread.is_some() && has_demanded_range() {
            return Vec::new();
        }

        // The most urgent request keeps the first place if its file has room.
        let first = requests.next().filter(has_room);
        let mut next: Vec<_> = requests.filter(has_room).take(max_offered).collect();
        // Also offer the saturated files, so that they share the remaining connections. These connections would
        // otherwise all queue for the first file.
        let saturated = background().filter(|entry| thread.is_some() && !has_room(entry));
        next.extend(saturated.take(max_offered));
        // Put files with room first, and then sort by priority. Within a priority, short requests come first, because
        // `None` is less than any `Some`. Long requests follow, the file with the most missing blocks first.
        next.sort_by_key(|entry @ (request, priority)| {
            let missing_if_long = match self.file(request.file) {
                Some(file) if request.blocks.len() > MAX_SHORT_BLOCKS => Some(Reverse(file.missing())),
                _ => None,
            };
            (!has_room(entry), *priority as usize, missing_if_long)
        });

        first.into_iter().chain(next).collect()
    }

    /// Hands out the next extent that a reader waits for.
    pub(super) fn next_demand(&mut self, request_bytes: u64, now: Instant) -> Option<(Extent, Priority)> {
        self.request_bytes = request_bytes;
        self.renew_streams();

        // A reader is released only when the last byte of its range arrives. So spread the `left` blocks of the range
        // over all connections.
        let max_blocks = |file: &FileBlocks, left: u32| {
            blocks_per_request(request_bytes, file.layout()).min(left.div_ceil(self.connections))
        };
        for queue in [&mut self.ranges, &mut self.whole_files] {
            if let Some(extent) = claim_next(&mut self.files, queue, now, Priority::Demand, max_blocks) {
                self.missing -= u64::from(extent.blocks.end - extent.blocks.start);
                return Some((extent, Priority::Demand));
            }
        }
        None
    }

    /// Hands out one block, and lets `picker` choose it. Used if blocks come from peers or from a copy on a disk.
    ///
    /// The blocks that readers wait for are offered first, and then the planned and background blocks. Files that are
    /// backing off at `now` are skipped. If `now` is `None`, backoffs are ignored, because they only concern failures
    /// of the object store.
    pub(super) fn next_shared(
        &mut self,
        now: Option<Instant>,
        picker: &dyn BlockPicker,
    ) -> Option<(Extent, Priority)> {
        self.renew_streams();
        for queue in [&mut self.ranges, &mut self.whole_files] {
            queue.retain(|request| missing_of(&self.files, request).next().is_some());
        }

        let spillover = match now {
            Some(now) => self.spillover(None, now),
            None => Vec::new(),
        };
        // During a spillover, the whole files are offered below, in the order of the spillover.
        let include_whole_files = spillover.is_empty();
        let ((file, block), priority) = match self.choose_demanded(now, picker, include_whole_files) {
            Some(demanded) => (demanded, Priority::Demand),
            None if spillover.is_empty() => (self.choose_planned(now, picker)?, Priority::Planned),
            // Skip the saturated files. Their blocks would occupy the few connections for peers while they wait to be
            // written.
            None => {
                let chosen = spillover.iter().find_map(|(request, _)| {
                    picker.choose(&mut missing_of(&self.files, request).take(MAX_SCANNED))
                })?;
                (chosen, Priority::Planned)
            }
        };

        if !self.claim_block(file, block) {
            return None;
        }
        Some((Extent { file, blocks: block.0..block.0 + 1 }, priority))
    }

    /// Offers `picker` the first blocks that readers wait for.
    fn choose_demanded(
        &self,
        now: Option<Instant>,
        picker: &dyn BlockPicker,
        include_whole_files: bool,
    ) -> Option<(FileId, BlockIndex)> {
        let whole_file_count = if include_whole_files { self.whole_files.len() } else { 0 };
        let whole_files = self.whole_files.iter().take(whole_file_count);
        let requests = self.ranges.iter().chain(whole_files).filter(|request| match now {
            Some(now) => !self.is_backing_off(request.file, now, Priority::Demand),
            None => true,
        });

        let mut blocks =
            requests.flat_map(|request| missing_of(&self.files, request)).take(MAX_OFFERED_DEMANDS);
        picker.claim(&mut blocks)
    }

    /// Offers `picker` all planned and background blocks.
    fn choose_planned(
        &mut self,
        now: Option<Instant>,
        picker: &dyn BlockPicker,
    ) -> Option<(FileId, BlockIndex)> {
        for queue in [&mut self.readahead, &mut self.planned] {
            queue.retain(|request| missing_of(&self.files, request).next().is_some());
        }
        self.skip_complete_files();

        // Without background work, start behind the last file, so that no file is added.
        let first = if self.background { self.first_missing_file } else { self.files.len() };
        let background = (0u32..).zip(&self.files).skip(first).map(|(number, file)| Extent {
            file: FileId(number),
            blocks: file.first_missing()..file.layout().block_count(),
        });
        // Include `whole_files`, because `choose_demanded` offered only the first blocks of the files that readers
        // wait for.
        let planned = [&self.whole_files, &self.readahead, &self.planned].into_iter().flatten().cloned();
        let requests = planned.chain(background).filter(|request| match now {
            Some(now) => !self.is_backing_off(request.file, now, Priority::Planned),
            None => true,
        });

        let mut blocks = requests.flat_map(|request| missing_of(&self.files, &request));
        picker.choose(&mut blocks)
    }

    /// Moves `first_missing_file` past the files that have no block to hand out.
    fn skip_complete_files(&mut self) {
        while self.files.get(self.first_missing_file).is_some_and(|file| file.missing() == 0) {
            self.first_missing_file += 1;
        }
    }

    /// Whether the file must not be fetched now at this priority. An unknown file must never be fetched.
    fn is_backing_off(&self, file: FileId, now: Instant, priority: Priority) -> bool {
        self.file(file).is_none_or(|file| file.is_backing_off(now, priority))
    }

    /// Blocks of all files that were handed out and are not ready yet.
    pub(super) fn in_flight(&self) -> Vec<(FileId, BlockIndex)> {
        let files = (0..).map(FileId).zip(&self.files);
        files.flat_map(|(id, file)| file.in_flight().map(move |block| (id, block))).collect()
    }

    pub(super) fn end_backoffs(&mut self) {
        self.files.iter_mut().for_each(FileBlocks::end_backoff);
    }

    /// When the next backoff of a file with missing blocks ends.
    pub(super) fn next_retry_at(&self, now: Instant) -> Option<Instant> {
        if self.missing == 0 {
            return None;
        }

        let files = self.files.iter().filter(|file| file.missing() > 0);
        files.flat_map(|file| file.retries_after(now)).min()
    }

    /// Records that a block in flight is ready. `source` says where the block came from.
    ///
    /// Returns how many blocks of the file are not ready yet, or `None` if the block was not in flight.
    pub(super) fn block_ready(&mut self, file: FileId, block: BlockIndex, source: BlockState) -> Option<u32> {
        let writers = self.write_slots.writers(file);
        self.has_contention |= writers > MAX_WRITERS;
        if self.has_contention {
            self.change(file, |file| file.adapt_window(writers));
        }

        self.change(file, |file| file.block_ready(block, source))?
    }

    /// Marks blocks that were handed out but not fetched as missing again.
    pub(super) fn give_back(&mut self, extent: &Extent) {
        self.change(extent.file, |file| file.give_back(extent.blocks.clone()));
    }

    /// The earliest time since which the requests for any block have been failing.
    pub(super) fn first_failing(&self) -> Option<Instant> {
        self.files.iter().filter_map(|file| file.failing_since(0..u32::MAX)).min()
    }

    /// Changes the state of a file, unless it has failed. Blocks are handed out only in state `Loading`.
    pub(super) fn set_state(&mut self, file: FileId, state: FileState) {
        self.change(file, |file| file.set_state(state));
    }

    /// Allows an evicted file to be fetched again. Eviction has deleted the file's bytes to free space.
    pub(super) fn reactivate(&mut self, file: FileId) {
        if self.file(file).is_some_and(|file| matches!(file.state(), FileState::Evicted)) {
            self.set_state(file, FileState::Loading);
        }
    }

    /// State of each file. The state is never `Complete`, because only `ModelFiles` knows whether a file is complete.
    pub(super) fn file_states(&self) -> Vec<FileState> {
        self.files.iter().map(|file| file.state().clone()).collect()
    }

    /// The cause of a file's permanent failure, if any.
    pub(super) fn failure(&self, file: FileId) -> Option<&FetchError> {
        match self.file(file)?.state() {
            FileState::Failed(failure) => Some(failure),
            _ => None,
        }
    }

    pub(super) fn file(&self, id: FileId) -> Option<&FileBlocks> {
        self.files.get(id.index())
    }

    /// Changes a file and updates the totals. `None` if there is no such file.
    pub(super) fn change<R>(&mut self, id: FileId, change: impl FnOnce(&mut FileBlocks) -> R) -> Option<R> {
        let file = self.files.get_mut(id.index())?;
        let before = file.missing();
        let result = change(file);

        self.missing = self.missing - u64::from(before) + u64::from(file.missing());
        if file.missing() > before {
            self.first_missing_file = self.first_missing_file.min(id.index());
        }
        Some(result)
    }

    /// Drops all demands on `file`. The caller queues the ranges of the remaining waiters again.
    pub(super) fn drop_demands(&mut self, file: FileId) {
        for queue in [&mut self.ranges, &mut self.whole_files] {
            queue.retain(|request| request.file != file);
        }
    }

    /// Whether a block was handed out and is not ready yet.
    pub(super) fn is_in_flight(&self, file: FileId, block: BlockIndex) -> bool {
        self.file(file).is_some_and(|file| file.is_in_flight(block))
    }

    /// How many of these blocks are missing or in flight.
    ///
    /// While the file is in the state `Suspended`, even ready blocks count, because an eviction may remove them.
    pub(super) fn pending(&self, file: FileId, blocks: Range<u32>) -> u32 {
        self.file(file).map_or(0, |file| file.pending(blocks))
    }

    /// Size of the file and of its blocks.
    pub(super) fn layout(&self, file: FileId) -> Option<Layout> {
        self.file(file).map(FileBlocks::layout)
    }

    /// Number of missing blocks for each priority. Each block counts once, for its most urgent priority.
    pub(super) fn queued(&self) -> [u64; Priority::ALL.len()] {
        // `seen` is indexed by file and block. Each vector grows only up to the last requested block, because a whole
        // model may be planned.
        let mut seen: Vec<Vec<bool>> = vec![Vec::new(); self.files.len()];
        let mut count = 0;
        // This closure returns the running total, which includes the blocks that its earlier calls have counted.
        let mut add_to_count = |queues: [&VecDeque<Extent>; 2]| {
            let requests = queues.into_iter().flatten();
            for (file, block) in requests.flat_map(|request| missing_of(&self.files, request)) {
                // `missing_of` returns only blocks of known files.
                let seen = &mut seen[file.index()];
                let index = block.0 as usize;
                seen.resize(seen.len().max(index + 1), false);
                if !seen[index] {
                    seen[index] = true;
                    count += 1;
                }
            }
            count
        };

        let demand = add_to_count([&self.ranges, &self.whole_files]);
        let requested = add_to_count([&self.readahead, &self.planned]);
        let background = if self.background { self.missing.saturating_sub(requested) } else { 0 };
        [demand, requested - demand, background]
    }

    /// Whether any block can be handed out.
    pub(super) fn has_missing(&self) -> bool {
        self.missing > 0
    }

    /// Whether the file is being fetched, and a reader of this range is not expected to need much more of the file
    /// soon.
    pub(super) fn is_single_read(&self, file: FileId, range: ByteRange, now: Instant) -> bool {
        let is_single = self.file(file).is_some_and(|file| file.is_single_read(range));
        is_single && !self.is_backing_off(file, now, Priority::Planned)
    }

    /// The blocks for which a reader of `range` needs the link. One that reads from start to end needs the rest of its
    /// file.
    ///
    /// There are none once the writes have been the limit. A request that [gave way](crate::awaited) to a saturated
    /// file would be handed out again at once by the spillover, and would never end.
    pub(super) fn awaited_by(&self, file: FileId, range: ByteRange) -> Option<Extent> {
        if self.has_contention {
            return None;
        }

        let read = self.file(file)?;
        let blocks = read.layout().blocks_of(range);
        let end = if read.is_read_through(range) { read.layout().block_count() } else { blocks.end };
        Some(Extent { file, blocks: blocks.start..end })
    }

    /// Number of the blocks of an extent that can be handed out to its readers now.
    pub(super) fn available(&self, extent: &Extent, now: Instant) -> usize {
        if self.is_backing_off(extent.file, now, Priority::Demand) {
            return 0;
        }
        missing_of(&self.files, extent).count()
    }

    /// Whether fewer blocks are missing than there are connections.
    pub(super) fn is_last_round(&self) -> bool {
        self.missing < u64::from(self.connections)
    }

    /// Hands out one block. Returns false if the block is not missing.
    pub(super) fn claim_block(&mut self, file: FileId, block: BlockIndex) -> bool {
        self.change(file, |file| file.claim(block.0..block.0 + 1, 1)).flatten().is_some()
    }

    /// Queues a demand of a reader that needs the whole file. The demand goes behind the demands for the files that
    /// are needed earlier.
    fn request_whole_file(&mut self, request: Extent) {
        let file = request.file;
        self.last_whole_file = Some(file.index());
        let is_stream = self.file(file).is_some_and(|file| file.is_next_piece(&request.blocks));
        if is_stream && !self.streams.contains(&file) {
            self.streams.push(file);
        }
        self.queue_whole_file(request);
    }

    /// Extends the demands of waiting streams again (see [`Self::queue_whole_file`]). This must happen before blocks
    /// are handed out for a file that is needed later.
    ///
    /// Each read of a stream already extends its demand, but that extension may be too short by now. Since the last
    /// read, a reader of a later file may have appeared, or the number of connections may have grown.
    fn renew_streams(&mut self) {
        let files = &self.files;
        self.streams.retain(|file| files.get(file.index()).is_some_and(FileBlocks::is_awaited));

        let has_missing = |request: &&Extent| missing_of(files, request).next().is_some();
        let Some(next_file) = self.whole_files.iter().find(has_missing).map(|request| request.file) else {
            return;
        };

        let awaited_pieces: Vec<_> = self
            .streams
            .iter()
            .filter(|file| self.is_needed_before(**file, next_file))
            .filter_map(|&file| Some(Extent { file, blocks: files.get(file.index())?.awaited_piece()? }))
            .collect();
        for request in awaited_pieces {
            self.queue_whole_file(request);
        }
    }

    /// Inserts a demand into `whole_files`, in the order in which the files are needed.
    ///
    /// A stream requests too little at a time to keep all connections busy. If readers of other files wait behind the
    /// stream, its demand is therefore extended. The oldest stream then uses the whole link for as long as its reader
    /// keeps up.
    fn queue_whole_file(&mut self, mut request: Extent) {
        let file = request.file;

        if let Some(stream) = self.files.get(file.index())
            && stream.is_next_piece(&request.blocks)
            && self.precedes_awaited_file(file)
        {
            let blocks_in_flight =
                blocks_per_request(self.request_bytes, stream.layout()).saturating_mul(self.connections);
            let end = request.blocks.end.saturating_add(blocks_in_flight.saturating_mul(STREAM_AHEAD));
            request.blocks.end = end.min(stream.layout().block_count());

            // If the stream already has an entry in the queue, enlarge that entry instead of adding a second one.
            // `next_demand` hands out ever smaller extents towards the end of each entry, so two entries would cause
            // more small requests.
            let overlaps_or_adjoins = |other: &&mut Extent| {
                other.file == file
                    && other.blocks.start <= request.blocks.end
                    && request.blocks.start <= other.blocks.end
            };
            if let Some(Extent { blocks, .. }) = self.whole_files.iter_mut().find(overlaps_or_adjoins) {
                // If no block of the request is missing, `u32::MAX` leaves the start of the entry unchanged.
                let first_missing =
                    stream.missing_in(request.blocks.clone()).next().map_or(u32::MAX, |block| block.0);
                *blocks = blocks.start.min(first_missing)..blocks.end.max(request.blocks.end);
                return;
            }
        }

        // Insert the demand behind the last entry that must not wait for `file`, or at the front if there is no such
        // entry.
        let predecessor = self.whole_files.iter().rposition(|other| !self.is_needed_before(file, other.file));
        let position = predecessor.map_or(0, |index| index + 1);
        self.whole_files.insert(position, request);
    }

    /// Whether readers wait for a whole file that is needed after `file`.
    fn precedes_awaited_file(&self, file: FileId) -> bool {
        let mut files = (0..).map(FileId).zip(&self.files);
        files.any(|(id, other)| other.is_awaited() && self.is_needed_before(file, id))
    }

    /// Whether readers that wait for whole files need `file` before `other`.
    fn is_needed_before(&self, file: FileId, other: FileId) -> bool {
        let (Some(file_blocks), Some(other_blocks)) = (self.file(file), self.file(other)) else {
            return false;
        };
        // `is_needed_before_next` must be called on the file with the lower number. If that file is `other`, ask the
        // opposite question and negate the answer.
        if file < other {
            file_blocks.is_needed_before_next(other_blocks)
        } else {
            file > other && !other_blocks.is_needed_before_next(file_blocks)
        }
    }
}

/// Chooses the next block while blocks are shared with peers, or come from the copy on a disk.
pub(super) trait BlockPicker {
    /// Chooses the first of these blocks that can be fetched now. Readers wait for all of them. The caller must fetch
    /// the chosen block.
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)>;
    /// Chooses one of the missing blocks, which the caller must fetch.
    fn choose(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)>;
}

impl BlockPicker for Peers {
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        Self::claim_first(self, blocks)
    }

    fn choose(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        Self::pick_block(self, blocks)
    }
}

/// Blocks of a request that can be handed out.
fn missing_of<'a>(
    files: &'a [FileBlocks],
    request: &Extent,
) -> impl Iterator<Item = (FileId, BlockIndex)> + use<'a> {
    let file = request.file;
    let blocks = files.get(file.index()).map(|file| file.missing_in(request.blocks.clone()));
    blocks.into_iter().flatten().map(move |block| (file, block))
}

/// Whole blocks in `request_bytes` bytes, at least one.
fn blocks_per_request(request_bytes: u64, layout: Layout) -> u32 {
    u32::try_from(request_bytes / layout.block_size().bytes()).unwrap_or(u32::MAX).max(1)
}

/// Hands out the next extent of a queue, and skips files that are backing off for this priority. `max_blocks` takes
/// the number of blocks left in the request, and returns the maximum length of the extent.
fn claim_next(
    files: &mut [FileBlocks],
    queue: &mut VecDeque<Extent>,
    now: Instant,
    priority: Priority,
    max_blocks: impl Fn(&FileBlocks, u32) -> u32,
) -> Option<Extent> {
    let mut index_in_queue = 0;
    while let Some(request) = queue.get_mut(index_in_queue) {
        if let Some(file) = files.get_mut(request.file.index()) {
            if file.is_backing_off(now, priority) {
                index_in_queue += 1;
                continue;
            }

            let left = request.blocks.end.saturating_sub(request.blocks.start);
            let max = max_blocks(file, left);
            if let Some(blocks) = file.claim(request.blocks.clone(), max) {
                request.blocks.start = blocks.end;
                return Some(Extent { file: request.file, blocks });
            }
        }

        // The request has no missing block left, or its file is unknown.
        queue.remove(index_in_queue);
    }
    None
}

#[cfg(test)]
mod tests;
