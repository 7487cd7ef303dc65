//! Moves files between the model directory and their places in the cache.
//!
//! A hub's client must not find an incomplete blob in its cache. So the agent downloads into the model directory, where
//! the files are [staged](crate::links). Below, a file's record is its ready file.
//!
//! A complete file is *handed over*: it is hard-linked to its place in the cache (its *destination*), and then its
//! staged name is removed. The inode stays the same, so the hand-over does not affect readers, the page cache, or
//! peers.
//!
//! The next agent links the file into the model directory again. That agent can then serve the file to peers, observe
//! its readers, and evict it.
//!
//! A model in memory is the exception. Its model directory is a mounted tmpfs (`is_mounted`), which files cannot leave.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::geteuid;

use super::contents::{Contents, is_right_on_share};
use super::folder::{Existing, Folder, is_privileged};
use super::leftovers::{MovedBlobs, link_unnamed_blobs, park_hidden_files};
use super::links::{link_staged, link_without_symlink, remove_broken_links};
use super::model_dir::{from_folder, open_model_dir};
use super::partial_files::{BlobLock, remove_partial_files};
use super::paths::{self, change, failed, is_mounted};
use super::reference;
use super::stale_files::is_unedited;
use crate::error::Result;
use ossc_base::{Object, error_chain};
use ossc_modeldir::{Condition, FileRecord, ModelFiles, STATE_DIR, Staging};
use ossc_spec::{Hub, HubCache};

/// A mode bit (inode(7)). The files of a load are read-only until they are handed over.
const OWNER_WRITE: u32 = 0o200;

/// How this process knows that a file in the model directory is a file of the model.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// The file belongs to its own load.
    OwnLoad,
    /// A record says so, which the cache's user could have written.
    Record,
}

/// Hands a complete file over to its place in the cache. The file must already have its final name in the model
/// directory.
///
/// Returns false for a model in memory, whose files stay in the model directory.
pub fn place_file(cache: &HubCache, file: &ossc_modeldir::File) -> Result<bool> {
    if is_mounted(cache) {
        return Ok(false);
    }

    // Write the record first. If this process were killed between the two steps, the cache would otherwise have a
    // blob whose record says that it is incomplete, and the next load would treat that blob as damaged.
    file.flush_record()?;

    change(cache, |folder| {
        let object = file.object();
        place(folder, cache, object, &*file.open()?, Evidence::OwnLoad)?;
        // Remove the clients' unfinished downloads of this blob. No client would remove them now that it exists.
        remove_partial_files(cache, object, BlobLock::NotHeld);

        // A client that uses no symbolic links expects the file itself in the snapshot. But while the file was
        // incomplete, the snapshot had to contain a symbolic link to it. Replace that link with the file now.
        let commit = if cache.has_no_symlinks { paths::loaded_commit(cache) } else { None };
        let blob = paths::destination(cache, object)?;
        let Some(commit) = commit else { return Ok(()) };
        let name = paths::snapshot(cache, &commit).join(&object.name);
        if folder.target_of(&name).as_ref() == Some(&blob) {
            link_without_symlink(folder, &name, &blob)?;
        }
        Ok(())
    })?;
    Ok(true)
}

/// Removes the name of a handed-over file from the model directory.
///
/// The name stays in two cases, until [`release_cache`] removes it:
/// - A symbolic link leads to the name.
/// - The load keeps no open descriptor of the file, and so needs the name to open the file.
pub fn unstage(cache: &HubCache, file: &ossc_modeldir::File) -> Result<()> {
    if !file.keeps_descriptor() {
        return Ok(());
    }

    change(cache, |folder| {
        let destination = paths::destination(cache, file.object())?;
        let staged = paths::staged(file.object());
        if is_mounted(cache) || folder.target_of(&destination).as_ref() == Some(&staged) {
            return Ok(());
        }

        // Keep the load from reporting the missing name as a deletion by another program.
        file.set_moved(true);
        folder.remove(&staged)
    })
}

/// Puts `file` at the object's destination in the cache. If a client has already created that blob, the blob stays.
fn place(
    folder: &Folder,
    cache: &HubCache,
    object: &Object,
    file: &File,
    evidence: Evidence,
) -> io::Result<()> {
    let destination = paths::destination(cache, object)?;
    let (parent, path) = folder.parent_of(&destination)?;

    let is_link_to_model_dir =
        folder.target_of(&destination).is_some_and(|target| target.starts_with(HubCache::MODEL_DIR));
    let is_taken = !is_link_to_model_dir && path.exists();
    // Hugging Face names a blob by a hash of its contents, so an existing blob is the right file. For ModelScope, an
    // existing file may be of another version, and stays only if it is this very file.
    if is_taken && (cache.hub == Hub::HuggingFace || is_at(folder, &destination, file)) {
        return Ok(());
    }

    let metadata = file.metadata()?;
    // Give the file the owner and the mode of a new file in the cache. But the user may have put a different file into
    // the model directory, such as a hard link to somebody else's file, which must not become the user's.
    let may_give = evidence == Evidence::OwnLoad || !parent.would_reveal(&metadata)?;
    if metadata.nlink() == 1 && may_give {
        parent.give_file(file, folder)?;
    }

    // A blob that another node has created since the check above stays too, because its engine may be opening it.
    let is_replaced = |found: fs::Metadata| found.is_symlink() || cache.hub != Hub::HuggingFace;
    let existing =
        if fs::symlink_metadata(&path).is_ok_and(is_replaced) { Existing::Replace } else { Existing::Keep };
    let Err(error) = folder.hard_link(&destination, file, existing) else { return Ok(()) };

    // Fall back to moving the file, for a file system without hard links.
    let staged = paths::staged(object);
    if !is_at(folder, &staged, file) {
        return Err(error);
    }
    let (_staged_parent, staged_path) = folder.parent_of(&staged)?;
    fs::rename(staged_path, &path)
}

/// Whether `name` below the folder is `file`.
fn is_at(folder: &Folder, name: &Path, file: &File) -> bool {
    is_same_inode(folder.entry(name).and_then(|found| found.metadata()), file.metadata())
}

/// Whether both entries exist and are the same inode.
fn is_same_inode(first: io::Result<fs::Metadata>, second: io::Result<fs::Metadata>) -> bool {
    match (first, second) {
        (Ok(first), Ok(second)) => first.dev() == second.dev() && first.ino() == second.ino(),
        _ => false,
    }
}

/// Moves a file back to the model directory before its eviction, and leaves a symbolic link at its destination.
///
/// An eviction frees the file's bytes but keeps its size. If the file stayed at its destination, a client would
/// mistake it for the complete file. Fails if the eviction would destroy the user's edits, or empty a hard link that
/// the user has made.
pub fn take_back(cache: &HubCache, file: &ossc_modeldir::File) -> Result<()> {
    // The files of a model in memory never leave the model directory.
    if is_mounted(cache) {
        return Ok(());
    }

    move_to_model_dir(cache, file)
        .map_err(|error| ossc_sys::Error::context("take a file back from the cache")(error).into())
}

/// [`take_back`] for a model on a disk.
fn move_to_model_dir(cache: &HubCache, file: &ossc_modeldir::File) -> io::Result<()> {
    let folder = Folder::enter(cache)?;
    let object = file.object();
    let destination = paths::destination(cache, object)?;
    let staged = paths::staged(object);
    let opened = file.open()?;

    let metadata = opened.metadata()?;
    let is_placed = is_at(&folder, &destination, &opened);
    if !is_unedited(&opened, object) {
        return Err(io::Error::other("the file was edited since it was loaded"));
    }
    let is_staged = is_at(&folder, &staged, &opened);
    // The file was not handed over, so there is nothing to take back.
    if is_staged && !is_placed {
        return Ok(());
    }
    // The file should have its name at the destination, and possibly a second name in the model directory.
    let expected_links = if is_staged { 2 } else { 1 };
    if !is_placed || metadata.nlink() != expected_links {
        return Err(io::Error::other("another program has changed the hard links of the file"));
    }

    // The symbolic link below replaces the file's name at the destination. So first give the file a name in the model
    // directory and sync that name, or else a power loss could leave the file without any name.
    if !is_staged {
        folder.hard_link(&staged, &opened, Existing::Replace)?;
        let (staged_parent, _) = folder.parent_of(&staged)?;
        staged_parent.sync()?;
    }

    file.set_moved(false);
    folder.link(&destination, &staged, Existing::Replace)?;
    let (destination_parent, _) = folder.parent_of(&destination)?;
    destination_parent.sync()
}

/// Removes each damaged file from its place in the cache.
///
/// `linked` are the cached files that were linked into the model directory again. If `model` lacks the bytes of such
/// a file, then the file was found to be damaged, or another node has removed the link. The load fetches it again.
pub(crate) fn remove_replaced(cache: &HubCache, model: &ModelFiles, linked: &[Object]) -> Result<()> {
    change(cache, |folder| {
        for object in linked {
            if let Some(file) = model.find(&object.name)
                && file.lacks_bytes()
                && !is_right_on_share(cache, object)
            {
                folder.remove(&paths::destination(cache, file.object())?)?;
            }
        }
        Ok(())
    })
}

/// The objects that the hub lists for a commit.
#[derive(Clone, Copy)]
pub(crate) struct Listed<'a> {
    /// The objects that the load must fetch.
    pub(crate) missing: &'a [Object],
    /// The other listed objects, which are cached or not needed.
    pub(crate) excluded: &'a [Object],
}

/// Objects by their names.
struct Versions<'a>(HashMap<&'a str, &'a Object>);

impl<'a> Versions<'a> {
    fn new(objects: impl IntoIterator<Item = &'a Object>) -> Self {
        Self(objects.into_iter().map(|object| (object.name.as_str(), object)).collect())
    }

    /// Whether one of the objects has the name and the version of this record.
    fn contains(&self, record: &FileRecord) -> bool {
        let recorded = record.object();
        self.0.get(recorded.name.as_str()).is_some_and(|listed| listed.etag == recorded.etag)
    }
}

/// Prepares the model directory for a new load.
///
/// This function hands over the files that earlier loads left in the directory, and discards the files that no load
/// needs. It then links cached files into the directory, and returns their names. It returns `None` if there was
/// nothing to do.
///
/// - `cached` are the cached files of the commit.
/// - `duplicates` are the files that are identical to other files.
/// - `listed` holds the remaining objects, if the hub was asked.
/// - `wanted` chooses the cached files to link, by their condition (complete, damaged and so on).
pub(crate) fn prepare(
    cache: &HubCache,
    commit: &str,
    cached: &[Object],
    duplicates: &[Object],
    listed: Option<Listed<'_>>,
    wanted: impl Fn(Condition) -> bool,
) -> Result<Option<HashSet<String>>> {
    let Ok(folder) = Folder::enter(cache) else { return Ok(None) };
    if is_mounted(cache) {
        return Ok(None);
    }

    // On overlayfs, a hard link to a file of a lower layer copies the whole file. So a pending hand-over is no reason
    // to do any work there, unless there are files to fetch anyway.
    let is_on_overlay = folder.is_on_overlay();
    let missing = listed.map(|listed| listed.missing).unwrap_or_default();
    let may_hand_over = !is_on_overlay || !missing.is_empty();

    let contents = Contents::read(cache, commit);
    // Remove the blobs whose bytes a power loss has destroyed.
    for object in missing {
        if let Some(blob) = contents.lost_blob(object) {
            folder.remove(&blob).map_err(failed(cache))?;
        }
    }

    let cached = Versions::new(cached);
    let duplicates = Versions::new(duplicates);
    let listed = listed.map(|listed| Versions::new(listed.missing.iter().chain(listed.excluded)));
    // A record is needless if it is an unfinished download of a file that is cached by now, if its file is a
    // duplicate, or if the hub no longer lists its version.
    let is_needless = |record: &FileRecord| {
        if cached.contains(record) {
            return !record.is_complete();
        }
        duplicates.contains(record) || listed.as_ref().is_some_and(|listed| !listed.contains(record))
    };
    let file_to_link = |record: &FileRecord| {
        let file = destination_of(&folder, cache, record)?;
        if !cached.contains(record) {
            return None;
        }
        let condition = record.condition_of(&file);
        // An unsynced file is not linked on overlayfs, where the link might copy the whole file.
        let may_be_copied = condition == Condition::Unsynced && is_on_overlay;
        if wanted(condition) && !may_be_copied && is_safe_to_link(&file) { Some(file) } else { None }
    };

    // Take the lock only if there is something to do.
    let is_complete_and_staged =
        |record: &FileRecord| record.is_complete() && folder.entry(&paths::staged(record.object())).is_ok();
    let needs_work = |record: &FileRecord| {
        is_needless(record)
            || is_damaged(&folder, cache, record)
            || (may_hand_over && is_complete_and_staged(record))
            || file_to_link(record).is_some()
    };
    if !contents.records().any(needs_work) {
        return Ok(None);
    }

    let staging = Staging::lock(&cache.model_dir(), open_model_dir(cache)?, ossc_modeldir::LOCK_TIMEOUT)?;
    let records = staging.records()?;
    settle(&folder, cache, &records).map_err(failed(cache))?;

    if cache.hub == Hub::ModelScope {
        for record in records.iter().filter(|record| is_needless(record)) {
            remove_rolled_back(&folder, record).map_err(failed(cache))?;
        }
    }
    staging.discard(records.iter().filter(|record| is_needless(record)))?;

    let mut linked = HashSet::new();
    for record in records.iter().filter(|record| !is_needless(record)) {
        let Some(file) = file_to_link(record) else { continue };

        // A file that cannot be linked stays in the cache, and is simply not part of this load.
        let is_linked = staging.link(record, &file).is_ok();
        if is_linked {
            linked.insert(record.object().name.clone());
        }
    }
    Ok(Some(linked))
}

/// Whether a cached file may be linked into the model directory.
///
/// The file must have a single name, because an eviction would empty it under all of its names. This process must also
/// own the file or be privileged, because the load opens the file for writing.
fn is_safe_to_link(file: &File) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    metadata.nlink() == 1 && (is_privileged() || metadata.uid() == geteuid().as_raw())
}

/// Removes the staged file of a record if the file is complete.
///
/// The rollback of an unfinished load can return such a file to the model directory.
fn remove_rolled_back(folder: &Folder, record: &FileRecord) -> io::Result<()> {
    let staged = paths::staged(record.object());
    let is_complete = |file: File| matches!(record.condition_of(&file), Condition::Complete { .. });

    if folder.entry(&staged).is_ok_and(is_complete) {
        folder.remove(&staged)?;
        folder.remove_empty_parents(HubCache::MODEL_DIR.as_ref(), &record.object().name);
    }
    Ok(())
}

/// Opens whatever is at the record's destination in the cache, without following a symbolic link.
fn destination_of(folder: &Folder, cache: &HubCache, record: &FileRecord) -> Option<File> {
    folder.entry(&paths::destination(cache, record.object()).ok()?).ok()
}

/// Whether the file at a record's destination is the recorded file, and is incomplete or damaged.
fn is_damaged(folder: &Folder, cache: &HubCache, record: &FileRecord) -> bool {
    let condition = destination_of(folder, cache, record).map(|file| record.condition_of(&file));
    matches!(condition, Some(Condition::Incomplete | Condition::Damaged))
        && !is_right_on_share(cache, record.object())
}

/// A file in the model directory whose record is complete.
struct StagedFile {
    staged: PathBuf,
    destination: PathBuf,
    /// Whether the file is complete, either as recorded or apart from a missing sync to the disk.
    is_intact: bool,
    /// Whether the file was handed over before. Handing a file over makes it writable.
    was_placed: bool,
}

/// Removes damaged files from the cache, and moves complete files out of the model directory.
///
/// Afterwards, the model directory has no file that the cache contains or links to. This also converts a cache that
/// ossc 0.1.0 wrote, in which all blobs are symbolic links into the model directory.
fn settle(folder: &Folder, cache: &HubCache, records: &[FileRecord]) -> io::Result<()> {
    let mut staged_files = Vec::new();
    for record in records {
        if let Some(file) = settle_record(folder, cache, record)? {
            staged_files.push(file);
        }
    }

    // A second pass is needed because identical files share one blob. A file can be removed only once its blob is in
    // place, and another file of the first pass may be the one that provides that blob.
    for file in staged_files {
        unstage_settled(folder, &file)?;
    }
    Ok(())
}

/// Removes the damaged files of a record, and hands over its file if that is due. Returns the file in the model
/// directory, if the record is complete and the file is not damaged.
fn settle_record(folder: &Folder, cache: &HubCache, record: &FileRecord) -> io::Result<Option<StagedFile>> {
    let object = record.object();
    let staged = paths::staged(object);
    let Ok(destination) = paths::destination(cache, object) else { return Ok(None) };

    if is_damaged(folder, cache, record) {
        folder.remove(&destination)?;
    }

    let Ok(file) = folder.entry(&staged) else { return Ok(None) };
    if !record.is_complete() || !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
        return Ok(None);
    }
    let condition = record.condition_of(&file);
    if condition == Condition::Damaged {
        folder.remove(&staged)?;
        return Ok(None);
    }

    let is_complete = matches!(condition, Condition::Complete { .. });
    let was_placed = file.metadata()?.mode() & OWNER_WRITE != 0;
    // Hand the file over in two cases. Usually, its destination is still a symbolic link to the staged file. But a load
    // creates no such link if it holds the client's download locks instead. If that load ended just after it completed
    // the file, the file is complete but was never placed.
    let awaits_placing = cache.hub == Hub::HuggingFace && is_complete && !was_placed;
    if awaits_placing || folder.target_of(&destination).as_ref() == Some(&staged) {
        place(folder, cache, object, &file, Evidence::Record)?;
        remove_partial_files(cache, object, BlobLock::NotHeld);
    }

    let is_intact = is_complete || condition == Condition::Unsynced;
    Ok(Some(StagedFile { staged, destination, is_intact, was_placed }))
}

/// Removes a file from the model directory, if the file was handed over or if an identical file already serves as its
/// blob.
fn unstage_settled(folder: &Folder, file: &StagedFile) -> io::Result<()> {
    let StagedFile { staged, destination, is_intact, was_placed } = file;
    let Ok(opened) = folder.entry(staged) else { return Ok(()) };
    let has_blob = || {
        destination.starts_with(paths::BLOBS)
            && folder
                .entry(destination)
                .and_then(|blob| blob.metadata())
                .is_ok_and(|metadata| metadata.is_file())
    };

    // A file that was handed over before is removed even if it is no longer at its destination, because a client may
    // have removed or replaced the destination since.
    if is_at(folder, destination, &opened) || (*is_intact && (*was_placed || has_blob())) {
        folder.remove(staged)?;
    }
    Ok(())
}

/// Returns the cache to its user when a load ends.
///
/// Complete files are handed over, and links to incomplete files are removed. The remaining files are given to the
/// user, who can then remove them with the hub's tools.
///
/// `model` holds the files of the load that ends. If it is `None` and an agent holds the lock of the model directory,
/// this function does nothing.
pub fn release_cache(cache: &HubCache, model: Option<&ModelFiles>) {
    if let Err(error) = try_release_cache(cache, model) {
        tracing::warn!(
            event = "hub_cache_not_cleaned",
            folder = %cache.folder.display(),
            error = error_chain(&error),
            "cannot clean the hub's cache; the next load retries"
        );
    }
}

fn try_release_cache(cache: &HubCache, model: Option<&ModelFiles>) -> Result<()> {
    let Ok(folder) = Folder::enter(cache) else { return Ok(()) };
    let model_dir = Path::new(HubCache::MODEL_DIR);
    // Without a state directory, there is nothing to hand over. The lookup also fails if a tmpfs is mounted on the
    // model directory, and the agent unmounts that tmpfs itself.
    if folder.find(&model_dir.join(STATE_DIR)).is_err() {
        return remove_broken_links(&folder).map_err(failed(cache));
    }

    let staging = match model {
        Some(model) => {
            // When the load last saved its state, it may have changed a file's modification time. Record that time,
            // or else the file would count as edited. Ignore a failure, because the earlier save has already reported
            // any error.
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

    // A failure of one of these steps does not stop the others. The first error is returned at the end.
    let concluded = if is_complete { reference::confirm(&folder) } else { reference::abandon(&folder) };
    let settled = settle(&folder, cache, &records);
    let unlinked = remove_broken_links(&folder);

    // Let other users read the records.
    staging.share()?;
    // Remove the symbolic link that points to the model directory (see `model_link`), because the directory now has
    // no files.
    ossc_modeldir::model_link::remove(&cache.model_dir());
    let chowned = folder.find(model_dir).and_then(|model_dir| chown_contents(&model_dir));

    // Move the incomplete files to `blobs/`, and link the blobs that no snapshot names. The hub's tools can then see
    // and remove them.
    park_hidden_files(cache, model);
    link_unnamed_blobs(cache, MovedBlobs::Keep);
    concluded.and(settled).and(unlinked).and(chowned).map_err(failed(cache))
}

/// Gives the folders and the state files of a model directory to the cache's user, and removes its empty folders.
///
/// The next load makes itself the owner of the state files again.
fn chown_contents(model_dir: &Folder) -> io::Result<()> {
    // If the directory's group may write in it, the subfolders get all group permissions, too.
    let group_bits = model_dir.team_bits(0o070)? & 0o070;
    let is_own = |metadata: &fs::Metadata| metadata.uid() == geteuid().as_raw();
    let is_own_state = is_own(&model_dir.entry(STATE_DIR.as_ref())?.metadata()?);

    model_dir.walk(Path::new(""), &mut |parent, name, kind| {
        let leaf = Path::new(name.file_name().unwrap_or_default());
        let is_state = name.starts_with(STATE_DIR);
        if kind.is_dir() && !is_state && fs::remove_dir(parent.path_of(name)).is_ok() {
            return Ok(());
        }

        let entry = parent.entry(leaf)?;
        let metadata = entry.metadata()?;
        if !is_own(&metadata) {
            return Ok(());
        }

        if metadata.is_dir() {
            model_dir.give(&entry, group_bits)?;
        } else if is_state && is_own_state && metadata.is_file() && metadata.nlink() == 1 {
            // `walk` visits a folder after its contents, so this file's folder still belongs to this process. No
            // other user can have put the file there, so it is safe to change its owner.
            // A file gets no additional permission bits.
            model_dir.give(&entry, 0)?;
        }
        Ok(())
    })
}

/// Lets the clients find a complete, visible file. A file in memory is reached through a symbolic link.
pub(crate) fn show_complete(cache: &HubCache, file: &ossc_modeldir::File) -> Result<()> {
    if !place_file(cache, file)? {
        link_staged(cache, file.object())?;
    }
    Ok(())
}

/// Returns a cache to its user, if it contains the model directory of an agent that died.
///
/// `path` is the model directory as this process sees it, and `name` is its path as the agent saw it.
///
/// The two paths differ if the caller is the keeper service, because that service has other mounts than the agent. The
/// service can reach the cache only as the parent of `path`.
pub fn release_abandoned_cache(path: &Path, name: &Path) {
    let Ok(folder) = Folder::open(&path.join("..")) else { return };
    let Some(cache) = from_folder(&folder.path(), name) else { return };

    // Wait for the agent's lock to be released. When an agent is killed, the kernel may close its connection to the
    // keeper first, so the keeper may get here while the lock is still held.
    if is_same_inode(path.metadata(), cache.model_dir().metadata())
        && ossc_modeldir::check_unlocked(path, ossc_modeldir::LOCK_TIMEOUT).is_ok()
    {
        release_cache(&cache, None);
    }
}
