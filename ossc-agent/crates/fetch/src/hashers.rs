//! Runs the threads that calculate the digests of files during a download.
//!
//! Each file is verified against the digest that its store reports, such as a SHA-256. The threads hash a file's blocks
//! as they become ready, while the bytes are still in the page cache. The threads have a lower priority than the
//! connections and the programs that read the model.
//!
//! Each file, or each part of a multipart upload, has its own [task](ossc_modeldir::HashTask). So several threads can
//! work on a file that has one hash for each part. One thread can also run several MD5 tasks at once, as a batch
//! (`hash_queue`). The crate `modeldir` implements the algorithms.
//!
//! A CRC-64 needs none of these threads, because it is calculated while the bytes are received.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use super::hash_queue::{Choice, Entry, HashQueue, Kind};
use ossc_base::{Algorithm, Digest, FileId, lock};
use ossc_modeldir::{Error, File, HashTask, Hasher};
use ossc_origin::Archive;
use ossc_sys::{privileges, process};

/// The hashing threads, which exist only while they have work.
pub(super) struct Hashers {
    /// A Tokio runtime that is used only for its pool of blocking threads. It is an `Option` so that `drop` can take
    /// it.
    pool: Option<Runtime>,
    state: Arc<State>,
}

struct State {
    work: Mutex<Work>,
    hashed_blocks: AtomicU64,
    is_stopped: AtomicBool,
}

/// What the threads have to do.
struct Work {
    /// Files that are being hashed, or wait for a thread.
    jobs: HashMap<FileId, Job>,
    /// Files that have new ready blocks. A thread must call `take_hash_tasks` on each of them.
    changed: VecDeque<Arc<File>>,
    queue: HashQueue<HashTask>,
    /// See [`Hashers::hurry`].
    hurried: HashSet<FileId>,
    /// See [`Hashers::hurry_all`].
    is_ending: bool,
    /// Number of further threads that may start.
    spare_threads: usize,
}

/// The hashing of one file.
struct Job {
    file: Arc<File>,
    /// Number of the file's tasks that are queued or running. The job ends when this reaches zero.
    ///
    /// A pending call of `take_hash_tasks` counts as one more task, so that the job does not end before that call.
    tasks: usize,
    /// Whether the file is in [`Work::changed`].
    is_changed: bool,
    /// The first error of a task since `waiter` was set.
    error: Option<Error>,
    /// Sends the result to the caller that waits for the digest, in order to finalize the file.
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

        let work = Work {
            jobs: HashMap::new(),
            changed: VecDeque::new(),
            queue: HashQueue::new(threads),
            hurried: HashSet::new(),
            is_ending: false,
            spare_threads: threads,
        };
        let state = State {
            work: Mutex::new(work),
            hashed_blocks: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
        };
        Ok(Self { pool: Some(pool.build()?), state: Arc::new(state) })
    }

    /// Tells the threads that a file has new ready blocks to hash.
    ///
    /// After the last block, the caller that finalizes the file passes a `waiter`. The waiter receives the result when
    /// the hashing is done.
    pub(super) fn follow(&self, file: &Arc<File>, waiter: Option<oneshot::Sender<Result<(), Error>>>) {
        let mut work = lock(&self.state.work);
        let new_job =
            || Job { file: Arc::clone(file), tasks: 0, is_changed: false, error: None, waiter: None };
        let job = work.jobs.entry(file.id()).or_insert_with(new_job);
        if waiter.is_some() {
            job.waiter = waiter;
        }
        if !job.is_changed {
            job.is_changed = true;
            job.tasks += 1;
            work.changed.push_back(Arc::clone(file));
        }
        self.start_thread(work);
    }

    /// Says that a file is needed soon. Once all its blocks have arrived, its tasks do not wait for a full batch.
    pub(super) fn hurry(&self, file: FileId) {
        let mut work = lock(&self.state.work);
        if work.hurried.insert(file) && work.is_awaited(file) {
            self.start_thread(work);
        }
    }

    /// Says that the load is about to end, so that no task waits for a full batch any more.
    pub(super) fn hurry_all(&self) {
        let mut work = lock(&self.state.work);
        let was_ending = std::mem::replace(&mut work.is_ending, true);
        if !was_ending && work.choose().is_some() {
            self.start_thread(work);
        }
    }

    /// Starts another thread, unless all are running.
    fn start_thread(&self, mut work: MutexGuard<'_, Work>) {
        let Some(pool) = &self.pool else { return };

        let has_thread = work.reserve_thread();
        drop(work);
        if has_thread {
            self.state.spawn(pool.handle());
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

    /// Whether all blocks of a file have arrived, and only its digest is still missing.
    pub(super) fn is_awaited(&self, file: FileId) -> bool {
        lock(&self.state.work).is_awaited(file)
    }

    /// The algorithm of a digest that a waiter needs, and that cannot be split among threads. `None` if there is none.
    pub(super) fn awaited_undivided_digest(&self) -> Option<Algorithm> {
        let work = lock(&self.state.work);
        work.jobs.values().filter(|job| job.waiter.is_some()).find_map(|job| job.file.undivided_digest())
    }

    /// A number that grows while blocks are hashed.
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

    /// Starts a thread that [`Work::reserve_thread`] has granted.
    fn spawn(self: &Arc<Self>, pool: &Handle) {
        let state = Arc::clone(self);
        pool.spawn_blocking(move || state.run());
    }

    /// Collects tasks and runs them, until none should run now.
    fn run(self: &Arc<Self>) {
        let mut buffer = Vec::new();
        let mut work = lock(&self.work);

        while !self.is_stopped.load(Ordering::Relaxed) {
            if let Some(file) = work.next_changed() {
                // `take_hash_tasks` may wait for a write to the file. Release `work` meanwhile, because the connections
                // need that lock in `follow`.
                drop(work);
                let tasks = file.take_hash_tasks();

                work = lock(&self.work);
                work.add_tasks(file.id(), tasks);
                continue;
            }

            let Some(choice) = work.choose() else { break };
            let batch = work.queue.take(choice);
            // If another batch could run as well, start another thread for it.
            let needs_thread = work.choose().is_some() && work.reserve_thread();
            drop(work);
            if needs_thread {
                self.spawn(&Handle::current());
            }

            let count = batch.len();
            let Outcome { resumed, ended } = run_batch(batch, &mut buffer);
            self.hashed_blocks.fetch_add(1, Ordering::Relaxed);

            work = lock(&self.work);
            work.queue.end(choice, count, resumed);
            for (file, error) in ended {
                work.end_task(file, error);
            }
        }
        work.spare_threads += 1;
    }
}

/// What has become of the tasks of a batch.
#[derive(Default)]
struct Outcome {
    /// The tasks that can run again.
    resumed: Vec<Entry<HashTask>>,
    /// For each task that has ended: its file, and its error if it failed.
    ended: Vec<(FileId, Option<Error>)>,
}

/// Hashes up to one block for each task.
fn run_batch(mut batch: Vec<Entry<HashTask>>, buffer: &mut Vec<u8>) -> Outcome {
    let mut tasks: Vec<_> = batch.iter_mut().map(|entry| &mut entry.task).collect();
    HashTask::run_all(&mut tasks, buffer);

    let mut outcome = Outcome::default();
    for Entry { task, kind, since, .. } in batch {
        let file = task.file();
        match task.resume() {
            Ok(Some(task)) => {
                let missing_bytes = task.missing_bytes();
                outcome.resumed.push(Entry { task, kind, missing_bytes, since });
            }
            Ok(None) => outcome.ended.push((file, None)),
            Err(error) => outcome.ended.push((file, Some(error))),
        }
    }
    outcome
}

impl Work {
    fn is_awaited(&self, file: FileId) -> bool {
        self.jobs.get(&file).is_some_and(|job| job.waiter.is_some())
    }

    /// Chooses the next batch.
    fn choose(&self) -> Option<Choice> {
        let is_needed_now = |file| self.hurried.contains(&file) && self.is_awaited(file);
        self.queue.choose(Instant::now(), |task| self.is_ending || is_needed_now(task.file()))
    }

    /// Returns whether another thread may start. If so, the caller must start it.
    fn reserve_thread(&mut self) -> bool {
        if self.spare_threads == 0 {
            return false;
        }
        self.spare_threads -= 1;
        true
    }

    /// The next file to ask for its tasks. The caller must pass them to [`Self::add_tasks`].
    fn next_changed(&mut self) -> Option<Arc<File>> {
        let file = self.changed.pop_front()?;
        self.jobs.get_mut(&file.id())?.is_changed = false;
        Some(file)
    }

    fn add_tasks(&mut self, file: FileId, tasks: Vec<HashTask>) {
        if let Some(job) = self.jobs.get_mut(&file) {
            job.tasks += tasks.len();
        }

        let since = Instant::now();
        for task in tasks {
            let missing_bytes = task.missing_bytes();
            let kind = Kind::of(task.expected(), missing_bytes);
            self.queue.push(Entry { task, kind, missing_bytes, since });
        }
        // `follow` has counted the call of `take_hash_tasks` as a task, which ends here.
        self.end_task(file, None);
    }

    /// Records the end of a task. The last task of a file removes its job, and notifies the waiter.
    fn end_task(&mut self, file: FileId, error: Option<Error>) {
        let Some(job) = self.jobs.get_mut(&file) else { return };
        // Without a waiter, an error is ignored, because the next ready block leads to another try.
        if job.waiter.is_some() && job.error.is_none() {
            job.error = error;
        }

        job.tasks -= 1;
        if job.tasks == 0
            && let Some(Job { waiter: Some(waiter), error, .. }) = self.jobs.remove(&file)
        {
            // The receiver is gone if its task was aborted.
            waiter.send(error.map_or(Ok(()), Err)).ok();
        }
    }
}
