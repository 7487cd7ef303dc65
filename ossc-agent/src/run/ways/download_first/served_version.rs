//! Checks whether a second program may share the model files that another ossc process serves.
//!
//! The user runs `ossc-agent run` while another process, an *agent*, already serves the same model directory to its own
//! program. The source may have a newer version by now, but that agent cannot switch versions while its program runs.
//! So the second program would silently get the old model.
//!
//! This module compares the served files with the source's files (*objects*). Outdated weights or configuration files
//! are an error. Other differences cause a warning.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use crate::error::LoadError;
use ossc_base::Object;
use ossc_config::Config;
use ossc_formats::is_essential;
use ossc_load::SourceAnswer;
use ossc_load::other_users::is_loaded_by_other_user;
use ossc_origin::Observers;

/// How the served files differ from the listed objects.
struct Difference<'a> {
    /// Served files that the source has replaced or removed.
    replaced: Vec<&'a Object>,
    /// A listed object that is not served in its current version.
    added: Option<&'a Object>,
}

/// Lists the source, and compares the served files with that listing (see [`compare`]).
///
/// If the caller has already listed the source, it passes the result as `answer`, and no request is sent.
pub(super) async fn check(config: &Config, answer: Option<SourceAnswer>) -> Result<(), LoadError> {
    match ossc_load::current_listing(answer, config, Observers::default()).await {
        Some(listing) => compare(config, &listing.objects, &listing.excluded),
        None => Ok(()),
    }
}

/// Fails if the served weights or configuration files differ from the listed `objects`. Warns about any other
/// difference.
///
/// `excluded` has the source's objects that this program does not need.
pub(super) fn compare(config: &Config, objects: &[Object], excluded: &[Object]) -> Result<(), LoadError> {
    let model_dir = &config.files.model_dir;
    let served = served_objects(config);
    let Difference { replaced, added } = match &served {
        Some(served) => compare_records(served, objects, excluded),
        None => compare_times(model_dir, objects),
    };

    if replaced.iter().any(|object| is_essential(&object.name, object.size)) {
        return Err(LoadError::ServedVersionOutdated { url: config.urls(), model_dir: model_dir.clone() });
    }

    if let Some(object) = added.or(replaced.first().copied()) {
        tracing::warn!(
            event = "served_version_outdated",
            file = %object.name,
            "the program reads an earlier or partial version of {}, which the other ossc-agent serves; \
             hint: to load the new version, stop that process first, or give another --model-dir",
            config.urls()
        );
    }
    Ok(())
}

/// Returns the objects that the agent has recorded as loaded. Returns `None` if this user cannot read its records.
fn served_objects(config: &Config) -> Option<Vec<Object>> {
    let model_dir = &config.files.model_dir;
    if is_loaded_by_other_user(model_dir) {
        return None;
    }

    // Prefer the records of this URL, because the directory may also contain other models.
    let from_this_url = ossc_load::recorded::objects(config, model_dir, None).ok();
    from_this_url.or_else(|| ossc_modeldir::recorded_objects(model_dir).ok())
}

/// Compares by ETags, which identify the versions of objects. An object's `key` is its path at the source, and its
/// `name` is its path in the model directory.
fn compare_records<'a>(served: &'a [Object], objects: &'a [Object], excluded: &[Object]) -> Difference<'a> {
    let listed_tags: HashMap<_, _> =
        objects.iter().chain(excluded).map(|object| (&object.key, &object.etag)).collect();
    let served_tags: HashMap<_, _> = served.iter().map(|object| (&object.name, &object.etag)).collect();

    Difference {
        replaced: served
            .iter()
            .filter(|object| listed_tags.get(&object.key) != Some(&&object.etag))
            .collect(),
        added: files(objects).find(|object| served_tags.get(&object.name) != Some(&&object.etag)),
    }
}

/// Compares by modification times, for a user who cannot read the agent's records.
///
/// A load gives each file the modification time of its object, and restores that time after each write. A file with a
/// different time therefore belongs to another version.
///
/// However, just after a write, a file briefly has the current time. To ignore that moment, a different time counts
/// only if it is earlier than the file's creation. No write can have set such a time.
fn compare_times<'a>(model_dir: &Path, objects: &'a [Object]) -> Difference<'a> {
    let has_other_time = |object: &&Object| {
        let Ok(file) = fs::metadata(model_dir.join(&object.name)) else { return false };
        let created = file.created().unwrap_or(object.modified);
        file.modified().is_ok_and(|time| time != object.modified && time < created)
    };
    Difference { replaced: files(objects).filter(has_other_time).collect(), added: None }
}

/// The objects that are files. Omits the entries that only mark a folder, whose names end with a slash.
fn files(objects: &[Object]) -> impl Iterator<Item = &Object> {
    objects.iter().filter(|object| !object.name.ends_with('/'))
}
