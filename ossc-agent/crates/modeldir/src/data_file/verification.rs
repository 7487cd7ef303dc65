//! Verifies a downloaded file against the checksums of its object.
//!
//! A file arrives in blocks, in any order. A file is *full* when all its blocks are ready. It is *complete* once
//! `File::finalize` has also checked it. After a mismatch, blocks are [invalidated](super::blocks), so that they are
//! fetched again.
//!
//! Each block has a CRC-64, and these combine into the CRC-64 of the file. Any other digest, such as SHA-256, must be
//! computed from the bytes. The crate `fetch` does that during the load ([`File::take_hash_tasks`]), while the bytes
//! are still in the page cache.
//!
//! Once a file has been verified, its CRC-64 identifies its bytes. If the same bytes are later fetched again or copied,
//! comparing that CRC-64 is enough, and the slower digest is not computed again.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

use super::{File, READ_SIZE};
use crate::compare::{FileToRead, Reading};
use crate::error::{Context, Error, Result};
use crate::ready_file::{Completion, ReadyRecord, combine_crcs};
use crate::recover::UnprovenFile;
use crate::state_dir;
use crate::verifier::{self, Hasher};
use ossc_base::{Algorithm, BlockIndex, ByteRange, Digest, lock};
use ossc_sys::file::{FileStat, modes};

/// The file size up to which [`File::finalize`] computes the digest itself, instead of leaving that to the caller.
/// Hashing that many bytes takes about 2 ms.
const MAX_INLINE_HASH: u64 = 1 << 20;
/// [`MAX_INLINE_HASH`] for MD5. It is lower, because the caller hashes many files at once, in a tenth of the CPU time.
const MAX_INLINE_MD5: u64 = 64 << 10;

/// Result of [`File::finalize`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FinalizeOutcome {
    /// The checksum agrees with that of the object.
    Verified,
    /// The store gave no checksum for this object.
    Unverified,
    /// The digest is not known yet, because the hashing has not reached the end of the file. No other
    /// check has failed, and the modification time is already set.
    Unhashed,
    /// The checksum differs: the bytes are wrong somewhere.
    Mismatch {
        /// The checksum of the object.
        expected: Digest,
        /// The checksum of the file.
        found: Digest,
    },
}

/// The checksums that a file is expected to have, and the progress of computing them.
#[derive(Debug, Default)]
pub(super) struct Verification {
    /// The object's CRC-64, with the polynomial of the blocks.
    crc64: OnceLock<u64>,
    /// The object's digest of any other kind.
    digest: OnceLock<Digest>,
    /// A replacement for `digest`, with the actual sizes of the upload's parts. It is needed if `digest` is the
    /// checksum of a multipart upload, and its part sizes were only inferred.
    exact_digest: OnceLock<Digest>,
    /// The file's CRC-64 at the time when the file passed its verification.
    verified_crc64: OnceLock<u64>,
    /// Whether the object's ETag looks like an MD5 digest, but is not one.
    ignores_md5: AtomicBool,
    /// Whether the file was seen shorter than its object. Ready blocks may then have lost their bytes.
    was_truncated: AtomicBool,
    progress: Mutex<Option<Box<Progress>>>,
}

/// The unfinished computation of a digest, over the blocks that were ready so far.
///
/// The checksum of a multipart upload can be split among several hashers, each for one range of the file.
#[derive(Debug)]
struct Progress {
    epoch: Epoch,
    /// The hashers that still need bytes, and that no thread is using.
    waiting: Vec<Hasher>,
    /// The hashers that have received all their bytes.
    finished: Vec<Hasher>,
    /// The total number of hashers, including those that a thread is using.
    count: usize,
}

/// The state of the file for which a [`Progress`] was computed. If either field changes, that progress is discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Epoch {
    /// The generation of the blocks.
    generation: u32,
    has_exact_digest: bool,
}

impl Verification {
    fn expected_crc64(&self) -> Option<u64> {
        self.crc64.get().or(self.verified_crc64.get()).copied()
    }

    /// Whether the MD5 comparison is disabled. That no longer applies once the file has been verified.
    pub(super) fn ignores_md5(&self) -> bool {
        self.ignores_md5.load(Ordering::Relaxed) && self.verified_crc64.get().is_none()
    }

    /// The digest other than a CRC-64 with which to compare the file. An MD5 that is ignored does not count.
    fn digest(&self) -> Option<&Digest> {
        let digest = self.exact_digest.get().or(self.digest.get());
        digest.filter(|digest| digest.algorithm() != Algorithm::Md5 || !self.ignores_md5())
    }
}

impl File {
    /// Sets a digest that the source has reported for the whole object.
    ///
    /// The file keeps one CRC-64 and one digest of another kind. A later digest of the same category is ignored.
    pub fn set_object_digest(&self, digest: &Digest) {
        // Only a CRC-64 with the blocks' polynomial can be combined from the blocks. Any other needs the bytes.
        if let Some(crc64) = digest.crc64()
            && self.object.can_combine(digest)
        {
            self.verification.crc64.get_or_init(|| crc64);
        } else {
            self.verification.digest.get_or_init(|| digest.clone());
        }
    }

    /// Supplies the checksum of a multipart upload with the actual sizes of its parts.
    ///
    /// It replaces a checksum whose part sizes were only inferred. Only the first call has an effect.
    pub fn set_exact_digest(&self, digest: &Digest) {
        self.verification.exact_digest.get_or_init(|| digest.clone());
    }

    /// The MD5 with which the file will be compared, or was compared.
    #[must_use]
    pub fn md5(&self) -> Option<&Digest> {
        self.verification.digest().filter(|digest| digest.algorithm() == Algorithm::Md5)
    }

    /// Whether the file matched the MD5 of its object. False for an empty file, which is never hashed.
    #[must_use]
    pub fn has_matched_md5(&self) -> bool {
        self.md5().is_some() && self.verification.verified_crc64.get().is_some() && self.size() > 0
    }

    /// Whether the source has given a digest of the object.
    #[must_use]
    pub fn has_object_digest(&self) -> bool {
        self.verification.expected_crc64().is_some() || self.verification.digest.get().is_some()
    }

    /// The digest for the ready file.
    pub(super) fn object_digest(&self) -> Option<Digest> {
        let crc64 = || self.verification.crc64.get().map(|crc64| self.object.digest_of(*crc64));
        self.verification.digest().cloned().or_else(crc64)
    }

    /// Disables the MD5 comparison, because the ETag is not an MD5. Returns whether it was enabled before.
    pub fn ignore_md5(&self) -> bool {
        !self.verification.ignores_md5.swap(true, Ordering::Relaxed)
    }

    /// Copies the expected digests from another file of the same object.
    pub fn copy_digests(&self, other: &Self) {
        let from = &other.verification;
        let to = &self.verification;

        // `set` fails only if this file already has a value, which then stays.
        if let Some(crc64) = from.crc64.get() {
            _ = to.crc64.set(*crc64);
        }
        if let Some(digest) = from.digest.get() {
            self.set_object_digest(digest);
        }
        if let Some(digest) = from.exact_digest.get() {
            self.set_exact_digest(digest);
        }
        if let Some(crc64) = from.verified_crc64.get() {
            _ = to.verified_crc64.set(*crc64);
        }
        to.ignores_md5.fetch_or(from.ignores_md5(), Ordering::Relaxed);
    }

    /// Restores the digests of this object from a ready file. Returns whether the bytes are verified.
    pub(super) fn restore_digests(&self, record: &ReadyRecord) -> bool {
        if let Some(digest) = &record.object.digest
            && self.object.digest.is_none()
        {
            self.set_object_digest(digest);
        }

        self.verification.ignores_md5.fetch_or(record.ignores_md5, Ordering::Relaxed);
        let is_verified = record.is_verified() || record.has_digest_of(&self.object) == Some(true);
        if is_verified {
            self.verification.verified_crc64.get_or_init(|| record.file_crc64());
        }
        is_verified
    }

    /// Whether the file is complete, but was not compared with any checksum from its source.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        self.is_complete() && self.verification.verified_crc64.get().is_none() && self.size() > 0
    }

    /// The digest that has to be calculated before the file is complete.
    fn pending_digest(&self) -> Option<&Digest> {
        let digest = self.verification.digest()?;
        let needs_no_digest = self.verification.verified_crc64.get().is_some() || self.size() == 0;
        if needs_no_digest || self.is_complete() { None } else { Some(digest) }
    }

    /// Whether the caller must compute the digest, because [`Self::finalize`] does not.
    ///
    /// False for a streamed file, which keeps each block in memory only until the block is consumed.
    #[must_use]
    pub fn needs_hashing(&self) -> bool {
        let Some(digest) = self.pending_digest() else { return false };
        let limit = if digest.algorithm() == Algorithm::Md5 { MAX_INLINE_MD5 } else { MAX_INLINE_HASH };
        self.size() > limit && !self.is_streamed()
    }

    /// The algorithm of the digest that is being calculated, if it needs all bytes of the file in order.
    #[must_use]
    pub fn undivided_digest(&self) -> Option<Algorithm> {
        let is_undivided = lock(&self.verification.progress).as_ref()?.count == 1;
        let digest = self.pending_digest()?;
        if is_undivided { Some(digest.algorithm()) } else { None }
    }

    /// Adds the next bytes of a ready block to the digest. Neither writers nor readers wait for this call.
    ///
    /// Returns false if nothing is left to hash, or if other threads are hashing all the blocks that are ready.
    pub fn hash_next_block(&self) -> Result<bool> {
        let Some((epoch, mut hasher)) = self.take_hashers(1).pop() else { return Ok(false) };
        let read = self.hash_range(self.next_range(&hasher), &mut hasher);

        self.return_hasher(epoch, hasher, /* keep */ |_| false);
        read.map(|()| true)
    }

    /// Adds a range of ready blocks to a digest.
    pub fn hash_range(&self, range: ByteRange, hasher: &mut Hasher) -> Result<()> {
        let hash = |bytes: &[u8]| hasher.update(bytes);
        let read = self.open().and_then(|file| verifier::read(&file, range, &mut vec![0; READ_SIZE], hash));
        read.context("read", &self.path)
    }

    /// Records that this full file is verified, because a digest that covers several files has matched.
    pub fn set_verified(&self) {
        let crc64 = || combine_crcs(self.object.polynomial, self.layout, self.blocks.crcs());
        self.verification.verified_crc64.get_or_init(crc64);
    }

    /// Takes up to `limit` hashers whose next bytes are ready. Each must be given to [`Self::return_hasher`].
    pub(super) fn take_hashers(&self, limit: usize) -> Vec<(Epoch, Hasher)> {
        if self.pending_digest().is_none() {
            return Vec::new();
        }
        // Keep other threads from invalidating blocks meanwhile. An invalidation changes the generation and the ready
        // blocks in two steps, and this function must not see only one of them. An invalidation locks all blocks, so
        // holding the lock of any block, here block 0, is enough.
        let _no_invalidation = self.blocks.lock_shared(BlockIndex(0));

        let mut current_progress = lock(&self.verification.progress);
        let epoch = self.epoch();
        let Some(expected) = self.pending_digest() else { return Vec::new() };
        // Discard the progress of an earlier epoch. If there is no progress then, begin with new hashers.
        current_progress.take_if(|progress| progress.epoch != epoch);
        let progress = current_progress.get_or_insert_with(|| {
            let waiting = Hasher::split(expected, self.size(), MAX_INLINE_HASH);
            Box::new(Progress { epoch, count: waiting.len(), waiting, finished: Vec::new() })
        });

        let ready = progress.waiting.extract_if(.., |hasher| self.has_bytes_for(hasher));
        ready.take(limit).map(|hasher| (epoch, hasher)).collect()
    }

    /// Hands back a hasher from `take_hashers`, so that any thread can continue it.
    ///
    /// If the hasher needs more bytes and `keep` returns true, the caller keeps the hasher and receives it as the
    /// result.
    ///
    /// `keep` runs under the same lock as [`Self::take_hashers`]. So if a block becomes ready meanwhile, either `keep`
    /// or a later `take_hashers` sees that block, and the hashing does not stall.
    pub(super) fn return_hasher(
        &self,
        epoch: Epoch,
        hasher: Hasher,
        keep: impl FnOnce(&Hasher) -> bool,
    ) -> Option<Hasher> {
        let mut progress = lock(&self.verification.progress);
        // If the epoch has changed meanwhile, the hasher's state is worthless, and it is dropped.
        let progress = progress.as_mut().filter(|progress| progress.epoch == epoch)?;

        if hasher.missing().is_empty() {
            progress.finished.push(hasher);
        } else if keep(&hasher) {
            return Some(hasher);
        } else {
            progress.waiting.push(hasher);
        }
        None
    }

    /// Whether the hashers of this epoch still contribute to a digest that is needed.
    pub(super) fn is_hashing(&self, epoch: Epoch) -> bool {
        self.epoch() == epoch && self.pending_digest().is_some()
    }

    /// Whether the next bytes of a hasher are ready.
    pub(super) fn has_bytes_for(&self, hasher: &Hasher) -> bool {
        self.blocks.ready.is_ready(self.next_block(hasher))
    }

    /// The next bytes of a hasher, up to the end of their block.
    pub(super) fn next_range(&self, hasher: &Hasher) -> ByteRange {
        let missing = hasher.missing();
        let block = self.layout.range_of(self.next_block(hasher));
        ByteRange::new(missing.start(), missing.end().min(block.end()))
    }

    fn next_block(&self, hasher: &Hasher) -> BlockIndex {
        BlockIndex(self.layout.blocks_of(hasher.missing()).start)
    }

    fn epoch(&self) -> Epoch {
        Epoch {
            generation: self.generation(),
            has_exact_digest: self.verification.exact_digest.get().is_some(),
        }
    }

    /// Takes the computed digest of the whole file. Returns `None` if some hasher has not finished yet.
    fn take_digest(&self) -> Option<Digest> {
        let is_finished = |progress: &mut Box<Progress>| {
            progress.epoch == self.epoch() && progress.finished.len() == progress.count
        };
        let progress = lock(&self.verification.progress).take_if(is_finished)?;
        Hasher::join(progress.finished)
    }

    /// Compares the checksums of all blocks with those of the object, and marks the file as complete if they match.
    ///
    /// After a mismatch, the caller has to call `invalidate`. This function takes milliseconds even for a terabyte.
    ///
    /// It opens no file, because open(2) may wait for a virus scanner that is itself waiting for this file. The ready
    /// file is written separately, by [`Self::flush_record`].
    pub fn finalize(&self) -> Result<FinalizeOutcome> {
        // Hash a small file right here. For a large file, `needs_hashing` is true and this loop does not run, because
        // the caller hashes such a file.
        while !self.needs_hashing() {
            let has_hashed = self.hash_next_block()?;
            if !has_hashed {
                break;
            }
        }

        self.finalize_with(self.pending_digest())
    }

    /// Like [`Self::finalize`], but compares the file with the CRC-64 and with the given `digest`.
    pub(super) fn finalize_with(&self, digest: Option<&Digest>) -> Result<FinalizeOutcome> {
        let outcome =
            |verified| if verified { FinalizeOutcome::Verified } else { FinalizeOutcome::Unverified };

        let mut disk = self.lock();
        if let Some(completion) = disk.completion {
            return Ok(outcome(completion.verified));
        }
        if !self.blocks.ready.is_full() {
            let ready = self.blocks.ready.count();
            let blocks = self.layout.block_count();
            return Err(Error::Incomplete { path: self.path.clone(), ready, blocks });
        }

        // Lock all blocks. A download request that was given up may still be writing to a block that is ready, which
        // would change the modification time after it is set below.
        let no_writes = self.blocks.lock_exclusive();
        let crc64 = combine_crcs(self.object.polynomial, self.layout, self.blocks.crcs());
        let expected_crc64 = self.verification.expected_crc64();
        if let Some(expected) = expected_crc64
            && expected != crc64
        {
            let expected = self.object.digest_of(expected);
            let found = self.object.digest_of(crc64);
            return Ok(FinalizeOutcome::Mismatch { expected, found });
        }

        // The CRCs of the blocks were calculated while their bytes arrived. If another program has truncated the file
        // since, only the file itself can tell whether it still has those bytes.
        self.check_size()?;
        if self.verification.was_truncated.load(Ordering::Relaxed) {
            let found = self.stored_crc64();
            if found != crc64 {
                let expected = self.object.digest_of(crc64);
                return Ok(FinalizeOutcome::Mismatch { expected, found: self.object.digest_of(found) });
            }
            if !self.is_anonymous() {
                self.directories.state.remove_wrong_mark(&self.name.hash())?;
            }
            self.verification.was_truncated.store(false, Ordering::Relaxed);
        }

        let modified = self.set_modified()?.into();
        if let Some(expected) = digest {
            let Some(found) = self.take_digest() else { return Ok(FinalizeOutcome::Unhashed) };
            if found != *expected {
                return Ok(FinalizeOutcome::Mismatch { expected: expected.clone(), found });
            }
        }

        let verified = expected_crc64.is_some() || digest.is_some();
        if verified {
            self.verification.verified_crc64.get_or_init(|| crc64);
        }
        if !self.is_visible() {
            self.make_read_only();
        }

        // `durable` means that the file survives a power loss. That is true of an empty file at once, because it has
        // no bytes to lose.
        disk.completion = Some(Completion { modified, verified, durable: self.size() == 0 });
        self.complete.store(true, Ordering::Release);
        // Nothing more is written, so the memory mapping for parallel writes can go.
        self.parallel_writer.unmap();
        drop(no_writes);

        // The ready file must now be written again, and the file's journal and temporary files must be removed.
        self.record.set_dirty(true);
        self.record.needs_cleanup.store(true, Ordering::Release);
        Ok(outcome(verified))
    }

    /// Removes the permission to write, which a download gives itself for an incomplete file.
    fn make_read_only(&self) {
        if let Ok(file) = self.open()
            && let Ok(metadata) = file.metadata()
            && metadata.mode() & libc::S_IWUSR != 0
        {
            // Some file systems dictate the mode.
            modes::set_mode(&file, metadata.mode() & !libc::S_IWUSR).ok();
        }
    }

    /// Notes it if another program has truncated the file, which is created with its full size.
    ///
    /// The note is also stored for the next load, which could not see the truncation once the size is restored.
    pub(super) fn check_size(&self) -> Result<()> {
        // A streamed file cannot be opened. Any other failure is reported by the write or the check that follows.
        let metadata = self.open().and_then(|file| file.metadata());
        let is_short = metadata.is_ok_and(|metadata| metadata.len() < self.size());
        if !is_short {
            return Ok(());
        }

        self.verification.was_truncated.store(true, Ordering::Relaxed);
        if self.is_anonymous() {
            return Ok(());
        }
        let marked = state_dir::mark_wrong(&self.directories.model, &self.to_record(None));
        marked.context("record the truncation of", &self.path)
    }

    /// Reads the whole file, and returns its CRC-64. A block that cannot be read counts with a CRC of 0.
    fn stored_crc64(&self) -> u64 {
        let crcs = self.layout.blocks().map(|block| self.read_crc64(block).unwrap_or(0));
        combine_crcs(self.object.polynomial, self.layout, crcs)
    }

    /// Marks the file as unproven, such as a file that another program has written.
    ///
    /// An unproven file has no missing bytes, but they have not been compared with the object yet.
    pub(crate) fn set_unproven(&self, expected: UnprovenFile) {
        if let Some(record) = &expected.loaded {
            _ = self.restore_digests(record);
        }
        self.comparison.expected.get_or_init(|| expected);
        // Leave the existing ready file unchanged.
        self.record.set_dirty(false);
    }

    /// Whether the file still has to be compared with its object ([`Self::compare`]).
    ///
    /// Until then, none of its blocks counts as ready. But unlike other incomplete files, this file is not written,
    /// hidden or truncated, because no other copy of its bytes may exist.
    #[must_use]
    pub fn is_unproven(&self) -> bool {
        self.comparison.expected().is_some()
    }

    /// Whether some bytes of the file are missing. A read of such bytes would return zeros.
    #[must_use]
    pub fn lacks_bytes(&self) -> bool {
        !self.is_complete() && !self.is_unproven()
    }

    /// Reads the whole file, and returns whether it has the bytes of the listed object.
    ///
    /// If it does, the file is complete from now on. Otherwise the file is unchanged, and the next run knows the result
    /// without reading the file again.
    pub fn compare(&self) -> Result<bool> {
        let Some(expected) = self.comparison.expected() else { return Ok(true) };
        let polynomial = self.object.polynomial;
        // `kept` is the descriptor that stays open for this file.
        let examine = || FileStat::of(self.kept()).context("examine", &self.path);
        let mut stat = examine()?;

        let checksums = loop {
            let file = FileToRead {
                file: self.kept(),
                name: &self.name,
                stat: &stat,
                polynomial,
                layout: self.layout,
                digest: None,
            };
            // Compute the checksums, but skip the blocks that an earlier run has read. The result has one entry, for
            // this file.
            let read = Reading::resume(&self.directories, &self.cache_epoch, vec![file]).finish().pop();
            let read = read.transpose().context("read", &self.path)?;

            let before = std::mem::replace(&mut stat, examine()?);
            // Another program may still be writing to the file. If the size has changed, the file is not the object.
            // If only the modification time changed during the read, read the file again.
            if stat.size != expected.stat.size {
                return Ok(false);
            }
            if let Some(checksums) = read
                && stat.modified == before.modified
            {
                break checksums;
            }
        };

        if checksums.file_crc64 != expected.crc64 {
            return Ok(false);
        }

        // The file matches, so adopt it. ossc recognizes its own files by an extended attribute, the owner mark.
        self.ensure_owner_mark()?;

        for (block, crc64) in self.layout.blocks().zip(&checksums.block_crcs) {
            self.mark_ready(block, *crc64);
        }
        // The CRC-64 has matched, so no other digest is needed.
        self.finalize_with(None)?;

        // Set this flag last, because it ends the file's state as unproven. Other threads may then record the file's
        // state, and they would hide the file if it were not complete yet.
        self.comparison.has_matched.store(true, Ordering::Release);
        self.flush_record()?;
        Ok(true)
    }
}

/// The state of an unproven file's comparison with its object. See [`File::is_unproven`].
#[derive(Debug, Default)]
pub(super) struct PendingComparison {
    expected: OnceLock<UnprovenFile>,
    has_matched: AtomicBool,
}

impl PendingComparison {
    /// `None` if the file needs no comparison, or has passed it.
    fn expected(&self) -> Option<&UnprovenFile> {
        let expected = self.expected.get()?;
        if self.has_matched.load(Ordering::Acquire) { None } else { Some(expected) }
    }
}
