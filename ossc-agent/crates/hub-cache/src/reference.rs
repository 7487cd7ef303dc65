//! Points a cached branch to a newly downloaded commit, and back if the download fails.
//!
//! The cache of a model hub such as Hugging Face resembles a Git repository. The *reference* `refs/main` is a file that
//! names the commit of the branch `main`. Offline programs follow the reference, and assume that the commit's snapshot
//! is complete.
//!
//! ossc may move the reference before the new snapshot is complete, so that a program can start during the download. If
//! this update fails, the reference must move back, or offline programs would lose the complete model that they had. So
//! the earlier commit is recorded first. If the branch is new, there is no earlier commit, and a failure removes the
//! reference instead.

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

/// Records the branch's current commit before the branch moves to `commit`, so that `abandon` can undo the move.
pub(crate) fn remember(cache: &HubCache, commit: &str) -> Result<()> {
    let Some(current) = cached_commit(cache) else { return Ok(()) };
    if cache.hub != Hub::HuggingFace || current == commit {
        return Ok(());
    }

    change(cache, |folder| {
        let earlier = match read_update(folder) {
            // An earlier download of `current` never finished. So keep the commit from before that download.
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

/// Undoes the move of a branch if the branch's snapshot has lost files.
///
/// The snapshot of a model in memory has links to the files in memory. These links dangle once the files are gone.
///
/// The branch is then pointed back to `earlier`, or removed if `earlier` is `None`. Otherwise an offline client would
/// mistake the remaining files for the whole model.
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
        // Fail if the snapshot does not exist.
        folder.find(&Path::new(SNAPSHOTS).join(commit))?;
        folder.write(&Path::new(REFS).join(&cache.revision), commit.as_bytes())
    })
}

/// Ends the complete update that `remember` or `remember_absence` recorded, by deleting the record.
pub(crate) fn confirm(folder: &Folder) -> io::Result<()> {
    if read_update(folder).is_some() { folder.remove(UPDATE_FILE.as_ref()) } else { Ok(()) }
}

/// Like [`confirm`] for an incomplete update, whose branch moves back to its earlier commit.
///
/// A branch that the hub's own client has moved in the meantime is left alone.
pub(crate) fn abandon(folder: &Folder) -> io::Result<()> {
    let Some(Update { branch, earlier, new }) = read_update(folder) else { return Ok(()) };
    let reference = Path::new(REFS).join(branch);
    let has_snapshot = folder.find(&Path::new(SNAPSHOTS).join(&earlier)).is_ok();

    if folder.read(&reference).is_some_and(|current_commit| current_commit == new) {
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
    /// The hub's own client moves an existing reference when it asks the hub. But the program may exit before that
    /// happens. An offline program must then still find the earlier snapshot.
    Create,
    /// Leave the reference to the client. The snapshot holds only a part of the repository, and a program that tries
    /// the cache first would mistake that part for the whole.
    Unchanged,
}

/// Updates the branch's reference as `reference` says, and records `commit` as the commit that was loaded last.
pub(crate) fn set_commit(
    folder: &Folder,
    cache: &HubCache,
    commit: &str,
    reference: Reference,
) -> io::Result<()> {
    if reference != Reference::Unchanged {
        // Create the snapshot's folder, so that the reference never names a missing folder.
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
