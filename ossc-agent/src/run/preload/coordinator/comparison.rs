//! Compares the model directory with its source, and changes neither.
//!
//! The *coordinator* is the process that starts downloads for a program and its descendants. Starting a new download
//! stops the running downloader, whose memory may hold the only copy of the model. So the coordinator first checks here
//! whether the source has changed at all.

use std::collections::{HashMap, HashSet};

use crate::agent::telemetry::Telemetry;
use ossc_base::Object;
use ossc_config::Config;
use ossc_load::{Listing, recorded};

/// How the source differs from the files that were loaded from it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Difference {
    /// The source has no new, changed or removed files.
    None,
    /// The source is unreachable, or holds only a part of a model. The cause has been logged.
    Unknown,
    /// The source has files that the directory lacks, for example after a load with other `--include` patterns.
    Additions,
    /// An update replaces or removes loaded files.
    Replacements {
        /// Whether a user has edited one of these files. Such an edit belongs to the old version.
        has_edited_file: bool,
    },
}

/// Lists the source once, and compares it with `loaded`, the objects that the directory has recorded for this URL.
pub(super) fn compare(config: &Config, loaded: &[Object]) -> Difference {
    let Some(listing) = list(config) else { return Difference::Unknown };

    let listed: HashMap<_, _> = listing.objects.iter().map(|object| (&object.name, &object.etag)).collect();
    let excluded: HashSet<_> = listing.excluded.iter().map(|object| &object.name).collect();
    // A loaded file is replaced or removed unless the source still lists it with the same ETag. A file that only the
    // current patterns exclude does not count.
    let is_replaced = |object: &&Object| {
        let is_unchanged = listed.get(&object.name) == Some(&&object.etag);
        !is_unchanged && !excluded.contains(&object.name)
    };
    let replaced: Vec<_> = loaded.iter().filter(is_replaced).cloned().collect();
    if !replaced.is_empty() {
        return Difference::Replacements { has_edited_file: has_edited_file(config, replaced) };
    }

    let loaded_names: HashSet<_> = loaded.iter().map(|object| &object.name).collect();
    let is_added = |object: &Object| {
        let is_folder = object.name.ends_with('/');
        !is_folder && !loaded_names.contains(&object.name)
    };
    if listing.objects.iter().any(is_added) { Difference::Additions } else { Difference::None }
}

/// Lists the source's current version. Returns `None` if the source did not provide that version.
fn list(config: &Config) -> Option<Listing> {
    let mut telemetry = Telemetry::default();
    // If the audit log cannot be opened, the load reports that later.
    telemetry.open_audit_log(config).ok();

    let runtime = ossc_load::runtime().ok()?;
    let listing = runtime.block_on(ossc_load::current_listing(None, config, telemetry.observers.clone()));
    // Dropping the runtime would wait for a DNS lookup that hangs, and so delay the program.
    runtime.shutdown_background();
    listing
}

/// Whether the file of one of these objects was changed after it was loaded.
fn has_edited_file(config: &Config, objects: Vec<Object>) -> bool {
    let model_dir = &config.files.model_dir;
    let has_file = |object: &Object| {
        let path = model_dir.join(&object.name);
        path.symlink_metadata().is_ok_and(|file| file.is_file())
    };

    // `missing_files` returns the objects whose files are absent or changed. Pass it only the present files, so that
    // the result contains only changed ones. Filtering afterwards would be a race, because a model in memory may be
    // written to the directory at any moment.
    let present = objects.into_iter().filter(has_file).collect();
    let changed = recorded::missing_files(model_dir, present).unwrap_or_default();
    !changed.is_empty()
}
