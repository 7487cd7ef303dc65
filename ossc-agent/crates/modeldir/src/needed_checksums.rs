//! Finds the objects whose checksums could show that their bytes are already on disk.
//!
//! A model directory may already contain files, from an earlier download or from another program. `ModelFiles::open`
//! keeps such a file if the file has the checksum of an object in the bucket. But a bucket's listing may lack the
//! checksums, and each missing checksum costs a request. So the crate `load` first asks this module which checksums are
//! worth requesting.
//!
//! No checksum is needed if a file's [ready file](crate::ready_file) already says which object the file holds.

use std::collections::HashSet;
use std::path::Path;

use super::error::Result;
use super::model_dir::{Entry, ModelDir};
use super::recover::{Validity, is_same_version, validate};
use super::state_dir::{self, Records};
use ossc_base::Object;

/// The minimum size of a new object that is checked for being a renamed local file. From this size on, requesting a
/// checksum is cheaper than fetching the bytes.
const MIN_RENAMED_SIZE: u64 = 256 << 10;
/// The maximum number of small, rewritten objects for which checksums are requested.
///
/// An object is *rewritten* if it has the same key as before, but a new `ETag`. Its bytes may still be the same, and
/// the checksum then saves the download. If the bytes have changed, the object costs two requests instead of one.
///
/// This many requests take eight round trips. With more such objects, none of their checksums is requested, because the
/// requests of an update could double.
const MAX_SMALL_REWRITTEN: usize = 256;

/// Returns the positions in `objects` of the objects whose checksums the caller should request.
///
/// An object needs its checksum if a local file might hold the object, but no ready file confirms that. The local file
/// must have the object's size, and be one of these:
/// - The file with the object's name.
/// - A file whose own object is gone or has changed. That object may have been renamed in the bucket.
///
/// This function changes nothing, and needs no lock.
pub fn objects_needing_checksum(model_dir: &Path, objects: &[Object]) -> Result<Vec<usize>> {
    if !model_dir.exists() {
        return Ok(Vec::new());
    }

    let model = ModelDir::open_existing(model_dir)?.shared_with_team();
    let records = match state_dir::read_unlocked(&model) {
        // A team member's killed process may have left an empty state directory that the others cannot read.
        // `ModelFiles::open` replaces such a directory later, and reports any other error.
        Err(_) if model.is_team() => Records::default(),
        records => records?,
    };

    // Collect the sizes of the downloaded files whose objects are no longer listed. These may have been renamed.
    let listed: HashSet<_> = objects.iter().map(|object| (&object.key, object.etag.as_str())).collect();
    let loaded =
        records.by_hash.values().filter(|record| record.completion.is_some()).map(|record| &record.object);
    let unlisted = loaded.filter(|object| {
        object.size >= MIN_RENAMED_SIZE && !listed.contains(&(&object.key, object.etag.as_str()))
    });
    let unlisted_sizes: HashSet<u64> = unlisted.map(|object| object.size).collect();

    let needs_checksum = |object: &Object| {
        // `ModelFiles::open` rejects an invalid name later.
        let Some(name) = model.parse_name(&object.name) else { return false };
        let hash = name.hash();
        // During an update, a name has two records: one for the new version, and one for the earlier version.
        let mut records_of_name = records.by_hash.get(&hash).into_iter().chain(records.earlier.get(&hash));
        let is_loaded =
            records_of_name.any(|record| record.completion.is_some() && is_same_version(record, object));
        let stat = || model.find(&name).ok().flatten().map(|entry| entry.stat);
        if object.digest.is_some() || object.size == 0 || is_loaded {
            return false;
        }

        let may_be_renamed = unlisted_sizes.contains(&object.size);
        may_be_renamed || stat().is_some_and(|stat| stat.is_file && stat.size == object.size)
    };

    // For a small, rewritten object, the checksum is optional. If the local file is unedited and came from the same
    // key, `ModelFiles::open` can simply replace the file. `validate` needs the cache epoch, which identifies the
    // current boot and mount, to tell whether unsynced bytes have survived.
    let cache_epoch = model.cache_epoch()?;
    let is_small_and_rewritten = |object: &Object| {
        let Some(name) = model.parse_name(&object.name) else { return false };
        let Some(record) = records.by_hash.get(&name.hash()) else { return false };
        let is_intact =
            |entry: Entry| entry.is_ours && validate(record, &entry.stat, &cache_epoch) == Validity::Complete;
        object.size < MIN_RENAMED_SIZE
            && record.object.key == object.key
            && model.find(&name).ok().flatten().is_some_and(is_intact)
    };

    let candidates: Vec<_> = (0..objects.len()).filter(|index| needs_checksum(&objects[*index])).collect();
    let required: Vec<_> =
        candidates.iter().copied().filter(|index| !is_small_and_rewritten(&objects[*index])).collect();

    let small_rewritten_count = candidates.len() - required.len();
    Ok(if small_rewritten_count > MAX_SMALL_REWRITTEN { required } else { candidates })
}
