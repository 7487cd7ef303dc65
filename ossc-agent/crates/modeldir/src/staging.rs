//! Manages a staging directory: a model directory whose complete files move elsewhere.
//!
//! A load writes a model's files into a model directory, and keeps a [ready file](crate::ready_file) for each. An
//! incomplete file may be hidden.
//!
//! The caller moves the complete files away, for example into the cache of a model hub's client library. A moved file
//! keeps its inode, so its ready file still describes it. A later load can therefore link the file back to its name in
//! the model directory, and use it again.
//!
//! A reboot or an unmount may lose the bytes that were not synced. So each ready file names its
//! [cache epoch](crate::journal).

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::linkat;

use super::error::{Context, Result};
use super::model_dir::ModelDir;
use super::model_files::ModelFiles;
use super::ready_file::{Identity, ReadyRecord};
use super::rename::Directories;
use super::rollback::Rollback;
use super::state_dir;
use ossc_base::{Layout, Object};
use ossc_sys::file::{self, FileStat};
use ossc_sys::procfs::fd_path;

/// The ready file of one name.
#[derive(Debug)]
pub struct FileRecord {
    record: ReadyRecord,
    /// Whether the ready file was written in the current cache epoch.
    is_current_epoch: bool,
}

/// The state of a file according to its ready file. The file may have been moved out of the model directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The file has the bytes of the object.
    Complete {
        /// Whether the file was compared with the object's checksum.
        verified: bool,
        /// Whether the file was synced, and so survives a power loss.
        durable: bool,
    },
    /// The file was complete, but was not synced before the machine went down. The next load has to verify it by its
    /// checksums.
    Unsynced,
    /// The file was complete, but its size or modification time has changed since.
    Edited,
    /// Some of its blocks are not ready.
    Incomplete,
    /// The command `verify` found wrong bytes in the file, or a power loss left a hole in it.
    Damaged,
    /// The ready file describes another inode.
    Unknown,
}

/// Reads the ready files of a model directory, and skips those that are damaged. Needs no lock.
pub fn file_records(model_dir: &Path) -> Result<Vec<FileRecord>> {
    records_of(&ModelDir::open_existing(model_dir)?)
}

fn records_of(model: &ModelDir) -> Result<Vec<FileRecord>> {
    let cache_epoch = model.cache_epoch()?;
    let wrap =
        |record: ReadyRecord| FileRecord { is_current_epoch: record.cache_epoch == *cache_epoch, record };
    Ok(state_dir::read_unlocked(model)?.by_hash.into_values().map(wrap).collect())
}

impl FileRecord {
    /// The object, at the version that was loaded.
    #[must_use]
    pub fn object(&self) -> &Object {
        &self.record.object
    }

    /// The file's division into blocks, and one CRC-64 for each block. Only the CRCs of ready blocks are meaningful.
    #[must_use]
    pub fn blocks(&self) -> (Layout, &[u64]) {
        (self.record.layout, &self.record.crcs)
    }

    /// Returns the number of downloaded bytes that a load can keep when it resumes the file.
    ///
    /// The number is 0 for a complete file. It is also 0 after the cache epoch has ended, because the bytes may be
    /// lost.
    #[must_use]
    pub fn resumable_bytes(&self) -> u64 {
        if self.is_current_epoch && !self.is_complete() { self.record.ready_bytes() } else { 0 }
    }

    /// Whether the file was loaded completely.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.record.completion.is_some()
    }

    /// Checks `file` against this ready file, and returns its condition. An `O_PATH` descriptor is enough.
    #[must_use]
    pub fn condition_of(&self, file: &fs::File) -> Condition {
        let is_described = |stat: &FileStat| stat.is_file && Identity::of(stat) == self.record.identity;
        let Some(stat) = FileStat::of(file).ok().filter(is_described) else { return Condition::Unknown };
        let Some(completion) = self.record.completion else { return Condition::Incomplete };

        // Opening a file can block if a fanotify listener guards the file, but this open cannot. The closure is called
        // only for a file of an earlier cache epoch, and no listener survives a reboot or an unmount.
        let has_hole =
            || fs::File::open(fd_path(file)).and_then(|file| file::has_hole(&file)).unwrap_or(false);
        if stat.size != self.record.object.size || completion.modified != stat.modified.into() {
            Condition::Edited
        } else if self.record.is_wrong {
            Condition::Damaged
        } else if self.is_current_epoch || completion.durable {
            Condition::Complete { verified: completion.verified, durable: completion.durable }
        } else if has_hole() {
            Condition::Damaged
        } else {
            Condition::Unsynced
        }
    }

    /// Records that the file has wrong bytes, so that its condition becomes [`Condition::Damaged`]. Only root and the
    /// user who ran the last load may do that.
    pub fn mark_wrong(&self, model_dir: &Path) -> Result<()> {
        let marked = state_dir::mark_wrong(&ModelDir::open_existing(model_dir)?, &self.record);
        marked.context("record wrong bytes in", model_dir)
    }
}

/// A locked model directory in which no file is being loaded.
#[derive(Debug)]
pub struct Staging(Arc<Directories>);

impl ModelFiles {
    /// The model directory of a load that has ended.
    #[must_use]
    pub fn staging(&self) -> Staging {
        Staging(Arc::clone(&self.directories))
    }
}

impl Staging {
    /// Locks the model directory at `model_dir`, which the caller has opened as `root`. Waits up to `timeout` for the
    /// lock of an agent that has exited.
    pub fn lock(model_dir: &Path, root: fs::File, timeout: Duration) -> Result<Self> {
        // `is_ungated` says that no reader has to be blocked here, so any file system will do.
        let model =
            ModelDir::open(model_dir, Some(root), /* is_ungated */ true, &mut Rollback::default())?;
        // If a group of users shares the directory, make new entries writable for that group.
        Ok(Self(Arc::new(Directories::lock(model.shared_with_team(), timeout)?)))
    }

    /// See [`file_records`].
    pub fn records(&self) -> Result<Vec<FileRecord>> {
        records_of(&self.0.model)
    }

    /// Links `file` back into the model directory, under the name in its `record`.
    pub fn link(&self, record: &FileRecord, file: &fs::File) -> Result<()> {
        let model = &self.0.model;
        let name = &record.record.name;
        // If the link fails, `rollback` removes the folders that were created for it.
        let mut rollback = Rollback::default();
        model.make_directories(name, /* includes_name */ false, &mut rollback)?;

        let parent = model.parent_of(name)?;
        linkat(AT_FDCWD, &fd_path(file), &*parent, name.file_name(), AtFlags::AT_SYMLINK_FOLLOW)
            .context("link", &model.path_of(name))?;
        rollback.disarm();
        Ok(())
    }

    /// Removes these ready files together with their hidden data files. Skips each name that has a visible file.
    pub fn discard<'a>(&self, records: impl IntoIterator<Item = &'a FileRecord>) -> Result<()> {
        for hash in &self.discard_data(records)? {
            self.0.state.remove_record(hash)?;
        }
        Ok(())
    }

    /// Like [`Self::discard`], but removes only the hidden data files and keeps the ready files. Returns the hashes
    /// of the names that were not skipped.
    pub fn discard_data<'a>(
        &self,
        records: impl IntoIterator<Item = &'a FileRecord>,
    ) -> Result<HashSet<String>> {
        let Directories { model, state } = &*self.0;

        let mut hashes = HashSet::new();
        for FileRecord { record, .. } in records {
            if model.find(&record.name)?.is_none() {
                hashes.insert(record.name.hash());
            }
        }

        for (name, _) in state.list_data()? {
            // A hidden file's name contains the hash of its visible name. Keep the backups of earlier versions.
            if hashes.contains(state_dir::hash_of(&name)) && !state_dir::is_earlier(&name) {
                state.remove_data(&name)?;
            }
        }
        Ok(hashes)
    }

    /// Lets other users read the ready files.
    ///
    /// Does nothing while the state directory contains a hidden file, because those users could then read that file
    /// too.
    pub fn share(&self) -> Result<()> {
        self.0.state.share()
    }
}
