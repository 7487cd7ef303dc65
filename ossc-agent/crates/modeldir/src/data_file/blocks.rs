//! Ready blocks of a file, with their checksums.
//!
//! A block is ready once its bytes are in the file, and to commit a block is to mark it as ready. Many threads write
//! and commit blocks at the same time. Blocks are invalidated (marked as not ready) only while no thread is writing
//! or committing. Each invalidation increments a counter, the file's generation. By comparing generations, a writer
//! detects that it started before an invalidation.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::ready_map::ReadyMap;
use ossc_base::{BlockIndex, Layout, ignore_poison};

/// The maximum number of locks for a file's blocks. Block N uses lock N modulo the number of locks (lock striping).
/// With this many locks, an urgent block is rarely delayed by the write of another block that shares its lock.
const LOCK_STRIPES: u32 = 64;

#[derive(Debug)]
pub(super) struct Blocks {
    pub(super) ready: ReadyMap,
    /// The CRC-64 of each ready block. It is stored before the block's bit in `ready` is set.
    crcs: Box<[AtomicU64]>,
    /// Number of invalidations.
    generation: AtomicU32,
    /// The lock stripes. There is always at least one.
    writers: Box<[RwLock<()>]>,
}

/// A guard that holds all locks of a file's blocks, so that no thread can write or commit a block.
pub(super) struct ExclusiveAccess<'a> {
    blocks: &'a Blocks,
    _guards: Vec<RwLockWriteGuard<'a, ()>>,
}

impl Blocks {
    /// Creates the state of a file in which no block is ready.
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            ready: ReadyMap::new(layout),
            crcs: (0..layout.block_count()).map(|_| AtomicU64::new(0)).collect(),
            generation: AtomicU32::new(0),
            writers: (0..layout.block_count().clamp(1, LOCK_STRIPES)).map(|_| RwLock::new(())).collect(),
        }
    }

    /// Takes the shared lock that must be held during each write and commit of this block. The result is always
    /// `Some`, because there is at least one lock.
    pub(super) fn lock_shared(&self, block: BlockIndex) -> Option<RwLockReadGuard<'_, ()>> {
        self.stripe(block).map(|stripe| ignore_poison(stripe.read()))
    }

    /// Takes this block's lock exclusively. Waits until no write or commit of the block is in progress.
    pub(super) fn lock_block(&self, block: BlockIndex) -> Option<RwLockWriteGuard<'_, ()>> {
        self.stripe(block).map(|stripe| ignore_poison(stripe.write()))
    }

    /// Waits until no write or commit of any block is in progress.
    pub(super) fn lock_exclusive(&self) -> ExclusiveAccess<'_> {
        let guards = self.writers.iter().map(|stripe| ignore_poison(stripe.write()));
        ExclusiveAccess { blocks: self, _guards: guards.collect() }
    }

    fn stripe(&self, block: BlockIndex) -> Option<&RwLock<()>> {
        self.writers.get(block.0 as usize % self.writers.len())
    }

    pub(super) fn generation(&self) -> u32 {
        self.generation.load(Ordering::Acquire)
    }

    pub(super) fn set_ready(&self, block: BlockIndex, crc64: u64) {
        if let Some(slot) = self.crcs.get(block.0 as usize) {
            slot.store(crc64, Ordering::Relaxed);
            self.ready.set(block);
        }
    }

    /// The CRC-64 of a block, or `None` if the block is not ready.
    pub(super) fn crc64(&self, block: BlockIndex) -> Option<u64> {
        let crc = self.crcs.get(block.0 as usize)?;
        if self.ready.is_ready(block) { Some(crc.load(Ordering::Relaxed)) } else { None }
    }

    /// The checksums of all blocks. A checksum is valid only if its block was ready before the call.
    pub(super) fn crcs(&self) -> impl Iterator<Item = u64> {
        self.crcs.iter().map(|crc| crc.load(Ordering::Relaxed))
    }
}

impl ExclusiveAccess<'_> {
    /// Marks `blocks` as not ready, or all blocks if it is `None`, and begins the next generation. The stored
    /// checksums are not cleared.
    pub(super) fn invalidate(&self, blocks: Option<&[BlockIndex]>) {
        let Blocks { ready, generation, .. } = self.blocks;
        generation.fetch_add(1, Ordering::AcqRel);
        match blocks {
            Some(blocks) => blocks.iter().for_each(|block| ready.unset(*block)),
            None => ready.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::BlockSize;

    #[test]
    fn a_write_locks_its_own_block_and_an_invalidation_all() {
        let blocks = Blocks::new(Layout::new(1 << 40, BlockSize::MAX).unwrap());
        let is_free = |block| blocks.stripe(BlockIndex(block)).unwrap().try_write().is_ok();
        let writing = blocks.lock_shared(BlockIndex(1000));
        assert_eq!([999, 1000, 1001].map(is_free), [true, false, true]);
        drop(writing);
        let _invalidating = blocks.lock_exclusive();
        assert!(!(0..1000).any(is_free));
    }
}
