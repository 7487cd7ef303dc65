//! Plans a load: chooses the version of the model, and where its files go.
//!
//! A *start* is one attempt to provide a model to a program. [`plan`] asks the source and reads the records of earlier
//! loads, lets the module `version` choose between the two, and writes nothing. The module `start` carries out the plan.
//!
//! A start may need several plans. The launcher of `run` makes the first, and passes the source's answer on to the
//! process that loads, so that the source is not asked twice ([`plan_from`]).

use std::cell::RefCell;
use std::collections::HashSet;
use std::future::pending;
use std::path::PathBuf;
use std::time::Instant;

use crate::answer::{SavedListing, SourceAnswer};
use crate::base_model;
use crate::destination::Destination;
use crate::error::{Error, Result};
use crate::listing::{self, Listing, Preconnect};
use crate::recorded;
use crate::target::{self, Target};
use crate::update::{self, Loader, Preview};
use crate::version::{self, Basis, Choice, Failure, Purpose, SourceError as _};
use ossc_base::{Object, error_chain, version_of};
use ossc_origin::{Client, Observers};
use ossc_spec::{HubClient, LoadSpec};

/// Where the files of a plan are.
#[derive(Debug, Clone, Copy)]
pub enum Place<'a> {
    /// At the target of a download, which makes only complete files visible.
    Download(Target),
    /// With an agent, which makes the files visible at once, and blocks their readers until the bytes have arrived.
    Agent(Agent<'a>),
    /// In the user's cache, which has a model directory for each version. The directory is not known yet.
    Cache(&'a dyn CachedVersions),
}

/// The facts about an agent that affect its plan.
#[derive(Debug, Clone, Copy)]
pub struct Agent<'a> {
    /// Where programs find the files.
    pub destination: &'a Destination,
    /// Whether this agent takes over an unfinished load, whose readers a keeper process has kept blocked.
    pub is_takeover: bool,
}

/// The model directories that a cache holds for one URL.
pub trait CachedVersions: std::fmt::Debug {
    /// Returns the newest directory whose files are all complete, and its objects. Returns `None` if `basis`, the
    /// reason for using a local copy, permits none of the directories.
    fn newest_complete(&self, basis: Basis) -> Option<(PathBuf, Vec<Object>)>;
    /// The directories that a new version would replace.
    fn replaced(&self) -> Vec<PathBuf>;
}

/// What a start will load, and where.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The objects.
    pub listing: Listing,
    /// Why this version of the objects was chosen.
    pub basis: Basis,
    /// Where programs find the files.
    pub destination: Destination,
    /// The names of the cold files. These files are already complete on the disk, but the disk is slow, so they are
    /// also loaded into memory. The module `start` chooses them.
    pub(crate) cold_files: HashSet<String>,
    /// Set if an earlier load abandoned an update, and this plan describes the version from before that update. The
    /// files of that version stay hidden until the rollback is carried out.
    pub(crate) rollback: Option<Rollback>,
    /// The source's answer. It is kept only if another plan of the same start follows and can reuse it.
    pub answer: Option<SourceAnswer>,
    /// The settings and the client with which the plan was made. The start continues to use them.
    pub(crate) planner: Planner<'a>,
}

/// A pending rollback, which restores the version from before an abandoned update.
#[derive(Debug)]
pub(crate) struct Rollback {
    /// The error that ruled out the source's version, if there was such an error.
    ///
    /// If the rollback does not restore a complete model, the start fails with this error.
    cause: Option<Error>,
}

/// What all steps of a plan and its start share.
#[derive(Debug, Clone)]
pub(crate) struct Planner<'a> {
    pub(crate) spec: &'a LoadSpec,
    pub(crate) purpose: Purpose,
    pub(crate) place: Place<'a>,
    pub(crate) client: Client,
    pub(crate) observers: Observers,
    pub(crate) started: Instant,
}

/// A version that a start could use.
#[derive(Debug)]
struct Candidate {
    listing: Listing,
    destination: Destination,
    /// Whether an abandoned update hides this version, so that the update must be rolled back first.
    needs_rollback: bool,
}

/// Plans a start. The `observers` are told about each request that the plan and its load send.
///
/// # Errors
/// If the source offers no version that the purpose accepts, and there is no copy to fall back to.
pub async fn plan<'a>(
    spec: &'a LoadSpec,
    purpose: Purpose,
    place: Place<'a>,
    observers: Observers,
) -> Result<Plan<'a>> {
    plan_from(None, spec, purpose, place, observers).await
}

/// Like [`plan`], but does not ask the source if `answer` holds the source's response to an earlier plan.
///
/// # Errors
/// As for [`plan`].
pub async fn plan_from<'a>(
    mut answer: Option<SourceAnswer>,
    spec: &'a LoadSpec,
    purpose: Purpose,
    place: Place<'a>,
    observers: Observers,
) -> Result<Plan<'a>> {
    let started = Instant::now();
    let client = listing::connect(spec, observers.clone())?;
    let planner = Planner { spec, purpose, place, client, observers, started };

    // A source that was silent for an earlier plan counts as down at once. Without a copy, it is asked again.
    let is_timeout = |answer: &mut _| matches!(answer, SourceAnswer::Failed(Error::ListingTimeout { .. }));
    let was_silent = answer.take_if(is_timeout).is_some();

    // `ask` stores the source's listing here as soon as it arrives, so that `silence` and `find_copy` can see it.
    let arrived_listing = RefCell::new(None);
    // Boxed, because the futures of a download would otherwise nest deeper than the compiler allows.
    let ask = Box::pin(async {
        let listed = planner.ask(answer).await?;
        arrived_listing.replace(Some(listed.clone()));

        let listing = listing::select_missing(spec, &planner.client, listed).await?;
        planner.check_pinned(&listing)?;
        planner.check_update(planner.locate(listing).await?).await
    });
    let silence = async {
        if !was_silent {
            version::silence(spec, &planner.client).await;
        }
        // After the listing, `ask` may still read a large index, whose body does not count as an answer.
        if arrived_listing.borrow().is_some() {
            pending::<()>().await;
        }
    };
    let find_copy = |basis| match &*arrived_listing.borrow() {
        Some(listed) => planner.find_copy(basis, &listed.excluded).map(|copy| {
            // A copy of the very listing that was refused is no whole model either.
            let is_refused = |copy: &Candidate| {
                basis == Basis::IncompleteSource && copy.listing.version() == version_of(&listed.objects)
            };
            copy.filter(|copy| !is_refused(copy))
        }),
        None => planner.find_copy(basis, &[]),
    };
    let choice = version::choose(spec, purpose, ask, silence, find_copy).await;
    let mut choice = choice.map_err(|error| planner.explain(error))?;

    // A plan that starts no load keeps the source's answer for the plan that does, and leaves any warning to it.
    let listed = arrived_listing.take().map(SourceAnswer::Listed);
    let answer = match (purpose, place) {
        (Purpose::Inspect, _) => listed.or(choice.cause.take().map(SourceAnswer::Failed)),
        (_, Place::Cache(_)) if choice.basis == Basis::Current => listed,
        _ => None,
    };

    let plan = Plan { answer, ..planner.adopt(choice) };
    if plan.planner.starts_load() {
        plan.listing.log(&plan.destination, started);
    }
    Ok(plan)
}

/// Lists the source's current version, for a comparison with files that another process serves.
///
/// Returns `None` if the source does not provide a whole model. That is only a warning: the other process has made the
/// start, and may have credentials or a route that this process lacks.
pub async fn current_listing(
    answer: Option<SourceAnswer>,
    spec: &LoadSpec,
    observers: Observers,
) -> Option<Listing> {
    if spec.offline {
        return None;
    }

    let listed = async {
        let place = Place::Download(Target::ModelDir);
        let plan = plan_from(answer, spec, Purpose::Inspect, place, observers).await?;
        update::check(spec, &plan.destination, plan.client(), &plan.listing, Loader::Beside).await?;
        Ok::<_, Error>((plan.basis == Basis::Current).then_some(plan.listing))
    };
    listed.await.inspect_err(version::warn_about_copy).ok()?
}

impl<'a> Plan<'a> {
    /// Builds the launcher's plan from an existing listing, without sending a request.
    ///
    /// The launcher made that listing earlier, to choose a version, before the version had a model directory.
    ///
    /// # Errors
    /// None in practice, because the plan's client has no source.
    pub fn for_version(spec: &'a LoadSpec, listed: &SavedListing) -> Result<Self> {
        let observers = Observers::default();
        let client = Client::for_sources([], observers.clone())?;
        let place = Place::Download(Target::ModelDir);
        let started = Instant::now();
        let planner = Planner { spec, purpose: Purpose::Inspect, place, client, observers, started };

        let listing = Listing {
            objects: listed.objects.clone(),
            excluded: listed.excluded.clone(),
            ..Listing::default()
        };
        let version = Candidate { listing, destination: Destination::of(spec), needs_rollback: false };
        Ok(planner.adopt(Choice { version, basis: Basis::Current, cause: None }))
    }

    /// The settings of the load.
    #[must_use]
    pub fn spec(&self) -> &'a LoadSpec {
        self.planner.spec
    }

    /// The client that listed the source.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.planner.client
    }

    /// What a download would change.
    pub async fn preview(self) -> Preview {
        update::preview(self.planner.spec, &self.destination, self.client(), &self.listing).await
    }

    /// Whether the start may send requests for these objects.
    #[must_use]
    pub fn uses_source(&self) -> bool {
        // `is_recorded` means that the objects come from an earlier load's records. The source may no longer have them.
        matches!(self.basis, Basis::Current | Basis::Pinned) && !self.listing.is_recorded
    }

    /// Carries out the plan's rollback, if any. Returns the plan for the files that are visible afterwards.
    pub(crate) fn roll_back(mut self) -> Result<Self> {
        let Some(Rollback { cause }) = self.rollback.take() else { return Ok(self) };
        let spec = self.planner.spec;
        let destination = &self.destination;
        destination.roll_back_abandoned(spec);

        // If the source has failed (`cause`), the restored version is the only one available, so it must be complete.
        let listing = match cause {
            None => recorded::listing(spec, destination)?,
            Some(cause) => {
                let Ok(Some(listing)) = recorded::complete_listing(spec, destination) else {
                    return Err(cause);
                };
                self.planner.log_copy(self.basis, &cause);
                listing
            }
        };
        Ok(Self { listing, ..self })
    }

    /// Unpacks this plan's OCI image layers with `unpack`, and returns a plan for the files in them.
    ///
    /// The version is chosen again, because only the unpacked files show whether the source holds a whole model.
    pub(crate) async fn with_files(
        self,
        unpack: impl AsyncFnOnce(Listing) -> Result<Listing>,
    ) -> Result<Self> {
        let Self { listing, destination, basis, planner, .. } = self;
        let ask = Box::pin(async {
            let listing = unpack(listing).await?;
            planner.check_update(Candidate { listing, destination, needs_rollback: false }).await
        });

        // The pinned version is the one that is being unpacked here, so it cannot help if unpacking fails.
        let find_copy = |basis| if basis == Basis::Pinned { Ok(None) } else { planner.find_copy(basis, &[]) };
        let mut choice = version::choose(planner.spec, planner.purpose, ask, pending(), find_copy).await?;
        // If the source's files were accepted, the original reason for choosing this version still holds.
        if choice.basis == Basis::Current {
            choice.basis = basis;
        }
        Ok(planner.adopt(choice))
    }
}

impl<'a> Planner<'a> {
    /// Lists the source, or reuses the `answer` that the source gave to an earlier plan.
    async fn ask(&self, answer: Option<SourceAnswer>) -> Result<SavedListing> {
        let Self { spec, client, .. } = self;
        match answer {
            None => listing::ask_source(spec, client, self.preconnect()).await,
            Some(SourceAnswer::Listed(listed)) => {
                listing::resume(spec, client, listed, self.preconnect()).await
            }
            Some(SourceAnswer::Failed(error)) => Err(error),
        }
    }

    /// Whether this process goes on to download the files of the plan.
    fn starts_load(&self) -> bool {
        self.purpose != Purpose::Inspect && !matches!(self.place, Place::Cache(_))
    }

    fn preconnect(&self) -> Preconnect {
        if self.starts_load() { Preconnect::ForLoad } else { Preconnect::None }
    }

    /// The destination, as far as it is known without a listing.
    fn destination(&self) -> Destination {
        match self.place {
            Place::Download(target) => target::resolve_existing(self.spec, target),
            Place::Agent(agent) => agent.destination.clone(),
            Place::Cache(_) => Destination::of(self.spec),
        }
    }

    /// Fails if the start is pinned to a version other than the listed one.
    fn check_pinned(&self, listing: &Listing) -> Result<()> {
        let spec = self.spec;
        let Listing { objects, excluded, hub, .. } = listing;

        // A program may have its own hub client, such as `huggingface_hub`, in offline mode. Without ossc, such a
        // program would read the version in the hub cache. So that version counts as pinned too, if it is complete.
        let must_keep_cached_version = spec.hub_client() == HubClient::Offline
            && hub
                .as_ref()
                .is_some_and(|hub| hub.replaces_version(objects, excluded) && hub.has_whole_version())
            && recorded::complete_listing(spec, &Destination::of(spec))?.is_some();
        let matches_pinned_version =
            recorded::is_pinned_version(spec, &Vec::from_iter(listing.all_objects().cloned()));
        if matches_pinned_version && !must_keep_cached_version {
            return Ok(());
        }

        match spec.volume {
            Some(_) => Err(Error::VolumeChanged { url: spec.urls() }),
            None => Err(Error::VersionChanged { url: spec.urls() }),
        }
    }

    /// Finds the destination of a listing. If image layers were already unpacked there, the returned listing names
    /// their files in place of the layers.
    async fn locate(&self, mut listing: Listing) -> Result<Candidate> {
        let spec = self.spec;
        let client = &self.client;
        let destination = match self.place {
            Place::Download(target) => {
                // Only the command `download` adds a repository's auxiliary files, such as `.gitattributes`. A program's
                // own hub client fetches such files if it needs them.
                if target != Target::ModelDir
                    && let Some(hub) = &mut listing.hub
                {
                    hub.add_tool_files(spec, &mut listing.objects, &mut listing.excluded);
                }
                target::resolve(spec, target, &mut listing.objects)
            }
            Place::Agent(_) | Place::Cache(_) => self.destination(),
        };

        // List the source again, this time with the indexes of the layers that are already unpacked in the destination.
        // An index names the files in a layer. The user's cache skips this step, because it identifies a version by the
        // layers themselves.
        if listing.has_layers() && !matches!(self.place, Place::Cache(_)) {
            let layered_version = Some(version_of(&listing.objects));
            listing::use_layer_indexes(client, destination.model_dir());
            listing =
                Listing { layered_version, ..listing::list_source(spec, client, Preconnect::None).await? };
        }
        Ok(Candidate { listing, destination, needs_rollback: false })
    }

    /// Fails if the listed files are provably not a whole model, or would replace files that a program uses.
    async fn check_update(&self, candidate: Candidate) -> Result<Candidate> {
        let Candidate { listing, destination, .. } = &candidate;
        // `shared_dir` is the destination if other models may be in it too. That cannot happen in the user's cache,
        // which gives each URL a directory of its own.
        let shared_dir = match self.place {
            Place::Cache(_) => None,
            _ => Some(destination.model_dir()),
        };
        // An adapter, such as LoRA weights, needs its base model in the source or in the directory.
        base_model::check(self.spec, &self.client, listing, shared_dir)?;

        if self.purpose == Purpose::Inspect {
            return Ok(candidate);
        }

        let loader = match self.place {
            Place::Agent(Agent { is_takeover: true, .. }) => Loader::Takeover,
            Place::Download(_) | Place::Agent(_) => Loader::InPlace,
            Place::Cache(_) => Loader::Beside,
        };
        // Normally the update replaces the model in the destination. In the user's cache, it replaces the directories
        // of earlier versions instead, and the rest of this function checks each of those.
        let Place::Cache(cache) = self.place else {
            update::check(self.spec, destination, &self.client, listing, loader).await?;
            return Ok(candidate);
        };

        let replaced = cache.replaced();
        if replaced.is_empty() {
            update::check_first(self.spec, &self.client, listing).await?;
        }
        for earlier in replaced {
            update::check(self.spec, &Destination::Directory(earlier), &self.client, listing, loader).await?;
        }
        Ok(candidate)
    }

    /// Finds the local version that fits `basis`. `excluded` lists the source's objects that patterns leave out.
    fn find_copy(&self, basis: Basis, excluded: &[Object]) -> Result<Option<Candidate>> {
        let spec = self.spec;
        let destination = self.destination();
        let is_takeover = matches!(self.place, Place::Agent(agent) if agent.is_takeover);
        // No record tells whether a snapshot is whole that the hub's client has fetched. A download reports only
        // what it knows to be whole, unless the client of its program judges the snapshot.
        let needs_record = destination.cache().is_some()
            && matches!(self.place, Place::Download(_))
            && spec.hub_client() == HubClient::None;

        let listing = match (self.place, basis) {
            // `Basis::Immutable` means that the URL names a fixed version, such as a commit. A commit cannot change, so
            // an agent uses its recorded files without asking the source. A download asks the source even for a commit,
            // because its patterns may select other files than the earlier load did.
            (Place::Agent(_), Basis::Immutable) => recorded::immutable_listing(spec, &destination)?,
            (Place::Cache(cache), _) => {
                return Ok(cache.newest_complete(basis).map(|(model_dir, objects)| Candidate {
                    listing: Listing::recorded(objects),
                    destination: Destination::Directory(model_dir),
                    needs_rollback: false,
                }));
            }
            (_, Basis::Immutable | Basis::Current) => None,
            (_, Basis::Pinned) if spec.hub_client() == HubClient::Offline => {
                recorded::complete_listing(spec, &destination)?
            }
            // Prefer the recorded listing of the pinned version. Without that record, look for a copy of the version.
            (_, Basis::Pinned) => recorded::pinned_listing(spec)
                .map(|listing| Listing { excluded: excluded.to_vec(), ..listing })
                .or_else(|| recorded::pinned_copy(spec, &destination)),
            // An earlier load abandoned an update. Offer the version from before the update, which a rollback must
            // restore first. An agent that takes over continues the unfinished load instead.
            _ if !is_takeover && let Some(objects) = destination.version_before_abandoned_update(spec) => {
                return Ok(Some(Candidate {
                    listing: Listing::recorded(objects),
                    destination,
                    needs_rollback: true,
                }));
            }
            // An agent finds out whether the files are complete when it opens them, and an inspection reports that.
            (_, Basis::Offline)
                if self.purpose == Purpose::Inspect || matches!(self.place, Place::Agent(_)) =>
            {
                Some(recorded::listing(spec, &destination)?)
            }
            (_, Basis::Offline | Basis::Outage | Basis::IncompleteSource) => {
                recorded::complete_listing(spec, &destination)?
            }
        };

        let listing = listing.filter(|listing| listing.hub.is_some() || !needs_record);
        Ok(listing.map(|listing| Candidate { listing, destination, needs_rollback: false }))
    }

    /// Says why a directory's copy has not prevented this error, if the user could expect that.
    fn explain(&self, error: Error) -> Error {
        let takes_copy =
            self.spec.offline || (self.purpose == Purpose::Serve && error.failure() != Failure::Refusal);
        match self.destination() {
            Destination::Directory(model_dir) if takes_copy => {
                recorded::explain_other_endpoint(self.spec, &model_dir, error)
            }
            _ => error,
        }
    }

    /// Turns a choice into a plan.
    fn adopt(self, Choice { version, basis, cause }: Choice<Candidate, Error>) -> Plan<'a> {
        let Candidate { listing, destination, needs_rollback } = version;
        // If a rollback is needed, `Plan::roll_back` logs the fallback later, once the rollback has succeeded.
        if !needs_rollback && let Some(cause) = &cause {
            self.log_copy(basis, cause);
        }

        Plan {
            listing,
            basis,
            destination,
            cold_files: HashSet::new(),
            rollback: needs_rollback.then_some(Rollback { cause }),
            answer: None,
            planner: self,
        }
    }

    /// Logs why the start uses a version other than the source's.
    fn log_copy(&self, basis: Basis, cause: &Error) {
        let spec = self.spec;

        match basis {
            Basis::Pinned if spec.volume.is_some() => tracing::warn!(
                event = "recorded_version_kept",
                reason = error_chain(cause),
                "continuing with the version that the pods are using"
            ),
            Basis::Pinned if spec.hub_client() == HubClient::Offline => tracing::warn!(
                event = "cached_version_kept",
                "the program reads the cache without asking the hub, which has a newer version; \
                 hint: run `ossc-agent download {}` to load it",
                spec.url()
            ),
            Basis::Outage | Basis::IncompleteSource => version::warn_about_copy(cause),
            Basis::Current | Basis::Offline | Basis::Immutable | Basis::Pinned => {}
        }
    }
}
