//! Makes files that belong to no snapshot visible to the tools of Hugging Face.
//!
//! `hf cache ls`, `prune` and `rm` see only two kinds of files: the targets of the links in `snapshots`, and
//! `blobs/*.incomplete` (`scan_cache_dir` in `utils/_cache_manager.py` of `huggingface_hub`). Any other file that ossc
//! leaves would take up space that these tools can neither show nor free.
//!
//! So if no snapshot links a blob, this module links the blob in an extra snapshot, the *detached* snapshot.
//!
//! ossc keeps incomplete files hidden in its private state directory. Between two loads, this module *parks* them in
//! `blobs`, under names that end in `.incomplete`. A link to a hidden file would not do. Other users cannot enter the
//! state directory, so the tools' scan would fail for them.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::folder::{Existing, Folder, rename_to_new};
use super::paths::{self, BLOBS, SNAPSHOTS};
use ossc_modeldir::{INCOMING_DIR, ModelFiles, STATE_DIR};
use ossc_spec::{Hub, HubCache};

/// The suffix of a parked file. No client tries to resume such a file, because the rest of its name is not a blob's
/// id.
const PARKED: &str = ".hidden.incomplete";

/// What happens to the blobs that a snapshot contains as hard links (see [`remove_moved_blobs`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MovedBlobs {
    Keep,
    Remove,
}

/// Removes the blobs that the hub's client would have moved into a snapshot.
///
/// A client that uses no symbolic links moves each blob into the snapshot. ossc makes a hard link there instead, so the
/// blob remains. For any other client, this function only updates the detached snapshot.
///
/// If the blob stayed, a file that the user removes from the snapshot would still take up space. A later load would
/// also link the blob into the snapshot again, including any edits of the user.
///
/// Call this only after the program's client has exited, because the client may still copy a blob that it has seen.
pub fn remove_moved_blobs(cache: &HubCache) {
    let moved = if cache.has_no_symlinks { MovedBlobs::Remove } else { MovedBlobs::Keep };
    link_unnamed_blobs(cache, moved);
}

/// Makes the detached snapshot link exactly the blobs that no other snapshot contains.
///
/// The links are named like the blobs, so that no program mistakes them for a model.
pub(crate) fn link_unnamed_blobs(cache: &HubCache, moved: MovedBlobs) {
    try_change(cache, |folder| {
        // The name begins with a dot, so that shell patterns skip it. It includes the name of the model's folder,
        // because `hf cache rm` finds a revision by its name alone, and must not confuse the snapshots of two models.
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

            // The detached snapshot needs no link to a blob that a snapshot has as a symbolic link or as a hard link.
            // It links every other file that is named like a blob.
            if !kind.is_file() || linked_blobs.contains(&blob) {
                folder.remove(&link)?;
            } else if snapshot_inodes.contains(&inode_of(blobs, id)?) {
                folder.remove(&link)?;
                if moved == MovedBlobs::Remove {
                    folder.remove(&blob)?;
                }
            } else if paths::is_id(&id.to_string_lossy()) {
                folder.link(&link, &blob, Existing::Keep)?;
            }
            Ok(())
        })?;

        // Remove the detached snapshot if it is empty. Otherwise this call fails, and `try_change` ignores the error.
        fs::remove_dir(folder.find(SNAPSHOTS.as_ref())?.path_of(&detached))
    });
}

/// Runs `work` if the cache is that of Hugging Face. Errors are ignored, because they do not affect programs, and
/// because the cache may be read-only.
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

/// Moves the hidden files of a locked model directory to `blobs`.
///
/// The files keep their inodes, so the records of their downloaded blocks stay valid. `model` has the files of this
/// process's load, if there is such a load.
pub(crate) fn park_hidden_files(cache: &HubCache, model: Option<&ModelFiles>) {
    try_change(cache, |folder| {
        let model_inodes: HashSet<_> =
            model.iter().flat_map(|model| model.files()).map(|file| file.inode().ino).collect();

        folder.find(&incoming())?.walk(Path::new(""), &mut |parent, name, _| {
            // On a file system that several nodes may share, a hidden file has an extension that identifies its node.
            // Leave the files of other nodes alone, because those nodes may still be loading.
            if name.extension().is_some() && !model_inodes.contains(&inode_of(parent, name)?) {
                return Ok(());
            }

            let parked = format!("{}{PARKED}", name.display());
            fs::rename(parent.path_of(name), folder.child(BLOBS.as_ref())?.path().join(parked))
        })
    });
}

/// Undoes [`park_hidden_files`]. An existing hidden file is never replaced, because a running load may be writing it.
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
