//! Shows a model in the cache of its hub's clients, where engines look for it.
//!
//! The model directory is `ossc` in the model's folder of the cache, and has the files that are being loaded. For a program
//! that does not wait at the client's locks (`blob_locks`), their entries in the cache are symbolic links into it. A complete file replaces its link (`placement`), so after a load the
//! cache is that of a client, and the model directory has only the ready files. A model in memory keeps its links.
//!
//! A load calls this through its destination, and through the [`HubFiles`] of its listing.

mod blob_locks;
mod choice;
mod contents;
mod error;
mod files;
mod folder;
mod index;
mod links;
mod locks;
mod partial_files;
mod paths;
mod placement;
mod reference;
mod stale_files;

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{AccessFlags, eaccess};

pub use self::blob_locks::BlobLocks;
use self::contents::shared_blobs;
pub use self::contents::{Contents, copy_cached_files, link_from_other_repository, path};
pub use self::error::Error;
pub use self::files::HubFiles;
use self::folder::Folder;
pub use self::folder::may_write;
use self::index::Index;
pub use self::links::remove_moved_blobs;
use self::links::{link_without_symlink, remove_broken_links, remove_links};
use self::locks::LockFolder;
pub use self::partial_files::{
    discard_hidden_files, free_missing_blocks, remove_partial_files, resume_partial_files,
    write_partial_files,
};
pub use self::paths::blob_of;
use self::paths::loaded_commit;
use self::paths::{LOADED, REFS, SNAPSHOTS, failed, is_mounted};
use self::placement::{Listed, prepare, remove_replaced};
pub use self::placement::{place_file, release_cache, take_back, unstage};
use self::reference::confirm_update;
pub use self::reference::restore_reference;
pub use self::stale_files::replaceable_files;
use ossc_base::Object;
use ossc_config::{Hub, HubCache, is_commit};
use ossc_sys::crc64::Crc64;
use ossc_sys::file::FileSystem;

/// Opens the model directory, and creates it if it does not exist. Its user may replace it by a link at any moment, so
/// writers use the descriptor.
pub fn open_model_dir(cache: &HubCache) -> Result<File, Error> {
    let open = || {
        let folder = Folder::create(cache)?;
        if cache.hub == Hub::HuggingFace {
            // `hf cache ls` and `hf cache rm` skip a model without it.
            folder.child(SNAPSHOTS.as_ref())?;
        }
        if !is_mounted(cache) {
            folder.child(HubCache::MODEL_DIR.as_ref())?;
        }
        folder.open_mount(HubCache::MODEL_DIR)
    };
    open().map_err(failed(cache))
}

/// Fails if no agent can load files into the cache, because it is read-only or its file system holds no readers. Writes nothing.
pub fn check_loadable(cache: &HubCache) -> Result<(), Error> {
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

/// Whether this process could fill the model directory now.
fn is_free(cache: &HubCache) -> bool {
    let model_dir = cache.model_dir();
    eaccess(folder::nearest_folder(&model_dir), AccessFlags::W_OK).is_ok()
        && (!model_dir.exists() || ossc_modeldir::check_unlocked(&model_dir, Duration::ZERO).is_ok())
}

/// A file name that tells the folder of a model from all others.
pub fn id_of(cache: &HubCache) -> String {
    let mut hash = Crc64::default();
    hash.update(cache.folder.as_os_str().as_encoded_bytes());
    format!("{:016x}", hash.value())
}

/// The cache that a model directory is in, with the revision of its last load.
pub fn of_model_dir(model_dir: &Path) -> Option<HubCache> {
    of_folder(model_dir.parent()?, model_dir)
}

/// The same for a process that reaches the folder of the model by another path than the agent, whose model directory is `name`.
fn of_folder(folder: &Path, name: &Path) -> Option<HubCache> {
    let named = name.parent().filter(|_| name.ends_with(HubCache::MODEL_DIR))?;
    let revision = Folder::open(folder).ok()?.read(LOADED.as_ref()).filter(|it| is_plain(it));
    let is_hugging_face = named.file_name()?.to_str()?.starts_with("models--");
    let revision =
        revision.or_else(|| (is_hugging_face && folder.join(SNAPSHOTS).is_dir()).then(String::new))?;
    let hub = if is_hugging_face { Hub::HuggingFace } else { Hub::ModelScope };
    Some(HubCache { folder: folder.to_owned(), ..HubCache::new(hub, named.to_owned(), revision) })
}

/// Whether a revision cannot lead out of the folder of the snapshots.
fn is_plain(revision: &str) -> bool {
    ossc_base::validate_object_name(revision).is_ok()
}

/// The folder in which engines read the files of a commit.
pub fn snapshot_dir(cache: &HubCache, commit: &str) -> PathBuf {
    cache.folder.join(paths::snapshot(cache, commit)).components().collect()
}

/// The commit that the clients take for the revision when they cannot ask the hub, if they have a snapshot of it.
pub fn cached_commit(cache: &HubCache) -> Option<String> {
    let commit = match cache.hub {
        Hub::HuggingFace if !is_commit(&cache.revision) => {
            let named = Folder::open(&cache.folder).ok()?.read(&Path::new(REFS).join(&cache.revision));
            // Any other text could lead out of the folder of the snapshots.
            named.filter(|commit| is_commit(commit))?
        }
        _ if cache.is_flat && [index::INDEX, LOADED].iter().all(|name| !cache.folder.join(name).exists()) => {
            return None;
        }
        _ => cache.revision.clone(),
    };
    snapshot_dir(cache, &commit).is_dir().then_some(commit)
}

/// Removes the links into the model directory that lead nowhere, or to versions that these objects are about to replace.
fn withdraw(cache: &HubCache, commit: &str, objects: &[Object]) -> Result<(), Error> {
    let entries = |object| Some((paths::staged(object), paths::destination(cache, object).ok()?));
    let new: HashMap<PathBuf, PathBuf> = objects.iter().filter_map(entries).collect();
    let withdraw = || {
        let folder = Folder::enter(cache)?;
        // The ready files describe this commit from here on. A branch that names another one has all that it had.
        if cached_commit(cache).is_some_and(|named| named != commit) {
            folder.write(LOADED.as_ref(), commit.as_bytes())?;
        } else {
            folder.remove(LOADED.as_ref())?;
        }
        // `hf cache rm` removes a model by its snapshots, also one without a complete file. A client that is given the commit
        // would take the empty snapshot for the model.
        if !is_commit(&cache.revision) {
            folder.child(&paths::snapshot(cache, commit))?;
        }
        remove_links(&folder, |name, target, is_broken| {
            target.starts_with(HubCache::MODEL_DIR)
                && (is_broken || new.get(target).is_some_and(|it| it != name))
        })
    };
    withdraw().map_err(failed(cache))
}

/// Removes files from the snapshot of a commit, in this order.
fn remove_from_snapshot(cache: &HubCache, commit: &str, names: &[&str]) -> Result<(), Error> {
    let snapshot = paths::snapshot(cache, commit);
    let remove = |folder: Folder| {
        stale_files::end_update(&folder)?;
        names.iter().try_for_each(|name| {
            folder.remove(&snapshot.join(name)).map(|()| folder.remove_empty_parents(&snapshot, name))
        })
    };
    Folder::enter(cache).and_then(remove).map_err(failed(cache))
}

/// Removes all links into the model directory, so that the clients fetch these files themselves.
pub fn unlink_staged(cache: &HubCache) -> Result<(), Error> {
    let unlink =
        |folder: Folder| remove_links(&folder, |_, target, _| target.starts_with(HubCache::MODEL_DIR));
    Folder::enter(cache).and_then(unlink).map_err(failed(cache))?;
    tidy(cache)
}

/// Lets the clients find a visible file of the model directory through a symbolic link, unless it is handed over.
fn link_staged(cache: &HubCache, object: &Object) -> Result<(), Error> {
    let link = || {
        let (folder, destination) = (Folder::enter(cache)?, paths::destination(cache, object)?);
        // A blob is the same file, whoever has made it. A snapshot of ModelScope may have an earlier version.
        if cache.hub == Hub::ModelScope || !folder.path().join(&destination).exists() {
            folder.link(&destination, &paths::staged(object), true)?;
        }
        Ok(())
    };
    link().map_err(failed(cache))
}

/// Lets the clients find a complete, visible file. One in memory gets a symbolic link.
fn show_complete(cache: &HubCache, file: &ossc_modeldir::File) -> Result<(), Error> {
    if place_file(cache, file)? { Ok(()) } else { link_staged(cache, file.object()) }
}

/// Links the names of these objects in the snapshot to their blobs, if these exist. An entry that a client or an editor has
/// made stays.
///
/// # Errors
/// If the folder of the model cannot be changed.
pub fn link_snapshot<'a>(
    cache: &HubCache,
    commit: &str,
    objects: impl IntoIterator<Item = &'a Object>,
) -> Result<(), Error> {
    let link = || {
        let folder = Folder::enter(cache)?;
        for object in objects {
            let (name, blob) =
                (paths::snapshot(cache, commit).join(&object.name), paths::destination(cache, object)?);
            let at = folder.path().join(&name);
            let is_outdated = cache.hub == Hub::ModelScope && paths::target_of(&at).is_some();
            if name != blob && (is_outdated || !at.exists()) && folder.path().join(&blob).exists() {
                if cache.has_no_symlinks && !folder.path().join(&blob).is_symlink() {
                    link_without_symlink(&folder, &name, &blob)?;
                } else {
                    folder.link(&name, &blob, at.is_symlink())?;
                }
            }
        }
        Ok(())
    };
    link().map_err(failed(cache))
}

/// Tells a client without snapshots that it has these files, each with the commit that changed it last.
fn add_to_index(cache: &HubCache, entries: impl Iterator<Item = (String, String)>) -> Result<(), Error> {
    Folder::enter(cache).and_then(|folder| index::add(&folder, entries)).map_err(failed(cache))
}

/// What a load does to the reference of its branch or tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reference {
    /// It names the loaded commit.
    Move,
    /// It goes on naming an earlier snapshot until a client asks the hub. The program of `run` may end before that, and an offline
    /// start then needs the earlier files.
    Create,
    /// Only the client writes it. A program that tries the cache first would take a part of the repository for the whole.
    Unchanged,
}

/// Records the commit of a load.
fn set_commit(cache: &HubCache, commit: &str, reference: Reference) -> Result<(), Error> {
    let set = || {
        let folder = Folder::create(cache)?;
        if reference != Reference::Unchanged {
            folder.child(&paths::snapshot(cache, commit))?;
            let is_kept = reference == Reference::Create && cached_commit(cache).is_some();
            if cache.hub == Hub::HuggingFace && !is_commit(&cache.revision) && !is_kept {
                folder.write(&Path::new(REFS).join(&cache.revision), commit.as_bytes())?;
            }
        }
        if cache.model_dir().is_dir() { folder.write(LOADED.as_ref(), commit.as_bytes()) } else { Ok(()) }
    };
    set().map_err(failed(cache))
}

/// Leaves a cache to its user, if an agent that has died had its model directory there. `path` leads to that directory in this
/// process, and `name` did in the agent. The keeper service has other mounts, and reaches the cache only from the directory.
pub fn leave_abandoned_cache(path: &Path, name: &Path) {
    let Ok(folder) = Folder::open(&path.join("..")) else { return };
    let Some(cache) = of_folder(&folder.path(), name) else { return };
    let inode = |path: &Path| path.metadata().map(|about| (about.dev(), about.ino())).ok();
    // The kernel may release the lock of a killed agent after it has closed the connection to the keeper.
    if inode(path) == inode(&cache.model_dir())
        && ossc_modeldir::check_unlocked(path, ossc_modeldir::LOCK_TIMEOUT).is_ok()
    {
        release_cache(&cache, None);
    }
}

/// Removes the links to files that are gone, because clients take them for a damaged cache.
fn tidy(cache: &HubCache) -> Result<(), Error> {
    Folder::enter(cache).and_then(|folder| remove_broken_links(&folder)).map_err(failed(cache))
}

#[cfg(test)]
mod tests;
