//! Limits how many tasks call pwrite(2) on one file at a time.
//!
//! Many connections download ranges of the same file, and each has a task that writes the received bytes. The kernel
//! admits only one pwrite(2) at a time into a file on a disk. The other callers spin on the inode's lock (`inode_lock`
//! in `ext4_buffered_write_iter`, `xfs_file_buffered_write`, `btrfs_buffered_write`). So a task must take one of the
//! file's few *slots* before the call. It waits for a slot asynchronously, while its thread serves other connections.
//!
//! If another task holds a slot, a task first tries to write through a memory mapping of the file. This overflow needs
//! no slot, because it does not take the inode's lock.
//!
//! The module `transfer` does the writing. The module `scheduler` reads the number of writers, and directs requests to
//! other files while a file has too many.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::sync::Signal;
use ossc_base::FileId;

/// Basic number of slots per file.
///
/// One task writes, while the next task waits in the kernel and starts as soon as the first is done. Waking a task that
/// waits outside the kernel takes too long, and would leave the file idle (docs/developers/data-path.md). More slots
/// would only keep CPUs busy, because the waiting threads spin (`rwsem_optimistic_spin`).
const SLOTS_PER_FILE: u32 = 2;
/// Number of threads that earn each file one more slot. For example, 64 threads add two slots.
///
/// With many threads, many files are written at once. A task that is woken for a slot then often finds its thread busy
/// with a write to another file.
const THREADS_PER_FURTHER_SLOT: u32 = 32;

/// Write slots of all files.
#[derive(Debug, Default)]
pub(super) struct WriteSlots {
    files: Vec<FileSlots>,
    /// Number of slots that each file has.
    per_file: u32,
    /// Whether the kernel makes writers wait, because the disk cannot keep up. Writing to more files at once would
    /// then only take disk bandwidth from the most urgent file.
    pub(super) is_throttled: AtomicBool,
}

/// Slots of one file.
///
/// A free slot goes to the first task that asks, and not to the task that has waited longest. The thread of the
/// longest-waiting task may be busy with another connection, and the file would be idle in the meantime (a lock
/// convoy).
#[derive(Debug, Default)]
struct FileSlots {
    taken: AtomicU32,
    /// Number of tasks that have received bytes and want to write them to this file, with or without a slot.
    writers: AtomicU32,
    released: Signal,
}

/// Counts a task as a writer of a file. Dropping the permit ends that, and releases the slot if the task has one.
#[derive(Debug)]
pub(super) struct WritePermit<'a> {
    slots: &'a FileSlots,
    has_slot: bool,
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.slots.writers.fetch_sub(1, Ordering::Relaxed);
        let held_slots = u32::from(self.has_slot);
        self.slots.taken.fetch_sub(held_slots, Ordering::Release);
        self.slots.released.notify_one();
    }
}

impl WriteSlots {
    pub(super) fn new(files: usize, threads: u32) -> Self {
        let per_file = SLOTS_PER_FILE + threads / THREADS_PER_FURTHER_SLOT;
        Self { files: (0..files).map(|_| FileSlots::default()).collect(), per_file, ..Self::default() }
    }

    /// Counts the caller as a writer of a file, and takes a slot. Returns `None` for an unknown file. Cancel safe.
    ///
    /// If all slots are taken, the task waits here only if `may_wait`. The flag is false for a task that must
    /// not hold received bytes while other tasks run (see `buffers`). Such a task takes an extra slot, and waits in the
    /// kernel.
    pub(super) async fn acquire(&self, file: FileId, may_wait: bool) -> Option<WritePermit<'_>> {
        let slots = self.files.get(file.index())?;
        slots.writers.fetch_add(1, Ordering::Relaxed);
        // Create the permit before the wait, so that a cancelled wait also decrements `writers`.
        let mut permit = WritePermit { slots, has_slot: false };

        let take_one = |taken: u32| {
            let has_free_slot = taken < self.per_file;
            (has_free_slot || !may_wait).then_some(taken + 1)
        };
        // `Err(None)` tells `wait_until` to sleep until the next signal.
        let take = || slots.taken.try_update(Ordering::Acquire, Ordering::Relaxed, take_one).or(Err(None));
        if take().is_err() {
            slots.released.wait_until(take).await;
        }

        permit.has_slot = true;
        Some(permit)
    }

    /// Counts the caller as a writer without a slot, for a write through the file's mapping.
    ///
    /// Returns `None` if no slot is taken, because pwrite(2) can then start at once. Also returns `None` while
    /// `is_throttled` is set. The disk is then the limit, and a second writer would gain nothing.
    pub(super) fn overflow(&self, file: FileId) -> Option<WritePermit<'_>> {
        let slots = self.files.get(file.index())?;
        if slots.taken.load(Ordering::Relaxed) == 0 || self.is_throttled.load(Ordering::Relaxed) {
            return None;
        }

        slots.writers.fetch_add(1, Ordering::Relaxed);
        Some(WritePermit { slots, has_slot: false })
    }

    /// Number of tasks that write to this file or wait to do so.
    ///
    /// The result is zero while `is_throttled` is set. The tasks then queue only because the disk is slow, so the
    /// scheduler would gain nothing by fetching other files.
    pub(super) fn writers(&self, file: FileId) -> u32 {
        let Some(slots) = self.files.get(file.index()) else { return 0 };
        if self.is_throttled.load(Ordering::Relaxed) {
            return 0;
        }
        slots.writers.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    const FILE: FileId = FileId(0);

    fn is_pending<T>(future: &mut Pin<Box<impl Future<Output = T>>>) -> bool {
        future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    #[tokio::test]
    async fn a_waiting_writer_counts_unless_the_disk_is_the_cause() {
        let slots = WriteSlots::new(2, 3);
        let _held = [slots.acquire(FILE, true).await, slots.acquire(FILE, true).await];

        let mut third = Box::pin(slots.acquire(FILE, true));
        assert!(is_pending(&mut third) && slots.writers(FILE) == 3 && slots.writers(FileId(1)) == 0);
        drop(third);
        assert!(slots.writers(FILE) == 2 && is_pending(&mut Box::pin(slots.acquire(FILE, true))));
        let _unbuffered = slots.acquire(FILE, false).await;
        assert_eq!(slots.writers(FILE), 3);
        slots.is_throttled.store(true, Ordering::Relaxed);
        assert_eq!(slots.writers(FILE), 0);
    }

    #[tokio::test]
    async fn only_a_busy_file_on_a_fast_disk_overflows() {
        let slots = WriteSlots::new(1, 3);
        assert!(slots.overflow(FILE).is_none());

        let held = slots.acquire(FILE, true).await;
        let overflow = slots.overflow(FILE);
        assert!(overflow.is_some() && slots.writers(FILE) == 2);

        slots.is_throttled.store(true, Ordering::Relaxed);
        assert!(slots.overflow(FILE).is_none());
        slots.is_throttled.store(false, Ordering::Relaxed);
        drop(held);
        assert!(slots.overflow(FILE).is_none(), "the next writer uses pwrite(2)");
    }

    #[tokio::test]
    async fn free_slot_is_not_reserved_for_the_longest_waiter() {
        let slots = WriteSlots::new(1, 3);
        let (held, _next) = (slots.acquire(FILE, true).await, slots.acquire(FILE, true).await);
        let mut waiter = Box::pin(slots.acquire(FILE, true));
        assert!(is_pending(&mut waiter));
        drop(held);
        let newcomer = slots.acquire(FILE, true).await;
        assert!(is_pending(&mut waiter), "the slot is taken again");
        drop(newcomer);
        assert!(waiter.await.is_some());
    }
}
