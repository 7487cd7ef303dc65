//! Fetches blocks from object stores and peers into the model files, by priority. The gate requests ranges for held
//! readers, and the agent plans the order and starts the background. Worker threads take extents from one queue and
//! write them from the connections directly into the files. Each block is fetched once, however many readers wait for
//! it. Where a block takes long, a reader gets its own part of it first (`parts`).
//!
//! Failures are retried while readers wait, up to the reader timeout. A permanent failure reaches exactly the readers
//! that wait for the block, as an errno, and the log once with its cause. The gate decides which readers are held, and
//! `ModelFiles` knows which blocks are ready.

mod block_checks;
mod buffers;
mod checksums;
mod connection;
mod connections;
mod context;
mod copy;
mod error;
mod file_sink;
mod full_disk;
mod hashers;
mod introspect;
mod nic_balancer;
mod parts;
mod peer_source;
mod progress;
mod queue;
mod rate_limit;
mod reader_timeout;
mod request_size;
mod retry;
mod scheduler;
mod stall_detector;
mod sync;
mod transfer;
mod waiters;
mod worker;
mod worker_threads;
mod write_slots;

use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;

pub use context::DESCRIPTOR_RATIO;
pub use error::{FetchError, LastFailure};
pub use introspect::{BlockState, ConnectionStats, NicStats};
pub use progress::{FetchStats, FileCounts, FileState, PriorityStats, Progress};

use self::connection::Connection;
use self::context::FetchContext;
use self::hashers::Hashers;
use self::retry::RetryPolicy;
use self::worker::Connector;
use self::worker_threads::WorkerThreads;
use ossc_base::{BlockIndex, ByteRange, FileId, Nic, Priority};
use ossc_modeldir::ModelFiles;
use ossc_peer::Peers;

/// Synchronization primitives for `sync`.
mod primitives {
    pub(super) use std::sync::Mutex;
    pub(super) use tokio::sync::Notify;
    pub(super) use tokio::time::sleep_until;
}

/// Default maximum of threads: at 100 Gbit/s, 16 threads move less than 1 GB/s each.
const MAX_THREADS: u32 = 16;
/// Default connections per thread, half of which request blocks from peers: enough to fill a link between nodes.
const CONNECTIONS_PER_THREAD: u32 = 8;
/// Their default maximum for all threads.
const MAX_CONNECTIONS_WITH_PEERS: u32 = 96;
/// Most blocks that are requested from peers at a time. With more, each would only arrive later.
const MAX_PEER_SLOTS: u32 = 16;
/// Default maximum of connections to the object store: the 1000 that AWS's own client takes for 400 Gbit/s (`aws-c-s3`,
/// `s3_client.c`), a quarter more that use the link while others wait for a response, and the spare ones.
const MAX_CONNECTIONS: u32 = 1280;

/// Default number of tries per request, up to 25 s with the backoff between them.
const TRIES: u32 = 8;
/// Default time that a reader waits without any success: longer than engines and Kubernetes wait by default, 10 to 30
/// minutes, so that those decide whether a start has failed.
const READER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Default pause before planned and background work retry a file that could not be fetched: long enough not to
/// overload the object store, short enough that a load continues by itself after an outage.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Settings of the fetcher.
#[derive(Debug, Clone)]
pub struct Config {
    /// Worker threads.
    pub threads: NonZeroU32,
    /// Connections per thread, of which [`Self::peer_slots`] follows.
    pub connections_per_thread: NonZeroU32,
    /// Maximum of connections to the object store; how many are active at once depends on the path.
    pub max_connections: NonZeroU32,
    /// NICs to connect through; if empty, the routing table decides.
    pub nics: Vec<Nic>,
    /// Tries of a request that makes no progress, including the first one.
    pub tries: NonZeroU32,
    /// After the last try, how long only demands fetch from the file.
    pub retry_pause: Duration,
    /// How long a reader waits for bytes without any success before it gets an error; `None`: up to the last try.
    pub reader_timeout: Option<Duration>,
    /// How long readers wait while the store refuses requests, because an agent with other keys may follow.
    pub refusal_timeout: Duration,
    /// Maximum of bytes per second, for all connections together.
    pub bandwidth_limit: Option<NonZeroU64>,
    /// Maximum of bytes per second from the object store, for this node and all its peers together.
    pub origin_max_rate: Option<NonZeroU64>,
    /// Fetch nothing from the object store until [`Fetcher::resume`], or until a copy of the model has no more blocks
    /// to give ([`Fetcher::fill_from`]). For a start from such a copy without the object store, and without peers.
    pub is_paused: bool,
    /// [`Fetcher::fill_from`] may be called.
    pub has_copy: bool,
    /// Readers begin with the load, as a pod does whose mount has started it. They get parts before the path is measured, which
    /// takes as long as the first blocks.
    pub has_early_readers: bool,
}

impl Config {
    /// Connections that a load begins with.
    #[must_use]
    pub fn initial_connections(&self) -> u32 {
        connections::controller(self.max_connections.get(), self.threads.get()).limit()
    }

    /// Most blocks that are requested from peers at a time. Other connections remain for the object store, because peers wait
    /// for the blocks that this node reads.
    #[must_use]
    pub fn peer_slots(&self) -> u32 {
        (self.threads.saturating_mul(self.connections_per_thread).get() / 2).clamp(1, MAX_PEER_SLOTS)
    }

    /// Connections that a load begins with if the store does not answer at once. `object_bytes` is the average size of an object.
    #[must_use]
    pub fn distant_connections(&self, object_bytes: u64) -> u32 {
        let mut controller = connections::controller(self.max_connections.get(), self.threads.get());
        controller.on_late_first_response(object_bytes, None);
        controller.limit()
    }
}

impl Default for Config {
    fn default() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = u32::try_from(cpus).unwrap_or(MAX_THREADS).clamp(1, MAX_THREADS);
        let connections = CONNECTIONS_PER_THREAD.min(MAX_CONNECTIONS_WITH_PEERS / threads);
        let positive = |number| NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN);
        Self {
            threads: positive(threads),
            connections_per_thread: positive(connections),
            max_connections: positive(MAX_CONNECTIONS),
            nics: Vec::new(),
            tries: positive(TRIES),
            retry_pause: RETRY_PAUSE,
            reader_timeout: Some(READER_TIMEOUT),
            refusal_timeout: Duration::ZERO,
            bandwidth_limit: None,
            origin_max_rate: None,
            is_paused: false,
            has_copy: false,
            has_early_readers: false,
        }
    }
}

/// A worker thread could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot start fetch thread {number}; check the limits on threads and open files")]
pub struct StartError {
    number: u32,
    source: std::io::Error,
}

/// Called once, when a requested range is ready or has failed. Runs on a worker thread, or at once on the thread that
/// requests the range. Must not block.
pub type FetchCallback = Box<dyn FnOnce(Result<(), FetchError>) + Send>;

/// Event of a file, for the agent's event loop.
#[derive(Debug)]
pub enum Event {
    /// Every block is ready and the checksum matches (or the object store has none). Not sent for files that were
    /// complete at start.
    Complete(FileId),
    /// The object store refuses bytes of the file, for this reason, and an immediate retry cannot help. The next demand
    /// of a reader retries, and so does planned and background work after `retry_pause`.
    Refused(FileId, String),
    /// The file cannot be completed: its object was replaced, or its bytes are wrong. Sent once per file. Its ready
    /// blocks stay ready, except after wrong bytes.
    Failed(FileId, FetchError),
}

/// Handle to the queue and the workers, which all clones share. The threads stop when the last clone is dropped.
#[derive(Clone)]
pub struct Fetcher {
    shared: Arc<FetchContext>,
    threads: Arc<WorkerThreads>,
}

impl fmt::Debug for Fetcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetcher").field("progress", &self.progress()).finish_non_exhaustive()
    }
}

impl Fetcher {
    /// Starts the threads. Nothing is fetched until it is requested, but files that have all blocks from an earlier run
    /// and were not finalized are finalized now. Called by the agent when `ModelFiles` has created the files.
    ///
    /// # Errors
    /// If the kernel refuses to create a thread.
    pub fn start(
        config: &Config,
        model: Arc<ModelFiles>,
        client: ossc_origin::Client,
        peers: Option<Peers>,
        events: UnboundedSender<Event>,
    ) -> Result<Self, StartError> {
        let nics = config.nics.clone();
        let connect: Connector<ossc_origin::Connection> =
            Arc::new(move |nic| client.connection(nics.get(nic).cloned()));
        let retry = RetryPolicy {
            tries: config.tries.get(),
            backoff: RetryPolicy::backoff_up_to(config.retry_pause),
            retry_pause: config.retry_pause,
            reader_timeout: config.reader_timeout,
            ..RetryPolicy::default()
        };
        Self::start_with(config, model, &connect, retry, peers, events)
    }

    fn start_with<C: Connection + 'static>(
        config: &Config,
        model: Arc<ModelFiles>,
        connect: &Connector<C>,
        retry: RetryPolicy,
        peers: Option<Peers>,
        events: UnboundedSender<Event>,
    ) -> Result<Self, StartError> {
        let hashers =
            Hashers::new(config.threads.get() as usize).map_err(|source| StartError { number: 0, source })?;
        let shared = Arc::new(FetchContext::new(config, model, retry, peers, events, hashers));
        let threads = WorkerThreads::start(&shared, connect, config.threads.get())?;
        Ok(Self { shared, threads: Arc::new(threads) })
    }

    /// Ends a pause ([`Config::is_paused`]).
    pub fn resume(&self) {
        self.shared.connections.resume();
    }

    /// Fetches `range`, which a reader waits for, before everything else, then calls `done`. Calls it at once if the
    /// range is ready or its file has failed. Called by the gate.
    pub fn demand(&self, file: FileId, range: ByteRange, done: FetchCallback) {
        self.request(file, range, Priority::Demand, done);
    }

    /// Calls `done` when a file that has all blocks has its times, and is verified unless its digest needs the bytes in
    /// order. Never calls it if the file fails ([`Event::Failed`]). Called by the gate.
    pub fn await_completion(&self, file: FileId, done: FetchCallback) {
        self.shared.await_completion(file, done);
    }

    /// Plans `range` as [`Self::plan`] does, and calls `done` as [`Self::demand`] does. For the agent, which reads the
    /// header of a model file to plan the ranges that readers need first.
    pub fn plan_then(&self, file: FileId, range: ByteRange, done: FetchCallback) {
        self.request(file, range, Priority::Planned, done);
    }

    fn request(&self, file: FileId, range: ByteRange, priority: Priority, done: FetchCallback) {
        let stored = self.shared.model.file(file);
        if stored.is_some_and(|file| file.ready().covers(range)) {
            return done(Ok(()));
        }
        if let Some(stored) = stored.filter(|_| priority == Priority::Demand)
            && let Some(policy) = self.shared.part_policy(stored)
        {
            self.shared.queue.request_parts(file, range, policy);
        }
        let is_ready = |block| self.is_ready(file, block);
        self.shared.queue.request(file, range, priority, is_ready, done);
        // Its parts may have arrived meanwhile.
        if let Some(stored) = stored {
            self.shared.release_readers_of_parts(stored);
        }
        if priority != Priority::Demand {
            return;
        }
        if let (Some(peers), Some(stored)) = (&self.shared.peers, stored) {
            peers.prioritize(file, &stored.layout().blocks_of(range));
        }
        self.shared.rate_limiter.recheck_priority();
        self.shared.origin_rate_limiter.recheck_priority();
    }

    /// Whether `ModelFiles` has this block.
    fn is_ready(&self, file: FileId, block: BlockIndex) -> bool {
        self.shared.model.file(file).is_some_and(|file| file.ready().is_ready(block))
    }

    /// Plans `range` after the ranges that are already planned. Demands come first. Called by the agent.
    pub fn plan(&self, file: FileId, range: ByteRange) {
        self.shared.queue.plan(file, range);
    }

    /// Plans `ranges`, which readers are about to need, before everything else that is planned. They replace the ranges
    /// of the previous call. Called by the agent whenever its prediction changes.
    pub fn plan_readahead(&self, ranges: &[(FileId, ByteRange)]) {
        self.shared.queue.plan_readahead(ranges);
    }

    /// Plans a whole file before other planned ranges. Returns the number of missing bytes. Called for an operator.
    pub fn plan_first(&self, file: FileId) -> u64 {
        self.shared.queue.plan_first(file);
        self.shared.model.file(file).map_or(0, |file| file.layout().size() - file.ready().bytes())
    }

    /// Fetches this file only when it is requested, like an evicted one. Its requests in flight end, and lose their unfinished blocks.
    pub fn defer(&self, file: FileId) {
        self.shared.has_deferred.store(true, Ordering::Relaxed);
        self.shared.queue.defer(file);
    }

    /// Starts to fetch all other blocks, file by file. Called by the agent when the default order is planned.
    pub fn start_background(&self) {
        self.shared.queue.start_background();
    }

    /// Wakes an idle connection to check which blocks peers have now. Called by the agent when peers announce blocks.
    pub fn wake(&self) {
        self.shared.queue.wake();
    }

    /// Current progress of the load. Cheap; takes the queue's lock.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let files = self.shared.model.files();
        Progress {
            bytes_total: files.iter().map(|file| file.layout().size()).sum(),
            bytes_ready: files.iter().map(|file| file.ready().bytes()).sum(),
            bytes_arrived: self.shared.bytes_arrived.load(Ordering::Relaxed),
            counts: self.shared.queue.counts(),
            waiting_readers: self.shared.queue.waiting_readers(),
        }
    }

    /// A number that grows while bytes arrive or are hashed, and why the latest request failed.
    #[must_use]
    pub fn activity(&self) -> (u64, LastFailure) {
        let steps = self.shared.total_progress() + self.shared.hashers.hashed_blocks();
        (steps, self.shared.last_failure.with(|last| last.clone()))
    }

    /// The error of the first write that has failed. The fetcher tries such blocks again and again.
    #[must_use]
    pub fn write_error(&self) -> Option<std::io::Error> {
        self.shared.write_error.get().map(|errno| (*errno).into())
    }

    /// Started and queued blocks of each priority, the most urgent first. Holds the queue's lock while it counts the
    /// requested blocks: less than a millisecond for each thousand.
    #[must_use]
    pub fn priority_stats(&self) -> Vec<PriorityStats> {
        self.shared.queue.priority_stats()
    }

    /// State of each block of a file. Holds the queue's lock while it copies them.
    #[must_use]
    pub fn block_states(&self, file: FileId) -> Vec<BlockState> {
        self.shared.queue.block_states(file, |block| self.is_ready(file, block))
    }

    /// State of each file.
    #[must_use]
    pub fn file_states(&self) -> Vec<FileState> {
        let states = self.shared.queue.file_states().into_iter().zip(self.shared.model.files());
        states.map(|(state, file)| if file.is_complete() { FileState::Complete } else { state }).collect()
    }

    /// Called by the agent before `ModelFiles` evicts this complete file. Until [`Self::resume_file`], nothing of the
    /// file is fetched, and its readers wait.
    pub fn suspend_file(&self, file: FileId) {
        self.shared.queue.suspend_file(file);
    }

    /// Called by the agent after the eviction succeeded or failed, or after a file was compared ([`File::compare`]). An
    /// evicted file is not fetched again until a reader, a peer or an operator requests it.
    ///
    /// [`File::compare`]: ossc_modeldir::File::compare
    pub fn resume_file(&self, file: FileId) {
        self.shared.queue.resume_file(file, |block| self.is_ready(file, block));
    }

    /// Numbers of complete and evicted files.
    #[must_use]
    pub fn file_counts(&self) -> FileCounts {
        FileCounts::of(&self.file_states())
    }

    /// Connections to the object store, in total and for each NIC.
    #[must_use]
    pub fn connection_stats(&self) -> ConnectionStats {
        let (active, max) = self.shared.connections.active_and_max();
        ConnectionStats { active, max, nics: self.shared.nics.stats() }
    }

    /// Shuts down: hands out no more work, waits up to `timeout` for the blocks in flight, joins the threads, and fails
    /// all remaining waiters. Later demands fail at once. Blocks the calling thread.
    pub fn drain(&self, timeout: Duration) {
        self.threads.drain(&self.shared.queue, self.file_counts().is_load_complete(), timeout);
        self.shared.hashers.stop();
    }
}

#[cfg(test)]
mod tests;
