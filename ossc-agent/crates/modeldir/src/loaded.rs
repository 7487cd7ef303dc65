//! Tells which files a model directory shows, and where they were loaded from.
//!
//! A download shares its directory with files of other URLs, so it removes only those of its own.

use std::path::Path;

use super::error::Error;
use super::model_dir::ModelDir;
use super::ready_file::{Identity, ReadyRecord};
use super::recover::{Validity, validate};
use super::state_dir;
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
    let loaded = |record: ReadyRecord| {
        let stat = model.find(&record.name).ok()??.stat;
        let is_intact = validate(&record, &stat, &cache_epoch) == Validity::Complete && !record.is_wrong;
        let is_visible = record.completion.is_some() && record.identity == Identity::of(&stat);
        is_visible.then_some(LoadedFile { record, is_intact })
    };
    Ok(records.by_hash.into_values().chain(records.earlier.into_values()).filter_map(loaded).collect())
}
