//! Downloads a model in the background while the user's program already runs.
//!
//! The launcher begins this phase of the loader, the *downloader*, and waits for its [`Report`]. If the report is
//! positive, the launcher starts the program with ossc's library in `LD_PRELOAD`. Otherwise the launcher tries another
//! way to start the program.
//!
//! Until a file is complete, a placeholder has the file's name. When the program opens a placeholder, the library waits
//! for the file. The downloader answers the library, and lives as long as the program needs files.
//!
//! Several launchers may want the same model at once, and each has its own downloader. One downloader owns the model
//! directory and performs the load. The others are *standbys*, and one of them continues the load if the owner exits or
//! is killed. A model in memory is lost when the owner exits. So in that case, the owner keeps running for the programs
//! of the standbys too.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::first_opens::LaterOpens;
use super::report::Report;
use super::server::{self, Identity, Server};
use crate::agent::download::{StopSignals, block_on, log_completion};
use crate::agent::header_prefetch::HeaderPrefetch;
use crate::agent::learn::{AccessLearner, Waiting};
use crate::agent::monitor::Monitor;
use crate::agent::{FirstLine, shared_order};
use crate::error::{Error, LoadError};
use crate::run::loader::needs::Needs;
use crate::run::oom_watcher;
use crate::run::program::{Lifeline, OutputWatch, POLL_INTERVAL};
use crate::run::reasons::{BUSY, UPDATE};
use ossc_base::{FileId, Object, error_chain};
use ossc_config::Config;
use ossc_gate::GateMetrics;
use ossc_load::download::{Download, DownloadObserver, Target, download_from};
use ossc_load::medium::Medium;
use ossc_load::other_users::is_unfinished;
use ossc_load::{Destination, Load, LoadSpec, Plan, SourceAnswer};
use ossc_modeldir::Error::{Busy, NoMemory, NoSpace};
use ossc_modeldir::{INCOMING_DIR, STATE_DIR, UsageLock};

/// How long a standby waits for the owner of the model directory to answer.
///
/// The owner does not answer while it creates its files or while it exits, but both take less time than this.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether the program has exited, after its load has failed.
const WITHDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// How long a downloader that was stopped by a signal waits for its program to exit. The program often receives the
/// same signal, for example after Ctrl-C.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Runs the phase: downloads the model, and cleans up after an incomplete load (see [`withdraw_after_program`]).
///
/// `answer` is the list of files that the launcher has already requested from the source. `report_error` logs an error,
/// and returns the exit status for that error.
pub(in crate::run) fn run(
    config: &Config,
    answer: Option<SourceAnswer>,
    mut program: Program,
    report_error: impl FnOnce(&Error) -> u8,
) {
    // Remember which commit the hub's cache points to now, so that the cleanup can restore it.
    let earlier_commit = Destination::of(config).version();
    // How long the cleanup waits for the program to exit. It stays zero, which skips the cleanup, if no program starts.
    let mut max_wait = Duration::ZERO;

    let result = block_on(async {
        let Some(result) = download(config, answer, &mut program).await else { return Ok(()) };

        if !program.has_started() {
            return report_for(config, result).map(|report| report.send(&program.lifeline));
        }
        max_wait = if program.stop.received.is_some() { STOP_GRACE } else { Duration::MAX };
        result.map(|download| log_completion(&download))
    });
    // The library must not wait for this downloader any longer.
    program.standby_lock = None;

    if let Err(error) = result {
        Report::Failed(report_error(&error)).send(&program.lifeline);
    }
    // If no event loop can start, the next load does the cleanup.
    block_on(async {
        withdraw_after_program(config, &mut program, max_wait, earlier_commit.as_deref()).await;
        Ok(())
    })
    .ok();

    if let Some(later_opens) = program.later_opens {
        later_opens.begin(program.lifeline, &program.needs);
    }
}

/// Downloads until the model is complete, or until no process of the program needs it.
///
/// Returns `None` if the caller has no result to report, because of an early signal or because another downloader did
/// the work.
async fn download(
    config: &Config,
    mut answer: Option<SourceAnswer>,
    program: &mut Program,
) -> Option<Result<Download, Error>> {
    let mut spec = LoadSpec::clone(config);

    loop {
        let AttemptEnd { result, version, obstacle } = attempt(config, &spec, answer.take(), program).await;
        if program.stop.received.is_some() && !program.has_started() {
            Report::Interrupted.send(&program.lifeline);
            return None;
        }

        match result {
            // An earlier attempt chose to keep the model in memory, but the running program has since taken some of
            // that memory. So this attempt found room neither in memory nor on the disk. Retry as if the user had
            // passed `--in-memory`.
            Err(LoadError::ModelDir(NoSpace { .. } | NoMemory { .. }))
                if program.has_started() && !spec.on_disk && !spec.in_memory =>
            {
                spec.in_memory = true;
            }
            // Another downloader owns the model directory, so become a standby.
            Err(LoadError::ModelDir(Busy { .. })) => {
                let identity = server::identity(config, &version);
                let must_continue_load = program.stand_by(config, &identity).await;
                if !must_continue_load {
                    Report::Declined(BUSY.to_owned()).send(&program.lifeline);
                    return None;
                }
                // A running program may have read files already, so the next attempt must load the same version.
                if program.has_started() {
                    spec.version = Some(version);
                }
            }
            result => {
                if let Some(reason) = obstacle {
                    Report::Declined(reason).send(&program.lifeline);
                }
                return Some(result.map_err(Error::from));
            }
        }
    }
}

/// How one attempt at the download has ended.
struct AttemptEnd {
    result: Result<Download, LoadError>,
    /// The version of the listed objects.
    version: String,
    /// Why the program cannot start until the download is complete, or `None` if it can start early.
    obstacle: Option<String>,
}

/// Tries once to download the model, and starts the program as soon as that is possible.
async fn attempt(
    config: &Config,
    spec: &LoadSpec,
    answer: Option<SourceAnswer>,
    program: &mut Program,
) -> AttemptEnd {
    let mut monitor = Monitor::start(config);
    let mut observer = Observer {
        config,
        program,
        readers: monitor.readers.clone(),
        version: String::new(),
        shared_order: None,
        serving: None,
        is_in_memory: false,
        obstacle: None,
    };
    let result = download_from(answer, spec, Target::ModelDir, &mut observer, &mut monitor).await;
    drop(monitor);

    // Save the order in which the program opened the files, so that the next download can follow that order.
    if let Some((server, _)) = &observer.serving
        && config.agent.observe
    {
        server.record_opens();
        server.learner.record().save();

        let is_complete = result.as_ref().is_ok_and(|download| download.is_complete);
        observer.program.later_opens = is_complete.then(|| LaterOpens {
            opens: Arc::clone(&server.opens),
            record: Arc::clone(server.learner.record()),
        });
    }
    AttemptEnd { result, version: observer.version, obstacle: observer.obstacle }
}

/// The report on why the program was not started with the preloaded library, so that another way is tried.
///
/// If every other way to start the program would fail too, this function returns the error instead.
fn report_for(config: &Config, result: Result<Download, Error>) -> Result<Report, Error> {
    let report = match result {
        Ok(download) if download.is_complete => Report::Complete,
        // The load was cancelled, normally because it would have replaced earlier files (see `started`).
        Ok(_) => Report::Declined(UPDATE.to_owned()),
        // A hub's client may be able to download the model by itself. The launcher decides whether to let it try.
        Err(error) if config.hub_cache.is_some() => Report::Declined(error_chain(&error)),
        // The source has failed, or the model has no place. Another way to start the program would not help.
        Err(
            error @ Error::Load(
                LoadError::Origin(_)
                | LoadError::IncompleteUpdate { .. }
                | LoadError::OtherEndpoint { .. }
                | LoadError::VersionInUse { .. }
                | LoadError::ModelDir(NoSpace { .. } | NoMemory { .. })
                | LoadError::NotEnoughMemory { .. }
                | LoadError::OverBudget { .. }
                | LoadError::TmpfsBeyondLimit { .. },
            ),
        ) => return Err(error),
        Err(error) => Report::Declined(error_chain(&error)),
    };
    Ok(report)
}

/// Undoes an incomplete load once the program has exited.
///
/// This rolls back an update, or removes the placeholders from a model hub's cache. Nothing happens if the program is
/// still running after `max_wait`, or when a signal arrives. `commit` is the commit to which the cache's branch pointed
/// before the load.
async fn withdraw_after_program(
    config: &Config,
    program: &mut Program,
    max_wait: Duration,
    commit: Option<&str>,
) {
    let destination = Destination::of(config);
    let began = Instant::now();

    while began.elapsed() < max_wait && destination.has_load_to_withdraw(config) {
        if !program.lifeline.is_alive() {
            return destination.withdraw_load(config, commit);
        }
        if program.stop.arrives_within(WITHDRAW_INTERVAL).await {
            return;
        }
    }
}

/// The program for which this process downloads.
pub(in crate::run) struct Program {
    lifeline: Lifeline,
    stop: StopSignals,
    /// With these, the downloader begins the phase that watches the program's memory.
    needs: Needs,
    output: OutputWatch,
    /// A shared lock on the folder that holds the incomplete files. It is taken just before the program starts.
    ///
    /// The owner and the standbys all hold this lock. It tells the library that some downloader is alive
    /// (`ossc_preload::protocol`).
    standby_lock: Option<File>,
    /// Completes the record of the order after a complete download.
    later_opens: Option<LaterOpens>,
}

impl Program {
    pub(in crate::run) fn new(lifeline: Lifeline, stop: StopSignals, needs: Needs) -> Self {
        let output = OutputWatch::new(lifeline.program());
        Self { lifeline, stop, needs, output, standby_lock: None, later_opens: None }
    }

    fn has_started(&self) -> bool {
        self.standby_lock.is_some()
    }

    /// Logs the line that tells the user how the program starts, and lets the launcher start the program. Does nothing
    /// if the program has already started.
    fn start(&mut self, config: &Config, first_line: FirstLine<'_>) -> io::Result<()> {
        if self.has_started() {
            return Ok(());
        }

        let hidden_files = File::open(config.files.model_dir.join(STATE_DIR).join(INCOMING_DIR))?;
        hidden_files.lock_shared()?;
        self.standby_lock = Some(hidden_files);

        first_line.log(config);
        Report::Ready.send(&self.lifeline);
        Ok(())
    }

    /// Whether the downloader of another program also holds the `standby_lock`. The test is an attempt to make the lock
    /// exclusive, which succeeds only for its sole holder.
    fn has_standbys(&self) -> bool {
        let Some(lock) = &self.standby_lock else { return false };
        let is_only_holder = lock.try_lock().is_ok();
        if is_only_holder {
            return false;
        }

        // A failed conversion to an exclusive lock releases the shared lock (flock(2)), so it is taken again.
        lock.lock_shared().is_ok()
    }

    /// Waits until the load of the directory's owner ends. Returns whether this process has to continue that load.
    ///
    /// Meanwhile, the program is started if the owner serves the files that `identity` describes.
    async fn stand_by(&mut self, config: &Config, identity: &Identity) -> bool {
        let model_dir = &config.files.model_dir;
        let began = Instant::now();

        loop {
            if !self.has_started() && server::serves(model_dir, identity) {
                // This call fails if the other load has just ended. The next iteration of the loop notices that.
                self.start(config, FirstLine::OtherLoad).ok();
            }

            if self.stop.arrives_within(POLL_INTERVAL).await || !self.lifeline.is_alive() {
                return false;
            }

            let is_unneeded = if self.has_started() {
                !is_unfinished(model_dir)
            } else {
                // Give up if the owner has not offered the same files in time. Also give up if the owner is ossc's
                // privileged agent, which answers status requests. The agent makes readers wait in the kernel, so the
                // program needs no library.
                began.elapsed() > JOIN_TIMEOUT || ossc_status::Client::new(model_dir).status().await.is_ok()
            };
            if is_unneeded {
                return false;
            }
            // The owner has released both of its locks on the directory, so take over.
            if !UsageLock::is_held(model_dir) && !ossc_modeldir::is_locked(model_dir) {
                return true;
            }
        }
    }
}

/// Receives the events of one download attempt, and serves the preloaded library during that attempt.
struct Observer<'a> {
    config: &'a Config,
    program: &'a mut Program,
    readers: GateMetrics,
    /// See [`AttemptEnd::version`].
    version: String,
    /// The order in which an earlier program read the model, if the source has a file with that order.
    shared_order: Option<Vec<u8>>,
    serving: Option<(Arc<Server>, HeaderPrefetch)>,
    is_in_memory: bool,
    /// See [`AttemptEnd::obstacle`].
    obstacle: Option<String>,
}

impl Observer<'_> {
    /// Shows the placeholders, begins to answer the library, and lets the program start.
    fn serve(&mut self, load: &Load) -> io::Result<()> {
        let Load { model, medium, fetcher, peers, .. } = load;
        let config = self.config;
        let pid = self.program.lifeline.program();

        let learner = Arc::new(AccessLearner::start(config, model, fetcher, self.shared_order.as_deref()));
        let identity = server::identity(config, &self.version);
        let server = Server::start(identity, load, pid, Arc::clone(&learner), self.readers.clone())?;

        let is_in_memory = *medium == Medium::Memory;
        if is_in_memory && !self.program.has_started() {
            // The watcher only reports when the kernel kills a process for lack of memory, so a failure is harmless.
            oom_watcher::begin(model, pid, &self.program.needs).ok();
        }

        let bytes = load.bytes_to_fetch();
        let first_line =
            if is_in_memory { FirstLine::Memory { bytes, load } } else { FirstLine::Library { bytes } };
        self.program.start(config, first_line)?;
        self.is_in_memory = is_in_memory;

        // With the library, a program normally waits in open(2) for the whole file, rather than in each read.
        if let Some(peers) = peers {
            shared_order::exchange(peers, &learner, Waiting::InOpen);
        }
        self.serving = Some((server, HeaderPrefetch::start(model, fetcher, &learner, Waiting::InOpen)));
        Ok(())
    }
}

impl DownloadObserver for Observer<'_> {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        self.version = plan.listing.version();

        // The launcher planned to load the model into memory, but the free memory may have shrunk since. If the model
        // now goes to the disk, the model hub's client library can wait for the files by itself. ossc's library is then
        // not needed.
        if self.config.hub_cache.is_some() && !self.program.has_started() && !plan.needs_library() {
            self.obstacle = Some("the model goes to the disk".to_owned());
            return Ok(());
        }
        self.shared_order = shared_order::download(plan.client(), &plan.listing.excluded).await;

        // Report a busy directory now. The owner may run in another container, where this process cannot see it. The
        // step that creates the files would then wait for the owner's lock.
        let model_dir = &self.config.files.model_dir;
        if UsageLock::is_held(model_dir) {
            return Err(Busy { path: model_dir.clone(), pid: None }.into());
        }
        Ok(())
    }

    fn started(&mut self, load: &Load, is_update: bool) {
        // The program does not start early if the load replaces earlier files, or if nothing is left to download. The
        // text `UPDATE` is used for both cases.
        if is_update || load.pending.count() == 0 {
            self.obstacle = Some(UPDATE.to_owned());
        } else if let Err(error) = self.serve(load) {
            self.obstacle = Some(format!("the folder takes no socket or symbolic link: {error}"));
        }

        if self.obstacle.is_some() {
            load.cancel();
        }
    }

    fn verified(&mut self, object: &Object) {
        self.completed(object);
    }

    fn completed(&mut self, object: &Object) {
        if let Some((server, _)) = &self.serving {
            server.release(object);
        }
    }

    fn failed(&mut self, file: FileId) {
        if let Some((server, _)) = &self.serving {
            server.fail(file);
        }
    }

    async fn stopped(&mut self) {
        // Wait for a stop signal, and wake up once in each interval.
        while !self.program.stop.arrives_within(POLL_INTERVAL).await {
            // The result is not needed. The call is made for its side effect: it closes this process's standard error
            // once the program has exited.
            self.program.lifeline.is_alive();
        }
    }

    fn has_readers(&self) -> bool {
        self.serving.is_some() && (self.program.lifeline.is_alive() || self.program.has_standbys())
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let is_needed =
                self.program.lifeline.is_alive() || (self.is_in_memory && self.program.has_standbys());
            if !is_needed || self.obstacle.is_some() {
                return None;
            }

            // A model in memory is served for as long as the program runs, with nothing left to report.
            if self.serving.as_ref().is_some_and(|(server, _)| server.model.is_complete()) {
                self.program.output.close_if_unused();
            }

            // This future yields `None` while nothing is served, which disables its branch of the `select!`.
            let prefetch_header = async {
                let (server, headers) = self.serving.as_mut()?;
                server.record_opens();
                let ready = headers.next().await;
                headers.on_ready(&server.model, &server.fetcher, ready);
                Some(())
            };
            tokio::select! {
                stopped = self.program.stop.next_demand() => return stopped,
                Some(()) = prefetch_header => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}
