//! Work queue of the connections: the block scheduler and the waiters behind one lock. The lock is taken once per block
//! and once per request, never while bytes are transferred. Callbacks run after it is released. A block changes its
//! state and its waiters are found under the same lock, so that no reader is missed.
//!
//! A failed extent fails its waiters, a failed file also rejects later requests, and a closed queue rejects all.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use super::FetchCallback;
use super::error::{Cause, FetchError};
use super::progress::{FetchStats, FileState, PriorityStats};
use super::scheduler::{BlockPicker, BlockScheduler};
use super::sync::{Lock, Signal};
use super::waiters::Waiters;
use crate::introspect::{BlockSources, BlockState};
use crate::parts::{Part, Parts};
use ossc_base::{BlockIndex, ByteRange, Extent, FileId, Priority};
use ossc_peer::{PeerMode, Peers};

// With a path, because `tests/interleaving.rs` includes this file from another folder.
#[path = "queue/invalidation.rs"]
mod invalidation;
#[path = "queue/outage.rs"]
mod outage;
#[path = "queue/parts.rs"]
mod parts;

/// How often one idle connection, on behalf of all, checks which blocks peers have, unless peers wake it before.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Next task of a connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Work {
    Fetch(Extent, Priority),
    Part(Part),
    /// Every block is ready: verify the file and record it as complete.
    Finalize(FileId),
    /// No work yet, but the first peer has joined or the last one has left, which may change the number of active
    /// connections.
    Recheck,
    /// The queue is closed.
    Shutdown,
}

/// Whether to continue with the next block of an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterBlock {
    Continue,
    Break,
}

struct State {
    scheduler: BlockScheduler,
    waiters: Waiters,
    parts: Parts,
    /// Files that have all blocks and wait to be finalized.
    full: VecDeque<FileId>,
    counts: FetchStats,
    /// By file.
    block_sources: Vec<BlockSources>,
    /// One idle connection polls for work, and wakes the others when it finds some.
    has_idle_poller: bool,
    closing: bool,
}

impl State {
    /// Schedules the blocks of a file that `ModelFiles` has invalidated.
    fn add_missing(&mut self, file: FileId, is_ready: impl Fn(BlockIndex) -> bool) {
        let added = self.scheduler.add_missing(file, is_ready);
        if let Some(sources) = self.block_sources.get_mut(file.index()) {
            added.iter().for_each(|block| sources.clear(*block));
        }
    }

    /// Queues the ranges again that readers of this file wait for.
    fn request_awaited(&mut self, file: FileId) {
        for (blocks, priority) in self.waiters.of_file(file) {
            self.scheduler.request(file, blocks, priority);
        }
    }
}

/// Marks the connection that polls for all idle ones. When it is dropped, another connection takes over.
struct IdlePoller<'a> {
    queue: &'a Queue,
    is_active: bool,
}

pub(super) struct Queue {
    state: Lock<State>,
    signal: Signal,
    /// Wakes inactive connections when a file is full.
    full_signal: Signal,
    /// Wakes connections that wait before they send a failed request again, when a new reader waits.
    reader_signal: Signal,
    /// Wakes spare connections when a reader waits for a part.
    part_signal: Signal,
    idle: parts::IdleConnections,
    part_demand: parts::Demand,
    peers: Option<Peers>,
}

impl Queue {
    /// `full`: files that have all blocks from an earlier run but were not finalized.
    pub(super) fn new(scheduler: BlockScheduler, full: VecDeque<FileId>, peers: Option<Peers>) -> Self {
        let state = State {
            scheduler,
            waiters: Waiters::default(),
            parts: Parts::default(),
            full,
            counts: FetchStats::default(),
            block_sources: Vec::new(),
            has_idle_poller: false,
            closing: false,
        };
        Self {
            state: Lock::new(state),
            signal: Signal::default(),
            full_signal: Signal::default(),
            reader_signal: Signal::default(),
            part_signal: Signal::default(),
            idle: parts::IdleConnections::default(),
            part_demand: parts::Demand::new(),
            peers,
        }
    }

    /// Sets the sources of the blocks that are ready at start, by file.
    pub(super) fn with_block_sources(self, block_sources: Vec<BlockSources>) -> Self {
        self.state.with(|state| state.block_sources = block_sources);
        self
    }

    /// Calls `done` when every block of `range` is ready or one has failed. `priority` is Demand or Planned. `is_ready`
    /// asks `ModelFiles` about a block.
    pub(super) fn request(
        &self,
        file: FileId,
        range: ByteRange,
        priority: Priority,
        is_ready: impl Fn(BlockIndex) -> bool,
        done: FetchCallback,
    ) {
        let immediate = self.state.with(|state| {
            let Some(layout) = state.scheduler.layout(file) else {
                return Some((done, Err(FetchError::new(Cause::UnknownFile(file)))));
            };
            if let Some(failure) = state.scheduler.failure(file) {
                return Some((done, Err(failure.clone())));
            }
            let blocks = layout.blocks_of(range);
            if blocks.clone().map(BlockIndex).all(&is_ready) {
                return Some((done, Ok(())));
            }
            if state.closing {
                return Some((done, Err(FetchError::new(Cause::ShuttingDown))));
            }
            let mut missing = state.scheduler.pending(file, blocks.clone());
            if missing == 0 {
                // The file has wrong bytes, or the disk has lost some.
                state.add_missing(file, is_ready);
                missing = state.scheduler.pending(file, blocks.clone());
            }
            state.scheduler.reactivate(file);
            if priority == Priority::Demand {
                state.scheduler.add_reader(file, blocks.clone(), Instant::now());
            }
            state.waiters.add(file, (range, blocks.clone()), missing, priority, done);
            state.scheduler.request(file, blocks, priority);
            None
        });
        match immediate {
            Some((done, result)) => done(result),
            None => {
                self.signal.notify_one();
                self.reader_signal.notify_all();
            }
        }
    }

    /// Whether a reader waits for a block.
    pub(super) fn is_awaited(&self, file: FileId, block: BlockIndex) -> bool {
        self.state.with(|state| {
            let mut waiters = state.waiters.of_file(file);
            waiters.any(|(blocks, priority)| priority == Priority::Demand && blocks.contains(&block.0))
        })
    }

    /// Appends a range to the planned ones.
    pub(super) fn plan(&self, file: FileId, range: ByteRange) {
        self.state.with(|state| {
            if let Some(layout) = state.scheduler.layout(file) {
                state.scheduler.request(file, layout.blocks_of(range), Priority::Planned);
            }
        });
        self.signal.notify_one();
    }

    /// Puts a file before the other planned ranges.
    pub(super) fn plan_first(&self, file: FileId) {
        self.state.with(|state| {
            if let Some(layout) = state.scheduler.layout(file) {
                state.scheduler.plan_first(file, 0..layout.block_count());
            }
        });
        self.signal.notify_one();
    }

    /// Replaces the ranges that readers are about to need, which precede the other planned ones.
    pub(super) fn plan_readahead(&self, ranges: &[(FileId, ByteRange)]) {
        self.state.with(|state| {
            let blocks = ranges.iter().filter_map(|&(file, range)| {
                state.scheduler.layout(file).map(|layout| (file, layout.blocks_of(range)))
            });
            let blocks: Vec<_> = blocks.collect();
            state.scheduler.plan_readahead(blocks);
        });
        self.signal.notify_one();
    }

    pub(super) fn start_background(&self) {
        self.state.with(|state| state.scheduler.start_background());
        self.signal.notify_one();
    }

    /// Whether every block is ready or in flight, so that the load waits only for the requests in flight.
    pub(super) fn is_endgame(&self) -> bool {
        self.state.with(|state| !state.scheduler.has_missing())
    }

    /// About how many bytes are neither ready nor in flight.
    pub(super) fn missing_bytes(&self) -> u64 {
        self.state.with(|state| state.scheduler.missing_bytes())
    }

    /// Sets the number of connections that share the work.
    pub(super) fn set_connections(&self, connections: u32) {
        let connections = NonZeroU32::new(connections).unwrap_or(NonZeroU32::MIN);
        self.state.with(|state| state.scheduler.set_connections(connections));
    }

    /// Wakes an idle connection: when peers announce blocks, or in place of a connection that becomes inactive.
    pub(super) fn wake(&self) {
        self.signal.notify_one();
    }

    /// Whether there are no peers to share blocks with.
    pub(super) fn has_no_peers(&self) -> bool {
        self.peers.as_ref().is_none_or(|peers| peers.mode() == PeerMode::NoPeers)
    }

    /// Waits for a file that has all blocks and is to be finalized. For connections that are not to fetch. Cancel safe.
    pub(super) async fn next_full_file(&self) -> FileId {
        self.full_signal.wait_until(|| self.state.with(|state| state.full.pop_front()).ok_or(None)).await
    }

    /// Waits for the next work of a connection that should request about `request_bytes` bytes at a time. Background
    /// work comes from the file of this `slot`. `had_no_peers` is the result of [`Self::has_no_peers`] when the
    /// connection became active.
    pub(super) async fn next(
        &self,
        request_bytes: u64,
        slot: impl Fn() -> usize,
        had_no_peers: bool,
    ) -> Work {
        let _idle = parts::Idle::new(self, &self.idle.active);
        let mut idle_poller = IdlePoller { queue: self, is_active: false };
        let try_next = || self.try_next(request_bytes, slot(), had_no_peers, &mut idle_poller.is_active);
        let work = self.signal.wait_until(try_next).await;
        // Each connection that finds work wakes the next idle one, until one finds nothing.
        self.signal.notify_one();
        work
    }

    fn try_next(
        &self,
        request_bytes: u64,
        slot: usize,
        had_no_peers: bool,
        is_idle_poller: &mut bool,
    ) -> Result<Work, Option<Instant>> {
        let now = Instant::now();
        let mode = self.peers.as_ref().map(|peers| (peers, peers.mode()));
        self.state.with(|state| {
            if std::mem::take(is_idle_poller) {
                state.has_idle_poller = false;
            }
            if let Some(file) = state.full.pop_front() {
                return Ok(Work::Finalize(file));
            }
            if state.closing {
                return Ok(Work::Shutdown);
            }
            if mode.is_some_and(|(_, mode)| (mode == PeerMode::NoPeers) != had_no_peers) {
                return Ok(Work::Recheck);
            }
            let part = match self.idle.has_spare() {
                true => state.parts.next_rest(request_bytes),
                false => state.parts.next(request_bytes),
            };
            if let Some(part) = part {
                state.counts.requests += 1;
                return Ok(Work::Part(part));
            }
            let next = match mode {
                Some((peers, PeerMode::Sharing)) => state.scheduler.next_shared(Some(now), peers),
                Some((_, PeerMode::Discovering)) => state.scheduler.next_demand(request_bytes, now),
                Some((_, PeerMode::NoPeers)) | None => state.scheduler.next(request_bytes, slot, now),
            };
            match next {
                Some((extent, priority)) => {
                    state.counts.count_started(priority, extent.blocks.end - extent.blocks.start);
                    Ok(Work::Fetch(extent, priority))
                }
                None if mode.is_some() => {
                    *is_idle_poller =
                        state.scheduler.has_missing() && !std::mem::replace(&mut state.has_idle_poller, true);
                    Err(is_idle_poller.then(|| now + IDLE_POLL_INTERVAL))
                }
                None => Err(state.scheduler.next_retry_at(now)),
            }
        })
    }

    /// Records that a peer sent this block, just before the block becomes ready.
    pub(super) fn record_peer_block(&self, file: FileId, block: BlockIndex) {
        self.state.with(|state| {
            if let Some(layout) = state.scheduler.layout(file) {
                state.counts.bytes_from_peers += layout.range_of(block).len();
            }
            if let Some(sources) = state.block_sources.get_mut(file.index()) {
                sources.set_from_peer(block);
            }
        });
    }

    /// Hands out the next missing block that the copy on a disk has.
    pub(super) fn next_from_copy(&self, copy: &dyn BlockPicker) -> Option<Extent> {
        self.state.with(|state| {
            let next = (!state.closing).then(|| state.scheduler.next_shared(None, copy)).flatten();
            next.map(|(extent, _)| extent)
        })
    }

    /// Blocks that were handed out and are not ready yet.
    pub(super) fn in_flight(&self) -> Vec<(FileId, BlockIndex)> {
        self.state.with(|state| if state.closing { Vec::new() } else { state.scheduler.in_flight() })
    }

    /// Returns an extent that was handed out, so that another connection fetches it.
    pub(super) fn give_back(&self, extent: &Extent) {
        self.state.with(|state| {
            state.scheduler.give_back(extent);
            state.request_awaited(extent.file);
        });
        self.signal.notify_one();
    }

    /// Called when `ModelFiles` has committed a block from the copy on a disk. Counts a block once, although two threads may
    /// copy it: one takes it from the queue, and another hedges it.
    pub(super) fn block_copied(&self, file: FileId, block: BlockIndex) -> AfterBlock {
        self.complete_block(file, block, true)
    }

    /// Called when `ModelFiles` has committed a block that a connection fetched.
    pub(super) fn block_ready(&self, file: FileId, block: BlockIndex) -> AfterBlock {
        self.complete_block(file, block, false)
    }

    fn complete_block(&self, file: FileId, block: BlockIndex, is_copied: bool) -> AfterBlock {
        let (done, flow, is_full) = self.state.with(|state| {
            let pending = state.scheduler.block_ready(file, block);
            let is_full = pending == Some(0);
            if is_full {
                state.full.push_back(file);
            }
            let bytes = state.scheduler.layout(file).map_or(0, |layout| layout.range_of(block).len());
            state.parts.block_ready(file, block, bytes);
            if !is_copied {
                state.counts.bytes_fetched += bytes;
            } else if pending.is_some() {
                state.counts.bytes_copied += bytes;
                let known = state.block_sources.get_mut(file.index());
                if let Some(known) = known {
                    known.set_from_copy(block);
                }
            }
            let is_cancelled = state.closing || state.scheduler.failure(file).is_some();
            let flow = if is_cancelled { AfterBlock::Break } else { AfterBlock::Continue };
            // A block from the copy on a disk arrives again from the connection that was also fetching it.
            let done = pending.map_or_else(Vec::new, |_| state.waiters.block_ready(file, block));
            (done, flow, is_full)
        });
        if is_full {
            // The connection that fetched the last block may become inactive now (`connections`), and all
            // active ones may wait for a stalled file.
            self.signal.notify_one();
            self.full_signal.notify_one();
        }
        run_callbacks(done, &Ok(()));
        flow
    }

    /// Counts a request that is sent again, `is_throttled` if the object store asked for fewer requests.
    pub(super) fn count_retry(&self, is_throttled: bool) {
        self.state.with(|state| {
            state.counts.requests += 1;
            state.counts.retries += 1;
            state.counts.throttled += u64::from(is_throttled);
        });
    }

    /// Closes the queue: from now on it only hands out full files to finalize.
    pub(super) fn close(&self) {
        self.state.with(|state| state.closing = true);
        self.signal.notify_all();
    }

    /// Fails all remaining waiters, after `close`.
    pub(super) fn fail_waiters(&self) {
        let done = self.state.with(|state| state.waiters.take_all());
        run_callbacks(done, &Err(FetchError::new(Cause::ShuttingDown)));
    }

    /// State of each block of a file. `is_ready` asks `ModelFiles` about a block.
    pub(super) fn block_states(
        &self,
        file: FileId,
        is_ready: impl Fn(BlockIndex) -> bool,
    ) -> Vec<BlockState> {
        self.state.with(|state| {
            let (layout, sources) = (state.scheduler.layout(file), state.block_sources.get(file.index()));
            let (Some(layout), Some(sources)) = (layout, sources) else { return Vec::new() };
            let state_of = |block| {
                if state.scheduler.is_in_flight(file, block) {
                    BlockState::Fetching
                } else if is_ready(block) {
                    sources.source_of(block)
                } else {
                    BlockState::Missing
                }
            };
            (0..layout.block_count()).map(BlockIndex).map(state_of).collect()
        })
    }

    /// State of each file, without those that are `Complete`, which `ModelFiles` knows.
    pub(super) fn file_states(&self) -> Vec<FileState> {
        self.state.with(|state| state.scheduler.file_states())
    }

    /// Totals of this run.
    pub(super) fn counts(&self) -> FetchStats {
        self.state.with(|state| state.counts.clone())
    }

    /// Number of held readers.
    pub(super) fn waiting_readers(&self) -> usize {
        self.state.with(|state| state.waiters.waiting_readers())
    }

    pub(super) fn priority_stats(&self) -> Vec<PriorityStats> {
        self.state.with(|state| state.counts.priority_stats(state.scheduler.queued())).to_vec()
    }
}

impl Drop for IdlePoller<'_> {
    fn drop(&mut self) {
        if self.is_active {
            self.queue.state.with(|state| state.has_idle_poller = false);
            self.queue.signal.notify_one();
        }
    }
}

/// Runs callbacks; must not be called under the lock.
fn run_callbacks(callbacks: Vec<FetchCallback>, result: &Result<(), FetchError>) {
    for callback in callbacks {
        callback(result.clone());
    }
}
