//! Finds the objects of a model, in the bucket or in earlier records.
//!
//! Loads, `download` and `verify` use [`list`]. A start without the store needs a complete model, in the model directory or in its copy on a disk.
//! If the store cannot be reached, a service waits for it, because the network may come after the service.

mod checksums;

use std::fs::File;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub(super) use self::checksums::add_checksums;
use super::hub_files::HubFiles;
use super::{Error, hub_cache, model_dirs, service, volume};
use ossc_base::{ByteSize, Object, error_chain, millis};
use ossc_config::{Config, HubCache, Role, is_commit};
use ossc_sys::file::FileSystem;
use ossc_sys::systemd;

/// Pause of a service between two attempts to reach the store.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long the listing of a hub may delay the program of `run`: as long as huggingface_hub waits before it uses its cache
/// (`DEFAULT_ETAG_TIMEOUT` in its `constants.py`).
const RUN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the log lines of a service that waits.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The objects of a model.
pub(super) struct Listing {
    pub(super) objects: Vec<Object>,
    /// Objects that patterns leave out.
    pub(super) excluded: Vec<Object>,
    /// An earlier load has recorded them, so the bucket may have others now.
    pub(super) is_recorded: bool,
    /// What the cache of a hub's clients shows of them; None: not in such a cache, or as it is.
    pub(super) hub: Option<HubFiles>,
}

impl Listing {
    /// Logs a listing that was requested at `started`.
    pub(super) fn log(&self, config: &Config, started: Instant) {
        let (objects, bytes) = self.totals();
        tracing::info!(
            event = "objects_listed",
            objects,
            bytes = %ByteSize(bytes),
            model_dir = %config.store.model_dir.display(),
            ms = millis(started.elapsed()),
            "objects listed"
        );
    }

    /// Number and size of all objects of the model, also of those that need no load.
    pub(super) fn totals(&self) -> (usize, u64) {
        let others = self.hub.iter().flat_map(|hub| hub.downloaded.iter().chain(&hub.duplicates));
        let add =
            |(count, bytes): (usize, u64), object: &Object| (count + 1, bytes.saturating_add(object.size));
        self.objects.iter().chain(others).fold((0, 0), add)
    }
}

/// Finds the objects of the model.
pub(super) async fn find_objects(config: &Config, client: &ossc_origin::Client) -> Result<Listing, Error> {
    if config.offline {
        // The store detects which files are complete.
        return recorded_listing(config);
    }
    let cache = config.hub_cache.as_ref();
    if cache.is_some_and(|cache| is_commit(&cache.revision))
        && let Some(complete) = complete_listing(config)?.filter(|listing| listing.hub.is_some())
    {
        // Nothing of a commit can change.
        return Ok(complete);
    }
    let is_service = service::is_service(config);
    let mut wait = NetworkWait::default();
    loop {
        let error = match list_for_load(config, client).await {
            Ok(listing) => return Ok(listing),
            Err(Error::Oss(error)) if error.is_retryable() => error,
            Err(error) => return Err(error),
        };
        if (is_service || config.copy_dir.is_some() || cache.is_some())
            && let Some(complete) = complete_listing(config)?
        {
            tracing::warn!(
                event = "recorded_model_used",
                error = error_chain(&error),
                "the object store cannot be reached; using the complete model of an earlier load. Restart the agent to load a newer one"
            );
            return Ok(complete);
        }
        if !is_service {
            return Err(error.into());
        }
        wait.pause(&error).await;
    }
}

/// The pauses of a service that waits for the network.
#[derive(Debug, Default)]
pub(super) struct NetworkWait {
    last_logged: Option<Instant>,
}

impl NetworkWait {
    /// Waits before the next attempt, and reports what the agent waits for.
    pub(super) async fn pause(&mut self, error: &(dyn std::error::Error + 'static)) {
        let error = error_chain(error).to_string();
        if self.last_logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            self.last_logged = Some(Instant::now());
            tracing::warn!(
                event = "network_awaited",
                error,
                "waiting for the network; trying again until it works"
            );
        }
        systemd::status(&format!("waiting for the network: {error}"));
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The model of an earlier load, if it is complete.
fn complete_listing(config: &Config) -> Result<Option<Listing>, Error> {
    let Ok(listing) = recorded_listing(config) else { return Ok(None) };
    if listing.objects.is_empty() {
        return Ok(Some(listing));
    }
    let missing = model_dirs::missing_files(&config.store.model_dir, listing.objects.clone())?;
    Ok(is_copied(config, missing)?.then_some(listing))
}

/// The model as an earlier load has recorded it.
fn recorded_listing(config: &Config) -> Result<Listing, Error> {
    let listing = |objects, excluded, hub| Listing { objects, excluded, is_recorded: true, hub };
    let Some(cache) = &config.hub_cache else {
        return Ok(listing(recorded_objects(config)?, Vec::new(), None));
    };
    let nothing = || Error::NothingRecorded { model_dir: cache.model_dir() };
    let commit = hub_cache::cached_commit(cache).ok_or_else(nothing)?;
    let mut objects = match cache.model_dir().is_dir().then(|| recorded_objects(config)) {
        None | Some(Err(Error::NothingRecorded { .. })) => Vec::new(),
        Some(objects) => objects?,
    };
    if config.sources.iter().all(|source| source.include.is_empty()) {
        // Only a download has them, and the learned order belongs to the model without them.
        objects.retain(|object| !ossc_origin::is_default_excluded(&object.name));
    }
    let (has_records, mut excluded) = (!objects.is_empty(), Vec::new());
    let mut hub = HubFiles::new(cache, commit);
    hub.leave_out_downloaded(&mut objects, &mut excluded);
    match hub_cache::loaded_commit(cache) {
        Some(loaded) if loaded == hub.commit && has_records => Ok(listing(objects, excluded, Some(hub))),
        None if !objects.is_empty() => Err(nothing()),
        // A client has downloaded it.
        _ => Ok(listing(Vec::new(), Vec::new(), None)),
    }
}

/// The objects that an earlier load has recorded, in the model directory or else in its copy on a disk.
fn recorded_objects(config: &Config) -> Result<Vec<Object>, Error> {
    let model_dir =
        &config.hub_cache.as_ref().map_or_else(|| config.store.model_dir.clone(), HubCache::model_dir);
    for directory in [Some(model_dir), copy_dir(config)].into_iter().flatten() {
        let mut objects = ossc_modeldir::recorded_objects(directory)?;
        // The directory may contain another model, too.
        objects.retain(|object| object.key.starts_with(config.key_prefix()));
        if !objects.is_empty() {
            return Ok(objects);
        }
    }
    Err(Error::NothingRecorded { model_dir: model_dir.clone() })
}

/// Whether the copy on a disk has a complete file for each of these objects.
pub(super) fn is_copied(config: &Config, objects: Vec<Object>) -> Result<bool, Error> {
    match copy_dir(config) {
        _ if objects.is_empty() => Ok(true),
        Some(copy_dir) => Ok(model_dirs::missing_files(copy_dir, objects)?.is_empty()),
        None => Ok(false),
    }
}

/// The copy on a disk, if there is one. A model that is on a disk itself has none.
fn copy_dir(config: &Config) -> Option<&PathBuf> {
    let is_on_disk =
        || File::open(&config.store.model_dir).and_then(FileSystem::of).is_ok_and(FileSystem::is_disk);
    config.copy_dir.as_ref().filter(|copy_dir| copy_dir.exists() && !is_on_disk())
}

/// Number of connections with which a load begins, from a near store and from a distant one.
pub(super) fn initial_connections(config: &Config) -> RangeInclusive<u32> {
    config.fetch.initial_connections()..=config.fetch.distant_connections(u64::MAX)
}

/// Lists the objects in the buckets, or in the repository of a hub, and opens `connections` for their bytes meanwhile.
pub(super) async fn list(
    config: &Config,
    client: &ossc_origin::Client,
    connections: RangeInclusive<u32>,
) -> Result<Listing, Error> {
    let (began, opened) = (Instant::now(), *connections.end());
    let select = async {
        let mut listing = client.list_and_connect(connections).await?;
        Ok::<_, Error>((HubFiles::select(config, client, &mut listing).await?, listing))
    };
    let delays_program =
        config.is_run && config.hub_cache.is_some() && !matches!(config.role, Role::Downloader(_));
    let timeout = if delays_program { RUN_TIMEOUT } else { Duration::MAX };
    let timed_out = |_| Error::ListingTimeout { url: config.url(), seconds: timeout.as_secs() };
    let (hub, listing) = tokio::time::timeout(timeout, select).await.map_err(timed_out)??;
    // Small objects need more connections, which are opened while the files are laid out.
    if opened > 0 && began.elapsed() > ossc_origin::DISTANT_FROM {
        let (bytes, count) =
            (listing.objects.iter().map(|object| object.size).sum::<u64>(), listing.objects.len());
        let wanted = config
            .fetch
            .distant_connections(bytes / count.max(1) as u64)
            .min(count.try_into().unwrap_or(u32::MAX));
        client.connect_ahead(wanted.saturating_sub(opened));
    }
    Ok(Listing { objects: listing.objects, excluded: listing.excluded, is_recorded: false, hub })
}

async fn list_for_load(config: &Config, client: &ossc_origin::Client) -> Result<Listing, Error> {
    let started = Instant::now();
    let listed = list(config, client, initial_connections(config)).await;
    let mut listing = volume::keep_version(config, listed)?;
    listing.log(config, started);
    add_checksums(client, &config.store.model_dir, &mut listing.objects).await?;
    Ok(listing)
}
