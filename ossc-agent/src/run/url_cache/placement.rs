//! Chooses the cache directory that holds one version of a model, and reserves it.
//!
//! `ossc-agent run vllm serve s3://models/m` downloads the model into the user's cache, where each version of the URL
//! has its own directory. To *reserve* a directory is to lock it, so that nobody removes it while the program runs.
//!
//! A directory with a larger choice of files than the program needs is a *superset*. `ossc-agent download --cache`
//! creates such directories. The cache may also have several [places](super::dirs).
//!
//! There are three cases:
//! - A complete copy in another place is used where it is.
//! - A superset is used where it is, if the source is not contacted or if its files cannot be hard-linked.
//! - Otherwise the version gets a directory of its own. That directory starts out with hard links to the unchanged
//!   files of other versions.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use super::dirs::{self, LockedFolder, VersionDir};
use super::version::Version;
use crate::error::Error;
use ossc_base::{Object, total_size};
use ossc_config::{ChosenVersion, UrlCache};
use ossc_load::medium::space_needed;
use ossc_modeldir::{compare_read_only, copy_equal_files, link_equal_files, recorded_objects};
use ossc_sys::file::FreeSpace;

/// What the new directory of a version contains before its load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Contents {
    /// Hard links to the equal files of other versions.
    EqualFiles,
    /// Nothing, because ossc's privileged agent mounts a tmpfs there, to keep the model in memory.
    Empty,
}

/// Chooses the directory for the program of `run`, and says how a load may use it.
pub(in crate::run) fn choose_for_program(
    cache: &UrlCache,
    version: &Version,
    contents: Contents,
) -> Result<ChosenVersion, Error> {
    let dir = choose_dir(cache, version, contents)?;

    // A download must not change a superset. So such a directory is used offline, without contacting the source.
    let is_offline = version.is_offline() || dir.is_superset(cache);
    let other_copies = version.other_copies(cache, &dir.path);
    Ok(ChosenVersion { model_dir: dir.path, version: version.name(), is_offline, other_copies })
}

/// Chooses the model directory of a version, and reserves it for this process.
pub(super) fn choose_dir(
    cache: &UrlCache,
    version: &Version,
    contents: Contents,
) -> Result<VersionDir, Error> {
    let reserve = |dir: &VersionDir| {
        let _lock = dir.lock_url();
        reserve_if_complete(cache, dir, version)
    };

    // First look for a complete copy that can be used where it is. Normally that is a copy in another place. But if the
    // version was read from a directory of the cache (`version.copy`), only that directory qualifies.
    let is_used_in_place = |dir: &VersionDir| match &version.copy {
        Some(copy) => dir.path == *copy && (dir.is_elsewhere(cache) || dir.is_superset(cache)),
        None => dir.is_elsewhere(cache),
    };
    if let Some(copy) = dirs::usable(cache).into_iter().filter(is_used_in_place).find(reserve) {
        return Ok(copy);
    }

    let error = match reserve_own_dir(cache, version, contents) {
        Ok(dir) => return Ok(dir),
        Err(error) => error,
    };

    // The cache may be full or read-only. Fall back to any directory that has all files.
    candidates(cache, version).into_iter().find(reserve).ok_or(error)
}

/// The directories that may hold all files of a version.
///
/// If the source is a container image, the names of the files in its compressed layers are unknown. The files cannot
/// be checked one by one, so the directory must have been made for a suitable choice of files.
fn candidates(cache: &UrlCache, version: &Version) -> Vec<VersionDir> {
    if version.has_layers() { dirs::usable(cache) } else { dirs::everywhere(cache) }
}

/// Finds a directory that holds this version, and does not reserve it.
pub(super) fn find_complete(cache: &UrlCache, version: &Version) -> Option<PathBuf> {
    candidates(cache, version).into_iter().find(|dir| holds(cache, dir, version)).map(|dir| dir.path)
}

/// Whether a directory has all files of the version, and no file that the source has dropped.
fn holds(cache: &UrlCache, dir: &VersionDir, version: &Version) -> bool {
    if version.has_layers() {
        // Copies with different choices of files are unpacked from the same layers, so they have the same version. If
        // all files are wanted, a copy that was made for another choice may therefore lack some.
        let may_lack_files = cache.dir_prefix == cache.all_files_prefix && dir.is_superset(cache);
        !may_lack_files
            && dir.has_version(&version.name())
            && dir.objects().is_some_and(|files| compare_read_only(&dir.path, &files).is_some())
    } else {
        // `compare_read_only` returns `None` if a file is missing or differs from its object.
        let listed: HashSet<_> =
            version.objects.iter().chain(&version.excluded).map(|object| &object.name).collect();
        recorded_objects(&dir.path)
            .is_ok_and(|files| files.iter().all(|object| listed.contains(&object.name)))
            && compare_read_only(&dir.path, &version.objects).is_some()
    }
}

/// Reserves a directory if it holds this version, and returns whether it does. The caller must hold the lock of the
/// directory's URL.
fn reserve_if_complete(cache: &UrlCache, dir: &VersionDir, version: &Version) -> bool {
    let is_complete = holds(cache, dir, version);
    if is_complete {
        // The reservation can fail in a read-only place. That is harmless, because nobody can remove the directory
        // there.
        dir.reserve_for_program().ok();
    }
    is_complete
}

/// Finds or creates the directory of a version in the URL's own folder, and reserves it.
fn reserve_own_dir(cache: &UrlCache, version: &Version, contents: Contents) -> Result<VersionDir, Error> {
    let cache_error = |source: io::Error| Error::Cache { path: cache.folder.clone(), source };
    let folder = LockedFolder::lock(cache).map_err(cache_error)?;
    let name = version.name();

    let mut missing_bytes = 0;
    let dir = if let Some(dir) = find_begun(cache, version) {
        if !version.is_offline() {
            // The version is unchanged, so this write only records when the source last listed it. An error is ignored,
            // because a full disk must not keep a program from using a model that is already there.
            dir.set_version(&name).ok();
        }
        dir
    } else {
        let dir = folder.create().map_err(cache_error)?;
        if contents == Contents::EqualFiles {
            match fill(cache, &dir, version).inspect_err(|_| discard(&dir))? {
                Filled::Except { bytes } => missing_bytes = bytes,
                Filled::Unneeded { copy } => {
                    discard(&dir);
                    return Ok(copy);
                }
            }
        }
        dir.set_version(&name).map_err(cache_error)?;
        dir
    };

    dir.reserve_for_program().map_err(cache_error)?;
    // Remove the unused older versions. One complete version may remain as a fallback, unless its space is needed.
    folder.prune();
    if needs_space_of_unused(cache, missing_bytes, version.objects.len()) {
        folder.remove_unused();
    }
    Ok(dir)
}

/// Finds the directory in which a download of this version has begun.
///
/// Any other directory is not reused, because an earlier process may have been interrupted before it created the hard
/// links and freed up space. That of a container image is always reused, because some layers may already be unpacked.
pub(super) fn find_begun(cache: &UrlCache, version: &Version) -> Option<VersionDir> {
    let name = version.name();
    let has_begun = |dir: &VersionDir| dir.is_in_use() || dir.objects().is_some() || version.has_layers();
    dirs::versions(cache).into_iter().find(|dir| dir.has_version(&name) && has_begun(dir))
}

/// Removes a new directory that is not used after all.
///
/// A failure is harmless. The directory has no version yet, so a later `run` removes it.
fn discard(dir: &VersionDir) {
    dir.remove().ok();
}

/// How far a new directory could be filled from others.
enum Filled {
    /// The directory is filled except for this many bytes, which the load has to fetch.
    Except { bytes: u64 },
    /// The new directory is not needed. A complete copy whose files cannot be linked was reserved instead.
    Unneeded { copy: VersionDir },
}

/// Gives a new directory the files that other directories of the URL have.
fn fill(cache: &UrlCache, dir: &VersionDir, version: &Version) -> Result<Filled, Error> {
    let others: Vec<_> = dirs::everywhere(cache).into_iter().map(|other| other.path).collect();
    // `bytes` is the size of the files that are still missing.
    let mut bytes = link_equal_files(&dir.path, &version.objects, &others)?;
    if bytes == 0 {
        return Ok(Filled::Except { bytes });
    }

    // Some files could not be linked, for example because they are in a container image. Use a complete superset
    // instead, if there is one.
    let can_stand_in =
        |other: &VersionDir| other.is_superset(cache) && reserve_if_complete(cache, other, version);
    if let Some(copy) = dirs::in_folder(&cache.folder).into_iter().find(can_stand_in) {
        return Ok(Filled::Unneeded { copy });
    }

    if let Some((copy, files)) = find_unlinked_files(cache, dir, version) {
        // Reserve the other directory, so that it is not removed to make room. If the remaining files cannot be
        // downloaded, that directory is still a usable model.
        copy.reserve_for_program().ok();
        if FreeSpace::has_room(&cache.folder, bytes) {
            copy_equal_files(&dir.path, &files, &copy.path)?;
            bytes = bytes.saturating_sub(total_size(&files));
        }
    }
    Ok(Filled::Except { bytes })
}

/// Finds files that can be copied into `dir`, although they could not be hard-linked.
///
/// This applies if `dir` is to get all files of the URL. Another directory may hold the same version, but only the
/// files that inference engines read. Hard links fail if that directory is in a container image, is on another file
/// system, or belongs to another user.
///
/// Returns the other directory, and those of its files that `dir` lacks.
fn find_unlinked_files(
    cache: &UrlCache,
    dir: &VersionDir,
    version: &Version,
) -> Option<(VersionDir, Vec<Object>)> {
    let for_engines = cache.for_engines()?;
    let listed: HashSet<_> =
        version.objects.iter().map(|object| (&object.name, object.etag.as_str())).collect();

    for copy in dirs::everywhere(cache).into_iter().filter(|copy| copy.has_prefix(&for_engines.dir_prefix)) {
        let Some(mut files) = copy.objects() else { continue };
        if !files.iter().all(|object| listed.contains(&(&object.name, object.etag.as_str()))) {
            continue;
        }

        files.retain(|file| !dir.path.join(&file.name).exists());
        if !files.is_empty() && compare_read_only(&copy.path, &files).is_some() {
            return Some((copy, files));
        }
    }
    None
}

/// Whether the unused versions must be removed to make room for `bytes` in up to `file_count` files.
///
/// The result is false if there is room already, or if removing the unused versions would not free enough. Those
/// versions then stay, because a program can start on them during an outage of the source.
fn needs_space_of_unused(cache: &UrlCache, bytes: u64, file_count: usize) -> bool {
    if bytes == 0 {
        return false;
    }
    let Some(free) = FreeSpace::bytes_in(&cache.folder) else { return false };

    // Assume the worst case, in which each file ends with a single byte that takes a whole page. That is counted as one
    // extra file of 1 byte for each file.
    let needed = space_needed(std::iter::repeat_n(1, file_count).chain([bytes]));
    let freeable = freeable_bytes(cache, None);

    // Remove versions if the model might not fit now, and might fit afterwards. So the first comparison uses the worst
    // case, and the second uses the best case.
    free < needed && free + freeable >= bytes
}

/// The space that removing the unused versions would free. The directory `kept` does not count.
pub(super) fn freeable_bytes(cache: &UrlCache, kept: Option<&Path>) -> u64 {
    let unused = dirs::own(cache).into_iter().filter(|dir| !dir.is_in_use() && Some(&*dir.path) != kept);
    unused.map(|dir| dir.unshared_bytes()).sum()
}
