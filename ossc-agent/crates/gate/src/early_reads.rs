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
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use nix::sys::uio::pread;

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

/// What one process has read of one file.
#[derive(Default)]
struct SeenBlocks {
    /// The CRC that each block had then. It is `None` if the process has seen more than one content of the block.
    blocks: HashMap<BlockIndex, Option<u64>>,
    /// Reads of blocks that had no CRC yet, because a slow source sends a reader's own bytes first.
    parts: Vec<SeenPart>,
}

/// Bytes of one block, which a process has read before the rest of the block arrived.
struct SeenPart {
    block: BlockIndex,
    range: ByteRange,
    hash: u64,
}

impl SeenBlocks {
    fn add(&mut self, file: &dyn GatedFile, range: ByteRange) {
        for block in file.layout().blocks_of(range).map(BlockIndex) {
            if let Some(crc) = file.block_crc64(block) {
                self.add_block(block, Some(crc));
                continue;
            }

            let whole = file.layout().range_of(block);
            let range = ByteRange::new(range.start().max(whole.start()), range.end().min(whole.end()));
            if let Some(hash) = hash_of(file, range) {
                self.parts.push(SeenPart { block, range, hash });
            }
        }
    }

    fn add_block(&mut self, block: BlockIndex, crc: Option<u64>) {
        let seen = self.blocks.entry(block).or_insert(crc);
        if *seen != crc {
            *seen = None;
        }
    }

    /// Replaces each part by its block, if that has arrived by now.
    fn resolve_parts(&mut self, file: &dyn GatedFile) {
        for part in std::mem::take(&mut self.parts) {
            let Some(crc) = file.block_crc64(part.block) else {
                self.parts.push(part);
                continue;
            };
            let is_unchanged = hash_of(file, part.range).is_none_or(|hash| hash == part.hash);
            self.add_block(part.block, is_unchanged.then_some(crc));
        }
    }

    /// A block of which the process has seen other bytes than those of the file.
    fn wrong_block(&mut self, file: &dyn GatedFile, discarded: Discarded) -> Option<BlockIndex> {
        self.resolve_parts(file);

        let is_wrong = |block, seen| match file.block_crc64(block) {
            Some(crc) => seen != Some(crc),
            None => discarded == Discarded::Wrong,
        };
        self.blocks.iter().find(|(block, seen)| is_wrong(**block, **seen)).map(|(block, _)| *block)
    }
}

/// A hash of the bytes that the file has in `range`. `None` if they cannot be read.
fn hash_of(file: &dyn GatedFile, range: ByteRange) -> Option<u64> {
    let mut bytes = vec![0; usize::try_from(range.len()).ok()?];
    let length = pread(file.fd(), &mut bytes, i64::try_from(range.start()).ok()?).ok()?;

    let mut hasher = DefaultHasher::new();
    hasher.write(&bytes);
    (length == bytes.len()).then(|| hasher.finish())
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
        if file.is_complete() {
            return;
        }

        if readers.len() >= MANY_READERS && !readers.contains_key(&process) {
            readers.retain(|process, _| process.exists());
        }
        readers.entry(process).or_default().add(&**file, range);
    }

    /// Whether the process has read bytes of this file that have been replaced since.
    pub(super) fn is_misled(&mut self, process: ProcessIdentity, inode: Inode) -> bool {
        let Some(FileReaders { file, readers }) = self.files.get_mut(&inode) else { return false };
        readers
            .get_mut(&process)
            .is_some_and(|seen| seen.wrong_block(&**file, Discarded::Undecided).is_some())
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::tests::fixture::{BLOCK, TestFile, bytes_of};

    #[test]
    fn a_part_of_a_block_is_wrong_only_if_the_block_arrives_with_other_bytes() {
        let part = ByteRange::at(BLOCK + 100, 50);
        for (early_bytes, expected) in [(bytes_of(part), None), (vec![2; 50], Some(BlockIndex(1)))] {
            let folder = tempfile::tempdir().unwrap();
            let file = TestFile::create(folder.path().join("model"), false).unwrap();
            let writer = std::fs::File::options().write(true).open(file.path()).unwrap();
            writer.write_all_at(&early_bytes, part.start()).unwrap();
            let mut seen = SeenBlocks::default();

            seen.add(&file, part);
            assert_eq!(seen.wrong_block(&file, Discarded::Wrong), None);

            file.fill(part);
            assert_eq!(seen.wrong_block(&file, Discarded::Wrong), expected);
        }
    }
}
