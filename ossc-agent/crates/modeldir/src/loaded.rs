//! Tells which files a model directory shows, and where they were loaded from.
//!
//! A download shares its directory with files of other URLs, so it removes only those of its own URL and of an earlier version of its
//! model ([`scope`]).

use std::collections::HashSet;
use std::path::Path;

use super::error::Result;
use super::file_role::{FileRole, Shardings, is_weights};
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::previous_version;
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
    fn has_made(&self, record: &ReadyRecord) -> bool {
        let folder = self.prefix.trim_end_matches('/');
        let Object { key, name, .. } = &record.object;
        let is_below = if folder.is_empty() { key == name } else { *key == format!("{folder}/{name}") };
        is_below && record.bucket.as_ref().map_or(!folder.is_empty(), |bucket| *bucket == self.bucket)
    }
}

/// The bucket and the folder from which the file of a record was loaded.
fn folder_of(record: &ReadyRecord) -> Option<(&Option<String>, &str)> {
    Some((&record.bucket, record.object.key.strip_suffix(&record.object.name)?))
}

/// The names that a download of these objects removes unless it lists them. After an unfinished update a name has two versions, and
/// either counts, so that the check before a load and the load itself agree.
pub(super) fn scope<'a>(
    records: &Records,
    locations: &[Location],
    mut objects: impl Iterator<Item = &'a Object> + Clone,
) -> HashSet<ObjectPath> {
    let shardings = Shardings::of(objects.clone().map(|object| object.name.as_str()));
    // A single object is no version of a model.
    let is_folder = objects.any(|object| locations.iter().all(|it| it.prefix != object.key));
    let is_replaced = |record: &&ReadyRecord| {
        let Object { name, size, .. } = &record.object;
        is_folder
            && (is_weights(name, *size) || FileRole::of(name) == FileRole::Configuration)
            && shardings.contain(name)
    };
    // These folders have another version of the model, which goes as a whole.
    let replaced: HashSet<_> = records.all().filter(is_replaced).filter_map(folder_of).collect();
    let in_scope = records.all().filter(|record| {
        locations.iter().any(|location| location.has_made(record))
            || folder_of(record).is_some_and(|folder| replaced.contains(&folder))
            || shardings.supersede(record.name.as_str())
    });
    in_scope.map(|record| record.name.clone()).collect()
}

/// A complete file of the version that a model directory has.
#[derive(Debug)]
pub struct LoadedFile {
    /// The object, at the version that was loaded.
    pub object: Object,
    /// The visible file is known to have the bytes of that object.
    pub is_intact: bool,
    /// A download removes the file unless it lists it.
    pub is_in_scope: bool,
    /// An unfinished update would return to this file, which may be hidden.
    pub is_previous: bool,
}

/// The files that a load of `objects` from `locations` may cost: those of the previous version during an update, else the complete ones
/// that programs see. Needs no lock, and opens none of them.
pub fn loaded_files(model_dir: &Path, locations: &[Location], objects: &[Object]) -> Result<Vec<LoadedFile>> {
    let model = ModelDir::open_existing(model_dir)?;
    let (cache_epoch, records) = (model.cache_epoch()?, state_dir::read_unlocked(&model)?);
    let scope = scope(&records, locations, objects.iter());
    let previous = previous_version::identities(&model);
    let loaded = |hash: &String| {
        let known = [&records.earlier, &records.by_hash].map(|records| records.get(hash));
        let complete = || known.into_iter().flatten().filter(|record| record.completion.is_some());
        let name = &complete().next()?.name;
        let stat = model.find(name).ok().flatten().map(|entry| entry.stat);
        let of_inode = |identity| complete().find(|record| record.identity == identity);
        let record = if previous.is_empty() {
            let stat = stat.as_ref()?;
            // A copy of the directory has other inodes.
            of_inode(Identity::of(stat)).or_else(|| complete().find(|it| it.object.size == stat.size))?
        } else {
            of_inode(*previous.get(name)?)?
        };
        Some(LoadedFile {
            object: record.object.clone(),
            is_intact: !record.is_wrong
                && stat.is_some_and(|stat| validate(record, &stat, &cache_epoch) == Validity::Complete),
            is_in_scope: scope.contains(name),
            is_previous: !previous.is_empty(),
        })
    };
    let hashes: HashSet<_> = records.by_hash.keys().chain(records.earlier.keys()).collect();
    Ok(hashes.into_iter().filter_map(loaded).collect())
}

/// Compares the visible files with their objects, without a lock and without a write. Reads those that no ready file proves. Returns
/// the number of files that were compared with no checksum of their source; `None` if a file is missing or differs.
#[must_use]
pub fn compare_read_only(model_dir: &Path, objects: &[Object]) -> Option<usize> {
    let model = ModelDir::open_existing(model_dir).ok()?;
    let (cache_epoch, records) = (model.cache_epoch().ok()?, state_dir::read_unlocked(&model).ok()?);
    let is_unverified = |object: &Object| {
        let name = model.parse_name(&object.name)?;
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
        let is_equal = validate(record, &stat, &cache_epoch) == Validity::Complete || {
            let file = model.open_read_only(&name).ok()?;
            let piece = |(block, _)| (&file, record.layout.range_of(block), object.polynomial);
            let (found, _) =
                verifier::compute(&Vec::from_iter(record.ready_blocks().map(piece)), None, |_, _| ());
            found.iter().flatten().eq(&record.crcs)
        };
        is_equal.then_some(!record.is_verified() && object.size > 0)
    };
    let files = objects.iter().filter(|object| !object.name.ends_with('/'));
    files.map(|object| is_unverified(object).map(usize::from)).sum()
}
