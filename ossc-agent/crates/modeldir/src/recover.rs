//! Decides which files of an earlier run are valid, and hides incomplete ones.
//!
//! A load may find files that an earlier run left. Each of them has a [ready file](crate::ready_file). The modules
//! `open::scan` and `start_plan` trust a file without reading it if all of these are true:
//!
//! - The ready file describes the same inode, with the same size.
//! - The file was synced to the disk, or was written in the current [cache epoch](crate::journal).
//! - The file's modification time has not changed.
//!
//! Any other file that may be complete stays visible. Once the source has been listed, the module `compare` identifies
//! such a file by its checksums. A valid file is compared, too, if its object moved to a store with another kind of
//! checksum.
//!
//! An incomplete file is hidden. The earlier run's gate no longer blocks the file's readers, so they would read zeros.
//!
//! While the agent restarts, the keeper keeps readers blocked. Opening a file that the keeper guards would block the
//! agent too. The agent therefore uses the open descriptors that the keeper passes on ([`InheritedFds`]).

use std::fs::File;
use std::os::fd::OwnedFd;

use super::error::{Context, Error, Result};
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::placeholder;
use super::ready_file::{Identity, ReadyRecord};
use super::rename::{Directories, VisibleFile};
use ossc_base::{Layout, Object};
use ossc_sys::file::{self, FileStat};

/// What a ready file says about an existing inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Validity {
    /// Every block is ready.
    Complete,
    /// The file was complete, but its size or modification time has changed since.
    Changed,
    /// The file is incomplete, and the blocks that the ready file lists are ready.
    Partial,
    /// The ready file describes another inode, or a reboot or a resize has made its list of blocks unreliable.
    Invalid,
}

/// The ready files of the two versions that one file name can have.
#[derive(Debug, Default)]
pub(super) struct VersionRecords {
    /// The version that was loaded last, or is being loaded.
    pub(super) current: Option<ReadyRecord>,
    /// The complete version before `current`.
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

/// A visible file that has the size of its object, but whose bytes have not been compared with the object's yet.
#[derive(Debug, Clone)]
pub(super) struct UnprovenFile {
    pub(super) layout: Layout,
    pub(super) stat: FileStat,
    /// The checksum of the object.
    pub(super) crc64: u64,
    /// The ready file from when this version was loaded.
    pub(super) loaded: Option<ReadyRecord>,
    /// See [`ReadyRecord::is_adopted`].
    pub(super) is_adopted: bool,
}

/// What to do for one object.
///
/// `former` is the visible file of an earlier version. It stays visible until the new file replaces it.
#[derive(Debug)]
pub(super) enum FilePlan {
    /// The complete file is used as it is, without I/O.
    Keep { record: ReadyRecord, location: FileLocation, former: Option<VisibleFile> },
    /// An incomplete file is resumed.
    Resume {
        record: ReadyRecord,
        /// Bytes that have no space allocated yet.
        missing: u64,
        /// Whether the file still has its visible name, because a keeper has blocked its readers without interruption.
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
    /// An edited file stays as it is, because the user has asked to keep edits.
    KeepEdited,
}

impl FilePlan {
    pub(super) fn former(&self) -> Option<VisibleFile> {
        match self {
            Self::Keep { former, .. } | Self::Resume { former, .. } | Self::New { former, .. } => *former,
            Self::Compare(_) | Self::KeepEdited => None,
        }
    }

    /// The inode number of the existing file that the load uses.
    pub(super) fn inode(&self) -> Option<u64> {
        match self {
            Self::Keep { record, .. } | Self::Resume { record, .. } => Some(record.identity.ino),
            Self::Compare(unproven) => Some(unproven.stat.ino),
            Self::New { .. } | Self::KeepEdited => None,
        }
    }

    /// Whether the load uses a file that no load has written.
    pub(super) fn is_adopted(&self) -> bool {
        match self {
            Self::Keep { record, .. } => record.is_adopted,
            Self::Compare(unproven) => unproven.is_adopted,
            Self::Resume { .. } | Self::New { .. } | Self::KeepEdited => false,
        }
    }

    /// Whether the file that the load uses has its visible name.
    pub(super) fn is_visible(&self) -> bool {
        matches!(
            self,
            Self::Keep { location: FileLocation::Visible, .. }
                | Self::Resume { visible: true, .. }
                | Self::Compare(_)
        )
    }

    /// Forgets the former file after the caller has removed it. The caller never removes a file of the user, so
    /// such a former file stays in the plan.
    pub(super) fn forget_former(&mut self) {
        if let Self::Keep { former, .. } | Self::Resume { former, .. } | Self::New { former, .. } = self {
            former.take_if(|former| !former.belongs_to_user);
        }
    }
}

/// Checks a ready file against the metadata of the inode and the current cache epoch. Does no I/O.
pub(super) fn validate(record: &ReadyRecord, stat: &FileStat, cache_epoch: &str) -> Validity {
    let same_epoch = record.cache_epoch == cache_epoch;
    let same_size = record.object.size == stat.size;

    match record.completion {
        _ if record.identity != Identity::of(stat) => Validity::Invalid,
        Some(completion) if !same_epoch && !completion.durable => Validity::Invalid,
        Some(completion) if same_size && completion.modified == stat.modified.into() => Validity::Complete,
        Some(_) => Validity::Changed,
        None if same_epoch && same_size => Validity::Partial,
        None => Validity::Invalid,
    }
}

/// Whether a ready file describes this version of the object, and there is no evidence that the file has other bytes.
pub(super) fn is_same_version(record: &ReadyRecord, object: &Object) -> bool {
    let known = &record.object;
    let digests_differ = match (&known.digest, &object.digest) {
        (Some(recorded), Some(listed)) => recorded.is_comparable(listed) && recorded != listed,
        _ => false,
    };
    (&known.key, known.size, &known.etag) == (&object.key, object.size, &object.etag)
        // If the blocks' checksums use another CRC-64 polynomial than the object, they cannot be compared with it.
        && known.polynomial == object.polynomial
        // `is_wrong` means that the file was found to contain wrong bytes.
        && !record.is_wrong
        // Prefer the checksums of the file's own bytes. If they cannot decide, compare the object's digest at the time
        // of the record with its digest now.
        && record.has_digest_of(object).unwrap_or(!digests_differ)
}

/// Whether a ready file proves that the file has the object's bytes, whatever the object's key and ETag are. This
/// recognizes a copy of the same object in another bucket.
pub(super) fn has_same_checksum(record: &ReadyRecord, object: &Object) -> bool {
    record.object.polynomial == object.polynomial && record.has_digest_of(object) == Some(true)
}

impl VersionRecords {
    /// The ready file of the inode that `stat` describes.
    pub(super) fn for_inode(&self, stat: &FileStat) -> Option<&ReadyRecord> {
        self.all_records().find(|record| record.identity == Identity::of(stat))
    }

    /// The ready file of the inode that `stat` describes, if the ready file proves that the file is complete.
    pub(super) fn complete_record(&self, stat: &FileStat, cache_epoch: &str) -> Option<&ReadyRecord> {
        self.for_inode(stat).filter(|record| validate(record, stat, cache_epoch) == Validity::Complete)
    }

    /// Whether a load has found this file, or the file of which it is a copy, instead of writing it.
    pub(super) fn is_adopted(&self, stat: &FileStat) -> bool {
        self.complete_records(stat).next().is_some_and(|record| record.is_adopted)
    }

    /// The ready files of complete versions.
    ///
    /// The ready file of the inode that `stat` describes comes first. The iterator yields that ready file twice, which
    /// does no harm to a search.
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

/// Hides the visible file if an agent made it and it is incomplete. A file that may be complete stays visible.
/// Returns whether the file lost its visible name.
pub(super) fn hide_incomplete(
    directories: &Directories,
    name: &ObjectPath,
    known: &VersionRecords,
    cache_epoch: &str,
    inherited: &InheritedFds,
) -> Result<bool> {
    let entry = match directories.model.find(name) {
        Ok(Some(entry)) if entry.is_ours => entry,
        // No agent made this file. If it is in the way, the scan reports it.
        Ok(_) | Err(Error::PathOccupied { .. }) => return Ok(false),
        Err(error) => return Err(error),
    };

    let record = known.for_inode(&entry.stat);
    let validity = record.map_or(Validity::Invalid, |record| validate(record, &entry.stat, cache_epoch));
    let may_be_complete = match validity {
        Validity::Complete | Validity::Changed => true,
        Validity::Partial => false,
        // The user's file may have holes of its own.
        Validity::Invalid if record.is_some_and(|record| record.is_adopted) => true,
        Validity::Invalid if record.is_some_and(|record| record.completion.is_none()) => false,
        // No usable ready file describes this file, so test it for holes, which an incomplete file has. A file that was
        // inherited from a keeper needs no test, because a keeper guards only incomplete files.
        Validity::Invalid => {
            !inherited.contains(entry.stat.ino) && !has_hole(directories, name, &entry.stat, inherited)?
        }
    };
    if may_be_complete {
        return Ok(false);
    }

    if record.is_none() && directories.state.find_data(name)?.is_some() {
        // No ready file describes the visible file, and another file already has its hidden name. So remove the
        // visible file instead of hiding it.
        directories.model.remove(name)?;
        // Leave a link that fails every access, so that programs notice the missing file.
        placeholder::create(&directories.model, &*directories.model.parent_of(name)?, name);
    } else {
        // Free the hidden name first, in case another file has it.
        directories.state.remove_data(&directories.state.data_name(name))?;
        directories.hide(name, entry.stat.ino)?;
    }
    Ok(true)
}

/// Whether a visible file has a hole: bytes that were never written, or were freed. A complete file has none.
pub(super) fn has_hole(
    directories: &Directories,
    name: &ObjectPath,
    stat: &FileStat,
    inherited: &InheritedFds,
) -> Result<bool> {
    let file = inherited.open_read_only(&directories.model, name, stat.ino)?;
    file::has_hole(&file).context("examine", &directories.model.path_of(name))
}

/// The descriptors that a keeper passed to this agent, with their inode numbers. Only files on the file system of the
/// model directory are included.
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
        let index = self.0.iter().position(|(known, _)| *known == ino)?;
        Some(self.0.swap_remove(index).1)
    }
}
