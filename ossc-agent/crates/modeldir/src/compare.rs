//! Identifies changed files by their checksums.
//!
//! The [start](crate::open) examines the model directory, in which each downloaded file has a
//! [ready file](crate::ready_file). But a file may have no such record, or its size, modification time or inode may
//! differ from the record. `open/scan.rs` passes all such files to this module. Their bytes are read, and compared with
//! the version that was downloaded earlier and with the object that the source lists now.
//!
//! Reading takes long, so the checksums are saved along the way ([`Reading`]). If this process is killed, the next
//! start continues from there. Saved checksums carry the [cache epoch](crate::journal), because bytes that were not
//! synced may be lost when an epoch ends.
//!
//! A start need not wait for a large file that is most likely the listed object. Such a file is called *unproven*, and
//! `File::compare` reads it later. Until then, the gate blocks the file's readers.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::error::Result;
use super::hard_links::count_names;
use super::model_dir::Entry;
use super::object_path::ObjectPath;
use super::ready_file::{Completion, Identity, LoadedFrom, ReadyRecord, combine_crcs};
use super::recover::{InheritedFds, UnprovenFile, Validity, VersionRecords, is_same_version, validate};
use super::rename::Directories;
use super::state_dir::{self, StateDir};
use super::verifier;
use ossc_base::{
    BlockIndex, BlockSize, ByteSize, Certainty, Digest, ETag, Layout, Object, Polynomial, SourceId, lock,
};
use ossc_sys::file::FileStat;

/// Interval between two log lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The size from which a file counts as large, which has two effects.
///
/// First, the checksums of a large file are always recorded, because reading the file again would take some tenths of a
/// second. Second, only a large file can be unproven, because people edit only smaller files.
const LARGE_FILE: u64 = 64 << 20;
/// The minimum size of a file whose checksums are recorded. Reading a smaller file again is about as fast as reading
/// its record.
const MIN_RECORDED_FILE: u64 = 1 << 20;
/// Maximum number of files that are open at the same time. This is a quarter of the usual limit of descriptors.
const MAX_OPEN_FILES: usize = 256;

/// A file that only its checksum can identify.
#[derive(Debug)]
pub(super) struct UnidentifiedFile {
    pub(super) name: ObjectPath,
    /// The listed object with this name, if there is one.
    pub(super) object: Option<Object>,
    /// The ready files of the current and of the earlier version with this name.
    pub(super) known: VersionRecords,
    /// The file that was found on the disk.
    pub(super) entry: Entry,
    /// The block size to use if no record gives the file's block size.
    pub(super) block_size: BlockSize,
}

/// Result of comparing a file.
#[derive(Debug)]
pub(super) enum CompareOutcome {
    /// The file has the bytes of the listed object.
    ListedObject(Box<ReadyRecord>),
    /// The file is an earlier version of the object, or is damaged. In both cases the download replaces it.
    EarlierVersion,
    /// The file was changed since it was loaded.
    Edited,
    /// ossc did not create the file, and it is not the listed object. The text describes the file for an error message.
    Foreign(&'static str),
}

/// The checksums of a file's blocks.
pub(super) struct FileChecksums {
    polynomial: Polynomial,
    layout: Layout,
    pub(super) block_crcs: Vec<u64>,
    /// The checksum of the whole file.
    pub(super) file_crc64: u64,
    /// The file's digest of another algorithm, such as SHA-256, if the caller asked for it.
    digest: Option<Digest>,
}

/// Reads the files, and decides for each what it is.
///
/// `compared` holds the checksums that earlier starts have saved. `cache_epoch` is the current epoch.
pub(super) fn compare_files(
    directories: &Directories,
    mut unidentified: Vec<UnidentifiedFile>,
    inherited: &InheritedFds,
    cache_epoch: &str,
    compared: &HashMap<String, ReadyRecord>,
) -> Result<Vec<(UnidentifiedFile, CompareOutcome)>> {
    let mut outcomes = Vec::with_capacity(unidentified.len());
    let link_counts = count_names(unidentified.iter().map(|found| found.entry.stat.ino));
    while !unidentified.is_empty() {
        let batch = unidentified.drain(..unidentified.len().min(MAX_OPEN_FILES)).collect();
        outcomes.extend(compare_batch(directories, batch, &link_counts, inherited, cache_epoch, compared)?);
    }
    Ok(outcomes)
}

/// Compares one batch of files.
///
/// `link_counts` says for each inode how many of the unidentified files, in all batches, are hard links to it.
fn compare_batch(
    directories: &Directories,
    unidentified: Vec<UnidentifiedFile>,
    link_counts: &HashMap<u64, u64>,
    inherited: &InheritedFds,
    cache_epoch: &str,
    compared: &HashMap<String, ReadyRecord>,
) -> Result<Vec<(UnidentifiedFile, CompareOutcome)>> {
    let model = &directories.model;
    // Only the files for which no earlier start has recorded checksums need to be opened and read.
    let recorded: Vec<Option<FileChecksums>> =
        unidentified.iter().map(|found| found.recorded_checksums(cache_epoch, compared)).collect();
    let mut opened = Vec::new();
    for (index, (found, recorded)) in unidentified.iter().zip(&recorded).enumerate() {
        if let Some(layout) = found.layout()
            && recorded.is_none()
        {
            let file = inherited.open_read_only(model, &found.name, found.entry.stat.ino)?;
            opened.push((index, found, layout, file));
        }
    }

    let files = opened.iter().map(|(_, found, layout, file)| FileToRead {
        file,
        name: &found.name,
        stat: &found.entry.stat,
        polynomial: found.polynomial(),
        layout: *layout,
        digest: found.wanted_digest(),
    });
    let sums = read_with_progress(&Reading::resume(directories, cache_epoch, files.collect()), opened.len());

    // A file that cannot be read has no checksums, so that it matches no known version.
    let mut checksums_by_index: HashMap<_, _> =
        opened.iter().zip(sums).filter_map(|((index, ..), sums)| Some((*index, sums.ok()?))).collect();

    let mut outcomes = Vec::with_capacity(unidentified.len());
    for ((index, found), recorded) in unidentified.into_iter().enumerate().zip(recorded) {
        // If the inode has more links than these files account for, some other path leads to the file.
        let known_links = link_counts.get(&found.entry.stat.ino).copied().unwrap_or(1);
        let is_linked_elsewhere = found.links(directories) > known_links;
        let checksums = recorded.or_else(|| checksums_by_index.remove(&index));
        let outcome = found.classify(checksums, is_linked_elsewhere, cache_epoch);
        outcomes.push((found, outcome));
    }
    Ok(outcomes)
}

/// Runs `reading` to its end, and logs the progress. `count` is the number of its files, for the log.
fn read_with_progress(reading: &Reading<'_>, count: usize) -> Vec<io::Result<FileChecksums>> {
    let total = reading.left();
    if total.0 == 0 {
        return reading.finish();
    }
    tracing::info!(event = "file_comparison_started", files = count, bytes = %total, "comparing existing files by checksum");

    std::thread::scope(|scope| {
        // Nothing is ever sent on this channel. The sender is dropped when this closure returns, and the
        // disconnection ends the loop of the logging thread.
        let (_sender, receiver) = channel::<()>();
        scope.spawn(move || {
            while receiver.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                tracing::info!(
                    event = "file_comparison_progressed",
                    compared = %ByteSize(total.0 - reading.left().0),
                    of = %total,
                    "still comparing existing files by checksum"
                );
            }
        });
        reading.finish()
    })
}

/// Returns a dummy object without key or ETag.
///
/// Checksums are saved in the format of a ready file. That format needs an object, even if the file is not identified.
fn unnamed_object(name: &ObjectPath, stat: &FileStat, polynomial: Polynomial) -> Object {
    Object {
        key: String::new(),
        name: name.as_str().to_owned(),
        size: stat.size,
        etag: ETag::new(""),
        modified: stat.modified,
        digest: None,
        polynomial,
        source: SourceId::default(),
    }
}

/// Records the checksums of a file. A failure is only logged, because the next start can read the file again.
fn write_record(state: &StateDir, record: &ReadyRecord) {
    if let Err(error) = state.write_compared(record) {
        tracing::warn!(
            event = "comparison_record_failed",
            %error,
            "cannot record the checksums of a file; the next start reads it again"
        );
    }
}

impl FileChecksums {
    pub(super) fn new(
        polynomial: Polynomial,
        layout: Layout,
        blocks: Vec<u64>,
        digest: Option<Digest>,
    ) -> Self {
        let file_crc64 = combine_crcs(polynomial, layout, blocks.iter().copied());
        Self { polynomial, layout, block_crcs: blocks, file_crc64, digest }
    }

    /// Builds a ready file that describes these checksums as a complete, unverified download of `object`.
    fn to_record(
        &self,
        name: &ObjectPath,
        object: Object,
        stat: &FileStat,
        cache_epoch: &str,
    ) -> ReadyRecord {
        let blocks = self.layout.block_count();
        // The bitmap of ready blocks has one bit for each block, in words of 64 bits. All blocks are ready, so each
        // word is all ones, except that the last word has only as many ones as blocks remain.
        let bitmap_word = |word: u32| match blocks - word * u64::BITS {
            left if left < u64::BITS => (1u64 << left) - 1,
            _ => u64::MAX,
        };

        // This process has only read the file, so it cannot know whether the bytes are synced to the disk.
        let completion = Completion { modified: stat.modified.into(), verified: false, durable: false };
        ReadyRecord {
            object,
            loaded_from: LoadedFrom::default(),
            name: name.clone(),
            layout: self.layout,
            cache_epoch: cache_epoch.to_owned(),
            identity: Identity::of(stat),
            completion: Some(completion),
            is_unlisted: false,
            is_wrong: false,
            ignores_md5: false,
            is_adopted: false,
            bits: (0..blocks.div_ceil(u64::BITS)).map(bitmap_word).collect(),
            crcs: self.block_crcs.clone(),
        }
    }
}

impl UnidentifiedFile {
    /// The file's division into blocks. Returns `None` if no known version has the file's size.
    fn layout(&self) -> Option<Layout> {
        let size = self.entry.stat.size;
        let known = self.known.complete_records(&self.entry.stat).find(|record| record.object.size == size);
        let listed = self.object.as_ref().filter(|object| object.size == size);
        // The listed object is a candidate only if it can be compared: it needs a digest, unless it is empty.
        let listed = listed.filter(|object| object.digest.is_some() || size == 0);

        match (known, listed) {
            (Some(record), _) => Some(record.layout),
            (None, Some(_)) => Layout::new(size, self.block_size),
            (None, None) => None,
        }
    }

    /// The CRC-64 variant in which to compute the file's checksums.
    ///
    /// This is the variant of the listed object if that object has a digest, and otherwise the variant of a version
    /// that was loaded earlier.
    fn polynomial(&self) -> Polynomial {
        if let Some(object) = &self.object
            && object.digest.is_some()
        {
            return object.polynomial;
        }

        match self.known.complete_records(&self.entry.stat).next() {
            Some(record) => record.object.polynomial,
            None => Polynomial::default(),
        }
    }

    /// The object's digest, if a digest of the same algorithm has to be computed from the file.
    ///
    /// Returns `None` if the CRCs of the blocks are enough to compare the file. That is the case if the object's
    /// digest is itself a CRC-64, or if this version was loaded before, so that its CRCs are recorded.
    fn wanted_digest(&self) -> Option<&Digest> {
        let stat = &self.entry.stat;
        let object = self.object.as_ref().filter(|object| object.size == stat.size)?;
        let was_loaded_before =
            self.known.complete_records(stat).any(|record| is_same_version(record, object));
        let digest = object.digest_in_order()?;
        if was_loaded_before { None } else { Some(digest) }
    }

    /// The checksums that an earlier start has recorded, if the file has not changed since.
    fn recorded_checksums(
        &self,
        cache_epoch: &str,
        compared: &HashMap<String, ReadyRecord>,
    ) -> Option<FileChecksums> {
        let record = compared.get(&self.name.hash())?;
        let polynomial = record.object.polynomial;
        let is_valid = validate(record, &self.entry.stat, cache_epoch) == Validity::Complete;
        let digest = &record.object.digest;

        // The saved checksums must be of the kind that would be computed now: the same digest algorithm if a digest is
        // wanted, the same CRC variant, and the same blocks.
        let has_comparable_digest =
            |wanted| digest.as_ref().is_some_and(|digest| digest.is_comparable(wanted));
        let is_usable = is_valid
            && self.wanted_digest().is_none_or(has_comparable_digest)
            && polynomial == self.polynomial()
            && self.layout().is_none_or(|layout| layout == record.layout);
        if !is_usable {
            return None;
        }

        Some(FileChecksums::new(polynomial, record.layout, record.crcs.clone(), digest.clone()))
    }

    /// The number of hard links to the file.
    fn links(&self, directories: &Directories) -> u64 {
        fs::symlink_metadata(directories.model.path_of(&self.name)).map_or(1, |meta| meta.nlink())
    }

    /// Returns the file as an unproven file, if it is large and most likely the listed object. An unproven file is
    /// compared after the start, while its readers wait.
    ///
    /// The file must meet three conditions:
    ///
    /// - It has the object's size.
    /// - No other version with this name is known. The size would not tell the versions apart, because a fine-tuned
    ///   model has files of the same sizes as its base model.
    /// - The object's CRC-64 is known. MD5 and SHA-256 are slower than a fast disk, so readers would wait too long.
    pub(super) fn to_unproven(
        &self,
        directories: &Directories,
        cache_epoch: &str,
        compared: &HashMap<String, ReadyRecord>,
    ) -> Option<UnprovenFile> {
        let stat = &self.entry.stat;
        let object =
            self.object.as_ref().filter(|object| object.size == stat.size && stat.size >= LARGE_FILE)?;

        let loaded = self.known.complete_records(stat).next();
        let has_no_other_version =
            self.known.complete_records(stat).all(|record| is_same_version(record, object));

        // The gate tracks files by inode, so no second file of the model may share this inode. A file that ossc has
        // downloaded directly never shares its inode. A foreign file may, and so may a file that was unpacked from a
        // container image. These two kinds must therefore have a single hard link.
        let has_own_inode = || (self.entry.is_ours && !object.is_unpacked()) || self.links(directories) == 1;
        let is_plausible = has_no_other_version
            && has_own_inode()
            && self.recorded_checksums(cache_epoch, compared).is_none();
        let crc64 = object.crc64().or_else(|| loaded.map(ReadyRecord::file_crc64))?;
        if !is_plausible {
            return None;
        }

        let is_adopted = self.is_adopted(|record| record.file_crc64() == crc64);
        Some(UnprovenFile {
            layout: self.layout()?,
            stat: stat.clone(),
            crc64,
            loaded: loaded.cloned(),
            is_adopted,
        })
    }

    /// Whether the file, which has the bytes of its object, was not written by a load.
    ///
    /// A copy of a loaded file counts as loaded, so that a copied model directory is updated like its original.
    fn is_adopted(&self, has_bytes_of: impl Fn(&ReadyRecord) -> bool) -> bool {
        let record = self.known.complete_records(&self.entry.stat).find(|record| has_bytes_of(record));
        record.map_or(!self.entry.is_ours, |record| record.is_adopted)
    }

    /// Decides what the file is. `sums` is `None` if the file was not read, or could not be read.
    /// `is_linked_elsewhere` means that the file has hard links besides the names that are being compared.
    fn classify(
        &self,
        sums: Option<FileChecksums>,
        is_linked_elsewhere: bool,
        cache_epoch: &str,
    ) -> CompareOutcome {
        let Self { object, known, entry, .. } = self;
        let complete_records = || known.complete_records(&entry.stat);
        if let Some(sums) = sums {
            let has_recorded_bytes = |record: &&ReadyRecord| {
                record.object.size == entry.stat.size && record.file_crc64() == sums.file_crc64
            };
            // The file is the listed object if it matches either the object's digest or the checksums that were
            // recorded when this version of the object was loaded.
            if let Some(object) = object.as_ref().filter(|object| object.size == entry.stat.size) {
                let same_version = complete_records()
                    .find(|record| is_same_version(record, object) && has_recorded_bytes(record));
                let matches_digest = object.crc64() == Some(sums.file_crc64)
                    || (object.digest.is_some() && object.digest == sums.digest);
                if same_version.is_some() || matches_digest || object.size == 0 {
                    if !entry.is_ours && is_linked_elsewhere {
                        return CompareOutcome::Foreign("a file with several hard links");
                    }
                    // If the listing has no digest, keep the digest from the earlier download of this version.
                    let digest = object.digest.clone().or_else(|| same_version?.object.digest.clone());
                    let verified = matches_digest || same_version.is_some_and(ReadyRecord::is_verified);
                    let object = Object { digest, ..object.clone() };
                    let mut record = sums.to_record(&self.name, object, &entry.stat, cache_epoch);
                    record.completion =
                        record.completion.map(|completion| Completion { verified, ..completion });
                    // Keep the earlier finding that the source's ETags only look like MD5 digests.
                    record.ignores_md5 = same_version.is_some_and(|record| record.ignores_md5);
                    record.is_adopted = self.is_adopted(|record| has_recorded_bytes(&record));
                    return CompareOutcome::ListedObject(Box::new(record));
                }
            }

            // Next, test whether the file is an earlier version. A record in another CRC variant cannot be compared
            // with the computed checksums. Such a record counts as a match if the file's metadata is unchanged.
            let is_untouched = |record: &&ReadyRecord| {
                record.object.polynomial != sums.polynomial
                    && validate(record, &entry.stat, cache_epoch) == Validity::Complete
            };
            if complete_records().any(|record| has_recorded_bytes(&record) || is_untouched(&record)) {
                return CompareOutcome::EarlierVersion;
            }
        }

        let own_record = known.for_inode(&entry.stat);
        // The file matches no known version, so it is damaged, edited or foreign. It counts as damaged if it was not
        // synced before the cache epoch ended. A crash may also have lost the ready file. So a file that ossc created
        // counts as damaged too if it has no ready file.
        let is_damaged = match own_record {
            Some(record) => {
                record.cache_epoch != cache_epoch
                    && record.completion.is_some_and(|completion| !completion.durable)
            }
            None => entry.is_ours && known.current.is_none(),
        };
        if complete_records().next().is_some() && !is_damaged {
            return CompareOutcome::Edited;
        }
        // A damaged file is treated like an earlier version, so that the load replaces it.
        if entry.is_ours {
            return CompareOutcome::EarlierVersion;
        }

        CompareOutcome::Foreign(match object {
            Some(object) if object.size != entry.stat.size => "a file whose size differs from the object's",
            Some(object) if object.digest.is_none() => {
                "a file of unknown contents (the source has no checksum to compare with)"
            }
            Some(Object { digest: Some(digest), .. }) if digest.certainty() == Certainty::Guessed => {
                "a file of unknown contents (the store does not report the sizes of the object's parts)"
            }
            _ => "a file whose contents differ from the object's",
        })
    }
}

/// Interval between two writes of a file's checksums. It limits the work that is lost if the agent is killed. If the
/// whole comparison takes less time than this interval, only the checksums of large files are recorded.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// A file whose checksums are needed.
pub(super) struct FileToRead<'a> {
    pub(super) file: &'a File,
    pub(super) name: &'a ObjectPath,
    pub(super) stat: &'a FileStat,
    pub(super) polynomial: Polynomial,
    pub(super) layout: Layout,
    /// The object's digest. If it is given, a digest of the same algorithm is computed from the file, too.
    pub(super) digest: Option<&'a Digest>,
}

/// A resumable read of the blocks of several files, in the order of the files.
///
/// The record of an unfinished file holds the checksums of the blocks that were read. The next start in the same cache
/// epoch therefore reads only the remaining blocks.
pub(super) struct Reading<'a> {
    directories: &'a Directories,
    cache_epoch: &'a str,
    started: Instant,
    files: Vec<ReadFile<'a>>,
}

/// A file, together with the progress of reading it.
type ReadFile<'a> = (FileToRead<'a>, Mutex<Progress>);

/// The progress of reading one file.
struct Progress {
    block_crcs: Vec<Option<u64>>,
    /// The number of blocks that are not read yet.
    missing: usize,
    /// When the checksums were last written to the disk, or else when the reading began.
    recorded_at: Instant,
    digest: Option<Digest>,
    error: Option<io::Error>,
}

impl<'a> Reading<'a> {
    /// Resumes from the blocks of these files that earlier starts read.
    pub(super) fn resume(
        directories: &'a Directories,
        cache_epoch: &'a str,
        files: Vec<FileToRead<'a>>,
    ) -> Self {
        let resume = |file: FileToRead<'a>| {
            // A partial record is usable only if the file has not changed. A digest such as SHA-256 cannot be
            // resumed, so a file that needs such a digest is read from its beginning.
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

    /// The number of bytes that are still to be read.
    pub(super) fn left(&self) -> ByteSize {
        let missing = Self::missing_blocks(self.files.iter());
        ByteSize(missing.iter().map(|((file, _), block)| file.layout.range_of(*block).len()).sum())
    }

    /// Reads the missing blocks, and returns the checksums of each file.
    pub(super) fn finish(&self) -> Vec<io::Result<FileChecksums>> {
        // A digest such as SHA-256 needs a file's bytes in order. The blocks of all other files can be read in any
        // order.
        let (in_order, others): (Vec<_>, Vec<_>) =
            self.files.iter().partition(|(file, _)| file.digest.is_some());
        self.read(&others, None);
        // `hash_files` runs the closure on several threads. The closure must return the size of its file.
        verifier::hash_files(&in_order, |entry| {
            let (file, progress) = entry;
            let digest = self.read(&[*entry], file.digest);

            let mut progress = lock(progress);
            progress.digest = digest;
            if progress.missing == 0 && file.stat.size >= MIN_RECORDED_FILE {
                write_record(&self.directories.state, &file.record(&progress, self.cache_epoch));
            }
            file.stat.size
        });

        let take_result = |(file, progress): &ReadFile<'_>| {
            let mut progress = lock(progress);
            match progress.error.take() {
                Some(error) => Err(error),
                None => Ok(file.checksums(&progress)),
            }
        };
        self.files.iter().map(take_result).collect()
    }

    /// Reads the missing blocks of `files`.
    ///
    /// If `expected` is given, `files` must be a single file. The result is then that file's digest, computed with
    /// the algorithm of `expected`.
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
        for ((file, _block), outcome) in blocks.iter().zip(outcomes) {
            let (_, progress) = file;
            if let Err(error) = outcome {
                lock(progress).error = Some(error);
            }
        }
        digest
    }

    /// Stores the checksum of a block that was read, and records the file's progress if that is due.
    fn add(&self, (file, progress): &ReadFile<'_>, block: BlockIndex, crc64: u64) {
        let mut progress = lock(progress);
        if let Some(known) = progress.block_crcs.get_mut(block.0 as usize) {
            *known = Some(crc64);
        }
        progress.missing -= 1;

        let size = file.stat.size;
        // Record once per interval. Also record after the last block, but only if reading the file again would be
        // costly: if the comparison has already run for a whole interval, or if the file is large.
        let is_due = progress.recorded_at.elapsed() >= RECORD_INTERVAL;
        let is_slow = self.started.elapsed() >= RECORD_INTERVAL;
        let is_worth_final_record = progress.missing == 0 && (is_slow || size >= LARGE_FILE);
        // A file with a digest is recorded only by `finish`, because a digest cannot be resumed halfway.
        let is_recordable = size >= MIN_RECORDED_FILE && file.digest.is_none();
        let should_record = is_recordable && (is_due || is_worth_final_record);
        if !should_record {
            return;
        }

        progress.recorded_at = Instant::now();
        write_record(&self.directories.state, &file.record(&progress, self.cache_epoch));
    }
}

impl FileToRead<'_> {
    /// The checksums, with 0 for blocks that are not read.
    fn checksums(&self, progress: &Progress) -> FileChecksums {
        let blocks = progress.block_crcs.iter().map(|crc64| crc64.unwrap_or(0)).collect();
        FileChecksums::new(self.polynomial, self.layout, blocks, progress.digest.clone())
    }

    /// The checksums that are known so far, in the format of a ready file.
    fn record(&self, progress: &Progress, cache_epoch: &str) -> ReadyRecord {
        let object = Object {
            digest: progress.digest.clone(),
            ..unnamed_object(self.name, self.stat, self.polynomial)
        };
        let whole = self.checksums(progress).to_record(self.name, object, self.stat, cache_epoch);
        if progress.missing == 0 {
            return whole;
        }

        // Build the bitmap of the blocks that were read. Each 64 blocks form a word, with the first block as the
        // lowest bit.
        let to_word = |blocks: &[Option<u64>]| {
            blocks.iter().rev().fold(0, |word, crc64| (word << 1) | u64::from(crc64.is_some()))
        };
        let bits = progress.block_crcs.chunks(u64::BITS as usize).map(to_word).collect();
        ReadyRecord { completion: None, bits, ..whole }
    }
}
