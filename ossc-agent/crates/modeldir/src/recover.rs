//! Decides which files of an earlier run are valid and how to use them.
//!
//! `start_plan` calls this. First every incomplete file that is still visible is hidden, because no gate guards it any
//! more; then each object gets a plan. A file is valid at once if its ready file describes this very inode with this
//! size, it was written in this cache epoch or synced, and its modification time has not changed. Another file that may
//! be complete stays visible, and `compare` identifies it by its checksums once there is a listing. So does a valid file
//! whose object moved to a store with other checksums.
//!
//! The inodes of a keeper's files have fanotify marks, so they are used through its descriptors ([`InheritedFds`]), and never opened.

use std::fs::File;
use std::os::fd::OwnedFd;

use nix::unistd::geteuid;

use super::error::{Context, Error, Result};
use super::model_dir::{Entry, ModelDir};
use super::object_path::ObjectPath;
use super::placeholder;
use super::ready_file::{Identity, ReadyRecord};
use super::rename::{Directories, VisibleFile};
use ossc_base::{BlockSize, Layout, Object};
use ossc_sys::file::{self, FileStat};

/// What a ready file says about an existing inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Validity {
    /// Every block is ready.
    Complete,
    /// The file was complete; its size or time has changed since.
    Changed,
    /// The blocks whose bits are set are ready.
    Partial,
    /// The ready file does not apply to the inode.
    Invalid,
}

/// The ready files of one name.
#[derive(Debug, Default)]
pub(super) struct VersionRecords {
    /// The version that was loaded last, or is being loaded.
    pub(super) current: Option<ReadyRecord>,
    /// The complete version before that.
    pub(super) earlier: Option<ReadyRecord>,
}

/// Where a complete file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileLocation {
    /// Under its visible name.
    Visible,
    /// Among the hidden files.
    Hidden,
    /// Among the hidden files, as an earlier version.
    Earlier,
}

/// A file that is visible and has the size of its object, but perhaps not its bytes.
#[derive(Debug, Clone)]
pub(super) struct UnprovenFile {
    pub(super) layout: Layout,
    pub(super) stat: FileStat,
    /// The checksum of the object.
    pub(super) crc64: u64,
    /// The ready file from when this version was loaded.
    pub(super) loaded: Option<ReadyRecord>,
}

/// What to do for one object. `former` is the file that is visible until this one is published.
#[derive(Debug)]
pub(super) enum FilePlan {
    /// The complete file is used as it is, without I/O.
    Keep { record: ReadyRecord, location: FileLocation, former: Option<VisibleFile> },
    /// An incomplete file is resumed.
    Resume {
        record: ReadyRecord,
        /// Bytes that have no space allocated yet.
        missing: u64,
        /// Whether it has its visible name, because a keeper has held its readers without a break.
        visible: bool,
        former: Option<VisibleFile>,
    },
    /// The visible file is most likely the object, and is compared with it later.
    Compare(Box<UnprovenFile>),
    /// No file can be used, and a new one is created.
    New {
        former: Option<VisibleFile>,
        /// The existing ready files.
        known: Box<VersionRecords>,
    },
    /// An edited file stays as it is, on request.
    KeepEdited,
}

impl FilePlan {
    pub(super) fn former(&self) -> Option<VisibleFile> {
        match self {
            Self::Keep { former, .. } | Self::Resume { former, .. } | Self::New { former, .. } => *former,
            Self::Compare(_) | Self::KeepEdited => None,
        }
    }

    /// Notes that the former file is removed, unless it was edited.
    pub(super) fn forget_former(&mut self) {
        if let Self::Keep { former, .. } | Self::Resume { former, .. } | Self::New { former, .. } = self {
            former.take_if(|former| !former.is_edited);
        }
    }
}

/// The plan for one object, or what it still needs.
#[derive(Debug)]
pub(super) enum PlanOutcome {
    /// The plan is final.
    Decided(Box<FilePlan>),
    /// The name is taken by a file that only its checksum can identify.
    NeedsComparison(Box<VersionRecords>, Entry),
}

fn decided(plan: FilePlan) -> PlanOutcome {
    PlanOutcome::Decided(Box::new(plan))
}

/// Checks a ready file against the metadata of the inode and the current cache epoch. Pure.
pub(super) fn validate(record: &ReadyRecord, stat: &FileStat, cache_epoch: &str) -> Validity {
    let (same_epoch, same_size) = (record.cache_epoch == cache_epoch, record.object.size == stat.size);
    match record.completion {
        _ if record.identity != Identity::of(stat) => Validity::Invalid,
        Some(completion) if !same_epoch && !completion.durable => Validity::Invalid,
        Some(completion) if same_size && completion.modified == stat.modified.into() => Validity::Complete,
        Some(_) => Validity::Changed,
        None if same_epoch && same_size => Validity::Partial,
        None => Validity::Invalid,
    }
}

/// Whether a ready file describes this version of the object, and nothing says that the file has other bytes.
pub(super) fn is_same_version(record: &ReadyRecord, object: &Object) -> bool {
    let known = &record.object;
    let mut digests = known.digest.iter().zip(&object.digest);
    let is_other_digest = digests.any(|(known, listed)| known.is_comparable(listed) && known != listed);
    (&known.key, known.size, &known.etag) == (&object.key, object.size, &object.etag)
        // Checksums of blocks that have another polynomial cannot be compared with the object's.
        && known.polynomial == object.polynomial
        && !record.is_wrong
        && record.has_digest_of(object).unwrap_or(!is_other_digest)
}

/// Whether a ready file proves that the object has the same bytes, as a copy in another bucket does.
pub(super) fn has_same_checksum(record: &ReadyRecord, object: &Object) -> bool {
    record.object.polynomial == object.polynomial && record.has_digest_of(object) == Some(true)
}

/// Whether the object may have the same bytes, but has another kind of checksum. Then the file must be read.
fn checksum_kind_differs(record: &ReadyRecord, object: &Object) -> bool {
    object.digest.is_some() && record.has_digest_of(object) != Some(false)
}

impl VersionRecords {
    /// The ready file of this very inode.
    pub(super) fn for_inode(&self, stat: &FileStat) -> Option<&ReadyRecord> {
        self.all_records().find(|record| record.identity == Identity::of(stat))
    }

    /// The ready files of complete versions, that of this inode first.
    pub(super) fn complete_records(&self, stat: &FileStat) -> impl Iterator<Item = &ReadyRecord> {
        self.for_inode(stat)
            .into_iter()
            .chain(self.all_records())
            .filter(|record| record.completion.is_some())
    }

    fn all_records(&self) -> impl Iterator<Item = &ReadyRecord> {
        self.current.iter().chain(&self.earlier)
    }
}

/// Hides the visible file if an agent made it and it is incomplete. A file that may be complete stays visible. Returns
/// whether a name was removed.
pub(super) fn hide_incomplete(
    directories: &Directories,
    name: &ObjectPath,
    known: &VersionRecords,
    cache_epoch: &str,
    inherited: &InheritedFds,
) -> Result<bool> {
    let entry = match directories.model.find(name) {
        Ok(Some(entry)) if entry.is_ours => entry,
        // No agent made this file. If it is in the way, `plan_file` reports it.
        Ok(_) | Err(Error::PathOccupied { .. }) => return Ok(false),
        Err(error) => return Err(error),
    };
    let record = known.for_inode(&entry.stat);
    let may_be_complete =
        match record.map_or(Validity::Invalid, |record| validate(record, &entry.stat, cache_epoch)) {
            Validity::Complete | Validity::Changed => true,
            Validity::Partial => false,
            Validity::Invalid if record.is_some_and(|record| record.completion.is_none()) => false,
            // A keeper holds only incomplete files, and opening one would trigger the gate.
            Validity::Invalid => {
                !inherited.contains(entry.stat.ino) && !has_hole(directories, name, &entry.stat, inherited)?
            }
        };
    if may_be_complete {
        return Ok(false);
    }
    if record.is_none() && directories.state.find_data(name)?.is_some() {
        // The ready file describes the hidden file.
        directories.model.remove(name)?;
        placeholder::create(&directories.model, &*directories.model.parent_of(name)?, name);
    } else {
        directories.state.remove_data(&directories.state.data_name(name))?;
        directories.hide(name, entry.stat.ino)?;
    }
    Ok(true)
}

/// An object, and the properties that a file needs to be resumed for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExpectedFile<'a> {
    pub(super) name: &'a ObjectPath,
    /// The object at the listed version.
    pub(super) object: &'a Object,
    pub(super) block_size: BlockSize,
    pub(super) cache_epoch: &'a str,
}

impl ExpectedFile<'_> {
    /// Whether the incomplete file of this ready file can be resumed.
    fn is_resumable(&self, record: &ReadyRecord, stat: &FileStat) -> bool {
        validate(record, stat, self.cache_epoch) == Validity::Partial
            && is_same_version(record, self.object)
            && record.layout.block_size() == self.block_size
    }

    /// Whether the ready file describes a complete file of the object.
    fn is_complete(&self, record: &ReadyRecord, stat: &FileStat) -> bool {
        validate(record, stat, self.cache_epoch) == Validity::Complete && is_same_version(record, self.object)
    }
}

/// Decides what to do for one object. A visible, incomplete file without a gate is hidden first.
pub(super) fn plan_file(
    directories: &Directories,
    expected: &ExpectedFile<'_>,
    mut known: VersionRecords,
    inherited: &InheritedFds,
) -> Result<PlanOutcome> {
    let ExpectedFile { name, cache_epoch, .. } = *expected;
    // Obstacles are reported below.
    let found = directories.model.find(name);
    if matches!(found, Ok(None)) && known.all_records().next().is_none() {
        // A hidden file cannot be used without its ready file.
        return Ok(decided(FilePlan::New { former: None, known: Box::new(known) }));
    }
    let guarded = found.ok().flatten().filter(|entry| entry.is_ours && inherited.contains(entry.stat.ino));
    if let Some(entry) = guarded
        && let Some(record) = known.current.take_if(|record| expected.is_resumable(record, &entry.stat))
    {
        return Ok(decided(FilePlan::Resume {
            record,
            missing: missing(&entry.stat),
            visible: true,
            former: None,
        }));
    }
    hide_incomplete(directories, name, &known, cache_epoch, inherited)?;
    if let Some(entry) = directories.model.find(name)? {
        if !entry.stat.is_file {
            return Err(Error::PathOccupied { path: directories.model.path_of(name), what: entry.kind() });
        }
        let record = known.for_inode(&entry.stat).filter(|_| entry.is_ours);
        let mut validity = record.map(|record| validate(record, &entry.stat, cache_epoch));
        // The kernel drops bytes that it cannot write to the disk, and reports this only while it remembers the inode.
        let is_unsynced = directories.model.is_on_disk()
            && record.and_then(|record| record.completion).is_some_and(|completion| !completion.durable);
        if validity == Some(Validity::Complete)
            && is_unsynced
            && has_hole(directories, name, &entry.stat, inherited)?
        {
            validity = Some(Validity::Changed);
        }
        return Ok(match validity.zip(record) {
            Some((Validity::Complete, record))
                if is_same_version(record, expected.object) || has_same_checksum(record, expected.object) =>
            {
                // The current ready file is that of an update which the source has taken back.
                let is_unlisted = record.is_unlisted || known.current.as_ref() != Some(record);
                let record = ReadyRecord { is_unlisted, ..record.clone() };
                decided(FilePlan::Keep { record, location: FileLocation::Visible, former: None })
            }
            Some((Validity::Complete, record)) if checksum_kind_differs(record, expected.object) => {
                PlanOutcome::NeedsComparison(Box::new(known), entry)
            }
            Some((Validity::Complete, _)) => {
                let former = Some(VisibleFile { identity: entry.identity(), is_edited: false });
                decided(plan_hidden(directories, expected, known, former)?)
            }
            _ => PlanOutcome::NeedsComparison(Box::new(known), entry),
        });
    }
    plan_hidden(directories, expected, known, None).map(decided)
}

/// Decides what to do for an object whose name is free, or is that of `former`. An interrupted update has left hidden files, too.
pub(super) fn plan_hidden(
    directories: &Directories,
    expected: &ExpectedFile<'_>,
    mut known: VersionRecords,
    former: Option<VisibleFile>,
) -> Result<FilePlan> {
    if let Some(entry) = directories.state.find_data(expected.name)?.filter(|entry| entry.is_ours) {
        let stat = &entry.stat;
        if let Some(record) = known.current.take_if(|record| expected.is_complete(record, stat)) {
            return Ok(FilePlan::Keep { record, location: FileLocation::Hidden, former });
        }
        // Only its owner can continue the file of another member.
        let is_writable = !directories.model.is_team() || stat.uid == geteuid().as_raw();
        if let Some(record) =
            known.current.take_if(|record| is_writable && expected.is_resumable(record, stat))
        {
            return Ok(FilePlan::Resume { record, missing: missing(stat), visible: false, former });
        }
    }
    if let Some(entry) = directories.state.find_earlier(expected.name)?.filter(|entry| entry.is_ours)
        && let Some(record) = known.earlier.take_if(|record| expected.is_complete(record, &entry.stat))
    {
        // The mark has it written as the current ready file.
        let record = ReadyRecord { is_unlisted: true, ..record };
        return Ok(FilePlan::Keep { record, location: FileLocation::Earlier, former });
    }
    Ok(FilePlan::New { former, known: Box::new(known) })
}

/// Bytes of a file that have no space allocated yet.
fn missing(stat: &FileStat) -> u64 {
    stat.size.saturating_sub(stat.allocated)
}

/// Whether a visible file has a hole: bytes that were never written, or were freed. A complete file has none.
fn has_hole(
    directories: &Directories,
    name: &ObjectPath,
    stat: &FileStat,
    inherited: &InheritedFds,
) -> Result<bool> {
    let file = inherited.open_read_only(&directories.model, name, stat.ino)?;
    file::has_hole(&file).context("examine", &directories.model.path_of(name))
}

/// Descriptors on the file system of the model directory, with their inode numbers, until they are taken.
#[derive(Debug, Default)]
pub(super) struct InheritedFds(Vec<(u64, File)>);

impl InheritedFds {
    /// Selects the regular files on the file system of `model`.
    pub(super) fn new(descriptors: Vec<OwnedFd>, model: &ModelDir) -> Result<Self> {
        let failed = || Error::io("examine", model.path());
        let root = FileStat::of(model.root()).map_err(failed())?;
        let mut files = Vec::with_capacity(descriptors.len());
        for file in descriptors.into_iter().map(File::from) {
            let stat = FileStat::of(&file).map_err(failed())?;
            if stat.dev == root.dev && stat.is_file {
                files.push((stat.ino, file));
            }
        }
        Ok(Self(files))
    }

    /// Whether there is a descriptor for this inode number.
    pub(super) fn contains(&self, ino: u64) -> bool {
        self.0.iter().any(|(known, _)| *known == ino)
    }

    /// Opens the visible file `name` with this inode number for reading, without waiting for a gate.
    pub(super) fn open_read_only(&self, model: &ModelDir, name: &ObjectPath, ino: u64) -> Result<File> {
        match self.0.iter().find(|(known, _)| *known == ino) {
            Some((_, file)) => file.try_clone().context("open", &model.path_of(name)),
            None => model.open_read_only(name),
        }
    }

    /// Removes and returns the descriptor for this inode number.
    pub(super) fn take(&mut self, ino: u64) -> Option<File> {
        let at = self.0.iter().position(|(known, _)| *known == ino)?;
        Some(self.0.swap_remove(at).1)
    }
}
