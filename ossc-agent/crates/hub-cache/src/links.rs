//! Finds, removes and replaces links in the folder of a model.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::folder::Folder;
use super::paths::{self, BLOBS, SNAPSHOTS};
use ossc_config::HubCache;

/// Removes the links to blobs and to files of the model directory that are gone.
pub(super) fn remove_broken_links(folder: &Folder) -> io::Result<()> {
    remove_links(folder, |_, target, is_broken| {
        is_broken && (target.starts_with(HubCache::MODEL_DIR) || target.starts_with(BLOBS))
    })
}

/// Removes the symbolic links that `is_unwanted` selects by their name, their target, and whether they lead nowhere.
pub(super) fn remove_links(
    folder: &Folder,
    is_unwanted: impl Fn(&Path, &Path, bool) -> bool,
) -> io::Result<()> {
    folder.walk(Path::new(""), &mut |parent, name, kind| {
        let at = parent.path().join(name.file_name().unwrap_or_default());
        match kind.is_symlink().then(|| paths::target_of(&at)).flatten() {
            Some(target) if is_unwanted(name, &target, !at.exists()) => std::fs::remove_file(at),
            _ => Ok(()),
        }
    })
}

/// Gives a blob its name in a snapshot as a hard link, in place of any symbolic one. Moves it on a file system that has neither.
pub(super) fn link_without_symlink(folder: &Folder, name: &Path, blob: &Path) -> io::Result<()> {
    let ((_snapshot, to), (_blobs, from)) = (folder.parent_of(name)?, folder.parent_of(blob)?);
    folder.hard_link(name, &folder.entry(blob)?, to.is_symlink()).or_else(|_| std::fs::rename(from, to))
}

/// The entries to which the symbolic links of the snapshots lead.
fn linked_blobs(folder: &Folder) -> io::Result<HashSet<PathBuf>> {
    let mut linked = HashSet::new();
    folder.find(SNAPSHOTS.as_ref())?.walk(Path::new(""), &mut |parent, name, _| {
        linked.extend(paths::target_of(&parent.path().join(name.file_name().unwrap_or_default())));
        Ok(())
    })?;
    Ok(linked)
}

/// Removes the blobs that [`link_without_symlink`] has left, as a client would have moved them. With such a name, a file that the user
/// has removed would keep its space, and return with its edits. To be called when the program's client has ended, which may copy a blob
/// that it has seen.
pub fn remove_moved_blobs(cache: &HubCache) {
    let remove = || -> io::Result<()> {
        let (folder, mut inodes) = (Folder::enter(cache)?, HashSet::new());
        let linked = linked_blobs(&folder)?;
        let inode_of = |name: &Path| folder.entry(name)?.metadata().map(|about| about.ino());
        folder.find(SNAPSHOTS.as_ref())?.walk(SNAPSHOTS.as_ref(), &mut |_, name, _| {
            inode_of(name).map(|inode| _ = inodes.insert(inode))
        })?;
        folder.find(BLOBS.as_ref())?.walk(BLOBS.as_ref(), &mut |_, name, kind| {
            let is_moved = kind.is_file() && !linked.contains(name) && inodes.contains(&inode_of(name)?);
            if is_moved { folder.remove(name) } else { Ok(()) }
        })
    };
    if cache.has_no_symlinks
        && let Err(error) = remove()
    {
        tracing::debug!(event = "moved_blobs_not_removed", %error, "cannot remove the second names of files");
    }
}
