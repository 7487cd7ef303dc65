//! Writes fetched bytes into a file, and commits their blocks.
//!
//! The modification time is that of the object. The kernel changes it with each write, and it is set back afterwards:
//! at once while writes are rare, and with the next commit in a fast load. The time of the last status
//! change (ctime) cannot be set.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::File;
use crate::error::Error;
use ossc_base::BlockIndex;

/// Setting the time back locks the inode once more, for about 10 µs while other threads write. At this mean distance of the writes,
/// that is 1 % of a processor.
const MIN_MEAN_INTERVAL: Duration = Duration::from_millis(1);
/// Writes that may follow each other at once, as those of several connections do, also in a slow load.
const MAX_BURST: u32 = 256;

/// Meters the writes of all threads (a leaky bucket).
#[derive(Debug)]
pub(super) struct WriteClock {
    start: Instant,
    /// Microseconds from `start` to the moment at which the bucket is empty.
    empty_at: AtomicU64,
}

impl WriteClock {
    pub(super) fn start() -> Self {
        Self { start: Instant::now(), empty_at: AtomicU64::new(0) }
    }

    /// Records a write, and returns whether writes are rare. Two threads at once may count as one.
    fn tick(&self) -> bool {
        let now = self.start.elapsed();
        let level = Duration::from_micros(self.empty_at.load(Ordering::Relaxed)).saturating_sub(now);
        let full = MIN_MEAN_INTERVAL * MAX_BURST;
        let empty_at = now + level.min(full) + MIN_MEAN_INTERVAL;
        self.empty_at.store(u64::try_from(empty_at.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        level < full
    }
}

impl File {
    /// Writes fetched bytes; only `commit` makes their blocks ready. Called by many workers at a time. Bytes of a ready
    /// block or a complete file are discarded.
    pub fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let _writing = self.blocks.lock_shared(self.block_at(offset));
        self.write(offset, bytes)
    }

    /// Writes and commits a whole block that another source is also fetching, unless it is ready already. No other
    /// write of the block runs at the same time, and later bytes of the block from the other source are discarded.
    pub fn write_block_if_missing(&self, block: BlockIndex, bytes: &[u8], crc64: u64) -> Result<(), Error> {
        let _alone = self.blocks.lock_block(block);
        if !self.blocks.ready.is_ready(block) {
            self.write(self.layout.range_of(block).start(), bytes)?;
            self.commit(block, crc64);
        }
        Ok(())
    }

    /// The block of this byte. Behind the end of the file, that is a block that is never ready.
    pub(super) fn block_at(&self, offset: u64) -> BlockIndex {
        BlockIndex(u32::try_from(offset / self.layout.block_size().bytes()).unwrap_or(u32::MAX))
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        if !self.lacks_bytes() || self.blocks.ready.is_ready(self.block_at(offset)) {
            return Ok(());
        }
        let end = u64::try_from(bytes.len()).ok().and_then(|len| offset.checked_add(len));
        let size = self.layout.size();
        let outcome = if end.is_none_or(|end| end > size) {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the write ends after the end of the object"))
        } else if self.has_parallel_writes() {
            self.parallel_writer.write_at(self.kept(), size, bytes, offset)
        } else {
            self.open().and_then(|file| file.write_all_at(bytes, offset))
        };
        self.after_write();
        outcome.map_err(|source| Error::Write { path: self.path.clone(), offset, source })
    }

    /// Sets the modification time back, unless writes are too frequent for that. Then the next commit does it.
    pub(super) fn after_write(&self) {
        if self.write_clock.tick() {
            self.restore_time();
        }
    }

    /// Sets the modification time of the object again. An error does not matter: `finalize` sets it, too.
    fn restore_time(&self) {
        self.open().and_then(|file| file.set_modified(self.object.modified)).unwrap_or_default();
    }

    /// Number of times that blocks were invalidated. Bytes written in an earlier generation may be lost.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.blocks.generation()
    }

    /// Commits a block whose first byte was written in this generation or later. False if blocks were invalidated
    /// since: then a part of the block may be missing, and it has to be fetched again. The same if a part with other
    /// bytes was written over it ([`Self::write_part`]).
    #[must_use]
    pub fn commit_if_current(&self, generation: u32, block: BlockIndex, crc64: u64) -> bool {
        let _writing = self.blocks.lock_shared(block);
        let is_current = self.generation() == generation;
        if is_current && !self.blocks.ready.is_ready(block) {
            if self.blocks.ready.slices(block).is_some() && self.read_crc64(block).ok() != Some(crc64) {
                self.blocks.ready.clear_slices(block);
                return false;
            }
            self.commit(block, crc64);
        }
        is_current
    }

    /// Marks `block`, whose bytes are all written and have this CRC-64, as ready. Readers may access it from now on,
    /// and the next agent in the same cache epoch keeps it.
    pub fn commit(&self, block: BlockIndex, crc64: u64) {
        self.restore_time();
        self.mark_ready(block, crc64);
        self.append_to_journal(block, crc64);
        self.parallel_writer.release(self.layout.range_of(block));
    }
}
