//! Limits the concurrent writers per file, and how many files are filled at once. Readers need one file after the
//! other, so the bandwidth goes to two files at a time. But the kernel lets only one writer at a time into a file. If
//! connections wait for each other's writes instead of the network, one more file is filled. `transfer` acquires a slot
//! for each chunk, and `worker` reports the contention of each extent. `scheduler` chooses the files.

#[cfg(test)]
mod simulation;

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::sync::Signal;
use ossc_base::FileId;

/// Length of the measuring window, as the sum of all connections' fetch times: two or more extents (`request_size`).
const WINDOW: Duration = Duration::from_millis(200);
/// Number of files that a load begins with, if there are enough threads. To begin with one and detect the contention
/// would cost a short load more than the second file costs a reader of the first, whose demands have priority anyway.
const INITIAL_PARALLEL_FILES: u32 = 2;
/// One more file is filled when connections wait for write slots for more than 1/`CONTENTION_RATIO` of their time.
const CONTENTION_RATIO: u32 = 10;

/// Concurrent writers per file: one writes, and the next one waits in the kernel, which lets it in at once. A task that
/// had to be woken first would be too late, and the file would be idle (docs/developers/data-path.md). More writers would only
/// keep processors busy, because they spin in the kernel (`rwsem_optimistic_spin`).
const SLOTS_PER_FILE: u32 = 2;

/// Write slots of all files.
pub(super) struct WriteSlots {
    /// By file. The kernel lets one writer at a time into a file anyway (`inode_lock` in
    /// `ext4_buffered_write_iter`, `xfs_file_buffered_write`, `btrfs_buffered_write`) and lets the others spin.
    /// Here, the threads of all but the next writer serve their other connections instead.
    files: Vec<FileSlots>,
    /// Number of files that the background fills at once. It never decreases, so that it does not oscillate.
    parallel_files: AtomicU32,
    /// The number of threads, because more files are never written at once.
    max_parallel_files: u32,
    /// Nanoseconds spent fetching in this window.
    fetched: AtomicU64,
    /// Nanoseconds of these that were spent waiting for write slots.
    waited: AtomicU64,
}

/// Slots of one file. A free slot goes to the first task that asks, not to the one that has waited longest, whose
/// thread may be busy with another connection while the file would be idle (a lock convoy).
#[derive(Debug, Default)]
struct FileSlots {
    taken: AtomicU32,
    released: Signal,
}

/// Permit to write to a file; dropping it releases the slot.
#[derive(Debug)]
pub(super) struct WritePermit<'a> {
    slots: &'a FileSlots,
    /// When the permit was acquired, if another writer had one at that time.
    contended_since: Option<Instant>,
}

impl FileSlots {
    fn try_acquire(&self) -> Option<WritePermit<'_>> {
        let take_one = |taken| (taken < SLOTS_PER_FILE).then_some(taken + 1);
        let before = self.taken.fetch_update(Ordering::Acquire, Ordering::Relaxed, take_one).ok()?;
        Some(WritePermit { slots: self, contended_since: (before > 0).then(Instant::now) })
    }
}

impl WritePermit<'_> {
    /// Duration of a write that may have waited for another writer; zero if there was none. Called after the write.
    pub(super) fn contended_for(&self) -> Duration {
        self.contended_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.slots.taken.fetch_sub(1, Ordering::Release);
        self.slots.released.notify_one();
    }
}

impl WriteSlots {
    pub(super) fn new(files: usize, threads: u32) -> Self {
        Self {
            files: (0..files).map(|_| FileSlots::default()).collect(),
            parallel_files: AtomicU32::new(INITIAL_PARALLEL_FILES.min(threads)),
            max_parallel_files: threads,
            fetched: AtomicU64::new(0),
            waited: AtomicU64::new(0),
        }
    }

    /// Waits for a write slot of a file, and adds the wait to `waited`.
    pub(super) async fn acquire(&self, file: FileId, waited: &mut Duration) -> Option<WritePermit<'_>> {
        let slots = self.files.get(file.index())?;
        if let Some(permit) = slots.try_acquire() {
            return Some(permit);
        }
        let began = Instant::now();
        let permit = slots.released.wait_until(|| slots.try_acquire().ok_or(None)).await;
        *waited += began.elapsed();
        Some(permit)
    }

    /// Records an extent that took `elapsed`, of which its chunks `waited` for write slots.
    pub(super) fn record_contention(&self, elapsed: Duration, waited: Duration) {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let waited = self.waited.fetch_add(nanos(waited), Ordering::Relaxed).saturating_add(nanos(waited));
        let fetched =
            self.fetched.fetch_add(nanos(elapsed), Ordering::Relaxed).saturating_add(nanos(elapsed));
        if fetched < nanos(WINDOW) {
            return;
        }
        // Another thread may do the same at this moment. A window that is too short then does no harm.
        self.waited.store(0, Ordering::Relaxed);
        self.fetched.store(0, Ordering::Relaxed);
        let files = self.parallel_files();
        if waited.saturating_mul(u64::from(CONTENTION_RATIO)) > fetched && files < self.max_parallel_files {
            self.parallel_files.store(files + 1, Ordering::Relaxed);
            tracing::debug!(
                event = "parallel_files_increased",
                files = files + 1,
                "writers of a file wait for each other; filling one more file at the same time"
            );
        }
    }

    /// Number of files that the background fills at once.
    pub(super) fn parallel_files(&self) -> u32 {
        self.parallel_files.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_pending<T>(future: &mut Pin<Box<impl Future<Output = T>>>) -> bool {
        future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    #[test]
    fn parallel_files_grow_only_under_contention_up_to_the_thread_count() {
        let write_slots = WriteSlots::new(9, 3);
        let files = [(200, 0), (200, 20), (100, 40), (100, 40), (200, 0), (900, 800), (900, 800)].map(
            |(elapsed, waited)| {
                write_slots.record_contention(Duration::from_millis(elapsed), Duration::from_millis(waited));
                write_slots.parallel_files()
            },
        );
        assert_eq!(files, [2, 2, 2, 3, 3, 3, 3]);
    }

    #[tokio::test]
    async fn contention_is_measured_and_a_free_slot_costs_none() {
        let write_slots = WriteSlots::new(1, 1);
        let mut waited = Duration::ZERO;
        let first = write_slots.acquire(FileId(0), &mut waited).await.unwrap();
        let next = write_slots.acquire(FileId(0), &mut waited).await.unwrap();
        assert!(waited.is_zero() && first.contended_for().is_zero());
        assert!(!next.contended_for().is_zero());
        let mut third = Box::pin(write_slots.acquire(FileId(0), &mut waited));
        assert!(is_pending(&mut third));
        drop(first);
        assert!(third.await.is_some());
        assert!(!waited.is_zero());
    }

    #[tokio::test]
    async fn free_slot_is_not_reserved_for_the_longest_waiter() {
        let write_slots = WriteSlots::new(1, 2);
        let (mut waited, mut not_waited) = (Duration::ZERO, Duration::ZERO);
        let held = write_slots.acquire(FileId(0), &mut not_waited).await;
        let _next = write_slots.acquire(FileId(0), &mut not_waited).await;
        let mut waiter = Box::pin(write_slots.acquire(FileId(0), &mut waited));
        assert!(is_pending(&mut waiter));
        drop(held);
        let newcomer = write_slots.acquire(FileId(0), &mut not_waited).await;
        assert!(newcomer.is_some() && not_waited.is_zero());
        assert!(is_pending(&mut waiter), "the slot is taken again");
        drop(newcomer);
        assert!(waiter.await.is_some());
    }
}
