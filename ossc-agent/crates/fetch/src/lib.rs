//! Downloads the blocks of a model's files, the most urgent blocks first.
//!
//! A program can read a model's files while they are still being downloaded. When such a reader needs missing bytes,
//! the gate blocks it, and *demands* the bytes from the `Fetcher`. The agent *plans* the ranges that readers will
//! probably need next. All other blocks are fetched in the background.
//!
//! Worker threads take runs of adjacent blocks from one queue. They fetch the blocks from the object store or from
//! [peers](ossc_peer), and write the bytes directly into the files. Each block is fetched once, however many readers
//! wait for it. If a whole block would take long, the part that a reader needs is fetched first.
//!
//! Failed requests are retried while readers wait, up to the reader timeout. A permanent failure is logged once with
//! its cause. Only the readers that wait for the failed block receive an errno.
//!
//! `ModelFiles` in the crate `modeldir` records which blocks are ready. Once all of a file's blocks are ready, this
//! crate finalizes the full file and verifies its checksum. The file is then complete.

mod awaited;
mod buffers;
mod checksums;
mod config;
mod connection;
mod connections;
mod context;
mod copy;
mod error;
mod faster_way;
mod hash_queue;
mod hashers;
mod load_progress;
mod nic_balancer;
mod parts;
mod peer_source;
mod primitives;
mod progress;
mod queue;
mod rate_limit;
mod request_meter;
mod request_size;
mod retry;
mod scheduler;
mod stall_detector;
mod stragglers;
mod sync;
mod term_limiter;
mod terms;
mod transfer;
mod waiters;
mod watchers;
mod worker;
mod worker_threads;
mod write_slots;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;

pub use config::FetchConfig;
pub use context::DESCRIPTOR_RATIO;
pub use error::{FetchError, LastFailure, StartError};
pub use load_progress::LoadProgress;
pub use progress::{
    BlockState, ConnectionStats, Event, FetchStats, FileCounts, FileState, NicStats, PriorityStats, Progress,
};
pub use waiters::FetchCallback;

use self::connection::Connection;
use self::context::{FetchContext, ShutdownPhase};
use self::error::Cause;
use self::retry::RetryPolicy;
use self::worker::Connector;
use self::worker_threads::WorkerThreads;
use ossc_base::{BlockIndex, ByteRange, FileId, Layout, Priority};
use ossc_modeldir::ModelFiles;
use ossc_peer::Peers;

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
    /// Starts the threads. Called by the agent after `ModelFiles` has created the files.
    ///
    /// Nothing is fetched until it is requested. However, files that an earlier run filled and did not finalize are
    /// finalized at once.
    ///
    /// # Errors
    /// If the kernel refuses to create a thread.
    pub fn start(
        config: &FetchConfig,
        model: Arc<ModelFiles>,
        client: ossc_origin::Client,
        peers: Option<Peers>,
        events: UnboundedSender<Event>,
    ) -> Result<Self, StartError> {
        let nics = config.nics.clone();
        let connect: Connector<ossc_origin::Connection> =
            Arc::new(move |nic| client.connection(nics.get(nic).cloned()));

        Self::start_with(config, model, &connect, RetryPolicy::new(config), peers, events)
    }

    fn start_with<C: Connection + 'static>(
        config: &FetchConfig,
        model: Arc<ModelFiles>,
        connect: &Connector<C>,
        retry: RetryPolicy,
        peers: Option<Peers>,
        events: UnboundedSender<Event>,
    ) -> Result<Self, StartError> {
        let shared = Arc::new(FetchContext::new(config, model, retry, peers, events)?);
        let threads = WorkerThreads::start(&shared, connect, config.threads.get())?;
        Ok(Self { shared, threads: Arc::new(threads) })
    }

    /// Lets the connections start fetching, if they were paused (see [`FetchConfig::is_paused`]).
    pub fn resume(&self) {
        self.shared.connections.resume();
    }

    /// Fetches `range` before everything else, because a reader waits for it, and then calls `done`.
    ///
    /// Calls `done` at once if the range is ready or its file has failed. Called by the gate.
    pub fn demand(&self, file: FileId, range: ByteRange, done: FetchCallback) {
        self.shared.hashers.hurry(file);
        self.request(file, range, Priority::Demand, done);
    }

    /// Calls `done` once a file whose blocks have all arrived is verified and has its timestamps. Called by the gate.
    ///
    /// A hash such as SHA-256 must be computed over the bytes in order, which may last beyond the download. `done` does
    /// not wait for such a hash. If the file fails ([`Event::Failed`]), `done` is never called.
    pub fn await_completion(&self, file: FileId, done: FetchCallback) {
        self.shared.await_completion(file, done);
    }

    /// Queues `range` behind the other planned ranges, and calls `done` when the range is ready or has failed.
    ///
    /// The agent uses this function to read the header of a model file. From the header it learns which ranges
    /// readers need first.
    pub fn plan_then(&self, file: FileId, range: ByteRange, done: FetchCallback) {
        self.request(file, range, Priority::Planned, done);
    }

    fn request(&self, file: FileId, range: ByteRange, priority: Priority, done: FetchCallback) {
        let Some(stored) = self.shared.model.file(file) else {
            return done(Err(FetchError::new(Cause::UnknownFile(file))));
        };
        if stored.ready().covers(range) {
            return done(Ok(()));
        }

        // `part_policy` is `Some` if whole blocks arrive too slowly. The reader's own bytes are then fetched first.
        if priority == Priority::Demand
            && let Some(policy) = self.shared.part_policy(stored)
        {
            self.shared.queue.request_parts(file, range, policy);
        }
        self.shared.queue.request(file, range, priority, |block| stored.ready().is_ready(block), done);
        // The parts may have arrived before `done` was registered just above. Nothing else would then call `done`.
        self.shared.release_readers_of_parts(stored);

        if priority != Priority::Demand {
            return;
        }
        // A reader now waits for these blocks. Tell the peers and the rate limiters, so that they serve the blocks
        // first.
        if let Some(peers) = &self.shared.peers {
            peers.prioritize(file, &stored.layout().blocks_of(range));
        }
        self.shared.rate_limiter.recheck_priority();
        self.shared.origin_rate_limiter.recheck_priority();
    }

    /// Whether this block is ready in `ModelFiles`.
    fn is_ready(&self, file: FileId, block: BlockIndex) -> bool {
        self.shared.model.file(file).is_some_and(|file| file.ready().is_ready(block))
    }

    /// Plans `range` after the ranges that are already planned. Ranges that readers wait for still come first. Called
    /// by the agent.
    pub fn plan(&self, file: FileId, range: ByteRange) {
        self.shared.queue.plan(file, range);
    }

    /// Plans `ranges`, which readers are about to need, before everything else that is planned.
    ///
    /// These ranges replace those of the previous call. Called by the agent whenever its prediction changes.
    pub fn plan_readahead(&self, ranges: &[(FileId, ByteRange)]) {
        self.shared.queue.plan_readahead(ranges);
    }

    /// Plans a whole file before the other planned ranges, at an operator's request. Returns the number of missing
    /// bytes.
    pub fn plan_first(&self, file: FileId) -> u64 {
        let Some(stored) = self.shared.model.file(file) else { return 0 };
        let size = stored.size();
        self.shared.hashers.hurry(file);
        self.shared.queue.plan_first(file, ByteRange::new(0, size));
        size - stored.ready().bytes()
    }

    /// Starts to fetch all blocks that are neither demanded nor planned, file by file. The agent calls this function
    /// after it has planned the default order of the ranges.
    pub fn start_background(&self) {
        self.shared.queue.start_background();
    }

    /// Wakes an idle connection to check which blocks peers offer. Called by the agent when peers announce blocks.
    pub fn wake(&self) {
        self.shared.queue.wake();
    }

    /// Current progress of the load. The call is cheap, but it takes the queue's lock.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let files = self.shared.model.files();
        Progress {
            bytes_total: files.iter().map(|file| file.size()).sum(),
            bytes_ready: files.iter().map(|file| file.ready().bytes()).sum(),
            bytes_in_flight: self.bytes_in_flight(),
            counts: self.shared.queue.counts(),
            waiting_readers: self.shared.queue.waiting_readers(),
        }
    }

    /// Returns the number of written bytes in the blocks that are not ready yet.
    fn bytes_in_flight(&self) -> u64 {
        self.shared.arrived.with(|blocks| {
            // For each block, `arrived` has a bit mask of the written slices. A request may keep writing slices after a
            // second request has completed the block. Remove such blocks, because they already count as ready.
            blocks.retain(|(file, block), _| !self.is_ready(*file, *block));
            blocks.values().map(|slices| u64::from(slices.count_ones()) * Layout::SLICE_BYTES).sum()
        })
    }

    /// Returns a number that grows while bytes arrive or are hashed, and the reason why the latest request failed.
    #[must_use]
    pub fn activity(&self) -> (u64, LastFailure) {
        let steps = self.shared.total_progress() + self.shared.hashers.hashed_blocks();
        (steps, self.shared.last_failure.with(|last| last.clone()))
    }

    /// The error of the first write that failed. The fetcher keeps retrying such blocks.
    #[must_use]
    pub fn write_error(&self) -> Option<std::io::Error> {
        self.shared.write_error.get().map(|errno| (*errno).into())
    }

    /// Returns the numbers of started and queued blocks for each priority, the most urgent priority first.
    ///
    /// Holds the queue's lock while it counts, which takes less than a millisecond for each thousand blocks.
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

    /// Stops fetching a file until [`Self::resume_file`] is called. Its readers wait meanwhile.
    ///
    /// The agent calls this function before it evicts a complete file, which frees the file's memory.
    pub fn suspend_file(&self, file: FileId) {
        self.shared.queue.suspend_file(file);
    }

    /// Ends [`Self::suspend_file`].
    ///
    /// The agent calls this function after the eviction has succeeded or failed, or after the file was compared with
    /// its object ([`File::compare`]). An evicted file is not fetched again until a reader, a peer or an operator
    /// requests it.
    ///
    /// [`File::compare`]: ossc_modeldir::File::compare
    pub fn resume_file(&self, file: FileId) {
        self.shared.queue.resume_file(file, |block| self.is_ready(file, block));
    }

    /// Numbers of complete and evicted files.
    #[must_use]
    pub fn file_counts(&self) -> FileCounts {
        FileCounts::from_states(&self.file_states())
    }

    /// Connections to the object store, in total and for each NIC.
    #[must_use]
    pub fn connection_stats(&self) -> ConnectionStats {
        let (active, max) = self.shared.connections.active_and_max();
        ConnectionStats { active, max, nics: self.shared.nics.stats() }
    }

    /// Shuts the fetcher down, and blocks the calling thread until that is done.
    ///
    /// The fetcher stops handing out work, and waits up to `timeout` for the blocks in flight. It then joins the
    /// threads, and fails all remaining requests of readers. Later demands fail at once.
    pub fn drain(&self, timeout: Duration) {
        // If the load is complete, no block in flight is needed, so the remaining requests are aborted at once.
        let is_complete = self.file_counts().is_load_complete();
        self.threads
            .drain(if is_complete { ShutdownPhase::Halted } else { ShutdownPhase::Draining }, timeout);
        self.shared.hashers.stop();
    }

    /// Like [`Self::drain`], but does not wait for the blocks in flight.
    pub fn abort(&self) {
        self.threads.drain(ShutdownPhase::Halted, Duration::MAX);
        self.shared.hashers.stop();
    }
}

#[cfg(test)]
mod tests;
