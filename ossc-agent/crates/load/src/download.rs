//! A load without gate and keeper, which any user may run.
//!
//! A file gets its name only when it is complete and its checksum is right (`publisher`). An agent that is started later for the same directory
//! continues with these files.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::layout::has_blocks_on_disk;
use super::medium::{self, Facts, Medium};
use super::publisher::Publisher;
use super::shards::ShardCheck;
pub use super::target::Target;
use super::unpack::Unpacker;
use super::update::{self, Loader};
use super::{
    Destination, End, FetchOptions, IdleTimeouts, Listing, Load, LoadEvent, LoadTrace, PeerUse, Prepared,
    listing, other_users, target, write_behind,
};
use crate::error::{Error, Result};
use ossc_base::{ByteSize, Object, millis};
use ossc_fetch::{FileCounts, LoadProgress};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::Error::NoSpace;
use ossc_modeldir::{Completeness, Condition, File, Gating, InspectedFile, LoadedFile, StartOptions};
use ossc_origin::{Client, Observers};
use ossc_peer::Peers;
use ossc_spec::{LoadSpec, WaitMode};

/// How long an interrupted download waits for blocks in flight: less than a person waits before the next Ctrl-C.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a download begins again after the load of another node has replaced its files.
const MAX_RESTARTS: u32 = 8;
/// How long a download without a reader timeout waits while no byte arrives.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A download that did not fail.
#[derive(Debug, Default)]
pub struct Download {
    /// False if it was cancelled, or its observer has ended it.
    pub is_complete: bool,
    /// The directory in which programs find the files.
    pub model_dir: PathBuf,
    /// What is there, and what this run fetched.
    pub progress: LoadProgress,
    /// Number of complete files that were compared with no checksum of their source.
    pub unverified: usize,
}

/// Takes part in a download, for programs that wait for its files.
#[expect(async_fn_in_trait, reason = "a download stays on one thread")]
pub trait DownloadObserver {
    /// After the listing and before anything is written: may remove objects that this download must not fetch. In the cache of
    /// a hub's clients, these are the objects that the cache lacks, one for each blob.
    fn claim(&mut self, _config: &LoadSpec, _objects: &mut Vec<Object>) -> Result<()> {
        Ok(())
    }
    /// Called after the listing, before [`Self::claim`].
    async fn listed(&mut self, _client: &Client, _listing: &Listing) {}
    /// The files are laid out. An update shows none of them before all are complete.
    fn started(&mut self, _load: &Load, _is_update: bool) {}
    /// The file is complete, and clients find it.
    fn completed(&mut self, _object: &Object) {}
    /// Names of files to fetch next, or None to end the download as interrupted. Cancel safe.
    async fn next_demand(&mut self) -> Option<Vec<String>>;
    /// Returns when the download has to end although it needs no program: it copies a model from memory to the disk. Cancel safe.
    async fn stopped(&mut self) {
        while self.next_demand().await.is_some() {}
    }
    /// Whether an agent serves this model directory. An agent may stay for ever, so a download does not wait for it.
    async fn is_served(_model_dir: &Path) -> bool {
        false
    }
}

/// Reports a download to its operator. The monitor `()` reports nothing.
pub trait DownloadMonitor {
    /// The audit log and the trace.
    fn observers(&self) -> Observers {
        Observers::default()
    }
    /// Called several times a second while layers of a registry are unpacked, which precedes the layout.
    fn unpacking(&mut self, _progress: &LoadProgress) {}
    /// The files are laid out. A download may begin again after [`Self::ended`].
    fn started(&mut self, _load: &Load) {}
    /// Called several times a second while files are fetched.
    fn progressed(&mut self, _load: &Load) {}
    /// No further byte is fetched.
    fn fetched(&mut self) {}
    /// The load is over. The model directory stays locked until the monitor drops its parts of the load.
    fn ended(&mut self) {}
}

impl DownloadMonitor for () {}

/// Fetches the objects of `spec` that are missing at its destination. What was fetched before an interruption or an error
/// is kept, and the next download or agent continues with it.
///
/// # Errors
/// If the object store refuses a request or cannot be reached, or the directory cannot store the files.
pub async fn download<O: DownloadObserver>(
    spec: &LoadSpec,
    target: Target,
    observer: &mut O,
    monitor: &mut dyn DownloadMonitor,
) -> Result<Download> {
    let (started, mut demanded) = (Instant::now(), Vec::new());
    let observers = monitor.observers();
    let trace = LoadTrace::start(&observers);
    let policy = spec.wait_mode.policy();
    // A running program waits for the files of the first layout.
    let mut restarts = if policy.has_running_program { MAX_RESTARTS } else { 0 };
    loop {
        let list = trace.step("list", list(spec, target, observers.clone(), started));
        let Some(listed) = unless_ended(observer, &mut demanded, list).await else {
            return Ok(Download::default());
        };
        let (client, destination, mut listing) = listed?;
        if listing.has_layers() {
            destination.create_for_caller(spec);
        }
        let unpacker =
            Unpacker { spec, client: &client, model_dir: destination.model_dir(), gating: Gating::Ungated };
        let mut show = |progress: &LoadProgress| monitor.unpacking(progress);
        let expanded =
            unless_ended(observer, &mut demanded, unpacker.expand(&mut listing, |_| (), &mut show)).await;
        monitor.fetched();
        let started = match expanded {
            Some(Ok(())) => {
                offer(observer, spec, &client, &mut listing).await?;
                let start = start(spec, &destination, client, listing, observers.clone(), started);
                unless_ended(observer, &mut demanded, trace.step("lay out", start)).await
            }
            Some(Err(error)) => Some(Err(error)),
            None => None,
        };
        let error = match started {
            Some(Ok(Start::Complete(download, objects))) => {
                objects.iter().for_each(|object| observer.completed(object));
                trace.end(&download.progress, 0);
                return Ok(download);
            }
            Some(Ok(Start::Running(running))) => {
                let result = running.run(observer, monitor, &demanded, spec).await;
                monitor.ended();
                match result {
                    Err(Error::Overtaken { .. }) if restarts < MAX_RESTARTS => {
                        tracing::info!(
                            event = "download_overtaken",
                            "another node loads into this directory; comparing its files"
                        );
                        restarts += 1;
                        continue;
                    }
                    result => return result,
                }
            }
            ended => ended.and_then(Result::err),
        };
        destination.release(None);
        let Some(error) = error else { return Ok(Download::default()) };
        if let Some(cache) = destination.cache().filter(|_| policy.client.is_online())
            && matches!(error, Error::ModelDir(NoSpace { .. }))
        {
            // The client reports it if the space is still too small.
            ossc_hub_cache::discard_hidden_files(cache).ok();
        }
        let wait = async {
            policy.awaits_other_download
                && other_users::wait_for_other_download(&error, destination.model_dir(), O::is_served).await
        };
        match unless_ended(observer, &mut demanded, wait).await {
            Some(true) => {}
            Some(false) => return Err(other_users::explain(error, destination.model_dir())),
            None => return Ok(Download::default()),
        }
    }
}

/// Shows the listing to the observer, and excludes the objects that it keeps from the download.
async fn offer(
    observer: &mut impl DownloadObserver,
    spec: &LoadSpec,
    client: &Client,
    listing: &mut Listing,
) -> Result<()> {
    let offered = listing.objects.clone();
    observer.listed(client, listing).await;
    observer.claim(spec, &mut listing.objects)?;
    let claimed: HashSet<&str> = listing.objects.iter().map(|object| object.name.as_str()).collect();
    for object in offered.into_iter().filter(|object| !claimed.contains(object.name.as_str())) {
        listing.hub.iter_mut().for_each(|hub| hub.of_client.push(object.clone()));
        listing.excluded.push(object);
    }
    Ok(())
}

/// Tells what [`download`] would change, without a write.
///
/// # Errors
/// Those of the listing.
pub async fn dry_run(spec: &LoadSpec, target: Target) -> Result<update::Preview> {
    let (client, destination, mut listing) = list(spec, target, Observers::default(), Instant::now()).await?;
    if listing.has_layers() {
        super::unpack::use_indexes(&client, destination.model_dir());
        listing = listing::list_source(spec, &client, 0..=0).await?;
    }
    if listing.has_layers() {
        let fetched =
            listing.objects.into_iter().filter(Object::is_layer).map(|it| (it.name, it.size)).collect();
        return Ok(update::Preview { fetched, removed: None, refusal: None });
    }
    Ok(update::preview(spec, &destination, &client, &listing).await)
}

/// Does `work`, unless the observer ends the download first. Collects its demands meanwhile.
async fn unless_ended<T>(
    observer: &mut impl DownloadObserver,
    demanded: &mut Vec<String>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            names = observer.next_demand() => demanded.extend(names?),
            result = &mut work => return Some(result),
        }
    }
}

/// Lists the objects, and resolves the destination.
async fn list(
    spec: &LoadSpec,
    target: Target,
    observers: Observers,
    started: Instant,
) -> Result<(Client, Destination, Listing)> {
    let client = super::connect(spec, observers)?;
    let mut listing = listing::list(spec, &client, listing::initial_connections(spec)).await?;
    let destination = target::resolve(spec, target, &mut listing.objects);
    // A program fetches what it needs of them.
    if spec.wait_mode == WaitMode::User
        && let Some(hub) = &mut listing.hub
    {
        hub.add_tool_files(spec, &mut listing.objects, &mut listing.excluded);
    }
    listing.log(&destination, started);
    Ok((client, destination, listing))
}

/// The state of a download after the listing.
enum Start {
    /// Nothing is missing. The files of these objects are in the model directory.
    Complete(Download, Vec<Object>),
    /// The files are laid out.
    Running(Box<RunningDownload>),
}

/// Compares the objects with the files that are there.
async fn start(
    spec: &LoadSpec,
    destination: &Destination,
    client: Client,
    mut listing: Listing,
    observers: Observers,
    started: Instant,
) -> Result<Start> {
    let (files, bytes) = listing.totals();
    let files = FileCounts { total: files, complete: files, evicted: 0 };
    let whole = LoadProgress {
        ready: bytes,
        total: bytes,
        fetched: listing.layer_bytes,
        files,
        ..LoadProgress::default()
    };
    let lacks_nothing = destination.moves_files() && listing.objects.is_empty();
    let needs_load = |condition| match condition {
        Condition::Complete { durable, .. } => spec.sync_at_exit && !durable,
        condition => condition == Condition::Unsynced,
    };
    let is_cache = listing.hub.is_some();
    if is_cache {
        update::check(spec, destination, &client, &listing, Loader::Download).await?;
    }
    let shard_check = ShardCheck::of(spec, destination, &listing);
    let prepared = match Prepared::new(destination, &mut listing, needs_load) {
        // The cache may be read-only, or an agent may have it.
        Err(_) if lacks_nothing && !listing.hub.as_ref().is_some_and(HubFiles::has_stale_files) => {
            Prepared { destination, is_changed: false }
        }
        prepared => prepared?,
    };
    // Another user may have loaded them, so this works without the lock and without a write.
    let unverified = match destination {
        Destination::Directory(model_dir) => {
            unverified_if_complete(spec, &client, model_dir, &listing).await?
        }
        Destination::HubCache { .. } | Destination::CompleteCache { .. } => {
            listing.objects.is_empty().then_some(0)
        }
    };
    if let Some(unverified) = unverified {
        if prepared.is_changed {
            destination.release(None);
        }
        if let Some(hub) = &listing.hub {
            hub.show(&[])?;
        }
        shard_check.run(None)?;
        let model_dir = destination.visible_dir(listing.hub.as_ref());
        let download = Download { is_complete: true, model_dir, progress: whole, unverified };
        return Ok(Start::Complete(download, listing.objects));
    }
    if !is_cache {
        update::check(spec, destination, &client, &listing, Loader::Download).await?;
        destination.create_for_caller(spec);
    }
    listing::add_checksums(&client, destination.model_dir(), &mut listing.objects).await?;
    let facts = || Facts::of_objects(spec, &listing.objects);
    if medium::is_on_tmpfs(destination.model_dir()) {
        facts().check_tmpfs()?;
    }
    let medium = match spec.wait_mode {
        WaitMode::Preload => facts().choose()?,
        _ => Medium::Disk { suggests_memory: false },
    };
    let in_memory = matches!(medium, Medium::Memory { .. });
    let start = StartOptions {
        gating: Gating::Ungated,
        keep_edited: spec.keep_edited,
        in_memory,
        ..StartOptions::default()
    };
    let layout = super::lay_out(spec, prepared, listing, start, started).await.inspect_err(|error| {
        if let (Error::ModelDir(NoSpace { .. }), Medium::Disk { suggests_memory: true }) = (error, medium) {
            tracing::warn!(
                event = "memory_suggested",
                "the model takes more than half of the free memory; --in-memory loads it there, if the program needs no copy of it"
            );
        }
    })?;
    let of_client = spec.hub_client().is_online().then(|| IdleTimeouts::for_client(spec));
    let reader_timeout = of_client.map(|timeouts| timeouts.within_file).or(spec.fetch.reader_timeout);
    let settings = ossc_fetch::Config { reader_timeout, ..spec.fetch.clone() };
    let has_room = medium == Medium::Memory { has_room: true };
    let fetch = FetchOptions { settings, peers: PeerUse::Optional, observers, is_takeover: false, has_room };
    let load = layout.start(spec, client.clone(), fetch, Ok::<_, Error>)?;
    // Files that a cache had are otherwise compared again after each boot.
    let sync = spec.sync_at_exit || lacks_nothing || in_memory;
    let timeouts = of_client.unwrap_or(IdleTimeouts::all(reader_timeout.unwrap_or(IDLE_TIMEOUT)));
    Ok(Start::Running(Box::new(RunningDownload { load, client, whole, sync, timeouts })))
}

/// The number of unverified files, if the model is complete, and nothing is left of an earlier version.
async fn unverified_if_complete(
    spec: &LoadSpec,
    client: &Client,
    model_dir: &Path,
    listing: &Listing,
) -> Result<Option<usize>> {
    let listed: HashSet<&str> =
        listing.objects.iter().chain(&listing.excluded).map(|object| object.name.as_str()).collect();
    let is_gone = |file: &LoadedFile| file.is_in_scope && !listed.contains(file.object.name.as_str());
    let Ok(loaded) = ossc_modeldir::loaded_files(model_dir, &listing::locations(spec), &listing.objects)
    else {
        return Ok(None);
    };
    // Equal files of another URL need ready files that name this one.
    let needs_records = loaded.iter().any(|file| file.is_superseded) && other_users::is_writable(model_dir);
    if loaded.iter().any(is_gone) || needs_records || other_users::has_own_leftovers(model_dir) {
        return Ok(None);
    }
    let recorded = unverified_if_recorded(spec, model_dir, listing);
    if recorded.is_some() || other_users::is_writable(model_dir) {
        return Ok(recorded);
    }
    let (model_dir, mut objects) = (model_dir.to_owned(), listing.objects.clone());
    listing::add_checksums(client, &model_dir, &mut objects).await?;
    tracing::info!(
        event = "read_only_comparison_started",
        "the directory is read-only; comparing its files by checksum"
    );
    super::layout::on_thread(move || ossc_modeldir::compare_read_only(&model_dir, &objects)).await
}

/// The number of unverified files, if the ready files prove that every object has its complete file under its name, with `--fsync` also on the disk.
fn unverified_if_recorded(spec: &LoadSpec, model_dir: &Path, listing: &Listing) -> Option<usize> {
    let found = ossc_modeldir::inspect(model_dir, spec.key_prefix(), listing.objects.clone()).ok()?;
    let count = |(object, file): (Object, Result<InspectedFile, _>)| {
        let file = file.ok()?;
        let Completeness::Complete { verified, durable } = file.state else { return None };
        let is_current = (file.object.size, &file.object.etag) == (object.size, &object.etag);
        ((durable || !spec.sync_at_exit) && is_current && file.is_visible())
            .then_some(usize::from(!verified && object.size > 0))
    };
    found.files.into_iter().map(count).sum()
}

/// Passes a complete file on, and tells the observer which files programs find.
fn publish(
    publisher: &mut Publisher,
    load: &Load,
    file: &Arc<File>,
    observer: &mut impl DownloadObserver,
) -> Result<()> {
    for file in publisher.add(load, file)? {
        observer.completed(file.object());
    }
    Ok(())
}

/// A download whose files are laid out.
struct RunningDownload {
    load: Load,
    client: Client,
    /// The progress of the complete model. The cache of a hub's clients may have files that the load lacks.
    whole: LoadProgress,
    /// End when the disk has stored all files.
    sync: bool,
    timeouts: IdleTimeouts,
}

impl RunningDownload {
    /// Fetches until every file is complete, the rest cannot be fetched, or the observer ends it.
    async fn run(
        mut self,
        observer: &mut impl DownloadObserver,
        monitor: &mut dyn DownloadMonitor,
        demanded: &[String],
        spec: &LoadSpec,
    ) -> Result<Download> {
        self.load.prioritize(demanded);
        let mut publisher = Publisher::new(&self.load, spec);
        // The observer may start a program, which finds the status from then on.
        monitor.started(&self.load);
        observer.started(&self.load, publisher.is_update);
        let result = self.fetch(&mut publisher, observer, monitor, spec).await.map_err(|error| {
            match self.load.placement.model.is_overtaken() {
                true => {
                    Error::Overtaken { model_dir: self.load.placement.destination.model_dir().to_owned() }
                }
                false => error,
            }
        });
        monitor.fetched();
        self.load.drain_peers();
        self.load.fetcher.drain(DRAIN_TIMEOUT);
        // The last blocks may have completed a file. After an error, the next load publishes it.
        while let (Ok(false), Ok(event)) = (&result, self.load.events.try_recv()) {
            self.load
                .pending
                .on_event(event)
                .map(|file| publish(&mut publisher, &self.load, &file, observer));
        }
        if let (Ok(true), Some(peers)) = (&result, &self.load.peers) {
            peers.serve_last_blocks().await;
        }
        self.load.stop_peers().await;
        self.load.end_trace();
        let peers = self.load.peers.as_ref().map(Peers::stats);
        let (mut progress, started) = (self.load.progress(), self.load.started);
        if !self.sync || !matches!(result, Ok(true)) {
            self.load.placement.model.cancel_sync();
        }
        let end = match result {
            Ok(true) => End::Complete,
            Ok(false) => End::Stopped,
            Err(_) => End::Fallback,
        };
        let Load { placement, shards, .. } = &mut self.load;
        let model = Arc::clone(&placement.model);
        let shards = std::mem::take(shards);
        let model_dir = placement.destination.visible_dir(placement.hub.as_ref());
        let moves_files = placement.destination.moves_files();
        let finished = self.load.finish(end, &[]);
        let is_complete = result?;
        finished?;
        if is_complete {
            shards.run(Some(&model))?;
        }
        if is_complete && moves_files {
            progress = LoadProgress { fetched: progress.fetched, ..self.whole };
        }
        let unverified = super::count_unverified(&model);
        tracing::info!(
            event = if is_complete { "load_completed" } else { "download_interrupted" },
            files = progress.files.complete,
            fetched = %ByteSize(progress.fetched),
            ms = millis(started.elapsed()),
            unverified,
            "download ended"
        );
        peers.inspect(|stats| stats.log());
        Ok(Download { is_complete, model_dir, progress, unverified })
    }

    /// Returns whether every file is complete.
    async fn fetch(
        &mut self,
        publisher: &mut Publisher,
        observer: &mut impl DownloadObserver,
        monitor: &mut dyn DownloadMonitor,
        spec: &LoadSpec,
    ) -> Result<bool> {
        for file in self.load.pending.others() {
            publish(publisher, &self.load, file, observer)?;
        }
        self.load.fetcher.start_background();
        if has_blocks_on_disk(&self.load.model, &self.load.placement.model) {
            self.load.fetcher.fill_from(&self.load.placement.model)?;
        }
        while self.load.pending.count() > 0 {
            if let Some(error) = self.load.pending.completion_error() {
                return Err(error);
            }
            tokio::select! {
                biased;
                names = observer.next_demand() => match names {
                    Some(names) => self.load.prioritize(&names),
                    None => return Ok(false),
                },
                event = self.load.next_event() => match event {
                    LoadEvent::Cancelled => return Ok(false),
                    LoadEvent::Fetch(event) => {
                        if let Some(file) = self.load.pending.on_event(event) {
                            self.load.trace.record_file(&file);
                            publish(publisher, &self.load, &file, observer)?;
                        }
                    }
                    LoadEvent::Tick => {
                        self.load.pending.check(&self.load.fetcher, self.timeouts)?;
                        monitor.progressed(&self.load);
                    }
                },
            }
        }
        for file in publisher.finish(&self.load, spec, &self.client).await? {
            observer.completed(file.object());
        }
        self.load.trace.record_completion();
        let Medium::Memory { has_room } = self.load.medium else { return Ok(true) };
        monitor.fetched();
        write_behind::run(&mut self.load, has_room, spec.idle_timeout, observer).await
    }
}
