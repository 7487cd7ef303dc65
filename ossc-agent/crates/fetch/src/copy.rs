//! Fills a model's files from a copy on disk, while connections download the rest.
//!
//! A model that is kept in memory may have a *copy* on a disk, from an earlier start. Either the disk or the network
//! may be faster, so both are used. A few *copy threads* take the missing blocks of the files from the same queue as
//! the connections do.
//!
//! At the end, the two sources race, so that the slower source cannot delay the load. When the queue is empty, the copy
//! threads also read the blocks that connections are still fetching, as hedges. Conversely, idle connections fetch the
//! blocks that the copy threads are still reading.
//!
//! The copy records a checksum for each block. A block that no longer matches is fetched from the object store.

use std::collections::HashSet;
use std::fs;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::context::FetchContext;
use super::queue::AfterBlock;
use super::scheduler::BlockPicker;
use super::{Fetcher, StartError};
use ossc_base::{BlockIndex, Extent, FileId, lock};
use ossc_modeldir::{CopyError, File, ModelFiles};
use ossc_sys::file::{AlignedBuffer, reopen_direct};
use ossc_sys::privileges;

/// Number of threads that read the copy. Cloud disks need several concurrent reads for their full throughput.
const THREADS: u32 = 8;
/// How often to check whether connections are idle, and could fetch the blocks that are being copied.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size above which a file is read with direct I/O. A smaller file is not worth a second descriptor.
const MIN_DIRECT_BYTES: u64 = 2 << 20;

/// The copy of one file.
#[derive(Debug)]
struct FileCopy {
    file: Arc<File>,
    /// Descriptor for direct I/O, which bypasses the page cache.
    ///
    /// It is opened before any block is taken from the queue, to avoid a deadlock. open(2) may wait for a virus
    /// scanner, and the scanner may itself be waiting for the block that this thread has taken.
    direct: Option<fs::File>,
}

/// The copy of the model.
struct ModelCopy {
    shared: Arc<FetchContext>,
    /// The copy of each file, indexed by the id of the file to fill. It is `None` if the copy lacks that version of
    /// the file.
    files: Vec<Option<FileCopy>>,
    /// Blocks that a copy thread has started to read. No other copy thread reads them.
    begun: Mutex<HashSet<(FileId, BlockIndex)>>,
    /// The blocks that a copy thread took from the queue and is still reading. No connection fetches these blocks. Each
    /// `Extent`, a run of blocks, has just one block here.
    claimed: Mutex<Vec<Extent>>,
}

impl ModelCopy {
    fn new(shared: &Arc<FetchContext>, copy: &ModelFiles) -> Self {
        let find = |file: &Arc<File>| {
            let copied = copy.find(file.name())?;
            let is_same = copied.object().etag == file.object().etag && copied.layout() == file.layout();
            if !is_same {
                return None;
            }

            let direct = match reopen_direct(copied.fd()) {
                Ok(direct) if copied.size() > MIN_DIRECT_BYTES => Some(direct),
                // Without direct I/O, the copy is read through the page cache.
                _ => None,
            };
            Some(FileCopy { file: Arc::clone(copied), direct })
        };

        Self {
            shared: Arc::clone(shared),
            files: shared.model.files().iter().map(find).collect(),
            begun: Mutex::default(),
            claimed: Mutex::default(),
        }
    }

    /// The copy of a file, if it contains this block.
    fn file_with_block(&self, file: FileId, block: BlockIndex) -> Option<&FileCopy> {
        self.files.get(file.index())?.as_ref().filter(|copy| copy.file.ready().is_ready(block))
    }

    /// Copies one block, and returns the queue's instruction whether to continue with further blocks.
    ///
    /// Returns `None` if the copy lacks the block, or turns out to be damaged.
    ///
    /// # Errors
    /// If the model file cannot be written.
    fn copy_block(
        &self,
        id: FileId,
        block: BlockIndex,
        buffer: &mut AlignedBuffer,
    ) -> Result<Option<AfterBlock>, ossc_modeldir::Error> {
        let Some(file) = self.shared.model.file(id) else { return Ok(None) };
        let Some(copy) = self.file_with_block(id, block) else { return Ok(None) };
        let Some(expected) = copy.file.block_crc64(block) else { return Ok(None) };

        // The finished file is verified against checksums of the whole file. Adopt those that the copy has recorded.
        file.copy_digests(&copy.file);
        let copied = copy.file.open().map_err(CopyError::Read).and_then(|cached| {
            file.copy_block(copy.direct.as_ref().unwrap_or(&cached), block, Some(expected), buffer)
        });

        match copied {
            Ok(()) => return Ok(Some(self.shared.queue.block_copied(id, block))),
            Err(CopyError::Write(error)) => return Err(error),
            Err(damage) => tracing::warn!(
                event = "disk_copy_damaged",
                name = copy.file.name(),
                %damage,
                "a file's copy on the disk is damaged or unreadable; fetching the rest of the file from \
                 the source"
            ),
        }
        // Mark the damaged copy as invalid, so that none of its other blocks is used.
        copy.file.invalidate();
        Ok(None)
    }

    /// Copies the blocks in the queue, and then the blocks that connections are fetching. Blocks that cannot be
    /// copied go back to the connections.
    fn fill(&self) -> Result<(), ossc_modeldir::Error> {
        let queue = &self.shared.queue;
        let mut buffer = AlignedBuffer::default();

        while let Some(extent) = queue.next_from_copy(self) {
            let block = BlockIndex(extent.blocks.start);
            lock(&self.begun).insert((extent.file, block));
            lock(&self.claimed).push(extent.clone());
            let copied = self.copy_block(extent.file, block, &mut buffer);

            // End this thread's claim on the block, unless `share_claimed_blocks` has ended it already.
            let removed_claims = lock(&self.claimed).extract_if(.., |claimed| *claimed == extent).count();
            let is_claimed = removed_claims > 0;
            if !is_claimed {
                // The block went back to the queue during the read. The queue ignores the completion of a block that is
                // not handed out, so it may still consider this block missing. Allow a copy thread to take the block
                // again.
                lock(&self.begun).remove(&(extent.file, block));
            } else if !matches!(copied, Ok(Some(_))) {
                // The block could not be copied, so a connection must fetch it.
                queue.give_back(&extent);
            }
            if copied? == Some(AfterBlock::Break) {
                return Ok(());
            }
        }

        while let Some((id, block)) = self.next_hedge(&queue.in_flight()) {
            if self.shared.model.file(id).is_some_and(|file| !file.ready().is_ready(block)) {
                self.copy_block(id, block, &mut buffer)?;
            }
        }
        Ok(())
    }

    /// The next block in flight that the copy contains. Each block is returned once.
    fn next_hedge(&self, in_flight: &[(FileId, BlockIndex)]) -> Option<(FileId, BlockIndex)> {
        let mut begun = lock(&self.begun);
        for &(file, block) in in_flight {
            if self.file_with_block(file, block).is_none() {
                continue;
            }

            let is_new = begun.insert((file, block));
            if is_new {
                return Some((file, block));
            }
        }
        None
    }
}

/// Returns the blocks that are being copied to the queue whenever connections are idle.
///
/// The connections then race the disk for these blocks. Runs for as long as a copy thread is running.
fn share_claimed_blocks(copy: &Weak<ModelCopy>) {
    while let Some(copy) = copy.upgrade() {
        if copy.shared.queue.has_idle_connections() {
            let claimed = std::mem::take(&mut *lock(&copy.claimed));
            for extent in &claimed {
                copy.shared.queue.give_back(extent);
            }
        }

        // Do not keep the copy alive while sleeping: dropping its last reference resumes the connections.
        drop(copy);
        std::thread::sleep(IDLE_POLL_INTERVAL);
    }
}

impl Drop for ModelCopy {
    /// Resumes paused connections once no thread uses the copy. They then fetch the blocks that were damaged or
    /// missing in the copy.
    fn drop(&mut self) {
        self.shared.connections.resume();
    }
}

// The queue offers its missing blocks through this trait: to `claim` if readers wait for them, and otherwise to
// `choose`. In both cases, a copy thread takes the first block that the copy has and that no thread has begun.
impl BlockPicker for ModelCopy {
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        let begun = lock(&self.begun);
        for (file, block) in blocks {
            if self.file_with_block(file, block).is_some() && !begun.contains(&(file, block)) {
                return Some((file, block));
            }
        }
        None
    }

    fn choose(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        self.claim(blocks)
    }
}

impl Fetcher {
    /// Starts threads that fill the files from this copy of the model.
    ///
    /// The threads run until the copy contains none of the missing blocks. When they exit, the connections start
    /// fetching if they were [paused](super::FetchConfig::is_paused).
    ///
    /// # Errors
    /// If the kernel refuses to create a thread.
    pub fn fill_from(&self, copy: &ModelFiles) -> Result<(), StartError> {
        let model_copy = Arc::new(ModelCopy::new(&self.shared, copy));
        for number in 0..THREADS {
            let model_copy = Arc::clone(&model_copy);
            let fill = move || {
                if let Err(error) = model_copy.fill() {
                    tracing::warn!(
                        event = "copied_block_failed",
                        %error,
                        "cannot write a block from the copy on the disk; fetching the rest of the model \
                         from the source"
                    );
                }
            };
            let thread = privileges::spawn(&format!("ossc-copy-{number}"), privileges::NONE, fill);
            self.threads.join_on_drain(thread.map_err(|source| StartError { number, source })?);
        }

        let model_copy = Arc::downgrade(&model_copy);
        privileges::spawn("ossc-copy-share", privileges::NONE, move || share_claimed_blocks(&model_copy))
            .map_err(|source| StartError { number: THREADS, source })?;
        Ok(())
    }
}
