//! Reconstructs the list of a model's files from the records of earlier loads.
//!
//! A load normally begins by asking its source for a *listing* of the model's objects (files). Each load also records
//! the objects that it stores. A later load uses those records if the source is unreachable, or need not be asked.
//!
//! The records are in the model directory. If that directory is in memory, it is empty after a reboot. The load may
//! then use its *disk copy*, a second directory with the same files.
//!
//! A load is *pinned* to a version if programs have already been given that version. Such a load must not switch to a
//! newer one. This module writes nothing.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::listing::{Listing, locations};
use ossc_base::{Object, version_of};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{Completeness, InspectedFile, Location, all_files, listed_version, loaded_files};
use ossc_spec::{LoadSpec, is_commit};
use ossc_sys::file::FileSystem;

/// Whether these objects make up the load's pinned version. Also true if the load has no pinned version.
pub(crate) fn is_pinned_version(spec: &LoadSpec, objects: &[Object]) -> bool {
    spec.version.as_ref().is_none_or(|pinned| {
        // A version is normally computed from the objects themselves. For files that were unpacked from a container
        // image, it was computed from the image's layers. `listed_version` reads that version from the directory.
        version_of(objects) == *pinned || listed_version(&spec.files.model_dir, objects) == *pinned
    })
}

/// Lists the load's pinned version, if an earlier load created its files.
///
/// The files need not be complete. The listing's flag `is_recorded` stays false, so the load treats it like an answer
/// from the source, and fetches any missing bytes.
pub(crate) fn pinned_listing(spec: &LoadSpec) -> Option<Listing> {
    let model_dir = &spec.files.model_dir;
    let objects = match spec.volume {
        // The load fills a Kubernetes volume. The CSI driver may have loaded the same version under another URL before,
        // so accept all recorded objects, whatever their URL.
        Some(_) => ossc_modeldir::recorded_objects(model_dir).ok()?,
        None => objects(spec, model_dir, None).ok()?,
    };

    if spec.version.is_none() || !is_pinned_version(spec, &objects) {
        return None;
    }
    Some(Listing { objects, ..Listing::default() })
}

/// The load's pinned version, if its disk copy is complete. After a reboot, the disk copy is all that remains of a
/// model in memory.
pub(crate) fn pinned_copy(spec: &LoadSpec, destination: &Destination) -> Option<Listing> {
    let Ok(Some(copy)) = complete_listing(spec, destination) else { return None };
    let is_pinned = spec.version.is_some() && is_pinned_version(spec, &copy.objects);
    is_pinned.then_some(copy)
}

/// The complete model of an earlier load, if the load names a version that cannot change.
///
/// The version of a CSI volume cannot change, and neither can a commit of a hub.
pub(crate) fn immutable_listing(spec: &LoadSpec, destination: &Destination) -> Result<Option<Listing>> {
    if spec.volume.is_some() {
        let is_complete = |listing: &Listing| {
            missing_files(&spec.files.model_dir, listing.objects.clone())
                .is_ok_and(|missing| missing.is_empty())
        };
        Ok(pinned_listing(spec).filter(is_complete))
    } else if destination.cache().is_some_and(|cache| is_commit(&cache.revision)) {
        // Only a listing with `hub` is known to describe this commit (see the end of `listing`).
        Ok(complete_listing(spec, destination)?.filter(|listing| listing.hub.is_some()))
    } else {
        Ok(None)
    }
}

/// The model of an earlier load of the same URL and endpoint, if it is complete.
pub(crate) fn complete_listing(spec: &LoadSpec, destination: &Destination) -> Result<Option<Listing>> {
    let Ok(listing) = listing(spec, destination) else { return Ok(None) };
    // A listing is empty only for a hub's cache, if the cache already holds all files. No file is then left to check.
    if listing.objects.is_empty() {
        return Ok(Some(listing));
    }

    if destination.cache().is_none() {
        let loaded =
            loaded_files(destination.model_dir(), &locations(spec), &listing.objects).unwrap_or_default();
        // During an unfinished update, files of this URL are recorded, but programs still see the version from another
        // URL.
        let shows_other_version = loaded.iter().any(|file| file.is_superseded);
        // A model may combine several sources, and is complete only if each source has records.
        let recorded_sources: HashSet<_> = listing.objects.iter().map(|object| object.source.0).collect();
        let has_unrecorded_source = recorded_sources.len() < spec.sources.len();
        if has_unrecorded_source || shows_other_version {
            return Ok(None);
        }
    }

    let missing = missing_files(destination.model_dir(), listing.objects.clone())?;
    // After a reboot, a file that was not flushed appears in `missing`. It still counts as complete if its checksum
    // matches, which `compare_read_only` checks.
    let are_intact = || {
        destination.cache().is_none()
            && ossc_modeldir::compare_read_only(destination.model_dir(), &missing).is_some()
    };
    let is_complete = missing.is_empty() || is_copied(spec, destination, missing.clone())? || are_intact();
    Ok(is_complete.then_some(listing))
}

/// The model as an earlier load recorded it.
pub(crate) fn listing(spec: &LoadSpec, destination: &Destination) -> Result<Listing> {
    let copy_dir = copy_dir(spec, destination);
    let Some(cache) = destination.cache() else {
        return objects(spec, destination.model_dir(), copy_dir).map(Listing::recorded);
    };

    let model_dir = cache.model_dir();
    let mut excluded = Vec::new();
    let mut objects = if model_dir.is_dir() {
        match objects(spec, &model_dir, copy_dir) {
            Err(Error::NothingRecorded { .. }) => Vec::new(),
            recorded => recorded?,
        }
    } else {
        Vec::new()
    };
    if spec.sources.iter().all(|source| source.include.is_empty()) {
        // Drop files such as `.gitattributes`, which only the `download` command fetches. With these files, the listing
        // would count as a different model. ossc would then not find the read order that it has learned for the model.
        objects.retain(|object| !ossc_origin::is_default_excluded(&object.name));
    }

    // Look up the cached commit of the wanted revision, and keep only the objects of that commit.
    let Some((hub, is_commit_recorded)) = HubFiles::select_recorded(cache, &mut objects, &mut excluded)
    else {
        return Err(Error::NothingRecorded { model_dir });
    };
    if is_commit_recorded {
        Ok(Listing { excluded, hub: Some(hub), ..Listing::recorded(objects) })
    } else {
        // The hub's client downloaded this commit, so no record describes its files.
        Ok(Listing::recorded(Vec::new()))
    }
}

/// Lists the files for a program that runs offline, from the records of earlier loads of this URL.
///
/// Returns `None` if the directory is empty, or if its records describe another model. Returns no objects if another
/// program filled the directory, so that there is nothing for ossc to check.
pub(crate) fn local_objects(spec: &LoadSpec, model_dir: &Path) -> Option<Vec<Object>> {
    let objects = objects(spec, model_dir, None).unwrap_or_default();
    let loaded = loaded_files(model_dir, &locations(spec), &objects).unwrap_or_default();
    // `is_in_scope` marks the files that belong to this load: a download would remove them if the source dropped them.
    let has_own_files = !objects.is_empty() || loaded.iter().any(|file| file.is_in_scope);
    // Another program may have filled a directory that has no records.
    let is_filled_by_other_program = loaded.is_empty() && all_files(model_dir).next().is_some();
    let is_superseded = loaded.iter().any(|file| file.is_superseded);
    if is_superseded {
        return None;
    }

    let is_usable = has_own_files || is_filled_by_other_program;
    is_usable.then_some(objects)
}

/// The objects that an earlier load of the same URL recorded, in the model directory or else in its disk copy.
pub fn objects(spec: &LoadSpec, model_dir: &Path, copy_dir: Option<&Path>) -> Result<Vec<Object>> {
    for directory in [Some(model_dir), copy_dir].into_iter().flatten() {
        let mut objects = match spec.hub_cache {
            // In a hub's cache, all revisions of a repository share one model directory, so take all of its records.
            // The caller then asks the cache which files belong to the wanted revision.
            Some(_) => ossc_modeldir::recorded_objects(directory)?,
            None => ossc_modeldir::objects_loaded_from(directory, &locations(spec))?,
        };
        objects.retain(|object| object.key.starts_with(spec.key_prefix()));
        if !objects.is_empty() {
            return Ok(objects);
        }
    }
    Err(Error::NothingRecorded { model_dir: model_dir.to_owned() })
}

/// Adds to the error of a start that the directory's copy is of no use, if that copy came from another endpoint.
pub(crate) fn explain_other_endpoint(spec: &LoadSpec, model_dir: &Path, error: Error) -> Error {
    let with_recorded =
        |location: Location| Some((location.other_endpoint_in(model_dir)?, location.endpoint));
    let Some((recorded, wanted)) = locations(spec).into_iter().find_map(with_recorded) else { return error };

    let name =
        |endpoint: String| if endpoint.is_empty() { "the default endpoint".to_owned() } else { endpoint };
    Error::OtherEndpoint {
        model_dir: model_dir.to_owned(),
        recorded: name(recorded),
        wanted: name(wanted),
        source: Box::new(error),
    }
}

/// The objects without a complete file in `model_dir`.
pub fn missing_files(model_dir: &Path, objects: Vec<Object>) -> Result<Vec<Object>> {
    let is_complete = |object: &Object, file: &InspectedFile| {
        matches!(file.state, Completeness::Complete { .. }) && file.object.etag == object.etag
    };
    // The prefix `""` only affects the report of unlisted files, which is not used here.
    let files = ossc_modeldir::inspect(model_dir, "", objects)?.files.into_iter();
    let missing = files.filter(|(object, inspected)| match inspected {
        Ok(file) => !is_complete(object, file),
        Err(_) => true,
    });
    Ok(missing.map(|(object, _)| object).collect())
}

/// Whether the copy on a disk has a complete file for each of these objects.
pub(crate) fn is_copied(spec: &LoadSpec, destination: &Destination, objects: Vec<Object>) -> Result<bool> {
    if objects.is_empty() {
        return Ok(true);
    }

    match copy_dir(spec, destination) {
        Some(copy_dir) => Ok(missing_files(copy_dir, objects)?.is_empty()),
        None => Ok(false),
    }
}

/// The directory with the disk copy of a model in memory, if that directory exists.
///
/// Returns `None` if the model directory is itself on a disk, because the copy is then not used.
pub(crate) fn copy_dir<'a>(spec: &'a LoadSpec, destination: &Destination) -> Option<&'a Path> {
    let is_on_disk =
        || File::open(destination.model_dir()).and_then(FileSystem::of).is_ok_and(FileSystem::is_disk);
    spec.copy_dir.as_deref().filter(|copy_dir| copy_dir.exists() && !is_on_disk())
}
