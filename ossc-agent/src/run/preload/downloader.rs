//! Downloads a model while its program waits in the preloaded library.
//!
//! Each `run` has its own downloader, which lives as long as its program needs files. One of them has the model directory. The others
//! are standbys, and one of those continues the load when that one ends or is killed. A model in memory lasts only as long as its
//! downloader, so that one stays for the programs of its standbys.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::server::{self, Identity, Server};
use crate::agent::download::{StopSignals, block_on};
use crate::agent::header_prefetch::HeaderPrefetch;
use crate::agent::learn::AccessLearner;
use crate::agent::monitor::Monitor;
use crate::agent::{StartMode, shared_order};
use crate::error::{Error, LoadError};
use crate::run::downloader::{POLL_INTERVAL, log_completion};
use crate::run::{oom_watcher, program};
use ossc_base::{FileId, Object, error_chain};
use ossc_config::Config;
use ossc_gate::GateMetrics;
use ossc_load::download::{Download, DownloadObserver, Target};
use ossc_load::medium::Medium;
use ossc_load::other_users::is_unfinished;
use ossc_load::{Destination, Load, LoadSpec, Plan};
use ossc_modeldir::Error::{Busy, NoMemory, NoSpace};
use ossc_modeldir::{INCOMING_DIR, STATE_DIR, UsageLock};
use ossc_sys::{start_state, unix_socket};

/// How long a program waits for a load that does not answer. That is longer than the layout or the end of a downloader takes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of looks at a program whose load has failed.
const WITHDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// How long a downloader that has got a signal waits for its program, which often gets the same one.
const STOP_GRACE: Duration = Duration::from_secs(1);
pub(crate) const BUSY: &str = "another process is loading into the folder";
const ON_DISK: &str = "the model goes to the disk";
pub(crate) const UPDATE: &str = "the folder has earlier files, which stay until the new ones are whole";

/// What the downloader tells its launcher.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) enum Report {
    /// Each file has its name, or a placeholder.
    Ready,
    /// The launcher has to download first, for this reason.
    Declined(String),
    /// `cancel` or a signal has ended the load before the program could start.
    Interrupted,
    /// The source gives no model. The downloader has logged why, and has ended with this status.
    Failed(u8),
}

impl Report {
    /// Only the first one arrives.
    pub(crate) fn send(&self) {
        let (launcher, text) = (io::stdin(), serde_json::to_vec(self).unwrap_or_default());
        unix_socket::send(launcher.as_fd(), &text, &[], true).ok();
        unix_socket::shut_down_writing(launcher.as_fd()).ok();
    }
}

/// Downloads until the model is complete, or no process of `program` needs it. If the program has started, sets the
/// `patience` for [`withdraw_after_program`].
pub(crate) fn download(config: &Config, program: u32, patience: &mut Duration) -> Result<(), Error> {
    block_on(async {
        let mut program = Program { pid: program, stop: StopSignals::listen()?, standby_lock: None };
        // A later attempt serves a program that runs, so it is bound to what that program has found.
        let mut spec = LoadSpec::clone(config);
        let result = loop {
            let mut monitor = Monitor::start(config);
            let mut downloader = PreloadDownloader::new(config, &mut program, monitor.readers.clone());
            let result =
                ossc_load::download::download(&spec, Target::ModelDir, &mut downloader, &mut monitor);
            let result = result.await.map_err(Error::from);
            drop(monitor);
            let PreloadDownloader { version, serving, obstacle, .. } = downloader;
            if let Some((server, _)) = serving.filter(|_| config.agent.observe) {
                server.record_opens();
                server.learner.save();
            }
            if program.stop.received.is_some() && !program.has_started() {
                Report::Interrupted.send();
                return Ok(());
            }
            // The program of a model in memory has taken a part of the free memory since the first choice.
            let is_full =
                matches!(result, Err(Error::Load(LoadError::ModelDir(NoSpace { .. } | NoMemory { .. }))));
            if is_full
                && program.has_started()
                && !config.on_disk
                && !std::mem::replace(&mut spec.in_memory, true)
            {
                continue;
            }
            if !matches!(result, Err(Error::Load(LoadError::ModelDir(Busy { .. })))) {
                obstacle.inspect(|reason| Report::Declined(reason.clone()).send());
                break result;
            }
            if !program.stand_by(config, &server::identity(config, &version)).await {
                Report::Declined(BUSY.to_owned()).send();
                return Ok(());
            }
            if program.has_started() {
                spec.version = Some(version);
            }
        };
        if program.has_started() {
            *patience = if program.stop.received.is_some() { STOP_GRACE } else { Duration::MAX };
        }
        finish(config, result, program.has_started())
    })
}

/// Waits at most `patience` for the end of `program`, and then takes back what an incomplete load has shown to it: an update,
/// or links in the cache of a hub, on which its tools fail. `commit` is that of the hub's branch before the load.
pub(crate) fn withdraw_after_program(
    config: &Config,
    program: u32,
    patience: Duration,
    commit: Option<&str>,
) {
    let (destination, began) = (Destination::of(config), Instant::now());
    // The handlers of the download have outlived it.
    start_state::restore_actions([Signal::SIGINT, Signal::SIGTERM]).ok();
    while began.elapsed() < patience && destination.has_load_to_withdraw(config) {
        if !program::is_alive(program) {
            return destination.withdraw_load(config, commit);
        }
        std::thread::sleep(WITHDRAW_INTERVAL);
    }
}

/// Reports the end of the download, to the launcher unless the program `has_started`.
fn finish(config: &Config, result: Result<Download, Error>, has_started: bool) -> Result<(), Error> {
    match result {
        Ok(download) if has_started => log_completion(&download),
        Ok(_) => Report::Declined(UPDATE.to_owned()).send(),
        // The program reports the shards that it needs.
        Err(Error::Load(error @ LoadError::MissingShards { .. })) if has_started => {
            tracing::warn!(event = "shards_missing", "{error}");
        }
        Err(error) if has_started => return Err(error),
        // The launcher knows what the client of a hub can do by itself.
        Err(error) if config.hub_cache.is_some() => Report::Declined(error_chain(&error)).send(),
        // A second listing would double the time until the error.
        Err(
            error @ Error::Load(
                LoadError::Origin(_)
                | LoadError::ModelDir(NoSpace { .. } | NoMemory { .. })
                | LoadError::NotEnoughMemory { .. }
                | LoadError::TmpfsBeyondLimit { .. },
            ),
        ) => return Err(error),
        // The launcher reports the refusal.
        Err(Error::Load(LoadError::IncompleteUpdate { .. })) => Report::Declined(UPDATE.to_owned()).send(),
        Err(error) => Report::Declined(error_chain(&error)).send(),
    }
    Ok(())
}

/// The program for which this process downloads.
struct Program {
    pid: u32,
    stop: StopSignals,
    /// Tells the library that a downloader is alive (`ossc_preload::protocol`). It is taken before the program starts.
    standby_lock: Option<File>,
}

impl Program {
    fn has_started(&self) -> bool {
        self.standby_lock.is_some()
    }

    /// Lets the launcher start the program, unless it has done so, after the line that `announce` writes.
    fn start(&mut self, config: &Config, announce: impl FnOnce()) -> io::Result<()> {
        if !self.has_started() {
            let hidden_files = File::open(config.files.model_dir.join(STATE_DIR).join(INCOMING_DIR))?;
            hidden_files.lock_shared()?;
            self.standby_lock = Some(hidden_files);
            announce();
            Report::Ready.send();
        }
        Ok(())
    }

    fn is_alive(&self) -> bool {
        program::is_alive(self.pid)
    }

    /// Whether the downloader of another program has the same lock.
    fn has_standbys(&self) -> bool {
        // A failed conversion loses the lock (flock(2)).
        self.standby_lock.as_ref().is_some_and(|lock| lock.try_lock().is_err() && lock.lock_shared().is_ok())
    }

    /// Waits for the end of the other load, and starts the program if that load serves the same files. Returns whether this process
    /// has to continue the load.
    async fn stand_by(&mut self, config: &Config, identity: &Identity) -> bool {
        let (model_dir, since) = (&config.files.model_dir, Instant::now());
        loop {
            if !self.has_started() && server::serves(model_dir, identity) {
                self.start(config, || StartMode::announce_other_load(&config.url())).ok();
            }
            let is_stopped = tokio::time::timeout(POLL_INTERVAL, self.stop.next_demand()).await.is_ok();
            if is_stopped || !self.is_alive() {
                return false;
            }
            let is_in_vain = match self.has_started() {
                true => !is_unfinished(model_dir),
                // An agent needs no library.
                false => {
                    since.elapsed() > JOIN_TIMEOUT
                        || ossc_status::Client::new(model_dir).status().await.is_ok()
                }
            };
            if is_in_vain || !UsageLock::is_held(model_dir) && !ossc_modeldir::is_locked(model_dir) {
                return !is_in_vain;
            }
        }
    }
}

/// One attempt at the download.
struct PreloadDownloader<'a> {
    config: &'a Config,
    program: &'a mut Program,
    readers: GateMetrics,
    /// The version of the listed objects.
    version: String,
    shared_order: Option<Vec<u8>>,
    serving: Option<(Arc<Server>, HeaderPrefetch)>,
    is_in_memory: bool,
    /// Why the program cannot start before the download.
    obstacle: Option<String>,
}

impl<'a> PreloadDownloader<'a> {
    fn new(config: &'a Config, program: &'a mut Program, readers: GateMetrics) -> Self {
        Self {
            config,
            program,
            readers,
            version: String::new(),
            shared_order: None,
            serving: None,
            is_in_memory: false,
            obstacle: None,
        }
    }

    fn serve(&mut self, load: &Load) -> io::Result<()> {
        let Load { model, medium, fetcher, peers, .. } = load;
        let config = self.config;
        let learner = Arc::new(AccessLearner::start(config, model, fetcher, self.shared_order.as_deref()));
        let identity = server::identity(config, &self.version);
        let server =
            Server::start(identity, load, self.program.pid, Arc::clone(&learner), self.readers.clone())?;
        if *medium == Medium::Memory && !self.program.has_started() {
            // Without the watcher, only the advice after a kill is missing.
            oom_watcher::start(model, self.program.pid).ok();
        }
        let when = "while the program starts; it waits for each file that it needs";
        let missing = load.bytes_to_fetch();
        self.program.start(config, || match *medium {
            Medium::Disk { .. } => StartMode::Preload.announce_load(config, missing, when),
            Medium::Memory => StartMode::announce_memory_load(config, missing, load),
        })?;
        self.is_in_memory = *medium == Medium::Memory;
        peers.iter().for_each(|peers| shared_order::exchange(peers, &learner, true));
        self.serving = Some((server, HeaderPrefetch::start(model, fetcher, &learner, true)));
        Ok(())
    }
}

impl DownloadObserver for PreloadDownloader<'_> {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        self.version = plan.listing.version();
        // On the disk, the client of a hub waits at its own locks.
        if self.config.hub_cache.is_some() && !self.program.has_started() && !plan.needs_library() {
            self.obstacle = Some(ON_DISK.to_owned());
            return Ok(());
        }
        self.shared_order = shared_order::download(plan.client(), &plan.listing.excluded).await;
        // The layout would wait for the lock of a load in another container, whose process it cannot see.
        let path = self.config.files.model_dir.clone();
        if UsageLock::is_held(&path) { Err(Busy { path, pid: None }.into()) } else { Ok(()) }
    }

    fn started(&mut self, load: &Load, is_update: bool) {
        if is_update || load.pending.count() == 0 {
            self.obstacle = Some(UPDATE.to_owned());
        } else if let Err(error) = self.serve(load) {
            self.obstacle = Some(format!("the folder takes no socket or symbolic link: {error}"));
        }
        if self.obstacle.is_some() {
            load.cancel();
        }
    }

    fn completed(&mut self, object: &Object) {
        self.serving.iter().for_each(|(server, _)| server.release(object));
    }

    fn failed(&mut self, file: FileId) {
        if let Some((server, _)) = &self.serving {
            server.fail(file);
        }
    }

    async fn stopped(&mut self) {
        while tokio::time::timeout(POLL_INTERVAL, self.program.stop.next_demand()).await.is_err() {
            // This closes the standard error after the end of the program.
            self.program.is_alive();
        }
    }

    fn has_readers(&self) -> bool {
        self.serving.is_some() && (self.program.is_alive() || self.program.has_standbys())
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let is_needed = self.program.is_alive() || self.is_in_memory && self.program.has_standbys();
            if !is_needed || self.obstacle.is_some() {
                return None;
            }
            let plan_header = async {
                let (server, headers) = self.serving.as_mut()?;
                server.record_opens();
                let ready = headers.next().await;
                headers.on_ready(&server.model, &server.fetcher, ready);
                Some(())
            };
            tokio::select! {
                stopped = self.program.stop.next_demand() => return stopped,
                Some(()) = plan_header => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}
