//! Opens ossc's download directory inside the cache of a model hub's client library.
//!
//! A client such as `huggingface_hub` keeps one folder for each model. ossc downloads into a subfolder of its own, the
//! model directory, which the client ignores:
//!
//! ```text
//! models--ORG--NAME/    the model's folder
//!     blobs/            the client's file contents
//!     snapshots/        the client's file names, by commit
//!     ossc/             the model directory
//!     .ossc-commit      the commit that ossc loaded last
//! ```
//!
//! This module also works in the other direction, and finds the cache around a given model directory.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use nix::unistd::{AccessFlags, eaccess};

use super::folder::{self, Folder};
use super::leftovers::restore_hidden_files;
use super::paths::{LOADED, SNAPSHOTS, failed, is_mounted, is_plain};
use crate::error::Result;
use ossc_spec::{Hub, HubCache};
use ossc_sys::file::FileSystem;

/// Opens the model directory, and creates it if it does not exist.
///
/// The user who owns the cache may replace the directory with a link at any moment. The caller must therefore write
/// through the returned descriptor, and not through the path.
///
/// If the last load left incomplete files in `blobs`, this function moves them back into the model directory.
pub fn open_model_dir(cache: &HubCache) -> Result<File> {
    let open = || {
        let folder = Folder::create(cache)?;
        if cache.hub == Hub::HuggingFace {
            // `hf cache ls` and `hf cache rm` skip a model that has no snapshots folder.
            folder.child(SNAPSHOTS.as_ref())?;
        }
        // For a model in memory, the directory exists already, with a file system mounted on it.
        if !is_mounted(cache) {
            folder.child(HubCache::MODEL_DIR.as_ref())?;
        }

        restore_hidden_files(cache);
        folder.open_mount(HubCache::MODEL_DIR)
    };
    open().map_err(failed(cache))
}

/// Fails if an agent cannot load files into the cache. Writes nothing.
///
/// An agent needs a writable cache, on a file system where it can make readers wait for missing bytes.
pub fn check_loadable(cache: &HubCache) -> Result<()> {
    let model_dir = cache.model_dir();
    let existing = folder::nearest_folder(&model_dir);
    let examine = || {
        eaccess(existing, AccessFlags::W_OK)?;
        FileSystem::of(File::open(existing)?)
    };

    match examine().map_err(failed(cache))? {
        FileSystem::Other(found) => {
            Err(ossc_modeldir::Error::UnsupportedFileSystem { path: model_dir, found }.into())
        }
        _ => Ok(()),
    }
}

/// Whether this process could fill the model directory now, because the directory is writable and not locked.
pub(crate) fn is_free(cache: &HubCache) -> bool {
    let model_dir = cache.model_dir();
    let is_writable = eaccess(folder::nearest_folder(&model_dir), AccessFlags::W_OK).is_ok();
    if !is_writable {
        return false;
    }
    if !model_dir.exists() {
        return true;
    }

    let no_wait = Duration::ZERO;
    ossc_modeldir::check_unlocked(&model_dir, no_wait).is_ok()
}

/// A hash of the path of the model's folder, for use as a file name that identifies this folder.
pub fn id_of(cache: &HubCache) -> String {
    ossc_sys::crc64::hex_id(cache.folder.as_os_str().as_encoded_bytes())
}

/// Returns the cache that contains a model directory, or `None` if the directory is in no cache.
///
/// The returned revision is the commit that ossc loaded last.
pub fn cache_for_model_dir(model_dir: &Path) -> Option<HubCache> {
    from_folder(model_dir.parent()?, model_dir)
}

/// Like [`cache_for_model_dir`], but for a process that sees the cache under another path than the agent does.
///
/// `folder` is the model's folder as this process sees it. `agent_dir` is the model directory as the agent sees it.
pub(crate) fn from_folder(folder: &Path, agent_dir: &Path) -> Option<HubCache> {
    if !agent_dir.ends_with(HubCache::MODEL_DIR) {
        return None;
    }
    let agent_folder = agent_dir.parent()?;

    // The file `LOADED` names the last loaded commit. `is_plain` rejects a text that is unsafe as part of a path.
    let loaded_commit =
        Folder::open(folder).ok()?.read(LOADED.as_ref()).filter(|revision| is_plain(revision));
    let is_hugging_face = agent_folder.file_name()?.to_str()?.starts_with("models--");
    let revision = match loaded_commit {
        Some(revision) => revision,
        // The folder has the layout of a Hugging Face cache, but no commit is recorded. The revision is unknown.
        None if is_hugging_face && folder.join(SNAPSHOTS).is_dir() => String::new(),
        None => return None,
    };

    let hub = if is_hugging_face { Hub::HuggingFace } else { Hub::ModelScope };
    Some(HubCache { folder: folder.to_owned(), ..HubCache::new(hub, agent_folder.to_owned(), revision) })
}
