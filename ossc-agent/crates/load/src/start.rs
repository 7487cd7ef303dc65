//! Starts a load: creates the model's files, and starts the threads that fetch their bytes.
//!
//! A *load* is the download of one model from its source, such as a bucket. An earlier step has made a *plan*, which
//! says which version of the model to load, and into which destination. The destination is a plain directory, or the
//! cache of a model hub such as Hugging Face.
//!
//! Every command then takes the same steps:
//! 1. If an earlier load abandoned an update to a new version, restore the previous version.
//! 2. If the model is a container image, unpack its compressed layers.
//! 3. Prepare the destination.
//! 4. *Lay out* the files: create them, or reopen the partial files of an earlier load.
//! 5. Start to fetch.
//!
//! The commands differ in who waits for the files, so each command supplies step 3 through [`Readers`].

use std::ops::ControlFlow;

use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::handle::Load;
use crate::layout::{FetchOptions, PeerUse, lay_out};
use crate::listing::{self, Listing};
use crate::medium::{self, Medium, MemoryFacts};
use crate::pending_files::IdleTimeouts;
use crate::plan::{Place, Plan, Planner};
use crate::recorded;
use crate::unpack::{UnpackMonitor, Unpacker};
use ossc_modeldir::Error::NoSpace;
use ossc_modeldir::{Condition, Gating, ModelFiles, StartOptions};
use ossc_spec::{CopyRule, LoadSpec, WaitMode};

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
    // Unpacking chooses the version again, and may fall back to an earlier version. That version may need a rollback
    // too.
    let mut plan = plan.roll_back()?;
    // Warn if the model goes to the disk only because an earlier load into memory went wrong.
    plan.log_setback();
    // Cold files are already complete on the disk, but the disk is so slow that the load fetches them again, into
    // memory. A program can reach the copies in memory only through ossc's `LD_PRELOAD` library.
    if let WaitMode::Preload(_) = plan.spec().wait_mode {
        plan.cold_files = plan.cold_files();
    }

    let options = match readers.prepare(&mut plan).await? {
        ControlFlow::Continue(options) => options,
        ControlFlow::Break(complete) => return Ok(ControlFlow::Break(complete)),
    };

    let Planner { spec, place, client, observers, started, .. } = plan.planner.clone();
    // Under sudo, the model directory must belong to the user who ran sudo.
    plan.destination.create_for_caller(spec);
    // Ask the source for the checksums of the files that exist already, so that these files can be verified.
    if plan.uses_source() {
        listing::add_checksums(&client, plan.destination.model_dir(), &mut plan.listing.objects).await?;
    }

    let gating = gating_of(place);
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
    let peers = match place {
        // The load is offline: its list of files comes from the records of an earlier load. The incomplete files are
        // restored from the disk copy (the copy that is kept of a model in memory). Neither the source nor other nodes
        // (peers) are asked, because the network may be down.
        Place::Agent(_) if is_recorded && must_restore_from_copy(spec, &destination, &layout.stored)? => {
            PeerUse::Off
        }
        Place::Agent(_) => PeerUse::Required,
        _ => PeerUse::Optional,
    };
    // The program may have its own download library, such as `huggingface_hub`, which takes over if this load gives up.
    // If such a client is waiting, the load gives up on a stalled source after a timeout that suits the client.
    let has_waiting_client = gating == Gating::Ungated && policy.client.is_online();
    let is_takeover = matches!(place, Place::Agent(agent) if agent.is_takeover);

    let client_timeout = has_waiting_client.then(|| IdleTimeouts::for_client(spec).within_file);
    let settings = ossc_fetch::FetchConfig {
        is_paused: peers == PeerUse::Off,
        reader_timeout: client_timeout.or(spec.fetch.reader_timeout),
        ..spec.fetch.clone()
    };
    let options = FetchOptions { settings, peers, observers, is_takeover, is_recorded, medium };
    layout.start(spec, client, options).map(ControlFlow::Continue)
}

impl Plan<'_> {
    /// Prepares the destination if it is a hub's cache, and returns whether anything was written.
    ///
    /// A load writes into a model directory, and complete files move from there into the cache. `wanted` decides for
    /// each cached file, by the file's `Condition`, whether the file becomes part of this load again.
    ///
    /// # Errors
    /// If a load cannot fill the hub cache.
    pub fn prepare_destination(&mut self, wanted: impl Fn(Condition) -> bool) -> Result<bool> {
        let Listing { objects, excluded, is_recorded, hub, .. } = &mut self.listing;
        Ok(match (&self.destination, hub) {
            (Destination::HubCache { .. }, Some(hub)) => {
                let is_listed_by_hub = !*is_recorded;
                hub.prepare(objects, excluded, is_listed_by_hub, wanted)?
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

/// Returns whether a *gate* protects the load's files. A gate is a fanotify listener that blocks reads of missing
/// bytes.
///
/// Only the agent, ossc's privileged mode, has a gate.
fn gating_of(place: Place<'_>) -> Gating {
    if let Place::Agent(_) = place { Gating::Gated } else { Gating::Ungated }
}

/// Unpacks the layers whose files the destination lacks.
async fn unpack<'a>(plan: Plan<'a>, monitor: &mut dyn UnpackMonitor) -> Result<Plan<'a>> {
    let comes_from_layers =
        plan.listing.objects.iter().any(|object| object.is_layer() || object.is_unpacked());
    let needs_unpacking = plan.uses_source() && comes_from_layers;
    if !needs_unpacking {
        return Ok(plan);
    }

    let Planner { spec, place, client, .. } = plan.planner.clone();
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
        Unpacker { spec, client: &client, model_dir: destination.model_dir(), gating: gating_of(place) };
    plan.with_files(async |listing| unpacker.expand(listing, monitor).await).await
}

/// Chooses whether the files go to the disk or into memory.
///
/// Memory is an option only if the program uses ossc's `LD_PRELOAD` library, which hands it the files in memory.
pub(crate) fn choose_medium(plan: &Plan<'_>) -> Result<Medium> {
    let Planner { spec, place, .. } = plan.planner;
    // A tmpfs may be larger than the cgroup's memory limit. Fail now, or the kernel would kill the load later.
    if gating_of(place) == Gating::Ungated && medium::is_on_tmpfs(plan.destination.model_dir()) {
        MemoryFacts::for_objects(spec, &plan.listing.objects).check_tmpfs()?;
    }

    let medium = match spec.wait_mode {
        WaitMode::Preload(_) => plan.medium(&plan.cold_files)?,
        _ => Medium::Disk { suggests_memory: false },
    };
    match (medium, spec.copy_rule) {
        (Medium::Disk { .. }, CopyRule::OverBudget(budget)) => {
            Err(Error::OverBudget { model_dir: plan.destination.model_dir().to_owned(), budget })
        }
        _ => Ok(medium),
    }
}

/// Returns whether an offline load has incomplete files, which it must restore from the disk copy.
///
/// If the disk copy lacks any of these files or cannot be read, the load could never finish. The function then undoes
/// the changes to the model directory, and fails.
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
    let on_hidden = || ();
    model.roll_back(on_hidden)?;
    Err(Error::IncompleteOffline { incomplete, files, model_dir: destination.model_dir().to_owned() })
}
