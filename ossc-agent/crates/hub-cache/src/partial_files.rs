//! Lets ossc and a model hub's client resume each other's interrupted downloads.
//!
//! A user may interrupt the download of a client such as llama.cpp, and then start ossc, or the other way round.
//! Neither side should fetch the same gigabytes again.
//!
//! Until a blob (`blobs/ID`) is complete, the client appends to a *partial file*:
//! - `blobs/ID.incomplete` in huggingface_hub before 1.18 (`_download_to_tmp_and_move` in `file_download.py`).
//! - `blobs/ID.downloadInProgress` in llama.cpp (`common/download.cpp`).
//!
//! A load writes its blocks out of order. So it cannot append to a partial file, and fills a hidden file of its own. At
//! its start, the load copies the partial file into the hidden file. When the blob is complete, the load removes the
//! partial file. If the load ends early, it extends the partial file instead.

use std::fs;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, fallocate};

use super::folder::Folder;
use super::leftovers::{park_hidden_files, restore_hidden_files};
use super::model_dir::open_model_dir;
use super::paths;
use crate::error::Result;
use ossc_base::{BlockIndex, ByteSize, Object};
use ossc_modeldir::{File, FileRecord, Marker, ModelFiles, Staging};
use ossc_spec::{Hub, HubCache};
use ossc_sys::file::{AlignedBuffer, FreeSpace};
use ossc_sys::procfs::fd_path;

const HUGGINGFACE_HUB_SUFFIX: &str = "incomplete";
const LLAMA_CPP_SUFFIX: &str = "downloadInProgress";
/// The suffix that a partial file has while a load writes it. If the load is killed, the leftover file resembles
/// those that huggingface_hub leaves since version 1.18.
const TEMPORARY_SUFFIX: &str = "ossc.incomplete";
/// The time limit for writing the partial files when `run` exits, because the user is waiting for that exit.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether this process holds the lock file that a client takes before it downloads a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlobLock {
    Held,
    NotHeld,
}

/// The name of an object's partial file with this suffix. Only caches of Hugging Face contain partial files.
fn name_of(cache: &HubCache, object: &Object, suffix: &str) -> Option<PathBuf> {
    let blob = paths::destination(cache, object).ok()?;
    if cache.hub == Hub::HuggingFace { Some(blob.with_extension(suffix)) } else { None }
}

/// Opens a partial file, unless it is a symbolic link or has several hard links.
///
/// ossc may run as root in a user's cache. The user could otherwise plant a link to a file that only root may read.
fn open(folder: &Folder, name: &Path) -> Option<fs::File> {
    let entry = folder.entry(name).ok()?;
    let metadata = entry.metadata().ok()?;
    if !metadata.is_file() || metadata.nlink() != 1 {
        return None;
    }
    fs::File::open(fd_path(&entry)).ok()
}

/// Whether it is certain that no client is writing a partial file. That is so if this process holds the blob's lock,
/// or if no other process has the file open.
fn is_idle(partial: &fs::File, lock: BlobLock) -> bool {
    lock == BlobLock::Held || matches!(ossc_sys::lease::is_open_elsewhere(partial.as_fd()), Ok(false))
}

/// How many bytes of a partial file can be used, for an object of `size` bytes.
///
/// Returns 0 if the file has a hole or already has the full size. Both are signs that the file was written out of
/// order, which the downloaders `hf_transfer` and `hf_xet` do.
fn valid_length(partial: &fs::File, size: u64) -> io::Result<u64> {
    let length = partial.metadata()?.len();
    if length >= size || ossc_sys::file::has_hole(partial)? {
        return Ok(0);
    }
    Ok(length)
}

/// The length of the longest partial file from which a load of this object can resume.
#[must_use]
pub fn partial_length(cache: &HubCache, object: &Object) -> u64 {
    let Ok(folder) = Folder::open(&cache.folder) else { return 0 };
    let length_of = |suffix| {
        let partial = open(&folder, &name_of(cache, object, suffix)?)?;
        valid_length(&partial, object.size).ok()
    };
    [HUGGINGFACE_HUB_SUFFIX, LLAMA_CPP_SUFFIX].into_iter().filter_map(length_of).max().unwrap_or(0)
}

/// Copies the whole blocks of the clients' partial files into the hidden files of a load.
///
/// Only objects with a digest are resumed, because the digest later verifies the copied bytes.
pub fn resume_partial_files(cache: &HubCache, model: &ModelFiles) {
    let Ok(folder) = Folder::enter(cache) else { return };
    let may_resume =
        |file: &&File| file.lacks_bytes() && !file.is_visible() && file.object().digest.is_some();

    for file in model.files().iter().map(AsRef::as_ref).filter(may_resume) {
        let names =
            [HUGGINGFACE_HUB_SUFFIX, LLAMA_CPP_SUFFIX].map(|suffix| name_of(cache, file.object(), suffix));
        for partial in names.iter().flatten().filter_map(|name| open(&folder, name)) {
            let name = file.name();
            match copy_blocks(&partial, file) {
                Ok(0) => {}
                Ok(bytes) => tracing::info!(
                    event = "partial_file_resumed",
                    file = %name,
                    bytes = %ByteSize(bytes),
                    "resuming from a partial file in the hub's cache"
                ),
                Err(error) => tracing::info!(
                    event = "partial_file_ignored",
                    file = %name,
                    %error,
                    "cannot resume from a partial file in the hub's cache; fetching the whole file"
                ),
            }
        }
    }
}

/// Copies the whole blocks that `file` lacks from a partial file. Returns the number of bytes that became ready.
fn copy_blocks(partial: &fs::File, file: &File) -> io::Result<u64> {
    let layout = file.layout();
    let ready_before = file.ready().bytes();
    let mut buffer = AlignedBuffer::default();

    // Pass the size plus one, so that `valid_length` accepts a partial file of the full size too. A client leaves
    // such a file if it is killed just before it renames the file to the blob.
    let length = valid_length(partial, layout.size().saturating_add(1))?;
    for block in layout.blocks() {
        if layout.range_of(block).end() <= length && !file.ready().is_ready(block) {
            file.copy_block(partial, block, None, &mut buffer).map_err(io::Error::other)?;
        }
    }
    Ok(file.ready().bytes() - ready_before)
}

/// Removes the partial files of a complete blob, because no client would remove them.
pub(crate) fn remove_partial_files(cache: &HubCache, object: &Object, lock: BlobLock) {
    let names = [HUGGINGFACE_HUB_SUFFIX, LLAMA_CPP_SUFFIX, TEMPORARY_SUFFIX]
        .map(|suffix| name_of(cache, object, suffix));
    for name in names.iter().flatten().filter(|name| cache.folder.join(name).exists()) {
        if let Ok(folder) = Folder::enter(cache)
            && open(&folder, name).is_some_and(|partial| is_idle(&partial, lock))
        {
            // Ignore a failure, because the cache may be read-only.
            folder.remove(name).ok();
        }
    }
}

/// Writes the beginning of each incomplete file as a partial file, from which the hub's client can resume.
///
/// Call this after the load has ended. A hidden file is then removed if its partial file has at least half of the
/// downloaded bytes. All hidden files are removed if the disk has no room for the client's own download.
///
/// `client_downloads_next` says that the client is about to download the files. In that case, all hidden files are
/// removed, and writing the partial files has no time limit.
///
/// # Errors
/// If a file cannot be removed.
pub fn write_partial_files(cache: &HubCache, model: &ModelFiles, client_downloads_next: bool) -> Result<()> {
    // The model directory is a mount point, as for a model in memory. Files cannot be moved out of it.
    if paths::is_mounted(cache) {
        return Ok(());
    }

    // The hidden files may have been moved to `blobs` (see the end of this function). Move them back first.
    restore_hidden_files(cache);
    free_missing_blocks(model);

    let incomplete: Vec<_> = model.files().iter().filter(|file| !file.is_complete()).collect();
    // A file's generation counts how often blocks were discarded as wrong. Wrong blocks may have come from the partial
    // file. Clients do not verify a partial file, so remove it.
    for file in incomplete.iter().filter(|file| file.generation() > 0) {
        remove_partial_files(cache, file.object(), BlobLock::NotHeld);
    }

    let sum_of_incomplete =
        |bytes: fn(&File) -> u64| incomplete.iter().map(|file| bytes(file)).fold(0, u64::saturating_add);
    // A client may ignore the partial files and download each file whole, so set that much space aside first. Write
    // the partial files only if the remaining space can hold them.
    let free = FreeSpace::bytes_in(model.model_dir()).unwrap_or(u64::MAX);
    let spare_bytes = free.checked_sub(sum_of_incomplete(|file| file.size()));
    let ready_bytes = sum_of_incomplete(|file| file.ready().bytes());
    let has_room = spare_bytes.is_some_and(|spare_bytes| spare_bytes >= ready_bytes);

    let deadline = if client_downloads_next { None } else { Some(Instant::now() + COPY_TIMEOUT) };
    let mut handed_over = Vec::new();
    if has_room {
        for file in &incomplete {
            match write_partial(cache, file, deadline) {
                // The partial file has at least half of the downloaded bytes, so discard the hidden file. It would be a
                // second copy of these bytes, and the client would never remove it.
                Ok(length) if length.saturating_mul(2) >= file.ready().bytes() => {
                    handed_over.push(file.name());
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(
                    event = "partial_file_not_written",
                    file = %file.name(),
                    %error,
                    "cannot hand a partial file over to the hub's client"
                ),
            }
        }
    }

    // The next load normally recognizes an interrupted load by the hidden files. Some of those files are about to be
    // removed, so leave a marker instead. Without the marker, the next load is only slower.
    if !handed_over.is_empty() && !client_downloads_next {
        Marker::Stopped.write(model.model_dir(), "").ok();
    }

    let client_needs_space = spare_bytes.is_none();
    let is_needless =
        |object: &Object| client_downloads_next || client_needs_space || handed_over.contains(&&object.name);
    let discarded = discard(cache, &model.staging(), is_needless);
    // Move the remaining hidden files to `blobs`, where `hf cache ls` and `hf cache prune` can see them.
    park_hidden_files(cache, Some(model));
    discarded
}

/// Removes the incomplete files of an earlier load, which may take the space that the client needs.
///
/// # Errors
/// If another load holds the lock of the model directory, or a file cannot be removed.
pub fn discard_hidden_files(cache: &HubCache) -> Result<()> {
    let staging = Staging::lock(&cache.model_dir(), open_model_dir(cache)?, Duration::ZERO)?;
    discard(cache, &staging, |_| true)
}

/// Removes the hidden files of the objects that `is_needless` selects.
fn discard(cache: &HubCache, staging: &Staging, is_needless: impl Fn(&Object) -> bool) -> Result<()> {
    let records = staging.records()?;
    let needless = records.iter().filter(|record| !record.is_complete() && is_needless(record.object()));

    // ModelScope's client keeps a model in one folder, the snapshot, and updates the files there in place. A later load
    // needs ossc's record of such a file to tell that the file is stale. So if an object updates a file of the
    // snapshot, keep the record and discard only the data.
    let snapshot = paths::snapshot_dir(cache, &cache.revision);
    let is_update =
        |record: &&FileRecord| cache.hub == Hub::ModelScope && snapshot.join(&record.object().name).exists();
    let (updates, others): (Vec<_>, Vec<_>) = needless.partition(is_update);

    staging.discard_data(updates)?;
    Ok(staging.discard(others)?)
}

/// Frees the disk space that was preallocated for the blocks that have not been downloaded.
pub fn free_missing_blocks(model: &ModelFiles) {
    for file in model.files().iter().filter(|file| !file.is_complete()) {
        let Ok(opened) = file.open() else { continue };
        let layout = file.layout();
        let missing: Vec<_> = layout
            .blocks()
            .filter(|block| !file.ready().is_ready(*block))
            .map(|block| layout.range_of(block))
            .collect();

        for adjacent in missing.chunk_by(|one, next| one.end() == next.start()) {
            let start = adjacent[0].start();
            let length: u64 = adjacent.iter().map(|range| range.len()).sum();
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            // Ignore a failure, because some file systems do not support holes.
            fallocate(&opened, flags, start.cast_signed(), length.cast_signed()).ok();
        }
    }
}

/// Extends the partial file to cover the downloaded blocks at the beginning of `file`, and returns its new length.
/// Fails if a client is writing the partial file.
fn write_partial(cache: &HubCache, file: &File, deadline: Option<Instant>) -> io::Result<u64> {
    // An engine with a client of its own is taken to be llama.cpp.
    let suffix = if cache.has_own_client { LLAMA_CPP_SUFFIX } else { HUGGINGFACE_HUB_SUFFIX };
    let names = name_of(cache, file.object(), suffix).zip(name_of(cache, file.object(), TEMPORARY_SUFFIX));
    let layout = file.layout();
    // Count the blocks before the first missing block. If no block is missing, leave out the last block, because a
    // client refuses to continue a file that already has the full size.
    let leading_blocks = file.ready().first_missing(0).unwrap_or(layout.block_count().saturating_sub(1));
    let Some((name, temporary)) = names else { return Ok(0) };
    if leading_blocks == 0 {
        return Ok(0);
    }

    let folder = Folder::enter(cache)?;
    let source = file.open()?;
    let earlier = open(&folder, &name);
    let earlier_length = match &earlier {
        Some(partial) if !is_idle(partial, BlobLock::NotHeld) => {
            return Err(io::Error::other("a client is writing it"));
        }
        Some(partial) => valid_length(partial, layout.size())?,
        None => 0,
    };

    // Append to the earlier partial file if possible. Start a new file if there is none, or if the earlier file
    // cannot be opened for writing, for example because it belongs to another user.
    let (blobs, temporary_path) = folder.parent_of(&temporary)?;
    let (_blobs, final_path) = folder.parent_of(&name)?;
    let reopen = |partial: fs::File| {
        if earlier_length == 0 {
            return None;
        }
        fs::File::options().append(true).open(fd_path(&partial)).ok()
    };
    let (mut copy, path, mut length) = match earlier.and_then(reopen) {
        Some(partial) => (partial, final_path.clone(), earlier_length),
        None => {
            let (new, path) = blobs.new_file()?;
            (new, path, 0)
        }
    };

    // Write under the temporary name, because a client may begin to append to the real name at any moment.
    fs::rename(path, &temporary_path)?;
    let mut bytes = Vec::new();
    let is_in_time = |_: &u32| deadline.is_none_or(|deadline| Instant::now() < deadline);
    let appended = (0..leading_blocks).take_while(is_in_time).try_for_each(|block| -> io::Result<()> {
        // The copy may already reach beyond this block, in which case no bytes are appended.
        let end = layout.range_of(BlockIndex(block)).end().max(length);
        bytes.resize(usize::try_from(end - length).map_err(io::Error::other)?, 0);
        source.read_exact_at(&mut bytes, length)?;
        copy.write_all(&bytes)?;
        length = end;
        Ok(())
    });
    drop(copy);

    // Give the copy the real name even after an error, because its bytes so far are valid. But do not replace a
    // partial file that a client has created meanwhile, if that file is in use or longer than the copy.
    let is_in_use_or_longer = |other: &fs::File| {
        !is_idle(other, BlobLock::NotHeld) || valid_length(other, layout.size()).unwrap_or(0) > length
    };
    let keeps_clients_file = open(&folder, &name).as_ref().is_some_and(is_in_use_or_longer);
    if !keeps_clients_file {
        fs::rename(&temporary_path, &final_path)?;
    }
    folder.remove(&temporary)?;

    appended?;
    Ok(length)
}
