//! `ossc-agent download`: fetches a model as any user, without privileges. It has the steps of every load
//! (`pipeline`), but neither gate nor keeper: a file gets its name only when it is complete and its checksum is
//! right. An agent that is started later for the same directory goes on with these files. `cli` calls [`download`].

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{MissedTickBehavior, interval};

use nix::sys::signal::Signal;

use super::hub_files::{self, HubFiles};
use super::listing::Listing;
use super::refused_files::RefusedFiles;
use super::{Error, Outcome, hub_cache, listing, peer_bridge, pipeline};
use ossc_base::{ByteSize, FileId, Object, error_chain, millis};
use ossc_config::{Config, Environment};
use ossc_fetch::{Event, Fetcher, FileCounts};
use ossc_modeldir::{Completeness, InspectedFile, StartOptions, Store};
use ossc_origin::Observers;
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

/// Fetches the objects of `config` that are missing in the model directory. What was fetched before a signal or an error
/// is kept, and the next download or agent goes on with it.
///
/// # Errors
/// If the object store refuses a request or cannot be reached, or the directory cannot store the files.
pub fn download(mut config: Config, options: DownloadOptions) -> Result<Download, Error> {
    pipeline::runtime()?.block_on(async {
        ossc_sys::signals::catch_file_size_signal().map_err(ossc_sys::Error::context("receive SIGXFSZ"))?;
        let mut stop = StopSignals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        tokio::select! {
            biased;
            signal = stop.next() => Ok(Download::new(&config, Outcome::Interrupted(signal), LoadProgress::default(), 0)),
            started = start(&mut config, options) => match started? {
                Start::Complete(download) => Ok(download),
                Start::Running(running) => running.run(&mut stop, &config, options.sync).await,
            },
        }
    })
}

impl Download {
    fn new(config: &Config, outcome: Outcome, progress: LoadProgress, unverified: usize) -> Self {
        Self { outcome, model_dir: config.store.model_dir.clone(), progress, unverified }
    }
}

/// The signals that end a download in order. Others have their default action, which loses only blocks in flight.
struct StopSignals {
    interrupt: SignalStream,
    terminate: SignalStream,
}

impl StopSignals {
    fn listen() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::SIGINT,
            _ = self.terminate.recv() => Signal::SIGTERM,
        }
    }
}

/// The state of a download after the listing.
enum Start {
    /// Nothing is missing, and nothing was changed.
    Complete(Download),
    /// The files are laid out.
    Running(RunningDownload),
}

/// Lists the objects, and compares them with the files that are there.
async fn start(config: &mut Config, options: DownloadOptions) -> Result<Start, Error> {
    let started = Instant::now();
    let is_hub = config.sources.first().is_some_and(ossc_origin::Config::is_hub);
    if options.names_folder && is_hub {
        config.use_hub_cache(&Environment::from_process());
    }
    config.hub_cache.iter().try_for_each(hub_cache::create_folders)?;
    let client = pipeline::connect(config, Observers::default())?;
    let listing = listing::list(config, &client, listing::initial_connections(config)).await?;
    if let Some(ossc_origin::Config { bucket, prefix, .. }) =
        config.sources.first().filter(|_| options.names_folder && !is_hub)
    {
        config.store.model_dir =
            default_dir(bucket, prefix, matches!(&listing.objects[..], [object] if object.key == *prefix));
    }
    listing.log(config, started);
    let (bytes, Listing { mut objects, excluded, hub, .. }) = (listing.bytes(), listing);
    // Another user may have loaded them, so this works without the lock and without a write.
    if let Some(unverified) = unverified_if_complete(config, &objects, options.sync) {
        hub.iter().try_for_each(|hub| hub.show(config, &objects))?;
        let files = FileCounts { total: objects.len(), complete: objects.len(), evicted: 0 };
        let progress = LoadProgress { ready: bytes, total: bytes, files, ..LoadProgress::default() };
        return Ok(Start::Complete(Download::new(config, Outcome::Complete, progress, unverified)));
    }
    listing::add_checksums(&client, &config.store.model_dir, &mut objects).await?;
    let start = StartOptions { excluded, is_download: true, ..StartOptions::default() };
    let store = Arc::new(pipeline::lay_out(config, objects, start, started).await?);
    hub.iter().try_for_each(|hub| hub.withdraw(config, &hub_files::objects_of(&store)))?;
    let (sender, events) = unbounded_channel();
    // An agent on this machine may have the address.
    let peers = peer_bridge::start(config, &store, None).unwrap_or_else(|error| {
        let error = error_chain(&error);
        tracing::warn!(event = "peers_unavailable", error, "downloading without peers");
        None
    });
    let (fetcher, incomplete) = match pipeline::fetch(&config.fetch, &store, client, peers.as_ref(), sender) {
        Ok(fetching) => fetching,
        Err(error) => return store.roll_back(|| ()).map_err(Error::from).and(Err(error)),
    };
    let refused = RefusedFiles::default();
    Ok(Start::Running(RunningDownload { store, fetcher, peers, events, incomplete, refused, started, hub }))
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
    incomplete: BTreeSet<FileId>,
    refused: RefusedFiles,
    started: Instant,
    hub: Option<HubFiles>,
}

impl RunningDownload {
    /// Fetches until every file is complete, the rest cannot be fetched, or a signal arrives.
    async fn run(mut self, stop: &mut StopSignals, config: &Config, sync: bool) -> Result<Download, Error> {
        let mut reporter = ProgressReporter::start(&self.progress());
        let result =
            self.fetch(stop, &mut reporter, config.fetch.reader_timeout.unwrap_or(IDLE_TIMEOUT)).await;
        reporter.finish();
        self.peers.iter().for_each(Peers::drain);
        self.fetcher.drain(DRAIN_TIMEOUT);
        if let Some(peers) = &self.peers {
            peers.finish_uploads().await;
            peers.shutdown();
        }
        let progress = self.progress();
        if !sync || !matches!(result, Ok(Outcome::Complete)) {
            self.store.cancel_sync();
        }
        let saved = self.store.persist();
        config.hub_cache.iter().for_each(hub_cache::leave);
        let outcome = result?;
        saved?;
        if let (Outcome::Complete, Some(hub)) = (outcome, &self.hub) {
            hub.show(config, &hub_files::objects_of(&self.store))?;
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
        Ok(Download::new(config, outcome, progress, unverified))
    }

    async fn fetch(
        &mut self,
        stop: &mut StopSignals,
        reporter: &mut ProgressReporter,
        idle_timeout: Duration,
    ) -> Result<Outcome, Error> {
        let mut complete = self.store.files().iter().filter(|file| !self.incomplete.contains(&file.id()));
        complete.try_for_each(|file| self.store.publish(file.id()))?;
        self.fetcher.start_background();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut last_activity = (0, Instant::now());
        while !self.incomplete.is_empty() {
            if let Some(error) = self.refused.completion_error(&self.incomplete, &self.store) {
                return Err(error);
            }
            tokio::select! {
                biased;
                signal = stop.next() => return Ok(Outcome::Interrupted(signal)),
                Some(event) = self.events.recv() => self.on_event(event)?,
                _ = tick.tick() => {
                    reporter.update(&self.progress());
                    self.give_up_if_idle(&mut last_activity, idle_timeout);
                }
            }
        }
        // Nothing can fail any more that would undo the start.
        self.store.publish_all()?;
        Ok(Outcome::Complete)
    }

    fn on_event(&mut self, event: Event) -> Result<(), Error> {
        match event {
            Event::Complete(id) => {
                self.store.publish(id)?;
                self.incomplete.remove(&id);
                self.refused.remove(id);
                self.store.file(id).into_iter().for_each(|file| pipeline::log_completion(file));
            }
            Event::Refused(id, why) => self.refused.insert(id, why),
            Event::Failed(id, failure) => self.refused.insert(id, failure.error_chain()),
        }
        Ok(())
    }

    /// Gives up the incomplete files if the fetcher's activity has had the value in `last` for too long.
    fn give_up_if_idle(&mut self, last: &mut (u64, Instant), timeout: Duration) {
        let (steps, failure) = self.fetcher.activity();
        if steps != last.0 {
            *last = (steps, Instant::now());
        } else if last.1.elapsed() >= timeout {
            let why =
                format!("no byte has arrived for {} s (--reader-timeout): {failure}", timeout.as_secs());
            self.incomplete.iter().for_each(|file| self.refused.insert_if_new(*file, &why));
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
