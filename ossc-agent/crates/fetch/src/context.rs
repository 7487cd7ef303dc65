//! Holds the state that all connections share while they download one model.
//!
//! Each connection takes a block of a file from the queue, fetches it, and writes it. The block comes from the object
//! store (the *origin*), or from a *peer*, which is another node that loads the same model. Meanwhile, *readers*
//! (programs that read the model) are blocked until their bytes have arrived.
//!
//! A whole block may take too long for a waiting reader. So a block is tracked in small *slices*, and one request may
//! fetch only a run of slices, called a *part*. A *hedge* is a second request for bytes that are already in flight.
//!
//! A file is *full* when all its blocks have arrived. It is *complete* once it is also verified (finalized).

mod link;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use tokio::sync::{Notify, Semaphore, mpsc, watch};

use super::buffers::Buffers;
use super::checksums::Checksums;
use super::config::FetchConfig;
use super::connections::Connections;
use super::error::{Cause, FetchError, LastFailure, RequestError, StartError};
use super::hash_queue::MAX_WAITING_BYTES;
use super::hashers::Hashers;
use super::nic_balancer::NicBalancer;
use super::parts::{PartPolicy, PathEstimate};
use super::progress::{BlockState, Event};
use super::queue::{AfterBlock, Queue};
use super::rate_limit::{RateLimiter, max_reads};
use super::request_size;
use super::retry::{RetryPolicy, Step, Stop, Tries};
use super::scheduler::BlockScheduler;
use super::stall_detector::StallDetector;
use super::sync::Lock;
use super::term_limiter::TermLimiter;
use super::waiters::FetchCallback;
use super::write_slots::WriteSlots;
use ossc_base::{BlockIndex, FileId, Nic, error_chain};
use ossc_modeldir::{File, ModelFiles};
use ossc_origin::OtherDials;
use ossc_peer::Peers;
use ossc_sys::process;

/// Limits the connections to one eighth of the free file descriptors.
///
/// The fanotify listener that blocks readers also needs descriptors. It leaves this eighth to the connections.
pub const DESCRIPTOR_RATIO: u64 = 8;
/// Maximum number of blocks from peers that are buffered until they are verified. A block has up to 16 MiB.
const BLOCK_BUFFERS: usize = 2;
/// Longest wait for this node's bandwidth limit after which the measured speeds of the peers are still valid.
///
/// After a longer wait, bytes arrive in bursts, which say nothing about the speed of their senders.
const MAX_BANDWIDTH_WAIT: Duration = Duration::from_millis(500);

/// Number of blocks for which a resumed load stays cautious (see `FetchContext::is_resuming`).
///
/// Afterwards, each of about ten connections has a block of its own. A stop then loses ten unfinished blocks, which is
/// less than a third of the blocks that have arrived.
const RESUMING_BLOCKS: u64 = 32;

/// State that all connections share.
pub(super) struct FetchContext {
    pub(super) model: Arc<ModelFiles>,
    pub(super) queue: Queue,
    pub(super) write_slots: Arc<WriteSlots>,
    pub(super) nics: NicBalancer,
    /// Address or name of each network interface (NIC), by its number.
    pub(super) sources: Vec<Nic>,
    pub(super) stall_detector: StallDetector,
    pub(super) connections: Connections,
    /// The scheduler divides the missing blocks among at least this many connections, even if fewer are active.
    min_shares: u32,
    /// Number of connections that are active for peers, in addition to the connections for the object store.
    pub(super) peer_slots: u32,
    /// Maximum number of concurrent reads from the object store while this node has peers. It is derived from the
    /// limit on the rate at which all nodes together may read from the store.
    max_origin_reads: u32,
    /// Permits to keep a whole block from a peer in memory.
    pub(super) block_buffers: Semaphore,
    /// Whether a request has been sent to the object store.
    pub(super) has_begun: AtomicBool,
    /// For each unfinished block, a bit mask of the slices that are written. With a mask, a slice counts only once even
    /// if a hedge or a retry writes it again.
    pub(super) arrived: Lock<HashMap<(FileId, BlockIndex), u128>>,
    pub(super) term_limiter: TermLimiter,
    pub(super) threads: u32,
    pub(super) checksums: Checksums,
    pub(super) hashers: Hashers,
    pub(super) rate_limiter: RateLimiter,
    /// Limits the bytes that all nodes together read from the object store.
    pub(super) origin_rate_limiter: RateLimiter,
    pub(super) phase: watch::Sender<ShutdownPhase>,
    events: mpsc::UnboundedSender<Event>,
    /// Callbacks for full files that are not finalized yet.
    completion_waiters: Lock<Vec<(FileId, FetchCallback)>>,
    pub(super) retry_policy: RetryPolicy,
    /// The cause of the latest failure that led to a retry.
    pub(super) last_failure: Lock<LastFailure>,
    /// The errno of the first write that failed.
    pub(super) write_error: OnceLock<Errno>,
    /// Notified when a write fails for lack of space.
    pub(super) disk_full: Notify,
    pub(super) tries: Tries,
    /// A single permit, so that the ready files of complete files are written one by one. A ready file is the record
    /// on disk of which blocks of a file are downloaded.
    pub(super) ready_file_permit: Semaphore,
    /// Complete files whose ready file is not written yet, because they wait for `ready_file_permit`.
    pub(super) unrecorded: Lock<Vec<Arc<File>>>,
    pub(super) buffers: Buffers,
    pub(super) peers: Option<Peers>,
    /// Whether blocks must never be split into parts. There are two reasons:
    ///
    /// - Blocks also come from a copy of the model on disk, which delivers whole blocks.
    /// - The files are *streamed*: each block is passed whole to a decoder, and is not stored.
    has_whole_blocks: bool,
    /// Whether readers start together with the load, before the network is measured. See
    /// [`FetchConfig::has_early_readers`].
    has_early_readers: bool,
    /// The number of fetched bytes at which [`Self::is_resuming`] ends. It is 0 unless [`FetchConfig::follows_stop`] is
    /// set.
    resuming_bytes: u64,
}

impl FetchContext {
    /// Creates the state at the start of a load. Blocks that an earlier load has downloaded are not fetched again.
    pub(super) fn new(
        config: &FetchConfig,
        model: Arc<ModelFiles>,
        retry: RetryPolicy,
        peers: Option<Peers>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Result<Self, StartError> {
        let connections = config.threads.saturating_mul(config.connections_per_thread).get();
        let threads = config.threads.get();
        let now = Instant::now();
        let write_slots = Arc::new(WriteSlots::new(model.files().len(), threads));

        let scheduler = BlockScheduler::new(connections).with_spillover(Arc::clone(&write_slots), threads);
        let queue = initial_queue(&model, scheduler, peers.as_ref());

        let max_by_descriptors = max_connections_by_descriptors();
        let largest_block = model.files().iter().map(|file| file.layout().block_size().bytes()).max();
        let max_origin_reads = match (config.origin_max_rate, largest_block) {
            (Some(rate), Some(block_bytes)) => max_reads(rate, block_bytes),
            _ => u32::MAX,
        };
        // The free descriptors limit the connections, but never to fewer than the configured `connections`.
        let max_connections = config.max_connections.get().min(max_by_descriptors.max(connections));

        let resuming_bytes =
            if config.follows_stop { RESUMING_BLOCKS * largest_block.unwrap_or(0) } else { 0 };

        Ok(Self {
            checksums: Checksums::new(model.files().len()),
            write_slots,
            hashers: Hashers::new(threads as usize).map_err(|source| StartError { number: 0, source })?,
            has_whole_blocks: config.has_copy || model.is_streamed(),
            has_early_readers: config.has_early_readers,
            resuming_bytes,
            model,
            queue,
            nics: NicBalancer::new(config.nics.len(), now),
            sources: config.nics.clone(),
            stall_detector: StallDetector::new(retry.stall_timeout),
            connections: Connections::new(max_connections, threads, config.is_paused),
            min_shares: connections,
            peer_slots: if peers.is_some() { config.peer_slots() } else { 0 },
            max_origin_reads,
            block_buffers: Semaphore::new(BLOCK_BUFFERS),
            has_begun: AtomicBool::new(false),
            arrived: Lock::default(),
            term_limiter: TermLimiter::default(),
            threads,
            rate_limiter: RateLimiter::new(config.bandwidth_limit, now),
            origin_rate_limiter: RateLimiter::new(config.origin_max_rate, now),
            phase: watch::Sender::new(ShutdownPhase::Running),
            events,
            completion_waiters: Lock::default(),
            retry_policy: retry,
            write_error: OnceLock::new(),
            disk_full: Notify::new(),
            last_failure: Lock::default(),
            tries: Tries::new(retry),
            peers,
            ready_file_permit: Semaphore::new(1),
            unrecorded: Lock::default(),
            buffers: Buffers::default(),
        })
    }

    /// Waits until the shutdown reaches this phase. Cancel safe.
    pub(super) async fn reached(&self, phase: ShutdownPhase) {
        // The wait cannot fail, because `self` owns the sender.
        drop(self.phase.subscribe().wait_for(|current| *current >= phase).await);
    }

    /// Returns how to split this file's blocks into parts for waiting readers.
    ///
    /// Returns `None` if blocks must stay whole, or if whole blocks arrive fast enough.
    pub(super) fn part_policy(&self, file: &File) -> Option<PartPolicy> {
        let path = self.connections.with(|path| PathEstimate {
            is_distant: path.is_distant() || (self.has_early_readers && path.may_be_distant()),
            latency: path.latency(),
            speed: path.speed(),
            is_presumed_distant: path.is_presumed_distant(),
        });

        if self.has_whole_blocks {
            return None;
        }

        let block_size = file.layout().block_size();
        let mut policy = PartPolicy::new(block_size, path)?;
        if self.is_resuming() {
            // Fetch parts only for reads of up to one block. For a longer read, the idle connections would begin all
            // its blocks at once, and a stop would lose them all.
            policy.max_read_bytes = block_size.bytes();
        }
        Some(policy)
    }

    /// Size of the parts into which the last blocks of the load are split, so that no connection is left idle.
    ///
    /// Returns `None` if these blocks stay whole. With several NICs they always do, because a part cannot move to a
    /// faster NIC.
    pub(super) fn last_part_bytes(&self, file: &File) -> Option<u64> {
        if !self.may_split() {
            return None;
        }

        let block_size = file.layout().block_size();
        self.connections.with(|path| request_size::last_part_bytes(path, block_size))
    }

    /// Whether a block may be fetched in parts at the end of the load, or after its request was aborted (preempted).
    pub(super) fn may_split(&self) -> bool {
        !self.has_whole_blocks && self.has_one_path()
    }

    /// Whether other nodes may wait for a connection on this node's network path.
    pub(super) fn other_dials(&self) -> OtherDials {
        if self.peers.is_some() { OtherDials::Unseen } else { OtherDials::Seen }
    }

    /// Whether all requests go to the object store, and through the same NIC.
    fn has_one_path(&self) -> bool {
        self.queue.has_no_peers() && !self.nics.has_several()
    }

    /// Whether this load continues an interrupted load, and has fetched little so far.
    ///
    /// Such a load may soon be stopped again, and a stop keeps only whole blocks. On a slow link, connections with one
    /// block each might finish no block before the stop. So while this is true, all connections share one block, and
    /// finish it before they begin the next. A first load does not do so, because the sharing costs each connection a
    /// round trip.
    pub(super) fn is_resuming(&self) -> bool {
        self.resuming_bytes > 0
            && self.queue.counts().bytes_fetched < self.resuming_bytes
            && self.has_one_path()
    }

    /// Releases the readers whose bytes arrived before the rest of their blocks.
    pub(super) fn release_readers_of_parts(&self, file: &File) {
        if file.ready().has_slices() {
            self.queue.release_covered(file.id(), |range| file.ready().covers(range));
        }
    }

    /// Records that a block has arrived and is valid.
    ///
    /// Releases the block's readers, and lets a hasher thread add the block to the file's digest.
    pub(super) fn block_ready(&self, file: &Arc<File>, block: BlockIndex, source: BlockState) -> AfterBlock {
        self.arrived.with(|blocks| blocks.remove(&(file.id(), block)));
        self.tries.on_success(Step::Block(file.id(), block));
        let after_block = self.queue.block_ready(file.id(), block, source);
        self.release_readers_of_parts(file);

        if file.needs_hashing() {
            self.hashers.follow(file, /* waiter */ None);
        }
        self.hurry_hashers_at_end();
        after_block
    }

    /// Ends the wait for full batches of MD5s, if too few bytes are left to fill one.
    pub(super) fn hurry_hashers_at_end(&self) {
        if self.queue.missing_bytes() <= MAX_WAITING_BYTES {
            self.hashers.hurry_all();
        }
    }

    /// Calls `done` when the file is complete, or when only the calculation of its digest is outstanding.
    pub(super) fn await_completion(&self, file: FileId, done: FetchCallback) {
        self.completion_waiters.with(|waiters| waiters.push((file, done)));

        // Check only after registering the callback, because the file may become complete at any moment.
        // A full file may still wait for its own digest, or for the digest of the tar archive that contains it.
        let lacks_digest =
            self.checksums.in_archives.with(|files| files.contains(&file)) || self.hashers.is_awaited(file);
        if lacks_digest || self.model.file(file).is_some_and(|file| file.is_complete()) {
            self.notify_completion(file);
        }
    }

    /// Runs the callbacks of [`Self::await_completion`].
    pub(super) fn notify_completion(&self, file: FileId) {
        let completed: Vec<_> =
            self.completion_waiters.with(|waiters| waiters.extract_if(.., |(id, _)| *id == file).collect());
        for (_, done) in completed {
            done(Ok(()));
        }
    }

    /// A number that grows while bytes arrive from any source.
    pub(super) fn total_progress(&self) -> u64 {
        let counts = self.queue.counts();
        self.stall_detector.total_progress() + counts.bytes_fetched + counts.bytes_copied
    }

    /// Records the cause of a failure that leads to a retry.
    pub(super) fn record_failure(&self, error: &RequestError) {
        self.last_failure.with(|last| *last = LastFailure::new(error));
    }

    /// Reports a file as refused if `error`, which ended the last try of one of its steps, ends the load.
    pub(super) fn report_last_try(&self, file: FileId, stop: Stop, error: &RequestError) {
        if stop.ends_load {
            self.send_event(Event::Refused(file, error_chain(error)));
        }
    }

    /// Fails a file permanently.
    pub(super) fn fail_file(&self, file: FileId, cause: Cause) {
        let failure = FetchError::new(cause);
        if self.queue.fail_file(file, &failure, Self::log_failed_file) {
            self.send_event(Event::Failed(file, failure));
        }
    }

    pub(super) fn log_failed_file(failure: &FetchError) {
        tracing::error!(
            event = "file_failed",
            errno = %FetchError::ERRNO,
            cause = failure.error_chain(),
            "file failed permanently; all its readers get an error"
        );
    }

    pub(super) fn send_event(&self, event: Event) {
        if self.events.send(event).is_err() {
            tracing::debug!(event = "fetch_event_dropped", "fetch event dropped during shutdown");
        }
    }

    /// Sets how many connections may read from the object store, for the scheduler and for the crate `peer`.
    pub(super) fn set_active_connections(&self, active: u32) {
        self.queue.with_scheduler(|scheduler| scheduler.set_connections(active.max(self.min_shares)));
        if let Some(peers) = &self.peers {
            // The connections with the highest numbers are held in reserve, so `reserved().start` is the count of the
            // others. Requests to peers need `peer_slots` of those, and the rest may read from the store.
            let left_by_peers = self.connections.reserved().start.saturating_sub(self.peer_slots);
            peers.set_origin_slots(active.min(left_by_peers).min(self.max_origin_reads).max(1));
            self.queue.wake();
        }
    }

    /// Adjusts a connection's number, so that `peer_slots` more connections are active while this node has peers.
    ///
    /// A connection is active if its number is below the current limit. For example, with a limit of 4 and 2 peer
    /// slots, the numbers 0 to 5 map to numbers below 4. The reserved connections keep their numbers.
    pub(super) fn number_among_peers(&self, number: u32) -> u32 {
        let is_reserved = self.connections.reserved().contains(&number);
        if is_reserved { number } else { number.saturating_sub(self.peer_slots) }
    }

    /// Whether a connection should return its blocks to the queue after a failed request, because the limit on
    /// concurrent reads has fallen.
    pub(super) fn is_surplus(&self, number: u32) -> bool {
        match &self.peers {
            Some(peers) if !self.queue.has_no_peers() => peers.has_surplus_reads(),
            _ => self.connections.is_surplus(number),
        }
    }

    /// Waits until the rate limits allow `bytes`. `is_awaited` returns whether a reader waits for these bytes.
    pub(super) async fn acquire_bandwidth(
        &self,
        bytes: u64,
        is_from_origin: bool,
        is_awaited: impl Fn() -> bool,
    ) {
        let wait_start = self.peers.as_ref().map(|peers| (peers, Instant::now()));
        // The second argument is this node's share of the limit. This limit is not shared with peers, so it is 1.
        self.rate_limiter.acquire(bytes, || 1.0, &is_awaited).await;
        if let Some((peers, began)) = wait_start
            && began.elapsed() > MAX_BANDWIDTH_WAIT
        {
            peers.on_bandwidth_limited();
        }

        if is_from_origin {
            // `peer` calculates the share of this node from the nodes that are present.
            let share = || self.peers.as_ref().map_or(1.0, Peers::origin_share);
            self.origin_rate_limiter.acquire(bytes, share, is_awaited).await;
        }
    }

    /// About how many bytes this node has yet to request from the object store.
    pub(super) fn missing_origin_bytes(&self) -> u64 {
        self.queue.missing_bytes() / self.peers.as_ref().map_or(1, Peers::owner_count)
    }

    /// Makes this node and its peers slow down, because the object store throttles requests.
    pub(super) fn on_throttled(&self) {
        self.connections.with(|path| path.on_throttled(Instant::now()));
        if let Some(peers) = &self.peers {
            peers.on_throttled();
        }
    }
}

/// Adds the model's files to `scheduler`, and builds the queue around it.
fn initial_queue(model: &ModelFiles, mut scheduler: BlockScheduler, peers: Option<&Peers>) -> Queue {
    let mut full = VecDeque::new();
    for file in model.files() {
        // The closure tells the scheduler which blocks need no download.
        scheduler.add_file(file.layout(), |block| !file.lacks_bytes() || file.ready().is_ready(block));
        // The blocks of a streamed file stay in memory until they are read, so do not fetch ahead of its reader.
        if file.is_streamed() {
            scheduler.change(file.id(), |blocks| blocks.forbid_readahead());
        }
        if file.ready().is_full() && !file.is_complete() {
            full.push_back(file.id());
        }
    }

    let queue = Queue::new(scheduler, full, peers.cloned());
    for file in model.files() {
        // A file is *unproven* if it has yet to be compared with its object in the store. Until that comparison, none
        // of its blocks is fetched, and its readers wait.
        if file.is_unproven() {
            queue.suspend_file(file.id());
        }
    }
    queue
}

/// Raises the limit on open files, and returns how many connections may be open. See [`DESCRIPTOR_RATIO`].
fn max_connections_by_descriptors() -> u32 {
    // If the limit is unknown, the result is 0. The caller then uses only the configured number of connections.
    let limit = process::raise_nofile_limit().unwrap_or(0);
    let free = limit.saturating_sub(process::count_open_fds().unwrap_or(0) as u64);
    u32::try_from(free / DESCRIPTOR_RATIO).unwrap_or(u32::MAX)
}

/// Progress of the shutdown of all threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShutdownPhase {
    Running,
    /// Blocks in flight may finish, but failed requests are not retried.
    Draining,
    /// All tasks are aborted.
    Halted,
}
