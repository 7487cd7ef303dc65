//! Rolls an unfinished update back to the version that the directory had before.
//!
//! An agent makes the files of a new version visible before their bytes arrive. Its *gate*, a fanotify listener, blocks
//! their readers meanwhile. While the agent restarts, its *keeper* process blocks them. The replaced files are
//! *hidden*: they move into the state directory `.ossc`. There, a *ready file* for each data file records which blocks
//! are downloaded.
//!
//! Every load begins with a *start*, in which `ModelFiles::open` prepares the model directory. Before a start changes a
//! complete model, it stores a list of the model's files. A rollback hides the new files, and makes the listed files
//! visible again.
//!
//! A *download* is a load without a gate, which shows only complete files. An interrupted download leaves the same
//! state as a rollback. In both cases, the next load can continue the update.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::control_socket::{ConnectOutcome, ControlSocket};
use super::error::Result;
use super::model_dir::ModelDir;
use super::model_files::ModelFiles;
use super::object_path::ObjectPath;
use super::placeholder;
use super::ready_file::{Identity, ReadyRecord};
use super::rename::Directories;
use super::rollback::Rollback;
use super::state_dir::{self, Flush, Records};
use ossc_formats::FileRole;
use ossc_sys::{file, procfs};

/// The name of the file that lists the previous version during an update.
///
/// The list is stored among the ready files. Its suffix `.old` makes it disappear together with the ready files of the
/// earlier version.
const PREVIOUS: &str = "files.old";

/// The inodes of a version's files, by their visible names.
type Inodes = HashMap<ObjectPath, Identity>;

/// One entry in the stored list of the previous version's files.
#[derive(Debug, Serialize, Deserialize)]
struct PreviousFile {
    name: String,
    key: String,
    identity: Identity,
}

/// What [`roll_back_update`] does with the bytes of the new version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewFiles {
    /// The new files stay hidden for the next load.
    Keep,
    /// The new files are removed, and the ready files describe the previous version again.
    Discard,
}

/// The visible files, if they form a whole version.
///
/// Returns `None` if a load is unfinished. An update that was not synced before a power loss counts as unfinished.
fn whole_version(Directories { model, state }: &Directories, records: &Records) -> Option<Vec<PreviousFile>> {
    let cache_epoch = model.cache_epoch().ok()?;
    // The list of a previous version exists only while an update is unconfirmed.
    let is_update = !read(model).is_empty();
    if is_update && !records.damaged.is_empty() {
        return None;
    }

    let to_previous_file = |record: &ReadyRecord| {
        // If this closure returns `None` for any file, `collect` below returns `None` for the whole version.
        let is_synced = record.completion?.durable;
        // The cache epoch changes with each reboot or mount, when unsynced bytes may be lost.
        let may_have_lost_bytes = is_update && !is_synced && record.cache_epoch != *cache_epoch;
        // A file that still waits under its hidden name is not part of a visible version.
        let is_shown = !may_have_lost_bytes && state.find_data(&record.name).ok()?.is_none();
        let identity = model.identity_of(&record.name)?;
        if !is_shown {
            return None;
        }
        Some(PreviousFile { name: record.name.as_str().to_owned(), key: record.object.key.clone(), identity })
    };
    // An unlisted file was merely left in the directory, and is no part of the version.
    records.by_hash.values().filter(|record| !record.is_unlisted).map(to_previous_file).collect()
}

/// The recorded files of the previous version. Empty if the list is missing or damaged.
fn read(model: &ModelDir) -> Vec<PreviousFile> {
    state_dir::read_note(model, PREVIOUS)
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

/// The inodes of the previous version by their names. Empty unless an update is unfinished.
pub(super) fn identities(model: &ModelDir) -> Inodes {
    let to_entry = |file: PreviousFile| Some((model.parse_name(&file.name)?, file.identity));
    read(model).into_iter().filter_map(to_entry).collect()
}

/// Opens a file of the loaded version, which an unfinished update may have hidden. Needs no lock.
///
/// Returns `None` if the file is gone, or if this user may not read it. Also returns `None` if the file is
/// incomplete, because a gate might block the attempt to open it.
#[must_use]
pub fn open_loaded(model_dir: &Path, name: &str) -> Option<File> {
    let model = ModelDir::open_existing(model_dir).ok()?;
    let name = model.parse_name(name)?;
    let visible = model.identity_of(&name);

    // The update has replaced or removed this file, so open the hidden previous version.
    if identities(&model).get(&name).is_some_and(|previous| visible != Some(*previous)) {
        return state_dir::open_earlier_unlocked(&model, &name).ok();
    }

    let current = state_dir::read_current(&model, &name);
    if current.is_some_and(|record| record.completion.is_none() && visible == Some(record.identity)) {
        return None;
    }
    model.open_read_only(&name).ok()
}

/// Records the files of a complete model before a start changes that model.
///
/// Returns true if an unfinished update was rolled back instead, in which case the caller must read the ready files
/// again.
///
/// If an earlier update is still unfinished, the previous version is already recorded. This function then makes sure
/// that the start does not lose that version.
///
/// `changes` says whether the start replaces or removes the file of a record. `is_ungated` is true for a download.
/// `is_takeover` says whether the start takes over blocked readers from a keeper.
pub(super) fn prepare(
    directories: &Arc<Directories>,
    records: &Records,
    changes: impl Fn(&ReadyRecord) -> bool,
    is_ungated: bool,
    is_takeover: bool,
    rollback: &mut Rollback,
) -> Result<bool> {
    let Directories { model, state } = &**directories;
    let has_changes = records.by_hash.values().any(&changes);

    match whole_version(directories, records) {
        Some(files) if has_changes => {
            let bytes = serde_json::to_vec(&files).unwrap_or_default();
            let locked = Arc::clone(directories);
            // If the start fails, its undo steps remove the list again.
            rollback.push(move || locked.state.remove_ready(PREVIOUS).map_err(std::io::Error::other));
            // Sync the list, so that it is on the disk before any ready file of the update. If the write fails,
            // continue without the list. The likely cause is a full disk, which the start later either reports or
            // resolves by removing the old version.
            let written = state.write_note(PREVIOUS, &bytes, Flush::Now);
            if written.is_err() {
                state.remove_ready(PREVIOUS)?;
            }
        }
        // The version is whole and stays as it is, so there will be nothing to roll back.
        Some(_) => state.remove_ready(PREVIOUS)?,
        // The remaining arms handle an unfinished load. If an agent loads the same version again, it simply resumes.
        None if !has_changes && !is_ungated => {}
        // No program is reading the unfinished update, so it is safe to return to the previous version first.
        None if !is_takeover && living_readers(model).is_empty() => return restore(directories),
        // Programs may be reading the unfinished update, so it cannot be rolled back. Now a third version is about to
        // replace some of the update's complete files. A replaced file is normally kept as the earlier version, which
        // would overwrite the hidden file of the previous version. So hide these files now.
        None => {
            let mut new =
                restorable_version(directories).map_or(Inodes::new(), |old| new_files(model, records, &old));
            let is_replaced = |record: &ReadyRecord| record.completion.is_some() && changes(record);
            new.retain(|name, _| records.by_hash.get(&name.hash()).is_some_and(is_replaced));
            hide(directories, &new, &[FileRole::Configuration, FileRole::Data, FileRole::Index])?;
        }
    }
    Ok(false)
}

/// The previous version, if all of its files exist, visible or hidden.
fn restorable_version(directories: &Directories) -> Option<Inodes> {
    let model = &directories.model;
    let previous = identities(model);
    let exists = |(name, identity): (_, &Identity)| {
        model.identity_of(name) == Some(*identity) || directories.find_backup(name, *identity).is_some()
    };
    // A rollback needs a file system that can exchange two names, as the supported local file systems can. An agent
    // never loads into any other file system.
    let is_available = model.is_local() && !previous.is_empty() && previous.iter().all(exists);
    if is_available { Some(previous) } else { None }
}

/// The visible files that loads created and that do not belong to the `old` version.
fn new_files(model: &ModelDir, records: &Records, old: &Inodes) -> Inodes {
    let written = records.by_hash.values().filter(|record| !record.is_adopted);
    let described = written.map(|record| (record.name.clone(), record.identity));
    let damaged = records.damaged_hashes();
    let claim_for_update = |name| {
        let Ok(Some(entry)) = model.find(&name) else { return None };
        // This file has no valid ready file. An unprivileged load cannot mark its files as ours, so there may be no
        // proof that a load created it. But a power loss damages only a ready file that was just written, and only the
        // update wrote ready files. So a damaged ready file points to the update. In addition, the data file must be
        // marked as ours, or have the read-only mode of a loaded file.
        let is_read_only = entry.stat.is_file && entry.stat.mode & 0o222 == 0;
        let belongs_to_update = damaged.contains(&name.hash()) && (entry.is_ours || is_read_only);
        if !belongs_to_update {
            return None;
        }

        model.own_files().insert(&name, entry.identity());
        Some((name, entry.identity()))
    };

    let all = described.chain(records.undescribed(model).into_iter().filter_map(claim_for_update));
    all.filter(|(name, identity)| {
        old.get(name) != Some(identity) && model.identity_of(name) == Some(*identity)
    })
    .collect()
}

/// Hides the files in `new` that have these roles, in the order of `roles`.
fn hide(directories: &Directories, new: &Inodes, roles: &[FileRole]) -> Result<()> {
    for role in roles {
        for (name, identity) in new.iter().filter(|(name, _)| name.role() == *role) {
            directories.hide(name, identity.ino)?;
        }
    }
    Ok(())
}

/// Makes the hidden files of the previous version visible in place of the new version.
///
/// The files are switched in the same order as in `ModelFiles::publish_all`. An index, which lists the shards of the
/// weights, appears before those shards. So a program that looks in between notices that shards are missing.
///
/// Returns whether any file was restored.
fn restore(directories: &Directories) -> Result<bool> {
    let Directories { model, state } = directories;
    let Some(mut old) = restorable_version(directories) else { return Ok(false) };

    let records = &state.read_records(model)?;
    let new = new_files(model, records, &old);
    // Only the files that are not visible have to be restored.
    old.retain(|name, identity| model.identity_of(name) != Some(*identity));
    // Never replace a file that a user put there.
    let is_taken = |name: &ObjectPath| !new.contains_key(name) && model.identity_of(name).is_some();
    if old.is_empty() || old.keys().any(is_taken) {
        return Ok(false);
    }

    let show = |role| -> Result<()> {
        for (name, identity) in old.iter().filter(|(name, _)| name.role() == role) {
            let hash = name.hash();
            // If the update removed this name, its ready file must become the current one again.
            if let Some(record) = records.earlier.get(&hash)
                && !records.by_hash.contains_key(&hash)
            {
                state.write_record(record, Flush::Later)?;
            }

            // `restorable_version` has found each backup, so the empty default name is not expected here.
            let backup = directories.find_backup(name, *identity).unwrap_or_default();
            directories.show_backup(name, &backup, /* may_replace */ true)?;
        }
        Ok(())
    };

    hide(directories, &new, &[FileRole::Configuration, FileRole::Data])?;
    show(FileRole::Index)?;
    hide(directories, &new, &[FileRole::Index])?;
    show(FileRole::Data)?;
    show(FileRole::Configuration)?;

    placeholder::remove_all(model);
    tracing::warn!(
        event = "earlier_version_restored",
        "the update is incomplete; the model directory shows the earlier version"
    );
    Ok(true)
}

/// Rolls back the update that an earlier load left unfinished.
///
/// Nothing is done unless some file of the previous version came from an object whose key begins with `prefix`.
///
/// Returns whether the previous version is visible afterwards. Does nothing while a keeper is blocking readers, and
/// fails while a load holds the lock.
pub fn roll_back_update(model_dir: &Path, prefix: &str, new_files: NewFiles) -> Result<bool> {
    let Ok(model) = ModelDir::open_existing(model_dir) else { return Ok(false) };
    if !read(&model).iter().any(|file| file.key.starts_with(prefix)) {
        return Ok(false);
    }

    let directories = Directories::lock(model.shared_with_team(), Duration::ZERO)?;
    let Directories { model, state } = &directories;
    let records = state.read_records(model)?;
    if has_held_files(model, &records) || whole_version(&directories, &records).is_some() {
        return Ok(false);
    }

    restore(&directories)?;
    let is_shown =
        identities(model).into_iter().all(|(name, identity)| model.identity_of(&name) == Some(identity));
    if is_shown && new_files == NewFiles::Discard {
        discard_hidden(&directories)?;
    }
    Ok(is_shown)
}

/// Removes the hidden files of a load and its damaged ready files. For each visible file of the previous version, the
/// earlier ready file becomes the current ready file again.
fn discard_hidden(Directories { model, state }: &Directories) -> Result<()> {
    let records @ Records { by_hash, earlier, .. } = &state.read_records(model)?;
    for hash in &records.damaged_hashes() {
        state.remove_record(hash)?;
    }

    for (hash, record) in by_hash.iter().filter(|(_, record)| !record.is_unlisted) {
        let visible = model.identity_of(&record.name);
        match (visible, earlier.get(hash)) {
            // No file is visible under this name, so the previous version did not have one.
            (None, _) => state.remove_record(hash)?,
            // The update replaced this file, and the earlier file is visible again.
            (Some(visible), Some(earlier)) if visible != record.identity => {
                state.write_record(earlier, Flush::Later)?;
                state.remove_temporaries(hash)?;
            }
            // The update kept this file, and may have recorded another key and URL for it. Restore the earlier key
            // and URL.
            (_, Some(earlier)) if earlier.identity == record.identity => {
                let mut record = ReadyRecord { loaded_from: earlier.loaded_from.clone(), ..record.clone() };
                record.object.key.clone_from(&earlier.object.key);
                state.write_record(&record, Flush::Later)?;
            }
            _ => continue,
        }
        state.remove_data(&state.data_name(&record.name))?;
    }
    Ok(())
}

/// The name of the file that has one line for each process that read the update. It is stored and removed like
/// `PREVIOUS`.
const READERS: &str = "readers.old";

/// The line for a running process in [`READERS`]. The start time and boot id distinguish the process from all others
/// that had its pid.
fn process_line(pid: u32) -> Option<String> {
    let started = procfs::start_time(pid).ok()?;
    if !procfs::is_alive(pid) {
        return None;
    }
    Some(format!("{pid} {started} {}", file::boot_id().ok()?))
}

/// The pids of the running programs that have read a part of the update. After a rollback, such a program would read
/// the rest from the old version, and so mix two versions.
fn living_readers(model: &ModelDir) -> Vec<u32> {
    let note = state_dir::read_note(model, READERS).unwrap_or_default();
    let text = String::from_utf8(note).unwrap_or_default();

    let living_pid = |line: &str| {
        let pid: u32 = line.split(' ').next()?.parse().ok()?;
        let is_same_process = process_line(pid).as_deref() == Some(line);
        is_same_process.then_some(pid)
    };
    text.lines().filter_map(living_pid).collect()
}

/// The pid of a running program that has read a part of an unfinished update.
#[must_use]
pub fn reader_of_update(model_dir: &Path) -> Option<u32> {
    living_readers(&ModelDir::open_existing(model_dir).ok()?).pop()
}

impl ModelFiles {
    /// Whether a rollback would have a version to return to.
    ///
    /// This does not cover the cache of a model hub's client, where the crate `hub-cache` tracks the previous
    /// version.
    #[must_use]
    pub fn has_previous_version(&self) -> bool {
        restorable_version(&self.directories).is_some()
    }

    /// Rolls this load back if it is an unfinished update. This must be the last step of the load: the ready files must
    /// already be written, and no gate may be blocking readers.
    pub fn roll_back_update(&self) -> Result<()> {
        let was_restored = restore(&self.directories)?;
        if was_restored && self.gating == crate::Gating::Gated {
            // An agent's link below `/run/ossc` tells waiting containers that a whole model is visible again.
            self.create_link();
        }
        Ok(())
    }

    /// Turns a complete update back into an unfinished update. Its new files are hidden, and none of their blocks is
    /// ready.
    pub fn revoke_update(&self) -> Result<()> {
        let old = identities(&self.directories.model);
        for file in &self.files {
            let is_new = old.get(&file.name).is_none_or(|identity| identity.ino != file.inode().ino);
            // A file with another hard link may be shared with another version, which must keep its bytes.
            if is_new && !file.is_adopted() && !file.has_other_name() {
                file.invalidate();
            }
        }
        self.hide_incomplete()
    }

    /// Confirms an update whose files are all complete, so that it can no longer be rolled back.
    ///
    /// This also clears the list of the programs that read the update. If a power loss could still damage a file, the
    /// confirmation is delayed: a rollback stays possible until [`Self::persist`] has synced the files.
    pub fn confirm_update(&self) -> Result<()> {
        if !self.awaits_sync() {
            self.directories.state.remove_ready(PREVIOUS)?;
        }
        self.directories.state.remove_ready(READERS)
    }

    /// Adds these processes to the programs that have read the update. Does nothing if this load is not an update.
    pub fn add_update_readers(&self, pids: &[u32]) -> Result<()> {
        if !self.has_previous_version() {
            return Ok(());
        }

        let pids = living_readers(&self.directories.model).into_iter().chain(pids.iter().copied());
        let lines = Vec::from_iter(pids.filter_map(process_line).collect::<HashSet<_>>());
        self.directories.state.write_note(READERS, lines.join("\n").as_bytes(), Flush::Later)
    }
}

/// Whether a keeper is blocking the readers of visible, incomplete files.
///
/// A download must not run then, because of a deadlock. The download holds the directory's lock, and would be blocked
/// when it opens such a file. The keeper needs the same lock before it releases anybody.
pub(super) fn has_held_files(model: &ModelDir, records: &Records) -> bool {
    let is_visible = |record: &ReadyRecord| model.identity_of(&record.name) == Some(record.identity);
    let shows_incomplete_file =
        records.by_hash.values().filter(|record| record.completion.is_none()).any(is_visible);
    shows_incomplete_file
        && matches!(ControlSocket::KEEPER.connect_to_query(model.path()), Ok(ConnectOutcome::Connected(_)))
}
