//! Page cache warming: reads complete files from the disk ahead of their readers.
//!
//! A program that maps its model reads it through sequential page faults. These faults reach only a fraction of the
//! throughput that the disk delivers with parallel reads.
//!
//! The [plan](ossc_order::Plan) gives the order in which the program will read the model. This crate follows it with
//! parallel requests, and starts with the data that a reader needs next. The number of requests adapts to the
//! throughput of the disk.
//!
//! The warming normally uses only free memory. It evicts other cached data only for data that a reader will need soon,
//! because the reader would cause that eviction anyway.
//!
//! Data that no reader needs soon can be read with a low I/O priority. That helps a program that is just starting, and
//! reads its own code and libraries page by page. At normal priority, each of those pages would wait in the disk's
//! queue behind the model's data. With the I/O scheduler `mq-deadline`, each such wait lasts up to half a second.
//!
//! Files are read in *pieces* of a fixed size. Each worker thread reads one piece at a time.
//!
//! The command `ossc-agent warm` starts the warming. So does the agent, if the model's files are already complete.
//!
//! The module [`start`] has a separate job. It reads ahead the files of the program itself, such as its libraries.

mod budget;
mod schedule;
pub mod start;

use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::budget::MemoryBudget;
pub use self::budget::MemoryUse;
use self::schedule::Schedule;
use ossc_base::{ByteRange, FileId, ignore_poison, lock};
use ossc_flow::ConcurrencyLimit;
use ossc_order::Plan;
use ossc_sys::io_priority::IoPriority;
use ossc_sys::pages::PIECE_SIZE;
use ossc_sys::{page_cache, privileges};

/// Maximum number of parallel reads, and so of worker threads. With one piece for each thread, 128 MiB are in flight,
/// which saturates a fast NVMe drive.
const MAX_REQUESTS: u32 = 64;
/// How often an idle thread polls for work.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a thread polls for free memory. This interval is longer than `POLL_INTERVAL`, because memory may stay full
/// permanently, and frequent polls would then waste CPU time.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A file to read into the page cache.
pub struct WarmupFile {
    /// The file's id in the plan and in [`ReaderPositions`].
    pub id: FileId,
    /// Its open descriptor.
    pub file: Box<dyn AsFd + Send + Sync>,
    /// Size in bytes.
    pub size: u64,
    /// Name for log messages.
    pub name: String,
}

/// A function that returns the current positions of recently active readers, each as a file and an offset.
pub type ReaderPositions = Box<dyn Fn() -> Vec<(FileId, u64)> + Send + Sync>;

/// Progress of the page cache warming.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WarmupProgress {
    /// Bytes of all files.
    pub total: u64,
    /// Bytes that were in the page cache already.
    pub cached: u64,
    /// Bytes read from the disk.
    pub read: u64,
    /// Bytes of files that could not be read.
    pub failed: u64,
    /// Whether the warming waits for free memory.
    pub lacks_memory: bool,
    /// How long the warming took, or has taken so far.
    pub elapsed: Duration,
}

impl WarmupProgress {
    /// Bytes that are not processed yet.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.total.saturating_sub(self.cached + self.read + self.failed)
    }

    /// Average read throughput of the disk so far, in bytes per second.
    #[must_use]
    pub fn speed(&self) -> u64 {
        ossc_base::per_second(self.read, self.elapsed)
    }
}

/// Reports the progress, even after the [`Warmer`] was dropped.
#[derive(Debug, Clone)]
pub struct ProgressHandle(Arc<SharedState>);

impl ProgressHandle {
    /// Returns the current progress.
    #[must_use]
    pub fn progress(&self) -> WarmupProgress {
        let mut progress = *lock(&self.0.progress);
        // The stored duration is set only when the last piece is done. Until then, use the time so far.
        if progress.left() > 0 {
            progress.elapsed = self.0.started.elapsed();
        }
        progress
    }
}

/// The threads that read files into the page cache. Dropping the `Warmer` stops the threads when their current requests
/// are complete.
#[derive(Debug)]
pub struct Warmer {
    state: Arc<SharedState>,
    threads: Vec<JoinHandle<()>>,
}

struct SharedState {
    /// The files to read. The schedule refers to them by their index in this list.
    sources: Vec<WarmupFile>,
    /// Bytes that the disk reads with one request.
    request_size: u64,
    queue: Mutex<WorkQueue>,
    reader_positions: ReaderPositions,
    /// Priority of requests for data that no reader needs soon.
    background_priority: IoPriority,
    /// Decides how many of the worker threads may read at a time, from the throughput of the disk.
    limit: ConcurrencyLimit,
    is_stopping: Mutex<bool>,
    stop_signal: Condvar,
    started: Instant,
    progress: Mutex<WarmupProgress>,
}

/// The pieces that are left to read, and the memory for them.
struct WorkQueue {
    schedule: Schedule,
    budget: MemoryBudget,
}

/// What a worker thread does next.
enum Task<'a> {
    /// Read this range of a file, for which memory is reserved.
    Read { source: &'a WarmupFile, range: ByteRange, priority: IoPriority },
    /// Pause for this long, then ask for the next task.
    Pause(Duration),
    /// Exit, because no piece is left.
    Exit,
}

impl Warmer {
    /// Starts to read the files in `sources` into the page cache. The ranges of `plan` are read first, in their order,
    /// and then the rest of the files sequentially. Data that no reader needs soon is read with the priority
    /// `background`.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn start(
        sources: Vec<WarmupFile>,
        plan: &Plan,
        reader_positions: ReaderPositions,
        memory: MemoryUse,
        background: IoPriority,
    ) -> io::Result<Self> {
        // The request size of the first file's disk is used for all files.
        let request_size = sources
            .first()
            .map_or(page_cache::MIN_READAHEAD, |source| page_cache::readahead_size(&source.file));
        let sizes: Vec<_> = sources.iter().map(|source| (source.id, source.size)).collect();
        let schedule = Schedule::new(&sizes, plan, PIECE_SIZE);
        let piece_count = schedule.len();
        let total = sizes.iter().map(|(_, size)| size).sum();

        let state = Arc::new(SharedState {
            sources,
            request_size,
            queue: Mutex::new(WorkQueue { schedule, budget: MemoryBudget::new(memory) }),
            reader_positions,
            background_priority: background,
            limit: ConcurrencyLimit::new(MAX_REQUESTS, /* threads */ 1),
            is_stopping: Mutex::default(),
            stop_signal: Condvar::new(),
            started: Instant::now(),
            progress: Mutex::new(WarmupProgress { total, ..WarmupProgress::default() }),
        });

        let mut warmer = Self { state: Arc::clone(&state), threads: Vec::new() };
        // Start one thread for each piece, but at most `MAX_REQUESTS` threads.
        let thread_count = u32::try_from(piece_count).unwrap_or(MAX_REQUESTS).min(MAX_REQUESTS);
        for number in 0..thread_count {
            let state = Arc::clone(&state);
            // The new thread keeps only the Linux capabilities in `WARMUP`.
            let thread = privileges::spawn(&format!("ossc-warm-{number}"), privileges::WARMUP, move || {
                state.run_worker(number)
            });
            match thread {
                Ok(thread) => warmer.threads.push(thread),
                // Continue with the threads that have started. They are slower, but do the same work.
                Err(error) if number > 0 => {
                    tracing::debug!(
                        event = "warmup_threads_limited",
                        %error,
                        threads = number,
                        "reading ahead with fewer threads"
                    );
                    break;
                }
                Err(error) => return Err(error),
            }
        }

        Ok(warmer)
    }

    /// Returns the current progress.
    #[must_use]
    pub fn progress(&self) -> WarmupProgress {
        self.progress_handle().progress()
    }

    /// A handle that reports the progress to other parts of the program.
    #[must_use]
    pub fn progress_handle(&self) -> ProgressHandle {
        ProgressHandle(Arc::clone(&self.state))
    }
}

impl Drop for Warmer {
    fn drop(&mut self) {
        *lock(&self.state.is_stopping) = true;
        self.state.stop_signal.notify_all();

        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!(
                    event = "warmup_thread_panicked",
                    "a read-ahead thread panicked; hint: please report this bug"
                );
            }
        }
    }
}

impl SharedState {
    fn run_worker(&self, number: u32) {
        let mut current_priority = IoPriority::default();
        loop {
            let pause = match self.next_task(number) {
                Task::Read { source, range, priority } => {
                    if priority != current_priority {
                        current_priority = priority;
                        // A failure is harmless: the thread keeps its previous priority.
                        priority.apply().ok();
                    }
                    self.read(source, range);
                    Duration::ZERO
                }
                Task::Pause(pause) => pause,
                Task::Exit => return,
            };

            let is_stopping = self.wait_for_stop(pause);
            if is_stopping {
                return;
            }
        }
    }

    /// Waits up to `timeout` for the [`Warmer`] to be dropped, and returns whether it was.
    fn wait_for_stop(&self, timeout: Duration) -> bool {
        let is_stopping = lock(&self.is_stopping);
        let waited = self.stop_signal.wait_timeout_while(is_stopping, timeout, |is_stopping| !*is_stopping);
        let (is_stopping, _) = ignore_poison(waited);
        *is_stopping
    }

    /// Applies `update` to the progress. If no bytes are left afterwards, also records how long the warming took.
    fn update_progress(&self, update: impl FnOnce(&mut WarmupProgress)) {
        let mut progress = lock(&self.progress);
        update(&mut progress);
        if progress.left() == 0 {
            progress.elapsed = self.started.elapsed();
        }
    }

    /// Assigns the next piece to worker `number`, if memory and the concurrency limit allow it.
    fn next_task(&self, number: u32) -> Task<'_> {
        let progress = *lock(&self.progress);
        if progress.left() == 0 {
            return Task::Exit;
        }
        // Only some of the workers may read at a time. The others pause, until the limit rises.
        if !self.limit.is_active(number) {
            return Task::Pause(if progress.lacks_memory { MEMORY_POLL_INTERVAL } else { POLL_INTERVAL });
        }

        let readers = (self.reader_positions)();
        let mut queue = lock(&self.queue);
        queue.schedule.set_readers(&readers);
        // `preceding_pieces` is the distance of this piece from the readers: how many pieces they will read before they
        // reach it. It is `None` if there are no readers.
        let Some((piece, preceding_pieces)) = queue.schedule.peek() else { return Task::Exit };
        let source = &self.sources[piece.source];
        let range = ByteRange::at(piece.index * PIECE_SIZE, PIECE_SIZE).clip(source.size);

        // Check the page cache before reserving memory, because cached data needs none.
        let is_cached =
            page_cache::cached_bytes(&source.file, range).is_some_and(|cached| cached >= range.len());
        // Skip a cached piece, and ask for the next task at once.
        if is_cached {
            queue.schedule.next();
            self.update_progress(|progress| progress.cached += range.len());
            return Task::Pause(Duration::ZERO);
        }

        // The budget is also told the distance in bytes, because all data between the readers and this piece must fit
        // into memory too.
        let has_memory = queue.budget.reserve(PIECE_SIZE, preceding_pieces.map(|pieces| pieces * PIECE_SIZE));
        lock(&self.progress).lacks_memory = !has_memory;
        if !has_memory {
            return Task::Pause(MEMORY_POLL_INTERVAL);
        }

        // A piece is needed soon if it is closer to a reader than one full round of parallel requests. The reader may
        // then have to wait for this request, so the request gets normal priority.
        let is_needed_soon = preceding_pieces.is_some_and(|pieces| pieces < u64::from(MAX_REQUESTS));
        let priority = if is_needed_soon { IoPriority::Normal } else { self.background_priority };
        queue.schedule.next();
        Task::Read { source, range, priority }
    }

    /// Reads a range into the page cache, and counts it as read or failed.
    fn read(&self, source: &WarmupFile, range: ByteRange) {
        let began = Instant::now();
        match page_cache::populate(&source.file, range, self.request_size) {
            Ok(()) => {
                self.update_progress(|progress| progress.read += range.len());
                let now = Instant::now();
                // The limit adapts the number of active workers to these measurements.
                self.limit.on_bytes(range.len(), now - began, now);
            }
            Err(error) => {
                let mut is_first_failure = false;
                self.update_progress(|progress| {
                    is_first_failure = progress.failed == 0;
                    progress.failed += range.len();
                });

                // Readers of this range will get the same I/O error from the kernel, so the error is not lost. Warn
                // only about the first failure, to keep the log short.
                if is_first_failure {
                    tracing::warn!(
                        event = "disk_read_failed",
                        file = source.name,
                        %range,
                        %error,
                        "cannot read a complete file from the disk, and neither can its readers; \
                         hint: check the disk"
                    );
                }
            }
        }
    }
}

impl std::fmt::Debug for SharedState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State").field("files", &self.sources.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;
    use ossc_sys::file::{cached_bytes, drop_page_cache};

    const SIZE: u64 = 24 << 20;

    /// A file whose bytes are on the disk and not in the page cache.
    fn uncached_file(id: u32, size: u64) -> WarmupFile {
        let file = tempfile::tempfile_in("/var/tmp").unwrap();
        file.write_all_at(&vec![7; usize::try_from(size).unwrap()], 0).unwrap();
        file.sync_all().unwrap();
        drop_page_cache(&file).unwrap();
        WarmupFile { id: FileId(id), file: Box::new(file), size, name: id.to_string() }
    }

    fn copy(source: &WarmupFile) -> File {
        source.file.as_fd().try_clone_to_owned().unwrap().into()
    }

    fn start(sources: Vec<WarmupFile>, max_bytes: Option<u64>) -> Warmer {
        let memory = MemoryUse { max_bytes, ..MemoryUse::default() };
        Warmer::start(sources, &Plan::new(), Box::new(Vec::new), memory, IoPriority::Idle).unwrap()
    }

    fn wait_until(warmer: &Warmer, condition: impl Fn(&WarmupProgress) -> bool) {
        let began = Instant::now();
        while !condition(&warmer.progress()) {
            assert!(began.elapsed() < Duration::from_secs(60), "{:?}", warmer.progress());
            thread::yield_now();
        }
    }

    fn wait_until_done(warmer: &Warmer) {
        wait_until(warmer, |progress| progress.left() == 0);
    }

    /// A file in memory, which the kernel cannot evict like one on a disk.
    fn cached_file(id: u32, size: u64) -> WarmupFile {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.write_all_at(&vec![7; usize::try_from(size).unwrap()], 0).unwrap();
        WarmupFile { id: FileId(id), file: Box::new(file), size, name: id.to_string() }
    }

    #[test]
    fn warmer_reads_uncached_files_and_skips_cached_ones() {
        let are_cached_afterwards = |_| {
            let sources = vec![
                uncached_file(0, SIZE),
                uncached_file(2, 5),
                uncached_file(5, 0),
                cached_file(6, 3 << 20),
            ];
            let copies: Vec<_> = sources.iter().map(copy).collect();
            let warmer = start(sources, None);
            wait_until_done(&warmer);
            let progress = warmer.progress();
            assert_eq!((progress.total, progress.left()), (SIZE + 5 + (3 << 20), 0));
            assert_eq!((progress.cached, progress.read, progress.failed), (3 << 20, SIZE + 5, 0));
            cached_bytes(&copies[0]).unwrap() >= SIZE && cached_bytes(&copies[1]).unwrap() >= 5
        };
        // The kernel may evict pages at any time, such as for DAMON.
        assert!((0..10).any(are_cached_afterwards));
    }

    #[test]
    fn warmer_respects_its_memory_limit_and_ends_when_dropped() {
        let source = uncached_file(0, SIZE);
        let copy = copy(&source);
        let warmer = start(vec![source], Some(SIZE / 2));
        wait_until(&warmer, |progress| progress.lacks_memory && progress.read > 0);
        drop(warmer);
        let cached = cached_bytes(&copy).unwrap();
        assert!(cached <= SIZE / 2, "{cached}");
    }

    #[test]
    fn warmer_reserves_no_memory_for_cached_files() {
        let warmer = start(vec![cached_file(0, SIZE)], Some(0));
        wait_until_done(&warmer);
        let progress = warmer.progress();
        assert_eq!((progress.cached, progress.read, progress.lacks_memory), (SIZE, 0, false));
    }

    #[test]
    fn warmer_counts_unreadable_files_and_reads_the_others() {
        let file = Box::new(File::open("/var/tmp").unwrap());
        let directory = WarmupFile { id: FileId(0), file, size: 9, name: "d".into() };
        let warmer = start(vec![directory, uncached_file(1, 5)], None);
        wait_until_done(&warmer);
        assert_eq!((warmer.progress().failed, warmer.progress().read), (9, 5));
    }
}
