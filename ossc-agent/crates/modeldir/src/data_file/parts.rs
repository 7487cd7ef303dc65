//! Writes parts of a block, which readers get before the rest of it.
//!
//! Parts arrive in any order, and may overlap each other or a request for the whole block. So the checksum of such a block is
//! that of the bytes in the file. Parts are not recorded on the disk: the next agent fetches the whole block.

use std::io;

use super::File;
use crate::error::Error;
use crate::verifier;
use ossc_base::{BlockIndex, ByteRange, Layout};

impl File {
    /// Writes the next bytes of a part, which begins with the slice at `start` and was requested in this generation. Readers
    /// may access each slice that is whole. Commits the block with its last slice, and returns true then.
    pub fn write_part(&self, generation: u32, start: u64, offset: u64, bytes: &[u8]) -> Result<bool, Error> {
        let (layout, ready, block) = (self.layout, &self.blocks.ready, self.block_at(start));
        let _alone = self.blocks.lock_block(block);
        if self.generation() != generation || !self.lacks_bytes() || ready.is_ready(block) {
            return Ok(false);
        }
        // Before the write, which may fail after some bytes.
        ready.set_slices(block, 0);
        if !bytes.is_empty() {
            self.write(offset, bytes)?;
        }
        let end = offset + bytes.len() as u64;
        let end = if end == layout.size() { end } else { end - end % Layout::SLICE_BYTES };
        let slices = ready.slices(block).unwrap_or(0) | layout.slices_of(block, ByteRange::new(start, end));
        if slices != layout.slices_of(block, layout.range_of(block)) {
            ready.set_slices(block, slices);
            return Ok(false);
        }
        self.commit(block, self.read_crc64(block).map_err(Error::io("read", &self.path))?);
        Ok(true)
    }

    /// Keeps the slices that a request for the whole block has written before `end`, so that parts can complete the block.
    /// True if they were all that the block lacked.
    pub fn keep_slices(&self, generation: u32, end: u64) -> Result<bool, Error> {
        self.write_part(generation, self.layout.range_of(self.block_at(end)).start(), end, &[])
    }

    /// Checksum of the bytes that the file has in a block.
    pub(super) fn read_crc64(&self, block: BlockIndex) -> io::Result<u64> {
        let file = self.open()?;
        let piece = (&*file, self.layout.range_of(block), self.object.polynomial);
        verifier::piece_crc64(piece, &mut vec![0; READ_SIZE], None)
    }
}

/// Bytes of one read, which stay in the processor's cache.
pub(super) const READ_SIZE: usize = 128 << 10;
