//! Removes and replaces symbolic links in the folder of a model.

use std::io;
use std::path::Path;

use super::folder::Folder;
use super::paths::{self, BLOBS};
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
