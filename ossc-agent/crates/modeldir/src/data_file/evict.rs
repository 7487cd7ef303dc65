//! Evicts a complete file from the page cache or from the disk. A file with an open descriptor or a mapping is never
//! evicted.
//!
//! `agent` calls this, and before that has the gate hold readers and gives the keeper its copy of the descriptor.
//! [`File::evict`] is safe if the agent dies at any step. First all blocks are marked as missing in memory, so that
//! every process that opens the file from then on is held. Then the kernel confirms that no process has the file open
//! (`sys::lease`, which also counts a process inside open(2)). Then the ready file records on disk that no block is
//! ready, which also survives a power loss. Only then are the bytes freed.

use std::os::fd::AsFd;
use std::sync::atomic::Ordering;

use super::File;
use crate::error::Error;
use ossc_base::BlockIndex;
use ossc_sys::{file, lease};

/// Result of an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictOutcome {
    /// Number of bytes that were freed on the disk or in memory.
    Freed(u64),
    /// Nothing was freed: a process has the file open or mapped.
    InUse,
    /// Nothing was freed: the file is not complete, or not synced to the disk yet.
    NotEvictable,
}

impl File {
    /// Whether another process has the file open or mapped. This process must not die of SIGIO, which it gets if the
    /// file is opened during the check.
    pub fn is_in_use(&self) -> Result<bool, Error> {
        lease::is_open_elsewhere(self.kept().as_fd()).map_err(Error::io("ask for a lease on", &self.path))
    }

    /// Bytes of the file in memory: in the page cache, or on a file system in memory. `None` if the kernel does not
    /// report them.
    #[must_use]
    pub fn resident_bytes(&self) -> Option<u64> {
        if self.is_on_disk() { file::cached_bytes(self.kept()) } else { self.allocated_bytes().ok() }
    }

    /// Whether the file is on a disk, not only in memory.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.directories.model.is_on_disk()
    }

    /// Drops the file from the page cache, if it is complete, synced, and not open elsewhere.
    pub fn drop_page_cache(&self) -> Result<EvictOutcome, Error> {
        let disk = self.lock();
        if !disk.completion.is_some_and(|completion| completion.durable) {
            return Ok(EvictOutcome::NotEvictable);
        }
        if self.is_in_use()? {
            return Ok(EvictOutcome::InUse);
        }
        let before = file::cached_bytes(self.kept());
        file::drop_page_cache(self.kept()).map_err(Error::io("release the page cache of", &self.path))?;
        let after = file::cached_bytes(self.kept());
        Ok(EvictOutcome::Freed(before.unwrap_or(0).saturating_sub(after.unwrap_or(0))))
    }

    /// Frees all bytes of a complete file that is not open elsewhere. The gate must hold its readers already, and none
    /// of its blocks may be fetched until this returns. After an error either no block is ready, or all are as before.
    pub fn evict(&self) -> Result<EvictOutcome, Error> {
        let mut disk = self.lock();
        // An abandoned request may still be writing.
        let exclusive = self.blocks.lock_exclusive();
        let Some(completion) = disk.completion.filter(|_| self.layout.size() > 0) else {
            return Ok(EvictOutcome::NotEvictable);
        };
        // Its entries match the same version and inode, so a restart would take the evicted blocks as ready.
        self.truncate_journal()?;
        self.complete.store(false, Ordering::Release);
        exclusive.invalidate(None);
        let in_use = self.is_in_use();
        if !matches!(in_use, Ok(false)) {
            self.restore_ready();
            return in_use.map(|_| EvictOutcome::InUse);
        }
        disk.completion = None;
        self.record.set_dirty(true);
        if let Err(error) = self.write_record(&disk, true) {
            disk.completion = Some(completion);
            self.restore_ready();
            return Err(error);
        }
        let before = self.allocated_bytes().unwrap_or(0);
        file::punch_hole(self.kept(), self.layout.size())
            .map_err(Error::io("free the space of", &self.path))?;
        self.set_modified()?;
        Ok(EvictOutcome::Freed(before.saturating_sub(self.allocated_bytes().unwrap_or(0))))
    }

    /// Marks every block as ready again if no byte was freed. The journal is unused again.
    fn restore_ready(&self) {
        self.record.needs_cleanup.store(true, Ordering::Release);
        for block in (0..self.layout.block_count()).map(BlockIndex) {
            self.blocks.ready.set(block);
        }
        self.complete.store(true, Ordering::Release);
    }

    fn allocated_bytes(&self) -> std::io::Result<u64> {
        Ok(file::FileStat::of(self.kept())?.allocated)
    }
}
