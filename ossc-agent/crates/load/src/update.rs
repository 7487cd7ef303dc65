//! Checks a listing before a load changes anything.
//!
//! A listing names the objects that the source has. An upload to a bucket is not atomic, so a listing may show a model
//! that is only half uploaded. This module collects the facts from the destination and the source. The submodule `rules`
//! then decides whether the source is a whole model, and `in_use` whether a running program needs the loaded one.

mod in_use;
mod rules;
mod truncated;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use self::rules::{ModelDepth, Update};
use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::listing::{self, Listing, MAX_PARALLEL_REQUESTS};
use crate::other_users::has_earlier_weights;
use crate::{recorded, shards};
use ossc_base::Object;
use ossc_base::text::escape_control;
use ossc_formats::index::{MAX_INDEX_BYTES, is_any_index, is_readable_index};
use ossc_formats::{is_essential, is_named_like_weights, is_weights, series_of, unsharded_name};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{LoadedFile, ModelFiles};
use ossc_origin::Client;
use ossc_spec::{Hub, LoadSpec};
use ossc_sys::file::FreeSpace;
use ossc_sys::small_file;

/// The possible sizes of a Git LFS pointer, the text file that Git stores in place of a large file.
///
/// By its specification, a pointer has 124 bytes, plus the digits of the large file's size.
const POINTER_BYTES: std::ops::Range<u64> = 125..145;

/// Timeout for [`check_shown`], in which an agent lists the source a second time.
///
/// The agent handles no signal during that listing. The timeout must therefore stay below the 10 s after which
/// container runtimes kill a process that has not stopped.
const SECOND_LISTING_TIMEOUT: Duration = Duration::from_secs(5);

/// What a load does with the loaded version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loader {
    /// It replaces that version.
    InPlace,
    /// It leaves that version alone, because its own gets another directory.
    Beside,
    /// It continues an unfinished load. The listing is compared only with the version from before that load.
    Takeover,
}

/// The differences between a listing and the loaded version, and the location of the loaded files.
#[derive(Default)]
pub(super) struct Comparison {
    /// The facts from which the module `rules` decides.
    update: Update,
    /// The model directory, or the model's folder in a hub cache.
    directory: PathBuf,
    /// The folder with the loaded files, if they are in the cache of a hub.
    snapshot: Option<PathBuf>,
    /// The listed files that this machine already has intact: each name with its local path.
    intact: HashMap<String, PathBuf>,
    /// Loaded files that have changed at the source, but are not updated, because the user's patterns exclude them.
    outdated: Vec<String>,
    /// Loaded shards that the user's patterns exclude, although the load replaces other shards of the same checkpoint.
    /// These shards must be removed, so that two versions are not mixed.
    pub(super) stale_shards: Vec<String>,
    /// The loaded files that came from another URL.
    from_other_urls: HashSet<String>,
}

impl Comparison {
    /// The size of the loaded files that the load replaces or removes.
    pub(super) fn replaced_bytes(&self) -> u64 {
        self.update.replaced_sizes().fold(0, u64::saturating_add)
    }

    /// The names of the files that the load fetches for an update. Empty if no earlier load has left weights.
    pub(super) fn replacing(self) -> BTreeSet<String> {
        if self.update.has_weights() { self.update.fetched.into_iter().collect() } else { BTreeSet::new() }
    }

    /// Fails if the source provably lacks a part of its model. `model_dir` may have files that need no request.
    async fn check_whole(
        &mut self,
        spec: &LoadSpec,
        client: &Client,
        listing: &Listing,
        model_dir: &Path,
    ) -> Result<()> {
        if spec.force_update {
            return Ok(());
        }

        self.read_contents(client, listing, model_dir).await?;
        self.read_predecessors();
        if let Some(fault) = self.update.find_fault() {
            return Err(refusal(spec, &fault));
        }

        // A directory, such as a network share, lists a file while it is still being written, and its headers are cheap
        // to read. A store lists only finished uploads, so a request is spent only on a file whose size an update
        // changes: a retrained file normally keeps its size.
        let has_directory_source = spec.sources.iter().any(|source| source.path().is_some());
        let replaces_weights = self.update.has_weights() && self.update.is_replacement();
        let model = ModelDepth::of(&self.update.listed);
        let is_suspect = |object: &&Object| {
            let is_resized = replaces_weights && self.update.loaded.get(&object.name) != Some(&object.size);
            model.contains(&object.name) && (has_directory_source || is_resized)
        };

        match truncated::find(client, model_dir, listing.objects.iter().filter(is_suspect)).await {
            Some(fault) => Err(refusal(spec, &fault)),
            None => Ok(()),
        }
    }

    /// Reads the listed files whose contents may prove that the source is not a whole model.
    ///
    /// An index file names the shards of a model, so it reveals a missing shard. A weights file with the size of a Git
    /// LFS pointer may be such a pointer instead of real weights.
    async fn read_contents(&mut self, client: &Client, listing: &Listing, model_dir: &Path) -> Result<()> {
        let model = ModelDepth::of(&self.update.listed);
        let is_needed = |object: &&Object| {
            if is_any_index(&object.name) {
                // If the URLs name single objects, the listing is not expected to contain the index's shards.
                return !self.update.names_objects && object.size <= MAX_INDEX_BYTES;
            }
            // With a size of 0, `is_weights` judges by the name alone.
            POINTER_BYTES.contains(&object.size) && is_named_like_weights(&object.name)
        };

        let reads: Vec<_> = listing
            .all_objects()
            .filter(|object| model.contains(&object.name))
            .filter(is_needed)
            .map(|object| self.read_listed(client, object, model_dir))
            .collect();
        let contents: Vec<_> = stream::iter(reads).buffered(MAX_PARALLEL_REQUESTS).try_collect().await?;

        self.update.contents.extend(contents.into_iter().flatten());
        Ok(())
    }

    /// The name and the bytes of a listed file. `None` if the file is inside an image layer and has not been unpacked
    /// here.
    async fn read_listed(
        &self,
        client: &Client,
        object: &Object,
        model_dir: &Path,
    ) -> Result<Option<(String, Vec<u8>)>> {
        let bytes = match self.intact.get(&object.name).map(fs::read) {
            Some(Ok(bytes)) => Some(bytes),
            _ if object.is_unpacked() => ossc_modeldir::read_unpacked(model_dir, object),
            _ => Some(client.read(object).await?),
        };
        Ok(bytes.map(|bytes| (object.name.clone(), bytes)))
    }

    /// Records in `readable_before` which loaded indexes can be parsed.
    ///
    /// The result matters only if an index at the source cannot be parsed. So the function examines only the
    /// *predecessors* of such an index: the loaded indexes that the unreadable index would replace.
    fn read_predecessors(&mut self) {
        let predecessors: BTreeSet<_> =
            self.update.unreadable_indexes().flat_map(|index| self.update.predecessors(index)).collect();

        let readable = predecessors
            .into_iter()
            .filter(|name| self.read_loaded_index(name).is_some_and(|bytes| is_readable_index(name, &bytes)))
            .cloned()
            .collect();
        self.update.readable_before = readable;
    }

    /// The bytes of an index of the loaded version. `None` if it is too large, or cannot be read.
    fn read_loaded_index(&self, name: &str) -> Option<Vec<u8>> {
        let file = match &self.snapshot {
            Some(snapshot) => fs::File::open(snapshot.join(name)).ok()?,
            None => ossc_modeldir::open_loaded(&self.directory, name)?,
        };
        let bytes = small_file::read_open(&file, MAX_INDEX_BYTES).ok()?;
        Some(bytes.to_vec())
    }
}

/// Fails with [`Error::IncompleteUpdate`] if the source provably lacks a part of a model of which nothing is loaded yet.
pub async fn check_first(spec: &LoadSpec, client: &Client, listing: &Listing) -> Result<()> {
    if !needs_check(spec, listing) {
        return Ok(());
    }

    let model_dir = &spec.files.model_dir;
    let mut comparison = Comparison {
        update: listed_update(spec, listing),
        directory: model_dir.clone(),
        ..Comparison::default()
    };
    comparison.check_whole(spec, client, listing, model_dir).await
}

/// Fails with [`Error::IncompleteUpdate`] if the source provably lacks a part of its model, and with
/// [`Error::VersionInUse`] if the load would replace files that a program uses.
pub(crate) async fn check(
    spec: &LoadSpec,
    destination: &Destination,
    client: &Client,
    listing: &Listing,
    loader: Loader,
) -> Result<()> {
    if !needs_check(spec, listing) {
        return Ok(());
    }

    // The loaded version is in the model directory, or else in its disk copy.
    let model_dir = destination.model_dir();
    let mut comparison = compare(spec, model_dir, listing, loader);
    if !comparison.update.has_weights()
        && let Some(copy_dir) = recorded::copy_dir(spec, destination)
    {
        comparison = compare(spec, copy_dir, listing, loader);
    }
    // The load of another commit or of further files leaves a hub's cached version as it is.
    if listing.hub.is_some() && !replaces_commit(spec, listing) {
        comparison.update.loaded.clear();
    }
    comparison.update.is_for_engine = loader == Loader::Beside;
    comparison.check_whole(spec, client, listing, model_dir).await?;

    // The remaining checks concern only a replacement of files in a plain directory.
    if !comparison.update.is_replacement() || listing.hub.is_some() {
        return Ok(());
    }
    if loader == Loader::InPlace {
        in_use::check_before_load(
            spec,
            &comparison.directory,
            &comparison.update,
            &comparison.from_other_urls,
        )
        .await?;
    }

    let Comparison { update, directory, outdated, .. } = comparison;
    if !update.has_weights() {
        return Ok(());
    }

    // If the disk has no room for both versions, the old version will be removed first. So check now that the new
    // version can be read: the permission to list objects does not imply the permission to read them.
    let fetched = listing
        .objects
        .iter()
        .filter(|object| update.fetched.contains(&object.name) && !object.is_unpacked());
    if let Some(largest) = fetched.clone().max_by_key(|object| object.size)
        && !FreeSpace::has_room(&directory, ossc_base::total_size(fetched))
    {
        client.check_readable(largest).await?;
    }

    if !outdated.is_empty() {
        tracing::warn!(
            event = "excluded_file_outdated",
            file = ossc_origin::summarize_names(&outdated, outdated.len()),
            "file is excluded from this load, and stays at its earlier version; \
             hint: load or remove it, or engines may read two versions"
        );
    }
    Ok(())
}

/// Whether a listing is checked now. Otherwise that happens at another time, or is left to the program.
fn needs_check(spec: &LoadSpec, listing: &Listing) -> bool {
    // Whoever pins a version has checked it, except for the files in image layers. Those are known only after the load
    // has unpacked them.
    let is_checked = spec.version.is_some() && !listing.objects.iter().any(Object::is_unpacked);
    chooses_version(spec, listing) && !is_checked && !listing.has_layers()
}

/// Whether this listing decides which version programs get.
///
/// It does not if it comes from the records of an earlier load, or if the program's own client asks Hugging Face for the
/// newest commit. That program gets the same files as it would without ossc.
fn chooses_version(spec: &LoadSpec, listing: &Listing) -> bool {
    let has_commits = listing.hub.as_ref().is_some_and(|hub| hub.cache.hub == Hub::HuggingFace);
    let is_decided_by_client = has_commits && spec.hub_client().is_online();
    !is_decided_by_client && !listing.is_recorded
}

/// Lists the source again before the old version is removed.
///
/// Fails if weights, an index or a configuration have changed since the first listing. An upload was then in progress,
/// and the first listing may have shown a mixture of two versions: new files that were already uploaded, and old files
/// that the upload had not reached yet. Also fails if a program has started on the old version meanwhile.
pub(super) async fn check_unchanged(spec: &LoadSpec, client: &Client, model: &ModelFiles) -> Result<()> {
    in_use::check_before_switch(spec, model)?;

    // A hub lists one commit, which cannot be a mixture of versions.
    if spec.force_update || spec.sources.iter().all(|source| source.is_hub()) {
        return Ok(());
    }

    let listing = client.list_with_archived().await?;
    let listed_etags: HashMap<_, _> =
        listing.objects.iter().map(|object| (&object.key, &object.etag)).collect();
    let is_changed = |object: &&Object| {
        is_essential(&object.name, object.size) && listed_etags.get(&object.key) != Some(&&object.etag)
    };

    // If the version has its own directory, check only the files that it has taken from other versions.
    // Only these files can be old files that the upload had not reached yet.
    let files = model.files().iter().filter(|file| !spec.has_own_version_dir() || file.is_reused());
    match files.map(|file| file.object()).find(is_changed) {
        Some(object) => Err(refusal(spec, &format!("{} has changed during the update", object.name))),
        None => Ok(()),
    }
}

/// Lists the source again after an agent has completed an update whose files programs can already see.
///
/// If the source has changed, the update counts as unfinished. If the source does not respond, the update is accepted,
/// so that no program is stopped.
pub async fn check_shown(spec: &LoadSpec, client: &Client, model: &ModelFiles) -> Result<()> {
    // Only a complete load that replaced or reused files of an earlier version needs the check.
    let needs_check = model.is_complete() && (model.has_previous_version() || shares_files(spec, model));
    if !needs_check {
        return Ok(());
    }

    match tokio::time::timeout(SECOND_LISTING_TIMEOUT, check_unchanged(spec, client, model)).await {
        Ok(Err(refusal @ Error::IncompleteUpdate { .. })) => {
            model.revoke_update()?;
            Err(refusal)
        }
        // The source is unchanged, or the listing has failed or timed out.
        _ => Ok(()),
    }
}

/// Whether the version has links to files of an earlier version, or copies of them.
///
/// Such a file may be outdated: it may have looked unchanged only because an upload had not reached it yet.
pub(super) fn shares_files(spec: &LoadSpec, model: &ModelFiles) -> bool {
    spec.has_own_version_dir() && model.files().iter().any(|file| file.is_reused())
}

/// Builds the error that refuses a listing. `cause` says what is wrong with the source.
fn refusal(spec: &LoadSpec, cause: &str) -> Error {
    Error::IncompleteUpdate { url: spec.urls(), missing: escape_control(cause) }
}

/// Whether the load changes the version that programs find in the cache of a hub.
pub(super) fn replaces_commit(spec: &LoadSpec, listing: &Listing) -> bool {
    chooses_version(spec, listing)
        && listing.hub.as_ref().is_some_and(|hub| hub.replaces_version(&listing.objects, &listing.excluded))
}

/// Collects the facts about what the listing changes in `model_dir`, or in the cache of its hub.
pub(super) fn compare(spec: &LoadSpec, model_dir: &Path, listing: &Listing, loader: Loader) -> Comparison {
    let update = listed_update(spec, listing);
    match &listing.hub {
        Some(hub) => compare_with_cache(update, hub, loader),
        None => compare_with_directory(update, spec, model_dir, listing, loader),
    }
}

/// The facts about a listing, as if nothing were loaded yet.
fn listed_update(spec: &LoadSpec, listing: &Listing) -> Update {
    let name_and_size = |object: &Object| (object.name.clone(), object.size);
    Update {
        listed: listing.all_objects().filter(shards::is_uploaded).map(name_and_size).collect(),
        excluded: listing.excluded.iter().filter(shards::is_uploaded).map(name_and_size).collect(),
        fetched: listing.all_objects().map(|object| object.name.clone()).collect(),
        names_objects: shards::names_objects(spec, listing),
        ..Update::default()
    }
}

/// Completes `update` with the snapshot that programs find in a hub cache.
fn compare_with_cache(mut update: Update, hub: &HubFiles, loader: Loader) -> Comparison {
    // The snapshot is the folder with the files of the cached commit. A takeover is not compared with it.
    let snapshot = match ossc_hub_cache::cached_commit(&hub.cache) {
        Some(commit) if loader != Loader::Takeover => Some(ossc_hub_cache::snapshot_dir(&hub.cache, &commit)),
        _ => None,
    };
    if let Some(snapshot) = &snapshot {
        let with_size =
            |name: String| snapshot.join(&name).metadata().ok().map(|metadata| (name, metadata.len()));
        let names = ossc_hub_cache::replaceable_files(&hub.cache, snapshot);
        update.loaded = names.into_iter().filter_map(with_size).collect();
    }
    // Files that the user's patterns exclude do not count as removed.
    update.kept.extend(update.excluded.keys().cloned());

    let with_path =
        |object: &Object| (object.name.clone(), ossc_hub_cache::path(&hub.cache, &hub.commit, object));
    let intact: HashMap<_, _> = hub.downloaded.iter().map(with_path).collect();
    update.fetched.retain(|name| !intact.contains_key(name));

    Comparison { update, directory: hub.cache.folder.clone(), snapshot, intact, ..Comparison::default() }
}

/// Completes `update` with the files that earlier loads recorded in `model_dir`.
fn compare_with_directory(
    mut update: Update,
    spec: &LoadSpec,
    model_dir: &Path,
    listing: &Listing,
    loader: Loader,
) -> Comparison {
    let listed: HashMap<_, _> =
        listing.excluded.iter().chain(&listing.objects).map(|object| (&object.name, object)).collect();
    let mut loaded = ossc_modeldir::loaded_files(model_dir, &listing::locations(spec), &listing.objects)
        // A directory whose records cannot be read counts as empty.
        .unwrap_or_default();
    if loader == Loader::Takeover {
        loaded.retain(|file| file.is_previous);
    }

    let unsharded_names: HashSet<_> =
        listing.objects.iter().map(|object| unsharded_name(&object.name)).collect();
    let mut intact = HashMap::new();
    let mut outdated = Vec::new();
    let mut from_other_urls = HashSet::new();
    for LoadedFile { object, is_intact, is_in_scope, is_adopted, is_superseded, .. } in loaded {
        if is_superseded || !is_in_scope {
            from_other_urls.insert(object.name.clone());
        }

        // The successor is the source's object of the same name.
        let successor = listed.get(&object.name);
        // The file is excluded if the source still has it under the same key, but the user's patterns leave it out.
        let is_excluded =
            update.excluded.contains_key(&object.name) && successor.is_some_and(|new| new.key == object.key);
        // An adopted file is the user's. It makes way only for another form of the same weights.
        let is_users = is_adopted && !unsharded_names.contains(&unsharded_name(&object.name));
        let is_replaced = update.fetched.contains(&object.name);
        if is_excluded || ((!is_in_scope || is_users) && !is_replaced) {
            update.kept.insert(object.name.clone());
        }

        // An equal ETag means that the file has not changed at the source.
        if successor.is_some_and(|new| new.etag == object.etag) {
            update.fetched.remove(&object.name);
            if is_intact {
                intact.insert(object.name.clone(), model_dir.join(&object.name));
            }
        } else if is_excluded {
            outdated.push(object.name.clone());
        }
        update.loaded.insert(object.name, object.size);
    }

    // A series is the set of shards that together hold one checkpoint. An outdated shard is stale if the load fetches
    // another shard of its series.
    let fetched = listing
        .objects
        .iter()
        .filter(|object| update.fetched.contains(&object.name) && is_weights(&object.name, object.size));
    let series: BTreeSet<_> = fetched.filter_map(|object| series_of(&object.name)).collect();
    let (stale_shards, outdated): (Vec<_>, _) = outdated
        .into_iter()
        .partition(|name| series_of(name).is_some_and(|own_series| series.contains(&own_series)));
    for name in &stale_shards {
        update.kept.remove(name);
    }

    Comparison {
        update,
        directory: model_dir.to_owned(),
        snapshot: None,
        intact,
        outdated,
        stale_shards,
        from_other_urls,
    }
}

/// Whether a load of these objects replaces no version that programs could use.
pub(crate) fn is_first_load(model_dir: &Path, objects: &[Object]) -> bool {
    // Whether every object that earlier loads recorded is still listed, with the same ETag.
    let matches_records = || {
        let listed: HashSet<_> = objects.iter().map(|object| (&object.name, object.etag.as_str())).collect();
        let recorded = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
        recorded.iter().all(|object| listed.contains(&(&object.name, object.etag.as_str())))
    };
    // Recorded objects that differ from the listing belong to another version. Programs cannot use that version if it
    // still has placeholders, which stand in for files that have not been loaded.
    !has_earlier_weights(model_dir) && (matches_records() || ossc_modeldir::has_placeholders(model_dir))
}

/// What a download would change.
#[derive(Debug)]
pub struct Preview {
    /// The new and changed files, with their sizes.
    pub fetched: Vec<(String, u64)>,
    /// The loaded files that programs would no longer find. `None` if that is unknown until an image layer is unpacked.
    pub removed: Option<Vec<String>>,
    /// Why the download would not begin.
    pub refusal: Option<Error>,
}

/// Compares a listing with the destination of a download.
pub(super) async fn preview(
    spec: &LoadSpec,
    destination: &Destination,
    client: &Client,
    listing: &Listing,
) -> Preview {
    if listing.has_layers() {
        let layers = listing.objects.iter().filter(|object| object.is_layer());
        let fetched = layers.map(|layer| (layer.name.clone(), layer.size)).collect();
        return Preview { fetched, removed: None, refusal: None };
    }

    let refusal = check(spec, destination, client, listing, Loader::InPlace).await.err();
    let update = compare(spec, destination.model_dir(), listing, Loader::InPlace).update;
    let can_remove_files = listing.hub.is_none() || replaces_commit(spec, listing);
    let removed =
        if can_remove_files { update.removed().map(|(name, _)| name.clone()).collect() } else { Vec::new() };

    // A name that ends in a slash stands for a folder, not for a file.
    let is_fetched = |(name, _): &(String, u64)| update.fetched.contains(name) && !name.ends_with('/');
    Preview {
        fetched: update.listed.into_iter().filter(is_fetched).collect(),
        removed: Some(removed),
        refusal,
    }
}
