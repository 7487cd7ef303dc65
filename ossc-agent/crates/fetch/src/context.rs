//! State that all connections of a load share, and the phases of their shutdown.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use tokio::sync::{Notify, Semaphore, mpsc};

use super::buffers::Buffers;
use super::checksums::Checksums;
use super::connections::Connections;
use super::error::LastFailure;
use super::hashers::Hashers;
use super::introspect::BlockSources;
use super::nic_balancer::NicBalancer;
use super::parts::{PartPolicy, PathEstimate};
use super::peer_source;
use super::queue::Queue;
use super::rate_limit::{ClusterRateLimiter, RateLimiter, max_reads};
use super::request_size;
use super::retry::{Refusals, RetryPolicy};
use super::scheduler::BlockScheduler;
use super::stall_detector::StallDetector;
use super::sync::Lock;
use super::write_slots::WriteSlots;
use super::{Config, Event, FetchCallback};
use ossc_base::FileId;
use ossc_modeldir::{File, ModelFiles};
use ossc_peer::Peers;
use ossc_sys::process;

/// Connections take at most one in this many of the free descriptors. The gate leaves them as many.
pub const DESCRIPTOR_RATIO: u64 = 8;
/// Shortest time between two checks of the policy for parts, each of which searches the files.
const POLICY_INTERVAL: Duration = Duration::from_millis(100);

/// State that all connections share.
pub(super) struct FetchContext {
    pub(super) model: Arc<ModelFiles>,
    pub(super) queue: Queue,
    pub(super) write_slots: WriteSlots,
    pub(super) nics: NicBalancer,
    pub(super) stall_detector: StallDetector,
    pub(super) connections: Connections,
    /// Requests are sized as if at least this many connections shared the work.
    pub(super) min_shares: u32,
    /// Number of connections that are active for peers, besides those for the object store.
    pub(super) peer_slots: u32,
    /// Most reads from the object store among peers, by the rate limit of the cluster.
    pub(super) max_origin_reads: u32,
    /// Permits to keep a whole block from a peer in memory.
    pub(super) block_buffers: Semaphore,
    /// A request was sent to the object store.
    pub(super) has_begun: AtomicBool,
    /// A file was deferred, so its requests may have to end.
    pub(super) has_deferred: AtomicBool,
    /// See [`Progress::bytes_arrived`](crate::Progress::bytes_arrived).
    pub(super) bytes_arrived: AtomicU64,
    pub(super) checksums: Checksums,
    pub(super) hashers: Hashers,
    pub(super) rate_limiter: RateLimiter,
    pub(super) origin_rate_limiter: ClusterRateLimiter,
    pub(super) events: mpsc::UnboundedSender<Event>,
    /// Callbacks for files that have all blocks and are not finalized yet.
    completion_waiters: Lock<Vec<(FileId, FetchCallback)>>,
    pub(super) retry_policy: RetryPolicy,
    /// Why the latest request failed that is sent again.
    pub(super) last_failure: Lock<LastFailure>,
    /// The errno of the first write that has failed.
    pub(super) write_error: OnceLock<Errno>,
    /// A write has failed for lack of space.
    pub(super) disk_full: Notify,
    pub(super) refusals: Lock<Refusals>,
    /// One permit, so that the ready files of complete files are written one by one.
    pub(super) ready_file_permit: Semaphore,
    /// Complete files that wait for this permit.
    pub(super) unrecorded: Lock<Vec<Arc<File>>>,
    pub(super) buffers: Buffers,
    pub(super) peers: Option<Peers>,
    /// A copy on a disk writes a block before it is checked, so no reader may have a part of it.
    has_copy: bool,
    /// See [`Config::has_early_readers`].
    has_early_readers: bool,
}

impl FetchContext {
    /// The state at the start of a load, with the blocks that `ModelFiles` has.
    pub(super) fn new(
        config: &Config,
        model: Arc<ModelFiles>,
        retry: RetryPolicy,
        peers: Option<Peers>,
        events: mpsc::UnboundedSender<Event>,
        hashers: Hashers,
    ) -> Self {
        let connections = config.threads.saturating_mul(config.connections_per_thread);
        let mut scheduler = BlockScheduler::new(connections);
        let mut full = VecDeque::new();
        for file in model.files() {
            scheduler.add_file(file.layout(), |block| !file.lacks_bytes() || file.ready().is_ready(block));
            if file.ready().is_full() && !file.is_complete() {
                full.push_back(file.id());
            }
        }
        let block_sources = model.files().iter().map(|file| {
            let mut at_start = file.ready().snapshot();
            if file.is_unproven() {
                at_start.fill(u64::MAX);
            }
            BlockSources::new(at_start)
        });
        let queue = Queue::new(scheduler, full, peers.clone()).with_block_sources(block_sources.collect());
        // Their readers wait for the comparison, and nothing is fetched.
        model.files().iter().filter(|file| file.is_unproven()).for_each(|file| queue.suspend_file(file.id()));
        let write_slots = WriteSlots::new(model.files().len(), config.threads.get());
        let limit = process::raise_nofile_limit().unwrap_or(0);
        let free = limit.saturating_sub(process::count_open_fds().unwrap_or(0) as u64);
        let by_descriptors = u32::try_from(free / DESCRIPTOR_RATIO).unwrap_or(u32::MAX);
        let block = model.files().iter().map(|file| file.layout().block_size().bytes()).max();
        let by_rate =
            config.origin_max_rate.zip(block).map_or(u32::MAX, |(rate, block)| max_reads(rate, block));
        let max = config.max_connections.get().min(by_descriptors.max(connections.get()));
        Self {
            checksums: Checksums::new(model.files().len()),
            hashers,
            has_copy: config.has_copy,
            has_early_readers: config.has_early_readers,
            model,
            queue,
            write_slots,
            nics: NicBalancer::new(config.nics.len(), Instant::now()),
            stall_detector: StallDetector::new(retry.stall_timeout),
            connections: Connections::new(max, config.threads.get(), config.is_paused),
            min_shares: connections.get(),
            peer_slots: if peers.is_some() { config.peer_slots() } else { 0 },
            max_origin_reads: by_rate,
            block_buffers: Semaphore::new(peer_source::BLOCK_BUFFERS),
            has_deferred: AtomicBool::new(false),
            has_begun: AtomicBool::new(false),
            bytes_arrived: AtomicU64::new(0),
            rate_limiter: RateLimiter::new(config.bandwidth_limit, Instant::now()),
            origin_rate_limiter: ClusterRateLimiter::new(
                config.origin_max_rate,
                peers.clone(),
                Instant::now(),
            ),
            events,
            completion_waiters: Lock::new(Vec::new()),
            retry_policy: retry,
            write_error: OnceLock::new(),
            disk_full: Notify::new(),
            last_failure: Lock::new(LastFailure::default()),
            refusals: Lock::new(Refusals::new(config.refusal_timeout)),
            peers,
            ready_file_permit: Semaphore::new(1),
            unrecorded: Lock::new(Vec::new()),
            buffers: Buffers::default(),
        }
    }

    /// How readers of this file get their bytes in parts. `None` if whole blocks do.
    pub(super) fn part_policy(&self, file: &File) -> Option<PartPolicy> {
        let path = self.connections.with(|path| PathEstimate {
            is_distant: path.is_distant() || self.has_early_readers && path.may_be_distant(),
            latency: path.latency(),
            speed: path.speed(),
            is_presumed_distant: path.is_presumed_distant(),
        });
        PartPolicy::new(file.layout().block_size(), path).filter(|_| !self.has_copy)
    }

    /// Whenever hedging begins, requests parts for the readers that already wait. They came before the path was measured.
    /// Runs until its thread ends.
    pub(super) async fn hedge_for_earlier_readers(self: Arc<Self>) {
        let mut was_hedging = false;
        loop {
            // A complete file may have the block size of an earlier load.
            let file = self.model.files().iter().find(|file| !file.is_complete());
            let hedging = file.and_then(|file| self.part_policy(file)).filter(|policy| policy.may_hedge);
            if let (false, Some(policy)) = (std::mem::replace(&mut was_hedging, hedging.is_some()), hedging) {
                self.queue.request_parts_of_readers(policy);
            }
            tokio::time::sleep(POLICY_INTERVAL).await;
            self.connections.measured().await;
        }
    }

    /// Size of the parts of the last blocks of the load. `None` if whole blocks do. With several NICs they stay whole,
    /// because parts do not move to a faster one.
    pub(super) fn last_part_bytes(&self, file: &File) -> Option<u64> {
        let block = file.layout().block_size();
        self.may_split().then(|| self.connections.with(|path| request_size::last_part_bytes(path, block)))?
    }

    /// Whether blocks may be fetched in parts that no reader waits for.
    pub(super) fn may_split(&self) -> bool {
        !self.has_copy && self.queue.has_no_peers() && !self.nics.has_several()
    }

    /// Lets the readers of a file continue whose bytes have arrived before the rest of their blocks.
    pub(super) fn release_readers_of_parts(&self, file: &File) {
        if file.ready().has_slices() {
            self.queue.release_covered(file.id(), |range| file.ready().covers(range));
        }
    }

    /// Lets the digest of a file catch up with its ready blocks.
    pub(super) fn on_block_ready(&self, file: &File) {
        if let Some(file) = self.model.file(file.id()).filter(|file| file.needs_hashing()) {
            self.hashers.follow(file, None);
        }
    }

    /// Calls `done` when the file is complete, or lacks only its digest.
    pub(super) fn await_completion(&self, file: FileId, done: FetchCallback) {
        self.completion_waiters.with(|waiters| waiters.push((file, done)));
        // Afterwards, because the file may become complete at any moment.
        if self.model.file(file).is_some_and(|file| file.is_complete()) || self.hashers.is_awaited(file) {
            self.notify_completion(file);
        }
    }

    /// Runs the callbacks of [`Self::await_completion`].
    pub(super) fn notify_completion(&self, file: FileId) {
        let done: Vec<_> =
            self.completion_waiters.with(|waiters| waiters.extract_if(.., |(id, _)| *id == file).collect());
        done.into_iter().for_each(|(_, done)| done(Ok(())));
    }

    /// A number that grows while bytes arrive from any source.
    pub(super) fn total_progress(&self) -> u64 {
        let counts = self.queue.counts();
        self.stall_detector.total_progress() + counts.bytes_fetched + counts.bytes_copied
    }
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
