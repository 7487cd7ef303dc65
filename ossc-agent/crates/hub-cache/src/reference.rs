//! Points a cached branch to the loaded commit, and back if an update fails.
//!
//! In a hub's cache, a branch's *reference* is a file that names the branch's commit. A *snapshot* is the folder with
//! the files of one commit.
//!
//! An agent points the branch to the new snapshot before the files are complete. If the update then fails, the branch
//! must move back, or offline programs would lose the complete model that they had. If `run` created the branch,
//! there is no earlier commit. The branch is then removed, so that no program mistakes a part of the model for the
//! whole model.

use std::io;
use std::path::Path;

use super::folder::Folder;
use super::paths::{self, LOADED, REFS, SNAPSHOTS, cached_commit, change, has_reference, is_plain};
use crate::error::Result;
use ossc_spec::{Hub, HubCache, is_commit};

/// File that records an update in three lines: branch, earlier commit and new commit.
const UPDATE_FILE: &str = ".ossc-update";

/// The contents of [`UPDATE_FILE`].
struct Update {
    branch: String,
    /// The commit that the branch named before. Empty for a new branch.
    earlier: String,
    /// The commit that is being loaded.
    new: String,
}

/// Reads the record of an update, if there is a valid one.
fn read_update(folder: &Folder) -> Option<Update> {
    let text = folder.read(UPDATE_FILE.as_ref())?;
    let lines: Vec<_> = text.lines().map(str::to_owned).collect();
    let [branch, earlier, new]: [String; 3] = lines.try_into().ok()?;

    let is_valid = is_plain(&branch) && (is_commit(&earlier) || earlier.is_empty());
    if is_valid { Some(Update { branch, earlier, new }) } else { None }
}

/// Records the commit that the branch names now, because the branch is about to move to `commit`.
pub(crate) fn remember(cache: &HubCache, commit: &str) -> Result<()> {
    let Some(current) = cached_commit(cache) else { return Ok(()) };
    if cache.hub != Hub::HuggingFace || current == commit {
        return Ok(());
    }

    change(cache, |folder| {
        let earlier = match read_update(folder) {
            // This agent takes over an unfinished update, so keep the commit from before that update.
            Some(update) if update.branch == cache.revision && update.new == current => update.earlier,
            _ => current,
        };
        folder.write(UPDATE_FILE.as_ref(), format!("{}\n{earlier}\n{commit}\n", cache.revision).as_bytes())
    })
}

/// If the branch is about to be created for `commit`, records that it did not exist before.
pub(crate) fn remember_absence(cache: &HubCache, commit: &str) -> Result<()> {
    if !has_reference(cache) || cached_commit(cache).is_some() {
        return Ok(());
    }

    change(cache, |folder| {
        folder.write(UPDATE_FILE.as_ref(), format!("{}\n\n{commit}\n", cache.revision).as_bytes())
    })
}

/// Restores the branch if its snapshot has dangling links, as it has once the files of a model in memory are gone.
///
/// The branch is pointed back to `earlier`, or removed if `earlier` is `None`. If the branch stayed, an offline
/// client would mistake the remaining files for the whole model.
pub fn restore_reference(cache: &HubCache, earlier: Option<&str>) -> Result<()> {
    let Some(current) = cached_commit(cache) else { return Ok(()) };
    if !has_reference(cache) {
        return Ok(());
    }

    change(cache, |folder| {
        let mut has_lost_files = false;
        folder.find(&Path::new(SNAPSHOTS).join(&current))?.walk(Path::new(""), &mut |parent, name, _| {
            has_lost_files |= !parent.path_of(name).exists();
            Ok(())
        })?;
        if !has_lost_files {
            return Ok(());
        }

        let reference = Path::new(REFS).join(&cache.revision);
        match earlier {
            Some(earlier) => folder.write(&reference, earlier.as_bytes()),
            None => folder.remove(&reference),
        }
    })
}

/// Points the branch back to an earlier commit, if the cache contains its snapshot.
pub fn return_to_commit(cache: &HubCache, commit: &str) -> Result<()> {
    if !has_reference(cache) {
        return Ok(());
    }

    change(cache, |folder| {
        folder.find(&Path::new(SNAPSHOTS).join(commit))?;
        folder.write(&Path::new(REFS).join(&cache.revision), commit.as_bytes())
    })
}

/// Ends a recorded update. Points the branch back to its earlier commit, unless the update is complete or a client
/// moved the branch meanwhile.
pub(crate) fn conclude(folder: &Folder, is_complete: bool) -> io::Result<()> {
    let Some(Update { branch, earlier, new }) = read_update(folder) else { return Ok(()) };
    let reference = Path::new(REFS).join(branch);
    let has_snapshot = folder.find(&Path::new(SNAPSHOTS).join(&earlier)).is_ok();

    if !is_complete && folder.read(&reference).is_some_and(|named| named == new) {
        if earlier.is_empty() {
            folder.remove(&reference)?;
        } else if has_snapshot {
            folder.write(&reference, earlier.as_bytes())?;
        }
    }

    folder.remove(UPDATE_FILE.as_ref())
}

/// What a load does to the reference of its branch or tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reference {
    /// Point the reference to the loaded commit.
    Move,
    /// Create the reference if it is missing, but do not move an existing reference.
    ///
    /// An existing reference keeps naming the earlier snapshot until a client asks the hub and moves the reference
    /// itself. The program that `run` started may exit before its client does so. A program that later starts offline
    /// must then still find the files of the earlier snapshot.
    Create,
    /// Leave the reference to the client. The snapshot holds only a part of the repository, and a program that tries
    /// the cache first would mistake that part for the whole.
    Unchanged,
}

/// Records the commit of a load in the file `LOADED`, and updates the branch's reference as `reference` says.
pub(crate) fn set_commit(
    folder: &Folder,
    cache: &HubCache,
    commit: &str,
    reference: Reference,
) -> io::Result<()> {
    if reference != Reference::Unchanged {
        folder.child(&paths::snapshot(cache, commit))?;
        let is_kept = reference == Reference::Create && cached_commit(cache).is_some();
        if has_reference(cache) && !is_kept {
            folder.write(&Path::new(REFS).join(&cache.revision), commit.as_bytes())?;
        }
    }

    if cache.model_dir().is_dir() {
        folder.write(LOADED.as_ref(), commit.as_bytes())?;
    }
    Ok(())
}
