//! Moves files between the model directory and their places in the cache.
//!
//! A complete file is hard-linked into its place, so readers, peers and the page cache keep its inode. Then its name in
//! the model directory is removed. The next agent links it there again when it starts, so that it is served to peers,
//! observed and evicted like the file of any load.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::unistd::geteuid;

use super::contents::Contents;
use super::folder::{Folder, is_privileged};
use super::leftovers::{link_unnamed_blobs, park_hidden_files};
use super::links::{link_staged, link_without_symlink, remove_broken_links};
use super::model_dir::{of_folder, open_model_dir};
use super::partial_files::remove_partial_files;
use super::paths::{self, change, failed, is_mounted};
use super::reference;
use super::stale_files::is_unedited;
use crate::error::Result;
use ossc_base::{Object, error_chain};
use ossc_modeldir::{Condition, FileRecord, ModelFiles, STATE_DIR, Staging};
use ossc_spec::{Hub, HubCache};

/// Mode bits (inode(7)). The files of a load are read-only until they are handed over.
const OWNER_WRITE: u32 = 0o200;
const OTHERS_READ: u32 = 0o004;

/// Hands a complete, visible file of a load over to its place in the cache. Returns false for a model in memory, whose
/// files stay in the model directory.
pub fn place_file(cache: &HubCache, file: &ossc_modeldir::File) -> Result<bool> {
    if is_mounted(cache) {
        return Ok(false);
    }

    // Flush the record first: after a kill, a blob whose ready file is incomplete counts as damaged.
    file.flush_record()?;
    let placed = change(cache, |folder| {
        let object = file.object();
        place(folder, cache, object, &*file.open()?)?;
        remove_partial_files(cache, object, false);
        // Behind a gate, the snapshot needed a symbolic link until now.
        let commit = cache.has_no_symlinks.then(|| paths::loaded_commit(cache)).flatten();
        let (name, blob) = (
            commit.map(|it| paths::snapshot(cache, &it).join(&object.name)),
            paths::destination(cache, object)?,
        );
        match name.filter(|name| folder.target_of(name).as_ref() == Some(&blob)) {
            Some(name) => link_without_symlink(folder, &name, &blob),
            None => Ok(()),
        }
    });
    placed.map(|()| true)
}

/// Removes a file that was handed over from the model directory. The name stays while a symbolic link leads to it, and
/// until [`release_cache`] if the load opens the file by that name.
pub fn unstage(cache: &HubCache, file: &ossc_modeldir::File) -> Result<()> {
    if !file.keeps_descriptor() {
        return Ok(());
    }

    change(cache, |folder| {
        let (destination, staged) = (paths::destination(cache, file.object())?, paths::staged(file.object()));
        if is_mounted(cache) || folder.target_of(&destination).as_ref() == Some(&staged) {
            return Ok(());
        }

        file.set_moved(true);
        folder.remove(&staged)
    })
}

/// Makes `file` the destination of an object. Keeps a blob that a client created.
fn place(folder: &Folder, cache: &HubCache, object: &Object, file: &File) -> io::Result<()> {
    let destination = paths::destination(cache, object)?;
    let (parent, at) = folder.parent_of(&destination)?;
    let is_link =
        folder.target_of(&destination).is_some_and(|target| target.starts_with(HubCache::MODEL_DIR));
    let is_taken = !is_link && at.exists();
    if is_taken && (cache.hub == Hub::HuggingFace || is_at(folder, &destination, file)) {
        return Ok(());
    }
    let about = file.metadata()?;
    // The user may have put another file into the model directory.
    if about.nlink() == 1 && about.mode() & OTHERS_READ != 0 {
        parent.give_file(file, folder)?;
    }
    folder.hard_link(&destination, file, fs::symlink_metadata(&at).is_ok()).or_else(|error| {
        // The file system has no hard links.
        let staged = paths::staged(object);
        if is_at(folder, &staged, file) { fs::rename(folder.parent_of(&staged)?.1, &at) } else { Err(error) }
    })
}

/// Whether `name` below the folder is `file`.
fn is_at(folder: &Folder, name: &Path, file: &File) -> bool {
    is_same(folder.entry(name).and_then(|found| found.metadata()), file.metadata())
}

/// Whether two entries exist, and are one inode.
fn is_same(one: io::Result<fs::Metadata>, other: io::Result<fs::Metadata>) -> bool {
    matches!((one, other), (Ok(one), Ok(other)) if one.dev() == other.dev() && one.ino() == other.ino())
}

/// Makes the destination of a file a symbolic link again, before the file is evicted: a client would take a blob with
/// holes for the file. Fails if the eviction would destroy the user's edits or hard links.
pub fn take_back(cache: &HubCache, file: &ossc_modeldir::File) -> Result<()> {
    // The files of a model in memory never leave the model directory.
    if is_mounted(cache) {
        return Ok(());
    }
    let take_back = || {
        let (folder, object) = (Folder::enter(cache)?, file.object());
        let (destination, staged, opened) =
            (paths::destination(cache, object)?, paths::staged(object), file.open()?);
        let (about, is_placed) = (opened.metadata()?, is_at(&folder, &destination, &opened));
        if !is_unedited(&opened, object) {
            return Err(io::Error::other("the file was edited since it was loaded"));
        }
        let is_staged = is_at(&folder, &staged, &opened);
        if is_staged && !is_placed {
            return Ok(());
        }
        if !is_placed || about.nlink() != 1 + u64::from(is_staged) {
            return Err(io::Error::other("another program has changed the hard links of the file"));
        }
        if !is_staged {
            folder.hard_link(&staged, &opened, true)?;
            folder.parent_of(&staged)?.0.sync()?;
        }
        file.set_moved(false);
        folder.link(&destination, &staged, true)?;
        folder.parent_of(&destination)?.0.sync()
    };
    take_back().map_err(|error| ossc_sys::Error::context("take a file back from the cache")(error).into())
}

/// Removes the destinations of files that `ModelFiles` has found to be damaged, and fetches again.
pub(crate) fn remove_replaced(cache: &HubCache, model: &ModelFiles, linked: &[Object]) -> Result<()> {
    let replaced = linked.iter().filter_map(|object| model.find(&object.name));
    let mut replaced = replaced.filter(|file| file.lacks_bytes());
    change(cache, |folder| {
        replaced.try_for_each(|file| folder.remove(&paths::destination(cache, file.object())?))
    })
}

/// Prepares the model directory for a start. Hands over what earlier loads have left in it, and discards what no load needs. Links
/// those cached files into it again whose condition is `wanted`, and returns their names. `None`: none of this was due,
/// and nothing was written.
///
/// Hands over what earlier loads left in it, and discards what no load needs. Links the cached files whose condition is
/// `wanted` into it again, and returns their names. Returns `None` if none of this was due, and nothing was written.
///
/// `cached` are the cached files of the commit, and `duplicates` are the files that are identical to others. `listed`
/// holds the rest, if the hub was asked.
pub(crate) fn prepare(
    cache: &HubCache,
    commit: &str,
    cached: &[Object],
    duplicates: &[Object],
    others: Option<[&[Object]; 2]>,
    wanted: impl Fn(Condition) -> bool,
) -> Result<Option<HashSet<String>>> {
    let Some(folder) = Folder::enter(cache).ok().filter(|_| !is_mounted(cache)) else {
        return Ok(None);
    };
    fn versions<'a>(lists: impl IntoIterator<Item = &'a [Object]>) -> HashMap<&'a str, &'a Object> {
        lists.into_iter().flatten().map(|object| (object.name.as_str(), object)).collect()
    }
    // overlayfs copies a file of a lower layer when it gets a hard link.
    let is_on_overlay = folder.is_on_overlay();
    let may_link = !is_on_overlay || others.is_some_and(|[missing, _]| !missing.is_empty());
    let contents = Contents::read(cache, commit);
    for blob in others.iter().flat_map(|[missing, _]| *missing).filter_map(|it| contents.lost_blob(it)) {
        folder.remove(&blob).map_err(failed(cache))?;
    }
    let (cached, duplicates) = (versions([cached]), versions([duplicates]));
    let others = others.map(versions);
    let is_in = |objects: &HashMap<&str, &Object>, record: &FileRecord| {
        objects.get(record.object().name.as_str()).is_some_and(|listed| listed.etag == record.object().etag)
    };
    let is_needless = |record: &FileRecord| match &others {
        _ if is_in(&cached, record) => !record.is_complete(),
        _ if is_in(&duplicates, record) => true,
        others => others.as_ref().is_some_and(|others| !is_in(others, record)),
    };
    let to_link = |record: &FileRecord| {
        let file = destination_of(&folder, cache, record).filter(|_| is_in(&cached, record))?;
        // `ModelFiles` opens it for writing, and an eviction would empty it under all of its names.
        let is_own = |about: fs::Metadata| {
            about.nlink() == 1 && (is_privileged() || about.uid() == geteuid().as_raw())
        };
        let condition = record.condition_of(&file);
        let may_be_copied = condition == Condition::Unsynced && is_on_overlay;
        (wanted(condition) && !may_be_copied && file.metadata().is_ok_and(is_own)).then_some(file)
    };

    // Take the lock only if there is something to do.
    let is_due = |record: &FileRecord| {
        is_needless(record)
            || is_damaged(&folder, cache, record)
            || may_link && record.is_complete() && folder.entry(&paths::staged(record.object())).is_ok()
            || to_link(record).is_some()
    };
    if !contents.records().any(is_due) {
        return Ok(None);
    }

    let staging = Staging::lock(&cache.model_dir(), open_model_dir(cache)?, ossc_modeldir::LOCK_TIMEOUT)?;
    let (records, mut linked) = (staging.records()?, HashSet::new());
    settle(&folder, cache, &records).map_err(failed(cache))?;
    for record in records.iter().filter(|record| cache.hub == Hub::ModelScope && is_needless(record)) {
        // A rollback has returned it to the model directory.
        let staged = paths::staged(record.object());
        if folder
            .entry(&staged)
            .is_ok_and(|file| matches!(record.condition_of(&file), Condition::Complete { .. }))
        {
            folder.remove(&staged).map_err(failed(cache))?;
            folder.remove_empty_parents(HubCache::MODEL_DIR.as_ref(), &record.object().name);
        }
    }
    staging.discard(records.iter().filter(|record| is_needless(record)))?;
    for record in records.iter().filter(|record| !is_needless(record)) {
        if to_link(record).is_some_and(|file| staging.link(record, &file).is_ok()) {
            linked.insert(record.object().name.clone());
        }
    }
    Ok(Some(linked))
}

fn destination_of(folder: &Folder, cache: &HubCache, record: &FileRecord) -> Option<File> {
    folder.entry(&paths::destination(cache, record.object()).ok()?).ok()
}

/// Whether the destination of a record is its file, and lacks bytes or has wrong ones.
fn is_damaged(folder: &Folder, cache: &HubCache, record: &FileRecord) -> bool {
    let condition = destination_of(folder, cache, record).map(|file| record.condition_of(&file));
    matches!(condition, Some(Condition::Incomplete | Condition::Damaged))
}

/// Leaves no damaged file in the cache, and no file in the model directory that the cache has or links to. This also converts
/// the caches of version 0.1.0, in which all blobs are symbolic links.
fn settle(folder: &Folder, cache: &HubCache, records: &[FileRecord]) -> io::Result<()> {
    let mut complete = Vec::new();
    for record in records {
        let (object, staged) = (record.object(), paths::staged(record.object()));
        let Ok(destination) = paths::destination(cache, object) else { continue };
        if is_damaged(folder, cache, record) {
            folder.remove(&destination)?;
        }
        let is_file =
            |file: &File| record.is_complete() && file.metadata().is_ok_and(|about| about.is_file());
        let Some(file) = folder.entry(&staged).ok().filter(is_file) else { continue };
        let condition = record.condition_of(&file);
        if condition == Condition::Damaged {
            folder.remove(&staged)?;
            continue;
        }
        let (is_complete, was_placed) =
            (matches!(condition, Condition::Complete { .. }), file.metadata()?.mode() & OWNER_WRITE != 0);
        // At the client's locks, a file that arrives while the load ends has no link.
        if cache.hub == Hub::HuggingFace && is_complete && !was_placed
            || folder.target_of(&destination).as_ref() == Some(&staged)
        {
            place(folder, cache, object, &file)?;
        }
        complete.push((staged, destination, is_complete || condition == Condition::Unsynced, was_placed));
    }

    // This needs a second pass: identical files share a blob, which is in place only after the first one.
    for (staged, destination, is_intact, was_placed) in complete {
        let Ok(file) = folder.entry(&staged) else { continue };
        let has_blob = || {
            destination.starts_with(paths::BLOBS)
                && folder.entry(&destination).and_then(|blob| blob.metadata()).is_ok_and(|it| it.is_file())
        };
        // A client may have removed or replaced the destination of a file that was handed over.
        if is_at(folder, &destination, &file) || is_intact && (was_placed || has_blob()) {
            folder.remove(&staged)?;
        }
    }
    Ok(())
}

/// Returns the cache to its user when a load ends: complete files are handed over, links to hidden ones are removed, and the
/// user can remove the rest with the hub's tools. Without the `model` of a load, does nothing while an agent has the model directory.
pub fn release_cache(cache: &HubCache, model: Option<&ModelFiles>) {
    let release = || -> Result<()> {
        let Ok(folder) = Folder::enter(cache) else { return Ok(()) };
        let model_dir = Path::new(HubCache::MODEL_DIR);
        // Also if a tmpfs is mounted there, which the agent unmounts.
        if folder.find(&model_dir.join(STATE_DIR)).is_err() {
            return remove_broken_links(&folder).map_err(failed(cache));
        }
        let staging = match model {
            Some(model) => {
                // The last save may have set the time of a file, which would count as edited. It has reported any error.
                model.flush_records().unwrap_or_default();
                model.staging()
            }
            None => {
                let root = folder.open_mount(HubCache::MODEL_DIR).map_err(failed(cache))?;
                match Staging::lock(&cache.model_dir(), root, Duration::ZERO) {
                    Err(ossc_modeldir::Error::Busy { .. }) => return Ok(()),
                    locked => locked?,
                }
            }
        };
        let records = staging.records()?;
        let is_complete = match model {
            Some(model) => model.is_complete(),
            None => records.iter().all(FileRecord::is_complete),
        };
        let concluded = reference::conclude(&folder, is_complete);
        let settled = concluded.and(settle(&folder, cache, &records)).and(remove_broken_links(&folder));
        staging.share()?;
        // It would lead to a directory without files.
        ossc_modeldir::model_link::remove(&cache.model_dir());
        let given = folder.find(model_dir).and_then(|model_dir| chown_contents(&model_dir));
        park_hidden_files(cache, model);
        link_unnamed_blobs(cache, false);
        settled.and(given).map_err(failed(cache))
    };
    if let Err(error) = release() {
        tracing::warn!(
            event = "hub_cache_not_cleaned",
            folder = %cache.folder.display(),
            error = error_chain(&error),
            "cannot clean the cache of the hub's clients; the next load does it"
        );
    }
}

/// Removes the empty folders of a model directory, and gives the others and the state to the users of the cache. The next load takes
/// the state over again.
fn chown_contents(model_dir: &Folder) -> io::Result<()> {
    let team = model_dir.team_bits(0o070)? & 0o070;
    let is_own = |about: &fs::Metadata| about.uid() == geteuid().as_raw();
    let is_own_state = is_own(&model_dir.entry(STATE_DIR.as_ref())?.metadata()?);

    model_dir.walk(Path::new(""), &mut |parent, name, kind| {
        let (leaf, is_state) = (Path::new(name.file_name().unwrap_or_default()), name.starts_with(STATE_DIR));
        if kind.is_dir() && !is_state && fs::remove_dir(parent.path_of(name)).is_ok() {
            return Ok(());
        }

        let entry = parent.entry(leaf)?;
        let about = entry.metadata()?;
        match (is_own(&about), about.is_dir()) {
            (true, true) => model_dir.give(&entry, team),
            // The folder of such a file still belongs to this process alone.
            (true, false) if is_state && is_own_state && about.is_file() && about.nlink() == 1 => {
                model_dir.give(&entry, 0)
            }
            _ => Ok(()),
        }
    })
}

/// Lets the clients find a complete, visible file. A file in memory is reached through a symbolic link.
pub(crate) fn show_complete(cache: &HubCache, file: &ossc_modeldir::File) -> Result<()> {
    if place_file(cache, file)? { Ok(()) } else { link_staged(cache, file.object()) }
}

/// Returns a cache to its user, if it contains the model directory of an agent that died.
///
/// `path` is that directory in this process, and `name` is its path in the agent. The keeper service sees other mounts,
/// and reaches the cache only from the directory.
pub fn release_abandoned_cache(path: &Path, name: &Path) {
    let Ok(folder) = Folder::open(&path.join("..")) else { return };
    let Some(cache) = of_folder(&folder.path(), name) else { return };
    // The kernel may release the lock of a killed agent after it has closed the connection to the keeper.
    if is_same(path.metadata(), cache.model_dir().metadata())
        && ossc_modeldir::check_unlocked(path, ossc_modeldir::LOCK_TIMEOUT).is_ok()
    {
        release_cache(&cache, None);
    }
}
