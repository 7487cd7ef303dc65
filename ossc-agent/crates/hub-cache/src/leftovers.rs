//! Makes files that belong to no snapshot visible to the tools of Hugging Face.
//!
//! `hf cache ls`, `prune` and `rm` know two kinds of files: the targets of the links in any folder of `snapshots`, and
//! `blobs/*.incomplete` (`scan_cache_dir` in `utils/_cache_manager.py` of huggingface_hub).
//!
//! Therefore a blob that no snapshot links is linked in a separate, "detached" snapshot.
//!
//! A hidden file (an incomplete file in the state directory) is moved to `blobs` until the next load. This is called
//! parking. Linking the hidden file instead would make the tools' scan fail for other users, who cannot enter the
//! file's folder.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::folder::{Existing, Folder, rename_to_new};
use super::paths::{self, BLOBS, SNAPSHOTS};
use ossc_modeldir::{INCOMING_DIR, ModelFiles, STATE_DIR};
use ossc_spec::{Hub, HubCache};

/// Suffix of a hidden file in `blobs`. No client continues such a file, because its name is not that of a blob.
const PARKED: &str = ".hidden.incomplete";

/// Removes each blob that is also hard-linked in a snapshot, if the client uses no symbolic links. Such a client
/// would have moved the blob into the snapshot, and left no blob behind.
///
/// If the blob stayed, a file that the user removes from the snapshot would still take up space. The file would also
/// reappear later, with any edits of the user. Call this after the program's client exits, because the client may copy
/// a blob that it saw.
pub fn remove_moved_blobs(cache: &HubCache) {
    link_unnamed_blobs(cache, cache.has_no_symlinks);
}

/// Makes the detached snapshot link exactly the blobs that no other snapshot contains.
///
/// The links are named like the blobs, so that no program mistakes them for a model. With `removes_moved`, this also
/// removes the blobs that a snapshot contains as hard links (see [`remove_moved_blobs`]).
pub(crate) fn link_unnamed_blobs(cache: &HubCache, removes_moved: bool) {
    try_change(cache, |folder| {
        // The name begins with a dot, so that shell patterns skip it. The name differs for each model, because `hf
        // cache rm` finds a revision by its name alone.
        let real_path = fs::read_link(folder.path())?;
        let detached_name = format!(".ossc-{}", real_path.file_name().unwrap_or_default().display());
        let detached = Path::new(SNAPSHOTS).join(detached_name);

        // Collect what the snapshots refer to: by symbolic link, and by hard link.
        let mut linked_blobs = HashSet::new();
        let mut snapshot_inodes = HashSet::new();
        folder.find(SNAPSHOTS.as_ref())?.walk(SNAPSHOTS.as_ref(), &mut |parent, name, _| {
            if let Some(target) = folder.target_of(name)
                && !name.starts_with(&detached)
            {
                linked_blobs.insert(target);
            }
            snapshot_inodes.insert(inode_of(parent, name)?);
            Ok(())
        })?;

        folder.find(BLOBS.as_ref())?.walk(Path::new(""), &mut |blobs, id, kind| {
            let link = detached.join(id);
            let blob = Path::new(BLOBS).join(id);

            if !kind.is_file() || linked_blobs.contains(&blob) {
                folder.remove(&link)?;
            } else if snapshot_inodes.contains(&inode_of(blobs, id)?) {
                folder.remove(&link)?;
                if removes_moved {
                    folder.remove(&blob)?;
                }
            } else if paths::is_id(&id.to_string_lossy()) {
                folder.link(&link, &blob, Existing::Keep)?;
            }
            Ok(())
        })?;

        // This fails, as it should, if the detached snapshot contains links.
        fs::remove_dir(folder.find(SNAPSHOTS.as_ref())?.path_of(&detached))
    });
}

/// Runs `work` in a cache of Hugging Face. Ignores errors: they do not affect programs, and the cache may be read-only.
fn try_change(cache: &HubCache, work: impl FnOnce(&Folder) -> io::Result<()>) {
    if cache.hub == Hub::HuggingFace {
        paths::change(cache, work).ok();
    }
}

fn inode_of(parent: &Folder, name: &Path) -> io::Result<u64> {
    parent.path_of(name).symlink_metadata().map(|metadata| metadata.ino())
}

fn incoming() -> PathBuf {
    [HubCache::MODEL_DIR, STATE_DIR, INCOMING_DIR].iter().collect()
}

/// Moves the hidden files of a locked model directory to `blobs`. They keep their inodes, so their ready files stay
/// valid.
pub(crate) fn park_hidden_files(cache: &HubCache, model: Option<&ModelFiles>) {
    try_change(cache, |folder| {
        let model_inodes: HashSet<_> =
            model.iter().flat_map(|model| model.files()).map(|file| file.inode().ino).collect();

        folder.find(&incoming())?.walk(Path::new(""), &mut |parent, name, _| {
            // On a file system that several nodes may share, the extension identifies a node. Leave the files of other
            // nodes alone, because those nodes may still be loading.
            if name.extension().is_some() && !model_inodes.contains(&inode_of(parent, name)?) {
                return Ok(());
            }

            let parked = format!("{}{PARKED}", name.display());
            fs::rename(parent.path_of(name), folder.child(BLOBS.as_ref())?.path().join(parked))
        })
    });
}

/// Undoes [`park_hidden_files`]. Replaces no file, because a load may be running.
pub(crate) fn restore_hidden_files(cache: &HubCache) {
    try_change(cache, |folder| {
        let incoming = folder.find(&incoming())?;
        folder.find(BLOBS.as_ref())?.walk(Path::new(""), &mut |blobs, name, _| {
            if let Some(hidden) = name.to_string_lossy().strip_suffix(PARKED) {
                // The rename fails if a running load uses that name, and then the file stays parked.
                rename_to_new(&blobs.path_of(name), &incoming.path_of(hidden.as_ref())).ok();
            }
            Ok(())
        })
    });
}
