//! Finds the files in a ModelScope snapshot that the hub no longer lists.
//!
//! ModelScope uses one snapshot for all commits of a branch, so a file that a later commit has removed stays there.
//! Such *stale* files do harm: the library transformers prefers a stale `model.safetensors` to the shards of a later
//! commit.
//!
//! For each file that it downloads, ossc writes a ready file. A ready file describes only the last version of its file,
//! so the ready files cannot identify every stale file. Therefore this module keeps its own *list* of all files that
//! ossc may have put into the snapshot.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::folder::{Existing, Folder};
use super::paths::{self, failed};
use crate::error::Result;
use ossc_base::Object;
use ossc_modeldir::{Condition, FileRecord, STATE_DIR, edited_name};
use ossc_spec::{Hub, HubCache};

/// The name of the list of loaded files, in the folder of the model.
const LIST_FILE: &str = ".ossc-files";
/// The size limit for reading the list. It is ample, because ModelScope lists at most 3,000 files for a model, and a
/// cache holds only a few revisions.
const MAX_LIST_BYTES: u64 = 64 << 20;
/// The folder that holds the state of an unfinished update. Release 0.3.0 also keeps the replaced files there.
const UPDATE_DIR: &str = ".ossc-previous";
/// A marker file that says that the snapshot still holds a whole earlier version. It exists from the start of an update
/// until the snapshot switches to the new version.
const UPDATE_MARK: &str = ".ossc-previous/update.json";

/// One entry of the list, which describes a file as a load left it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct LoadedFile {
    /// The path, relative to the folder of the model.
    path: PathBuf,
    etag: String,
    size: u64,
    /// The modification time, in seconds since 1970.
    modified: u64,
}

/// The files that loads have put into the snapshots of a cache, or were about to put there.
pub(crate) struct LoadedFiles<'a> {
    cache: &'a HubCache,
    files: BTreeSet<LoadedFile>,
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl<'a> LoadedFiles<'a> {
    /// Reads the list. The result is empty for Hugging Face, where each commit has its own snapshot.
    ///
    /// The files that the ready files describe are added, because the caches of earlier releases contain no list.
    pub(crate) fn read(cache: &'a HubCache) -> Self {
        let records = match cache.hub {
            Hub::ModelScope => ossc_modeldir::file_records(&cache.model_dir()).unwrap_or_default(),
            Hub::HuggingFace => Vec::new(),
        };
        Self::with_records(cache, &records)
    }

    /// Like [`Self::read`], for a caller that already read the ready files.
    pub(crate) fn with_records(cache: &'a HubCache, records: &[FileRecord]) -> Self {
        let mut loaded = Self { cache, files: BTreeSet::new() };
        // A missing or unreadable folder has no known files, so none of its files counts as stale.
        let Ok(folder) = Folder::open(&cache.folder) else { return loaded };
        if cache.hub != Hub::ModelScope {
            return loaded;
        }

        let stored = folder.read_bytes(LIST_FILE.as_ref(), MAX_LIST_BYTES);
        loaded.files = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();

        let recorded: Vec<_> = records.iter().filter_map(|record| loaded.entry_from_record(record)).collect();
        loaded.files.extend(recorded);
        loaded
    }

    /// Converts a ready file to an entry of the list. Returns `None` if the file that it describes is not in the
    /// cache.
    fn entry_from_record(&self, record: &FileRecord) -> Option<LoadedFile> {
        let entry = self.entry_for(record.object());
        let found = paths::locate(self.cache, &self.cache.revision, record.object())?;

        // Record the file's actual modification time only if the file is known to be unedited. Otherwise keep the time
        // of the hub's file in `entry`. An edit changes the file's time, so `is_unchanged` then detects the edit.
        match record.condition_of(&found) {
            // `Unknown` occurs in a copy of the cache, where the files have other inodes than the ready files name.
            Condition::Edited | Condition::Unknown => Some(entry),
            _ => {
                let modified = found.metadata().ok()?.modified().ok()?;
                Some(LoadedFile { modified: seconds(modified), ..entry })
            }
        }
    }

    /// The entry of the list for an object.
    fn entry_for(&self, object: &Object) -> LoadedFile {
        let path = paths::snapshot(self.cache, &self.cache.revision).join(&object.name);
        LoadedFile {
            path,
            etag: object.etag.as_str().to_owned(),
            size: object.size,
            modified: seconds(object.modified),
        }
    }

    /// Whether the file exists with its recorded size and time.
    fn is_unchanged(&self, file: &LoadedFile) -> bool {
        self.cache.folder.join(&file.path).metadata().is_ok_and(|found| {
            found.is_file()
                && found.len() == file.size
                && found.modified().is_ok_and(|time| seconds(time) == file.modified)
        })
    }

    /// Whether the snapshot's file under this object's name may hold another version of the object.
    pub(crate) fn has_other_version(&self, object: &Object) -> bool {
        let listed = self.entry_for(object);
        self.files
            .iter()
            .any(|file| file.path == listed.path && file.etag != listed.etag && self.is_unchanged(file))
    }

    /// Names of the unedited files in the snapshot.
    fn present(&self) -> BTreeSet<String> {
        let snapshot = paths::snapshot(self.cache, &self.cache.revision);
        let name = |file: &LoadedFile| Some(file.path.strip_prefix(&snapshot).ok()?.to_str()?.to_owned());
        self.files
            .iter()
            .filter(|file| self.is_unchanged(file))
            .filter_map(name)
            // The list is read from the disk, so reject names that could lead out of the snapshot.
            .filter(|name| paths::is_plain(name))
            .collect()
    }

    /// Names of the unedited files in the snapshot that are not `listed`.
    pub(crate) fn stale<'b>(&self, listed: impl Iterator<Item = &'b Object>) -> BTreeSet<String> {
        let mut names = self.present();
        for object in listed {
            names.remove(&object.name);
        }
        names
    }

    /// Adds these objects to the list, drops the files that are gone or changed, and stores the list.
    pub(crate) fn add<'b>(&self, objects: impl Iterator<Item = &'b Object>) -> Result<()> {
        let known = self.files.iter().filter(|file| self.is_unchanged(file)).cloned();
        let files: BTreeSet<_> = known.chain(objects.map(|object| self.entry_for(object))).collect();

        let write = |folder: Folder| folder.write(LIST_FILE.as_ref(), &serde_json::to_vec(&files)?);
        Folder::create(self.cache).and_then(write).map_err(failed(self.cache))
    }
}

/// Whether a download was interrupted before it replaced the snapshot's complete version. In that case, the snapshot
/// holds the old version, while the ready files already describe the new version.
pub(crate) fn has_version_before_update(cache: &HubCache) -> bool {
    // A load removes the record of the loaded commit when it starts, and writes it again once programs can find the new
    // files.
    cache.folder.join(UPDATE_MARK).exists() && paths::loaded_commit(cache).is_none()
}

/// Records whether the snapshot holds a whole version that a load is about to replace.
///
/// `is_update` says that the load replaces or removes files. The snapshot is whole in three cases:
///
/// - It was whole before an update, and that update was interrupted.
/// - Only the hub's client has filled it.
/// - The last load completed all files.
pub(crate) fn begin_update(cache: &HubCache, is_update: bool) -> Result<()> {
    let is_last_load_complete = || {
        let records = ossc_modeldir::file_records(&cache.model_dir());
        paths::loaded_commit(cache).is_some()
            && records.is_ok_and(|all| all.iter().all(FileRecord::is_complete))
    };
    let is_filled_by_client = !cache.model_dir().join(STATE_DIR).exists();
    let replaces_whole_version =
        is_update && (has_version_before_update(cache) || is_filled_by_client || is_last_load_complete());

    let mark = UPDATE_MARK.as_ref();
    let folder = Folder::create(cache).map_err(failed(cache))?;
    let result = if replaces_whole_version { folder.write(mark, b"") } else { folder.remove(mark) };
    result.map_err(failed(cache))
}

/// Removes the folder with the state of an update, including its marker file.
pub(crate) fn end_update(folder: &Folder) -> io::Result<()> {
    ossc_sys::file::ignore_missing(fs::remove_dir_all(folder.path().join(UPDATE_DIR)))
}

/// Returns the names of the files in `snapshot` that an update may take away from programs.
///
/// For Hugging Face, these are all files, because programs switch to another snapshot. For ModelScope, they are only
/// the unedited files that ossc has loaded.
pub fn replaceable_files(cache: &HubCache, snapshot: &Path) -> BTreeSet<String> {
    match cache.hub {
        Hub::HuggingFace => ossc_modeldir::all_files(snapshot).collect(),
        Hub::ModelScope => LoadedFiles::read(cache).present(),
    }
}

/// Gives a second name to each edited file of the snapshot that one of the `missing` objects is about to replace.
pub(crate) fn keep_edited(cache: &HubCache, missing: &[Object]) -> Result<()> {
    let missing: HashSet<_> = missing.iter().map(|object| &object.name).collect();
    let records = ossc_modeldir::file_records(&cache.model_dir()).unwrap_or_default();
    // After an interrupted update, a record may describe the new version instead of the file in the snapshot.
    let unedited = LoadedFiles::read(cache).present();
    let replaced = records.iter().filter(|record| {
        let name = &record.object().name;
        record.is_complete() && missing.contains(name) && !unedited.contains(name)
    });

    for record in replaced {
        let name = paths::snapshot(cache, &cache.revision).join(&record.object().name);
        paths::change(cache, |folder| keep_if_edited(folder, &name, record))?;
    }
    Ok(())
}

fn keep_if_edited(folder: &Folder, name: &Path, record: &FileRecord) -> io::Result<()> {
    let Ok(file) = folder.entry(name) else { return Ok(()) };
    // An editor may replace the file. In a copy of the cache, an unchanged file has another inode, too.
    let is_changed = matches!(record.condition_of(&file), Condition::Edited | Condition::Unknown);
    if !file.metadata()?.is_file() || !is_changed || is_unedited(&file, record.object()) {
        return Ok(());
    }

    let leaf = name.file_name().unwrap_or_default().to_string_lossy();
    let mut backups = (1..).map(|number| name.with_file_name(edited_name(&leaf, number)));
    let backup = backups.find(|backup| folder.entry(backup).is_err()).unwrap_or_default();
    folder.hard_link(&backup, &file, Existing::Keep)?;

    tracing::warn!(
        event = "edited_file_renamed",
        file = record.object().name,
        kept_as = %backup.display(),
        "file was changed since it was loaded; renaming it, and loading the object in its place"
    );
    Ok(())
}

/// Whether a file has the size of its object, and the object's modification time in whole seconds.
pub(crate) fn is_unedited(file: &File, object: &Object) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    metadata.len() == object.size
        && metadata.modified().is_ok_and(|time| seconds(time) == seconds(object.modified))
}
