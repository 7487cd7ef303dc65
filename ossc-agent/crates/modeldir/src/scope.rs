//! Decides which files of earlier loads a new load may remove.
//!
//! A directory may hold several models, such as the GGUF files of llama-server's `--models-dir`. Loading one model must
//! remove its earlier version, but spare the other models. This happens at the [start](crate::open) of the load.
//!
//! Each loaded file's [ready file](crate::ready_file) names the URL that the file came from. This module compares these
//! records with the listing of the new URL. It does no I/O.
//!
//! - A file from the same URL is removed if the listing no longer has it.
//! - The files from another URL are removed only if they are an earlier version of the listed model. The proof is a
//!   weights file or a configuration file whose name also occurs in the listing.
//!
//! Two models in one directory may both have a file such as `tokenizer.json`. The later load overwrites that file. An
//! engine would then get the wrong tokenizer for the other model. So the load appends [`INCOMPLETE`] to the URL in the
//! other model's ready files. That URL then no longer matches, and a start that cannot reach the source refuses to use
//! those files.

use std::collections::{HashMap, HashSet};

use super::loaded::Location;
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::state_dir::Records;
use ossc_base::Object;
use ossc_formats::{FileRole, is_documentation, is_weights, may_be_weights, unsharded_name};

/// The suffix that is appended to a model's recorded URL once another model has overwritten one of its files. No real
/// URL can end this way, because no URL contains a space.
const INCOMPLETE: &str = " (incomplete)";

/// The files of earlier loads that a start may remove. It removes them unless its listing contains them.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// All files, in a directory that only ever holds one model.
    All,
    /// Only the files with these names.
    Only(HashSet<ObjectPath>),
}

impl Scope {
    pub(super) fn contains(&self, name: &ObjectPath) -> bool {
        match self {
            Self::All => true,
            Self::Only(names) => names.contains(name),
        }
    }
}

/// How the recorded files of a directory relate to a listing.
///
/// After an unfinished update, a name has the records of two versions. Both records are considered, so that the check
/// before a load reaches the same result as the load itself.
#[derive(Debug, Default)]
pub(super) struct Relations {
    /// Files of the same URL, or of an earlier version of the listed model.
    pub(super) same_model: HashSet<ObjectPath>,

    /// All files of each other model that becomes incomplete, because the load overwrites one of its files.
    pub(super) damaged_models: HashSet<ObjectPath>,
}

impl Relations {
    /// Compares the `records` of a directory with the `objects` that the `locations` list.
    pub(super) fn find<'a>(
        records: &Records,
        locations: &[Location],
        objects: impl Iterator<Item = &'a Object> + Clone,
    ) -> Self {
        let listing = ListedModel::new(records, locations, objects);

        // Include the version that an unfinished update is replacing. An earlier record with `is_unlisted` is only a
        // backup that has outlasted its update.
        let earlier = records.earlier.values().filter(|record| !record.is_unlisted);
        let mut folders = HashMap::<_, Vec<_>>::new();
        for record in records.by_hash.values().chain(earlier) {
            folders.entry(SourceFolder::of(record)).or_default().push(record);
        }

        let mut relations = Self::default();
        for (folder, files) in &folders {
            relations.add_folder(folder, files, &listing);
        }
        relations
    }

    /// Classifies the files that were loaded from one folder of a source.
    fn add_folder(&mut self, folder: &SourceFolder<'_>, files: &[&ReadyRecord], listing: &ListedModel<'_>) {
        let shares_name = files.iter().any(|file| listing.replaces(&file.object));
        // Only a whole folder can be a version of a model. Single or renamed objects cannot.
        let is_earlier_version = shares_name && listing.is_folder && folder.prefix.is_some();
        let is_distinct_model = !shares_name && listing.is_distinct_from(files);

        let loses_file = files.iter().any(|file| listing.overwrites(&file.object));

        for file in files {
            // A location is a bucket with a prefix. The directory mirrors the listed locations, so a file that came
            // from such a location (`has_made`) is removed when the source no longer lists it.
            //
            // The exception is a distinct model from another URL of the same location. Two tags of one repository may
            // be two different models.
            let is_mirrored = listing.locations.iter().any(|location| {
                let is_other_model = is_distinct_model && is_other_url(file, location);
                location.has_made(file) && !is_other_model
            });
            // If the listing has the weights as a single file, an old index and old shards of the same weights must
            // be removed. Engines would otherwise prefer the old files to the new file.
            let is_shadowing = listing.objects.contains_key(unsharded_name(&file.object.name).as_str());

            if is_mirrored || is_earlier_version || is_shadowing {
                self.same_model.insert(file.name.clone());
            } else if is_distinct_model && loses_file && !listing.locations.is_empty() {
                self.damaged_models.insert(file.name.clone());
            }
        }
    }
}

/// Returns a copy of a ready file in which the model is marked as incomplete. This is for the files in
/// [`Relations::damaged_models`]. Returns `None` if the ready file is already marked.
pub(super) fn mark_incomplete(record: &ReadyRecord) -> Option<ReadyRecord> {
    let url = record.loaded_from.url.as_deref().unwrap_or("another URL");
    if url.ends_with(INCOMPLETE) {
        return None;
    }

    let mut marked = record.clone();
    marked.loaded_from.url = Some(format!("{url}{INCOMPLETE}"));
    Some(marked)
}

/// Whether a ready file names another URL than that of this location.
fn is_other_url(record: &ReadyRecord, location: &Location) -> bool {
    record.loaded_from.url.as_ref().is_some_and(|url| url.trim_end_matches(INCOMPLETE) != location.url)
}

/// Whether a file has weights, or may be a model in an unknown format.
fn may_be_model(object: &Object) -> bool {
    may_be_weights(&object.name, object.size)
}

/// The place from which a set of files was loaded.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SourceFolder<'a> {
    bucket: Option<&'a str>,
    /// The part of the objects' keys before their file names. `None` for an object that was saved under another name.
    prefix: Option<&'a str>,
    /// The URL, which tells the tags and revisions of a repository apart. It is `None` if the URL names the object
    /// itself, so that objects that were loaded one by one from the same folder form one set.
    url: Option<&'a str>,
}

impl<'a> SourceFolder<'a> {
    fn of(record: &'a ReadyRecord) -> Self {
        let Object { key, name, .. } = &record.object;
        Self {
            bucket: record.loaded_from.bucket.as_deref(),
            prefix: key.strip_suffix(name.as_str()),
            url: record.loaded_from.url.as_deref().filter(|url| !url.ends_with(key.as_str())),
        }
    }
}

/// The facts about a listing that decide what it replaces.
struct ListedModel<'a> {
    locations: &'a [Location],
    /// The listed objects, by their names.
    objects: HashMap<&'a str, &'a Object>,
    /// The listed names without their shard numbers.
    unsharded_names: HashSet<String>,
    /// Whether any listed object may be a model.
    has_model: bool,
    /// Whether some URL names a folder. If each URL names a single object, the listing is not a version of a whole
    /// model.
    is_folder: bool,
    /// Whether a finished load of this URL has already left weights here.
    ///
    /// If so, any other files in the directory have already existed beside this model, and belong to another model. A
    /// configuration file of the same name then does not prove that they are an earlier version.
    is_established: bool,
}

impl<'a> ListedModel<'a> {
    fn new<'b: 'a>(
        records: &Records,
        locations: &'a [Location],
        objects: impl Iterator<Item = &'b Object> + Clone,
    ) -> Self {
        let is_named_by_url =
            |object: &Object| locations.iter().any(|location| location.prefix == object.key);

        let is_own = |record: &&ReadyRecord| {
            locations.iter().any(|location| location.has_made(record) && !is_other_url(record, location))
        };
        let own_files = || records.by_hash.values().filter(is_own).filter(|record| !record.is_unlisted);
        // This URL has left weights, all its files are complete, and no update is unfinished.
        let is_established = own_files().any(|record| is_weights(&record.object.name, record.object.size))
            && own_files().all(|record| record.completion.is_some())
            && records.earlier.values().all(|record| record.is_unlisted);

        Self {
            locations,
            objects: objects.clone().map(|object| (object.name.as_str(), object)).collect(),
            unsharded_names: objects.clone().map(|object| unsharded_name(&object.name)).collect(),
            has_model: objects.clone().any(may_be_model),
            is_folder: !objects.clone().all(is_named_by_url),
            is_established,
        }
    }

    /// Whether this old object proves that the listing is a new version of the object's model.
    ///
    /// The object must hold weights or a configuration, and the listing must have a file of the same name. Shard
    /// numbers such as `-00001-of-00004` are ignored.
    fn replaces(&self, object: &Object) -> bool {
        let is_configuration = FileRole::of(&object.name) == FileRole::Configuration;
        let is_proof = is_weights(&object.name, object.size) || (is_configuration && !self.is_established);
        is_proof && self.unsharded_names.contains(&unsharded_name(&object.name))
    }

    /// Whether this listing and `files` are two different models.
    ///
    /// The caller has checked that the listing [replaces](Self::replaces) none of the files, so it remains to check
    /// that both are models at all.
    fn is_distinct_from(&self, files: &[&ReadyRecord]) -> bool {
        let objects = || files.iter().map(|file| &file.object);
        let has_weights = objects().any(|object| is_weights(&object.name, object.size));

        // Files in an unknown format count as a model, unless the listing has one of their names.
        let unknown_files = || objects().filter(|object| may_be_model(object));
        let has_unknown_model = unknown_files().next().is_some()
            && !unknown_files().any(|object| self.objects.contains_key(object.name.as_str()));

        self.has_model && (has_weights || has_unknown_model)
    }

    /// Whether the load puts other bytes in the place of a file that an engine may read.
    fn overwrites(&self, object: &Object) -> bool {
        let listed = self.objects.get(object.name.as_str());
        listed.is_some_and(|listed| listed.etag != object.etag) && !is_documentation(&object.name)
    }
}
