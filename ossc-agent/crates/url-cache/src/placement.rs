//! Gives a version its directory, and reserves that directory.
//!
//! A complete directory that has all wanted files is used where it is, in whichever root. Otherwise the version gets a
//! new directory, with hard links to the equal files of the cache, and with [room](crate::room) for the others.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use crate::dir::VersionDir;
use crate::error::Error;
use crate::folder::{FolderLock, all_dirs, dirs_in, is_elsewhere, own_dirs, pin_url, were_downloaded};
use crate::retention::{self, contains};
use crate::room::{self, Need};
use crate::version::{LocalCopy, Version, find_own, holds};
use ossc_base::{Object, version_of};
use ossc_config::{ChosenVersion, CopyRule, LoadSpec, UrlCache};
use ossc_load::recorded::missing_files;
use ossc_modeldir::{EqualFiles, user_files};

/// What the new directory of a version contains before its load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    /// Hard links to the equal files of other models.
    EqualFiles,
    /// Nothing, because ossc's privileged agent mounts a tmpfs there, to keep the model in memory.
    Empty,
}

/// A version with its directory.
#[derive(Debug)]
pub struct Placed {
    /// What the load is told.
    pub chosen: ChosenVersion,
    /// Keeps the directory from being moved or removed while it is open. `None` if nobody can do that anyway.
    pub reservation: Option<File>,
    /// Whether the directory is complete, and not for this user's load to change.
    pub needs_no_load: bool,
}

/// Chooses the directory of a version, reserves it, and makes room for its load.
///
/// # Errors
/// If the cache cannot be written and lacks the version, or if the source refuses the files for which others would go.
pub async fn place(
    spec: &LoadSpec,
    cache: &UrlCache,
    version: &Version,
    contents: Contents,
) -> Result<Placed, Error> {
    match &version.copy {
        Some(LocalCopy::DiskCopy) | None => {}
        Some(copy) => return reserve_copy(cache, version, copy),
    }

    let reserve_if_held = |dir: VersionDir| {
        let _lock = FolderLock::of(dir.folder());
        holds(cache, &dir, version).then(|| in_place(cache, &dir, version))
    };
    let mut elsewhere = all_dirs(cache).into_iter().filter(|dir| is_elsewhere(dir, cache));
    if let Some(placed) = elsewhere.find_map(reserve_if_held) {
        return Ok(placed);
    }

    let (dir, reservation) = match reserve_own(cache, version, contents) {
        Ok(reserved) => reserved,
        // The cache may be full or read-only. Fall back to any directory that has all files.
        Err(error) => return all_dirs(cache).into_iter().find_map(reserve_if_held).ok_or(error),
    };

    let mut chosen = chosen(cache, &dir, version);
    if contents == Contents::EqualFiles && !version.is_offline() {
        let missing = if dir.is_complete() {
            edited_objects(spec, &dir, version)
        } else {
            missing_objects(&dir, version)
        };
        let need = Need { cache, dir: &dir, listing: &version.listing, missing: &missing };
        let avoids_disk = spec.in_memory && spec.copy_rule == CopyRule::Never;
        if !missing.is_empty() {
            chosen.over_budget = room::make(&need, spec, &version.observers, !avoids_disk).await?;
        }
    }

    // Layers are unpacked onto the disk before a load chooses its medium.
    if let Some(budget) = chosen.over_budget.filter(|_| version.has_layers()) {
        return Err(ossc_load::Error::OverBudget { model_dir: dir.path, budget }.into());
    }
    Ok(Placed { needs_no_load: chosen.is_offline, chosen, reservation: Some(reservation) })
}

/// What [`place`] would do.
#[derive(Debug)]
pub enum Prospect {
    /// This folder has the version.
    Complete(PathBuf),
    /// The version needs a load.
    Load {
        /// What the load would be told.
        chosen: ChosenVersion,
        /// The names of the files that other directories have.
        present: HashSet<String>,
        /// The space that evictions would free.
        freed_bytes: u64,
    },
}

/// Foresees [`place`], and writes nothing.
#[must_use]
pub fn prospect(cache: &UrlCache, version: &Version) -> Prospect {
    match &version.copy {
        Some(LocalCopy::Own(dir)) => return Prospect::Complete(dir.path.clone()),
        Some(LocalCopy::Above { dir, subfolder, .. }) => return Prospect::Complete(dir.path.join(subfolder)),
        Some(LocalCopy::DiskCopy) => return Prospect::Complete(cache.folder.clone()),
        None => {}
    }
    if let Some(dir) = all_dirs(cache).into_iter().find(|dir| holds(cache, dir, version)) {
        return Prospect::Complete(dir.path);
    }

    // No directory has this name, so it stands for an empty one.
    let new_dir =
        || VersionDir { path: cache.folder.join(format!("{}new", cache.dir_prefix)), is_legacy: false };
    let dir = find_own(cache, version).unwrap_or_else(new_dir);

    let mut others = other_dirs(cache, &dir);
    others.extend_from_slice(&version.donors);
    let equal = EqualFiles::find(&others, &version.objects, version.location.clone());
    let (present, missing): (Vec<_>, Vec<_>) = missing_objects(&dir, version)
        .into_iter()
        .partition(|object| equal.dirs_with(object).next().is_some());

    let need = Need { cache, dir: &dir, listing: &version.listing, missing: &missing };
    let (freed_bytes, over_budget) = room::foresee(&need);
    let chosen = ChosenVersion { over_budget, ..chosen(cache, &dir, version) };
    Prospect::Load { chosen, present: present.into_iter().map(|object| object.name).collect(), freed_bytes }
}

fn missing_objects(dir: &VersionDir, version: &Version) -> Vec<Object> {
    missing_files(&dir.path, version.objects.clone()).unwrap_or_else(|_| version.objects.clone())
}

/// The large objects that the load of a complete directory fetches again, because their files were edited.
fn edited_objects(spec: &LoadSpec, dir: &VersionDir, version: &Version) -> Vec<Object> {
    let edited: HashSet<_> = user_files(&dir.path).into_iter().collect();
    let mut objects = version.large_objects();
    objects.retain(|object| !spec.keep_edited && edited.contains(&object.name));
    objects
}

/// The other directories of the URL.
fn other_dirs(cache: &UrlCache, dir: &VersionDir) -> Vec<PathBuf> {
    all_dirs(cache).into_iter().filter(|other| other != dir).map(|other| other.path).collect()
}

fn chosen(cache: &UrlCache, dir: &VersionDir, version: &Version) -> ChosenVersion {
    // Which files of a layer a load wants shows only when it unpacks them, so it must leave those of another choice alone.
    let has_other_layer_files =
        version.has_layers() && dir.is_complete() && !dir.choices().contains(&cache.choice());

    ChosenVersion {
        model_dir: dir.path.clone(),
        version: version.hash.clone(),
        id: Some(dir.id().unwrap_or_else(|| crate::dir::short_id(&version.listing))),
        is_offline: version.is_offline() || has_other_layer_files,
        other_copies: if version.is_offline() { Vec::new() } else { other_dirs(cache, dir) },
        ..ChosenVersion::default()
    }
}

/// Uses a complete directory as it is. The caller holds the lock of its URL.
fn in_place(cache: &UrlCache, dir: &VersionDir, version: &Version) -> Placed {
    // The reservation fails in a read-only root. That is harmless, because nobody can remove the directory there.
    Placed { chosen: chosen(cache, dir, version), reservation: dir.reserve().ok(), needs_no_load: true }
}

/// Reserves the copy that a plan has found. Another process may have renamed or removed its directory since.
fn reserve_copy(cache: &UrlCache, version: &Version, copy: &LocalCopy) -> Result<Placed, Error> {
    let (found, hash, subfolder) = match copy {
        LocalCopy::Own(dir) => (dir, &version.hash, None),
        LocalCopy::Above { dir, hash, subfolder } => (dir, hash, Some(subfolder)),
        LocalCopy::DiskCopy => return Err(gone(cache)),
    };

    let _lock = FolderLock::of(found.folder());
    let is_copy = |dir: &VersionDir| dir.has_version(hash) && dir.objects().is_some();
    let dir = if found.is_legacy || is_copy(found) {
        found.clone()
    } else {
        dirs_in(found.folder())
            .into_iter()
            .find(|dir| is_copy(dir) && dir.is_complete())
            .ok_or_else(|| gone(cache))?
    };

    let mut placed = in_place(cache, &dir, version);
    if let Some(subfolder) = subfolder {
        placed.chosen.model_dir.extend(subfolder.split_terminator('/'));
        placed.chosen.is_borrowed = true;
    }
    Ok(placed)
}

fn gone(cache: &UrlCache) -> Error {
    ossc_load::Error::NothingRecorded { model_dir: cache.folder.clone() }.into()
}

/// Finds or creates the directory of a version in the URL's own folder, and reserves it.
fn reserve_own(cache: &UrlCache, version: &Version, contents: Contents) -> Result<(VersionDir, File), Error> {
    let cache_error = |source: io::Error| Error::Folder { path: cache.folder.clone(), source };
    let lock = FolderLock::create(cache).map_err(cache_error)?;
    if were_downloaded(&dirs_in(&cache.folder), cache) {
        pin_url(cache);
    }

    let dir = match find_own(cache, version) {
        Some(dir) => dir,
        None => {
            let dir = lock.create_dir(cache).map_err(cache_error)?;
            if let Err(error) = fill(cache, &dir, version, contents) {
                // The directory has no version yet, so a later start removes it if this fails.
                dir.remove().ok();
                return Err(error);
            }
            dir
        }
    };

    let reservation = dir.reserve().map_err(cache_error)?;
    if !version.is_offline() {
        // A full disk must not keep a program from using a model that is already there.
        dir.mark_listed().ok();
        dir.edit_label(|label| label.choices.extend(choices_of(cache, version))).ok();
    }
    retention::apply(cache);
    Ok((dir, reservation))
}

/// The choices of files that the wanted objects cover.
fn choices_of(cache: &UrlCache, version: &Version) -> Vec<String> {
    let skips_nothing = version.excluded.iter().all(|object| ossc_origin::is_default_excluded(&object.name));
    let all_files = (skips_nothing && !version.has_layers()).then(|| cache.choice_of_all_files());
    std::iter::once(cache.choice()).chain(all_files).collect()
}

/// Gives a new directory its links and its records.
fn fill(cache: &UrlCache, dir: &VersionDir, version: &Version, contents: Contents) -> Result<(), Error> {
    let mut files = version.objects.clone();
    if contents == Contents::EqualFiles {
        files.extend(link_equal_files(cache, dir, version).map_err(ossc_load::Error::from)?);
    }

    let hash = if version.is_offline() { version.hash.clone() } else { version_of(&files) };
    let recorded = dir.set_version(&hash).and_then(|()| {
        dir.edit_label(|label| {
            label.listing = Some(version.listing.clone());
            label.load = Some(version.hash.clone());
            label.choices.insert(cache.choice());
        })
    });
    recorded.map_err(|source| Error::Folder { path: cache.folder.clone(), source })
}

/// Links what the cache has of a version. Returns the objects that were linked although the program does not need them.
///
/// The new directory replaces the complete directories of the same version, so it takes over all their files.
fn link_equal_files(
    cache: &UrlCache,
    dir: &VersionDir,
    version: &Version,
) -> Result<Vec<Object>, ossc_modeldir::Error> {
    let link = |dirs: &[PathBuf], objects: &[Object]| {
        EqualFiles::find(dirs, objects, version.location.clone()).link_into(&dir.path, objects)
    };

    let mut same_version = Vec::new();
    let mut inherited = HashSet::new();
    for other in own_dirs(cache).into_iter().filter(|other| other != dir) {
        let files = other.complete_objects();
        let is_same = match other.label().listing {
            Some(listing) => listing == version.listing,
            None => files.as_ref().is_some_and(|files| contains(version.listed(), files)),
        };
        if is_same {
            inherited.extend(files.into_iter().flatten().map(|object| object.name));
            same_version.push(other.path);
        }
    }

    let mut further: Vec<_> =
        version.excluded.iter().filter(|object| inherited.contains(&object.name)).cloned().collect();
    link(&same_version, &[&version.objects[..], &further].concat())?;
    link(&[&other_dirs(cache, dir)[..], &version.donors].concat(), &version.large_objects())?;

    further.retain(|object| dir.path.join(&object.name).exists());
    Ok(further)
}
