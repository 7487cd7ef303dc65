//! Starts the download of a model, and makes the still incomplete files visible.
//!
//! The *agent* lets programs open a model's files while they download. Its fanotify listener, the *gate*, blocks each
//! reader until the bytes have arrived. An incomplete file must never be visible without the gate, so the order is:
//!
//! 1. `ossc_load` lists the source, and creates the files under hidden names.
//! 2. This module puts fanotify marks on the files, so that the gate sees their readers.
//! 3. The files get their visible names.
//!
//! If a step fails, the earlier steps are undone.
//!
//! While an agent restarts, a second process, the *keeper*, keeps the readers blocked. The new agent then *inherits*
//! the readers and the descriptors from the keeper. Such a start is a *takeover*.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use super::comparison::Comparison;
use super::learn::AccessLearner;
use super::load_parts::LoadParts;
use super::monitor::Monitor;
use super::network_wait::NetworkWait;
use super::protection::{ReaderProtection, is_gate_disabled};
use super::{Error, boot_rule, header_prefetch, model_dirs, observe, service, shared_order};
use crate::error::LoadError;
use ossc_base::Object;
use ossc_config::Config;
use ossc_fetch::Fetcher;
use ossc_keeper::Inherited;
use ossc_load::version::{Failure, SourceError as _};
use ossc_load::{Agent, Destination, Load, LoadTrace, Place, Plan, Purpose, Readers, SourceAnswer};
use ossc_modeldir::{Condition, Inode, ModelFiles, StartOptions};
use ossc_sys::signals::Signals;

/// Plans the download, creates its files and makes them visible.
///
/// `answer` is the source's listing or error, if `ossc-agent run` has already asked the source.
pub(super) async fn prepare(
    config: &Config,
    mut answer: Option<SourceAnswer>,
    destination: &Destination,
    inherited: Option<Inherited>,
    observers: ossc_origin::Observers,
) -> Result<(Load, LoadParts), Error> {
    std::fs::create_dir_all(&config.state_dir)
        .map_err(|source| Error::StateDir { path: config.state_dir.clone(), source })?;

    // Catch signals early when loading into the cache of a model hub, such as `~/.cache/huggingface`. A signal's
    // default action would kill the agent, and leave root-owned files in a user's cache.
    let is_in_cache = destination.moves_files() && inherited.is_none();
    let mut early_signals = if is_in_cache { Signals::listen().ok() } else { None };

    // At boot, the address of the status server may not be assigned yet. An agent that runs as a service waits for it.
    let mut wait = NetworkWait::default();
    let status_listener = loop {
        match super::status_server::listen(config) {
            Err(Error::Http { source, .. })
                if source.kind() == ErrorKind::AddrNotAvailable && service::is_service(config) =>
            {
                unless_stopped(&mut early_signals, wait.pause(&source)).await?;
            }
            result => break result?,
        }
    };

    let trace = LoadTrace::start(&observers);
    let is_takeover = inherited.is_some();
    let place = Place::Agent(Agent { destination, is_takeover });
    let only_fetches = config.agent.exit_when_complete && config.command.is_empty();
    let purpose = if only_fetches { Purpose::Fetch } else { Purpose::Serve };
    let mut monitor = Monitor::for_agent(config, status_listener.as_ref());

    // List the source and create the files. A service repeats both steps after each error that may be temporary.
    // `order` says in which order programs have read the model on other nodes. Those nodes stored it in the source.
    let (load, order, probes) = loop {
        let plan = ossc_load::plan_from(answer.take(), config, purpose, place, observers.clone());
        let plan = trace.step("list", plan);
        let started = match unless_stopped(&mut early_signals, plan).await? {
            Ok(plan) => {
                // Load the eBPF programs that observe reads now, while no download competes for the CPUs.
                let probes = observe::start(config);
                let gated = Gated { config, inherited: inherited.as_ref() };
                let started = start(plan, &gated, &trace, &mut monitor, &mut early_signals).await;
                started.map(|(load, order)| (load, order, probes))
            }
            Err(error) => Err(error.into()),
        };

        match started {
            Err(Error::Load(error))
                if service::is_service(config)
                    && error.is_temporary()
                    && error.failure() != Failure::Refusal =>
            {
                monitor.unpacking.stop();
                unless_stopped(&mut early_signals, wait.pause(&error)).await?;
            }
            started => break started?,
        }
    };

    let report = load.model.report();
    let has_files_to_fetch = report.new.files + report.resumed.files > 0;
    let source = if has_files_to_fetch { load.source.clone() } else { None };
    // The remaining steps are in a closure, so that one place below can undo the load if any of them fails.
    let make_visible = || {
        // Readers may be blocked from here on, so catch signals. Before the agent exits, it must fail these readers or
        // hand them over to the keeper.
        let signals = match early_signals {
            Some(signals) => Ok(signals),
            None => Signals::listen(),
        };
        let signals = signals.map_err(ossc_sys::Error::context("receive signals"))?;
        // The learner records the order of the reads, and predicts the next reads so that they can be prefetched.
        let learner = Arc::new(AccessLearner::start(config, &load.model, &load.fetcher, order.as_deref()));

        let publish_started = SystemTime::now();
        let protection = publish(config, &load.model, &load.fetcher, &learner, inherited)?;
        load.placement.show_gated()?;
        // These are the model's files that this load does not manage, such as those that a hub's cache already has.
        let downloaded = load.placement.open_other_files();

        // Exchange the learned read orders with the other nodes that load this model.
        if let Some(peers) = &load.peers {
            shared_order::exchange(peers, &learner, header_prefetch::waiting_under(protection.as_ref()));
        }
        // Files that another program has created may be right or wrong. Compare them with the source in the background.
        let comparison =
            Comparison::start(&load.model, &load.fetcher, protection.as_ref(), load.event_sender.clone())?;

        load.model.create_link();
        load.trace.record_step("show", publish_started);
        Ok(LoadParts {
            source,
            learner,
            probes,
            protection,
            downloaded,
            comparison,
            signals,
            status_listener,
            unpacking: monitor.unpacking,
        })
    };

    match make_visible() {
        Ok(parts) => Ok((load, parts)),
        Err(error) => {
            load.undo(is_takeover)?;
            boot_rule::remove(destination.model_dir());
            Err(error)
        }
    }
}

/// Starts the load of a plan. Also returns the read order that other nodes have stored beside the model in its source.
async fn start(
    plan: Plan<'_>,
    gated: &Gated<'_>,
    trace: &LoadTrace,
    monitor: &mut Monitor<'_>,
    signals: &mut Option<Signals>,
) -> Result<(Load, Option<Vec<u8>>), Error> {
    let client = plan.client().clone();
    let excluded = plan.listing.excluded.clone();
    // `Gated::Complete` is `!`, so `Continue` is the only variant that can occur.
    let start =
        async { ossc_load::start(plan, gated, monitor).await.map(|ControlFlow::Continue(load)| load) };
    let mut load_and_order = Box::pin(async {
        tokio::join!(trace.step("lay out", start), shared_order::download(&client, &excluded))
    });

    match unless_stopped(signals, &mut load_and_order).await {
        Ok((load, order)) => Ok((load?, order)),
        Err(stopped) => {
            // A signal has arrived. The thread that creates the files holds the model directory's lock until it is
            // done, so wait for that thread. If it succeeds in time, undo its work.
            if let Ok((Ok(load), _)) = tokio::time::timeout(ossc_modeldir::LOCK_TIMEOUT, load_and_order).await
            {
                let is_takeover = gated.inherited.is_some();
                load.undo(is_takeover)?;
            }
            Err(stopped)
        }
    }
}

/// Awaits `work`, and fails if one of `signals` arrives first. SIGHUP is ignored here, because it only reopens the log.
async fn unless_stopped<T>(signals: &mut Option<Signals>, work: impl Future<Output = T>) -> Result<T, Error> {
    let Some(signals) = signals else { return Ok(work.await) };
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            biased;
            caught = signals.next() => if caught.0 != nix::sys::signal::Signal::SIGHUP {
                return Err(Error::Interrupted(caught.0));
            },
            done = &mut work => return Ok(done),
        }
    }
}

/// Tells `ossc_load` how to prepare a load whose readers are blocked by the gate.
struct Gated<'a> {
    config: &'a Config,
    /// The descriptors and readers that were taken over from the keeper of an earlier agent.
    inherited: Option<&'a Inherited>,
}

impl Readers for Gated<'_> {
    /// An agent always starts a load, because it also serves a complete model.
    type Complete = !;

    async fn prepare(&self, plan: &mut Plan<'_>) -> Result<ControlFlow<!, StartOptions>, LoadError> {
        // Earlier loads have moved complete files into the hub's cache. Include those files in this load again.
        plan.prepare_destination(|condition| {
            matches!(condition, Condition::Complete { .. } | Condition::Unsynced)
        })?;
        if let Some(inherited) = self.inherited {
            unmark_compared_files(plan.destination.model_dir(), &plan.listing.objects, inherited);
        }

        let files = self.inherited.iter().flat_map(|inherited| &inherited.files);
        let inherited = files
            .map(|(_, fd)| fd.try_clone())
            .collect::<Result<_, _>>()
            .map_err(ossc_sys::Error::context("duplicate a descriptor"))?;

        // Existing files may be compared with their objects after they are visible, because the gate can block their
        // readers meanwhile.
        let may_compare_later = !plan.listing.is_recorded && !is_gate_disabled(self.config);
        Ok(ControlFlow::Continue(StartOptions { inherited, may_compare_later, ..StartOptions::default() }))
    }
}

/// Removes the fanotify marks that an earlier agent left on existing files while it compared them with the source.
///
/// The keeper has no descriptors of these files, so this agent must open them by their paths. With the mark in place,
/// that open would wait for the gate, which is not running yet.
fn unmark_compared_files(model_dir: &Path, objects: &[Object], inherited: &Inherited) {
    let kept_by_keeper: HashSet<Inode> = inherited.files.iter().map(|(inode, _)| *inode).collect();
    for object in objects {
        let path = model_dir.join(&object.name);
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        let inode = Inode { dev: metadata.dev(), ino: metadata.ino() };
        if metadata.is_file() && !kept_by_keeper.contains(&inode) {
            inherited.group.unmark_path(&path);
        }
    }
}

/// Makes the gate watch the incomplete files, and then makes every file visible. A complete model needs no gate.
fn publish(
    config: &Config,
    model: &ModelFiles,
    fetcher: &Fetcher,
    learner: &Arc<AccessLearner>,
    inherited: Option<Inherited>,
) -> Result<Option<ReaderProtection>, Error> {
    let is_takeover = inherited.is_some();
    // Add the directory to this machine's list of model directories. After a power loss, the list is used at boot to
    // hide the incomplete files.
    if model.files().iter().any(|file| file.is_on_disk())
        && let Err(error) = model_dirs::record(&config.state_dir, model.model_dir())
    {
        tracing::warn!(
            event = "model_dir_record_failed",
            %error,
            "cannot record the model directory; after a power loss, its incomplete files are visible until an agent starts"
        );
    }

    let protection = ReaderProtection::start_if_needed(config, model, fetcher, learner, inherited)?;
    match model.publish_all() {
        Ok(()) => Ok(protection),
        Err(error) => {
            // Stop the keeper too, or it would wait for another agent. The rollback removes the directory with the
            // keeper's socket, so no agent could reach the keeper.
            model.roll_back(|| match protection {
                Some(protection) if is_takeover => protection.shut_down(model),
                Some(protection) => protection.abort(),
                None => {}
            })?;
            Err(error.into())
        }
    }
}
