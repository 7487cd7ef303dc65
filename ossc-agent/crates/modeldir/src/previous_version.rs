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

use super::control_socket::{ConnectOutcome, ControlSocket};
use super::error::Error;
use super::file_role::FileRole;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::placeholder;
use super::ready_file::{Identity, ReadyRecord};
use super::rename::Directories;
use super::rollback::Rollback;
use super::state_dir::{self, Records};
use ossc_sys::{file, procfs};

/// The file among the ready files that lists the previous version during an update. It goes with the earlier ready files.
pub(super) const PREVIOUS: &str = "files.old";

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

/// The visible files, unless a load is unfinished.
fn whole_version(directories: &Directories, records: &Records) -> Option<Vec<PreviousFile>> {
    let file = |record: &ReadyRecord| {
        let is_shown =
            record.completion.is_some() && directories.state.find_data(&record.name).ok()?.is_none();
        let identity = directories.model.identity_of(&record.name).filter(|_| is_shown)?;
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
    pub(super) is_ungated: bool,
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
        None if !changes && !start.is_ungated => Ok(false),
        None if start.is_takeover || !living(model).is_empty() => {
            hide_superseded(directories, records, start.changes).map(|()| false)
        }
        None => restore(directories),
    }
}

/// The previous version, if all of its files exist, visible or hidden.
pub(super) fn available(directories: &Directories) -> Option<HashMap<ObjectPath, Identity>> {
    let previous = read(&directories.model);
    let found = |file: &PreviousFile| {
        let name = ObjectPath::new(&file.name, directories.model.path_len()).ok()?;
        let exists = directories.model.identity_of(&name) == Some(file.identity)
            || directories.find_backup(&name, file.identity).is_some();
        exists.then_some((name, file.identity))
    };
    // Other file systems cannot exchange names, and no agent fills them.
    let is_possible = directories.model.is_local() && !previous.is_empty();
    is_possible.then(|| previous.iter().map(found).collect())?
}

/// The visible files that are not of the `old` version.
fn new_files<'a>(
    directories: &Directories,
    records: &'a Records,
    old: &HashMap<ObjectPath, Identity>,
) -> Vec<&'a ReadyRecord> {
    let is_new = |record: &&ReadyRecord| {
        old.get(&record.name) != Some(&record.identity)
            && directories.model.identity_of(&record.name) == Some(record.identity)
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
    let Some(old) = available(directories) else { return Ok(()) };
    let mut new = new_files(directories, records, &old);
    new.retain(|record| record.completion.is_some() && changes(record));
    [FileRole::Configuration, FileRole::Data, FileRole::Index]
        .into_iter()
        .try_for_each(|role| hide(directories, &new, role))
}

/// Shows the hidden files of the previous version in place of the new one, in the order of `publish_all`. Returns whether there were any.
pub(super) fn restore(directories: &Directories) -> Result<bool, Error> {
    let Directories { model, state } = directories;
    let Some(mut old) = available(directories) else { return Ok(false) };
    let records = &state.read_records(model.path_len())?;
    let new = new_files(directories, records, &old);
    old.retain(|name, identity| directories.model.identity_of(name) != Some(*identity));
    // A file that a user has put there is not this program's to replace.
    let replaced: HashSet<_> = new.iter().map(|record| &record.name).collect();
    let is_taken = |name: &ObjectPath| !replaced.contains(name) && model.identity_of(name).is_some();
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
    let directories = Directories::lock(model.shared_with_team(), Duration::ZERO)?;
    let Directories { model, state } = &directories;
    let previous = read(model);
    let records = state.read_records(model.path_len())?;
    if has_held_files(model, &records) || whole_version(&directories, &records).is_some() {
        return Ok(false);
    }
    restore(&directories)?;
    let is_shown = previous.iter().all(|file| {
        ObjectPath::new(&file.name, model.path_len())
            .is_ok_and(|it| directories.model.identity_of(&it) == Some(file.identity))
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
        let visible = model.identity_of(&record.name);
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

/// The file among the ready files, with one line for each process. It goes with the earlier ready files.
pub(super) const READERS: &str = "readers.old";

/// Tells a living process from all others that have had its id.
fn line_of(pid: u32) -> Option<String> {
    let started = procfs::start_time(pid).ok().filter(|_| procfs::is_alive(pid))?;
    Some(format!("{pid} {started} {}", file::boot_id().ok()?))
}

/// The living programs that have read a part of the update. They would read on in the old version after a rollback.
fn living(model: &ModelDir) -> Vec<u32> {
    let text =
        String::from_utf8(state_dir::read_note(model, READERS).unwrap_or_default()).unwrap_or_default();
    let pid = |line: &str| {
        line.split(' ').next()?.parse().ok().filter(|pid| line_of(*pid).as_deref() == Some(line))
    };
    text.lines().filter_map(pid).collect()
}

/// A living program that has read a part of an unfinished update.
#[must_use]
pub fn reader_of_update(model_dir: &Path) -> Option<u32> {
    living(&ModelDir::open_existing(model_dir).ok()?).pop()
}

/// Adds these processes to the programs that have read the update.
pub(super) fn add_readers(directories: &Directories, pids: &[u32]) -> Result<(), Error> {
    let mut pids = [pids, &living(&directories.model)].concat();
    pids.sort_unstable();
    pids.dedup();
    let lines: Vec<_> = pids.into_iter().filter_map(line_of).collect();
    directories.state.write_note(READERS, lines.join("\n").as_bytes())
}

/// Whether a keeper holds the readers of visible, incomplete files. A download would wait among them, with the lock that the keeper needs
/// to release them.
pub(super) fn has_held_files(model: &ModelDir, records: &Records) -> bool {
    let is_visible = |record: &ReadyRecord| model.identity_of(&record.name) == Some(record.identity);
    records.by_hash.values().filter(|record| record.completion.is_none()).any(is_visible)
        && matches!(ControlSocket::KEEPER.connect_to_query(model.path()), Ok(ConnectOutcome::Connected(_)))
}
