//! Tracks which blocks of a file are downloaded, and their checksums.
//!
//! Many threads write blocks into the file at the same time. Once a block's bytes are in the file, its writer *commits*
//! the block, which marks it as ready.
//!
//! Ready blocks can be *invalidated*, for example because the file's checksum has turned out wrong. An invalidation
//! waits until no thread is writing or committing, and then increments the file's *generation*. A writer that started
//! in an earlier generation can thus see that its work is outdated.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::ready_map::ReadyMap;
use ossc_base::{BlockIndex, Layout, ignore_poison};

/// The maximum number of locks for a file's blocks. Block N uses lock N modulo the number of locks (lock striping).
///
/// With this many locks, a block that a program is waiting for is rarely delayed by another block with the same lock.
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

    /// Takes the lock that must be held during each write and commit of this block.
    ///
    /// The lock is shared, so writers do not wait for each other. They only keep out `lock_block` and `lock_exclusive`.
    /// The result is always `Some`, because there is at least one lock.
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

    /// Returns the checksums of all blocks, including meaningless values for blocks that are not ready.
    ///
    /// The caller must find out which blocks are ready before this call, and use only their checksums.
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
