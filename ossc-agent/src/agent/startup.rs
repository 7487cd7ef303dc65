//! Startup sequence of a load, from a checked config to visible, gated files. The steps are: list the objects, lay out
//! the files, choose the kind of gate, mark the files, publish them. Called once by [`super::run`]. If a step fails,
//! each part undoes its changes.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use super::comparison::Comparison;
use super::learn::AccessLearner;
use super::listing::{self, NetworkWait};
use super::load_parts::LoadParts;
use super::protection::{ReaderProtection, is_gate_disabled};
use super::{Error, header_prefetch, model_dirs, observe, service, shared_order};
use ossc_base::Object;
use ossc_config::Config;
use ossc_fetch::Fetcher;
use ossc_keeper::Inherited;
use ossc_load::medium::{Facts, Medium};
use ossc_load::other_users::has_earlier_weights;
use ossc_load::{
    Destination, FetchOptions, IdleTimeouts, Layout, Listing, Load, LoadTrace, PeerUse, Prepared,
};
use ossc_modeldir::{Condition, Inode, ModelFiles};
use ossc_sys::signals::Signals;

pub(super) async fn prepare(
    config: &Config,
    destination: &Destination,
    inherited: Option<Inherited>,
    observers: ossc_origin::Observers,
) -> Result<(Load, LoadParts), Error> {
    let started = Instant::now();
    std::fs::create_dir_all(&config.state_dir)
        .map_err(|source| Error::StateDir { path: config.state_dir.clone(), source })?;
    // The default action would leave root's state in the cache of a user.
    let is_in_cache = destination.moves_files() && inherited.is_none();
    let mut early_signals = is_in_cache.then(Signals::listen).transpose().unwrap_or_default();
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
    let client = ossc_load::connect(config, observers.clone())?;
    let list = listing::find_objects(config, destination, &client, inherited.is_some());
    let listing = unless_stopped(&mut early_signals, trace.step("list", list)).await??;
    if config.agent.yields_to_library && inherited.is_none() && belongs_in_memory(config, &listing) {
        return Err(Error::BetterInMemory);
    }
    let probes = observe::start(config);
    let (is_recorded, excluded) = (listing.is_recorded, listing.excluded.clone());
    let layout = trace.step("lay out", lay_out(config, destination, listing, inherited.as_ref(), started));
    let both = async { tokio::join!(layout, shared_order::download(&client, &excluded)) };
    let mut both = Box::pin(both);
    let (layout, order) = match unless_stopped(&mut early_signals, &mut both).await {
        Ok(both) => both,
        Err(stopped) => {
            // The thread that lays out the files has their lock until it is done.
            if let Ok((Ok(layout), _)) = tokio::time::timeout(ossc_modeldir::LOCK_TIMEOUT, both).await {
                layout.model.roll_back(|| ())?;
                destination.release(Some(&layout.model));
            }
            return Err(stopped);
        }
    };
    drop(both);
    let layout = layout?;
    // The store may not be reachable then.
    let is_from_copy = is_recorded && needs_copy(config, destination, &layout.model)?;
    let of_client =
        config.wait_mode.policy().holds_locks.then(|| IdleTimeouts::for_client(config).within_file);
    let reader_timeout = of_client.or(config.fetch.reader_timeout);
    let fetch = FetchOptions {
        settings: ossc_fetch::Config { is_paused: is_from_copy, reader_timeout, ..config.fetch.clone() },
        peers: if is_from_copy { PeerUse::Off } else { PeerUse::Required },
        observers,
        is_takeover: inherited.is_some(),
        has_room: true,
    };
    // From here on, a signal must not end the process before it has dealt with its readers.
    let signals =
        early_signals.map_or_else(Signals::listen, Ok).map_err(ossc_sys::Error::context("receive signals"));
    let report = layout.model.report();
    let source = (!is_recorded && report.new.files + report.resumed.files > 0).then(|| client.clone());
    layout.start(config, client, fetch, move |mut load| {
        let signals = signals?;
        let learner = Arc::new(AccessLearner::start(config, &load.model, &load.fetcher, order.as_deref()));
        let publish_started = SystemTime::now();
        let protection = publish(config, &load.model, &load.fetcher, &learner, inherited)?;
        load.placement.show_gated()?;
        let downloaded = load.placement.open_other_files();
        if let Some(peers) = &load.peers {
            shared_order::exchange(peers, &learner, header_prefetch::opens_wait(protection.as_ref()));
        }
        let comparison =
            Comparison::start(&load.model, &load.fetcher, protection.as_ref(), load.event_sender.clone())?;
        load.model.create_link();
        load.trace.record_step("show", publish_started);
        let parts = LoadParts {
            source,
            learner,
            probes,
            protection,
            downloaded,
            comparison,
            signals,
            status_listener,
        };
        Ok((load, parts))
    })
}

/// The preloaded library serves only a first load. An update keeps its gate.
fn belongs_in_memory(config: &Config, listing: &Listing) -> bool {
    let model_dir = &config.files.model_dir;
    let is_first_load = || {
        let listed: HashSet<_> = listing.objects.iter().map(|it| (&it.name, it.etag.as_str())).collect();
        let recorded = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
        !has_earlier_weights(model_dir)
            && recorded.iter().all(|it| listed.contains(&(&it.name, it.etag.as_str())))
    };
    !listing.is_recorded
        && is_first_load()
        && matches!(Facts::of_objects(config, &listing.objects).choose(), Ok(Medium::Memory { .. }))
}

/// Does `work`, unless one of these signals ends the start. SIGHUP only reopens the log.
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

/// Creates or resumes the files.
async fn lay_out(
    config: &Config,
    destination: &Destination,
    mut listing: Listing,
    inherited: Option<&Inherited>,
    started: Instant,
) -> Result<Layout, Error> {
    let is_intact = |condition| matches!(condition, Condition::Complete { .. } | Condition::Unsynced);
    let prepared = Prepared::new(destination, &mut listing, is_intact)?;
    if let Some(inherited) = inherited {
        release_other_files(destination.model_dir(), &listing.objects, inherited);
    }
    let files = inherited.iter().flat_map(|inherited| &inherited.files);
    let inherited = files
        .map(|(_, fd)| fd.try_clone())
        .collect::<Result<_, _>>()
        .map_err(ossc_sys::Error::context("duplicate a descriptor"))?;
    let start = ossc_modeldir::StartOptions {
        inherited,
        keep_edited: config.keep_edited,
        may_compare_later: !listing.is_recorded && !is_gate_disabled(config),
        ..Default::default()
    };
    Ok(ossc_load::lay_out(config, prepared, listing, start, started).await?)
}

/// Whether a start without the store has incomplete files. Fails, and undoes the layout, unless the copy on a disk has them all.
fn needs_copy(config: &Config, destination: &Destination, model: &ModelFiles) -> Result<bool, Error> {
    let incomplete: Vec<_> = model.files().iter().filter(|file| !file.is_complete()).collect();
    let objects = incomplete.iter().map(|file| file.object().clone()).collect();
    if ossc_load::listing::is_copied(config, destination, objects).unwrap_or(false) {
        return Ok(!incomplete.is_empty());
    }
    for file in &incomplete {
        tracing::error!(
            event = "offline_file_incomplete",
            file = %file.name(),
            "file is incomplete, so the load cannot start offline; start without --offline"
        );
    }
    let (incomplete, files) = (incomplete.len(), model.files().len());
    model.roll_back(|| ())?;
    Err(Error::Incomplete { incomplete, files, model_dir: destination.model_dir().to_owned() })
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

/// Gates the incomplete files and publishes every file. A complete model needs no gate.
fn publish(
    config: &Config,
    model: &ModelFiles,
    fetcher: &Fetcher,
    learner: &Arc<AccessLearner>,
    inherited: Option<Inherited>,
) -> Result<Option<ReaderProtection>, Error> {
    let is_takeover = inherited.is_some();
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
            // The keeper would wait for another agent, and its socket is in a directory that the rollback removes.
            model.roll_back(|| match protection {
                Some(protection) if is_takeover => protection.shut_down(model),
                Some(protection) => protection.abort(),
                None => {}
            })?;
            Err(error.into())
        }
    }
}
