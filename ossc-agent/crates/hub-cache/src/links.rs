//! Maintains the links through which a model hub's client finds the files that ossc loads.
//!
//! For Hugging Face, a snapshot has a link to each blob under the file's real name (see [paths](crate::paths)).
//! ModelScope usually stores the files directly in its snapshot.
//!
//! A file is *staged* while it has a name in the model directory. The cache links to the staged files, so that a client
//! finds them and does not download them again. An outdated link would give the client another version's bytes, or
//! would make the cache seem damaged.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use super::broken_links::leads_to_file;
use super::folder::{Existing, Folder};
use super::paths::{self, BLOBS, LOADED, cached_commit, change};
use super::tree;
use crate::error::Result;
use ossc_base::Object;
use ossc_spec::{Hub, HubCache, is_commit};

/// Removes the dangling links whose target is a blob or a file of the model directory. Clients treat such links as
/// signs of a damaged cache.
pub(super) fn remove_broken_links(folder: &Folder) -> io::Result<()> {
    // The links must go even if the disk is too full for the tree.
    let shown = tree::show_if_partial(folder);
    let removed = remove_links(folder, |_, target, is_broken| {
        is_broken && (target.starts_with(HubCache::MODEL_DIR) || target.starts_with(BLOBS))
    });
    shown.and(removed)
}

/// Removes the symbolic links that `is_unwanted` selects.
///
/// `is_unwanted` receives a link's name, the link's target, and whether the link is broken.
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
        // The model directory records which blocks of its files are downloaded. The file `LOADED` names the commit that
        // these records describe. They are about to describe `commit`, so the old name must go.
        let has_other_commit = cached_commit(cache).is_some_and(|cached| cached != commit);
        if has_other_commit {
            // The branch still points to another commit, which keeps all its files, and which programs continue to use.
            // Writing the new name shows that the records do not describe that other commit.
            folder.write(LOADED.as_ref(), commit.as_bytes())?;
        } else {
            // Name no commit until clients can find the new files.
            folder.remove(LOADED.as_ref())?;
        }

        // `hf cache rm` finds a model by its snapshots. Create the snapshot folder now, so that the user can remove the
        // model before any file is complete. The exception is a revision that is a commit: a client would then mistake
        // the empty snapshot for the whole model.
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

/// Links an object's entry in the cache to its staged file, so that clients find the file.
///
/// Does nothing if the cache of Hugging Face already contains the blob.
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

/// Links the name of one object in the snapshot to its blob (see [`link_snapshot`]).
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

    // The user has set `HF_HUB_DISABLE_SYMLINKS`, so the snapshot should hold the file itself. That is possible only if
    // the blob is a real file, and not a link to a staged file.
    if cache.has_no_symlinks && !folder.path().join(&blob).is_symlink() {
        return link_without_symlink(folder, &name, &blob);
    }
    let existing = if path.is_symlink() { Existing::Replace } else { Existing::Keep };
    folder.link(&name, &blob, existing)
}
