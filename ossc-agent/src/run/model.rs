//! Holds what `ossc-agent run` knows about one model before it starts the program.
//!
//! To decide how to start the program, the launcher lists the model's files in the source. The load needs the same
//! listing, and may run in the loader. So the launcher keeps the [`SourceAnswer`] and passes it on. The source is then
//! listed only once.

use super::choice::PlanFacts;
use super::loader::{LoadJob, Loader, Phase};
use super::program;
use crate::agent::download::unless_stopped;
use crate::agent::telemetry::Telemetry;
use crate::error::Error;
use crate::url_cache;
use ossc_base::Object;
use ossc_config::{ChosenVersion, Config, Environment, Flags, ModelSettings};
use ossc_load::download::Target;
use ossc_load::other_users::has_earlier_weights;
use ossc_load::{Place, Plan, Purpose, SavedListing, SourceAnswer};
use ossc_url_cache::retention::expects_surplus;
use ossc_url_cache::{Contents, IfIncomplete, Placed};

/// A model that the program's command line names.
pub(crate) struct Model {
    /// The settings that are sent to the loader.
    pub(super) settings: ModelSettings,
    /// The launcher's configuration.
    pub(crate) config: Config,
    /// The listing of the source, or the error that it returned. `None` until the source is asked.
    answer: Option<SourceAnswer>,
    /// Whether the log line that announces this model's download was written already.
    ///
    /// A download may be repeated after waiting for another load, and must not announce the model again.
    pub(super) is_announced: bool,
}

impl Model {
    /// Reads and validates the settings of the model that [`Flags::model_index`] selects.
    pub(crate) fn read(flags: &Flags, environment: &Environment) -> Result<Self, ossc_config::Error> {
        Self::new(ModelSettings::read(flags, environment, ossc_engines::read(flags, environment))?)
    }

    pub(super) fn new(settings: ModelSettings) -> Result<Self, ossc_config::Error> {
        let config = settings.for_launcher()?;
        Ok(Self { settings, config, answer: None, is_announced: false })
    }

    /// Chooses the model's directory, if the program's command line names the model by a URL.
    ///
    /// Each version of such a model has its own directory in the user's cache, so the URL is listed to find the current
    /// version. `contents` says whether a new directory starts empty, or with links to equal files of other versions.
    /// Does nothing if the model's directory is already known.
    ///
    /// If a `loader` is given, it removes the needless versions as they become unused.
    pub(super) fn choose_directory(
        &mut self,
        contents: Contents,
        loader: Option<&Loader>,
    ) -> Result<(), Error> {
        let config = &self.config;
        let Some(cache) = &config.run.url_cache else { return Ok(()) };

        // `config` serves both as the settings of the audit log and as the description of the load. If the source's
        // model is incomplete, use the newest complete version in the cache.
        let (placed, answer) = unless_stopped(async {
            let version = url_cache::plan(config, config, cache, IfIncomplete::UseCopy).await?;
            Ok((ossc_url_cache::place(config, cache, &version, contents).await?, version.answer))
        })?;

        let Placed { chosen, reservation, .. } = placed;
        if let Some(reservation) = reservation {
            program::bequeath(reservation)
                .map_err(ossc_sys::Error::context("reserve the model for the program"))?;
        }

        if let Some(loader) = loader
            && expects_surplus(cache)
        {
            // A failure to start the cleaner is harmless, because the next `run` then removes these versions.
            loader.begin(Phase::Clean(Box::new(self.settings.clone()))).ok();
        }

        self.use_version(chosen, answer)
    }

    /// Gives the model the directory of a version. `answer` is the listing from which that version was chosen.
    pub(super) fn use_version(
        &mut self,
        chosen: ChosenVersion,
        answer: Option<SourceAnswer>,
    ) -> Result<(), Error> {
        self.settings.set_version(chosen);
        self.config = self.settings.for_launcher()?;
        self.answer = answer;
        Ok(())
    }

    /// Plans the load, and returns the facts that decide how the program starts (see `choice`).
    ///
    /// Returns `None` if another ossc process (an agent) already serves the model directory. Also returns `None` if the
    /// source's version cannot be used, as during an outage. An error of the source is kept, and the load reports it
    /// later.
    ///
    /// # Errors
    /// If a signal interrupts the listing.
    pub(super) fn plan(&mut self) -> Result<Option<PlanFacts>, Error> {
        let config = &self.config;
        let answer = &mut self.answer;

        unless_stopped(async {
            // If the directory's status socket answers, an agent is serving the directory.
            if ossc_status::Client::new(&config.files.model_dir).status().await.is_ok() {
                return Ok(None);
            }

            // `choose_directory` may have listed the source already.
            if let Some(SourceAnswer::Listed(listing)) = answer
                && config.hub_cache.is_none()
            {
                return Ok(plan_facts(&Plan::for_version(config, listing)?));
            }

            let mut telemetry = Telemetry::default();
            // If the audit log cannot be opened, the load reports that later.
            telemetry.open_audit_log(config).ok();

            let place = Place::Download(Target::ModelDir);
            let observers = telemetry.observers.clone();
            match ossc_load::plan_from(answer.take(), config, Purpose::Inspect, place, observers).await {
                Ok(mut plan) => {
                    *answer = plan.answer.take();
                    Ok(plan_facts(&plan))
                }
                Err(error) => {
                    *answer = Some(SourceAnswer::Failed(error));
                    Ok(None)
                }
            }
        })
    }

    /// The listing, if the launcher has one.
    pub(super) fn listing(&self) -> Option<SavedListing> {
        self.answer.as_ref()?.listing().cloned()
    }

    /// Returns the source's answer, for a load in this process.
    ///
    /// A listing is copied, so that it is still there if the launcher has to try another way to start the program. An
    /// error is moved out, and so is returned only once.
    pub(super) fn answer_for_load(&mut self) -> Option<SourceAnswer> {
        self.listing().map(SourceAnswer::Listed).or_else(|| self.answer.take())
    }

    /// Closes the connections of the listing, and makes the next plan list the source again.
    pub(super) fn forget_answer(&mut self) {
        self.answer = None;
    }

    /// What the loader needs to download this model.
    pub(super) fn load_job(&self) -> LoadJob {
        LoadJob { settings: Box::new(self.settings.clone()), listing: self.listing() }
    }
}

/// Extracts the facts that `choice` needs. Returns `None` if the plan downloads nothing from the source.
fn plan_facts(plan: &Plan<'_>) -> Option<PlanFacts> {
    if !plan.uses_source() {
        return None;
    }

    let listing = &plan.listing;
    Some(PlanFacts {
        fills_memory: plan.needs_library(),
        has_earlier_weights: has_earlier_weights(plan.destination.model_dir()),
        has_only_layers: listing.has_layers() && listing.objects.iter().all(Object::is_layer),
    })
}
