//! Remembers who has read unverified bytes, and kills those whose bytes were wrong.
//!
//! A reader gets a block as soon as it has arrived, but only the whole file has a checksum. After a mismatch, the file
//! is fetched again, and a process may be left with bytes that are not the object's. So the gate records the CRC of each
//! block that it lets a process read. If the block has another CRC later, or is discarded and never replaced, the
//! process is *misled*.
//!
//! A mismatch alone kills nobody. It does not tell which block is wrong, and the expected checksum may itself be wrong.
//!
//! The gate's thread records the reads. The callers of [`Gate`](crate::Gate) send the signals, because that thread lacks
//! `CAP_KILL`.

use std::collections::HashMap;
use std::sync::Arc;

use super::gated_file::GatedFile;
use ossc_base::{BlockIndex, ByteRange};
use ossc_modeldir::Inode;
use ossc_sys::process::ProcessIdentity;

/// With this many readers of one file, those that have exited are forgotten.
const MANY_READERS: usize = 1024;

/// What it means that a block was discarded after a process read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Discarded {
    /// The block is being fetched again, and may turn out to have been right.
    Undecided,
    /// This agent will never know better, so the block counts as wrong.
    Wrong,
}

/// The blocks of one file that one process has read, each with the CRC that it had then.
///
/// The CRC is `None` if the process may have seen more than one content of the block.
#[derive(Default)]
struct SeenBlocks(HashMap<BlockIndex, Option<u64>>);

impl SeenBlocks {
    fn add(&mut self, file: &dyn GatedFile, range: ByteRange) {
        for block in file.layout().blocks_of(range).map(BlockIndex) {
            let crc = file.block_crc64(block);
            let seen = self.0.entry(block).or_insert(crc);
            if *seen != crc {
                *seen = None;
            }
        }
    }

    /// A block of which the process has seen other bytes than those of the file.
    fn wrong_block(&self, file: &dyn GatedFile, discarded: Discarded) -> Option<BlockIndex> {
        let is_wrong = |block, seen| match file.block_crc64(block) {
            Some(crc) => seen != Some(crc),
            None => discarded == Discarded::Wrong,
        };
        self.0.iter().find(|(block, seen)| is_wrong(**block, **seen)).map(|(block, _)| *block)
    }
}

/// The readers of one unverified file.
struct FileReaders {
    file: Arc<dyn GatedFile>,
    readers: HashMap<ProcessIdentity, SeenBlocks>,
}

impl FileReaders {
    fn kill_misled(&mut self, discarded: Discarded) {
        let file = &*self.file;
        self.readers.retain(|process, seen| {
            let wrong = seen.wrong_block(file, discarded);
            if let Some(block) = wrong {
                kill(*process, file, block);
            }
            wrong.is_none()
        });
    }
}

/// Who has read which blocks of the files that are not verified yet.
#[derive(Default)]
pub(super) struct EarlyReads {
    files: HashMap<Inode, FileReaders>,
}

impl std::fmt::Debug for EarlyReads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.files.keys()).finish()
    }
}

impl EarlyReads {
    /// Begins to record the reads of a file.
    pub(super) fn watch(&mut self, file: Arc<dyn GatedFile>) {
        self.files.insert(file.inode(), FileReaders { file, readers: HashMap::new() });
    }

    /// Records that a process is about to read `range`.
    pub(super) fn record(&mut self, process: ProcessIdentity, inode: Inode, range: ByteRange) {
        let Some(FileReaders { file, readers }) = self.files.get_mut(&inode) else { return };
        if readers.len() >= MANY_READERS && !readers.contains_key(&process) {
            readers.retain(|process, _| process.exists());
        }
        readers.entry(process).or_default().add(&**file, range);
    }

    /// Whether the process has read bytes of this file that have been replaced since.
    pub(super) fn is_misled(&self, process: ProcessIdentity, inode: Inode) -> bool {
        let Some(FileReaders { file, readers }) = self.files.get(&inode) else { return false };
        readers.get(&process).is_some_and(|seen| seen.wrong_block(&**file, Discarded::Undecided).is_some())
    }

    /// Kills the misled readers of all files.
    pub(super) fn kill_misled(&mut self, discarded: Discarded) {
        for file in self.files.values_mut() {
            file.kill_misled(discarded);
        }
    }

    /// Kills the misled readers of a file that is verified or has failed, and forgets the others.
    pub(super) fn settle(&mut self, inode: Inode) {
        if let Some(mut file) = self.files.remove(&inode) {
            file.kill_misled(Discarded::Wrong);
        }
    }
}

/// Ends a process with SIGKILL. Any other signal could be handled, and would not reach the first process of a container.
fn kill(process: ProcessIdentity, file: &dyn GatedFile, block: BlockIndex) {
    let pid = process.pid();
    let path = file.path().display();
    let range = file.layout().range_of(block);

    match process.kill() {
        Ok(()) => tracing::error!(
            event = "reader_killed",
            pid,
            %path,
            %range,
            "killed a process, because it has read bytes that then failed the file's checksum; hint: start it again"
        ),
        Err(error) => tracing::error!(
            event = "wrong_bytes_read",
            pid,
            %path,
            %range,
            %error,
            "a process has read bytes that then failed the file's checksum, and cannot be killed; hint: discard its \
             results, and start it again"
        ),
    }
}
