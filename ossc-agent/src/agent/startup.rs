//! Startup sequence of a load, from a checked config to visible, gated files. The steps are: list the objects, lay out
//! the files, choose the kind of gate, mark the files, publish them. Called once by [`super::run`]. If a step fails,
//! each part undoes its changes.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Instant, SystemTime};

use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::oneshot;

use super::Error;
use super::comparison::Comparison;
use super::hub_files::{self, HubFiles};
use super::learn::AccessLearner;
use super::listing::{self, Listing, NetworkWait};
use super::load_parts::LoadParts;
use super::model_dirs;
use super::protection::{ReaderProtection, is_gate_disabled};
use super::{header_prefetch, hub_cache, peer_bridge, service, shared_order};
use ossc_base::{BlockSize, ByteSize, Object, millis};
use ossc_config::Config;
use ossc_fetch::Fetcher;
use ossc_keeper::Inherited;
use ossc_store::{Inode, Store};
use ossc_sys::signals::Signals;
use ossc_telemetry::spans::TraceExporter;

/// Descriptors besides those of the files: sockets, events of held readers, probes, log.
const DESCRIPTORS_BESIDES_FILES: u64 = 512;

pub(super) async fn prepare(
    config: &Config,
    inherited: Option<Inherited>,
    observers: ossc_origin::Observers,
) -> Result<LoadParts, Error> {
    let started = Instant::now();
    std::fs::create_dir_all(&config.state_dir)
        .map_err(|source| Error::StateDir { path: config.state_dir.clone(), source })?;
    let mut wait = NetworkWait::default();
    let status_listener = loop {
        match super::status_server::listen(config) {
            Err(Error::Http { source, .. })
                if source.kind() == ErrorKind::AddrNotAvailable && service::is_service(config) =>
            {
                wait.pause(&source).await;
            }
            result => break result?,
        }
    };
    let (spans, audit) = (observers.spans.clone(), observers.audit.clone());
    let client = ossc_origin::Client::with_observers(config.oss.clone(), observers)?
        .with_sources(&config.more_sources)?;
    let requests = client.metrics();
    let Layout { store, is_from_copy, order, hub } =
        lay_out(config, &client, inherited.as_ref(), spans.as_ref(), started).await?;
    let store = Arc::new(store);
    let opened_store = Arc::clone(&store);
    let start_parts = move || -> Result<LoadParts, Error> {
        // From here on, a signal must not end the process before it has dealt with its readers.
        let signals = Signals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        // Collected before the fetcher starts, which finalizes full files of an earlier run at once.
        let incomplete =
            store.files().iter().filter(|file| !file.is_complete()).map(|file| file.id()).collect();
        let (sender, events) = unbounded_channel();
        let peers = if is_from_copy { None } else { peer_bridge::start(config, &store, audit)? };
        let settings = ossc_fetch::Config { is_paused: is_from_copy, ..config.fetch.clone() };
        let fetcher = Fetcher::start(&settings, Arc::clone(&store), client, peers.clone(), sender.clone())?;
        let initial_bytes_ready = fetcher.progress().bytes_ready;
        peer_bridge::attach(peers.as_ref(), &store, &fetcher);
        let learner = Arc::new(AccessLearner::start(config, &store, &fetcher, order.as_deref()));
        let publish_started = SystemTime::now();
        let objects = hub_files::objects_of(&store);
        hub.iter().try_for_each(|hub| hub.withdraw(config, &objects))?;
        let protection = publish(config, &store, &fetcher, &learner, inherited)?;
        hub.iter().try_for_each(|hub| hub.show(config, &objects))?;
        let opens_wait = header_prefetch::opens_wait(protection.as_ref());
        peers.iter().for_each(|peers| shared_order::exchange(peers, &learner, opens_wait));
        let visible_since = SystemTime::now();
        let comparison = Comparison::start(&store, &fetcher, protection.as_ref(), sender)?;
        store.create_link();
        spans.iter().for_each(|spans| spans.record_step("show", publish_started, []));
        Ok(LoadParts {
            store,
            incomplete,
            fetcher,
            peers,
            learner,
            protection,
            downloaded: hub.iter().flat_map(|hub| hub.open_downloaded(config)).collect(),
            comparison,
            events,
            signals,
            requests,
            status_listener,
            initial_bytes_ready,
            started,
            spans,
            visible_since,
        })
    };
    start_parts().or_else(|error| {
        opened_store.roll_back(|| ())?;
        config.hub_cache.iter().for_each(hub_cache::leave);
        Err(error)
    })
}

/// The files of a load.
struct Layout {
    store: Store,
    /// Missing bytes come from the copy on a disk, because the store may not be reachable.
    is_from_copy: bool,
    /// Learned orders from the bucket.
    order: Option<Vec<u8>>,
    /// What the cache of a hub's clients shows.
    hub: Option<HubFiles>,
}

/// Creates or resumes the files.
async fn lay_out(
    config: &Config,
    client: &ossc_origin::Client,
    inherited: Option<&Inherited>,
    spans: Option<&TraceExporter>,
    started: Instant,
) -> Result<Layout, Error> {
    let model_dir = &config.store.model_dir;
    let Listing { objects, excluded, is_recorded, hub } =
        with_span(spans, "list", listing::find_objects(config, client)).await?;
    if let Some(inherited) = inherited {
        release_other_files(model_dir, &objects, inherited);
    }
    let files = inherited.iter().flat_map(|inherited| &inherited.files);
    let inherited = files
        .map(|(_, fd)| fd.try_clone())
        .collect::<Result<_, _>>()
        .map_err(ossc_sys::Error::context("duplicate a descriptor"))?;
    let start = ossc_store::StartOptions {
        directory: config.hub_cache.as_ref().map(hub_cache::open_model_dir).transpose()?,
        inherited,
        keep_edited: config.keep_edited || is_recorded,
        excluded: excluded.clone(),
        is_offline: is_recorded,
        is_download: false,
        may_compare_later: !is_recorded && !is_gate_disabled(config),
    };
    let (store, order) = tokio::join!(
        with_span(spans, "lay out", open_store(&config.store, objects, start, started)),
        shared_order::download(client, &excluded)
    );
    let store = store?;
    let incomplete: Vec<_> = store.files().iter().filter(|file| !file.is_complete()).collect();
    if !is_recorded || incomplete.is_empty() {
        return Ok(Layout { store, is_from_copy: false, order, hub });
    }
    let objects = incomplete.iter().map(|file| file.object().clone()).collect();
    if listing::is_copied(config, objects).unwrap_or(false) {
        return Ok(Layout { store, is_from_copy: true, order, hub });
    }
    for file in &incomplete {
        tracing::error!(
            event = "offline_file_incomplete",
            file = %file.object().name,
            "file is incomplete, so the load cannot start offline; start without --offline"
        );
    }
    let (incomplete, files) = (incomplete.len(), store.files().len());
    store.roll_back(|| ())?;
    Err(Error::Incomplete { incomplete, files, model_dir: model_dir.clone() })
}

/// Removes the marks of an earlier agent from files that its keeper does not hold, because it was comparing them. Opening
/// such a file would wait for a gate that does not run yet.
fn release_other_files(model_dir: &Path, objects: &[Object], inherited: &Inherited) {
    let held: HashSet<Inode> = inherited.files.iter().map(|(inode, _)| *inode).collect();
    for object in objects {
        let path = model_dir.join(&object.name);
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        let inode = Inode { dev: metadata.dev(), ino: metadata.ino() };
        if metadata.is_file() && !held.contains(&inode) {
            inherited.group.unmark_path(&path);
        }
    }
}

/// Descriptors that a load needs: one for each file, and one for the journal of each file with several blocks.
fn required_descriptors(objects: &[Object], block_size: Option<BlockSize>) -> u64 {
    let total = objects.iter().fold(0u64, |sum, object| sum.saturating_add(object.size));
    let block = block_size.unwrap_or_else(|| BlockSize::for_model(total)).bytes();
    let journals = objects.iter().filter(|object| object.size > block).count();
    (objects.len() as u64).saturating_add(journals as u64).saturating_add(DESCRIPTORS_BESIDES_FILES)
}

/// Opens the store on a separate thread. It may read and compare all existing files, and meanwhile the agent must ask
/// the service manager for more time.
pub(super) async fn open_store(
    config: &ossc_store::Config,
    objects: Vec<Object>,
    start: ossc_store::StartOptions,
    started: Instant,
) -> Result<Store, Error> {
    let limit = ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;
    if required_descriptors(&objects, config.block_size) > limit {
        return Err(Error::TooManyFiles { files: objects.len(), limit });
    }
    let config = config.clone();
    let (sender, opened) = oneshot::channel();
    let open = move || drop(sender.send(Store::open_with(&config, objects, start)));
    let failed = ossc_sys::Error::context("start the thread that lays out the files");
    thread::Builder::new().name("ossc-layout".into()).spawn(open).map_err(failed)?;
    let panicked = |_| std::io::Error::other("the thread panicked");
    let store = opened.await.map_err(panicked).map_err(ossc_sys::Error::context("lay out the files"))??;
    log_store_report(store.report(), started);
    Ok(store)
}

/// Records the duration of `work` as a trace span of the load.
async fn with_span<T>(spans: Option<&TraceExporter>, name: &'static str, work: impl Future<Output = T>) -> T {
    let started = SystemTime::now();
    let result = work.await;
    spans.iter().for_each(|spans| spans.record_step(name, started, []));
    result
}

/// Gates the incomplete files and publishes every file. A complete model needs no gate.
fn publish(
    config: &Config,
    store: &Store,
    fetcher: &Fetcher,
    learner: &Arc<AccessLearner>,
    inherited: Option<Inherited>,
) -> Result<Option<ReaderProtection>, Error> {
    let is_takeover = inherited.is_some();
    if store.files().iter().any(|file| file.is_on_disk())
        && let Err(error) = model_dirs::record(&config.state_dir, &config.store.model_dir)
    {
        tracing::warn!(
            event = "model_dir_record_failed",
            %error,
            "cannot record the model directory; after a power loss, its incomplete files are visible until an agent starts"
        );
    }
    let protection = ReaderProtection::start_if_needed(config, store, fetcher, learner, inherited)?;
    match store.publish_all() {
        Ok(()) => Ok(protection),
        Err(error) => {
            // The keeper would wait for another agent, and its socket is in a directory that the rollback removes.
            store.roll_back(|| match protection {
                Some(protection) if is_takeover => protection.shut_down(store),
                Some(protection) => protection.abort(),
                None => {}
            })?;
            Err(error.into())
        }
    }
}

/// Logs which files the store found, and which of them it replaces, hides or keeps.
fn log_store_report(report: &ossc_store::OpenReport, started: Instant) {
    tracing::info!(
        event = "files_laid_out",
        new = report.new.files,
        resumed = report.resumed.files,
        resumed_bytes = %ByteSize(report.resumed.bytes),
        complete = report.complete.files,
        unproven = report.unproven.files,
        ms = millis(started.elapsed()),
        "files laid out"
    );
    for name in &report.replaced {
        tracing::warn!(
            event = "file_replaced",
            file = %name,
            "object changed in the bucket since it was loaded; the new version replaces the file"
        );
    }
    for name in &report.unlisted {
        tracing::warn!(
            event = "file_unlisted",
            file = %name,
            "file belongs to no object of the model; it is hidden, and removed when all files are complete"
        );
    }
    for name in &report.edited {
        tracing::warn!(
            event = "edited_file_kept",
            file = %name,
            "file was edited since it was loaded; it stays as it is"
        );
    }
}
