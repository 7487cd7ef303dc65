//! Threads that calculate digests while files are loaded.
//!
//! The threads hash the blocks of each file as the blocks become ready, while their bytes are still in the page
//! cache. They run at a lower priority than the connections and the processes that read the model. Several threads
//! hash one file if the kind of digest allows it. The crate `modeldir` implements the digests. A CRC-64 needs none of
//! these threads, because it is calculated while the bytes are received.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use ossc_base::{Digest, FileId, lock};
use ossc_modeldir::{Error, File, Hasher};
use ossc_origin::Archive;
use ossc_sys::{privileges, process};

/// The hashing threads, which exist only while they have work.
pub(super) struct Hashers {
    /// A Tokio runtime that is used only for its pool of blocking threads. It is an `Option` so that `drop` can take
    /// it.
    pool: Option<Runtime>,
    threads: usize,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    /// Files that are being hashed, or wait for a thread.
    jobs: Mutex<HashMap<FileId, Job>>,
    hashed_blocks: AtomicU64,
    is_stopped: AtomicBool,
}

/// The hashing of one file.
#[derive(Default)]
struct Job {
    /// Number of threads that work on the file, or are about to.
    threads: usize,
    /// The first error of one of these threads.
    error: Option<Error>,
    /// Whether a block has become ready since a thread last checked.
    has_new_blocks: bool,
    /// Receives the result on behalf of the task that finalizes the file.
    waiter: Option<oneshot::Sender<Result<(), Error>>>,
}

impl Hashers {
    pub(super) fn new(threads: usize) -> std::io::Result<Self> {
        let on_start = || {
            privileges::retain_capabilities(privileges::NONE);
            process::lower_thread_priority();
        };

        let mut pool = Builder::new_current_thread();
        pool.max_blocking_threads(threads).thread_name("ossc-hash").on_thread_start(on_start);
        Ok(Self { pool: Some(pool.build()?), threads, state: Arc::default() })
    }

    /// Starts threads that hash the ready blocks of a file, as far as its kind of digest allows.
    ///
    /// The task that finalizes the file passes a `waiter`, which receives the result when the hashing is done.
    pub(super) fn follow(&self, file: &Arc<File>, waiter: Option<oneshot::Sender<Result<(), Error>>>) {
        let Some(pool) = &self.pool else { return };
        let max_threads = if file.hashes_in_parallel() { self.threads } else { 1 };

        let mut jobs = lock(&self.state.jobs);
        let job = jobs.entry(file.id()).or_default();
        // Without a waiter, the call reports one new block, which needs at most one more thread. With a waiter, all
        // blocks have arrived, so all available threads are added.
        let available_threads = max_threads.saturating_sub(job.threads);
        let added_threads = if waiter.is_some() { available_threads } else { available_threads.min(1) };
        // Tell the running threads, if any, to check for ready blocks once more before they exit.
        job.has_new_blocks = job.threads > 0;
        job.threads += added_threads;
        if waiter.is_some() {
            job.waiter = waiter;
        }
        drop(jobs);

        for _ in 0..added_threads {
            let state = Arc::clone(&self.state);
            let file = Arc::clone(file);
            pool.spawn_blocking(move || state.run(&file));
        }
    }

    /// Starts to calculate the digest of an archive, after all blocks of its `files` have arrived. The returned
    /// receiver gets the digest, unless [`Self::stop`] is called first.
    pub(super) fn hash_archive(
        &self,
        archive: Arc<Archive>,
        files: Vec<Arc<File>>,
    ) -> oneshot::Receiver<Result<Digest, Error>> {
        let (sender, receiver) = oneshot::channel();
        let state = Arc::clone(&self.state);

        if let Some(pool) = &self.pool {
            pool.spawn_blocking(move || {
                if let Some(hashed) = state.hash_archive(&archive, files).transpose() {
                    // The receiver is gone if its task was aborted.
                    sender.send(hashed).ok();
                }
            });
        }
        receiver
    }

    /// Whether all blocks of a file have arrived, and a task waits only for its digest.
    pub(super) fn is_awaited(&self, file: FileId) -> bool {
        lock(&self.state.jobs).get(&file).is_some_and(|job| job.waiter.is_some())
    }

    /// Number of blocks that were hashed.
    pub(super) fn hashed_blocks(&self) -> u64 {
        self.state.hashed_blocks.load(Ordering::Relaxed)
    }

    /// Stops each thread after its current block.
    pub(super) fn stop(&self) {
        self.state.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Drop for Hashers {
    fn drop(&mut self) {
        self.stop();
        if let Some(pool) = self.pool.take() {
            Runtime::shutdown_background(pool);
        }
    }
}

impl State {
    /// Hashes the headers and the files of an archive, in order. `None` if the hashers are stopped.
    fn hash_archive(&self, archive: &Archive, files: Vec<Arc<File>>) -> Result<Option<Digest>, Error> {
        let mut hasher = Hasher::new(&archive.digest, archive.size);

        // `before` holds the bytes of the archive that precede the file and are not part of it, such as its tar
        // header.
        for ((before, _), file) in archive.parts.iter().zip(files) {
            hasher.update(before);
            for block in file.layout().blocks() {
                if self.is_stopped.load(Ordering::Relaxed) {
                    return Ok(None);
                }
                file.hash_range(file.layout().range_of(block), &mut hasher)?;
                self.hashed_blocks.fetch_add(1, Ordering::Relaxed);
            }
        }

        hasher.update(&archive.tail);
        Ok(Some(hasher.finish()))
    }

    /// Hashes the ready blocks of a file until none is left. The last thread to finish notifies the waiter.
    fn run(&self, file: &File) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            // `Ok(true)` means that a block was hashed, and `Ok(false)` that there was no block to hash.
            let outcome = file.hash_next_block();
            if matches!(outcome, Ok(true)) {
                self.hashed_blocks.fetch_add(1, Ordering::Relaxed);
                continue;
            }

            let mut jobs = lock(&self.jobs);
            let Some(job) = jobs.get_mut(&file.id()) else { return };
            if outcome.is_ok() && job.has_new_blocks {
                job.has_new_blocks = false;
                continue;
            }

            if job.error.is_none() {
                job.error = outcome.err();
            }
            job.threads -= 1;
            // The last thread removes the job. If there is no waiter, an error is ignored, because the next ready
            // block starts a thread that tries again.
            if job.threads == 0
                && let Some(Job { waiter: Some(waiter), error, .. }) = jobs.remove(&file.id())
            {
                // The receiver is gone if its task was aborted.
                waiter.send(error.map_or(Ok(()), Err)).ok();
            }
            return;
        }
    }
}
