//! Exchanges the beginnings of files with the clients that continue a download.
//!
//! Before 1.18, huggingface_hub appends to `blobs/ID.incomplete` (`_download_to_tmp_and_move` in its `file_download.py`), and llama.cpp to
//! `blobs/ID.downloadInProgress` (`common/download.cpp`). A load writes its blocks out of order, so it cannot use such a file itself. It
//! copies the file at its start, removes it when the blob is complete, and extends it if it ends early. A slow load also extends it
//! meanwhile (`writer`).

mod writer;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use nix::fcntl::{FallocateFlags, fallocate};

pub use self::writer::PartialFileWriter;
use super::folder::{Folder, path_of};
use super::paths;
use crate::error::Error;
use ossc_base::{BlockIndex, ByteRange, ByteSize, Object};
use ossc_config::{Config, Hub, HubCache, Process};
use ossc_modeldir::{FileRecord, ModelFiles, Staging, StartOptions};
use ossc_sys::crc64::Crc64;
use ossc_sys::file::FreeSpace;

const OF_HUGGINGFACE_HUB: &str = "incomplete";
const OF_LLAMA_CPP: &str = "downloadInProgress";
/// Of a partial file while it is written here, or until the watchdog continues a copy that has timed out. huggingface_hub since 1.18 leaves
/// such names when it is killed.
const TEMPORARY: &str = "ossc.incomplete";
/// How long the copies may delay the end of a `run` that its user waits for.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);

fn name_of(cache: &HubCache, object: &Object, suffix: &str) -> Option<PathBuf> {
    let blob = paths::destination(cache, object).ok().filter(|_| cache.hub == Hub::HuggingFace)?;
    Some(blob.with_extension(suffix))
}

/// A name for the blob of an object that no client reads, and that [`remove_partial_files`] removes.
pub(super) fn temporary_name_of(cache: &HubCache, object: &Object) -> Option<PathBuf> {
    name_of(cache, object, TEMPORARY)
}

/// When huggingface_hub's partial file of an object has last changed, if it has one.
pub(super) fn partial_file_time(cache: &HubCache, object: &Object) -> Option<SystemTime> {
    cache.folder.join(name_of(cache, object, OF_HUGGINGFACE_HUB)?).symlink_metadata().ok()?.modified().ok()
}

/// Opens a partial file. The user may have put a link to a file of root in its place.
fn open(folder: &Folder, name: &Path) -> Option<File> {
    let entry = folder.entry(name).ok()?;
    entry.metadata().ok().filter(|about| about.is_file() && about.nlink() == 1)?;
    File::open(path_of(&entry)).ok()
}

/// Whether no client writes a partial file. `has_lock`: this process has the client's lock of the blob.
fn is_idle(partial: &File, has_lock: bool) -> bool {
    has_lock || ossc_sys::lease::is_open_elsewhere(partial.as_fd()).is_ok_and(|is_open| !is_open)
}

/// The length of the partial file of an object of this size. 0 if it was not written in order, as by hf_transfer and hf_xet.
fn valid_length(partial: &File, size: u64) -> io::Result<u64> {
    let length = partial.metadata()?.len();
    Ok(if length >= size || ossc_sys::file::has_hole(partial)? { 0 } else { length })
}

/// Copies the whole blocks of the clients' partial files into the hidden files of a load. The digest of the object checks them.
pub fn resume_partial_files(cache: &HubCache, model: &ModelFiles) {
    let Ok(folder) = Folder::enter(cache) else { return };
    let may_resume = |file: &&ossc_modeldir::File| {
        file.lacks_bytes() && !file.is_visible() && file.object().digest.is_some()
    };
    for file in model.files().iter().map(AsRef::as_ref).filter(may_resume) {
        let names = [OF_HUGGINGFACE_HUB, OF_LLAMA_CPP].map(|suffix| name_of(cache, file.object(), suffix));
        for partial in names.iter().flatten().filter_map(|name| open(&folder, name)) {
            let name = &file.object().name;
            match copy_blocks(&partial, file) {
                Ok(0) => {}
                Ok(bytes) => tracing::info!(
                    event = "partial_file_resumed",
                    file = %name,
                    bytes = %ByteSize(bytes),
                    "continuing a download of the hub's client"
                ),
                Err(error) => tracing::info!(
                    event = "partial_file_ignored",
                    file = %name,
                    %error,
                    "cannot continue a download of the hub's client; fetching the whole file"
                ),
            }
        }
    }
}

/// Returns the number of bytes that the file lacked.
fn copy_blocks(partial: &File, file: &ossc_modeldir::File) -> io::Result<u64> {
    // A client that is killed before its rename leaves the whole file.
    let (layout, length, mut bytes) =
        (file.layout(), valid_length(partial, file.layout().size().saturating_add(1))?, Vec::new());
    let before = file.ready().bytes();
    let blocks =
        (0..layout.block_count()).map(|block| (BlockIndex(block), layout.range_of(BlockIndex(block))));
    for (block, range) in
        blocks.filter(|(block, range)| range.end() <= length && !file.ready().is_ready(*block))
    {
        bytes.resize(usize::try_from(range.len()).map_err(io::Error::other)?, 0);
        partial.read_exact_at(&mut bytes, range.start())?;
        let mut crc64 = Crc64::new(file.object().polynomial);
        crc64.update(&bytes);
        file.write_block_if_missing(block, &bytes, crc64.value()).map_err(io::Error::other)?;
    }
    Ok(file.ready().bytes() - before)
}

/// Removes the partial files of a complete blob, which no client does. `has_lock`: this process has the client's lock of the blob.
pub fn remove_partial_files(cache: &HubCache, object: &Object, has_lock: bool) {
    let names = [OF_HUGGINGFACE_HUB, OF_LLAMA_CPP, TEMPORARY].map(|suffix| name_of(cache, object, suffix));
    for name in names.iter().flatten().filter(|name| cache.folder.join(name).exists()) {
        if let Ok(folder) = Folder::enter(cache)
            && open(&folder, name).is_some_and(|partial| is_idle(&partial, has_lock))
        {
            // The cache may be read-only.
            folder.remove(name).ok();
        }
    }
}

/// Removes the partial files of the files whose blocks were invalidated. They may have the wrong bytes, and clients check none.
fn remove_suspect_files(cache: &HubCache, model: &ModelFiles, has_lock: bool) {
    for file in model.files().iter().filter(|file| file.generation() > 0) {
        remove_partial_files(cache, file.object(), has_lock);
    }
}

/// Leaves the incomplete files of a `run` that has ended to the hub's client: it gets their beginnings as its partial files.
///
/// A file stays for the next load if most of its blocks are further ones, unless the client `is_next`, or the disk is tight. There, the
/// beginnings are moved, as far as they leave room for the client. A file that has all blocks becomes a blob.
///
/// # Errors
/// If a file cannot be removed.
pub fn leave_incomplete_files(config: &Config, model: &ModelFiles, is_next: bool) -> Result<(), Error> {
    let Some(cache) =
        config.hub_cache.as_ref().filter(|cache| config.is_load_optional() && !paths::is_mounted(cache))
    else {
        return Ok(());
    };
    model.files().iter().filter(|file| !file.is_complete()).for_each(|file| free_missing_blocks(file));
    if !config.has_online_client() {
        return Ok(());
    }
    let has_locks = matches!(config.process, Process::RunDownloader(_));
    remove_suspect_files(cache, model, has_locks);
    let deadline = deadline_of(config, is_next);
    if cache.hub == Hub::HuggingFace && !model.is_overtaken() {
        place_late_files(cache, model)?;
    }
    let incomplete: Vec<_> = model.files().iter().filter(|file| !file.is_complete()).collect();
    let sum = |bytes: fn(&ossc_modeldir::File) -> u64| {
        incomplete.iter().map(|file| bytes(file)).fold(0, u64::saturating_add)
    };
    // A client that does not continue a partial file needs the whole size beside it. llama.cpp always continues.
    let needed = if cache.is_for_llama_cpp { 0 } else { sum(|file| file.object().size) };
    let (free, ready) =
        (FreeSpace::bytes_in(model.model_dir()).unwrap_or(u64::MAX), sum(|file| file.ready().bytes()));
    let is_tight = free < needed.saturating_add(ready);
    let mut room = free.saturating_add(ready).saturating_sub(needed);
    let sources: Vec<_> = incomplete.iter().filter_map(|file| Some((*file, file.open().ok()?))).collect();
    if is_tight {
        // No record may name the blocks that are about to be moved.
        discard(cache, &model.staging(), |_| true)?;
    }
    let mut given = Vec::new();
    // A reader that still has a file open must not find holes in its ready blocks.
    let is_read = |source: &File| ossc_sys::lease::is_open_elsewhere(source.as_fd()).unwrap_or(false);
    for (file, source) in sources.iter().filter(|(_, source)| !(is_tight && is_read(source))) {
        let limit = if is_tight { Limit::Bytes(room) } else { Limit::Deadline(deadline) };
        let written = write_partial(cache, file, source, has_locks, limit);
        if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            mark_timed_out_copy(cache, file.object()).ok();
        }
        match written {
            Ok(length) => {
                room = room.saturating_sub(length);
                // The client never removes the hidden file, which would be a second copy of these bytes.
                given.extend(
                    (length.saturating_mul(2) >= file.ready().bytes()).then_some(&file.object().name),
                );
            }
            Err(error) => tracing::debug!(
                event = "partial_file_not_written",
                file = %file.object().name,
                %error,
                "cannot leave the beginning of a file to the hub's client"
            ),
        }
    }
    if incomplete.is_empty() || is_tight || given.is_empty() && !is_next {
        return Ok(());
    }
    discard(cache, &model.staging(), |object| is_next || given.contains(&&object.name))
}

/// Removes the incomplete files of an earlier load, which may take the space that the client needs.
///
/// # Errors
/// If another load has the model directory, or a file cannot be removed.
pub fn discard_hidden_files(cache: &HubCache) -> Result<(), Error> {
    let staging = Staging::lock(&cache.model_dir(), super::open_model_dir(cache)?, Duration::ZERO)?;
    discard(cache, &staging, |_| true)
}

/// Removes the incomplete files of these objects.
fn discard(cache: &HubCache, staging: &Staging, is_needless: impl Fn(&Object) -> bool) -> Result<(), Error> {
    let records = staging.records()?;
    let needless = records.iter().filter(|it| !it.is_complete() && is_needless(it.object()));
    // Their ready files tell which files of the snapshot are stale after the next commit.
    let snapshot = super::snapshot_dir(cache, &cache.revision);
    let is_update =
        |record: &&FileRecord| cache.hub == Hub::ModelScope && snapshot.join(&record.object().name).exists();
    let (updates, others): (Vec<_>, Vec<_>) = needless.partition(is_update);
    staging.discard_data(updates)?;
    Ok(staging.discard(others)?)
}

/// When the work for the client must end, if a user waits for it.
fn deadline_of(config: &Config, is_next: bool) -> Option<Instant> {
    let is_awaited = matches!(config.process, Process::Run | Process::RunElevated(_)) && !is_next;
    is_awaited.then(|| Instant::now() + COPY_TIMEOUT)
}

/// Completes the hidden files whose last blocks have arrived while the load ended, for [`leave_incomplete_files`]. To be called while
/// the keeper still waits, because it then removes the permissions of incomplete files.
///
/// # Errors
/// If such a file cannot be read.
pub fn finalize_late_files(config: &Config, model: &ModelFiles, is_next: bool) -> Result<(), Error> {
    let is_for_client = |cache: &HubCache| cache.hub == Hub::HuggingFace && !paths::is_mounted(cache);
    if !(config.has_online_client() && config.hub_cache.as_ref().is_some_and(is_for_client))
        || model.is_overtaken()
    {
        return Ok(());
    }
    let deadline = deadline_of(config, is_next);
    for file in model.files().iter().filter(|file| !file.is_visible() && file.ready().is_full()) {
        while deadline.is_none_or(|deadline| Instant::now() < deadline) && file.hash_next_block()? {}
        file.finalize()?;
    }
    Ok(())
}

/// Makes blobs of the hidden files that are complete.
fn place_late_files(cache: &HubCache, model: &ModelFiles) -> Result<(), Error> {
    let late: Vec<_> = model.files().iter().filter(|file| !file.is_visible() && file.is_complete()).collect();
    for file in &late {
        model.publish(file.id())?;
        super::place_file(cache, file)?;
        super::unstage(cache, file)?;
    }
    if !late.is_empty() {
        super::release_cache(cache, Some(model));
    }
    Ok(())
}

/// Frees the space that an agent has reserved for the blocks that a file lacks.
fn free_missing_blocks(file: &ossc_modeldir::File) {
    let Ok(opened) = file.open() else { return };
    let layout = file.layout();
    let blocks: Vec<_> = (0..layout.block_count())
        .map(|block| (file.ready().is_ready(BlockIndex(block)), layout.range_of(BlockIndex(block))))
        .collect();
    for run in blocks.chunk_by(|one, next| one.0 == next.0) {
        if let (Some((false, first)), Some((_, last))) = (run.first(), run.last()) {
            punch_hole(&opened, ByteRange::new(first.start(), last.end()));
        }
    }
}

fn punch_hole(file: &File, range: ByteRange) {
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    // Some file systems have no holes.
    fallocate(file, flags, range.start().cast_signed(), range.len().cast_signed()).ok();
}

/// Leaves the sign for [`has_timed_out_copy`].
fn mark_timed_out_copy(cache: &HubCache, object: &Object) -> io::Result<()> {
    let name = name_of(cache, object, TEMPORARY).ok_or(io::ErrorKind::InvalidInput)?;
    let (blobs, at) = Folder::enter(cache)?.parent_of(&name)?;
    fs::rename(blobs.new_file()?.1, at)
}

/// Whether [`leave_incomplete_files`] had no time for the whole beginning of a file.
#[must_use]
pub fn has_timed_out_copy(cache: &HubCache) -> bool {
    let records = ossc_modeldir::file_records(&cache.model_dir()).unwrap_or_default();
    let mut names = records.iter().filter_map(|record| name_of(cache, record.object(), TEMPORARY));
    names.any(|name| cache.folder.join(name).exists())
}

/// [`leave_incomplete_files`] for a load whose process is gone.
///
/// # Errors
/// If another load has the model directory, or its files cannot be opened or removed.
pub fn leave_killed_load(config: &Config, is_next: bool) -> Result<(), Error> {
    let Some(cache) = config.hub_cache.as_ref().filter(|cache| !paths::is_mounted(cache)) else {
        return Ok(());
    };
    let (complete, incomplete): (Vec<_>, Vec<_>) =
        ossc_modeldir::file_records(&cache.model_dir())?.into_iter().partition(FileRecord::is_complete);
    let objects = |records: Vec<FileRecord>| records.iter().map(|record| record.object().clone()).collect();
    let start = StartOptions {
        directory: Some(super::open_model_dir(cache)?),
        excluded: objects(complete),
        keep_edited: true,
        is_offline: true,
        is_download: true,
        is_staging: true,
        is_sparse: true,
        is_cleanup: true,
        ..StartOptions::default()
    };
    match ModelFiles::open_with(&config.files, objects(incomplete), start) {
        Ok(model) => {
            super::release_cache(cache, Some(&model));
            finalize_late_files(config, &model, is_next)?;
            leave_incomplete_files(config, &model, is_next)
        }
        // The next load has begun, and returns the cache at its end.
        Err(ossc_modeldir::Error::Busy { .. }) => Ok(()),
        Err(error) => {
            super::release_cache(cache, None);
            Err(error.into())
        }
    }
}

/// What ends the copy of a partial file early.
#[derive(Clone, Copy)]
enum Limit {
    Deadline(Option<Instant>),
    /// The source is discarded, and each block is freed when it is copied.
    Bytes(u64),
}

/// Extends the partial file of a file to the ready blocks at its beginning, unless it is in use. Returns its length.
fn write_partial(
    cache: &HubCache,
    file: &ossc_modeldir::File,
    source: &File,
    has_lock: bool,
    limit: Limit,
) -> io::Result<u64> {
    let suffix = if cache.is_for_llama_cpp { OF_LLAMA_CPP } else { OF_HUGGINGFACE_HUB };
    let names = name_of(cache, file.object(), suffix).zip(name_of(cache, file.object(), TEMPORARY));
    // A file that has all blocks is not verified yet, and a client refuses to continue it.
    let mut blocks = file.ready().first_missing(0).unwrap_or(0);
    let mut deadline = None;
    match limit {
        Limit::Deadline(time) => deadline = time,
        Limit::Bytes(room) => {
            blocks = (0..blocks)
                .find(|block| file.layout().range_of(BlockIndex(*block)).end() > room)
                .unwrap_or(blocks);
            // Its further blocks make room for the copy.
            punch_hole(
                source,
                ByteRange::new(file.layout().range_of(BlockIndex(blocks)).start(), file.layout().size()),
            );
        }
    }
    let Some((name, temporary)) = names.filter(|_| blocks > 0) else { return Ok(0) };
    let (folder, layout) = (Folder::enter(cache)?, file.layout());
    let (earlier, end) = (open(&folder, &name), layout.range_of(BlockIndex(blocks)).start());
    if earlier.as_ref().is_some_and(|partial| !is_idle(partial, has_lock)) {
        return Err(io::Error::other("a client writes it"));
    }
    let before = earlier.as_ref().map_or(Ok(0), |partial| valid_length(partial, layout.size()))?;
    if before >= end {
        return folder.remove(&temporary).map(|()| before);
    }
    let ((blobs, hidden), (_blobs, visible)) = (folder.parent_of(&temporary)?, folder.parent_of(&name)?);
    // Without the lock, a client may begin to append at any moment.
    let at = if has_lock { &visible } else { &hidden };
    // That of another user may be read-only.
    let reopen = |partial: File| File::options().append(true).open(path_of(&partial)).ok();
    let (mut copy, mut length) = if let Some(partial) = earlier.filter(|_| before > 0).and_then(reopen) {
        fs::rename(&visible, at)?;
        (partial, before)
    } else {
        let (new, path) = blobs.new_file()?;
        fs::rename(path, at)?;
        (new, 0)
    };
    let mut append = || {
        let mut bytes = Vec::new();
        for block in (0..blocks).map(|block| layout.range_of(BlockIndex(block))) {
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            bytes.resize(usize::try_from(block.end().saturating_sub(length)).map_err(io::Error::other)?, 0);
            source.read_exact_at(&mut bytes, length)?;
            if let Limit::Bytes(_) = limit {
                punch_hole(source, block);
            }
            copy.write_all(&bytes)?;
            length = length.max(block.end());
        }
        Ok(length)
    };
    let appended = append();
    drop(copy);
    let is_better =
        |other: &File| !is_idle(other, false) || valid_length(other, layout.size()).unwrap_or(0) > length;
    if !has_lock && !open(&folder, &name).as_ref().is_some_and(is_better) {
        fs::rename(&hidden, &visible)?;
    }
    folder.remove(&temporary).and(appended)
}
