//! Reads files for a comparison, and records how far it has come.
//!
//! The blocks are read in the order of the files, so that one file is finished after the other. The record of a file that is not
//! finished has the checksums of the blocks that were read, and the next start in the same cache epoch reads only the others.
//! A file whose digest needs the bytes in order is read as a whole.

use std::fs::File;
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{FileChecksums, LARGE_FILE, MIN_RECORDED_FILE, unnamed_object};
use crate::object_path::ObjectPath;
use crate::ready_file::ReadyRecord;
use crate::recover::{Validity, validate};
use crate::rename::Directories;
use crate::state_dir;
use crate::verifier;
use ossc_base::{BlockIndex, ByteSize, Digest, Layout, Object, Polynomial, lock};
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
    /// A digest of this kind is needed, too.
    pub(crate) digest: Option<&'a Digest>,
}

/// The blocks of some files that are not read yet.
pub(crate) struct Reading<'a> {
    directories: &'a Directories,
    cache_epoch: &'a str,
    started: Instant,
    files: Vec<ReadFile<'a>>,
}

type ReadFile<'a> = (FileToRead<'a>, Mutex<Progress>);

/// What is known of one file.
struct Progress {
    block_crcs: Vec<Option<u64>>,
    missing: usize,
    recorded_at: Instant,
    digest: Option<Digest>,
    error: Option<io::Error>,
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
                    && file.digest.is_none()
                    && (record.object.modified, record.object.polynomial, record.layout)
                        == (file.stat.modified, file.polynomial, file.layout)
            };
            let record = state_dir::read_compared(&directories.model, file.name).filter(is_current);
            let mut block_crcs = vec![None; file.layout.block_count() as usize];
            for (block, crc64) in record.iter().flat_map(ReadyRecord::ready_blocks) {
                if let Some(known) = block_crcs.get_mut(block.0 as usize) {
                    *known = Some(crc64);
                }
            }
            let missing = block_crcs.iter().filter(|crc64| crc64.is_none()).count();
            let recorded_at = Instant::now();
            (file, Mutex::new(Progress { block_crcs, missing, recorded_at, digest: None, error: None }))
        };
        Self {
            directories,
            cache_epoch,
            started: Instant::now(),
            files: files.into_iter().map(resume).collect(),
        }
    }

    /// The blocks of these files that are not read.
    fn missing_blocks<'f>(
        files: impl Iterator<Item = &'f ReadFile<'a>>,
    ) -> Vec<(&'f ReadFile<'a>, BlockIndex)> {
        let mut missing = Vec::new();
        for file in files {
            let progress = lock(&file.1);
            let blocks = (0..).map(BlockIndex).zip(&progress.block_crcs).filter(|(_, crc64)| crc64.is_none());
            missing.extend(blocks.map(|(block, _)| (file, block)));
        }
        missing
    }

    /// Bytes that are not read.
    pub(crate) fn left(&self) -> ByteSize {
        let missing = Self::missing_blocks(self.files.iter());
        ByteSize(missing.iter().map(|((file, _), block)| file.layout.range_of(*block).len()).sum())
    }

    /// Reads the missing blocks, and returns the checksums of each file.
    pub(crate) fn finish(&self) -> Vec<io::Result<FileChecksums>> {
        let (in_order, others): (Vec<_>, Vec<_>) =
            self.files.iter().partition(|(file, _)| file.digest.is_some());
        self.read(&others, None);
        verifier::hash_files(&in_order, |one| {
            let (file, progress) = one;
            let digest = self.read(&[*one], file.digest);
            let mut progress = lock(progress);
            progress.digest = digest;
            if progress.missing == 0 && file.stat.size >= MIN_RECORDED_FILE {
                super::write_record(&self.directories.state, &file.record(&progress, self.cache_epoch));
            }
            file.stat.size
        });
        let found = |(file, progress): &ReadFile<'_>| {
            let mut progress = lock(progress);
            progress.error.take().map_or_else(|| Ok(file.checksums(&progress)), Err)
        };
        self.files.iter().map(found).collect()
    }

    /// Returns the digest of the kind of `expected`, which is for a single file.
    fn read(&self, files: &[&ReadFile<'a>], expected: Option<&Digest>) -> Option<Digest> {
        let blocks = Self::missing_blocks(files.iter().copied());
        let pieces = blocks
            .iter()
            .map(|((file, _), block)| (file.file, file.layout.range_of(*block), file.polynomial));
        let on_read = |piece: usize, crc64| {
            if let Some((file, block)) = blocks.get(piece) {
                self.add(file, *block, crc64);
            }
        };
        let (outcomes, digest) = verifier::compute(&pieces.collect::<Vec<_>>(), expected, on_read);
        for (((_, progress), _), outcome) in blocks.iter().zip(outcomes) {
            if let Err(error) = outcome {
                lock(progress).error = Some(error);
            }
        }
        digest
    }

    fn add(&self, (file, progress): &ReadFile<'_>, block: BlockIndex, crc64: u64) {
        let mut progress = lock(progress);
        if let Some(known) = progress.block_crcs.get_mut(block.0 as usize) {
            *known = Some(crc64);
        }
        progress.missing -= 1;
        let (size, is_due) = (file.stat.size, progress.recorded_at.elapsed() >= RECORD_INTERVAL);
        let is_slow = self.started.elapsed() >= RECORD_INTERVAL;
        let is_last = progress.missing == 0 && (is_slow || size >= LARGE_FILE);
        if size < MIN_RECORDED_FILE || file.digest.is_some() || !(is_due || is_last) {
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
        FileChecksums::new(self.polynomial, self.layout, blocks, progress.digest.clone())
    }

    fn record(&self, progress: &Progress, cache_epoch: &str) -> ReadyRecord {
        let object = Object {
            digest: progress.digest.clone(),
            ..unnamed_object(self.name, self.stat, self.polynomial)
        };
        let whole = self.checksums(progress).to_record(self.name, object, false, self.stat, cache_epoch);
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
