//! Keeps the replaced files of a snapshot of ModelScope until an update is complete.
//!
//! ModelScope has one snapshot for all commits of a branch, so no reference can return to the earlier one. While the record of an update
//! exists, the snapshot without the added files, and with the saved ones, is the whole model that the cache had before.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::folder::{Folder, ignore_missing, path_of};
use super::index::{self, Index};
use super::paths::{self, LOADED, failed};
use super::stale_files::LoadedFiles;
use crate::error::Error;
use ossc_config::{Hub, HubCache};
use ossc_modeldir::{Condition, FileRecord, FileRole, STATE_DIR, Staging};

/// The folder with both of the following.
const PREVIOUS: &str = ".ossc-previous";
const RECORD: &str = ".ossc-previous/update.json";
/// As deep as a snapshot, so that the links of version 0.1.0 still lead to their blobs.
const SAVED: &str = ".ossc-previous/files";
/// ModelScope lists at most 3,000 files.
const MAX_RECORD_BYTES: u64 = 16 << 20;
/// The write permissions (inode(7)). A file in the model directory that has none was not handed over.
const WRITABLE: u32 = 0o222;

/// An update that has not been completed.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Update {
    revision: String,
    /// Names that the snapshot did not have.
    added: BTreeSet<String>,
    /// Names of the saved files.
    replaced: BTreeSet<String>,
    /// Names of the files that were shown last.
    new: Vec<String>,
    index: Index,
}

impl Update {
    /// The update of this revision, if there is one.
    pub(crate) fn read(cache: &HubCache) -> Option<Self> {
        let folder = Folder::open(&cache.folder).ok().filter(|_| cache.hub == Hub::ModelScope)?;
        let update: Self =
            serde_json::from_slice(&folder.read_bytes(RECORD.as_ref(), MAX_RECORD_BYTES)?).ok()?;
        // A kill may come between its last byte and its confirmation.
        let snapshot = super::snapshot_dir(cache, &cache.revision);
        let is_done = || is_loaded(cache) && update.new.iter().all(|name| snapshot.join(name).exists());
        let is_valid = update.added.iter().chain(&update.replaced).all(|name| super::is_plain(name));
        (is_valid && update.revision == cache.revision && !is_done()).then_some(update)
    }

    fn write(&self, folder: &Folder) -> io::Result<()> {
        folder.write(RECORD.as_ref(), &serde_json::to_vec(self)?)
    }

    /// Takes the `outdated` files from the snapshot, in this order, before it gets the names `new`.
    pub(crate) fn save(mut self, cache: &HubCache, outdated: &[&str], new: &[&str]) -> Result<(), Error> {
        let snapshot = paths::snapshot(cache, &cache.revision);
        let save = |folder: Folder| {
            self.replaced.extend(
                outdated.iter().map(|&name| name.to_owned()).filter(|name| !self.added.contains(name)),
            );
            let is_added = |name: &String| {
                !self.replaced.contains(name) && file_at(&folder, &snapshot.join(name)).is_none()
            };
            self.added.extend(new.iter().map(|&name| name.to_owned()).filter(is_added));
            self.new = new.iter().map(|&name| name.to_owned()).collect();
            self.write(&folder)?;
            for &name in outdated {
                if self.added.contains(name) || folder.entry(&saved(name)).is_ok() {
                    folder.remove(&snapshot.join(name))?;
                } else {
                    rename(&folder, &snapshot.join(name), &saved(name)).or_else(ignore_missing)?;
                }
                folder.remove_empty_parents(&snapshot, name);
            }
            Ok(())
        };
        Folder::enter(cache).and_then(save).map_err(failed(cache))
    }

    /// Shows the saved files again. The complete files of the new version return to the model directory, for the next load.
    fn roll_back(&self, cache: &HubCache, folder: &Folder, records: &[FileRecord]) -> io::Result<()> {
        let snapshot = paths::snapshot(cache, &cache.revision);
        let mut old: Vec<_> =
            self.replaced.iter().filter(|name| folder.entry(&saved(name)).is_ok()).collect();
        old.sort_by_key(|name| FileRole::of(name));
        let (mut new, loaded) = (Vec::new(), LoadedFiles::with_records(cache, records).present());
        for name in old.iter().copied().chain(&self.added) {
            let Some(entry) = file_at(folder, &snapshot.join(name)) else { continue };
            let is_loaded = |record: &&FileRecord| record.condition_of(&entry) != Condition::Unknown;
            let record = records.iter().filter(|record| record.object().name == *name).find(is_loaded);
            if !loaded.contains(name) && !entry.metadata()?.is_symlink() {
                // The client has continued the update.
                return remove(folder);
            }
            new.push((name, record.map(|record| (record, entry))));
        }
        if old.is_empty() && new.is_empty() {
            return Ok(());
        }
        folder.remove(LOADED.as_ref())?;
        new.sort_by_key(|(name, _)| std::cmp::Reverse(FileRole::of(name)));
        for (name, loaded) in new {
            if let Some((record, entry)) = loaded {
                fs::set_permissions(
                    path_of(&entry),
                    Permissions::from_mode(entry.metadata()?.mode() & 0o777 & !WRITABLE),
                )
                .ok();
                // Otherwise the file is fetched again.
                folder.hard_link(&paths::staged(record.object()), &entry, false).ok();
            }
            // An index makes engines miss the shards that are absent, so it stays until the old one replaces it.
            if FileRole::of(name) != FileRole::Index || self.added.contains(name) {
                folder.remove(&snapshot.join(name))?;
                folder.remove_empty_parents(&snapshot, name);
            }
        }
        old.iter().try_for_each(|name| rename(folder, &saved(name), &snapshot.join(name)))?;
        index::replace(folder, &self.index)?;
        tracing::warn!(
            event = "earlier_version_restored",
            "the update is incomplete; the snapshot shows the earlier version"
        );
        Ok(())
    }
}

/// Records an update of a whole snapshot, before a load changes its ready files. An unfinished update stays the recorded one.
pub(crate) fn begin(cache: &HubCache, is_update: bool) -> Result<(), Error> {
    if has_previous_snapshot(cache) || !is_update && !cache.folder.join(PREVIOUS).exists() {
        return Ok(());
    }
    let is_of_client = !cache.model_dir().join(STATE_DIR).exists();
    // Another load may begin the same update, and would lose its record and its saved files.
    let _lock =
        Staging::lock(&cache.model_dir(), super::open_model_dir(cache)?, ossc_modeldir::LOCK_TIMEOUT)?;
    if has_previous_snapshot(cache) {
        return Ok(());
    }
    // A download records its commit after its last file.
    let is_placed = |record: &FileRecord| {
        let file = super::contents::locate(cache, &cache.revision, record.object());
        file.is_some_and(|file| matches!(record.condition_of(&file), Condition::Complete { .. }))
    };
    let has_all = || {
        ossc_modeldir::file_records(&cache.model_dir())
            .is_ok_and(|all| !all.is_empty() && all.iter().all(is_placed))
    };
    let is_whole = is_loaded(cache) || has_all() || is_of_client;
    let begin = |folder: Folder| {
        remove(&folder)?;
        let update =
            Update { revision: cache.revision.clone(), index: index::read(&folder), ..Update::default() };
        if is_update && is_whole { update.write(&folder) } else { Ok(()) }
    };
    Folder::create(cache).and_then(begin).map_err(failed(cache))
}

/// Whether the last load has shown its version, and no ready file is incomplete.
fn is_loaded(cache: &HubCache) -> bool {
    paths::loaded_commit(cache).is_some()
        && ossc_modeldir::file_records(&cache.model_dir())
            .is_ok_and(|records| records.iter().all(FileRecord::is_complete))
}

/// The entry of this name, unless it is a folder.
fn file_at(folder: &Folder, name: &Path) -> Option<fs::File> {
    folder.entry(name).ok().filter(|entry| entry.metadata().is_ok_and(|about| !about.is_dir()))
}

fn saved(name: &str) -> PathBuf {
    Path::new(SAVED).join(name)
}

fn rename(folder: &Folder, from: &Path, to: &Path) -> io::Result<()> {
    let ((_from, from), (_to, to)) = (folder.parent_of(from)?, folder.parent_of(to)?);
    fs::rename(from, to)
}

/// Ends an update, and removes its saved files.
pub(crate) fn remove(folder: &Folder) -> io::Result<()> {
    folder.remove(RECORD.as_ref())?;
    fs::remove_dir_all(folder.path().join(PREVIOUS)).or_else(ignore_missing)
}

/// Whether a snapshot of ModelScope has an unfinished update that can be rolled back.
pub fn has_previous_snapshot(cache: &HubCache) -> bool {
    Update::read(cache).is_some()
}

/// Rolls that update back. Without the `staging` of a load, fails while another process has the model directory.
pub fn roll_back_snapshot(cache: &HubCache, staging: Option<Staging>) -> Result<(), Error> {
    if !has_previous_snapshot(cache) {
        return Ok(());
    }
    let staging = match staging {
        Some(staging) => staging,
        None => Staging::lock(&cache.model_dir(), super::open_model_dir(cache)?, Duration::ZERO)?,
    };
    let (Some(update), records) = (Update::read(cache), staging.records()?) else { return Ok(()) };
    Folder::enter(cache).and_then(|folder| update.roll_back(cache, &folder, &records)).map_err(failed(cache))
}
