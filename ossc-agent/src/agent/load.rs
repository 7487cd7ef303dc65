//! Runs the agent's event loop, from visible files to the end of the download.
//!
//! When this loop begins, the model's files already exist, but most of their bytes are missing. The loop starts the
//! [PROGRAM](super::command), if there is one, and decides when the load ends. Three other parts run beside the loop:
//! the [gate](ossc_gate), the [keeper](ossc_keeper) and the [probes](ossc_bpf).
//!
//! The submodule `events` handles each event, such as a fetched file or a signal. The submodule `end` shuts the parts
//! down in the right order.

mod completion;
mod end;
mod events;
mod placement;
mod status;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::checkpoint::Checkpointer;
use super::command::LoadCommand;
use super::copy::DiskCopy;
use super::dependents::Need;
use super::disk::DiskBottleneckDetector;
use super::evictor::Evictor;
use super::header_prefetch::{HeaderPrefetch, waiting_under};
use super::learn::Waiting;
use super::load_parts::LoadParts;
use super::protection::ReaderProtection;
use super::service::ServiceNotifier;
use super::warmup::Warmup;
use super::{Error, Outcome};
use ossc_base::millis;
use ossc_config::{Config, OnChange};
use ossc_fetch::LoadProgress;
use ossc_load::{IdleTimeouts, Load, LoadEvent};
use ossc_status::{EvictRequest, ProgressReporter, Server, StatusCollector};
use ossc_sys::privileges;

/// The interval at which the ready files are written. Between two writes, finished blocks are appended to a journal, so
/// that a crash does not lose them.
const PERSIST_EVERY: Duration = Duration::from_secs(2);
/// How long a shutdown waits for blocks in flight. It is less than the 10 s that container runtimes wait before
/// SIGKILL.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How the loop ended.
pub(super) enum LoadEnd {
    /// The agent has shut down, and does not restart.
    Finished {
        /// How the load ended.
        outcome: Outcome,
        /// Whether neither another agent nor later readers need the model. A model in memory is then unmounted.
        is_model_unneeded: bool,
    },
    /// An object changed in the object store, and the agent must restart. Files and readers are as they were.
    ObjectChanged {
        /// Process id of the PROGRAM, if there is one.
        command: Option<u32>,
    },
}

/// What happens to readers of incomplete files when the agent exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownMode {
    /// The readers fail, and the files are hidden.
    FailReaders,
    /// The keeper keeps the readers blocked until the next agent takes over.
    HandOver,
}

/// Why the loop ends.
enum Exit {
    /// The load is over.
    Ended(Outcome),
    Failed(Error),
    /// The agent must restart, because an object changed in the object store.
    Restart,
}

/// The state of the agent's event loop.
struct AgentLoop<'a> {
    config: &'a Config,
    load: Load,
    parts: LoadParts,
    command: LoadCommand<'a>,
    /// Requests of operators to evict files.
    evictions: UnboundedReceiver<EvictRequest>,
    evictor: Evictor,
    /// Fetches the headers of the model's files early.
    headers: HeaderPrefetch,
    /// Reads complete files into the page cache ahead of their readers.
    warmup: Warmup,
    /// The disk copy of a model in memory.
    copy: Option<DiskCopy>,
    checkpointer: Checkpointer,
    disk: DiskBottleneckDetector,
    /// Collects the state that the status server shows.
    view: Arc<StatusCollector>,
    reporter: ProgressReporter,
    service: ServiceNotifier,
    /// The timer for saving the progress and for other periodic work.
    persist: Interval,
    /// When the last file became complete.
    complete_at: Option<Instant>,
    /// The process ids of the readers that have already been saved to the disk (see `record_readers`).
    known_readers: Vec<u32>,
    /// Why the new files must not replace the model's previous version, if a second listing of the source shows that.
    refusal: Option<ossc_load::Error>,
    /// Whether the loaded version has been made final, so that it is no longer rolled back.
    is_confirmed: bool,
    /// When to unlink from the model directory the files that have reached their final place in a model hub's cache.
    unstage_at: Option<Instant>,
    /// When to restart the agent, because an object changed in the object store.
    restart_at: Option<Instant>,
    /// When to retry starting a keeper.
    next_keeper_at: Option<Instant>,
    /// Whether `drop_setup_capabilities` has yet to decide about the capabilities.
    has_setup_capabilities: bool,
    shutdown_mode: ShutdownMode,
    /// See the field of the same name in `LoadEnd::Finished`.
    is_model_unneeded: bool,
}

/// Runs the load until an event ends it, and shuts it down.
pub(super) async fn run(
    config: &Config,
    launcher: Option<u32>,
    load: Load,
    parts: LoadParts,
) -> Result<LoadEnd, Error> {
    let (mut agent, _server) = AgentLoop::start(config, launcher, load, parts);
    let exit = loop {
        agent.check_completion().await;
        if let Some(exit) = agent.advance() {
            break exit;
        }
        if let Some(exit) = agent.handle_next_event().await {
            break exit;
        }
    };

    match exit {
        Exit::Ended(outcome) => {
            ServiceNotifier::stopping();
            // A load that ends because the model is complete leaves that model for later readers.
            let is_model_unneeded = agent.is_model_unneeded && outcome != Outcome::Complete;
            agent.shut_down().await?;
            Ok(LoadEnd::Finished { outcome, is_model_unneeded })
        }
        Exit::Failed(error) => {
            agent.shut_down().await?;
            Err(error)
        }
        Exit::Restart => {
            let command = agent.command.pid();
            agent.stop_for_restart().await;
            Ok(LoadEnd::ObjectChanged { command })
        }
    }
}

/// Waits until `moment`, or forever if there is none.
async fn wait_until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment.into()).await,
        None => std::future::pending().await,
    }
}

/// Waits until a new keeper should be started. Waits forever if there is no keeper.
///
/// A new keeper is due once the current keeper has exited or given up its role, and `next_keeper_at` has passed.
async fn keeper_ended(protection: Option<&ReaderProtection>, next_keeper_at: Option<Instant>) {
    let Some(protection) = protection else { return std::future::pending().await };
    protection.keeper_ended().await;
    if let Some(at) = next_keeper_at {
        tokio::time::sleep_until(at.into()).await;
    }
}

impl<'a> AgentLoop<'a> {
    /// Starts every part that needs visible files. Also returns the status server, which runs until it is dropped.
    fn start(
        config: &'a Config,
        launcher: Option<u32>,
        load: Load,
        mut parts: LoadParts,
    ) -> (Self, Option<Server>) {
        let (evict, evictions) = unbounded_channel();
        let evictor = Evictor::start(config, &load.model);
        let (view, server) = status::serve(config, &load, &mut parts, &evictor, evict);

        let headers = HeaderPrefetch::start(
            &load.model,
            &load.fetcher,
            &parts.learner,
            waiting_under(parts.protection.as_ref()),
        );
        load.fetcher.start_background();
        tracing::info!(
            event = "files_visible",
            files = load.model.files().len(),
            model_dir = %load.placement.destination.model_dir().display(),
            ms = millis(load.started.elapsed()),
            "files visible"
        );

        let model = &load.model;
        let learner = &parts.learner;
        if config.agent.observe {
            let protection = parts.protection.as_ref();
            // If open(2) does not wait for the whole file, programs can have a file open while it still has holes.
            let shows_holes = protection.is_some() && waiting_under(protection) == Waiting::InRead;
            parts.probes.watch(model, learner, shows_holes);
        } else {
            tracing::info!(event = "probes_disabled", "eBPF probes disabled by the configuration");
        }

        let mut persist = interval(PERSIST_EVERY);
        persist.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let progress = progress(&load, &parts);
        let mut agent = Self {
            reporter: ProgressReporter::start(&progress),
            checkpointer: Checkpointer::new(Arc::clone(model)),
            copy: DiskCopy::start(config, model, &load.fetcher),
            service: ServiceNotifier::ready(&progress),
            warmup: Warmup::start(config, model, std::mem::take(&mut parts.downloaded), learner, &view),
            command: LoadCommand::new(
                config,
                launcher,
                progress.total.saturating_sub(load.initial_bytes_ready),
            ),
            disk: DiskBottleneckDetector::new(config, model.model_dir()),
            persist,
            complete_at: None,
            known_readers: Vec::new(),
            refusal: None,
            is_confirmed: false,
            unstage_at: None,
            restart_at: None,
            next_keeper_at: None,
            has_setup_capabilities: true,
            shutdown_mode: ShutdownMode::FailReaders,
            is_model_unneeded: true,
            config,
            load,
            parts,
            evictions,
            evictor,
            headers,
            view,
        };

        if agent.is_complete() {
            agent.schedule_unstage();
        }
        (agent, server)
    }

    /// Does the work that is due before the next event. Returns why the load ends, if it does.
    fn advance(&mut self) -> Option<Exit> {
        // The update to a new version was refused, so this load cannot finish.
        if self.refusal.is_some() {
            let restarts = self.config.agent.on_change == OnChange::Restart && self.may_restart();
            return Some(if restarts { Exit::Restart } else { Exit::Ended(Outcome::Stopped) });
        }

        // Start the PROGRAM, unless that has been done. The closure registers the process whose reads are observed.
        let observe_process = |parent: u32| {
            self.parts.learner.add_pid(parent);
            self.parts.probes.add_pid(parent);
        };
        if let Err(error) = self.command.start_once(observe_process) {
            return Some(Exit::Failed(error));
        }

        // Attaching the probes is the last step that needs the capabilities of the setup.
        if !self.parts.probes.is_attaching() {
            self.drop_setup_capabilities();
        }

        // Once the PROGRAM has ended, decide whether the load ends with it. `is_awaited` means that the load could
        // still deliver missing bytes. `need` says who may still want them, such as the PROGRAM's background processes.
        let is_awaited = self.command.has_ended() && self.is_awaited();
        let readers = self.parts.learner.positions().readers();
        if let Some((status, need)) = self.command.ended(&readers, self.is_complete(), is_awaited) {
            if need == Some(Need::ReturnedPaths) {
                // A hub's client has given its caller the paths of files that are still incomplete. So the load goes on
                // until it is complete or has failed. Without a failure, the `?` below returns `None`, which keeps the
                // loop running.
                self.load.pending.give_up_if_idle(&self.load.fetcher, IdleTimeouts::for_client(self.config));
                let error = self.load.pending.completion_error()?;
                return Some(if status.success() {
                    Exit::Failed(error.into())
                } else {
                    Exit::Ended(Outcome::CommandExited(status))
                });
            }

            // `FirstReader` only says that a reader might still appear, which is no reason to keep the model.
            self.is_model_unneeded = matches!(need, None | Some(Need::FirstReader));
            // The remaining processes may be an engine's workers that are about to exit. Wait a moment for them, so
            // that the memory of the model can be freed.
            let waits_for_workers =
                self.config.in_memory && !self.is_model_unneeded && self.command.may_be_ending();
            let must_continue = need.is_some() && (is_awaited || waits_for_workers);
            if !must_continue {
                return Some(Exit::Ended(Outcome::CommandExited(status)));
            }
        }

        if !self.exits_when_complete() {
            return None;
        }
        if self.is_finished() {
            return Some(Exit::Ended(Outcome::Complete));
        }
        self.load.pending.completion_error().map(|error| Exit::Failed(error.into()))
    }

    /// Drops the capabilities that only the setup needs, unless the agent may restart and repeat the setup.
    ///
    /// Call this once the probes are attached and the PROGRAM is started.
    fn drop_setup_capabilities(&mut self) {
        // The agent compares files that already existed with the source. A difference makes the agent restart.
        let may_restart = self.parts.comparison.is_running() || self.parts.comparison.needs_restart();
        if may_restart || !self.has_setup_capabilities {
            return;
        }
        self.has_setup_capabilities = false;

        // With any other setting, the agent restarts when an object changes, and needs the capabilities again.
        if self.config.agent.on_change == OnChange::Fail {
            privileges::retain_capabilities(privileges::AGENT);
            tracing::debug!(event = "capabilities_dropped", "unneeded capabilities dropped");
        }
    }

    /// Whether the agent may restart. It may not if the PROGRAM has exited, because a restarted agent neither starts
    /// the PROGRAM again nor knows its exit status.
    fn may_restart(&self) -> bool {
        self.command.pid().is_some() || self.config.command.is_empty()
    }

    /// Waits for the next event, and handles it. Returns why the load ends, if it does.
    async fn handle_next_event(&mut self) -> Option<Exit> {
        // Ignore a scheduled restart while the agent may not restart.
        let restart_at = match self.restart_at {
            Some(at) if self.may_restart() => Some(at),
            _ => None,
        };

        tokio::select! {
            biased;
            caught = self.parts.signals.next() => return self.on_signal(caught),
            status = self.command.exited() => self.command.on_exit(status),
            () = self.parts.probes.attached() => {}
            event = self.load.next_event() => match event {
                LoadEvent::Fetch(event) => self.on_fetch(event),
                LoadEvent::Tick => self.on_tick(),
                LoadEvent::Cancelled => {
                    tracing::info!(event = "load_cancelled", "load cancelled by an operator");
                    // A cancellation has the outcome of Ctrl-C.
                    return Some(Exit::Ended(self.stop_outcome(Signal::SIGINT)));
                }
            },
            ready = self.headers.next() => self.headers.on_ready(&self.load.model, &self.load.fetcher, ready),
            () = keeper_ended(self.parts.protection.as_ref(), self.next_keeper_at) => self.replace_keeper(),
            () = wait_until(self.unstage_at) => self.unstage(),
            () = wait_until(restart_at) => return self.on_restart_due(),
            Some(evict) = self.evictions.recv() => {
                self.evictor.request(evict);
                self.evict_next();
            }
            done = self.evictor.job_result() => {
                let kept = self.evictor.on_job_result(done, self.parts.protection.as_ref(), &self.load.fetcher);
                self.place_files(kept.as_slice());
                self.evict_next();
            }
            _ = self.persist.tick() => self.on_persist(),
        }
        None
    }

    fn progress(&self) -> LoadProgress {
        progress(&self.load, &self.parts)
    }
}

/// Returns the progress of the download, together with the number of readers that the gate is blocking.
fn progress(load: &Load, parts: &LoadParts) -> LoadProgress {
    let held = parts.protection.as_ref().map_or(0, |protection| protection.gate().snapshot().held);
    LoadProgress { held, ..load.progress() }
}
