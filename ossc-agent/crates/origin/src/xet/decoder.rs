//! Unpacks a response from Xet while the response arrives.
//!
//! In a xorb of [Xet](crate::xet), each chunk has a header, and may be compressed ("packed"). The format is described
//! at huggingface.co/docs/xet/xorb.
//!
//! This module does no I/O. The caller requests a term's range of the xorb, and then repeats three steps: it receives
//! bytes into `room`, reports them with `advance`, and collects the file's bytes with `take`.
//!
//! The crate xet-core-structures also implements the format, but is not used because it depends on the runtime of Xet's
//! client.

use std::cell::RefCell;
use std::ops::Range;

use super::reconstruction::Term;
use super::xorb::{HEADER_BYTES, MAX_CHUNK_BYTES};

thread_local! {
    /// The buffer into which LZ4 decompresses.
    ///
    /// All connections of a thread share this buffer. So a connection needs only one buffer of its own, rather than one
    /// for the packed chunk and another for the unpacked chunk.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_CHUNK_BYTES]);
}

/// The header of a chunk. `packed` is the chunk's size in bytes as it is sent, and `unpacked` is its size after
/// decompression.
#[derive(Clone, Copy)]
struct Header {
    packed: usize,
    compression: u8,
    unpacked: usize,
}

/// Consumes the response for a term, and yields the term's bytes. The decoder cannot be used after an error.
pub(crate) struct Decoder {
    /// For each chunk, this buffer first holds the header, then the packed chunk, and finally the unpacked chunk.
    buffer: Vec<u8>,
    /// Number of bytes of the current header or packed chunk that have arrived in `buffer`.
    filled: usize,
    /// Header of the chunk that is arriving. `None` while the header itself is arriving.
    header: Option<Header>,
    /// The part of `buffer` that holds unpacked bytes which the caller has not taken yet.
    output: Range<usize>,
    /// The chunks that belong to the term, counted from the next chunk of the response, which has the index 0.
    ///
    /// A response may contain other chunks around the term. For example, `2..5` means that two chunks must be
    /// discarded, and that the following three belong to the term.
    chunks: Range<u32>,
    /// Number of bytes of the term that remain to be unpacked.
    unpacked_left: u64,
    /// Number of unpacked bytes that must still be discarded, because they precede the requested offset.
    skip: u64,
    /// Bytes of the response that are still to come.
    pub(crate) packed_left: u64,
    /// Number of response bytes that have arrived since the caller last took output.
    pub(crate) pending: usize,
}

impl Decoder {
    /// Creates a decoder that yields the bytes of `term`, starting at `offset` in the file.
    pub(crate) fn new<A>(term: &Term<A>, offset: u64) -> Self {
        Self {
            buffer: vec![0; MAX_CHUNK_BYTES],
            filled: 0,
            header: None,
            output: 0..0,
            chunks: term.chunks.clone(),
            unpacked_left: term.in_file.len(),
            skip: offset.saturating_sub(term.in_file.start()),
            packed_left: term.in_xorb.len(),
            pending: 0,
        }
    }

    /// Returns at most `max` of the unpacked bytes. Returns `None` if more of the response must arrive first.
    pub(crate) fn take(&mut self, max: usize) -> Option<&[u8]> {
        let available = &self.buffer[self.output.clone()];
        if available.is_empty() {
            return None;
        }

        // Return at least one byte, so that the caller makes progress.
        let count = max.clamp(1, available.len());
        let (bytes, _later) = available.split_at(count);
        self.output.start += bytes.len();
        self.pending = 0;
        Some(bytes)
    }

    /// Returns the part of the buffer into which the caller must receive the next bytes of the response. It is exactly
    /// as long as the missing part of the current header or chunk. Call this only after all output was taken.
    pub(crate) fn room(&mut self) -> &mut [u8] {
        let expected_bytes = self.header.map_or(HEADER_BYTES, |header| header.packed);
        &mut self.buffer[self.filled..expected_bytes]
    }

    /// Processes `count` bytes that were put into [`Self::room`].
    pub(crate) fn advance(&mut self, count: usize) -> Result<(), &'static str> {
        self.filled += count;
        self.pending += count;
        self.packed_left = self.packed_left.saturating_sub(count as u64);
        if !self.room().is_empty() {
            return Ok(());
        }

        self.filled = 0;
        // The buffer now holds either a complete header, or the complete chunk that the previous header announced.
        match self.header.take() {
            None => self.header = Some(parse_header(&self.buffer).ok_or("a chunk has an invalid header")?),
            Some(header) => self.finish_chunk(header)?,
        }
        // The term is not complete yet, but the response has fewer bytes left than the next header or chunk needs.
        if self.unpacked_left > 0 && self.room().len() as u64 > self.packed_left {
            return Err("the chunks are longer than the response");
        }
        Ok(())
    }

    /// Handles a chunk that has arrived completely. Unpacks it only if it contains requested bytes.
    fn finish_chunk(&mut self, header: Header) -> Result<(), &'static str> {
        let is_before_term = self.chunks.start > 0;
        // One chunk is consumed, so the indexes of the remaining chunks move down by one.
        self.chunks = self.chunks.start.saturating_sub(1)..self.chunks.end.saturating_sub(1);
        if is_before_term {
            return Ok(());
        }

        let left = self.unpacked_left.checked_sub(header.unpacked as u64);
        let is_last_chunk = self.chunks.is_empty();
        self.unpacked_left = match left {
            // The term's bytes must run out exactly at its last chunk.
            Some(left) if (left == 0) == is_last_chunk => left,
            _ => return Err("the chunks do not add up to their term"),
        };

        // Discard the bytes before the requested offset. A chunk that is discarded entirely need not be unpacked.
        let skipped = usize::try_from(self.skip).unwrap_or(usize::MAX).min(header.unpacked);
        self.skip -= skipped as u64;
        if skipped < header.unpacked {
            unpack(header, &mut self.buffer).ok_or("a chunk does not unpack to its size")?;
            self.output = skipped..header.unpacked;
        }
        Ok(())
    }
}

fn parse_header(bytes: &[u8]) -> Option<Header> {
    // The header consists of the version (always 0), the packed size (`p0` to `p2`), the compression type, and the
    // unpacked size (`u0` to `u2`). Both sizes are little-endian.
    let &[0, p0, p1, p2, compression, u0, u1, u2, ..] = bytes else { return None };
    let size = |bytes| {
        let size = u32::from_le_bytes(bytes) as usize;
        (1..=MAX_CHUNK_BYTES).contains(&size).then_some(size)
    };
    Some(Header { packed: size([p0, p1, p2, 0])?, compression, unpacked: size([u0, u1, u2, 0])? })
}

/// Replaces the packed chunk at the start of `buffer` with its unpacked bytes.
fn unpack(Header { packed, compression, unpacked }: Header, buffer: &mut [u8]) -> Option<()> {
    const NONE: u8 = 0;
    const LZ4: u8 = 1;
    const BYTE_GROUPING_LZ4: u8 = 2;
    // Both kinds of compression use LZ4, which writes to the scratch buffer. They differ in the way back into `buffer`:
    // a plain copy, or a copy that also reorders the bytes.
    let copy_back: fn(&mut [u8], &[u8]) = match compression {
        NONE => return (packed == unpacked).then_some(()),
        LZ4 => <[u8]>::copy_from_slice,
        BYTE_GROUPING_LZ4 => ungroup,
        _ => return None,
    };
    SCRATCH.with_borrow_mut(|scratch| {
        decompress_frame(&buffer[..packed], &mut scratch[..unpacked])?;
        copy_back(&mut buffer[..unpacked], &scratch[..unpacked]);
        Some(())
    })
}

/// Decompresses an LZ4 frame into `output` (`lz4_Frame_format.md` of github.com/lz4/lz4).
///
/// The frame decoder of the crate `lz4_flex` is not used, because it would allocate whatever block size the frame's
/// header declares, up to several megabytes. The frame's checksums are not verified, because the whole file is verified
/// by its SHA-256.
fn decompress_frame(frame: &[u8], output: &mut [u8]) -> Option<()> {
    const MAGIC: u32 = 0x184D_2204;
    const HAS_CONTENT_SIZE: u8 = 1 << 3;
    const HAS_BLOCK_CHECKSUMS: u8 = 1 << 4;
    const IS_UNCOMPRESSED: u32 = 1 << 31;

    let [flags, _block_size, rest @ ..] = frame.strip_prefix(&MAGIC.to_le_bytes())? else { return None };
    let length_if_set = |flag: u8, bytes: usize| if flags & flag == 0 { 0 } else { bytes };
    // Skip the optional content size (8 bytes) and the checksum of the header (1 byte).
    let mut rest = rest.get(length_if_set(HAS_CONTENT_SIZE, 8) + 1..)?;

    let mut filled = 0;
    loop {
        // Each block begins with its size in 4 bytes, whose highest bit marks an uncompressed block. Size 0 ends the
        // frame.
        let (size, after) = rest.split_first_chunk()?;
        let size = u32::from_le_bytes(*size);
        if size == 0 {
            return (filled == output.len()).then_some(());
        }

        let (block, after) = after.split_at_checked((size & !IS_UNCOMPRESSED) as usize)?;
        // A compressed block may refer to the output of earlier blocks, so that output serves as its dictionary.
        let (earlier_output, room) = output.split_at_mut(filled);
        filled += if size & IS_UNCOMPRESSED == 0 {
            lz4_flex::block::decompress_into_with_dict(block, room, earlier_output).ok()?
        } else {
            room.get_mut(..block.len())?.copy_from_slice(block);
            block.len()
        };
        rest = after.get(length_if_set(HAS_BLOCK_CHECKSUMS, 4)..)?;
    }
}

/// Undoes byte grouping.
///
/// Grouping stores the first byte of every 4-byte word, then the second byte of every word, and so on. For example,
/// `abcdABCD` is stored as `aAbBcCdD`.
fn ungroup(output: &mut [u8], mut grouped: &[u8]) {
    // Split the input into four groups. If the length is not a multiple of 4, the first groups have one more byte. Each
    // group therefore takes the remaining length divided by the number of remaining groups, rounded up: 10 bytes are
    // split into 3, 3, 2 and 2.
    let groups = [4, 3, 2, 1]
        .map(|groups_left| grouped.split_off(..grouped.len().div_ceil(groups_left)).unwrap_or_default());
    let [a, b, c, d] = groups;
    let (words, tail) = output.as_chunks_mut();

    // Interleave the groups: each output word takes one byte from each of the four groups.
    for (word, (((a, b), c), d)) in words.iter_mut().zip(a.iter().zip(b).zip(c).zip(d)) {
        *word =
            (u32::from(*a) | u32::from(*b) << 8 | u32::from(*c) << 16 | u32::from(*d) << 24).to_le_bytes();
    }
    // The bytes after the last whole word are the extra bytes at the ends of the first groups.
    for (byte, group) in tail.iter_mut().zip(groups) {
        *byte = group[words.len()];
    }
}
