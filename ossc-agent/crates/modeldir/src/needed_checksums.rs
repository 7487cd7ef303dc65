//! Finds the objects whose checksums a start needs to identify existing files.
//!
//! A bucket's listing may lack the checksums, so each one costs a request. The crate `load` calls this module between
//! the listing and `ModelFiles::open`, and then requests the checksums that are needed.
//!
//! Terms:
//!
//! - A start is the first step of loading a model, in which `ModelFiles::open` prepares the model directory.
//! - A ready file is the per-file record of which blocks are downloaded.
//! - A team is a Unix group whose members share a model directory and may replace each other's files.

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
/// The maximum number of small, rewritten objects for which checksums are requested. An object is rewritten if it has
/// the same key as before, but a new ETag.
///
/// With a checksum, the load can keep a file whose ETag changed while its bytes did not. This many requests take
/// eight round trips. If there are more such objects, none of their checksums is requested. Each changed object would
/// need a second request for its bytes, which could double the number of requests of an update.
const MAX_SMALL_REWRITTEN: usize = 256;

/// Returns the positions in `objects` of the objects whose checksums the caller should request.
///
/// An object needs its checksum if a local file has the same size, but no ready file shows that the file holds this
/// object. Two kinds of local files count. One is the file with the object's name. The other is a file whose own
/// object is gone or has changed, because that object may have been renamed to this one.
///
/// This function changes nothing, and needs no lock.
pub fn objects_needing_checksum(model_dir: &Path, objects: &[Object]) -> Result<Vec<usize>> {
    if !model_dir.exists() {
        return Ok(Vec::new());
    }

    let model = ModelDir::open_existing(model_dir)?.shared_with_team();
    let records = match state_dir::read_unlocked(&model) {
        // A member of the team may have been killed and left an empty state directory that others cannot read. `open`
        // replaces such a directory, and reports any other error.
        Err(_) if model.is_team() => Records::default(),
        records => records?,
    };

    let listed: HashSet<_> = objects.iter().map(|object| (&object.key, object.etag.as_str())).collect();
    let loaded =
        records.by_hash.values().filter(|record| record.completion.is_some()).map(|record| &record.object);
    let unlisted = loaded.filter(|object| {
        object.size >= MIN_RENAMED_SIZE && !listed.contains(&(&object.key, object.etag.as_str()))
    });
    let unlisted_sizes: HashSet<u64> = unlisted.map(|object| object.size).collect();

    let needs_checksum = |object: &Object| {
        // `open` rejects an invalid name later.
        let Some(name) = model.parse_name(&object.name) else { return false };
        let hash = name.hash();
        let mut known = records.by_hash.get(&hash).into_iter().chain(records.earlier.get(&hash));
        let is_loaded = known.any(|record| record.completion.is_some() && is_same_version(record, object));
        let stat = || model.find(&name).ok().flatten().map(|entry| entry.stat);
        object.digest.is_none()
            && object.size > 0
            && !is_loaded
            && (unlisted_sizes.contains(&object.size)
                || stat().is_some_and(|stat| stat.is_file && stat.size == object.size))
    };

    // For a small, rewritten object, the checksum is optional. If the local file is unedited and was loaded from the
    // same key, `open` can simply replace the file.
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
