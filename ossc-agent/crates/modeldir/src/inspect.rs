//! Inspects a model directory for `ossc-agent verify`.
//!
//! The inspection checks the [ready files](crate::ready_file) of visible and hidden files against the inodes on disk,
//! and can read the bytes again. Its only write is a mark that tells the next download that a file is corrupt.
//!
//! The inspection needs no lock, so it also works while the agent is running. The result for a file may then be
//! outdated at once. The rules for a valid file are those of the module `recover`, which an agent applies when it
//! starts.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use super::dir::{find_foreign, open_in};
use super::error::{Context, Error, Result};
use super::model_dir::ModelDir;
use super::object_path::{self, ObjectPath};
use super::ready_file::{Identity, ReadyRecord};
use super::recover::{Validity, validate};
use super::state_dir;
use super::verifier;
use ossc_base::{ByteRange, Digest, Object};
use ossc_sys::file::FileStat;

/// The state of a model directory, compared with a listing.
#[derive(Debug, Default)]
pub struct Inspection {
    /// One entry for each listed object, in natural order of the names. The entry holds the object, and either its file
    /// or the reason why it has no valid file.
    pub files: Vec<(Object, Result<InspectedFile, InvalidReason>)>,
    /// Files of objects that the listing does not have.
    pub unlisted: Vec<InspectedFile>,
    /// Names of at most 100 files that ossc did not create, and that the listing does not have.
    pub foreign_files: Vec<String>,
}

/// A file that an agent made, as its ready file describes it.
#[derive(Debug)]
pub struct InspectedFile {
    /// The version of the object that the file holds. It includes the store's checksum, if that is known.
    pub object: Object,
    /// The file's visible path, even while the file is hidden.
    pub path: PathBuf,
    /// How much of the file is downloaded.
    pub state: Completeness,
    record: ReadyRecord,
    /// The file's present path below the model directory, which is either its visible or its hidden path.
    relative_path: PathBuf,
}

/// How much of a file is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completeness {
    /// All of it.
    Complete {
        /// Whether the file was compared with the object's checksum when it became complete.
        verified: bool,
        /// Whether the file was synced, and so survives a power loss.
        durable: bool,
    },
    /// Some blocks; an agent can resume the file.
    Partial {
        /// Bytes of the ready blocks.
        ready: u64,
    },
}

/// Why an object has no file, or an invalid one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum InvalidReason {
    /// There is neither a ready file nor a file.
    #[error("it was never loaded into this directory")]
    NeverLoaded,
    /// The ready file is damaged.
    #[error("its ready file {path:?} cannot be used: {reason}")]
    DamagedReadyFile { path: PathBuf, reason: String },
    /// The path is taken by a file that no agent created.
    #[error("{path:?} is {what} that ossc-agent did not create")]
    ForeignFile { path: PathBuf, what: &'static str },
    /// The ready file exists, but its file does not.
    #[error("its file is gone")]
    FileMissing,
    /// The file's inode differs from the recorded inode.
    #[error("its file was replaced by another one after it was loaded")]
    InodeChanged,
    /// The size has changed.
    #[error("its file has {found} bytes, not {expected}")]
    SizeMismatch { found: u64, expected: u64 },
    /// The modification time is not the object's.
    #[error("its file was written to, or its modification time was changed, after it was loaded")]
    Modified,
    /// The file was written in another boot or mount, and was not synced.
    #[error("its file was not synced to disk before the machine went down or the file system was unmounted")]
    Unsynced,
    /// An earlier check has marked the file as corrupt. See [`InspectedFile::mark_wrong`].
    #[error("`verify --deep` found wrong bytes in it")]
    WrongBytes,
}

/// Result of [`InspectedFile::scrub`].
#[derive(Debug)]
pub struct Scrub {
    /// Blocks that changed since they were loaded.
    pub corrupt: Vec<CorruptBlock>,
    /// The digest that was computed from the file. `None` if no digest was expected, or if the file is incomplete.
    pub digest: Option<Digest>,
}

/// A block that cannot be read, or does not have the checksum in the ready file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptBlock {
    /// The block's range of bytes in the file.
    pub range: ByteRange,
    /// Why the block could not be read. `None` if the block was read, but has the wrong checksum.
    pub read_error: Option<String>,
}

/// Compares the model directory with a listing. Reports unlisted files only if their keys begin with `prefix`.
pub fn inspect(model_dir: &Path, prefix: &str, objects: Vec<Object>) -> Result<Inspection> {
    let model = ModelDir::open_existing(model_dir)?;
    // The cache epoch changes with each reboot or mount, either of which may lose unsynced bytes.
    let cache_epoch = model.cache_epoch()?;
    let mut records = state_dir::read_unlocked(&model)?;
    // Fail if an object's name cannot be a path in this directory, or if two names conflict.
    let tree = object_path::check(objects, model.path_len())?;

    let mut files = Vec::with_capacity(tree.files.len());
    for (name, object) in tree.files {
        // A ready file is named after the hash of its file's name.
        let hash = name.hash();
        let damaged = records.damaged.iter().find(|(path, _)| path.ends_with(&hash));
        let found = match (records.by_hash.remove(&hash), damaged) {
            (Some(record), _) => inspect_file(&model, record, &cache_epoch)?,
            (None, Some((path, reason))) => {
                Err(InvalidReason::DamagedReadyFile { path: path.clone(), reason: reason.clone() })
            }
            (None, None) => Err(foreign_file(&model, &name)?.unwrap_or(InvalidReason::NeverLoaded)),
        };
        files.push((object, found));
    }

    // The loop above has removed the records of the listed objects, so only unlisted ones are left.
    let mut unlisted = Vec::new();
    for record in records.by_hash.into_values().filter(|record| record.object.key.starts_with(prefix)) {
        if let Ok(file) = inspect_file(&model, record, &cache_epoch)? {
            unlisted.push(file);
        }
    }
    unlisted.sort_by(|a, b| a.path.cmp(&b.path));

    let listed: HashSet<&str> = files.iter().map(|(object, _)| object.name.as_str()).collect();
    let unlisted_names: HashSet<&str> = unlisted.iter().map(|found| found.object.name.as_str()).collect();
    let foreign_files =
        find_foreign(model.path(), |name| listed.contains(name) || unlisted_names.contains(name));
    Ok(Inspection { files, unlisted, foreign_files })
}

/// Finds the file that a ready file describes, visible or hidden, and checks whether it is valid.
///
/// The outer error means that the check itself failed. The inner error says why the file is not valid.
fn inspect_file(
    model: &ModelDir,
    record: ReadyRecord,
    cache_epoch: &str,
) -> Result<Result<InspectedFile, InvalidReason>> {
    let name = &record.name;
    // A running load may publish the file meanwhile, so look at its hidden place first.
    let hidden = state_dir::find_data_unlocked(model, name)?;
    let visible = match model.find(name) {
        Err(Error::PathOccupied { path, what }) => return Ok(Err(InvalidReason::ForeignFile { path, what })),
        entry => entry?,
    };

    let possible_places =
        [(visible, name.as_path().to_owned()), (hidden, state_dir::hidden_path(model, name))];
    // The reason to report if neither place has a valid file. An invalid file in one of them replaces this reason.
    let mut reason = foreign_file(model, name)?.unwrap_or(InvalidReason::FileMissing);

    for (entry, relative_path) in possible_places {
        let Some(entry) = entry.filter(|entry| entry.is_ours) else { continue };
        let state = match validate(&record, &entry.stat, cache_epoch) {
            Validity::Complete | Validity::Partial if record.is_wrong => {
                return Ok(Err(InvalidReason::WrongBytes));
            }
            Validity::Complete => {
                let verified = record.completion.is_some_and(|completion| completion.verified);
                let durable = record.completion.is_some_and(|completion| completion.durable);
                Completeness::Complete { verified, durable }
            }
            Validity::Partial => Completeness::Partial { ready: record.ready_bytes() },
            Validity::Changed | Validity::Invalid => {
                reason = invalid_reason(&record, &entry.stat, cache_epoch);
                continue;
            }
        };
        let object = record.object.clone();
        let path = model.path_of(name);
        return Ok(Ok(InspectedFile { object, path, state, record, relative_path }));
    }
    Ok(Err(reason))
}

/// The reason to report if the visible name is taken by a file that no agent made.
fn foreign_file(model: &ModelDir, name: &ObjectPath) -> Result<Option<InvalidReason>> {
    let foreign = |path, what| Ok(Some(InvalidReason::ForeignFile { path, what }));
    match model.find(name) {
        Ok(Some(entry)) if !entry.is_ours => foreign(model.path_of(name), entry.kind()),
        Ok(_) => Ok(None),
        Err(Error::PathOccupied { path, what }) => foreign(path, what),
        Err(error) => Err(error),
    }
}

/// Why a ready file is not valid for an inode, by the rules of `recover::validate`.
fn invalid_reason(record: &ReadyRecord, stat: &FileStat, cache_epoch: &str) -> InvalidReason {
    if record.identity != Identity::of(stat) {
        InvalidReason::InodeChanged
    } else if record.object.size != stat.size {
        InvalidReason::SizeMismatch { found: stat.size, expected: record.object.size }
    } else if record.completion.is_some_and(|completion| completion.modified != stat.modified.into()) {
        InvalidReason::Modified
    } else if record.cache_epoch == cache_epoch {
        // Nothing differs from the record. `validate` accepts such a file, so this case is not expected.
        InvalidReason::FileMissing
    } else {
        InvalidReason::Unsynced
    }
}

impl InspectedFile {
    /// The CRC-64 of the whole file, combined from the recorded checksums of its blocks. Returns `None` if some
    /// blocks are missing.
    #[must_use]
    pub fn recorded_crc64(&self) -> Option<u64> {
        (self.record.ready_bytes() == self.object.size).then(|| self.record.file_crc64())
    }

    /// Whether the load that fetched the file concluded that the object's ETag is not an MD5.
    #[must_use]
    pub fn ignores_md5(&self) -> bool {
        self.record.ignores_md5
    }

    /// Whether the file is at its visible path. If it is hidden, an earlier version may be at that path.
    #[must_use]
    pub fn is_visible(&self) -> bool {
        self.relative_path == self.record.name.as_path()
    }

    /// The number of bytes in the file's ready blocks.
    #[must_use]
    pub fn ready_bytes(&self) -> u64 {
        self.record.ready_bytes()
    }

    /// Reads every recorded block from the disk, and computes a digest of the same kind as `expected`.
    ///
    /// Bypasses the page cache if the file system allows it. The call returns only when the whole file is read. It
    /// fails if the file has been removed or replaced since the inspection, for example by a newer version.
    pub fn scrub(&self, model_dir: &Path, expected: Option<&Digest>) -> Result<Scrub> {
        let model = ModelDir::open_existing(model_dir)?;
        let open = |path: &Path| {
            let with = |extra| open_in(model.root(), path, OFlag::O_RDONLY | OFlag::O_NOFOLLOW | extra);
            // Some file systems do not support O_DIRECT (open(2)).
            with(OFlag::O_DIRECT).or_else(|_| with(OFlag::empty()))
        };
        // A running load may have published the file since the inspection.
        let file = open(&self.relative_path).or_else(|_| open(self.record.name.as_path()));
        let file = file.context("open", &self.path)?;

        let stat = FileStat::of(&file).context("examine", &self.path)?;
        if Identity::of(&stat) != self.record.identity {
            let source = std::io::Error::other("the file was replaced during the check");
            return Err(Error::io("read", &self.path)(source));
        }

        let polynomial = self.record.object.polynomial;
        // `pieces` says what to read for each block, and `recorded` has the CRC that the block should have.
        let (pieces, recorded): (Vec<_>, Vec<_>) = self
            .record
            .ready_blocks()
            .map(|(block, crc64)| ((&file, self.record.layout.range_of(block), polynomial), crc64))
            .unzip();

        // A digest can be computed only if all blocks are ready, and `recorded_crc64` is `None` otherwise. A CRC-64 is
        // combined from the recorded checksums of the blocks. Any other digest needs the bytes in order, and is
        // computed while they are read.
        let crc64 = self.recorded_crc64();
        let expected = if crc64.is_some() { expected } else { None };
        let in_order = expected.filter(|digest| !self.object.can_combine(digest));
        let ignore_progress = |_: usize, _: u64| ();
        let (found, digest) = verifier::compute(&pieces, in_order, ignore_progress);
        // If a digest was expected but none was computed while reading, the expected digest is a CRC-64.
        let digest = digest.or_else(|| expected.and(crc64).map(|crc64| self.object.digest_of(crc64)));

        let mut corrupt = Vec::new();
        for (((_, range, _), recorded), found) in pieces.into_iter().zip(recorded).zip(found) {
            let read_error = match found {
                Ok(crc64) if crc64 == recorded => continue,
                Ok(_) => None,
                Err(error) => Some(error.to_string()),
            };
            corrupt.push(CorruptBlock { range, read_error });
        }
        Ok(Scrub { corrupt, digest })
    }

    /// Marks the file as corrupt, so that the next load fetches it again. Only root and the user who ran the last
    /// load may do that.
    pub fn mark_wrong(&self, model_dir: &Path) -> Result<()> {
        let model = ModelDir::open_existing(model_dir)?;
        state_dir::mark_wrong(&model, &self.record).context("record wrong bytes in", &self.path)
    }
}
