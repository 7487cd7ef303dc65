//! Decides which files of earlier loads a start may remove.
//!
//! A directory may hold several models, such as the GGUF files of llama-server's `--models-dir`. A load removes what its
//! own URL has lost, and the files of another URL only if they are an earlier version of its model. The only proof of
//! that is a shared name of weights or of a configuration. This module is pure.

use std::collections::{HashMap, HashSet};

use super::file_role::{FileRole, is_weights, split_folder, unsharded_name};
use super::loaded::Location;
use super::object_path::ObjectPath;
use super::ready_file::ReadyRecord;
use super::state_dir::Records;
use ossc_base::Object;

/// The files of earlier loads that a start removes unless it lists them.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Scope {
    AllExcept(HashSet<ObjectPath>),
    Only(HashSet<ObjectPath>),
}

impl Scope {
    pub(super) fn all() -> Self {
        Self::AllExcept(HashSet::new())
    }

    pub(super) fn contains(&self, name: &ObjectPath) -> bool {
        match self {
            Self::AllExcept(names) => !names.contains(name),
            Self::Only(names) => names.contains(name),
        }
    }
}

/// How the recorded files of a directory relate to a listing.
///
/// After an unfinished update a name has two versions. Either counts, so that the check before a load and the load
/// itself agree.
#[derive(Debug, Default)]
pub(super) struct Relations {
    /// Files of the same URL, or of an earlier version of the listed model.
    pub(super) same_model: HashSet<ObjectPath>,
    /// Files of complete models from other URLs.
    pub(super) other_models: HashSet<ObjectPath>,
}

impl Relations {
    /// Compares the `records` of a directory with the `objects` that the `locations` list.
    pub(super) fn find<'a>(
        records: &Records,
        locations: &[Location],
        objects: impl Iterator<Item = &'a Object> + Clone,
    ) -> Self {
        let listing = ListedModel::new(locations, objects);

        let earlier = records.earlier.values().filter(|record| !record.is_unlisted);
        let mut folders = HashMap::<_, Vec<_>>::new();
        for record in records.by_hash.values().chain(earlier) {
            folders.entry(SourceFolder::of(record)).or_default().push(record);
        }

        let mut relations = Self::default();
        for files in folders.values() {
            relations.add_folder(files, &listing);
        }
        relations
    }

    /// Sorts the files that were loaded from one [`SourceFolder`].
    fn add_folder(&mut self, files: &[&ReadyRecord], listing: &ListedModel<'_>) {
        let has_weights = files.iter().any(|file| is_weights(&file.object.name, file.object.size));
        let shares_name = files.iter().any(|file| listing.replaces(&file.object));
        let is_distinct_model = has_weights && listing.has_weights && !shares_name;

        // Two tags of one repository may be two models, but the same URL always mirrors its source.
        let is_mirrored = |file: &ReadyRecord| {
            listing.locations.iter().any(|location| {
                let is_other_revision = file.loaded_from.url.as_ref().is_some_and(|url| *url != location.url);
                location.has_made(file) && !(is_other_revision && is_distinct_model)
            })
        };

        // A part of a model must not stay behind a gate, because a start without its source would take it for the whole.
        let is_complete = files.iter().all(|file| file.completion.is_some() || file.is_unlisted);

        for file in files {
            let is_earlier_version = shares_name && listing.is_folder && SourceFolder::of(file).has_folder();
            // Engines would prefer an old index and its shards to a new single file.
            let is_shadowing = listing.names.contains(unsharded_name(&file.object.name).as_str());

            if is_mirrored(file) || is_earlier_version || is_shadowing {
                self.same_model.insert(file.name.clone());
            } else if is_distinct_model && is_complete && !listing.locations.is_empty() {
                self.other_models.insert(file.name.clone());
            }
        }
    }
}

/// Whether the only weights among these objects are those of an adapter, which is useless without its base model.
pub(super) fn is_adapter<'a>(objects: impl Iterator<Item = &'a Object>) -> bool {
    let mut weights = objects.filter(|object| is_weights(&object.name, object.size));
    // PEFT saves `adapter_model.safetensors`.
    weights.all(|object| split_folder(&object.name).1.starts_with("adapter"))
}

/// The place from which a set of files was loaded.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SourceFolder<'a> {
    bucket: Option<&'a str>,
    /// `None` for an object that was saved under another name.
    folder: Option<&'a str>,
    /// Tells the tags and revisions of a repository apart. Objects that were loaded one by one have none.
    url: Option<&'a str>,
}

impl<'a> SourceFolder<'a> {
    fn of(record: &'a ReadyRecord) -> Self {
        let Object { key, name, .. } = &record.object;
        Self {
            bucket: record.loaded_from.bucket.as_deref(),
            folder: key.strip_suffix(name.as_str()),
            url: record.loaded_from.url.as_deref().filter(|url| !url.ends_with(key.as_str())),
        }
    }

    fn has_folder(&self) -> bool {
        self.folder.is_some()
    }
}

/// The facts about a listing that decide what it replaces.
struct ListedModel<'a> {
    locations: &'a [Location],
    names: HashSet<&'a str>,
    unsharded_names: HashSet<String>,
    has_weights: bool,
    /// False if each URL names a single object, which is no version of a model.
    is_folder: bool,
}

impl<'a> ListedModel<'a> {
    fn new<'b: 'a>(locations: &'a [Location], objects: impl Iterator<Item = &'b Object> + Clone) -> Self {
        let is_named_by_url =
            |object: &Object| locations.iter().any(|location| location.prefix == object.key);

        Self {
            locations,
            names: objects.clone().map(|object| object.name.as_str()).collect(),
            unsharded_names: objects.clone().map(|object| unsharded_name(&object.name)).collect(),
            has_weights: objects.clone().any(|object| is_weights(&object.name, object.size)),
            is_folder: !objects.clone().all(is_named_by_url),
        }
    }

    /// Whether the listing has weights or a configuration with the name of this object, in any number of shards.
    fn replaces(&self, object: &Object) -> bool {
        let is_defining =
            is_weights(&object.name, object.size) || FileRole::of(&object.name) == FileRole::Configuration;
        is_defining && self.unsharded_names.contains(&unsharded_name(&object.name))
    }
}
