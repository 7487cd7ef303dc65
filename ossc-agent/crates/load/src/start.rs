//! Carries out a plan, up to the point where the load's fetch threads run.
//!
//! Every command takes the same steps: it rolls back an abandoned update, unpacks image layers, prepares the
//! destination, lays out (creates or resumes) the files, and starts to fetch. The commands differ in who waits for the
//! files, and [`Readers`] covers that difference.

use std::ops::ControlFlow;

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::handle::Load;
use crate::layout::{FetchOptions, PeerUse, lay_out};
use crate::listing::{self, Listing};
use crate::medium::{self, Medium, MemoryFacts};
use crate::pending_files::IdleTimeouts;
use crate::plan::{Plan, Planner, Purpose};
use crate::recorded;
use crate::unpack::{UnpackMonitor, Unpacker};
use ossc_modeldir::Error::NoSpace;
use ossc_modeldir::{Condition, Gating, ModelFiles, StartOptions};
use ossc_spec::{LoadSpec, WaitMode};

/// The part of starting a load that depends on who waits for the files.
#[expect(async_fn_in_trait, reason = "a start stays on one thread")]
pub trait Readers {
    /// What [`start`] returns if the model is already complete, so that nothing has to be loaded.
    type Complete;

    /// Prepares the destination. An implementation must call [`Plan::prepare_destination`].
    ///
    /// Returns `Break` if no load is needed. Otherwise returns `Continue` with the options that say how existing files
    /// are treated.
    async fn prepare(&self, plan: &mut Plan<'_>) -> Result<ControlFlow<Self::Complete, StartOptions>>;
}

/// Starts the load of a plan.
///
/// When this function returns, the new files are still hidden from programs. The caller either makes the files visible,
/// or calls [`Load::undo`]. `monitor` reports the progress of the image layers, which are unpacked first.
///
/// # Errors
/// If layers cannot be unpacked, or the destination cannot store the files. The destination is then unchanged, except
/// that image layers which were unpacked and verified are kept.
pub async fn start<R: Readers>(
    plan: Plan<'_>,
    readers: &R,
    monitor: &mut dyn UnpackMonitor,
) -> Result<ControlFlow<R::Complete, Load>> {
    let plan = plan.roll_back()?;
    let plan = unpack(plan, monitor).await?;
    // If the unpacking failed, the plan may have fallen back to a version that needs a rollback too.
    let mut plan = plan.roll_back()?;
    plan.log_setback();
    // Cold files are complete files on a slow disk, which the load also puts into memory. A program can read them there
    // only through the preloaded library.
    if let WaitMode::Preload(_) = plan.spec().wait_mode {
        plan.cold_files = plan.cold_files();
    }

    let options = match readers.prepare(&mut plan).await? {
        ControlFlow::Continue(options) => options,
        ControlFlow::Break(complete) => return Ok(ControlFlow::Break(complete)),
    };

    let Planner { spec, purpose, client, observers, started } = plan.planner.clone();
    plan.destination.create_for_caller(spec);
    if plan.uses_source() {
        listing::add_checksums(&client, plan.destination.model_dir(), &mut plan.listing.objects).await?;
    }

    let gating = gating_of(purpose);
    let medium = choose_medium(&plan)?;
    let in_memory = medium == Medium::Memory;
    let options = StartOptions { gating, keep_edited: spec.keep_edited, in_memory, ..options };

    let Plan { listing, destination, cold_files, .. } = plan;
    let is_recorded = listing.is_recorded;
    let laid_out = lay_out(spec, &destination, listing, options, &cold_files, started).await;
    if let Err(Error::ModelDir(NoSpace { .. })) = &laid_out
        && medium == (Medium::Disk { suggests_memory: true })
    {
        tracing::warn!(
            event = "memory_suggested",
            "the model fits into the free memory, but the program may need that memory itself; \
             hint: use --in-memory to load the model into memory anyway"
        );
    }
    let layout = laid_out?;

    let policy = spec.wait_mode.policy();
    let peers = match purpose {
        // If the objects come from records and some files are incomplete, these files are restored from the disk copy.
        // Do not fetch or use peers, because the store may not be reachable.
        Purpose::Agent(_) if is_recorded && must_restore_from_copy(spec, &destination, &layout.stored)? => {
            PeerUse::Off
        }
        Purpose::Agent(_) => PeerUse::Required,
        _ => PeerUse::Optional,
    };
    // Whether a hub's client waits for this load, and would download the files itself if the load gave up. The client's
    // timeout then replaces the reader timeout.
    let has_waiting_client = match purpose {
        Purpose::Agent(_) => policy.holds_locks,
        _ => policy.client.is_online(),
    };
    let is_takeover = matches!(purpose, Purpose::Agent(agent) if agent.is_takeover);

    let client_timeout = has_waiting_client.then(|| IdleTimeouts::for_client(spec).within_file);
    let settings = ossc_fetch::Config {
        is_paused: peers == PeerUse::Off,
        reader_timeout: client_timeout.or(spec.fetch.reader_timeout),
        ..spec.fetch.clone()
    };
    let options = FetchOptions { settings, peers, observers, is_takeover, is_recorded, medium };
    layout.start(spec, client, options).map(ControlFlow::Continue)
}

impl Plan<'_> {
    /// Prepares the model directory of a hub cache, and returns whether anything was written.
    ///
    /// Earlier loads have moved complete files from that directory into the cache. Such a file is added to the load
    /// again if `wanted` returns true for the file's `Condition`.
    ///
    /// # Errors
    /// If a load cannot fill the hub cache.
    pub fn prepare_destination(&mut self, wanted: impl Fn(Condition) -> bool) -> Result<bool> {
        let Listing { objects, excluded, is_recorded, hub, .. } = &mut self.listing;
        Ok(match (&self.destination, hub) {
            (Destination::HubCache { .. }, Some(hub)) => {
                hub.prepare(objects, excluded, !*is_recorded, wanted)?
            }
            (Destination::CompleteCache { cache, .. }, _) if !objects.is_empty() => {
                ossc_hub_cache::check_loadable(cache)?;
                false
            }
            (
                Destination::Directory(_) | Destination::HubCache { .. } | Destination::CompleteCache { .. },
                _,
            ) => false,
        })
    }
}

/// Only an agent has a gate, the fanotify listener that blocks the readers of incomplete files.
fn gating_of(purpose: Purpose<'_>) -> Gating {
    if let Purpose::Agent(_) = purpose { Gating::Gated } else { Gating::Ungated }
}

/// Unpacks the layers whose files the destination lacks.
async fn unpack<'a>(plan: Plan<'a>, monitor: &mut dyn UnpackMonitor) -> Result<Plan<'a>> {
    let comes_from_layers =
        plan.listing.objects.iter().any(|object| object.is_layer() || object.is_unpacked());
    let needs_unpacking = plan.uses_source() && comes_from_layers;
    if !needs_unpacking {
        return Ok(plan);
    }

    let Planner { spec, purpose, client, .. } = plan.planner.clone();
    let destination = plan.destination.clone();
    if spec.in_memory && matches!(spec.wait_mode, WaitMode::Preload(_)) && plan.listing.has_layers() {
        tracing::warn!(
            event = "in_memory_ignored",
            "compressed layers are unpacked into {}, and not into memory",
            destination.model_dir().display()
        );
    }

    destination.create_for_caller(spec);
    let unpacker =
        Unpacker { spec, client: &client, model_dir: destination.model_dir(), gating: gating_of(purpose) };
    plan.with_files(async |listing| unpacker.expand(listing, monitor).await).await
}

/// Chooses between disk and memory. Only the preloaded library can serve files in memory to a program.
fn choose_medium(plan: &Plan<'_>) -> Result<Medium> {
    let Planner { spec, purpose, .. } = plan.planner;
    if gating_of(purpose) == Gating::Ungated && medium::is_on_tmpfs(plan.destination.model_dir()) {
        MemoryFacts::for_objects(spec, &plan.listing.objects).check_tmpfs()?;
    }

    if let WaitMode::Preload(_) = spec.wait_mode {
        plan.medium(&plan.cold_files)
    } else {
        Ok(Medium::Disk { suggests_memory: false })
    }
}

/// Whether a load that does not use the store has incomplete files, which it must restore from the disk copy.
///
/// If that copy lacks any of them, this function undoes the layout and fails.
fn must_restore_from_copy(spec: &LoadSpec, destination: &Destination, model: &ModelFiles) -> Result<bool> {
    let incomplete: Vec<_> = model.files().iter().filter(|file| !file.is_complete()).collect();
    let objects = incomplete.iter().map(|file| file.object().clone()).collect();
    if recorded::is_copied(spec, destination, objects).unwrap_or(false) {
        return Ok(!incomplete.is_empty());
    }

    for file in &incomplete {
        tracing::error!(
            event = "offline_file_incomplete",
            file = %file.name(),
            "file is incomplete, so the load cannot start offline; hint: start without --offline"
        );
    }

    let incomplete = incomplete.len();
    let files = model.files().len();
    model.roll_back(|| ())?;
    Err(Error::IncompleteOffline { incomplete, files, model_dir: destination.model_dir().to_owned() })
}
