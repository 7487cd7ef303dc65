//! Finds the objects of a model, in the bucket or in earlier records.
//!
//! Loads, `download` and `verify` use [`list`]. A start without the store needs a complete model, in the model directory or in its copy on a disk.

mod checksums;

use std::collections::HashSet;
use std::fs::File;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};

pub(crate) use self::checksums::MAX_PARALLEL_REQUESTS;
pub use self::checksums::{add_checksums, head_objects};
use super::{Destination, outage};
use crate::error::{Error, Result};
use ossc_base::{ByteSize, Object, millis, total_size, version_of};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::{Completeness, InspectedFile, Location};
use ossc_origin::{Client, Observers};
use ossc_spec::{HubClient, LoadSpec, is_commit};
use ossc_sys::file::FileSystem;

/// Connections that a node with peers opens ahead. The nodes divide those of one node, and may share a NAT.
const CONNECTIONS_AMONG_PEERS: u32 = 2;

/// The objects of a model.
#[derive(Debug)]
pub struct Listing {
    /// Objects to load.
    pub objects: Vec<Object>,
    /// Objects that patterns leave out.
    pub excluded: Vec<Object>,
    /// An earlier load has recorded them, so the bucket may have others now.
    pub is_recorded: bool,
    /// What the cache of a hub's clients shows of them; None: not in such a cache, or as it is.
    pub hub: Option<HubFiles>,
    /// Bytes of the layers that this load has fetched to learn them.
    pub layer_bytes: u64,
}

impl Listing {
    /// Logs a listing that was requested at `started`.
    pub fn log(&self, destination: &Destination, started: Instant) {
        let (objects, bytes) = self.totals();
        tracing::info!(
            event = "objects_listed",
            objects,
            bytes = %ByteSize(bytes),
            model_dir = %destination.model_dir().display(),
            ms = millis(started.elapsed()),
            "objects listed"
        );
    }

    /// Whether layers of a registry stand for files of the model ([`crate::unpack`]).
    pub fn has_layers(&self) -> bool {
        self.objects.iter().any(Object::is_layer)
    }

    /// Number and size of all objects of the model, also of those that need no load.
    pub fn totals(&self) -> (usize, u64) {
        (self.all_objects().count(), total_size(self.all_objects()))
    }

    /// The objects whose files programs find after the load.
    pub(super) fn all_objects(&self) -> impl Iterator<Item = &Object> {
        let cached = self.hub.iter().flat_map(|hub| hub.downloaded.iter().chain(&hub.duplicates));
        self.objects.iter().chain(cached)
    }
}

/// The complete model of an earlier load, if its source cannot have changed: a commit of a hub.
pub fn pinned_listing(spec: &LoadSpec, destination: &Destination) -> Result<Option<Listing>> {
    if !destination.cache().is_some_and(|cache| is_commit(&cache.revision)) {
        return Ok(None);
    }
    Ok(complete_listing(spec, destination)?.filter(|listing| listing.hub.is_some()))
}

/// The model of an earlier load of the same URL, if it is complete.
pub fn complete_listing(spec: &LoadSpec, destination: &Destination) -> Result<Option<Listing>> {
    let Ok(listing) = recorded_listing(spec, destination) else { return Ok(None) };
    if listing.objects.is_empty() {
        return Ok(Some(listing));
    }
    if destination.cache().is_none() {
        // An unfinished update has recorded files of this URL, while programs still find the version of another one.
        let loaded = ossc_modeldir::loaded_files(destination.model_dir(), &locations(spec), &listing.objects);
        let sources: HashSet<_> = listing.objects.iter().map(|object| object.source.0).collect();
        if sources.len() < spec.sources.len() || loaded.iter().flatten().any(|file| file.is_superseded) {
            return Ok(None);
        }
    }
    let missing = missing_files(destination.model_dir(), listing.objects.clone())?;
    // After a reboot, only their checksums prove files that were not flushed.
    let are_intact = || {
        destination.cache().is_none()
            && ossc_modeldir::compare_read_only(destination.model_dir(), &missing).is_some()
    };
    Ok((is_copied(spec, destination, missing.clone())? || are_intact()).then_some(listing))
}

/// The model as an earlier load has recorded it.
pub fn recorded_listing(spec: &LoadSpec, destination: &Destination) -> Result<Listing> {
    let listing =
        |objects, excluded, hub| Listing { objects, excluded, is_recorded: true, hub, layer_bytes: 0 };
    let copy_dir = copy_dir(spec, destination);
    let Some(cache) = destination.cache() else {
        return Ok(listing(recorded_objects(spec, destination.model_dir(), copy_dir)?, Vec::new(), None));
    };
    let (model_dir, mut excluded) = (cache.model_dir(), Vec::new());
    let mut objects = match model_dir.is_dir().then(|| recorded_objects(spec, &model_dir, copy_dir)) {
        None | Some(Err(Error::NothingRecorded { .. })) => Vec::new(),
        Some(objects) => objects?,
    };
    if spec.sources.iter().all(|source| source.include.is_empty()) {
        // Only a download has them, and the learned order belongs to the model without them.
        objects.retain(|object| !ossc_origin::is_default_excluded(&object.name));
    }
    match HubFiles::select_recorded(cache, &mut objects, &mut excluded) {
        Some((hub, true)) => Ok(listing(objects, excluded, Some(hub))),
        Some((_, false)) => Ok(listing(Vec::new(), Vec::new(), None)),
        None => Err(Error::NothingRecorded { model_dir }),
    }
}

/// The objects that an earlier load of the same URL has recorded, in the model directory or else in its copy on a disk.
pub fn recorded_objects(spec: &LoadSpec, model_dir: &Path, copy_dir: Option<&Path>) -> Result<Vec<Object>> {
    for directory in [Some(model_dir), copy_dir].into_iter().flatten() {
        let mut objects = match spec.hub_cache {
            // All revisions of a repository share its files, and the cache tells which ones a revision has.
            Some(_) => ossc_modeldir::recorded_objects(directory)?,
            None => ossc_modeldir::objects_loaded_from(directory, &locations(spec))?,
        };
        objects.retain(|object| object.key.starts_with(spec.key_prefix()));
        if !objects.is_empty() {
            return Ok(objects);
        }
    }
    Err(Error::NothingRecorded { model_dir: model_dir.to_owned() })
}

/// The objects of which a model directory has no complete file.
pub fn missing_files(model_dir: &Path, objects: Vec<Object>) -> Result<Vec<Object>> {
    let is_complete = |object: &Object, file: &InspectedFile| {
        matches!(file.state, Completeness::Complete { .. }) && file.object.etag == object.etag
    };
    let files = ossc_modeldir::inspect(model_dir, "", objects)?.files.into_iter();
    let missing = files.filter(|(object, file)| !file.as_ref().is_ok_and(|file| is_complete(object, file)));
    Ok(missing.map(|(object, _)| object).collect())
}

/// Whether the copy on a disk has a complete file for each of these objects.
pub fn is_copied(spec: &LoadSpec, destination: &Destination, objects: Vec<Object>) -> Result<bool> {
    match copy_dir(spec, destination) {
        _ if objects.is_empty() => Ok(true),
        Some(copy_dir) => Ok(missing_files(copy_dir, objects)?.is_empty()),
        None => Ok(false),
    }
}

/// The copy on a disk, if there is one. A model that is on a disk itself has none.
pub(super) fn copy_dir<'a>(spec: &'a LoadSpec, destination: &Destination) -> Option<&'a Path> {
    let is_on_disk =
        || File::open(destination.model_dir()).and_then(FileSystem::of).is_ok_and(FileSystem::is_disk);
    spec.copy_dir.as_deref().filter(|copy_dir| copy_dir.exists() && !is_on_disk())
}

/// Number of connections with which a load begins, from a near store and from a distant one.
pub fn initial_connections(spec: &LoadSpec) -> RangeInclusive<u32> {
    match spec.peers {
        Some(_) => CONNECTIONS_AMONG_PEERS..=CONNECTIONS_AMONG_PEERS,
        None => spec.fetch.initial_connections()..=distant_connections(spec, u64::MAX),
    }
}

/// Connections that are opened ahead to a distant store. They leave most descriptors to the files.
fn distant_connections(spec: &LoadSpec, object_bytes: u64) -> u32 {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    let most = u32::try_from(descriptors / ossc_fetch::DESCRIPTOR_RATIO).unwrap_or(u32::MAX);
    spec.fetch.distant_connections(object_bytes).min(most).max(spec.fetch.initial_connections())
}

/// The objects to load: those of the source, unless the program of `run` has another version, or needs its earlier copy.
pub async fn list(spec: &LoadSpec, client: &Client, connections: RangeInclusive<u32>) -> Result<Listing> {
    // On the heap, because the futures of a download would nest deeper than the compiler allows.
    let list = Box::pin(async { keep_version(spec, list_source(spec, client, connections).await?) });
    if !spec.wait_mode.policy().accepts_earlier_version {
        return list.await;
    }
    let find_copy = || {
        let destination = Destination::of(spec);
        destination.roll_back_abandoned(spec);
        complete_listing(spec, &destination).ok().flatten()
    };
    outage::list_or_copy(spec, client, list, find_copy).await
}

/// Puts the recorded objects in the place of the listed ones, if only those are the version of the program.
fn keep_version(spec: &LoadSpec, mut listing: Listing) -> Result<Listing> {
    let is_other = |objects: &[Object]| {
        let versions =
            || [version_of(objects), ossc_modeldir::listed_version(&spec.files.model_dir, objects)];
        spec.version.as_ref().is_some_and(|wanted| !versions().contains(wanted))
    };
    if is_other(&listing.objects) {
        listing.objects = recorded_objects(spec, &spec.files.model_dir, None).unwrap_or_default();
    }
    if is_other(&listing.objects) { Err(Error::VersionChanged { url: spec.urls() }) } else { Ok(listing) }
}

/// Lists the objects in the buckets, or in the repository of a hub, and opens `connections` for their bytes meanwhile.
pub async fn list_source(
    spec: &LoadSpec,
    client: &Client,
    connections: RangeInclusive<u32>,
) -> Result<Listing> {
    let (began, opened) = (Instant::now(), *connections.end());
    let select = async {
        let mut listing = client.list_and_connect(connections).await?;
        if listing.objects.iter().any(Object::is_layer) {
            return Ok((None, listing));
        }
        Ok::<_, Error>((HubFiles::select(spec, client, &mut listing).await?, listing))
    };
    let timeout = spec.wait_mode.policy().listing_timeout.unwrap_or(Duration::MAX);
    let timed_out = |_| Error::ListingTimeout { url: spec.url(), seconds: timeout.as_secs() };
    let (hub, listing) = tokio::time::timeout(timeout, select).await.map_err(timed_out)??;
    // Without ossc, an offline program reads the version that the cache has.
    if spec.hub_client() == HubClient::Offline
        && hub.as_ref().is_some_and(|hub| {
            hub.replaces_version(&listing.objects, &listing.excluded) && hub.has_whole_version()
        })
        && let Some(cached) = complete_listing(spec, &Destination::of(spec))?
    {
        tracing::warn!(
            event = "cached_version_kept",
            "the program reads the cache without asking the hub, which has a newer version; `ossc-agent download {}` loads it",
            spec.url()
        );
        return Ok(cached);
    }
    // Small objects need more connections, which are opened while the files are laid out.
    if opened > 0 && spec.peers.is_none() && began.elapsed() > ossc_origin::DISTANT_FROM {
        let (bytes, count) = (total_size(&listing.objects), listing.objects.len());
        let wanted =
            distant_connections(spec, bytes / count.max(1) as u64).min(count.try_into().unwrap_or(u32::MAX));
        if wanted > opened {
            client.on_late_listing(wanted - opened);
        }
    }
    Ok(Listing {
        objects: listing.objects,
        excluded: listing.excluded,
        is_recorded: false,
        hub,
        layer_bytes: 0,
    })
}

/// The client of all sources of the model.
pub fn connect(spec: &LoadSpec, observers: Observers) -> Result<Client> {
    let client = Client::for_sources(spec.sources.iter(), observers)?;
    // A chosen version is that of a listing without a model directory.
    if spec.version.is_none() && !spec.is_volume {
        super::unpack::use_indexes(&client, &spec.files.model_dir);
    }
    Ok(client)
}

/// The places of all sources of the model.
#[must_use]
pub fn locations(spec: &LoadSpec) -> Vec<Location> {
    let of = |source: &ossc_origin::Config| Location {
        bucket: source.bucket_id(),
        prefix: source.prefix.clone(),
        url: source.url().trim_end_matches('/').to_owned(),
        // `--offline` also opens what a release has loaded that records no URL.
        needs_url: source.revision.is_some() && !spec.offline,
    };
    spec.sources.iter().map(of).collect()
}
