//! Foresees for `ossc-agent doctor` what `run` would do, and writes nothing.
//!
//! The steps are those of the [launcher](super::launch), up to the choice of a way. In place of starting that way, the
//! model gets a [`Forecast`].

use std::ffi::OsString;
use std::path::PathBuf;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, eaccess};

use super::choice::{self, Facts, Privileges, Way};
use super::launch::{self, Means};
use super::model::Model;
use super::preload::library::LdPreload;
use super::reasons::{NoAgent, Reasons};
use super::ways;
use crate::agent::download::block_on;
use crate::error::Error;
use crate::url_cache::forecast::{self as cache, FutureDir, Prospect};
use ossc_base::error_chain;
use ossc_config::{Environment, Flags};
use ossc_doctor::{Fate, ModelForecast};
use ossc_load::download::{Forecast, Target};
use ossc_load::version::Basis;
use ossc_load::{Agent, Destination, Place, Purpose};
use ossc_origin::Observers;
use ossc_url_cache::IfIncomplete;

/// Where execvp(3) looks for a program if `PATH` is not set.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Foresees the start of each model of a command. `first` is its first model.
pub(crate) fn models(
    first: Model,
    flags: &Flags,
    environment: &Environment,
    privileges: Privileges,
    ld_preload: LdPreload,
) -> Result<Vec<ModelForecast>, ossc_config::Error> {
    let model_count = first.config.run.model_count;
    let no_agent = ways::sudo::why_no_agent(&first.config);
    let mut forecasts = vec![foresee(first, &Means { privileges, ld_preload, agent_options: &[], no_agent })];

    for model_index in 1..model_count {
        let further = Model::read(&Flags { model_index, ..flags.clone() }, environment)?;
        forecasts.push(foresee(further, &Means::for_further_model()));
    }
    Ok(forecasts)
}

/// Finds the file that `run` would execute.
pub(crate) fn program(command: &[OsString]) -> Result<PathBuf, Error> {
    let name = PathBuf::from(command.first().cloned().unwrap_or_default());
    let folders = std::env::var_os("PATH").unwrap_or(DEFAULT_PATH.into());
    let find_in = |folder: PathBuf| ossc_sys::process::find_program(&name, folder.as_ref(), "".as_ref());

    let mut cause = Errno::ENOENT;
    for path in std::env::split_paths(&folders).filter_map(find_in) {
        if eaccess(&path, AccessFlags::X_OK).is_ok() {
            return Ok(path);
        }
        cause = Errno::EACCES;
    }
    Err(Error::Command { program: name.to_string_lossy().into_owned(), source: cause.into() })
}

/// A way, and how the launcher would come to it.
struct Start {
    way: Way,
    facts: Facts,
    /// Why the program would not start sooner, if it waits for the download.
    reason: String,
}

fn foresee(mut model: Model, means: &Means<'_>) -> ModelForecast {
    let mut start = None;
    let fate = match foresee_load(&mut model, means, &mut start) {
        Ok(forecast) => Fate::Provided(forecast),
        Err(error) if is_left_to_program(&model, &error) => Fate::LeftToProgram(error_chain(&error)),
        Err(error) => Fate::Fails(error_chain(&error)),
    };

    let has_load = matches!(fate, Fate::Provided(Forecast { missing_bytes: Some(_), .. }));
    let start = if has_load { start } else { None };
    ModelForecast {
        has_agent: start.as_ref().is_some_and(Start::has_own_agent),
        start: start.as_ref().map(Start::describe),
        fate,
        spec: model.config.load,
        warnings: model.config.warnings,
    }
}

fn is_left_to_program(model: &Model, error: &Error) -> bool {
    !launch::needs_local_model(&model.config) && launch::may_start_alone(&model.config, error)
}

/// Foresees the load of a model. Sets `start` if it comes to the choice of a way.
fn foresee_load(model: &mut Model, means: &Means<'_>, start: &mut Option<Start>) -> Result<Forecast, Error> {
    // The audit log records only the requests of loads.
    model.config.audit_path = None;

    let mut new_dir = None;
    if let Some(url_cache) = &model.config.run.url_cache {
        match cache::prospect(&model.config, &model.config, url_cache, IfIncomplete::UseCopy)? {
            Prospect::Complete(forecast) => return Ok(forecast),
            Prospect::Load { chosen, answer, dir } => {
                model.use_version(*chosen, answer)?;
                model.config.audit_path = None;
                new_dir = Some(dir);
            }
        }
    }

    let first = start.insert(choose(model, means)?);
    match foresee_way(model, first, new_dir.as_ref()) {
        // The launcher would choose again, as only its agent is at fault.
        Err(error) if first.way == Way::Kernel && !ways::kernel::stops_any_load(&error) => {
            let means = Means { no_agent: NoAgent::Because(error_chain(&error)), ..*means };
            let second = start.insert(choose(model, &means)?);
            foresee_way(model, second, new_dir.as_ref())
        }
        result => result,
    }
}

/// Foresees the load in one way. `new_dir` is set if the model goes into the user's cache.
fn foresee_way(model: &mut Model, start: &Start, new_dir: Option<&FutureDir>) -> Result<Forecast, Error> {
    let Start { way, facts, .. } = *start;
    let config = match way {
        Way::Locks => model.settings.for_downloader()?,
        Way::Library => model.settings.for_library()?,
        Way::Kernel => model.settings.for_agent()?,
        Way::DownloadFirst => model.settings.for_launcher()?,
    };
    let answer = model.answer_for_load();

    block_on(async {
        // An offline agent may restore its files from a copy on the disk, which only its plan finds.
        let is_offline_agent = way == Way::Kernel && config.offline;
        if !is_offline_agent && ways::download_first::needs_no_load(&config, &facts).await? {
            let basis = if config.offline { Basis::Offline } else { Basis::Current };
            return Ok(Forecast::complete(basis, config.folder(), None));
        }

        let destination = Destination::of(&config);
        let place = match way {
            Way::Kernel => Place::Agent(Agent { destination: &destination, is_takeover: false }),
            Way::Locks | Way::Library | Way::DownloadFirst => Place::Download(Target::ModelDir),
        };
        let plan = ossc_load::plan_from(answer, &config, Purpose::Serve, place, Observers::default()).await?;
        match new_dir {
            Some(dir) => dir.forecast(plan).await,
            None => Ok(plan.forecast(0).await?),
        }
    })
}

/// Chooses the way that the launcher would end up with.
fn choose(model: &mut Model, means: &Means<'_>) -> Result<Start, Error> {
    let no_agent = means.no_agent.clone();
    // The launcher would try its agent in vain, and choose again.
    let privileges = match no_agent {
        NoAgent::NeedsSudo => means.privileges,
        NoAgent::Because(_) => Privileges::None,
    };

    let reasons = Reasons { no_agent, obstacle: means.ld_preload.obstacle(&model.config), refusal: None };
    let can_preload = reasons.obstacle.is_none();
    let (facts, plan) = launch::survey(model, privileges, can_preload)?;
    Ok(Start { way: choice::choose(&facts, plan), facts, reason: reasons.for_download_first(&facts, plan) })
}

impl Start {
    /// Whether the agent would have the privileges of this process, so that the doctor can try them.
    fn has_own_agent(&self) -> bool {
        self.way == Way::Kernel && self.facts.privileges == Privileges::Own
    }

    fn describe(&self) -> String {
        match self.way {
            Way::Locks => "at once; the hub's client waits at its lock files".to_owned(),
            Way::Library => "at once; it waits in the preloaded library".to_owned(),
            Way::Kernel if self.has_own_agent() => "at once; it waits in the kernel".to_owned(),
            Way::Kernel => "at once if sudo starts the agent, which was not tried".to_owned(),
            Way::DownloadFirst => format!("after the download: {}", self.reason),
        }
    }
}
