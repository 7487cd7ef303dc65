//! Tells which files a model directory shows, and where they were loaded from.
//!
//! A download shares its directory with files of other URLs, so it removes only those of its own.

use std::fs::File;
use std::path::Path;

use super::error::Error;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::ready_file::{Identity, ReadyRecord};
use super::recover::{Validity, is_same_version, validate};
use super::state_dir::{self, Records};
use super::verifier::{self, digest_of};
use ossc_base::Object;

/// The place of a model's objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// Name of the bucket or repository, without a revision. It is stored in the ready files.
    pub bucket: String,
    /// The folder or the object in it.
    pub prefix: String,
}

impl Location {
    /// Whether a load from here has made the file of a record. If the record names no bucket, a folder's name is proof enough, but the
    /// top of a bucket is not: all repositories of a hub have that.
    pub(super) fn has_made(&self, record: &ReadyRecord) -> bool {
        let folder = self.prefix.trim_end_matches('/');
        let Object { key, name, .. } = &record.object;
        let is_below = if folder.is_empty() { key == name } else { *key == format!("{folder}/{name}") };
        is_below && record.bucket.as_ref().map_or(!folder.is_empty(), |bucket| *bucket == self.bucket)
    }
}

/// A file that a load has completed, and that has its visible name.
#[derive(Debug)]
pub struct LoadedFile {
    record: ReadyRecord,
    is_intact: bool,
}

impl LoadedFile {
    /// The object, at the version that was loaded.
    #[must_use]
    pub fn object(&self) -> &Object {
        &self.record.object
    }

    /// Whether it is known to have the bytes of that object.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.is_intact
    }

    /// Whether a load from one of these places has made it.
    #[must_use]
    pub fn is_from(&self, locations: &[Location]) -> bool {
        locations.iter().any(|location| location.has_made(&self.record))
    }
}

/// The complete files that programs see, also those that an update is about to replace. Needs no lock, and opens none of them.
pub fn loaded_files(model_dir: &Path) -> Result<Vec<LoadedFile>, Error> {
    let model = ModelDir::open_existing(model_dir)?;
    let (cache_epoch, records) = (model.cache_epoch()?, state_dir::read_unlocked(&model)?);
    let loaded = |records: [Option<ReadyRecord>; 2]| {
        let complete = records.into_iter().flatten().filter(|record| record.completion.is_some());
        let complete: Vec<_> = complete.collect();
        let stat = model.find(&complete.first()?.name).ok()??.stat;
        let of_inode = complete.iter().find(|record| record.identity == Identity::of(&stat));
        // A copy of the directory has other inodes.
        let record = of_inode.or_else(|| complete.iter().find(|record| record.object.size == stat.size))?;
        let is_intact = validate(record, &stat, &cache_epoch) == Validity::Complete && !record.is_wrong;
        Some(LoadedFile { record: record.clone(), is_intact })
    };
    let Records { by_hash, mut earlier, .. } = records;
    let pairs: Vec<_> =
        by_hash.into_iter().map(|(hash, record)| [earlier.remove(&hash), Some(record)]).collect();
    Ok(pairs
        .into_iter()
        .chain(earlier.into_values().map(|record| [Some(record), None]))
        .filter_map(loaded)
        .collect())
}

/// Compares the visible files with their objects, without a lock and without a write. Reads those that no ready file proves. Returns
/// the number of files that were compared with no checksum of their source; `None` if a file is missing or differs.
#[must_use]
pub fn compare_read_only(model_dir: &Path, objects: &[Object]) -> Option<usize> {
    let model = ModelDir::open_existing(model_dir).ok()?;
    let (cache_epoch, records) = (model.cache_epoch().ok()?, state_dir::read_unlocked(&model).ok()?);
    let is_unverified = |object: &Object| {
        let name = ObjectPath::new(&object.name, model.path_len()).ok()?;
        let stat = model.find(&name).ok()??.stat;
        let record = records.by_hash.get(&name.hash());
        // A gate may hold the reader of an incomplete file.
        if !stat.is_file || stat.size != object.size || record.is_some_and(|it| it.completion.is_none()) {
            return None;
        }
        let Some(record) = record.filter(|record| is_same_version(record, object)) else {
            let is_equal =
                |digest| Some(digest_of(&model.open_read_only(&name).ok()?, digest).ok()? == *digest);
            return (object.size == 0 || is_equal(object.digest.as_ref()?)?).then_some(false);
        };
        let is_equal = validate(record, &stat, &cache_epoch) == Validity::Complete
            || has_blocks_of(&model.open_read_only(&name).ok()?, record);
        is_equal.then_some(!record.is_verified() && object.size > 0)
    };
    let files = objects.iter().filter(|object| !object.name.ends_with('/'));
    files.map(|object| is_unverified(object).map(usize::from)).sum()
}

/// Reads a file, and compares each block with its checksum in a ready file.
pub(super) fn has_blocks_of(file: &File, record: &ReadyRecord) -> bool {
    let piece = |(block, _)| (file, record.layout.range_of(block), record.object.polynomial);
    let pieces: Vec<_> = record.ready_blocks().map(piece).collect();
    let (found, _) = verifier::compute(&pieces, None, |_, _| ());
    found.into_iter().map(Result::ok).eq(record.crcs.iter().copied().map(Some))
}
