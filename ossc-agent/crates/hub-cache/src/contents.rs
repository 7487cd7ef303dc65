//! Finds the files of a commit that are already cached.
//!
//! ossc downloads into the hub's cache, and skips the files that the cache already has. The module
//! [paths](crate::paths) describes its blobs and snapshots.
//!
//! Hugging Face's client accepts any entry in the snapshot or any blob, even if the user has edited the file. This
//! module does the same, with one addition. For each file that ossc downloads, it keeps a ready file. A cached file
//! does not count if its ready file says that it is incomplete or damaged.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::folder::{Existing, Folder};
use super::index::{self, Index};
use super::paths::{self, is_mounted, loaded_commit, locate, path};
use super::stale_files::LoadedFiles;
use ossc_base::{Algorithm, ByteSize, Object};
use ossc_modeldir::{Condition, FileRecord, ModelFiles};
use ossc_spec::{Hub, HubCache};
use ossc_sys::file::{FileSystem, has_hole};
use ossc_sys::procfs::fd_path;
use ossc_sys::user_path;

/// The files of one commit in a cache.
pub struct Contents<'a> {
    cache: &'a HubCache,
    commit: &'a str,
    /// The ready files, by the ETag of their object. One ETag can have several ready files, because identical files
    /// have the same ETag.
    records: HashMap<String, Vec<FileRecord>>,
    /// The canonical path of the model directory, if it exists. That is the folder that holds files while they are
    /// loaded.
    model_dir: Option<PathBuf>,
    /// Whether a file system in memory is mounted on the model directory.
    is_mounted: bool,
    /// The list of cached files that older ModelScope clients keep in place of snapshots.
    index: Index,
    /// The files that earlier loads have put into a ModelScope snapshot.
    loaded: LoadedFiles<'a>,
}

impl<'a> Contents<'a> {
    /// Reads the cache as it is at this moment.
    pub fn read(cache: &'a HubCache, commit: &'a str) -> Self {
        // An error is harmless: there may be no ready files, and another user's ready files may be unreadable.
        let all_records = ossc_modeldir::file_records(&cache.model_dir()).unwrap_or_default();
        let loaded = LoadedFiles::with_records(cache, &all_records);

        let mut records: HashMap<_, Vec<_>> = HashMap::new();
        for record in all_records {
            records.entry(record.object().etag.as_str().to_owned()).or_default().push(record);
        }

        let model_dir = fs::canonicalize(cache.model_dir()).ok();
        let index = Folder::open(&cache.folder).map(|folder| index::read(&folder)).unwrap_or_default();
        Self { cache, commit, records, model_dir, is_mounted: is_mounted(cache), index, loaded }
    }

    /// All ready files.
    pub(super) fn records(&self) -> impl Iterator<Item = &FileRecord> {
        self.records.values().flatten()
    }

    /// The ready files that have the same ETag as this object.
    fn records_of(&self, object: &Object) -> impl Iterator<Item = &FileRecord> {
        self.records.get(object.etag.as_str()).into_iter().flatten()
    }

    /// Returns the ready file that describes the cached file of an object, and the condition of that cached file.
    pub fn record_of(&self, object: &Object) -> Option<(&FileRecord, Condition)> {
        let file = locate(self.cache, self.commit, object)?;
        self.records_of(object)
            .map(|record| (record, record.condition_of(&file)))
            .find(|(_, condition)| *condition != Condition::Unknown)
    }

    /// Whether the cache is meant to have this object: a load has started to download it, or the snapshot has a link
    /// for it.
    pub fn is_expected(&self, object: &Object) -> bool {
        self.records_of(object).any(|record| record.object().name == object.name)
            || paths::snapshot_dir(self.cache, self.commit).join(&object.name).is_symlink()
    }

    /// Whether the cache already contains a usable file for this object. `last_commit` is the commit that last changed
    /// the object.
    pub fn has(&self, object: &Object, last_commit: Option<&String>) -> bool {
        let Some(file) = locate(self.cache, self.commit, object) else { return false };
        let condition = self.record_of(object).map(|(_, condition)| condition);
        let seems_damaged = matches!(condition, Some(Condition::Incomplete | Condition::Damaged));
        if (seems_damaged && !is_right_on_share(self.cache, object)) || self.lost_blob(object).is_some() {
            return false;
        }

        let was_loaded = |name: &Path| {
            self.records_of(object)
                .any(|record| record.is_complete() && Path::new(&record.object().name) == name)
        };
        let real_path = fs::read_link(fd_path(&file)).unwrap_or_default();
        if let Some(model_dir) = &self.model_dir
            && let Ok(name) = real_path.strip_prefix(model_dir)
        {
            // The file is still in the model directory, and has not been moved to its place in the cache. It counts
            // as cached if it is complete, except in a model directory in memory, whose files are never moved.
            return !self.is_mounted && was_loaded(name);
        }

        // If the last load wrote this file for this commit, the file counts as cached, even if an editor has replaced
        // it since.
        let is_from_this_commit = || {
            was_loaded(object.name.as_ref())
                && loaded_commit(self.cache).is_some_and(|loaded| loaded == self.commit)
                && !self.loaded.has_other_version(object)
        };
        let is_current_in_index = last_commit.is_some() && self.index.get(&object.name) == last_commit;

        // For ModelScope, the file's presence is not enough, because the snapshot of a branch may still hold the file
        // of an earlier commit. The proof that the file is current can come from a ready file (`condition`), the
        // client's index, the last load, or the digest. The digest comes last, because computing it reads the whole
        // file.
        self.cache.hub == Hub::HuggingFace
            || condition.is_some()
            || is_current_in_index
            || is_from_this_commit()
            || self.has_digest(object)
    }

    /// Returns the path of an object's blob if a power loss has destroyed the blob's bytes.
    ///
    /// The same power loss may also have destroyed the ready file that would report the damage. So for a blob without
    /// a ready file, this function looks for a hole, and then confirms the damage with the digest.
    ///
    /// Once a program has read a hole, the page cache holds zeros for it, and the kernel no longer reports a hole
    /// there. So eight zero bytes at the start also count as a hole, because no file format begins that way.
    pub(super) fn lost_blob(&self, object: &Object) -> Option<PathBuf> {
        let blob = paths::destination(self.cache, object).ok()?;
        if !blob.starts_with(paths::BLOBS) {
            return None;
        }

        let path = self.cache.folder.join(&blob);
        // Do not follow a symbolic link. It may lead to an incomplete file, and opening that file could block.
        let metadata = path.symlink_metadata().ok()?;
        if !metadata.is_file() || metadata.len() != object.size {
            return None;
        }
        // Without a model directory, ossc did not write this blob. With a ready file, that record reports the damage.
        if self.model_dir.is_none() || self.record_of(object).is_some() {
            return None;
        }

        let file = user_path::open(&path).ok()?;
        let mut head = [0; 8];
        let has_zeros = has_hole(&file).ok()? || (file.read_at(&mut head, 0).is_ok() && head == [0; 8]);

        let is_lost = has_zeros && object.digest.is_some() && !self.has_digest(object);
        if is_lost { Some(blob) } else { None }
    }

    /// Reads the cached file of an object, and returns whether it has the object's digest.
    fn has_digest(&self, object: &Object) -> bool {
        let Ok(file) = user_path::open(&path(self.cache, self.commit, object)) else { return false };
        let Some(expected) = &object.digest else { return false };

        file.metadata().is_ok_and(|found| found.len() == object.size)
            && ossc_modeldir::digest_of(&file, expected).is_ok_and(|found| found == *expected)
    }
}

/// Whether the cache is on a file system that other nodes may share, and the object's file there has its digest.
///
/// Call this before a file is taken for damaged because of the state of the model directory. On a share whose locks
/// hold only within a node, that state proves nothing: a node whose start fails writes back the ready files that it
/// has found, although another node may have completed their files since. That node's engine is using such a file.
pub(crate) fn is_right_on_share(cache: &HubCache, object: &Object) -> bool {
    let has_digest = || {
        let folder = Folder::open(&cache.folder).ok()?;
        // No gate watches such a file system, so opening the file cannot block.
        if !matches!(FileSystem::of(File::open(folder.path()).ok()?), Ok(FileSystem::Other(_))) {
            return None;
        }

        let entry = folder.entry(&paths::destination(cache, object).ok()?).ok()?;
        entry.metadata().ok().filter(|found| found.is_file() && found.len() == object.size)?;
        let expected = object.digest.as_ref()?;
        let found = ossc_modeldir::digest_of(&File::open(fd_path(&entry)).ok()?, expected).ok()?;
        Some(found == *expected)
    };
    has_digest() == Some(true)
}

/// Names of the blobs that other repositories keep in the shared store of huggingface_hub 2.
///
/// That store is a folder `blobs` at the root of the cache. The client links a blob from there instead of downloading
/// it (its `utils/_shared_blobs.py`).
pub(crate) fn shared_blobs(cache: &HubCache) -> HashSet<String> {
    let mut shared = HashSet::new();
    let Some(root) = cache.folder.parent().filter(|root| root.join(paths::BLOBS).is_dir()) else {
        return shared;
    };

    // Folders and entries that cannot be read are skipped.
    let readable_entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let is_shared = |blob: &Path| {
        fs::read_link(blob).is_ok_and(|target| target.starts_with("../../blobs")) && blob.exists()
    };

    for repository in readable_entries(root) {
        for blob in readable_entries(&repository.path().join(paths::BLOBS)) {
            if is_shared(&blob.path())
                && let Ok(name) = blob.file_name().into_string()
            {
                shared.insert(name);
            }
        }
    }
    shared
}

/// Makes an object's blob a hard link to an identical blob of another repository. Returns whether it succeeded.
///
/// This needs the object's SHA-256, which the hub lists only for large files.
///
/// The other blob must have the right digest, and the same owner as this model's folder. huggingface_hub 2 avoids
/// such duplicates with a shared store, but that store does not contain the blobs that ossc has loaded.
pub fn link_from_other_repository(cache: &HubCache, object: &Object) -> bool {
    let Some(expected) = object.digest.as_ref().filter(|digest| digest.algorithm() == Algorithm::Sha256)
    else {
        return false;
    };
    let Ok(blob) = paths::destination(cache, object) else { return false };
    let Some(root) = cache.folder.parent() else { return false };
    let Ok(repositories) = fs::read_dir(root) else { return false };

    let link_from = |repository: &Path| {
        let entry = Folder::open(repository).ok()?.entry(&blob).ok()?;
        let metadata = entry.metadata().ok()?;
        if !metadata.is_file() || metadata.len() != object.size {
            return None;
        }

        let folder = Folder::create(cache).ok()?;
        let file = File::open(fd_path(&entry)).ok()?;
        let has_same_owner_and_digest = fs::metadata(folder.path()).ok()?.uid() == metadata.uid()
            && ossc_modeldir::digest_of(&file, expected).ok()? == *expected;
        if !has_same_owner_and_digest {
            return None;
        }

        folder.hard_link(&blob, &file, Existing::Keep).ok()
    };

    repositories
        .flatten()
        .filter(|repository| repository.path() != cache.folder)
        .any(|repository| link_from(&repository.path()).is_some())
}

/// Fills the new files of a model directory by copying identical files from the cache of the hub's clients.
pub fn copy_cached_files(cache: &HubCache, model: &ModelFiles) {
    let cache_model_dir = fs::canonicalize(cache.model_dir()).ok();

    for file in model.files().iter().filter(|file| file.lacks_bytes()) {
        // The cache knows the file by its path in the repository, which is the object's key.
        let object = Object { name: file.object().key.clone(), ..file.object().clone() };
        let try_copy = || {
            let found = locate(cache, &cache.revision, &object)?;
            if found.metadata().ok()?.len() != object.size {
                return None;
            }

            // Skip a file that is still being loaded, because the gate could block the open.
            let real_path = fs::read_link(fd_path(&found)).ok()?;
            if cache_model_dir.as_ref().is_some_and(|cache_model_dir| real_path.starts_with(cache_model_dir))
            {
                return None;
            }

            let source = File::open(fd_path(&found)).ok()?;
            let is_copied = file.fill_from(source);
            if is_copied { Some(real_path) } else { None }
        };

        if let Some(from) = try_copy() {
            let file = file.name();
            let bytes = ByteSize(object.size);
            tracing::info!(event = "file_reused", file, ?from, %bytes, "copied an identical local file");
        }
    }
}
