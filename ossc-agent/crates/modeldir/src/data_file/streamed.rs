//! A file that is never stored: one reader takes its blocks out of memory.
//!
//! A layer of a container image is an archive, which is unpacked while it downloads (module `unpacked`). Storing the
//! archive itself would be a waste, so it is a *streamed* file. The crate `fetch` downloads its blocks into memory
//! buffers, but only up to the offset that the reader has requested. The reader is the code that unpacks the archive.
//! It takes each block once the block is ready, verifies the bytes, and says when the file is complete.

use std::collections::HashMap;
use std::io;
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use super::{Descriptor, File};
use ossc_base::{BlockIndex, ByteRange, lock};

/// The unused buffers. They are kept for reuse, because a new buffer would cost a page fault for each 4 KiB.
pub(crate) type BufferPool = Mutex<Vec<Vec<u8>>>;

/// The blocks that the reader has not taken yet. Some of them may still be incomplete.
#[derive(Debug)]
pub(crate) struct StreamedBlocks {
    blocks: Mutex<HashMap<BlockIndex, StreamedBlock>>,
    pool: Arc<BufferPool>,
}

/// The bytes of one block. Dropping it returns the buffer to the pool.
#[derive(Debug)]
pub struct StreamedBlock {
    bytes: Vec<u8>,
    pool: Arc<BufferPool>,
}

impl Deref for StreamedBlock {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for StreamedBlock {
    fn drop(&mut self) {
        lock(&self.pool).push(std::mem::take(&mut self.bytes));
    }
}

impl StreamedBlocks {
    pub(crate) fn new(pool: &Arc<BufferPool>) -> Self {
        Self { blocks: Mutex::default(), pool: Arc::clone(pool) }
    }

    /// Writes `bytes` into the buffer of `block`. `range` is the block's range in the file, and `offset` is the
    /// position of `bytes` in the file.
    pub(super) fn write(
        &self,
        block: BlockIndex,
        range: ByteRange,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        let index_of = |offset: u64| usize::try_from(offset - range.start()).map_err(io::Error::other);
        let start = index_of(offset)?;
        let length = index_of(range.end())?;

        let mut blocks = lock(&self.blocks);
        let buffer = blocks.entry(block).or_insert_with(|| {
            // Reuse a buffer of the pool. A buffer that is too short, such as that of a file's last block, is dropped.
            let unused = lock(&self.pool).pop().filter(|bytes| bytes.len() >= length);
            let mut bytes = unused.unwrap_or_else(|| vec![0; length]);
            bytes.truncate(length);
            StreamedBlock { bytes, pool: Arc::clone(&self.pool) }
        });

        let target = buffer.bytes.get_mut(start..start + bytes.len()).ok_or(io::ErrorKind::InvalidInput)?;
        target.copy_from_slice(bytes);
        Ok(())
    }
}

impl File {
    pub(super) fn streamed_blocks(&self) -> Option<&StreamedBlocks> {
        if let Descriptor::Streamed(blocks) = &self.descriptor { Some(blocks) } else { None }
    }

    /// Whether this is a streamed file, which keeps each block in memory only until [`Self::take_block`] removes it.
    #[must_use]
    pub fn is_streamed(&self) -> bool {
        self.streamed_blocks().is_some()
    }

    /// Removes a ready block from a streamed file, and returns its bytes. The block still counts as ready, so it is
    /// not fetched again.
    #[must_use]
    pub fn take_block(&self, block: BlockIndex) -> Option<StreamedBlock> {
        let streamed = self.streamed_blocks()?;
        if !self.ready().is_ready(block) {
            return None;
        }
        lock(&streamed.blocks).remove(&block)
    }

    /// Lets the reader of a streamed file begin again. Afterwards no block is ready, and blocks that were still
    /// downloading will not become ready either.
    pub fn rewind(&self) {
        let exclusive = self.blocks.lock_exclusive();
        // `None` stands for all blocks.
        exclusive.invalidate(None);
        if let Some(streamed) = self.streamed_blocks() {
            lock(&streamed.blocks).clear();
        }
    }

    /// Completes a streamed file whose reader has verified all bytes.
    pub fn end_stream(&self) {
        self.set_verified();
        self.complete.store(true, Ordering::Release);
    }
}
