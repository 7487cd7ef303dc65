//! Checks that a program can start offline on the files already in a directory.
//!
//! Nothing is downloaded in this case. The directory may be read-only, may be a copy, or may have been filled by
//! another program. So this module checks only that files with the expected names exist.

use std::collections::HashSet;
use std::path::Path;

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::other_users::is_unfinished;
use crate::recorded;
use ossc_base::Object;
use ossc_formats::series_of;
use ossc_modeldir::{NewFiles, roll_back_update};
use ossc_spec::LoadSpec;

/// Checks that the files of an offline start exist.
///
/// If an update to a newer version of the model was interrupted, the previous version is restored instead.
///
/// # Errors
/// If the model is clearly unusable: no file exists, a checkpoint has only some of its shards, or an earlier download
/// did not finish.
pub fn use_local_files(spec: &LoadSpec) -> Result<()> {
    let destination = Destination::of(spec);
    let Destination::Directory(model_dir) = &destination else {
        // The client of a hub checks its cache by itself.
        destination.withdraw_killed_load(spec);
        return Ok(());
    };

    let objects = local_objects(spec, model_dir)?;
    match roll_back_update(model_dir, spec.key_prefix(), NewFiles::Keep) {
        // There was nothing to roll back.
        Ok(false) => check_present(model_dir, &objects),
        // Skip the check if the previous version was restored, or if the rollback failed. A rollback fails if
        // the state directory belongs to another user or to a running update.
        Ok(true) | Err(_) => Ok(()),
    }
}

/// Fails if [`use_local_files`] would, and writes nothing.
///
/// # Errors
/// As for that function.
pub fn check_local_files(spec: &LoadSpec) -> Result<()> {
    let destination = Destination::of(spec);
    let Destination::Directory(model_dir) = &destination else { return Ok(()) };

    let objects = local_objects(spec, model_dir)?;
    if destination.version_before_abandoned_update(spec).is_some() {
        return Ok(());
    }
    check_present(model_dir, &objects)
}

fn local_objects(spec: &LoadSpec, model_dir: &Path) -> Result<Vec<Object>> {
    recorded::local_objects(spec, model_dir).ok_or_else(|| {
        let error = Error::NothingRecorded { model_dir: model_dir.to_owned() };
        recorded::explain_other_endpoint(spec, model_dir, error)
    })
}

fn check_present(model_dir: &Path, objects: &[Object]) -> Result<()> {
    // Check only that the files exist, because a copy of the directory has other inodes, and a user may have edited
    // a file.
    let (present, missing): (Vec<_>, Vec<_>) =
        objects.iter().map(|object| &object.name).partition(|name| model_dir.join(name).exists());
    // A series is the set of shards of one checkpoint, such as `model-00001-of-00004.safetensors` and its three
    // siblings. A series is *begun* if at least one of its shards is present.
    let begun_series: HashSet<_> = present.iter().filter_map(|name| series_of(name)).collect();
    let is_in_begun_series =
        |name: &str| series_of(name).is_some_and(|series| begun_series.contains(&series));
    // Report a missing shard of a begun series if there is one, and otherwise the first missing file.
    let missing_shard = missing.iter().find(|name| is_in_begun_series(name));
    let Some(&name) = missing_shard.or(missing.first()) else { return Ok(()) };

    let error = Error::MissingOffline {
        name: name.clone(),
        missing: missing.len(),
        files: objects.len(),
        model_dir: model_dir.to_owned(),
    };
    let is_unusable = is_in_begun_series(name) || present.is_empty() || is_unfinished(model_dir);
    if is_unusable {
        return Err(error);
    }

    // Only warn: the program may not need the missing files, and it reports a missing file that it does need.
    tracing::warn!(event = "offline_files_missing", "{error}");
    Ok(())
}
