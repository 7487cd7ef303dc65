//! Tells which files a model directory shows, and where they were loaded from.
//!
//! A download shares its directory with files of other URLs, so it removes only those of its own URL and of an earlier version of its
//! model ([`scope`]).

use std::collections::{HashMap, HashSet};
use std::path::Path;

use super::error::{Error, Result};
use super::file_role::{FileRole, is_weights, split_folder, unsharded_name};
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use super::previous_version;
use super::ready_file::{Identity, LoadedFrom, ReadyRecord};
use super::recover::{Validity, is_same_version, validate};
use super::state_dir::{self, Records};
use super::verifier::{self, digest_of};
use ossc_base::{Object, SourceId};

/// The place of a model's objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// Name of the bucket or repository, without a revision. It is stored in the ready files.
    pub bucket: String,
    /// The folder or the object in it.
    pub prefix: String,
    /// The whole URL, with its tag, digest or revision and without a final slash. It is stored in the ready files.
    pub url: String,
    /// Bucket and prefix do not tell the version, so a ready file without a URL may be of another one.
    pub needs_url: bool,
}

impl Location {
    /// Whether the object of a record is in this folder of any bucket.
    fn contains(&self, record: &ReadyRecord) -> bool {
        let folder = self.prefix.trim_end_matches('/');
        let Object { key, name, .. } = &record.object;
        if folder.is_empty() { key == name } else { *key == format!("{folder}/{name}") }
    }

    /// Whether a load from here, at any revision, has made the file of a record. If the record names no bucket, a folder's name is proof
    /// enough, but the top of a bucket is not: all repositories of a hub have that.
    fn has_made(&self, record: &ReadyRecord) -> bool {
        let bucket = record.loaded_from.bucket.as_ref();
        self.contains(record) && bucket.map_or(!self.prefix.is_empty(), |bucket| *bucket == self.bucket)
    }

    /// Whether the file of a record is of this very URL.
    fn is_url_of(&self, record: &ReadyRecord) -> bool {
        match &record.loaded_from {
            LoadedFrom { url: Some(url), .. } => *url == self.url,
            _ if self.needs_url => false,
            LoadedFrom { bucket: Some(bucket), .. } if *bucket != self.bucket => false,
            _ => self.contains(record) || record.object.key == self.prefix,
        }
    }
}

/// What a folder is. Folders of different kinds may share a directory, as a tokenizer, an adapter and its base model do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FolderKind {
    WithoutWeights,
    Adapter,
    Model,
}

impl FolderKind {
    fn of<'a>(objects: impl Iterator<Item = &'a Object>) -> Self {
        let weights = objects.filter(|object| is_weights(&object.name, object.size));
        // PEFT saves `adapter_model.safetensors`.
        let is_adapter = |object: &Object| split_folder(&object.name).1.starts_with("adapter");
        let kinds = weights.map(|object| if is_adapter(object) { Self::Adapter } else { Self::Model });
        kinds.max().unwrap_or(Self::WithoutWeights)
    }
}

/// The names that a download of these objects removes unless it lists them. After an unfinished update a name has two versions, and
/// either counts, so that the check before a load and the load itself agree.
pub(super) fn scope<'a>(
    records: &Records,
    locations: &[Location],
    objects: impl Iterator<Item = &'a Object> + Clone,
) -> HashSet<ObjectPath> {
    let listed: HashSet<_> = objects.clone().map(|object| &object.name).collect();
    let unsharded: HashSet<_> = listed.iter().map(|name| unsharded_name(name)).collect();
    // A single object is no version of a model.
    let is_folder = objects.clone().any(|object| locations.iter().all(|it| it.prefix != object.key));
    let kind = FolderKind::of(objects);
    let (mut scope, mut folders) = (HashSet::new(), HashMap::<_, Vec<_>>::new());
    for record in records.by_hash.values().chain(records.earlier.values().filter(|it| !it.is_unlisted)) {
        let Object { key, name, .. } = &record.object;
        // Engines would prefer an old index and its shards to a new single file.
        if locations.iter().any(|it| it.has_made(record)) || listed.contains(&unsharded_name(name)) {
            scope.insert(record.name.clone());
        }
        if is_folder && let Some(folder) = key.strip_suffix(name) {
            folders.entry((&record.loaded_from.bucket, folder)).or_default().push(record);
        }
    }
    let is_replaced = |record: &&ReadyRecord| {
        let Object { name, size, .. } = &record.object;
        (is_weights(name, *size) || FileRole::of(name) == FileRole::Configuration)
            && unsharded.contains(&unsharded_name(name))
    };
    let is_of_folder_in_bucket = |record: &&ReadyRecord| {
        let LoadedFrom { bucket: Some(bucket), url: Some(url) } = &record.loaded_from else { return false };
        !url.ends_with(&record.object.key) && locations.iter().any(|it| it.bucket == *bucket)
    };
    for files in folders.values() {
        let is_of_same_kind = FolderKind::of(files.iter().map(|record| &record.object)) == kind;
        // The folder has another version of the model, which goes as a whole.
        if files.iter().any(is_replaced) || is_of_same_kind && files.iter().any(is_of_folder_in_bucket) {
            scope.extend(files.iter().map(|record| record.name.clone()));
        }
    }
    scope
}

/// The objects that the ready files of a model directory describe, in name order, without those that the last listing
/// lacked. For a start without its store; the caller then requires each file to be complete. Fails if a ready file is
/// damaged, because a model that lacks a file is worse than none.
pub fn recorded_objects(model_dir: &Path) -> Result<Vec<Object>> {
    Ok(listed_records(model_dir)?.into_iter().map(|record| record.object).collect())
}

/// The [`recorded_objects`] of the URLs of these locations, each with the `SourceId` of its location.
pub fn objects_loaded_from(model_dir: &Path, locations: &[Location]) -> Result<Vec<Object>> {
    let with_source = |record: ReadyRecord| {
        let (_, index) = locations.iter().zip(0..).find(|(location, _)| location.is_url_of(&record))?;
        Some(Object { source: SourceId(index), ..record.object })
    };
    Ok(listed_records(model_dir)?.into_iter().filter_map(with_source).collect())
}

/// The ETags of the objects that were loaded completely, whether their files are visible, hidden or kept aside.
pub fn complete_etags(model_dir: &Path) -> Result<HashSet<String>> {
    let records = state_dir::read_unlocked(&ModelDir::open_existing(model_dir)?)?;
    let complete = records.all().filter(|record| record.completion.is_some());
    Ok(complete.map(|record| record.object.etag.as_str().to_owned()).collect())
}

fn listed_records(model_dir: &Path) -> Result<Vec<ReadyRecord>> {
    let records = state_dir::read_unlocked(&ModelDir::open_existing(model_dir)?)?;
    if let Some((path, _)) = records.damaged.into_iter().next() {
        return Err(Error::DamagedReadyFile { path });
    }
    let mut listed: Vec<_> = records.by_hash.into_values().filter(|record| !record.is_unlisted).collect();
    listed.sort_by(|a, b| a.object.name.cmp(&b.object.name));
    Ok(listed)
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
    /// The file is in that scope, and belongs to the version of another URL.
    pub is_superseded: bool,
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
            is_superseded: scope.contains(name) && !locations.iter().any(|it| it.is_url_of(record)),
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
