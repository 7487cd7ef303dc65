//! Lists the complete files that a load may replace or remove.
//!
//! A model directory may already hold an earlier version of the model, or another model. Callers use this list before a
//! load, to learn what the load would change.
//!
//! The list comes from the [records](crate::ready_file), in which earlier loads have noted each file's object and
//! inode. If an update is rolled back, the files of the previous version return.

use std::collections::HashSet;
use std::path::Path;

use super::error::Result;
use super::loaded::Location;
use super::model_dir::ModelDir;
use super::previous_version;
use super::ready_file::Identity;
use super::recover::{Validity, validate};
use super::scope::Relations;
use super::state_dir;
use ossc_base::Object;

/// A complete file of the version that is currently loaded in a model directory.
#[derive(Debug)]
pub struct LoadedFile {
    /// The object, at the version that was loaded.
    pub object: Object,
    /// Whether the file that programs see under this name is known to have the object's bytes.
    pub is_intact: bool,
    /// Whether the file belongs to the model that the load replaces, and so leaves it if the source no longer lists it.
    pub is_in_scope: bool,
    /// Whether the file is the user's, because a load has found it in place. No load frees its space.
    pub is_adopted: bool,
    /// Whether the file is in scope (see `is_in_scope`), and was loaded from another URL.
    pub is_superseded: bool,
    /// Whether the file belongs to the previous version of an unfinished update. The update may have moved the file out
    /// of sight, but a rollback would restore it.
    pub is_previous: bool,
}

/// Returns the files that a load of `objects` from `locations` may replace or remove.
///
/// During an update, these are the files of the previous version. Otherwise they are the complete files that programs
/// see. This function needs no lock, and opens none of the files.
pub fn loaded_files(model_dir: &Path, locations: &[Location], objects: &[Object]) -> Result<Vec<LoadedFile>> {
    let model = ModelDir::open_existing(model_dir)?;
    // The cache epoch changes at a reboot or a remount. Unsynced bytes of an earlier epoch may be lost.
    let cache_epoch = model.cache_epoch()?;
    let records = state_dir::read_unlocked(&model)?;
    let Relations { same_model, .. } = Relations::find(&records, locations, objects.iter());
    // The inode of each file of the previous version, by name. The map is empty unless an update is unfinished.
    let previous = previous_version::identities(&model);
    let is_updating = !previous.is_empty();

    // Describes one file. Records are stored under the hash of the file's name.
    let describe = |hash: &String| {
        // A name has up to two records: one of an earlier version, and one of the current version.
        let known = [&records.earlier, &records.by_hash].map(|records| records.get(hash));
        let complete = || known.into_iter().flatten().filter(|record| record.completion.is_some());
        let name = &complete().next()?.name;
        let stat = model.find(name).ok().flatten().map(|entry| entry.stat);
        let record_of = |identity| complete().find(|record| record.identity == identity);
        let record = if is_updating {
            record_of(*previous.get(name)?)?
        } else {
            let stat = stat.as_ref()?;
            // Fall back to matching by size, because the files in a copy of the directory have other inodes.
            record_of(Identity::of(stat))
                .or_else(|| complete().find(|record| record.object.size == stat.size))?
        };

        Some(LoadedFile {
            object: record.object.clone(),
            is_intact: !record.is_wrong
                && stat.is_some_and(|stat| validate(record, &stat, &cache_epoch) == Validity::Complete),
            is_in_scope: same_model.contains(name),
            is_adopted: record.is_adopted,
            is_superseded: same_model.contains(name)
                && !locations.iter().any(|location| location.is_url_of(record)),
            is_previous: is_updating,
        })
    };

    let hashes: HashSet<_> = records.by_hash.keys().chain(records.earlier.keys()).collect();
    Ok(hashes.into_iter().filter_map(describe).collect())
}
