//! Limits the concurrent writers per file, and tells when a file is saturated.
//!
//! The kernel lets one writer at a time into a file on a disk (`inode_lock` in `ext4_buffered_write_iter`,
//! `xfs_file_buffered_write`, `btrfs_buffered_write`), and lets the others spin. Here, the threads of all but the next writer serve
//! their other connections instead. `transfer` acquires a slot for each chunk, and `scheduler` gives requests to other files
//! while one is saturated.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::sync::Signal;
use ossc_base::FileId;

/// Concurrent writers per file: one writes, and the next one waits in the kernel, which lets it in at once. A task that
/// had to be woken first would be too late, and the file would be idle (docs/developers/data-path.md). More writers would only
/// keep processors busy, because they spin in the kernel (`rwsem_optimistic_spin`).
const SLOTS_PER_FILE: u32 = 2;

/// Write slots of all files.
#[derive(Debug, Default)]
pub(super) struct WriteSlots {
    files: Vec<FileSlots>,
    /// Writers wait for the disk. More files would then only take its bandwidth from the first one.
    pub(super) is_throttled: AtomicBool,
}

/// Slots of one file. A free slot goes to the first task that asks, not to the one that has waited longest, whose
/// thread may be busy with another connection while the file would be idle (a lock convoy).
#[derive(Debug, Default)]
struct FileSlots {
    taken: AtomicU32,
    /// Tasks that have a chunk for this file, with a slot or without.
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
    pub(super) fn new(files: usize) -> Self {
        Self { files: (0..files).map(|_| FileSlots::default()).collect(), ..Self::default() }
    }

    /// Counts a writer of a file, and waits for a slot if it `may_wait`. One without a buffer waits in the kernel. Cancel safe.
    pub(super) async fn acquire(&self, file: FileId, may_wait: bool) -> Option<WritePermit<'_>> {
        let slots = self.files.get(file.index())?;
        slots.writers.fetch_add(1, Ordering::Relaxed);
        let mut permit = WritePermit { slots, has_slot: false };
        let take_one = |taken| (taken < SLOTS_PER_FILE || !may_wait).then_some(taken + 1);
        let take = || slots.taken.fetch_update(Ordering::Acquire, Ordering::Relaxed, take_one).or(Err(None));
        if take().is_err() {
            slots.released.wait_until(take).await;
        }
        permit.has_slot = true;
        Some(permit)
    }

    /// Whether chunks queue for the slots of this file, so that it takes no more bytes while another file would.
    pub(super) fn is_saturated(&self, file: FileId) -> bool {
        let has_queue = |slots: &FileSlots| slots.writers.load(Ordering::Relaxed) > SLOTS_PER_FILE;
        self.files.get(file.index()).is_some_and(has_queue) && !self.is_throttled.load(Ordering::Relaxed)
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
    async fn a_file_is_saturated_while_a_writer_waits_unless_the_disk_is_the_cause() {
        let slots = WriteSlots::new(2);
        let _held = [slots.acquire(FILE, true).await, slots.acquire(FILE, true).await];
        assert!(!slots.is_saturated(FILE));
        let mut third = Box::pin(slots.acquire(FILE, true));
        assert!(is_pending(&mut third) && slots.is_saturated(FILE) && !slots.is_saturated(FileId(1)));
        drop(third);
        assert!(!slots.is_saturated(FILE) && is_pending(&mut Box::pin(slots.acquire(FILE, true))));
        let _unbuffered = slots.acquire(FILE, false).await;
        assert!(slots.is_saturated(FILE));
        slots.is_throttled.store(true, Ordering::Relaxed);
        assert!(!slots.is_saturated(FILE));
    }

    #[tokio::test]
    async fn free_slot_is_not_reserved_for_the_longest_waiter() {
        let slots = WriteSlots::new(1);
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
