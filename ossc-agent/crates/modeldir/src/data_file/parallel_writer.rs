//! Lets several threads write at the same time to a file that is in memory.
//!
//! The fastest way to write is pwrite(2), but the kernel allows only one such write at a time in each file. So one
//! thread is in pwrite(2), a second thread waits in the kernel for its turn, and all other threads write through a
//! memory mapping of the file (`sys::mapped_file`).

use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use ossc_base::{ByteRange, lock};
use ossc_sys::mapped_file::MappedFile;

/// The maximum number of threads in pwrite(2) at the same time. The second thread has to wait for the first. Waiting
/// is still better than writing through the mapping, which costs a quarter more CPU time.
const MAX_PWRITES: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct ParallelWriter {
    /// The number of threads that are in pwrite(2).
    pwrites: AtomicU32,
    /// The mapping of the file. It exists from the first write that needs it until the file is complete.
    mapping: Mutex<Option<Arc<MappedFile>>>,
}

impl ParallelWriter {
    /// Writes all of `bytes` at `offset`. `size` is the size of the file.
    pub(super) fn write_at(&self, file: &fs::File, size: u64, bytes: &[u8], offset: u64) -> io::Result<()> {
        // A slot is the right to call pwrite(2). `fetch_update` takes a slot by incrementing the counter, and fails
        // if all slots are taken.
        let take_slot = |count| (count < MAX_PWRITES).then_some(count + 1);
        let are_slots_taken =
            self.pwrites.fetch_update(Ordering::AcqRel, Ordering::Acquire, take_slot).is_err();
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
        let mut mapping = lock(&self.mapping);
        if mapping.is_none() {
            *mapping = MappedFile::new(file, size).ok().map(Arc::new);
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
