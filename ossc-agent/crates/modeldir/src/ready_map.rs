//! Tracks in memory which blocks of one file are downloaded.
//!
//! A program may read a file while it is still being downloaded. The gate intercepts each such read and calls `covers`.
//! If the bytes are missing, the gate blocks the reader. `covers` must be fast, so it takes no lock for blocks that are
//! ready.
//!
//! A block is *ready* once its bytes are in the file. `File::commit` first writes the bytes, and then sets the block's
//! bit with Release ordering. A thread that loads the set bit with Acquire ordering can therefore rely on the bytes.
//!
//! A reader may access a slice before the rest of its block has arrived. The module `ready_file` saves the bits of the
//! blocks on disk, but not the slices.

use std::collections::BTreeMap;
use std::sync::Mutex;

// The atomics come from the parent module, so that `tests/interleaving` can substitute those of loom, a tool that
// tests all interleavings of threads.
use super::atomic::{AtomicU32, AtomicU64, Ordering};
use ossc_base::{BlockIndex, ByteRange, Layout, lock};

const WORD_BITS: u32 = u64::BITS;

/// One bit for each block.
#[derive(Debug)]
pub struct ReadyMap {
    layout: Layout,
    words: Box<[AtomicU64]>,
    /// The number of set bits. It is incremented only after a bit is set, so if it equals the number of blocks, every
    /// bit is set.
    count: AtomicU32,
    /// For each block that is not ready, a bit mask of the slices that are already in the file.
    slices: Mutex<BTreeMap<BlockIndex, u128>>,
}

/// The index of the word that holds a block's bit, and the mask of that bit.
fn word_and_bit(block: u32) -> (usize, u64) {
    ((block / WORD_BITS) as usize, 1 << (block % WORD_BITS))
}

impl ReadyMap {
    /// A map without ready blocks.
    pub(super) fn new(layout: Layout) -> Self {
        let words = (0..layout.block_count().div_ceil(WORD_BITS)).map(|_| AtomicU64::new(0)).collect();
        Self { layout, words, count: AtomicU32::new(0), slices: Mutex::default() }
    }

    /// Marks a block as ready; `true` if it was not ready before.
    pub(super) fn set(&self, block: BlockIndex) -> bool {
        if block.0 >= self.layout.block_count() {
            return false;
        }

        let (word, bit) = word_and_bit(block.0);
        let Some(word) = self.words.get(word) else { return false };
        let is_new = word.fetch_or(bit, Ordering::Release) & bit == 0;
        if is_new {
            self.count.fetch_add(1, Ordering::Release);
        }

        self.clear_slices(block);
        is_new
    }

    /// Marks slices as present, in a block that is not ready yet. `slices` is a bit mask.
    pub(super) fn set_slices(&self, block: BlockIndex, slices: u128) {
        *lock(&self.slices).entry(block).or_default() |= slices;
    }

    /// Forgets the slices of a block.
    pub(super) fn clear_slices(&self, block: BlockIndex) {
        lock(&self.slices).remove(&block);
    }

    /// The bit mask of the slices that are present in a block that is not ready. Returns `None` if no slice of the
    /// block was written separately.
    #[must_use]
    pub fn slices(&self, block: BlockIndex) -> Option<u128> {
        lock(&self.slices).get(&block).copied()
    }

    /// Whether some block that is not ready has slices that were written separately.
    #[must_use]
    pub fn has_slices(&self) -> bool {
        !lock(&self.slices).is_empty()
    }

    /// Marks a block as not ready. Must not be called while the block is being set.
    pub(super) fn unset(&self, block: BlockIndex) {
        let (word, bit) = word_and_bit(block.0);
        let Some(word) = self.words.get(word) else { return };
        // Decrement the count before clearing the bit. In the other order, `is_full` could be true while a block is
        // not ready.
        if word.load(Ordering::Acquire) & bit != 0 {
            self.count.fetch_sub(1, Ordering::AcqRel);
            word.fetch_and(!bit, Ordering::AcqRel);
        }
    }

    /// Marks every block as not ready. Must not be called while blocks are being set.
    pub(super) fn clear(&self) {
        lock(&self.slices).clear();
        self.count.store(0, Ordering::Release);
        for word in &self.words {
            word.store(0, Ordering::Release);
        }
    }

    /// A copy of the bitmap, in which block 0 is the lowest bit of the first word. The crate `peer` announces this
    /// bitmap to other nodes.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u64> {
        self.words.iter().map(|word| word.load(Ordering::Acquire)).collect()
    }

    /// Whether the block's bytes are in the file.
    #[must_use]
    pub fn is_ready(&self, block: BlockIndex) -> bool {
        let (word, bit) = word_and_bit(block.0);
        self.words.get(word).is_some_and(|word| word.load(Ordering::Acquire) & bit != 0)
    }

    /// Whether every byte of the range is ready. Bytes past the end of the file count as ready.
    #[must_use]
    pub fn covers(&self, range: ByteRange) -> bool {
        let blocks = self.layout.blocks_of(range);
        // Visit each block of the range that is not ready. The range is still covered if the slices that it needs from
        // those blocks are present.
        let mut from = blocks.start;
        while !self.is_full() {
            let block = match self.first_missing(from) {
                Some(block) if block < blocks.end => BlockIndex(block),
                _ => break,
            };
            let needed_slices = self.layout.slices_of(block, range);
            let present_slices = self.slices(block).unwrap_or(0);
            let absent_slices = needed_slices & !present_slices;
            // Check the block's bit again. The block may have become ready since `first_missing` ran. `set` has then
            // cleared its slices, so they only look absent.
            if absent_slices != 0 && !self.is_ready(block) {
                return false;
            }
            from = block.0 + 1;
        }
        true
    }

    /// Number of ready blocks.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count.load(Ordering::Acquire)
    }

    /// Bytes of the ready blocks.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let bytes_of = |blocks: u32| u64::from(blocks) * self.layout.block_size().bytes();
        let blocks = self.layout.block_count();
        // The last block may be shorter than the others. If it is ready, subtract the difference.
        let has_last = self.is_ready(BlockIndex(blocks.saturating_sub(1)));
        let unused = if has_last { bytes_of(blocks) - self.layout.size() } else { 0 };
        // Clamp the result, because other threads may set and unset blocks meanwhile.
        bytes_of(self.count()).saturating_sub(unused).min(self.layout.size())
    }

    /// Whether all blocks are ready, which is always true for an empty file.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.count() >= self.layout.block_count()
    }

    /// The first block from `from` on that is not ready.
    #[must_use]
    pub fn first_missing(&self, from: u32) -> Option<u32> {
        let (first, bit) = word_and_bit(from);
        // `bit - 1` is a mask of the blocks before `from` in the same word. They are ignored in the first word, and
        // no bit is ignored in later words.
        let mut ignored_bits = bit - 1;
        for (index, word) in self.words.iter().enumerate().skip(first) {
            let missing = !word.load(Ordering::Acquire) & !ignored_bits;
            ignored_bits = 0;
            if missing != 0 {
                let block = u32::try_from(index).ok()?.checked_mul(WORD_BITS)? + missing.trailing_zeros();
                return if block < self.layout.block_count() { Some(block) } else { None };
            }
        }
        None
    }
}
