//! Writes downloaded bytes into a file, and marks the finished blocks as readable.
//!
//! Many threads write the [blocks](ossc_base::Layout) of a file at the same time. Once all bytes of a block are
//! written, its writer [commits](super::blocks) the block. The block is then ready, and programs may read it. A program
//! that waits can get its bytes sooner, because the slices of a block can become readable one by one.
//!
//! Ready blocks may be invalidated, for example after a wrong checksum. The file's generation then tells a writer that
//! its earlier bytes may be gone. For the next run, the [ready file](crate::ready_file) records which blocks are ready.
//!
//! The file's modification time should be that of its [object](ossc_base::Object). The kernel changes the time with
//! each write, so this module sets it back: after each write while writes are rare, and otherwise with the next commit.
//! The time of the last status change (ctime) cannot be set back.

use std::fs;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};

use super::{File, READ_SIZE};
use crate::error::{Context, Error, Result};
use crate::ready_file::ReadyRecord;
use crate::recover::{Validity, validate};
use crate::verifier;
use ossc_base::{BlockIndex, ByteRange, Layout};
use ossc_sys::crc64::Crc64;
use ossc_sys::file::{ALIGNMENT, AlignedBuffer, FileStat, has_hole};
use ossc_sys::pages::{PIECE_SIZE, has_address_limit, huge_page_size, page_size};

/// The modification time is restored after each write only if the writes are, on average, at least this far apart.
///
/// Restoring the time locks the inode once more, which takes about 10 µs while other threads write. At one write per
/// millisecond, that costs 1 % of a CPU.
const MIN_MEAN_INTERVAL: Duration = Duration::from_millis(1);
/// How many writes may arrive in a burst and still count as rare. Several connections cause bursts even in a slow
/// download.
const MAX_BURST: u32 = 256;

/// Measures whether the writes of all threads are rare, with a leaky bucket.
///
/// Each write adds [`MIN_MEAN_INTERVAL`] to the bucket, and the bucket drains in real time. Writes count as rare
/// until the bucket holds [`MAX_BURST`] intervals.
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

    /// Records a write, and returns whether writes are rare. Two simultaneous writes may be counted as one.
    fn tick(&self) -> bool {
        let now = self.start.elapsed();
        let level = Duration::from_micros(self.empty_at.load(Ordering::Relaxed)).saturating_sub(now);
        let capacity = MIN_MEAN_INTERVAL * MAX_BURST;
        // A full bucket does not grow further, so writes count as rare again soon after a long burst.
        let empty_at = now + level.min(capacity) + MIN_MEAN_INTERVAL;
        self.empty_at.store(u64::try_from(empty_at.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        level < capacity
    }
}

/// Why [`File::copy_block`] has not made a block ready.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The bytes of the source file differ from the expected bytes.
    #[error("the bytes of a block do not match its recorded checksum")]
    Checksum,
    /// The source cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The model file cannot be written.
    #[error(transparent)]
    Write(#[from] Error),
}

impl File {
    /// Fills a block from a local file, which holds the bytes at the same offsets and may be open with `O_DIRECT`.
    ///
    /// The bytes must match the CRC-64 `expected`, if that is known. A network connection may be fetching the same
    /// block, and wrong bytes from `source` must not overwrite its bytes. So the whole block is read and checked
    /// before its first byte is written. `buffer` grows to the size of a block.
    pub fn copy_block(
        &self,
        source: &fs::File,
        block: BlockIndex,
        expected: Option<u64>,
        buffer: &mut AlignedBuffer,
    ) -> Result<(), CopyError> {
        let range = self.layout.range_of(block);
        let length = usize::try_from(range.len()).map_err(io::Error::other)?;

        // Read whole sectors, even at the end of the file, because `O_DIRECT` requires that.
        let aligned_length = length.next_multiple_of(ALIGNMENT);
        if buffer.len() < aligned_length {
            *buffer = AlignedBuffer::new(aligned_length);
        }
        let mut filled = 0;
        while filled < length {
            match source.read_at(&mut buffer[filled..aligned_length], range.start() + filled as u64)? {
                // The source is too short, so it does not have the expected bytes.
                0 => return Err(CopyError::Checksum),
                count => filled += count,
            }
        }

        let mut crc64 = Crc64::new(self.object.polynomial);
        crc64.update(&buffer[..length]);
        if expected.is_some_and(|expected| expected != crc64.value()) {
            return Err(CopyError::Checksum);
        }
        Ok(self.write_block_if_missing(block, &buffer[..length], crc64.value())?)
    }

    /// Writes fetched bytes. Their block becomes ready only with `commit`.
    ///
    /// Many threads may call this at a time. Bytes for a ready block or a complete file are discarded.
    pub fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let _writing = self.blocks.lock_shared(self.block_at(offset));
        self.write(offset, bytes)
    }

    /// Tries to write bytes through a mapping, without waiting for another thread's pwrite(2) on this file.
    ///
    /// This is meant for a file on a disk (see the module `overflow`). Returns false if the write is not possible or
    /// not worth it. The caller must then call [`Self::write_at`].
    #[must_use]
    pub fn write_overflow(&self, offset: u64, bytes: &[u8]) -> bool {
        if !self.suits_mapping(ByteRange::at(offset, bytes.len() as u64)) {
            return false;
        }

        let block = self.block_at(offset);
        let _writing = self.blocks.lock_shared(block);
        // The bytes are not needed any more. `write_at` will discard them.
        if !self.lacks_bytes() || self.blocks.ready.is_ready(block) {
            return false;
        }
        let Ok(file) = self.open() else { return false };

        let was_written = self.parallel_writer.write_overflow(&file, self.size(), bytes, offset);
        if was_written {
            self.after_write();
        }
        was_written
    }

    /// Whether a write of this range can be as cheap through a mapping as with pwrite(2).
    fn suits_mapping(&self, range: ByteRange) -> bool {
        // If two writes share a huge page, the kernel may use small pages for it instead. So the range must fill a
        // whole huge page. A write never spans two blocks, so with smaller blocks a whole block has to suffice.
        let unit = PIECE_SIZE.min(self.layout.block_size().bytes());
        let is_whole_unit = range.len() == unit && range.start().is_multiple_of(unit);
        // Some Arm kernels have huge pages of 32 or 512 MiB. One page fault would have to zero that much memory.
        let has_usual_huge_pages = huge_page_size(page_size() as u64) == PIECE_SIZE;

        is_whole_unit
            && has_usual_huge_pages
            && self.is_on_disk()
            && self.directories.model.gains_from_mappings()
    }

    /// Writes and commits a whole block, unless it is ready already.
    ///
    /// This is safe while another source, such as a second connection, is fetching the same block. No other write of
    /// the block runs at the same time, and the other source's later bytes for the block are discarded.
    pub fn write_block_if_missing(&self, block: BlockIndex, bytes: &[u8], crc64: u64) -> Result<()> {
        let _exclusive = self.blocks.lock_block(block);
        if !self.blocks.ready.is_ready(block) {
            self.write(self.layout.range_of(block).start(), bytes)?;
            self.commit(block, crc64);
        }
        Ok(())
    }

    /// The block that contains the byte at `offset`. An offset past the end of the file may give the index of a block
    /// that does not exist, which is never ready.
    pub(super) fn block_at(&self, offset: u64) -> BlockIndex {
        BlockIndex(u32::try_from(offset / self.layout.block_size().bytes()).unwrap_or(u32::MAX))
    }

    /// Does the work of `write_at`. The caller must hold the lock of the block.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        if !self.lacks_bytes() || self.blocks.ready.is_ready(self.block_at(offset)) {
            return Ok(());
        }

        let end = u64::try_from(bytes.len()).ok().and_then(|len| offset.checked_add(len));
        let size = self.size();
        // Only a write of the last bytes can restore the size of a truncated file, and so hide the truncation.
        if end == Some(size) {
            self.check_size()?;
        }

        let is_past_end = end.is_none_or(|end| end > size);
        let outcome = if is_past_end {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the write extends past the end of the object"))
        } else if let Some(blocks) = self.streamed_blocks() {
            // A streamed file is never stored. Its blocks wait in memory for their one reader.
            let block = self.block_at(offset);
            blocks.write(block, self.layout.range_of(block), offset, bytes)
        } else if self.has_parallel_writes() {
            // The file is in memory. Request huge pages for this block, if the file gets them only on request.
            self.collapse_at(offset);
            self.parallel_writer.write_at(self.kept(), size, bytes, offset)
        } else {
            self.open().and_then(|file| file.write_all_at(bytes, offset))
        };

        self.after_write();
        outcome.map_err(|source| Error::Write { path: self.path.clone(), offset, source })
    }

    /// Sets the modification time back, unless writes are too frequent for that. In that case, the next commit sets it.
    pub(super) fn after_write(&self) {
        if self.write_clock.tick() {
            self.restore_time();
        }
    }

    /// Gives the file the object's modification time again. An error is ignored, because `finalize` sets the time too.
    fn restore_time(&self) {
        self.open().and_then(|file| file.set_modified(self.object.modified)).ok();
    }

    /// Number of times that blocks were invalidated. Bytes written in an earlier generation may be lost.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.blocks.generation()
    }

    /// Commits a block, unless its bytes may be wrong. `generation` is the file's generation from before the block's
    /// first byte was written.
    ///
    /// Returns false if the block has to be fetched again, which happens in two cases. Either blocks were invalidated
    /// since, so some of the block's bytes may be missing. Or [`Self::write_part`] wrote different bytes over the
    /// block.
    #[must_use]
    pub fn commit_if_current(&self, generation: u32, block: BlockIndex, crc64: u64) -> bool {
        let _writing = self.blocks.lock_shared(block);
        let is_current = self.generation() == generation;
        if is_current && !self.blocks.ready.is_ready(block) {
            // If a part has written to this block, read the block back to check that it still has the expected bytes.
            if self.blocks.ready.slices(block).is_some() && self.read_crc64(block).ok() != Some(crc64) {
                self.blocks.ready.clear_slices(block);
                return false;
            }
            self.commit(block, crc64);
        }
        is_current
    }

    /// Marks `block`, whose bytes are all written and have this CRC-64, as ready.
    ///
    /// Readers may access the block from now on. If this agent is killed, the next agent keeps the block, unless the
    /// machine was rebooted or the disk was mounted again.
    pub fn commit(&self, block: BlockIndex, crc64: u64) {
        self.restore_time();
        self.mark_ready(block, crc64);
        // The journal records the block for the next run, until the ready file is written again.
        self.append_to_journal(block, crc64);
        // Remove the block's pages from the mapping, so that they do not count as memory of this process.
        self.parallel_writer.release(self.layout.range_of(block));
    }

    /// Writes the next bytes of a part, which is a range of slices that was requested separately from its block.
    ///
    /// `start` is the offset at which the part begins, and `offset` is the offset of `bytes`. `generation` is the
    /// file's generation when the part was requested.
    ///
    /// Readers may access each slice once it is fully written. If this call completes the block's last missing slice,
    /// it commits the block and returns true.
    ///
    /// Parts arrive in any order, and may overlap each other or a request for the whole block. The written slices are
    /// not recorded on the disk, so a restarted agent fetches them again.
    pub fn write_part(&self, generation: u32, start: u64, offset: u64, bytes: &[u8]) -> Result<bool> {
        let layout = self.layout;
        let ready = &self.blocks.ready;
        let block = self.block_at(start);

        let _exclusive = self.blocks.lock_block(block);
        if self.generation() != generation || !self.lacks_bytes() || ready.is_ready(block) {
            return Ok(false);
        }

        // Record that a part touches this block, without marking any slice yet. Do so before writing, because the
        // write may fail after some bytes.
        ready.set_slices(block, 0);
        if !bytes.is_empty() {
            self.write(offset, bytes)?;
        }

        let end = offset + bytes.len() as u64;
        // Round down to a whole slice. Only the file's last slice may be shorter.
        let end = if end == layout.size() { end } else { end - end % Layout::SLICE_BYTES };
        // The slices are a bit mask. Add the slices of this part, and commit the block only if the mask is then full.
        let slices = ready.slices(block).unwrap_or(0) | layout.slices_of(block, ByteRange::new(start, end));
        if slices != layout.slices_of(block, layout.range_of(block)) {
            ready.set_slices(block, slices);
            return Ok(false);
        }

        self.commit(block, self.read_crc64(block).context("read", &self.path)?);
        Ok(true)
    }

    /// Keeps the progress of a request for a whole block that stopped at the offset `end`.
    ///
    /// The slices before `end` are marked as written, so that parts can complete the block. Returns true if the block
    /// lacked no other slice.
    pub fn keep_slices(&self, generation: u32, end: u64) -> Result<bool> {
        // Treat the bytes that are already written as a part that begins with the block, and add no further bytes.
        self.write_part(generation, self.layout.range_of(self.block_at(end)).start(), end, &[])
    }

    /// Checksum of the bytes that the file has in a block.
    pub(super) fn read_crc64(&self, block: BlockIndex) -> io::Result<u64> {
        let file = self.open()?;
        let piece = (&*file, self.layout.range_of(block), self.object.polynomial);
        verifier::piece_crc64(piece, &mut vec![0; READ_SIZE], None)
    }

    /// Whether [`Self::receive_at`] is the fastest way to fill the file, which is true in memory with huge pages.
    ///
    /// `receive_at` receives bytes directly into a mapping of the file, and so saves a copy. With small pages, the page
    /// faults of the mapping would cost more time than that copy. Under `ulimit -v`, the mapping may not fit.
    #[must_use]
    pub fn takes_from_sockets(&self) -> bool {
        let has_huge_pages = self.stat.write_size >= PIECE_SIZE || self.collapses();
        self.has_parallel_writes() && has_huge_pages && self.size() >= PIECE_SIZE && !has_address_limit()
    }

    /// Receives at most `max` bytes of one block from the socket into the file at `offset`, without waiting.
    ///
    /// As with [`Self::write_at`], only `commit` makes the block ready, and bytes of a ready block are discarded.
    pub fn receive_at(&self, socket: BorrowedFd<'_>, offset: u64, max: usize) -> Result<usize, ReceiveError> {
        let block = self.block_at(offset);
        let _writing = self.blocks.lock_shared(block);
        if !self.is_complete()
            && !self.blocks.ready.is_ready(block)
            && let Some(mapping) = self.parallel_writer.mapping(self.kept(), self.size())
        {
            self.collapse_at(offset);
            match mapping.receive_at(socket, offset, max) {
                // The mapping cannot take the bytes, for example because memory is full. Continue below.
                Err(error) if error.raw_os_error() == Some(Errno::EFAULT as i32) => {}
                outcome => {
                    self.after_write();
                    return outcome.map_err(ReceiveError::Socket);
                }
            }
        }

        // The bytes could not be received directly into the file, so they are still in the socket. Receive them into
        // a buffer instead. If the file cannot take them, `write` reports the reason.
        let mut buffer = [0; BUFFER_BYTES];
        let room = buffer.get_mut(..max.min(BUFFER_BYTES)).unwrap_or_default();
        let count = recv(socket.as_raw_fd(), room, MsgFlags::MSG_DONTWAIT);
        let count = count.map_err(|error| ReceiveError::Socket(error.into()))?;
        self.write(offset, room.get(..count).unwrap_or_default()).map_err(ReceiveError::File)?;
        Ok(count)
    }

    /// Adds received bytes to a checksum. Returns false if the file has lost them, because another program has
    /// shortened it.
    #[must_use]
    pub fn add_to_checksum(&self, offset: u64, len: usize, crc64: &mut Crc64) -> bool {
        let _writing = self.blocks.lock_shared(self.block_at(offset));
        if self.is_complete() {
            // Another source has completed the file, so this checksum is not needed. Do not map the file again:
            // `finalize` has dropped the mapping already, so a new mapping would stay.
            return true;
        }
        let mapping = self.parallel_writer.mapping(self.kept(), self.size());
        let was_added = mapping.is_some_and(|mapping| mapping.add_to_checksum(offset, len, crc64));
        if !was_added {
            // Drop the mapping, so that the next call maps the file anew.
            self.parallel_writer.unmap();
        }
        was_added
    }

    /// Whether the file has none of its bytes yet, and is not visible in the model directory.
    pub(crate) fn is_new(&self) -> bool {
        self.lacks_bytes() && !self.is_visible() && self.ready().bytes() == 0
    }

    /// Fills this file from a local file that no ready file describes. Returns false if this file is not new, or if the
    /// copy fails.
    pub fn fill_from(&self, source: fs::File) -> bool {
        self.is_new() && self.fill(&source, None).is_ok()
    }

    /// Fills this new file from a local file, whose ready file may be given as `record`.
    ///
    /// The copy must match the checksum in `record`, or the object's digest if there is no record. The copy is
    /// normally read back for this check. The check is skipped if the record proves that the source has not changed.
    pub(crate) fn fill(&self, mut source: &fs::File, record: Option<&ReadyRecord>) -> io::Result<()> {
        let object = &self.object;
        let layout = self.layout;
        let opened = self.open()?;
        let expected = record.map(|record| object.digest_of(record.file_crc64())).or(object.digest.clone());
        let expected = expected.ok_or(io::ErrorKind::Unsupported)?;

        let mut target = &*opened;
        let mut copy = || {
            let has_no_hole = !has_hole(source)?;
            // Both descriptors may have been used before, so move them to the start.
            source.rewind().and(target.rewind())?;
            // This is copy_file_range(2), which makes a reflink on XFS and Btrfs.
            io::copy(&mut source.take(object.size), &mut target)?;

            // Trust the record's checksums if the source is still the complete file that the record describes. Its
            // blocks must also have the same size as this file's blocks.
            let stat = FileStat::of(source)?;
            if let Some(record) = record
                && has_no_hole
                && record.layout == layout
                && validate(record, &stat, &self.cache_epoch) == Validity::Complete
            {
                return Ok(record.crcs.clone());
            }

            let pieces: Vec<_> =
                layout.blocks().map(|block| (target, layout.range_of(block), object.polynomial)).collect();
            match verifier::compute(&pieces, Some(&expected), |_, _| ()) {
                (crcs, Some(digest)) if digest == expected => crcs.into_iter().collect(),
                _ => Err(io::Error::other("its contents differ")),
            }
        };

        // Discard the bytes of a failed copy, by truncating the file and extending it again. They may come from a
        // file that the model's readers are not permitted to read.
        let crcs = match copy() {
            Ok(crcs) => crcs,
            Err(error) => {
                let emptied = opened.set_len(0);
                let resized = opened.set_len(object.size);
                emptied.and(resized)?;
                return Err(error);
            }
        };

        for (block, crc64) in layout.blocks().zip(crcs) {
            self.commit(block, crc64);
        }
        if let Some(record) = record {
            self.restore_digests(record);
            // Ignore a failure, because the crate `fetch` later finalizes any file that is not complete.
            self.finalize().and_then(|_| self.persist()).ok();
        }
        Ok(())
    }
}

/// The size of the buffer for bytes that cannot be received directly into the file.
const BUFFER_BYTES: usize = 64 << 10;

/// Why no bytes were received into a file.
#[derive(Debug)]
pub enum ReceiveError {
    /// The error that recv(2) returned.
    Socket(io::Error),
    /// The received bytes cannot be written.
    File(Error),
}
