//! `ossc-agent download`: fetches a model as any user, without privileges. It has the steps of every load
//! (`pipeline`), but neither gate nor keeper: a file gets its name only when it is complete and its checksum is
//! right. An agent that is started later for the same directory continues with these files. `cli` calls [`download`].

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{MissedTickBehavior, interval};

use nix::sys::signal::Signal;

use super::hub_files::{self, HubFiles};
use super::listing::Listing;
use super::pending_files::PendingFiles;
use super::{Error, Outcome, abandoned_load, hub_cache, listing, peer_bridge, pipeline};
use ossc_base::{ByteSize, Object, error_chain, millis};
use ossc_config::{Config, Environment};
use ossc_fetch::{Event, Fetcher, FileCounts};
use ossc_modeldir::{Completeness, Condition, File, InspectedFile, StartOptions, Store};
use ossc_origin::{Client, Observers};
use ossc_peer::Peers;
use ossc_status::{LoadProgress, ProgressReporter};

/// Interval of progress updates; a progress bar looks live at this rate.
const TICK: Duration = Duration::from_millis(250);
/// How long an interrupted download waits for blocks in flight: less than a person waits before the next Ctrl-C.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a download without a reader timeout waits while no byte arrives.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Where the files go, and when the download ends.
#[derive(Debug, Clone, Copy)]
pub struct DownloadOptions {
    /// Do not use the model directory of the config, but a folder with the name of the model in the current one. A
    /// single object goes into the current folder, and a model of a hub into the cache of the hub's clients.
    pub names_folder: bool,
    /// End when the disk has stored all files.
    pub sync: bool,
}

/// A download that did not fail.
#[derive(Debug)]
pub struct Download {
    /// How it ended: [`Outcome::Complete`] or [`Outcome::Interrupted`].
    pub outcome: Outcome,
    /// The directory of the files.
    pub model_dir: PathBuf,
    /// What is there, and what this run fetched.
    pub progress: LoadProgress,
    /// Number of complete files that were compared with no checksum of their source.
    pub unverified: usize,
}

/// Takes part in a download, for programs that wait for its files.
pub(super) trait DownloadObserver {
    /// After the listing and before anything is written: may remove objects that this download must not fetch. In the cache of
    /// a hub's clients, these are the objects that the cache lacks, one for each blob.
    fn claim(&mut self, config: &Config, objects: &mut Vec<Object>) -> Result<(), Error>;
    /// The file is complete, and clients find it.
    fn completed(&mut self, object: &Object);
    /// Names of files to fetch next, or None to end the download as interrupted. Cancel safe.
    async fn next_demand(&mut self) -> Option<Vec<String>>;
}

/// Fetches the objects of `config` that are missing in the model directory. What was fetched before a signal or an error
/// is kept, and the next download or agent continues with it.
///
/// # Errors
/// If the object store refuses a request or cannot be reached, or the directory cannot store the files.
pub fn download(mut config: Config, options: DownloadOptions) -> Result<Download, Error> {
    pipeline::runtime()?.block_on(async {
        ossc_sys::signals::catch_file_size_signal().map_err(ossc_sys::Error::context("receive SIGXFSZ"))?;
        let mut stop = StopSignals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        let download = download_with(&mut config, options, &mut stop).await;
        let download = download.map_err(|error| abandoned_load::explain(error, &config.store.model_dir))?;
        Ok(Download { outcome: stop.received.map_or(download.outcome, Outcome::Interrupted), ..download })
    })
}

/// [`download`] without its signal handlers. If `observer` ends it, the outcome is that of SIGINT.
pub(super) async fn download_with(
    config: &mut Config,
    options: DownloadOptions,
    observer: &mut impl DownloadObserver,
) -> Result<Download, Error> {
    let (started, mut demanded) = (Instant::now(), Vec::new());
    let Some(listed) = unless_ended(observer, &mut demanded, list(config, options, started)).await else {
        return Ok(Download::interrupted(config));
    };
    let (client, mut listing) = listed?;
    let offered = listing.objects.clone();
    observer.claim(config, &mut listing.objects)?;
    let claimed: HashSet<&str> = listing.objects.iter().map(|object| object.name.as_str()).collect();
    listing.excluded.extend(offered.into_iter().filter(|object| !claimed.contains(object.name.as_str())));
    let start = start(config, client, listing, options.sync, started);
    match unless_ended(observer, &mut demanded, start).await {
        Some(Ok(Start::Complete(download, objects))) => {
            objects.iter().for_each(|object| observer.completed(object));
            Ok(download)
        }
        Some(Ok(Start::Running(running))) => running.run(observer, &demanded, config).await,
        ended => {
            config.hub_cache.iter().for_each(|cache| hub_cache::leave(cache, None));
            ended.transpose().map(|_| Download::interrupted(config))
        }
    }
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

impl Download {
    fn new(
        config: &Config,
        hub: Option<&HubFiles>,
        outcome: Outcome,
        progress: LoadProgress,
        unverified: usize,
    ) -> Self {
        let snapshot = hub.map(|hub| hub_cache::snapshot_dir(&hub.cache, &hub.commit));
        Self {
            outcome,
            model_dir: snapshot.unwrap_or_else(|| config.store.model_dir.clone()),
            progress,
            unverified,
        }
    }

    fn interrupted(config: &Config) -> Self {
        Self::new(config, None, Outcome::Interrupted(Signal::SIGINT), LoadProgress::default(), 0)
    }
}

/// The signals that end a download in order. Others have their default action, which loses only blocks in flight.
pub(super) struct StopSignals {
    interrupt: SignalStream,
    terminate: SignalStream,
    pub(super) received: Option<Signal>,
}

impl StopSignals {
    pub(super) fn listen() -> io::Result<Self> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, received: None })
    }
}

impl DownloadObserver for StopSignals {
    fn claim(&mut self, _: &Config, _: &mut Vec<Object>) -> Result<(), Error> {
        Ok(())
    }

    fn completed(&mut self, _: &Object) {}

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        self.received = Some(tokio::select! {
            _ = self.interrupt.recv() => Signal::SIGINT,
            _ = self.terminate.recv() => Signal::SIGTERM,
        });
        None
    }
}

/// Lists the objects, and chooses the directory.
async fn list(
    config: &mut Config,
    options: DownloadOptions,
    started: Instant,
) -> Result<(Client, Listing), Error> {
    let is_hub = config.sources.first().is_some_and(ossc_origin::Config::is_hub);
    if options.names_folder && is_hub {
        let env = Environment::from_process();
        config.use_hub_cache(&env, &env);
    }
    let client = pipeline::connect(config, Observers::default())?;
    let mut listing = listing::list(config, &client, listing::initial_connections(config)).await?;
    if let Some(ossc_origin::Config { bucket, prefix, .. }) =
        config.sources.first().filter(|_| options.names_folder && !is_hub)
    {
        config.store.model_dir =
            default_dir(bucket, prefix, matches!(&listing.objects[..], [object] if object.key == *prefix));
    }
    // The COMMAND fetches what it needs of them.
    if let Some(hub) = listing.hub.as_mut().filter(|_| config.command.is_empty()) {
        hub.add_tool_files(config, &mut listing.objects, &mut listing.excluded);
    }
    listing.log(config, started);
    Ok((client, listing))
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
    config: &Config,
    client: Client,
    listing: Listing,
    mut sync: bool,
    started: Instant,
) -> Result<Start, Error> {
    let (files, bytes) = listing.totals();
    let files = FileCounts { total: files, complete: files, evicted: 0 };
    let whole = LoadProgress { ready: bytes, total: bytes, files, ..LoadProgress::default() };
    let Listing { mut objects, mut excluded, mut hub, .. } = listing;
    let (lacks_nothing, mut is_changed) = (objects.is_empty(), false);
    if let Some(hub) = &mut hub {
        let needs_store = |condition| match condition {
            Condition::Complete { durable, .. } => sync && !durable,
            condition => condition == Condition::Unsynced,
        };
        is_changed = match hub.prepare(&mut objects, &mut excluded, true, needs_store) {
            // The cache may be read-only, or an agent may have it.
            Err(_) if lacks_nothing => false,
            prepared => prepared?,
        };
        // Otherwise they are compared again after each boot.
        sync |= lacks_nothing;
    }
    // Another user may have loaded them, so this works without the lock and without a write.
    let unverified = match &hub {
        Some(_) => objects.is_empty().then_some(0),
        None => unverified_if_complete(config, &objects, sync),
    };
    if let Some(unverified) = unverified {
        hub.iter().filter(|_| is_changed).for_each(|hub| hub_cache::leave(&hub.cache, None));
        hub.iter().try_for_each(|hub| hub.show(&[]))?;
        let download = Download::new(config, hub.as_ref(), Outcome::Complete, whole, unverified);
        return Ok(Start::Complete(download, objects));
    }
    listing::add_checksums(&client, &config.store.model_dir, &mut objects).await?;
    let start = StartOptions { excluded, is_download: true, ..StartOptions::default() };
    let store = Arc::new(pipeline::lay_out(config, objects, start, started).await?);
    hub.iter().try_for_each(|hub| hub.withdraw(&store))?;
    let (sender, events) = unbounded_channel();
    // An agent on this machine may have the address.
    let peers = peer_bridge::start(config, &store, None).unwrap_or_else(|error| {
        let error = error_chain(&error);
        tracing::warn!(event = "peers_unavailable", error, "downloading without peers");
        None
    });
    let (fetcher, pending) = match pipeline::fetch(&config.fetch, &store, client, peers.as_ref(), sender) {
        Ok(fetching) => fetching,
        Err(error) => return store.roll_back(|| ()).map_err(Error::from).and(Err(error)),
    };
    Ok(Start::Running(Box::new(RunningDownload {
        store,
        fetcher,
        peers,
        events,
        pending,
        started,
        hub,
        whole,
        sync,
    })))
}

/// The directory of a download that names none, as `git clone` and `wget` choose it.
fn default_dir(bucket: &str, prefix: &str, is_object: bool) -> PathBuf {
    // Without a name, if the path ends in `..`.
    let name = Path::new(prefix).file_name().filter(|_| !is_object);
    name.map_or_else(|| if is_object { "." } else { bucket }.into(), PathBuf::from)
}

/// The number of unverified files, if every object has its complete file under its name, and with `synced` also on the disk.
fn unverified_if_complete(config: &Config, objects: &[Object], synced: bool) -> Option<usize> {
    let found =
        ossc_modeldir::inspect(&config.store.model_dir, config.key_prefix(), objects.to_vec()).ok()?;
    let count = |(object, file): (Object, Result<InspectedFile, _>)| {
        let file = file.ok()?;
        let Completeness::Complete { verified, durable } = file.state else { return None };
        let is_current = (file.object.size, &file.object.etag) == (object.size, &object.etag);
        ((durable || !synced) && is_current && file.path.exists())
            .then_some(usize::from(!verified && object.size > 0))
    };
    found.files.into_iter().map(count).sum()
}

/// A download whose files are laid out.
struct RunningDownload {
    store: Arc<Store>,
    fetcher: Fetcher,
    peers: Option<Peers>,
    events: UnboundedReceiver<Event>,
    pending: PendingFiles,
    started: Instant,
    hub: Option<HubFiles>,
    /// The progress of the complete model. The cache of a hub's clients may have files that the store lacks.
    whole: LoadProgress,
    /// End when the disk has stored all files.
    sync: bool,
}

impl RunningDownload {
    /// Fetches until every file is complete, the rest cannot be fetched, or the observer ends it.
    async fn run(
        mut self,
        observer: &mut impl DownloadObserver,
        demanded: &[String],
        config: &Config,
    ) -> Result<Download, Error> {
        let mut reporter = ProgressReporter::start(&self.progress());
        self.fetch_next(demanded);
        let result =
            self.fetch(observer, &mut reporter, config.fetch.reader_timeout.unwrap_or(IDLE_TIMEOUT)).await;
        reporter.finish();
        self.peers.iter().for_each(Peers::drain);
        self.fetcher.drain(DRAIN_TIMEOUT);
        if let Some(peers) = &self.peers {
            peers.finish_uploads().await;
            peers.shutdown();
        }
        let mut progress = self.progress();
        if !self.sync || !matches!(result, Ok(Outcome::Complete)) {
            self.store.cancel_sync();
        }
        let saved = self.store.persist();
        self.hub.iter().for_each(|hub| hub_cache::leave(&hub.cache, Some(&self.store)));
        if result.is_err() && config.is_run && self.hub.is_some() {
            // The hub's client fetches these files next, and needs their space.
            let staging = self.store.staging();
            let records = staging.records()?;
            records
                .iter()
                .filter(|record| !record.is_complete())
                .try_for_each(|record| staging.discard(record))?;
        }
        let outcome = result?;
        saved?;
        if outcome == Outcome::Complete && self.hub.is_some() {
            progress = LoadProgress { fetched: progress.fetched, ..self.whole };
        }
        let unverified = pipeline::count_unverified(&self.store);
        tracing::info!(
            event = if outcome == Outcome::Complete { "load_completed" } else { "download_interrupted" },
            files = progress.files.complete,
            fetched = %ByteSize(progress.fetched),
            ms = millis(self.started.elapsed()),
            unverified,
            "download ended"
        );
        Ok(Download::new(config, self.hub.as_ref(), outcome, progress, unverified))
    }

    async fn fetch(
        &mut self,
        observer: &mut impl DownloadObserver,
        reporter: &mut ProgressReporter,
        idle_timeout: Duration,
    ) -> Result<Outcome, Error> {
        self.pending.others().try_for_each(|file| self.publish(file, observer))?;
        self.fetcher.start_background();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while self.pending.count() > 0 {
            if let Some(error) = self.pending.completion_error() {
                return Err(error);
            }
            tokio::select! {
                biased;
                names = observer.next_demand() => match names {
                    Some(names) => self.fetch_next(&names),
                    None => return Ok(Outcome::Interrupted(Signal::SIGINT)),
                },
                Some(event) = self.events.recv() => {
                    self.pending.on_event(event).iter().try_for_each(|file| self.publish(file, observer))?;
                }
                _ = tick.tick() => {
                    reporter.update(&self.progress());
                    self.pending.give_up_if_idle(&self.fetcher, idle_timeout);
                }
            }
        }
        // Nothing can fail any more that would undo the start.
        self.store.publish_all()?;
        self.hub.iter().try_for_each(|hub| hub.show(&hub_files::objects_of(&self.store)))?;
        Ok(Outcome::Complete)
    }

    /// Gives a complete file its name.
    fn publish(&self, file: &File, observer: &mut impl DownloadObserver) -> Result<(), Error> {
        self.store.publish(file.id())?;
        if let Some(hub) = &self.hub {
            hub.show_file(file)?;
        }
        observer.completed(file.object());
        Ok(())
    }

    /// Fetches these files before all others, in this order.
    fn fetch_next(&self, names: &[String]) {
        let identical = |name: &String| {
            let duplicate = self.hub.as_ref()?.duplicates.iter().find(|object| object.name == *name)?;
            self.store.files().iter().find(|file| file.object().etag == duplicate.etag)
        };
        // Each call puts its file in front of all others.
        for file in names.iter().rev().filter_map(|name| self.store.find(name).or_else(|| identical(name))) {
            self.fetcher.plan_first(file.id());
        }
    }

    fn progress(&self) -> LoadProgress {
        LoadProgress::of(&self.fetcher, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_directory_has_the_name_of_the_model() {
        for (prefix, is_object, expected) in [
            ("m/qwen/", false, "qwen"),
            ("m/qwen", false, "qwen"),
            ("m/qwen/a.bin", true, "."),
            ("", false, "bucket"),
            ("m/..", false, "bucket"),
        ] {
            assert_eq!(default_dir("bucket", prefix, is_object), Path::new(expected), "{prefix}");
        }
    }
}
