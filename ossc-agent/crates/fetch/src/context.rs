//! State that all connections of a load share, and the phases of their shutdown.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{Semaphore, mpsc};

use super::introspect::BlockSources;
use super::nic_balancer::NicBalancer;
use super::queue::Queue;
use super::rate_limit::{ClusterRateLimiter, RateLimiter};
use super::retry::RetryPolicy;
use super::scheduler::BlockScheduler;
use super::stall_detector::StallDetector;
use super::sync::Lock;
use super::write_slots::WriteSlots;
use super::{Config, Event, FetchCallback};
use ossc_base::FileId;
use ossc_flow::ConcurrencyLimit;
use ossc_peer::Peers;
use ossc_store::Store;

/// Maximum of connections that have a chunk of 2 MiB in their buffer, so that the agent stays below 128 MiB.
const MAX_LARGE_BUFFERS: usize = 16;

/// State that all connections share.
pub(super) struct FetchContext {
    pub(super) store: Arc<Store>,
    pub(super) queue: Queue,
    pub(super) write_slots: WriteSlots,
    pub(super) nics: NicBalancer,
    pub(super) stall_detector: StallDetector,
    pub(super) concurrency: ConcurrencyLimit,
    pub(super) rate_limiter: RateLimiter,
    pub(super) origin_rate_limiter: ClusterRateLimiter,
    pub(super) events: mpsc::UnboundedSender<Event>,
    /// Callbacks for files that have all blocks and are not finalized yet.
    completion_waiters: Lock<Vec<(FileId, FetchCallback)>>,
    pub(super) retry_policy: RetryPolicy,
    /// Why the latest request failed that is sent again.
    pub(super) last_failure: Lock<String>,
    /// One permit, so that the ready files of complete files are written one by one.
    pub(super) ready_file_permit: Semaphore,
    /// Permits to receive chunks of 2 MiB, which bound the memory of all connections.
    pub(super) large_buffers: Semaphore,
    pub(super) peers: Option<Peers>,
    /// Maximum of bytes per request.
    pub(super) max_request_bytes: u64,
}

impl FetchContext {
    /// The state at the start of a load, with the blocks that the store has.
    pub(super) fn new(
        config: &Config,
        store: Arc<Store>,
        retry: RetryPolicy,
        peers: Option<Peers>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let connections = config.threads.saturating_mul(config.connections_per_thread);
        let mut scheduler = BlockScheduler::new(connections);
        let mut full = VecDeque::new();
        for file in store.files() {
            scheduler.add_file(file.layout(), |block| !file.lacks_bytes() || file.ready().is_ready(block));
            if file.ready().is_full() && !file.is_complete() {
                full.push_back(file.id());
            }
        }
        let block_sources = store.files().iter().map(|file| {
            let mut at_start = file.ready().snapshot();
            if file.is_unproven() {
                at_start.fill(u64::MAX);
            }
            BlockSources::new(at_start)
        });
        let queue = Queue::new(scheduler, full, peers.clone()).with_block_sources(block_sources.collect());
        // Their readers wait for the comparison, and nothing is fetched.
        store
            .files()
            .iter()
            .filter(|file| file.is_unproven())
            .for_each(|file| queue.begin_eviction(file.id()));
        let write_slots = WriteSlots::new(store.files().len(), config.threads.get());
        Self {
            store,
            queue,
            write_slots,
            nics: NicBalancer::new(config.nics.len(), Instant::now()),
            stall_detector: StallDetector::new(retry.stall_timeout),
            concurrency: ConcurrencyLimit::new(connections.get(), config.threads.get()),
            rate_limiter: RateLimiter::new(config.bandwidth_limit, Instant::now()),
            origin_rate_limiter: ClusterRateLimiter::new(
                config.origin_max_rate,
                peers.clone(),
                Instant::now(),
            ),
            events,
            completion_waiters: Lock::new(Vec::new()),
            retry_policy: retry,
            last_failure: Lock::new("nothing arrives".to_owned()),
            peers,
            ready_file_permit: Semaphore::new(1),
            large_buffers: Semaphore::new(MAX_LARGE_BUFFERS),
            max_request_bytes: config.max_request_bytes,
        }
    }

    /// Calls `done` when the file is complete.
    pub(super) fn await_completion(&self, file: FileId, done: FetchCallback) {
        self.completion_waiters.with(|waiters| waiters.push((file, done)));
        // Afterwards, because the file may become complete at any moment.
        if self.store.file(file).is_some_and(|file| file.is_complete()) {
            self.notify_completion(file);
        }
    }

    /// Runs the callbacks of a file that is complete.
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
