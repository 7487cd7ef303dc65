//! Reuses the unchanged files of a model in the directory of its next version.
//!
//! A new version often changes only a few files. The others need not be downloaded again: hard links to them take
//! neither time nor space. The [ready files](crate::ready_file) show which files are complete and unchanged.
//!
//! Sharing is safe, because ossc never changes a complete file. To repair a damaged file, ossc creates a new one. When
//! ossc frees space, it skips every file that has a second hard link.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::Result;
use super::model_dir::ModelDir;
use super::recover::is_same_version;
use super::rollback::Rollback;
use super::state_dir::{self, Flush, StateDir};
use ossc_base::{Object, total_size};

/// Fills an empty model directory with hard links to matching files in the directories `others`.
///
/// A file matches if it is a complete download of one of `objects`. Its ready file is copied, so the load checks the
/// linked file like any file of an earlier load. Returns the number of bytes that are still to be fetched.
pub fn link_equal_files(model_dir: &Path, objects: &[Object], others: &[PathBuf]) -> Result<u64> {
    let mut missing: HashMap<&str, &Object> =
        objects.iter().map(|object| (object.name.as_str(), object)).collect();
    let model = ModelDir::open_existing(model_dir)?;
    let state = open_state_dir(&model)?;

    for other in others.iter().filter_map(|path| ModelDir::open_existing(path).ok()) {
        // If the ready files of a directory cannot be read, none of its files is reused.
        for record in state_dir::read_unlocked(&other).unwrap_or_default().all() {
            let name = &record.name;
            let is_equal = missing.get(name.as_str()).is_some_and(|object| is_same_version(record, object));
            let is_complete = record.completion.is_some();
            if !is_equal || !is_complete {
                continue;
            }
            // The user may have replaced or edited the file since its download.
            let Ok(Some(entry)) = other.find(name) else { continue };
            let is_unchanged = entry.identity() == record.identity
                && entry.stat.size == record.object.size
                && record
                    .completion
                    .is_some_and(|completion| completion.modified == entry.stat.modified.into());
            if !is_unchanged {
                continue;
            }

            let mut folders = Rollback::default();
            model.make_directories(name, /* includes_name */ false, &mut folders)?;
            // Skip the file if linking fails, because some file systems have no hard links.
            let linked = fs::hard_link(other.path_of(name), model.path_of(name));
            if linked.is_ok() {
                folders.disarm();
                state.write_record_as(&name.hash(), record, Flush::Later)?;
                missing.remove(name.as_str());
            }
        }
    }
    Ok(total_size(missing.into_values()))
}

/// Like [`link_equal_files`], but copies the files, for cases where hard links are impossible.
///
/// A copied ready file still names the inode of the original. The load notices that mismatch, and verifies the copy by
/// its checksum.
pub fn copy_equal_files(model_dir: &Path, objects: &[Object], other: &Path) -> Result<()> {
    let model = ModelDir::open_existing(model_dir)?;
    let state = open_state_dir(&model)?;

    let other = ModelDir::open_existing(other)?;
    let wanted: HashMap<&str, &Object> =
        objects.iter().map(|object| (object.name.as_str(), object)).collect();
    for record in state_dir::read_unlocked(&other)?.all() {
        let name = &record.name;
        let is_equal = wanted.get(name.as_str()).is_some_and(|object| is_same_version(record, object));
        if !is_equal || record.completion.is_none() {
            continue;
        }

        let mut folders = Rollback::default();
        model.make_directories(name, /* includes_name */ false, &mut folders)?;
        let copied = fs::copy(other.path_of(name), model.path_of(name));
        if copied.is_err() {
            // Remove the partial copy. The load fetches the file instead, and reports the error if it occurs again.
            fs::remove_file(model.path_of(name)).ok();
            continue;
        }
        folders.disarm();
        state.write_record_as(&name.hash(), record, Flush::Later)?;
    }
    Ok(())
}

/// Opens and locks the folder that holds the ready files, and creates that folder if it is missing.
///
/// Fails at once if another process holds the lock.
fn open_state_dir(model: &ModelDir) -> Result<StateDir> {
    let no_wait = Duration::ZERO;
    let mut rollback = Rollback::default();
    let state = StateDir::open(model, no_wait, &mut rollback)?;
    // Keep what `open` has created, even if a later step fails.
    rollback.disarm();
    Ok(state)
}

/// Counts how often each inode number occurs among the files of a model.
///
/// If a file has more hard links than its count, it also has a name outside of the model.
pub(super) fn count_names(inodes: impl Iterator<Item = u64>) -> HashMap<u64, u64> {
    let mut names = HashMap::new();
    for ino in inodes {
        *names.entry(ino).or_default() += 1;
    }
    names
}
