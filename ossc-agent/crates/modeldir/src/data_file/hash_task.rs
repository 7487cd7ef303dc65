//! Reads downloaded bytes back from several files, and hashes them together on one thread.
//!
//! A finished file is compared with the digest that its store reports. Hashing starts during the download, with the
//! blocks that are ready. A *task* continues one hash: that of a whole file, or of one *part* of a multipart upload.
//! Tasks run together because vector instructions can calculate up to 16 MD5s at once.
//!
//! The crate `fetch` decides which tasks run together, and when. Between two tasks, the module `verification` keeps the
//! state of the hash.

use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::{fs, io};

use super::verification::Epoch;
use super::{File, READ_SIZE};
use crate::error::{Context, Result};
use crate::verifier::Hasher;
use ossc_base::{ByteRange, Digest, FileId};
use ossc_sys::file_views::{MAX_VIEW_BYTES, Outcome, read_in_place};

/// The shortest range that is hashed through a mapping. A mapping has a fixed cost, which a copy does not have.
const MIN_MAPPED_BYTES: u64 = 512 << 10;

/// The size of one read while several tasks run together. The buffers of 16 tasks then fit into a processor's
/// second-level cache of 512 KiB.
const LANE_READ_SIZE: usize = 32 << 10;
/// The gap between the buffers of two tasks: four cache lines.
///
/// MD5 reads all 16 buffers at the same offset. Without a gap, these addresses would be multiples of 4 KiB apart, and
/// so fall into the same set of the first-level cache. A set holds only 8 lines, so hashing would take a fifth longer.
const BUFFER_GAP: usize = 256;

/// The hashing of a file, or of one of its parts, whose next bytes are ready.
///
/// The digest of the file is finished only after [`Self::resume`] has ended each of its tasks.
#[derive(Debug)]
pub struct HashTask {
    file: Arc<File>,
    /// The file's state when the task began. It changes, for example, if blocks must be fetched again. The task's work
    /// is then discarded.
    epoch: Epoch,
    hasher: Hasher,
    /// Why the file could not be opened or read. `resume` reports it.
    error: Option<io::Error>,
}

impl File {
    /// Whether the file is in memory, or on a file system whose mappings were measured to be cheaper than reads.
    fn is_cheap_to_map(&self) -> bool {
        !self.is_on_disk() || self.directories.model.gains_from_mappings()
    }

    /// Returns a task for each hash of this file that has ready bytes to add, and that no other task is working on.
    #[must_use]
    pub fn take_hash_tasks(self: &Arc<Self>) -> Vec<HashTask> {
        let task = |(epoch, hasher)| HashTask { file: Arc::clone(self), epoch, hasher, error: None };
        self.take_hashers(/* limit */ usize::MAX).into_iter().map(task).collect()
    }
}

impl HashTask {
    /// The file that is hashed.
    #[must_use]
    pub fn file(&self) -> FileId {
        self.file.id()
    }

    /// The digest with which the file will be compared.
    #[must_use]
    pub fn expected(&self) -> &Digest {
        self.hasher.expected()
    }

    /// The bytes up to the end of the file or part, whether they are ready or not.
    #[must_use]
    pub fn missing_bytes(&self) -> u64 {
        self.hasher.missing().len()
    }

    /// Hashes the same number of bytes for each task, at most until one task reaches the end of a block or fails to read.
    ///
    /// The file's writers and readers do not wait for this call. `buffer` grows as needed. Afterwards, the caller must
    /// call [`Self::resume`] on each task.
    pub fn run_all(tasks: &mut [&mut Self], buffer: &mut Vec<u8>) {
        // If a file cannot be opened, its task keeps the error, and the other tasks make no progress in this call.
        let opened: Option<Vec<_>> = tasks.iter_mut().map(|task| task.open()).collect();
        let Some(opened) = opened else { return };
        let length = tasks.iter().map(|task| task.file.next_range(&task.hasher).len()).min().unwrap_or(0);

        let pays_to_map = tasks.len() > 1
            && length >= MIN_MAPPED_BYTES
            && tasks.iter().all(|task| task.file.is_cheap_to_map());
        if pays_to_map && Self::hash_in_place(tasks, &opened, length.min(MAX_VIEW_BYTES)) {
            return;
        }
        Self::hash_copies(tasks, &opened, length, buffer);
    }

    /// Hashes the next `length` bytes of each task through mappings. Returns false if the files cannot be mapped.
    fn hash_in_place(tasks: &mut [&mut Self], opened: &[Arc<fs::File>], length: u64) -> bool {
        let mut ranges = Vec::with_capacity(tasks.len());
        for (task, file) in tasks.iter().zip(opened) {
            ranges.push((file.as_fd(), ByteRange::at(task.hasher.missing().start(), length)));
        }

        let outcome = read_in_place(&ranges, |views| {
            let hashers = tasks.iter_mut().map(|task| &mut task.hasher);
            Hasher::update_all(&mut hashers.zip(views.iter().copied()).collect::<Vec<_>>());
        });

        // Some file could not be read, so its hash is wrong and cannot match. Ordinary reads find the file and the cause.
        if outcome == Outcome::Incomplete {
            let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
            for ((task, file), (_, range)) in tasks.iter_mut().zip(opened).zip(&ranges) {
                task.error = file.read_exact_at(&mut bytes, range.start()).err();
            }
        }
        outcome != Outcome::Unavailable
    }

    /// Hashes the next `left` bytes of each task, which it reads into `buffer` piece by piece.
    fn hash_copies(tasks: &mut [&mut Self], opened: &[Arc<fs::File>], mut left: u64, buffer: &mut Vec<u8>) {
        let read_size = if tasks.len() > 1 { LANE_READ_SIZE } else { READ_SIZE };
        let stride = read_size + BUFFER_GAP;
        if buffer.len() < tasks.len() * stride {
            *buffer = vec![0; tasks.len() * stride];
        }

        while left > 0 {
            let length = usize::try_from(left).unwrap_or(usize::MAX).min(read_size);
            let mut pieces = Vec::with_capacity(tasks.len());
            for ((task, file), room) in tasks.iter_mut().zip(opened).zip(buffer.chunks_exact_mut(stride)) {
                let (piece, _) = room.split_at_mut(length);
                if let Err(error) = file.read_exact_at(piece, task.hasher.missing().start()) {
                    task.error = Some(error);
                    return;
                }
                pieces.push((&mut task.hasher, &*piece));
            }

            Hasher::update_all(&mut pieces);
            left -= length as u64;
        }
    }

    /// Returns the task if it can run again. Otherwise the task ends, and the file keeps its progress.
    pub fn resume(self) -> Result<Option<Self>> {
        let Self { file, epoch, hasher, error } = self;
        let is_needed = file.is_hashing(epoch);
        let can_run = |hasher: &Hasher| is_needed && error.is_none() && file.has_bytes_for(hasher);
        // The file takes the hasher back, unless the hasher needs more bytes and `can_run` is true.
        let hasher = file.return_hasher(epoch, hasher, can_run);

        match error {
            // An error matters only while this hash is needed. Otherwise the file may have been emptied on purpose.
            Some(error) if is_needed => Err(error).context("read", &file.path),
            _ => Ok(hasher.map(|hasher| Self { file, epoch, hasher, error: None })),
        }
    }

    /// Opens the file. After a failure, keeps the error for `resume` and returns `None`.
    fn open(&mut self) -> Option<Arc<fs::File>> {
        match self.file.open() {
            Ok(file) => Some(file),
            Err(error) => {
                self.error = Some(error);
                None
            }
        }
    }
}
