//! Writes fetched bytes into a file, and commits their blocks.
//!
//! The modification time is that of the object. The kernel changes it with each write, and it is set back afterwards:
//! at once after a single write, and with the next commit while writes follow each other closely. The time of the last status
//! change (ctime) cannot be set.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::File;
use crate::error::Error;
use ossc_base::BlockIndex;

/// Writes that follow each other faster than this do not set the modification time back. This would lock the inode once
/// more for each of them, and the next write would change the time again before a program can read it.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(1);

/// Measures the time between the writes of all threads.
#[derive(Debug)]
pub(super) struct WriteClock {
    start: Instant,
    /// Microseconds from `start` to the last write.
    last_write: AtomicU64,
}

impl WriteClock {
    pub(super) fn start() -> Self {
        Self { start: Instant::now(), last_write: AtomicU64::new(0) }
    }

    /// Records a write, and returns the time since the one before.
    fn tick(&self) -> Duration {
        let now = u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(now.saturating_sub(self.last_write.swap(now, Ordering::Relaxed)))
    }
}

impl File {
    /// Writes fetched bytes; only `commit` makes their blocks ready. Called by many workers at a time. Bytes of a ready
    /// block or a complete file are discarded.
    pub fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let _writing = self.blocks.lock_shared();
        self.write(offset, bytes)
    }

    /// Writes and commits a whole block that another source is also fetching, unless it is ready already. No other
    /// write runs at the same time, and later bytes of the block from the other source are discarded.
    pub fn write_block_if_missing(&self, block: BlockIndex, bytes: &[u8], crc64: u64) -> Result<(), Error> {
        let _alone = self.blocks.lock_exclusive();
        if !self.blocks.ready.is_ready(block) {
            self.write(self.layout.range_of(block).start(), bytes)?;
            self.commit(block, crc64);
        }
        Ok(())
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let block = u32::try_from(offset / self.layout.block_size().bytes()).map(BlockIndex);
        if !self.lacks_bytes() || block.is_ok_and(|block| self.blocks.ready.is_ready(block)) {
            return Ok(());
        }
        let end = u64::try_from(bytes.len()).ok().and_then(|len| offset.checked_add(len));
        let size = self.layout.size();
        let outcome = if end.is_none_or(|end| end > size) {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the write ends after the end of the object"))
        } else if self.has_parallel_writes() {
            self.parallel_writer.write_at(&self.handle, size, bytes, offset)
        } else {
            self.handle.write_all_at(bytes, offset)
        };
        self.after_write();
        outcome.map_err(|source| Error::Write { path: self.path.clone(), offset, source })
    }

    /// Sets the modification time back, unless another write has just ended. Then the next commit does it.
    pub(super) fn after_write(&self) {
        if self.write_clock.tick() >= MIN_WRITE_INTERVAL {
            self.restore_time();
        }
    }

    /// Sets the modification time of the object again. An error does not matter: `finalize` sets it, too.
    fn restore_time(&self) {
        self.handle.set_modified(self.object.modified).unwrap_or_default();
    }

    /// Number of times that blocks were invalidated. Bytes written in an earlier generation may be lost.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.blocks.generation()
    }

    /// Commits a block whose first byte was written in this generation or later. False if blocks were invalidated
    /// since: then a part of the block may be missing, and it has to be fetched again.
    #[must_use]
    pub fn commit_if_current(&self, generation: u32, block: BlockIndex, crc64: u64) -> bool {
        let _writing = self.blocks.lock_shared();
        let is_current = self.generation() == generation;
        if is_current && !self.blocks.ready.is_ready(block) {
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
