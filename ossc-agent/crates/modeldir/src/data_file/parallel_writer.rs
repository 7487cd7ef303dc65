//! Lets several threads write to one file at the same time.
//!
//! The cheapest way to write is pwrite(2), but the kernel allows only one such write at a time in each file. Further
//! threads therefore write through a memory mapping of the file (`sys::mapped_file`).
//!
//! For a file in memory, `write_at` chooses between the two ways. For a file on a disk, the crate `fetch` chooses. It
//! calls `write_overflow` whenever another thread is writing to the file, and falls back to pwrite(2).

use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use std::{fs, io};

use super::overflow::Breaker;
use ossc_base::{ByteRange, lock};
use ossc_sys::mapped_file::MappedFile;
use ossc_sys::pages::{ThreadCounts, has_address_limit};

/// The maximum number of threads in pwrite(2) for a file in memory.
///
/// The second thread has to wait for the first. This is still cheaper than a write through the mapping, which costs a
/// quarter more CPU time.
const MAX_PWRITES: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct ParallelWriter {
    /// The number of threads that are in pwrite(2).
    pwrites: AtomicU32,
    /// The mapping of the file. It exists from the first write that needs it until the file is complete.
    mapping: Mutex<Option<Arc<MappedFile>>>,
    /// Stops `write_overflow` from using the mapping while such writes are slow.
    breaker: Mutex<Breaker>,
}

impl ParallelWriter {
    /// Writes all of `bytes` at `offset` of a file in memory. `size` is the size of the file.
    pub(super) fn write_at(&self, file: &fs::File, size: u64, bytes: &[u8], offset: u64) -> io::Result<()> {
        // A slot is the right to call pwrite(2). `try_update` takes a slot by incrementing the counter, and fails
        // if all slots are taken.
        let take_slot = |count| (count < MAX_PWRITES).then_some(count + 1);
        let are_slots_taken =
            self.pwrites.try_update(Ordering::AcqRel, Ordering::Acquire, take_slot).is_err();
        if are_slots_taken && let Some(mapping) = self.mapping(file, size) {
            let was_written = mapping.write_at(bytes, offset);
            if was_written {
                return Ok(());
            }
        }

        // Either this thread has a slot, or the mapping could not be used. In the second case, use pwrite(2) without
        // a slot.
        let outcome = file.write_all_at(bytes, offset);
        if !are_slots_taken {
            self.pwrites.fetch_sub(1, Ordering::Release);
        }
        outcome
    }

    /// Writes `bytes` at `offset` of a file on a disk, through the mapping. `size` is the size of the file.
    ///
    /// Returns false if the mapping is too slow for this file, or has not taken all bytes. The caller must then use
    /// pwrite(2), which also reports the reason of a failure.
    pub(super) fn write_overflow(&self, file: &fs::File, size: u64, bytes: &[u8], offset: u64) -> bool {
        if !lock(&self.breaker).admit(Instant::now()) {
            return false;
        }

        let cost = self.write_mapped(file, size, bytes, offset);
        lock(&self.breaker).record(bytes.len() as u64, cost);
        cost.is_some()
    }

    /// Writes through a mapping with huge pages, and returns what that has cost. Returns `None` after any failure.
    fn write_mapped(&self, file: &fs::File, size: u64, bytes: &[u8], offset: u64) -> Option<ThreadCounts> {
        // The mapping of a large file could use up the address space that the heap needs later.
        if has_address_limit() {
            return None;
        }
        let mapping = self.mapping_with(file, size, MappedFile::prefer_huge_pages)?;

        let before = ThreadCounts::now();
        let was_written = mapping.write_at(bytes, offset);
        let cost = before.elapsed();

        // The bytes stay in the file, but their pages should not count as memory of this process.
        mapping.release(ByteRange::at(offset, bytes.len() as u64));
        was_written.then_some(cost)
    }

    /// Removes the pages of a range from the mapping, but not from the file. Call this when the range is completely
    /// written.
    pub(super) fn release(&self, range: ByteRange) {
        // Clone the mapping, so that the lock is not held during the system call.
        let mapping = lock(&self.mapping).clone();
        if let Some(mapping) = mapping {
            mapping.release(range);
        }
    }

    /// Drops the mapping. Call it when the file is complete.
    pub(super) fn unmap(&self) {
        *lock(&self.mapping) = None;
    }

    /// Returns the mapping, and creates it if necessary. Returns `None` if the file cannot be mapped.
    pub(super) fn mapping(&self, file: &fs::File, size: u64) -> Option<Arc<MappedFile>> {
        // A file in memory needs no preparation of its mapping.
        self.mapping_with(file, size, |_| Ok(()))
    }

    /// Like [`Self::mapping`], but calls `prepare` on a new mapping. If `prepare` fails, the result is `None`.
    fn mapping_with(
        &self,
        file: &fs::File,
        size: u64,
        prepare: fn(&MappedFile) -> io::Result<()>,
    ) -> Option<Arc<MappedFile>> {
        let mut mapping = lock(&self.mapping);
        if mapping.is_none() {
            let new = MappedFile::new(file, size).ok()?;
            prepare(&new).ok()?;
            *mapping = Some(Arc::new(new));
        }
        mapping.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_during_others_goes_through_the_mapping() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(8192).unwrap();
        let writer = ParallelWriter::default();
        let write = |bytes: &[u8], offset| writer.write_at(&file, 8192, bytes, offset).unwrap();
        write(b"first", 0);
        assert!(lock(&writer.mapping).is_none() && writer.pwrites.load(Ordering::Relaxed) == 0);
        writer.pwrites.store(MAX_PWRITES, Ordering::Relaxed);
        write(b"second", 4093);
        assert!(lock(&writer.mapping).is_some());
        // Another program shortens the file, so that only pwrite(2) can write there.
        file.set_len(0).unwrap();
        write(b"third", 8000);
        assert_eq!(writer.pwrites.load(Ordering::Relaxed), MAX_PWRITES);
        let mut found = [1; 6];
        file.read_exact_at(&mut found, 7999).unwrap();
        assert_eq!(&found, b"\0third");
        writer.unmap();
        assert!(lock(&writer.mapping).is_none());
    }
}
