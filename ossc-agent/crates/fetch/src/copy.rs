//! Fills files from a copy on disk while connections fetch the rest. Each block comes from whichever source is free
//! first.
//!
//! A few threads take blocks from the same queue as the connections. When the queue is empty, they also read blocks
//! that connections are still fetching (hedging), because the disk may deliver them sooner. The copy is a model directory of its
//! own. Its recorded checksums show whether a block is still what was written; a damaged block comes from the object
//! store.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};

use super::context::FetchContext;
use super::queue::AfterBlock;
use super::scheduler::BlockPicker;
use super::{Fetcher, StartError};
use ossc_base::{BlockIndex, Extent, FileId, lock};
use ossc_modeldir::{File, ModelFiles};
use ossc_sys::crc64::Crc64;
use ossc_sys::file::{ALIGNMENT, AlignedBuffer, reopen_direct};
use ossc_sys::{pages, privileges};

/// Concurrent reads: cloud disks need several for their full throughput.
const THREADS: u32 = 8;
/// Bytes of one read: a whole huge page of the memory, which the kernel need not clear before it is written.
#[expect(clippy::cast_possible_truncation, reason = "these are 2 MiB")]
const READ_SIZE: usize = pages::PIECE_SIZE as usize;

/// The copy of one file.
#[derive(Debug)]
struct FileCopy {
    file: Arc<File>,
    /// Descriptor for direct I/O, which bypasses the page cache. Opened before any block is taken, because open(2) may
    /// wait for a virus scanner, which may itself wait for that block.
    direct: Option<fs::File>,
}

/// The copy of the model.
struct ModelCopy {
    shared: Arc<FetchContext>,
    /// By the id of the original file.
    files: Vec<Option<FileCopy>>,
    /// Blocks that were read although a connection was already fetching them.
    hedged: Mutex<HashSet<(FileId, BlockIndex)>>,
    /// Bytes of one hedged block.
    hedge_buffer: Mutex<Vec<u8>>,
}

impl ModelCopy {
    fn new(shared: &Arc<FetchContext>, copy: &ModelFiles) -> Self {
        let find = |file: &Arc<File>| {
            let copied = copy.find(&file.object().name)?;
            let is_same = copied.object().etag == file.object().etag && copied.layout() == file.layout();
            // A small file is not worth a second descriptor.
            let open =
                || reopen_direct(copied.fd()).ok().filter(|_| copied.layout().size() > READ_SIZE as u64);
            is_same.then(|| FileCopy { file: Arc::clone(copied), direct: open() })
        };
        Self {
            shared: Arc::clone(shared),
            files: shared.model.files().iter().map(find).collect(),
            hedged: Mutex::default(),
            hedge_buffer: Mutex::default(),
        }
    }

    /// The copy of a file, if it has this block.
    fn file_with_block(&self, file: FileId, block: BlockIndex) -> Option<&FileCopy> {
        self.files.get(file.index())?.as_ref().filter(|copy| copy.file.ready().is_ready(block))
    }

    /// The next block in flight that the copy has. Each block is returned once.
    fn next_hedge(&self, in_flight: &[(FileId, BlockIndex)]) -> Option<(FileId, BlockIndex)> {
        let mut hedged = lock(&self.hedged);
        in_flight.iter().copied().find(|at| self.file_with_block(at.0, at.1).is_some() && hedged.insert(*at))
    }
}

impl Drop for ModelCopy {
    /// When no thread uses the copy any more, the object store may replace damaged blocks.
    fn drop(&mut self) {
        self.shared.connections.resume();
    }
}

impl BlockPicker for ModelCopy {
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        Iterator::find(&mut &mut *blocks, |(file, block)| self.file_with_block(*file, *block).is_some())
    }

    fn choose(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        self.claim(blocks)
    }
}

/// Why a block of the copy could not be used.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("the bytes of a block do not match its recorded checksum")]
    Checksum,
    #[error(transparent)]
    Disk(#[from] io::Error),
    /// The model file cannot be written. The copy is not damaged.
    #[error(transparent)]
    Write(#[from] ossc_modeldir::Error),
}

impl Fetcher {
    /// Starts threads that fill the files from this copy of the model, until no block is missing that the copy has.
    /// That ends a [pause](super::Config::is_paused). Called by the agent.
    ///
    /// # Errors
    /// If the kernel refuses to create a thread.
    pub fn fill_from(&self, copy: &ModelFiles) -> Result<(), StartError> {
        let copies = Arc::new(ModelCopy::new(&self.shared, copy));
        for number in 0..THREADS {
            let (shared, copies) = (Arc::clone(&self.shared), Arc::clone(&copies));
            let fill = move || {
                let mut buffer = AlignedBuffer::new(READ_SIZE);
                while let Some(extent) = shared.queue.next_from_copy(&*copies) {
                    if copy_block(&shared, &copies, &extent, &mut buffer) == AfterBlock::Break {
                        return;
                    }
                }
                while let Some((file, block)) = copies.next_hedge(&shared.queue.in_flight()) {
                    hedge_block(&shared, &copies, file, block, &mut buffer);
                }
            };
            let thread = privileges::spawn(&format!("ossc-copy-{number}"), privileges::NONE, fill);
            self.threads.join_on_drain(thread.map_err(|source| StartError { number, source })?);
        }
        Ok(())
    }
}

/// Copies an extent of one block, or returns it to the queue for the connections.
fn copy_block(
    shared: &FetchContext,
    copies: &ModelCopy,
    extent: &Extent,
    buffer: &mut AlignedBuffer,
) -> AfterBlock {
    let (id, block) = (extent.file, BlockIndex(extent.blocks.start));
    if let (Some(file), Some(copy)) = (shared.model.file(id), copies.file_with_block(id, block)) {
        // The block may be written before its checksum is complete, because readers wait until it is committed.
        let generation = file.generation();
        match read(copy, block, buffer, |at, bytes| file.write_at(at, bytes)) {
            Ok(crc64) => {
                file.copy_digests(&copy.file);
                if file.commit_if_current(generation, block, crc64) {
                    return shared.queue.block_copied(id, block);
                }
            }
            Err(CopyError::Write(error)) => {
                tracing::warn!(
                    event = "copied_block_failed",
                    %error,
                    "cannot write a block from the copy on the disk; the rest of the model comes from the object store"
                );
                shared.queue.give_back(extent);
                return AfterBlock::Break;
            }
            Err(damage) => discard_copy(copy, &damage),
        }
    }
    shared.queue.give_back(extent);
    AfterBlock::Continue
}

/// Copies a block that a connection is also fetching. The connection may have written a part of it already, so the
/// whole block is read and verified before its first byte is written.
fn hedge_block(
    shared: &FetchContext,
    copies: &ModelCopy,
    id: FileId,
    block: BlockIndex,
    buffer: &mut AlignedBuffer,
) {
    let (Some(file), Some(copy)) = (shared.model.file(id), copies.file_with_block(id, block)) else { return };
    if file.ready().is_ready(block) {
        return;
    }
    // One block at a time, because it may have 16 MiB.
    let mut block_bytes = lock(&copies.hedge_buffer);
    block_bytes.clear();
    let read = read(copy, block, buffer, |_, bytes| {
        block_bytes.extend_from_slice(bytes);
        Ok(())
    });
    match read {
        Ok(crc64) => match file.write_block_if_missing(block, &block_bytes, crc64) {
            Ok(()) => drop(shared.queue.block_copied(id, block)),
            Err(error) => tracing::debug!(
                event = "copied_block_failed",
                %error,
                "cannot write a block from the copy on the disk; a connection is already fetching it"
            ),
        },
        Err(damage) => discard_copy(copy, &damage),
    }
}

fn discard_copy(copy: &FileCopy, damage: &CopyError) {
    let name = &copy.file.object().name;
    tracing::warn!(
        event = "disk_copy_damaged",
        name,
        %damage,
        "the copy of a file on the disk is damaged or cannot be read; the rest of the file comes from the object store"
    );
    copy.file.invalidate();
}

/// Reads a block in parts and passes them to `sink`. Returns the recorded checksum, which the bytes must match.
fn read(
    copy: &FileCopy,
    block: BlockIndex,
    buffer: &mut AlignedBuffer,
    mut sink: impl FnMut(u64, &[u8]) -> Result<(), ossc_modeldir::Error>,
) -> Result<u64, CopyError> {
    let FileCopy { file, direct } = copy;
    let range = file.layout().range_of(block);
    let expected = file.block_crc64(block).ok_or(CopyError::Checksum)?;
    let mut crc64 = Crc64::new(file.object().polynomial);
    let mut at = range.start();
    while at < range.end() {
        let max = usize::try_from(range.end() - at).unwrap_or(READ_SIZE).min(READ_SIZE);
        let len = match direct {
            // A whole number of sectors, also at the end of the file.
            Some(direct) => direct.read_at(&mut buffer[..max.next_multiple_of(ALIGNMENT)], at)?,
            None => file.read_at(at, &mut buffer[..max]).map_err(io::Error::other)?,
        };
        let bytes = &buffer[..len.min(max)];
        if bytes.is_empty() {
            return Err(CopyError::Checksum);
        }
        crc64.update(bytes);
        sink(at, bytes)?;
        at += bytes.len() as u64;
    }
    if crc64.value() == expected { Ok(expected) } else { Err(CopyError::Checksum) }
}
