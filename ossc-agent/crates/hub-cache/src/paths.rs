//! Computes the paths in a model's cache folder, as the hub's clients name them.
//!
//! The client libraries of Hugging Face and ModelScope keep one folder for each model, the *folder of the model*.
//! Hugging Face's layout is:
//!
//! - `blobs/ID` is a *blob*, the contents of one version of a file.
//! - `snapshots/COMMIT/` is a *snapshot*, which links the blobs of one commit under their file names. Inference engines
//!   read the model there.
//! - `refs/main` contains the commit of the branch `main`.
//!
//! ossc adds the model directory as a subfolder, which holds the files while they are being loaded.
//!
//! Older ModelScope clients use a *flat* cache, in which the folder of the model is itself the only snapshot.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use super::folder::Folder;
use super::index;
use crate::error::{Error, Result};
use ossc_base::Object;
use ossc_spec::{Hub, HubCache, is_commit};

/// The folder of the blobs.
pub(super) const BLOBS: &str = "blobs";
/// The folder that contains one snapshot for each commit.
pub(super) const SNAPSHOTS: &str = "snapshots";
/// The folder with one file for each branch and tag. That file contains the commit of the branch or tag.
pub(super) const REFS: &str = "refs";
/// The file that names the commit that was loaded last.
pub(super) const LOADED: &str = ".ossc-commit";

/// Whether a text is a SHA-1 or a SHA-256 in hexadecimal.
pub(super) fn is_id(text: &str) -> bool {
    [40, 64].contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The file name of an object's blob, which is the id that the hub lists for this version of the file.
pub(crate) fn blob_of(cache: &HubCache, object: &Object) -> io::Result<String> {
    let id = object.etag.as_str().trim_matches('"');
    if !is_id(id) {
        return Err(io::Error::other(format!(
            "the hub lists {} with the version {}",
            object.name, object.etag
        )));
    }

    if cache.hub == Hub::ModelScope && is_commit(id) {
        // For some files, ModelScope lists only the commit as the version. Several files share a commit, so add a hash
        // of the name.
        return Ok(format!("{id}-{}", ossc_sys::crc64::hex_id(object.name.as_bytes())));
    }
    Ok(id.to_owned())
}

/// The folder in which engines read the files of a commit, relative to the folder of the model.
pub(super) fn snapshot(cache: &HubCache, commit: &str) -> PathBuf {
    if cache.is_flat { PathBuf::new() } else { Path::new(SNAPSHOTS).join(commit) }
}

/// The path at which the cache keeps an object's complete file, relative to the folder of the model.
///
/// For Hugging Face, this is the blob. ModelScope's client uses no blobs, so for ModelScope it is the entry in the
/// snapshot. The exception is that ossc 0.1.0 created blobs in ModelScope's cache, and such a blob is still used.
pub(super) fn destination(cache: &HubCache, object: &Object) -> io::Result<PathBuf> {
    let blob = Path::new(BLOBS).join(blob_of(cache, object)?);
    if cache.hub == Hub::HuggingFace || fs::symlink_metadata(cache.folder.join(&blob)).is_ok() {
        return Ok(blob);
    }
    Ok(snapshot(cache, &cache.revision).join(&object.name))
}

/// The path of an object's file in the model directory, relative to the folder of the model.
pub(super) fn staged(object: &Object) -> PathBuf {
    Path::new(HubCache::MODEL_DIR).join(&object.name)
}

/// Returns the commit whose files were loaded last, if any.
///
/// A load may remove this record during its startup. So the result is also `None` if a load was interrupted then.
pub(crate) fn loaded_commit(cache: &HubCache) -> Option<String> {
    Folder::open(&cache.folder).ok()?.read(LOADED.as_ref())
}

/// Whether a file system is mounted at the model directory, as for a model in memory. Files cannot be moved out of such
/// a directory.
pub(super) fn is_mounted(cache: &HubCache) -> bool {
    let model_dir = Folder::open(&cache.folder).and_then(|folder| folder.find(HubCache::MODEL_DIR.as_ref()));
    // `find` refuses to cross a mount point, and reports that with this error.
    model_dir.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices)
}

/// Returns a function that converts an I/O error to an error that names the folder of the model.
pub(super) fn failed(cache: &HubCache) -> impl FnOnce(io::Error) -> Error {
    |source| Error::Folder { path: cache.folder.clone(), source }
}

/// Opens the folder of the model, and calls `work` with it. The folder's path is added to any error.
pub(super) fn change<T>(cache: &HubCache, work: impl FnOnce(&Folder) -> io::Result<T>) -> Result<T> {
    Folder::enter(cache).and_then(|folder| work(&folder)).map_err(failed(cache))
}

/// Whether a revision or a file name is safe as a relative path, so that it cannot lead out of its folder.
pub(crate) fn is_plain(revision: &str) -> bool {
    ossc_base::validate_object_name(revision).is_ok()
}

/// The folder in which engines read the files of a commit.
pub fn snapshot_dir(cache: &HubCache, commit: &str) -> PathBuf {
    // If the cache has no folder for each commit, the joined path is empty and leaves a final slash. Collecting the
    // components removes that slash.
    cache.folder.join(snapshot(cache, commit)).components().collect()
}

/// Whether the revision is a branch or a tag, whose commit the clients keep in [`REFS`].
pub(super) fn has_reference(cache: &HubCache) -> bool {
    cache.hub == Hub::HuggingFace && !is_commit(&cache.revision)
}

/// The commit that an offline client would use for the requested revision, if the cache contains its snapshot.
pub fn cached_commit(cache: &HubCache) -> Option<String> {
    // In a flat cache, the model's folder is itself the snapshot, so its existence proves nothing. Require a file
    // that a client or a load writes there.
    let has_index_or_commit = || [index::INDEX, LOADED].iter().any(|name| cache.folder.join(name).exists());
    if cache.is_flat && !has_index_or_commit() {
        return None;
    }

    let commit = if has_reference(cache) {
        let named = Folder::open(&cache.folder).ok()?.read(&Path::new(REFS).join(&cache.revision));
        // Accept only a commit id, because any other text could lead out of the folder of the snapshots.
        named.filter(|commit| is_commit(commit))?
    } else {
        cache.revision.clone()
    };

    if snapshot_dir(cache, &commit).is_dir() { Some(commit) } else { None }
}

/// Returns the path at which the client finds the file of an object.
///
/// This is the entry in the snapshot. If that entry is missing, Hugging Face's client looks for the blob instead.
pub fn path(cache: &HubCache, commit: &str, object: &Object) -> PathBuf {
    let in_snapshot = snapshot_dir(cache, commit).join(&object.name);
    match destination(cache, object) {
        Ok(blob) if cache.hub == Hub::HuggingFace && !in_snapshot.exists() => cache.folder.join(blob),
        _ => in_snapshot,
    }
}

/// An `O_PATH` descriptor of the regular file at [`path`].
pub(crate) fn locate(cache: &HubCache, commit: &str, object: &Object) -> Option<File> {
    let file = ossc_sys::file::open_with_flags(&path(cache, commit, object), OFlag::O_PATH).ok()?;
    if file.metadata().ok()?.is_file() { Some(file) } else { None }
}
