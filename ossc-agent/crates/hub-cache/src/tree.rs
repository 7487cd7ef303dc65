//! Tells an offline huggingface_hub that a snapshot lacks files.
//!
//! Offline, the client takes any snapshot for the whole model, unless it has the commit's *tree*: the list of all files
//! in `trees/COMMIT.json` (`_raise_if_incomplete_snapshot` in its `_snapshot_download.py`). A program that starts during
//! a load needs the snapshot early, and the links to incomplete files leave it if the load ends too soon.
//!
//! The client must find our tree only in that case. A load leaves out files that the program does not read, and with
//! the tree the client would miss those too. So the tree waits in [`SPARE`] until the snapshot loses a file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::broken_links::has_broken_link;
use super::folder::{Folder, rename_to_new};
use ossc_base::{Algorithm, Object};
use ossc_spec::is_commit;

/// The tree of the last load that showed incomplete files, in the folder of the model.
const SPARE: &str = ".ossc-tree";
/// The size limit for reading a tree. A listing has at most 200,000 files.
const MAX_BYTES: u64 = 128 << 20;

/// A tree in the client's format (its `_tree_cache.py`).
#[derive(Debug, Serialize)]
pub(super) struct Tree {
    format_version: u32,
    files: BTreeMap<String, Entry>,
    #[serde(flatten)]
    mark: Mark,
}

/// The part of a tree that only ossc writes. The client ignores it.
#[derive(Debug, Serialize, Deserialize)]
struct Mark {
    ossc_commit: String,
}

#[derive(Debug, Serialize)]
struct Entry {
    size: u64,
    /// The name of the blob. For a large file, the client has git's id here, which it does not use for downloads.
    blob_id: String,
    lfs_sha256: Option<String>,
    lfs_size: Option<u64>,
}

impl Tree {
    /// Describes a commit. `objects` must be all its files, because an online client downloads what the tree lists.
    pub(super) fn new<'a>(commit: &str, objects: impl Iterator<Item = &'a Object>) -> Self {
        Self {
            format_version: 1,
            files: objects.map(|object| (object.name.clone(), Entry::of(object))).collect(),
            mark: Mark { ossc_commit: commit.to_owned() },
        }
    }

    /// Stores the tree where [`show_if_partial`] finds it, also in another process.
    pub(super) fn keep_spare(&self, folder: &Folder) -> io::Result<()> {
        folder.write(SPARE.as_ref(), &serde_json::to_vec(self)?)
    }
}

impl Entry {
    fn of(object: &Object) -> Self {
        let id = object.etag.as_str().trim_matches('"');
        let is_large = object.digest.as_ref().is_some_and(|digest| digest.algorithm() == Algorithm::Sha256);
        Self {
            size: object.size,
            blob_id: id.to_owned(),
            lfs_sha256: is_large.then(|| id.to_owned()),
            lfs_size: is_large.then_some(object.size),
        }
    }
}

/// Gives the spare tree to the client if its snapshot has a broken link. Call this before such links are removed.
pub(super) fn show_if_partial(folder: &Folder) -> io::Result<()> {
    let Some(commit) = commit_of_own(folder, SPARE.as_ref()) else { return Ok(()) };
    if !has_broken_link(folder, &commit) {
        return Ok(());
    }

    let (_open_trees, path) = folder.parent_of(&name_of(&commit))?;
    match rename_to_new(&folder.path_of(SPARE.as_ref()), &path) {
        // The client has stored its own tree.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        renamed => renamed,
    }
}

/// Undoes [`show_if_partial`] for a snapshot that has all links again. A tree of the client stays.
pub(super) fn withdraw(folder: &Folder, commit: &str) -> io::Result<()> {
    let name = name_of(commit);
    if commit_of_own(folder, &name).is_some() {
        folder.remove(&name)?;
    }
    Ok(())
}

fn name_of(commit: &str) -> PathBuf {
    Path::new("trees").join(format!("{commit}.json"))
}

/// The commit of the tree in this file, if ossc wrote it.
fn commit_of_own(folder: &Folder, name: &Path) -> Option<String> {
    let mark: Mark = serde_json::from_slice(&folder.read_bytes(name, MAX_BYTES)?).ok()?;
    Some(mark.ossc_commit).filter(|commit| is_commit(commit))
}
