//! Creates, removes and replaces links in a model's folder of a hub's cache.
//!
//! A *blob* stores the contents of a file, and a *snapshot* links the blobs of one commit under their file names. The
//! model directory is the subfolder that holds the files while they are being loaded.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::folder::{Existing, Folder};
use super::paths::{self, BLOBS, LOADED, cached_commit, change};
use crate::error::Result;
use ossc_base::Object;
use ossc_spec::{Hub, HubCache, is_commit};

/// Removes the dangling links whose target is a blob or a file of the model directory. Clients treat such links as
/// signs of a damaged cache.
pub(super) fn remove_broken_links(folder: &Folder) -> io::Result<()> {
    remove_links(folder, |_, target, is_broken| {
        is_broken && (target.starts_with(HubCache::MODEL_DIR) || target.starts_with(BLOBS))
    })
}

/// Whether a path leads to a file, or to a placeholder (a symbolic link that occupies a file's name until the file is
/// complete).
///
/// A placeholder may be a link that leads to itself, which gives `ELOOP`. Release 0.6 creates such placeholders, and
/// so does the keeper (the process that keeps readers blocked while the agent restarts).
fn leads_to_file(path: &Path) -> bool {
    match path.metadata() {
        Ok(_) => true,
        Err(error) if error.raw_os_error() == Some(Errno::ELOOP as i32) => true,
        Err(_) => ossc_modeldir::leads_to_placeholder(path),
    }
}

/// Removes the symbolic links that `is_unwanted` selects. That function receives a link's name, the link's target,
/// and whether the link is broken.
fn remove_links(folder: &Folder, is_unwanted: impl Fn(&Path, &Path, bool) -> bool) -> io::Result<()> {
    folder.walk(Path::new(""), &mut |parent, name, kind| {
        let path = parent.path_of(name);
        if kind.is_symlink()
            && let Some(target) = folder.target_of(name)
            && is_unwanted(name, &target, !leads_to_file(&path))
        {
            std::fs::remove_file(path)?;
        }
        Ok(())
    })
}

/// Hard-links a blob into a snapshot, in place of any symbolic link. If the file system supports no hard links, the
/// blob is moved into the snapshot instead.
pub(super) fn link_without_symlink(folder: &Folder, name: &Path, blob: &Path) -> io::Result<()> {
    // `parent_of` returns the open parent folder and the entry's path. The path is valid only while the folder is open.
    let (_open_snapshot, to) = folder.parent_of(name)?;
    let (_open_blobs, from) = folder.parent_of(blob)?;
    let file = folder.entry(blob)?;

    let existing = if to.is_symlink() { Existing::Replace } else { Existing::Keep };
    folder.hard_link(name, &file, existing).or_else(|_| std::fs::rename(from, to))
}

/// Removes outdated links into the model directory, and prepares the cache for loading `commit`.
///
/// A link is outdated if it dangles, or if one of these objects is about to replace its target with another version.
pub(crate) fn withdraw<'a>(
    cache: &HubCache,
    commit: &str,
    objects: impl IntoIterator<Item = &'a Object>,
) -> Result<()> {
    // Map each file of the model directory to the only entry of the cache that may link to it from now on.
    let mut new_destinations: HashMap<PathBuf, PathBuf> = HashMap::new();
    for object in objects {
        if let Ok(destination) = paths::destination(cache, object) {
            new_destinations.insert(paths::staged(object), destination);
        }
    }

    change(cache, |folder| {
        // The file `LOADED` names the commit that the ready files (the records of downloaded blocks) describe. From
        // now on they describe `commit`, so the old contents of `LOADED` must go.
        //
        // If the branch still names another commit, write the new commit into `LOADED` now. Programs continue to use
        // the other commit, which keeps all its files, and `LOADED` shows that the ready files do not describe that
        // commit. Otherwise remove `LOADED` until clients can find the new files.
        let has_other_commit = cached_commit(cache).is_some_and(|cached| cached != commit);
        if has_other_commit {
            folder.write(LOADED.as_ref(), commit.as_bytes())?;
        } else {
            folder.remove(LOADED.as_ref())?;
        }

        // Create the snapshot folder now, so that the user can remove the model even before any file is complete: `hf
        // cache rm` finds a model by its snapshots. Do not create the folder if the requested revision is a commit,
        // because a client that is given a commit would mistake the empty snapshot for the whole model.
        if !is_commit(&cache.revision) {
            folder.child(&paths::snapshot(cache, commit))?;
        }

        remove_links(folder, |name, target, is_broken| {
            // Each version of a file has its own blob. So if the link is not at the new version's destination, it
            // belongs to another version, and must not lead to the new bytes.
            let is_other_version =
                new_destinations.get(target).is_some_and(|destination| destination != name);
            target.starts_with(HubCache::MODEL_DIR) && (is_broken || is_other_version)
        })
    })
}

/// Removes all links into the model directory, so that the clients fetch these files themselves.
pub fn unlink_staged(cache: &HubCache) -> Result<()> {
    change(cache, |folder| {
        remove_links(folder, |_, target, _| target.starts_with(HubCache::MODEL_DIR))?;
        remove_broken_links(folder)
    })
}

/// Links an object's entry in the cache to its file in the model directory, so that clients find the file. Does nothing
/// if the cache of Hugging Face already contains the blob.
pub(crate) fn link_staged(cache: &HubCache, object: &Object) -> Result<()> {
    change(cache, |folder| {
        let destination = paths::destination(cache, object)?;
        // A blob is named after its contents, so an existing blob is kept, whoever created it. An entry in a ModelScope
        // snapshot may hold an earlier version, so it is always replaced.
        if cache.hub == Hub::ModelScope || !folder.path().join(&destination).exists() {
            folder.link(&destination, &paths::staged(object), Existing::Replace)?;
        }
        Ok(())
    })
}

/// Links the names of these objects in the snapshot to their blobs, if the blobs exist. An existing entry that a
/// client or an editor created is left as it is.
///
/// # Errors
/// If the folder of the model cannot be changed.
pub(crate) fn link_snapshot<'a>(
    cache: &HubCache,
    commit: &str,
    objects: impl IntoIterator<Item = &'a Object>,
) -> Result<()> {
    change(cache, |folder| {
        for object in objects {
            link_snapshot_entry(folder, cache, commit, object)?;
        }
        Ok(())
    })
}

/// [`link_snapshot`] for one object.
fn link_snapshot_entry(folder: &Folder, cache: &HubCache, commit: &str, object: &Object) -> io::Result<()> {
    let name = paths::snapshot(cache, commit).join(&object.name);
    let blob = paths::destination(cache, object)?;
    let path = folder.path().join(&name);

    // ModelScope usually stores the file itself in the snapshot, and then there is no blob to link to.
    if name == blob {
        return Ok(());
    }

    // ModelScope's snapshot is shared by all commits, so an existing link there may be of an earlier version.
    let is_outdated = cache.hub == Hub::ModelScope && folder.target_of(&name).is_some();
    let is_up_to_date = !is_outdated && leads_to_file(&path);
    if is_up_to_date || !leads_to_file(&folder.path().join(&blob)) {
        return Ok(());
    }

    if cache.has_no_symlinks && !folder.path().join(&blob).is_symlink() {
        return link_without_symlink(folder, &name, &blob);
    }
    let existing = if path.is_symlink() { Existing::Replace } else { Existing::Keep };
    folder.link(&name, &blob, existing)
}
