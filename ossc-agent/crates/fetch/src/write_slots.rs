//! Limits the concurrent writers per file, and counts the writers that wait.
//!
//! The kernel lets only one thread at a time write to a file on a disk, and the other writers spin (`inode_lock` in
//! `ext4_buffered_write_iter`, `xfs_file_buffered_write`, `btrfs_buffered_write`). With the slots of this module,
//! only the next writer waits in the kernel. The threads of the remaining writers serve their other connections in
//! the meantime.
//!
//! `transfer` acquires a slot for each chunk, and `scheduler` directs requests to other files while a file has too
//! many writers.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::sync::Signal;
use ossc_base::FileId;

/// Number of concurrent writers per file.
///
/// One writer writes, and the next writer waits in the kernel, which lets it in as soon as the first is done. If the
/// next writer waited outside the kernel, waking it would take too long, and the file would be idle
/// (docs/developers/data-path.md). More writers would only keep CPUs busy, because they spin in the kernel
/// (`rwsem_optimistic_spin`).
const SLOTS_PER_FILE: u32 = 2;
/// One more slot is added per this many threads. The reason is that with many files, the thread of a woken task is
/// often busy with a write to another file.
const THREADS_PER_FURTHER_SLOT: u32 = 32;

/// Write slots of all files.
#[derive(Debug, Default)]
pub(super) struct WriteSlots {
    files: Vec<FileSlots>,
    per_file: u32,
    /// Whether the kernel makes writers wait for the disk. Writing more files would then only take bandwidth from the
    /// first file.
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
    /// Number of tasks that have a chunk for this file, with or without a slot.
    writers: AtomicU32,
    released: Signal,
}

/// A writer of a file. Dropping it releases its slot.
#[derive(Debug)]
pub(super) struct WritePermit<'a> {
    slots: &'a FileSlots,
    has_slot: bool,
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.slots.writers.fetch_sub(1, Ordering::Relaxed);
        self.slots.taken.fetch_sub(self.has_slot.into(), Ordering::Release);
        self.slots.released.notify_one();
    }
}

impl WriteSlots {
    pub(super) fn new(files: usize, threads: u32) -> Self {
        let per_file = SLOTS_PER_FILE + threads / THREADS_PER_FURTHER_SLOT;
        Self { files: (0..files).map(|_| FileSlots::default()).collect(), per_file, ..Self::default() }
    }

    /// Counts a writer of a file, and waits for a slot if `may_wait`. A writer without a buffer may not wait here,
    /// and waits in the kernel instead. Cancel safe.
    pub(super) async fn acquire(&self, file: FileId, may_wait: bool) -> Option<WritePermit<'_>> {
        let slots = self.files.get(file.index())?;
        slots.writers.fetch_add(1, Ordering::Relaxed);
        let mut permit = WritePermit { slots, has_slot: false };

        let take_one = |taken: u32| {
            let has_free_slot = taken < self.per_file;
            (has_free_slot || !may_wait).then_some(taken + 1)
        };
        let take = || slots.taken.fetch_update(Ordering::Acquire, Ordering::Relaxed, take_one).or(Err(None));
        if take().is_err() {
            slots.released.wait_until(take).await;
        }

        permit.has_slot = true;
        Some(permit)
    }

    /// Number of tasks with a chunk for this file. While the tasks queue only because the disk is slow, the result is
    /// zero, so that the scheduler does not direct requests to other files.
    pub(super) fn writers(&self, file: FileId) -> u32 {
        match self.files.get(file.index()) {
            Some(slots) if !self.is_throttled.load(Ordering::Relaxed) => {
                slots.writers.load(Ordering::Relaxed)
            }
            _ => 0,
        }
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
