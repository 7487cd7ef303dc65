//! Reads files for a comparison, and records how far it has come.
//!
//! The blocks are read in the order of the files, so that one file is finished after the other. The record of a file that is not
//! finished has the checksums of the blocks that were read, and the next start in the same cache epoch reads only the others.

use std::fs::File;
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{FileChecksums, LARGE_FILE, MIN_RECORDED_FILE, unnamed_object};
use crate::checksums::{self, Piece};
use crate::object_path::ObjectPath;
use crate::ready_file::ReadyRecord;
use crate::recover::{Validity, validate};
use crate::rename::Directories;
use crate::state_dir;
use ossc_base::{BlockIndex, ByteSize, Layout, Polynomial, lock};
use ossc_sys::file::FileStat;

/// Work that a killed agent may lose. A comparison that takes less leaves no record of files that are not large.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// A file whose checksums are needed.
pub(crate) struct FileToRead<'a> {
    pub(crate) file: &'a File,
    pub(crate) name: &'a ObjectPath,
    pub(crate) stat: &'a FileStat,
    pub(crate) polynomial: Polynomial,
    pub(crate) layout: Layout,
}

/// The blocks of some files that are not read yet.
pub(crate) struct Reading<'a> {
    directories: &'a Directories,
    cache_epoch: &'a str,
    started: Instant,
    files: Vec<(FileToRead<'a>, Mutex<Progress>)>,
}

/// What is known of one file.
struct Progress {
    block_crcs: Vec<Option<u64>>,
    missing: usize,
    recorded_at: Instant,
}

impl<'a> Reading<'a> {
    /// Takes over what earlier starts have read of these files.
    pub(crate) fn resume(
        directories: &'a Directories,
        cache_epoch: &'a str,
        files: Vec<FileToRead<'a>>,
    ) -> Self {
        let resume = |file: FileToRead<'a>| {
            let is_current = |record: &ReadyRecord| {
                validate(record, file.stat, cache_epoch) == Validity::Partial
                    && (record.object.modified, record.object.polynomial, record.layout)
                        == (file.stat.modified, file.polynomial, file.layout)
            };
            let record = state_dir::read_compared(&directories.model, file.name).filter(is_current);
            let mut block_crcs = vec![None; file.layout.block_count() as usize];
            for (block, crc64) in record.iter().flat_map(ReadyRecord::ready_blocks) {
                block_crcs.get_mut(block.0 as usize).into_iter().for_each(|known| *known = Some(crc64));
            }
            let missing = block_crcs.iter().filter(|crc64| crc64.is_none()).count();
            (file, Mutex::new(Progress { block_crcs, missing, recorded_at: Instant::now() }))
        };
        Self {
            directories,
            cache_epoch,
            started: Instant::now(),
            files: files.into_iter().map(resume).collect(),
        }
    }

    /// The blocks that are not read, each with the index of its file.
    fn missing_blocks(&self) -> Vec<(usize, BlockIndex, Piece<'a>)> {
        let mut missing = Vec::new();
        for (at, (file, progress)) in self.files.iter().enumerate() {
            let progress = lock(progress);
            let blocks = (0..).map(BlockIndex).zip(&progress.block_crcs).filter(|(_, crc64)| crc64.is_none());
            missing
                .extend(blocks.map(|(block, _)| {
                    (at, block, (file.file, file.layout.range_of(block), file.polynomial))
                }));
        }
        missing
    }

    /// Bytes that are not read.
    pub(crate) fn left(&self) -> ByteSize {
        ByteSize(self.missing_blocks().iter().map(|(.., (_, range, _))| range.len()).sum())
    }

    /// Reads the missing blocks, and returns the checksums of each file.
    pub(crate) fn finish(&self) -> Vec<io::Result<FileChecksums>> {
        let blocks = self.missing_blocks();
        let pieces: Vec<_> = blocks.iter().map(|(.., piece)| *piece).collect();
        let on_read = |piece: usize, crc64| {
            blocks.get(piece).into_iter().for_each(|(at, block, _)| self.add(*at, *block, crc64));
        };
        let outcomes = checksums::compute(&pieces, on_read);
        let mut found: Vec<_> =
            self.files.iter().map(|(file, progress)| Ok(file.checksums(&lock(progress)))).collect();
        for ((at, ..), outcome) in blocks.iter().zip(outcomes) {
            if let (Some(found), Err(error)) = (found.get_mut(*at), outcome) {
                *found = Err(error);
            }
        }
        found
    }

    fn add(&self, at: usize, block: BlockIndex, crc64: u64) {
        let Some((file, progress)) = self.files.get(at) else { return };
        let mut progress = lock(progress);
        progress.block_crcs.get_mut(block.0 as usize).into_iter().for_each(|known| *known = Some(crc64));
        progress.missing -= 1;
        let (size, is_due) = (file.stat.size, progress.recorded_at.elapsed() >= RECORD_INTERVAL);
        let is_slow = self.started.elapsed() >= RECORD_INTERVAL;
        let is_last = progress.missing == 0 && (is_slow || size >= LARGE_FILE);
        if size < MIN_RECORDED_FILE || !(is_due || is_last) {
            return;
        }
        progress.recorded_at = Instant::now();
        super::write_record(&self.directories.state, &file.record(&progress, self.cache_epoch));
    }
}

impl FileToRead<'_> {
    /// The checksums, with 0 for blocks that are not read.
    fn checksums(&self, progress: &Progress) -> FileChecksums {
        let blocks = progress.block_crcs.iter().map(|crc64| crc64.unwrap_or(0)).collect();
        FileChecksums::new(self.polynomial, self.layout, blocks)
    }

    fn record(&self, progress: &Progress, cache_epoch: &str) -> ReadyRecord {
        let object = unnamed_object(self.name, self.stat, self.polynomial);
        let whole = self.checksums(progress).to_record(self.name, object, self.stat, cache_epoch);
        if progress.missing == 0 {
            return whole;
        }
        let word = |blocks: &[Option<u64>]| {
            blocks.iter().rev().fold(0, |word, crc64| word << 1 | u64::from(crc64.is_some()))
        };
        let bits = progress.block_crcs.chunks(u64::BITS as usize).map(word).collect();
        ReadyRecord { completion: None, bits, ..whole }
    }
}
