//! Gives access to the local files that this node serves to other nodes.
//!
//! A node that is still loading serves only its ready blocks. A node that already has the whole model keeps the files
//! open, but does not lock their directory.
//!
//! The program that uses the model may need all memory. So if a block is read from the disk only for a peer, the block
//! is later removed from the page cache again.
//!
//! The [`Store`] of this module is local, and is unrelated to the remote store that the model comes from.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, OnceLock};
use std::{fs, io};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::cluster_state::BlockId;
use ossc_base::{BlockIndex, ByteRange, FileId, Layout, Object, lock};
use ossc_modeldir::{File, ModelFiles};
use ossc_sys::crc64::Crc64;
use ossc_sys::page_cache;

/// Maximum number of blocks that stay in the page cache only for peers.
///
/// The kernel cannot evict pages while they are being sent. This limit exceeds the number of concurrent uploads, so the
/// oldest block has normally been sent by the time of its eviction.
const MAX_CACHED_BLOCKS: usize = 32;
/// Size of one read while a block is hashed, in bytes. It is small enough for the data to stay in the CPU cache.
const READ_SIZE: u64 = 256 << 10;

/// A local file that contains all bytes of its object in the remote store.
#[derive(Debug)]
pub struct CompleteFile {
    object: Object,
    layout: Layout,
    file: fs::File,
    /// The CRC-64 of each block. A cell is empty until the CRC is known.
    crcs: Vec<OnceLock<u64>>,
}

impl CompleteFile {
    /// Prepares an open file for serving.
    ///
    /// `crcs` holds the CRC-64 of each block. If `crcs` is empty, each CRC is computed when a peer asks for the block.
    #[must_use]
    pub fn new(object: Object, layout: Layout, file: fs::File, crcs: &[u64]) -> Self {
        // Turn the kernel's readahead off, because it would cache blocks that no peer asked for. The call is only
        // advice to the kernel, so a failure is harmless.
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM).ok();

        let crc_cell = |block: BlockIndex| match crcs.get(block.0 as usize) {
            Some(&crc) => OnceLock::from(crc),
            None => OnceLock::new(),
        };
        Self { crcs: layout.blocks().map(crc_cell).collect(), object, layout, file }
    }

    /// Reads exactly this range into the page cache.
    ///
    /// [`page_cache::populate`] is not used here. That function leaves a readahead mark on one of the pages, and a
    /// later read of the marked page would start the kernel's readahead. That readahead would cache blocks that no peer
    /// asked for.
    fn read_into_page_cache(&self, range: ByteRange) -> io::Result<()> {
        let request_size = page_cache::readahead_size(&self.file);
        let step = usize::try_from(request_size).map_err(io::Error::other)?;
        let advice = PosixFadviseAdvice::POSIX_FADV_WILLNEED;
        for at in (range.start()..range.end()).step_by(step) {
            let length = request_size.min(range.end() - at);
            // If the advice fails, the pages are read when they are sent.
            posix_fadvise(&self.file, at.cast_signed(), length.cast_signed(), advice).ok();
        }

        // The advice only starts the reads. Reading the last byte waits until the end of the range is in the page
        // cache.
        self.file.read_exact_at(&mut [0], range.end().saturating_sub(1))
    }
}

/// One file of the [`Store`].
pub(crate) enum StoredFile {
    Loading(Arc<File>),
    Complete(Box<CompleteFile>),
}

impl StoredFile {
    pub(crate) fn object(&self) -> &Object {
        match self {
            Self::Loading(file) => file.object(),
            Self::Complete(file) => &file.object,
        }
    }

    pub(crate) fn layout(&self) -> Layout {
        match self {
            Self::Loading(file) => file.layout(),
            Self::Complete(file) => file.layout,
        }
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Loading(file) => file.fd(),
            Self::Complete(file) => file.file.as_fd(),
        }
    }

    pub(crate) fn is_ready(&self, block: BlockIndex) -> bool {
        match self {
            Self::Loading(file) => file.ready().is_ready(block),
            Self::Complete(file) => block.0 < file.layout.block_count(),
        }
    }

    /// A bitmap with one bit set for each ready block. Block 0 is the lowest bit of the first word.
    pub(crate) fn ready_words(&self) -> Vec<u64> {
        // All blocks of a complete file are ready. `crcs` serves only to count the blocks, as it has one entry for
        // each. A chunk of up to 64 entries becomes a word with as many low bits set: 3 blocks give `0b111`.
        let word_with_bit_per_block = |blocks: &[_]| u64::MAX >> (u64::BITS as usize - blocks.len());
        match self {
            Self::Loading(file) => file.ready().snapshot(),
            Self::Complete(file) => {
                file.crcs.chunks(u64::BITS as usize).map(word_with_bit_per_block).collect()
            }
        }
    }

    /// The CRC-64 of a block. Returns `None` if the block is not ready, or if its checksum is not known yet.
    pub(crate) fn block_crc64(&self, block: BlockIndex) -> Option<u64> {
        match self {
            Self::Loading(file) => file.block_crc64(block),
            Self::Complete(file) => file.crcs.get(block.0 as usize)?.get().copied(),
        }
    }

    /// Reads at an offset, like pread(2).
    pub(crate) fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Loading(file) => file.read_at(offset, buffer).map_err(io::Error::other),
            Self::Complete(file) => file.file.read_at(buffer, offset),
        }
    }

    /// Passes the bytes of a block to `consume`, in order.
    fn read_block(&self, block: BlockIndex, mut consume: impl FnMut(&[u8])) -> io::Result<()> {
        let range = self.layout().range_of(block);
        let mut buffer = Vec::new();
        let mut at = range.start();

        while at < range.end() {
            let length = usize::try_from(READ_SIZE.min(range.end() - at)).map_err(io::Error::other)?;
            buffer.resize(length, 0);
            let read = self.read_at(at, &mut buffer)?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            consume(buffer.get(..read).unwrap_or_default());
            at += read as u64;
        }
        Ok(())
    }
}

/// All files of a node, by their ids.
pub(crate) struct Store {
    files: Vec<StoredFile>,
    /// Blocks that were read from the disk for peers, the oldest first.
    cached: Mutex<VecDeque<BlockId>>,
}

impl Store {
    pub(crate) fn from_model(model: &ModelFiles) -> Self {
        let files = model.files().iter().cloned().map(StoredFile::Loading).collect();
        Self { files, cached: Mutex::default() }
    }

    pub(crate) fn from_complete_files(files: Vec<CompleteFile>) -> Self {
        let files = files.into_iter().map(Box::new).map(StoredFile::Complete).collect();
        Self { files, cached: Mutex::default() }
    }

    pub(crate) fn file(&self, id: FileId) -> Option<&StoredFile> {
        self.files.get(id.index())
    }

    /// The approximate number of bytes that are not ready. It is approximate because a file's last block is counted at
    /// the full block size.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let missing = |(_, file): (_, &StoredFile)| {
            let ready: u64 = file.ready_words().iter().map(|word| u64::from(word.count_ones())).sum();
            file.layout().size().saturating_sub(ready * file.layout().block_size().bytes())
        };
        self.files().map(missing).sum()
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (FileId, &StoredFile)> {
        (0..).map(FileId).zip(&self.files)
    }

    /// Reads a block of a complete file into the page cache, and computes the block's checksum if needed.
    ///
    /// The call may wait for the disk. It does nothing for a file that is still loading.
    pub(crate) fn prepare(&self, (id, block): BlockId) -> io::Result<()> {
        let Some(stored @ StoredFile::Complete(complete)) = self.file(id) else { return Ok(()) };

        let range = complete.layout.range_of(block);
        let cached = page_cache::cached_bytes(&complete.file, range);
        if cached != Some(range.len()) {
            complete.read_into_page_cache(range)?;
        }
        // If at most half of the block was cached, the block has just been read only for the peer, so queue it for
        // eviction. If more was cached, assume that the program that uses the model needs the block, and leave it in
        // the cache.
        if cached.is_some_and(|bytes| bytes <= range.len() / 2) {
            self.queue_for_eviction((id, block));
        }

        if let Some(crc_cell) = complete.crcs.get(block.0 as usize)
            && crc_cell.get().is_none()
        {
            let mut crc = Crc64::new(complete.object.polynomial);
            stored.read_block(block, |bytes| crc.update(bytes))?;
            crc_cell.get_or_init(|| crc.value());
        }
        Ok(())
    }

    /// Records a block that was read into the page cache for a peer. If there are now too many such blocks, evicts the
    /// oldest. The eviction cannot harm a program that has mapped the block, because the kernel keeps mapped pages
    /// (posix_fadvise(2)).
    fn queue_for_eviction(&self, new: BlockId) {
        let mut cached = lock(&self.cached);
        cached.push_back(new);
        let oldest = if cached.len() > MAX_CACHED_BLOCKS { cached.pop_front() } else { None };
        drop(cached);

        if let Some((id, block)) = oldest
            && let Some(file) = self.file(id)
        {
            let range = file.layout().range_of(block);
            let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            // If the advice fails, the pages merely stay cached.
            posix_fadvise(file.fd(), range.start().cast_signed(), range.len().cast_signed(), advice).ok();
        }
    }
}
