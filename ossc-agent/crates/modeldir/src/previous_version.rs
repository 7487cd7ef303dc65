//! Rolls an unfinished update back to the version that the directory had before.
//!
//! An agent shows a new version before it has its bytes, and keeps the replaced files hidden. A start that changes a whole model first
//! records its files. A rollback hides the new files and shows these again, which is the state of an interrupted download. So the next
//! load continues the update.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::Error;
use super::file_role::FileRole;
use super::model_dir::{Entry, ModelDir};
use super::object_path::ObjectPath;
use super::open::has_held_files;
use super::ready_file::{Identity, ReadyRecord};
use super::rename::Directories;
use super::rollback::Rollback;
use super::state_dir::{self, Records, StateDir};
use super::{ModelFiles, model_link, placeholder, update_readers};

/// The file among the ready files that lists the previous version during an update. It goes with the earlier ready files.
const PREVIOUS: &str = "files.old";

/// A file of the previous version, as it is stored.
#[derive(Debug, Serialize, Deserialize)]
struct PreviousFile {
    name: String,
    key: String,
    identity: Identity,
}

/// What [`roll_back_update`] does with the bytes of the new version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewFiles {
    /// They stay hidden for the next load.
    Keep,
    /// They go, and the ready files describe the previous version.
    Discard,
}

fn identity_of(found: Result<Option<Entry>, Error>) -> Option<Identity> {
    found.ok().flatten().filter(|entry| entry.stat.is_file).map(|entry| Identity::of(&entry.stat))
}

/// The visible files, unless a load is unfinished.
fn whole_version(directories: &Directories, records: &Records) -> Option<Vec<PreviousFile>> {
    let file = |record: &ReadyRecord| {
        let is_shown =
            record.completion.is_some() && directories.state.find_data(&record.name).ok()?.is_none();
        let identity = identity_of(directories.model.find(&record.name)).filter(|_| is_shown)?;
        Some(PreviousFile { name: record.name.as_str().to_owned(), key: record.object.key.clone(), identity })
    };
    records.by_hash.values().filter(|record| !record.is_unlisted).map(file).collect()
}

fn read(model: &ModelDir) -> Vec<PreviousFile> {
    state_dir::read_note(model, PREVIOUS)
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

/// The inodes of the previous version by their names. Empty unless an update is unfinished.
pub(super) fn identities(model: &ModelDir) -> HashMap<String, Identity> {
    read(model).into_iter().map(|file| (file.name, file.identity)).collect()
}

/// What a start does to the files that it finds.
pub(super) struct Start<'a> {
    /// Whether it replaces or removes the file of a record.
    pub(super) changes: &'a dyn Fn(&ReadyRecord) -> bool,
    pub(super) is_download: bool,
    /// A keeper holds readers.
    pub(super) is_takeover: bool,
}

/// Records a whole model before a start changes it. If an update is unfinished instead, keeps the start from losing the previous
/// version. Returns whether ready files have changed.
pub(super) fn prepare(
    directories: &Arc<Directories>,
    records: &Records,
    start: &Start<'_>,
    rollback: &mut Rollback,
) -> Result<bool, Error> {
    let Directories { model, state } = &**directories;
    let changes = records.by_hash.values().any(start.changes);
    match whole_version(directories, records) {
        Some(files) if changes => {
            let bytes = serde_json::to_vec(&files).unwrap_or_default();
            let locked = Arc::clone(directories);
            rollback.push(move || locked.state.remove_ready(PREVIOUS).map_err(std::io::Error::other));
            // A full disk is reported later, or gets room from the old version.
            state.write_note(PREVIOUS, &bytes).or_else(|_| state.remove_ready(PREVIOUS)).map(|()| false)
        }
        Some(_) => state.remove_ready(PREVIOUS).map(|()| false),
        // An agent continues its update where it is.
        None if !changes && !start.is_download => Ok(false),
        None if start.is_takeover || !update_readers::living(model).is_empty() => {
            hide_superseded(directories, records, start.changes).map(|()| false)
        }
        None => switch_back(directories, records, &read(model)),
    }
}

/// The previous version, if all of its files exist, visible or hidden.
fn available(directories: &Directories, previous: &[PreviousFile]) -> Option<HashMap<ObjectPath, Identity>> {
    let found = |file: &PreviousFile| {
        let name = ObjectPath::new(&file.name, directories.model.path_len()).ok()?;
        let exists = is_visible(directories, &name, file.identity)
            || directories.find_backup(&name, file.identity).is_some();
        exists.then_some((name, file.identity))
    };
    // Other file systems cannot exchange names, and no agent fills them.
    let is_possible = directories.model.is_local() && !previous.is_empty();
    is_possible.then(|| previous.iter().map(found).collect())?
}

fn is_visible(directories: &Directories, name: &ObjectPath, identity: Identity) -> bool {
    identity_of(directories.model.find(name)) == Some(identity)
}

/// The visible files that are not of the `old` version.
fn new_files<'a>(
    directories: &Directories,
    records: &'a Records,
    old: &HashMap<ObjectPath, Identity>,
) -> Vec<&'a ReadyRecord> {
    let is_new = |record: &&ReadyRecord| {
        old.get(&record.name) != Some(&record.identity)
            && is_visible(directories, &record.name, record.identity)
    };
    records.by_hash.values().filter(is_new).collect()
}

fn hide(directories: &Directories, new: &[&ReadyRecord], role: FileRole) -> Result<(), Error> {
    let mut files = new.iter().filter(|record| FileRole::of(record.name.as_str()) == role);
    files.try_for_each(|record| directories.hide(&record.name, record.identity.ino))
}

/// Hides the complete files of an unfinished update that a third version `changes`. They would take the place of the previous version.
fn hide_superseded(
    directories: &Directories,
    records: &Records,
    changes: &dyn Fn(&ReadyRecord) -> bool,
) -> Result<(), Error> {
    let Some(old) = available(directories, &read(&directories.model)) else { return Ok(()) };
    let mut new = new_files(directories, records, &old);
    new.retain(|record| record.completion.is_some() && changes(record));
    [FileRole::Configuration, FileRole::Data, FileRole::Index]
        .into_iter()
        .try_for_each(|role| hide(directories, &new, role))
}

/// Shows the hidden ones of these files in place of the new version, in the order of `publish`. Returns whether there were any.
fn switch_back(
    directories: &Directories,
    records: &Records,
    previous: &[PreviousFile],
) -> Result<bool, Error> {
    let Directories { model, state } = directories;
    let Some(mut old) = available(directories, previous) else { return Ok(false) };
    let new = new_files(directories, records, &old);
    old.retain(|name, identity| !is_visible(directories, name, *identity));
    // A file that a user has put there is not this program's to replace.
    let replaced: HashSet<_> = new.iter().map(|record| &record.name).collect();
    let is_taken = |name: &ObjectPath| !replaced.contains(name) && identity_of(model.find(name)).is_some();
    if old.is_empty() || old.keys().any(is_taken) {
        return Ok(false);
    }
    let show = |role| {
        old.iter().filter(|(name, _)| FileRole::of(name.as_str()) == role).try_for_each(|(name, identity)| {
            let hash = name.hash();
            if let Some(record) = records.earlier.get(&hash).filter(|_| !records.by_hash.contains_key(&hash))
            {
                state.write_record(record, false)?;
            }
            directories.show_backup(name, *identity)
        })
    };
    hide(directories, &new, FileRole::Configuration)?;
    hide(directories, &new, FileRole::Data)?;
    show(FileRole::Index)?;
    hide(directories, &new, FileRole::Index)?;
    show(FileRole::Data)?;
    show(FileRole::Configuration)?;
    placeholder::remove_all(model);
    tracing::warn!(
        event = "earlier_version_restored",
        "the update is incomplete; the model directory shows the earlier version"
    );
    Ok(true)
}

/// Rolls back the update that an earlier load has left unfinished, if the previous version has keys below `prefix`. Returns whether
/// that version is visible. Does nothing while a keeper holds readers, and fails while a load has the directory.
pub fn roll_back_update(model_dir: &Path, prefix: &str, new_files: NewFiles) -> Result<bool, Error> {
    let Ok(model) = ModelDir::open_existing(model_dir) else { return Ok(false) };
    if !read(&model).iter().any(|file| file.key.starts_with(prefix)) {
        return Ok(false);
    }
    let model = model.shared_with_team();
    let state = StateDir::open(&model, Duration::ZERO, &mut Rollback::default())?;
    let (previous, directories) = (read(&model), Directories { model, state });
    let Directories { model, state } = &directories;
    let records = state.read_records(model.path_len())?;
    if has_held_files(model, &records) || whole_version(&directories, &records).is_some() {
        return Ok(false);
    }
    switch_back(&directories, &records, &previous)?;
    let is_shown = previous.iter().all(|file| {
        ObjectPath::new(&file.name, model.path_len())
            .is_ok_and(|it| is_visible(&directories, &it, file.identity))
    });
    if is_shown && new_files == NewFiles::Discard {
        discard_hidden(&directories)?;
    }
    Ok(is_shown)
}

/// Removes the hidden files of a load, and gives the visible ones their ready files back.
fn discard_hidden(Directories { model, state }: &Directories) -> Result<(), Error> {
    let Records { by_hash, earlier, .. } = state.read_records(model.path_len())?;
    for (hash, record) in by_hash.iter().filter(|(_, record)| !record.is_unlisted) {
        let visible = identity_of(model.find(&record.name));
        match (visible, earlier.get(hash)) {
            (None, _) => state.remove_record(hash)?,
            (Some(visible), Some(earlier)) if visible != record.identity => {
                state.write_record(earlier, false)?;
                state.remove_temporaries(hash)?;
            }
            _ => continue,
        }
        state.remove_data(&state.data_name(&record.name))?;
    }
    Ok(())
}

impl ModelFiles {
    /// Rolls this load back if it is an unfinished update. Its last step: the ready files are written, and no gate holds readers.
    pub fn roll_back_update(&self) -> Result<(), Error> {
        let Directories { model, state } = &*self.directories;
        let previous = read(model);
        if !previous.is_empty()
            && switch_back(&self.directories, &state.read_records(model.path_len())?, &previous)?
        {
            model_link::create_for(model.root());
        }
        Ok(())
    }

    /// Whether a rollback would have a version to return to.
    #[must_use]
    pub fn has_previous_version(&self) -> bool {
        available(&self.directories, &read(&self.directories.model)).is_some()
    }

    /// Rules a rollback out, because each file has been complete. While a power loss could still damage one, [`Self::persist`] does that.
    pub fn confirm_update(&self) -> Result<(), Error> {
        self.pending().undo_steps.clear();
        if self.files.iter().any(|file| file.is_unsynced()) {
            return Ok(());
        }
        self.directories.state.remove_ready(PREVIOUS)
    }
}
