//! Ready blocks of a file, with their checksums.
//!
//! Blocks are written and committed by many threads at a time, and invalidated while none of them does. A writer that began
//! before an invalidation learns of it by the generation.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::ready_map::ReadyMap;
use ossc_base::{BlockIndex, Layout, ignore_poison};

#[derive(Debug)]
pub(super) struct Blocks {
    pub(super) ready: ReadyMap,
    /// CRC-64 of each ready block; stored before its bit is set.
    crcs: Box<[AtomicU64]>,
    /// Number of invalidations.
    generation: AtomicU32,
    writers: RwLock<()>,
}

/// Keeps all writers out of a file.
pub(super) struct ExclusiveAccess<'a> {
    blocks: &'a Blocks,
    _guard: RwLockWriteGuard<'a, ()>,
}

impl Blocks {
    /// No block is ready.
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            ready: ReadyMap::new(layout),
            crcs: (0..layout.block_count()).map(|_| AtomicU64::new(0)).collect(),
            generation: AtomicU32::new(0),
            writers: RwLock::new(()),
        }
    }

    /// To be held during each write and commit.
    pub(super) fn lock_shared(&self) -> RwLockReadGuard<'_, ()> {
        ignore_poison(self.writers.read())
    }

    /// Waits until no write or commit is in progress.
    pub(super) fn lock_exclusive(&self) -> ExclusiveAccess<'_> {
        ExclusiveAccess { blocks: self, _guard: ignore_poison(self.writers.write()) }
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

    /// `None` unless the block is ready.
    pub(super) fn crc64(&self, block: BlockIndex) -> Option<u64> {
        let crc = self.crcs.get(block.0 as usize).filter(|_| self.ready.is_ready(block));
        crc.map(|crc| crc.load(Ordering::Relaxed))
    }

    /// The checksums of all blocks. Valid for those that were ready before the call.
    pub(super) fn crcs(&self) -> impl Iterator<Item = u64> {
        self.crcs.iter().map(|crc| crc.load(Ordering::Relaxed))
    }
}

impl ExclusiveAccess<'_> {
    /// Marks these blocks as not ready, or all, and begins the next generation. The checksums stay.
    pub(super) fn invalidate(&self, blocks: Option<&[BlockIndex]>) {
        let Blocks { ready, generation, .. } = self.blocks;
        generation.fetch_add(1, Ordering::AcqRel);
        match blocks {
            Some(blocks) => blocks.iter().for_each(|block| ready.unset(*block)),
            None => ready.clear(),
        }
    }
}
