//! Provides the model for `ossc-agent run PROGRAM`, and then starts the program.
//!
//! [`Launcher::provide`] chooses a [`Way`] for the program to wait, and chooses again if that way is unavailable. With
//! an agent, the launcher stays the program's parent. Otherwise the launcher executes the program, which therefore
//! keeps the launcher's process id.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use super::abandoned_load::withdraw_abandoned_load;
use super::choice::{self, Facts, PlanFacts, Privileges, Way};
use super::loader::{Loader, Phase};
use super::model::Model;
use super::preload::connector;
use super::preload::library::LdPreload;
use super::program::{self, Variables};
use super::reasons::{NoAgent, Reasons};
use super::ways::attempt::Attempt;
use super::{facts, serve, warnings, ways};
use crate::agent::{FirstLine, Outcome, RUN_VARIABLES};
use crate::error::Error;
use crate::url_cache;
use ossc_config::{Config, Environment, Flags, HubClient};
use ossc_load::Destination;
use ossc_sys::command::exit_status;
use ossc_sys::log_file::LogFile;
use ossc_sys::start_state;
use ossc_url_cache::Contents;

/// Why the second model of a command gets neither an agent nor the library.
const FIRST_MODEL_ONLY: &str = "reads can wait in the kernel only for the first model";

/// The `run` process that the user starts. It provides the models of one program, and starts that program.
pub(crate) struct Launcher<'a> {
    pub(crate) flags: &'a Flags,
    pub(crate) environment: &'a Environment,
    /// The options on the command line that take effect only with an agent.
    pub(crate) agent_options: Vec<&'static str>,
    pub(crate) ld_preload: LdPreload,
    /// The variables that the program gets however its models are provided.
    pub(crate) variables: Variables,
    pub(crate) loader: Loader,
    pub(crate) log_file: Option<Arc<LogFile>>,
    /// When `run` started, on the monotonic clock.
    pub(crate) began_ns: u64,
    /// Tells whether an agent's exit status blames the model's source. Another way would then fail too.
    pub(crate) is_source_error: fn(u8) -> bool,
}

/// What the launcher has available to make the program wait for one model.
pub(super) struct Means<'a> {
    pub(super) privileges: Privileges,
    pub(super) ld_preload: LdPreload,
    pub(super) agent_options: &'a [&'static str],
    /// The explanation that the user gets if no agent can be used.
    pub(super) no_agent: NoAgent,
}

impl Means<'_> {
    /// The means for a model other than the first, such as a draft model or an adapter.
    pub(super) fn for_further_model() -> Self {
        Self {
            privileges: Privileges::None,
            ld_preload: LdPreload::Taken,
            agent_options: &[],
            no_agent: NoAgent::Because(FIRST_MODEL_ONLY.to_owned()),
        }
    }
}

/// What is left to do when a model has been provided.
#[derive(Debug)]
enum Next {
    /// Become the program, with these additional environment variables.
    Execute(Variables),
    /// Become the program with the command that the user typed, and load nothing for it.
    ExecuteAlone,
    /// Exit, because the program has exited or must not start.
    Exit(Outcome),
}

impl Launcher<'_> {
    /// Runs the program on its models. Does not return if this process becomes the program.
    pub(crate) fn run(&self, mut model: Model, privileges: Privileges) -> Result<Outcome, Error> {
        warnings::warn_about_settings(self.flags, &model.config);

        // A command may name several models. Provide the first model last, because only that model can use an agent or
        // the library, and providing it may start the program.
        //
        // Providing a companion replaces that URL with a local path, which no longer counts as a model. Going backwards
        // keeps the indexes of the remaining models valid.
        let mut flags = self.flags.clone();
        for model_index in (1..model.config.run.model_count).rev() {
            let mut further = Model::read(&Flags { model_index, ..flags.clone() }, self.environment)?;
            match self.provide(&mut further, Means::for_further_model())? {
                Next::Execute(_) if further.config.run.is_companion => {
                    flags.command = further.config.command_to_start()?
                }
                Next::Execute(_) | Next::ExecuteAlone => {}
                Next::Exit(outcome) => return Ok(outcome),
            }
        }
        let has_replaced_urls = flags.command != self.flags.command;
        if has_replaced_urls {
            model = Model::read(&flags, self.environment)?;
        }

        let no_agent = ways::sudo::why_no_agent(&model.config);
        let means =
            Means { privileges, ld_preload: self.ld_preload, agent_options: &self.agent_options, no_agent };
        match self.provide(&mut model, means)? {
            Next::Execute(variables) => {
                Err(self.execute_with_model(&model, &model.config.command_to_start()?, variables))
            }
            Next::ExecuteAlone => Err(execute(&model.config.command, self.variables.clone())),
            Next::Exit(outcome) => Ok(outcome),
        }
    }

    /// Provides the model for a program that is already running, and is blocked in the preloaded library. This is the
    /// case if the program was started with the OSS Connector's variables.
    pub(crate) fn attach(&self, mut model: Model) -> Result<Outcome, Error> {
        warnings::warn_about_settings(self.flags, &model.config);

        let means = Means {
            privileges: Privileges::None,
            ld_preload: LdPreload::Loaded,
            agent_options: &self.agent_options,
            no_agent: NoAgent::Because("the program waits for it".to_owned()),
        };
        let variables = match self.provide(&mut model, means)? {
            Next::Execute(variables) => {
                serve::begin(&model, &self.loader);
                variables
            }
            Next::ExecuteAlone => Vec::new(),
            Next::Exit(outcome) => return Ok(outcome),
        };

        connector::release_program(&variables)
            .map_err(ossc_sys::Error::context("answer the preloaded library"))?;
        Ok(Outcome::Complete)
    }

    /// Plans the load of a model, and tries the ways that the plan allows until one works.
    fn provide(&self, model: &mut Model, means: Means<'_>) -> Result<Next, Error> {
        let Means { privileges, ld_preload, agent_options, no_agent } = means;

        // A new directory normally starts with hard links to the equal files of other versions. It stays empty if an
        // agent will mount a tmpfs on it.
        let has_tmpfs = model.config.in_memory && privileges != Privileges::None;
        let contents = if has_tmpfs { Contents::Empty } else { Contents::EqualFiles };
        if let Err(error) = model.choose_directory(contents, Some(&self.loader)) {
            return if needs_local_model(&model.config) {
                Err(error)
            } else {
                after_error(&model.config, error)
            };
        }

        let mut reasons = Reasons { no_agent, obstacle: ld_preload.obstacle(&model.config), refusal: None };
        // The warnings and the cleanup below happen once, before the first way that has no agent.
        let mut is_first_without_agent = true;

        let can_preload = reasons.obstacle.is_none();
        let (mut facts, mut plan) = survey(model, privileges, can_preload)?;

        loop {
            let way = choice::choose(&facts, plan);
            if way != Way::Kernel && is_first_without_agent {
                is_first_without_agent = false;
                warnings::warn_about_options(&model.config, agent_options, &facts, plan, &reasons);
                // Keep the program from reading the incomplete files of a load that was abandoned. `Some` means that
                // this user cannot load the model, but the program can fetch it itself.
                if let Some(cause) = withdraw_abandoned_load(&model.config)? {
                    return Ok(start_alone(&model.config, &cause.to_string()));
                }
            }

            let attempt = match way {
                Way::Locks => ways::locks::start(model, &self.loader),
                Way::Library => ways::library::start(model, ld_preload, &self.loader)?,
                Way::Kernel if facts.privileges == Privileges::Sudo => {
                    ways::sudo::start(model, self.is_source_error)?
                }
                Way::Kernel => ways::kernel::start(model, self.log_file.clone())?,
                Way::DownloadFirst => {
                    ways::download_first::start(model, &facts, &reasons.for_download_first(&facts, plan))?
                }
            };
            match attempt {
                Attempt::Ready(variables) => return Ok(Next::Execute(variables)),
                Attempt::Finished(outcome) => return Ok(Next::Exit(outcome)),
                Attempt::Failed(error) => return after_error(&model.config, error),
                Attempt::Exited(status) => return Ok(after_exit(&model.config, status)),
                Attempt::Unavailable(reason) => reasons.record(way, reason),
            }

            if way == Way::Library {
                facts.can_preload = false;
            } else {
                // No agent could start, or the download had to wait for another load, which has changed the directory.
                (facts, plan) = survey(model, Privileges::None, can_preload)?;
            }
        }
    }

    /// Begins the phases that accompany the program, and becomes the program. Returns only if that fails.
    fn execute_with_model(&self, model: &Model, command: &[OsString], mut variables: Variables) -> Error {
        let config = &model.config;
        serve::begin(model, &self.loader);
        self.start_timer(config);
        // Let the program inherit a lock, which keeps a later start from hiding the files of this version.
        program::mark_version_in_use(config);

        variables.extend(config.run.variables.iter().chain(&self.variables).cloned());
        // The loader runs for as long as the program has processes. This variable lets it find these processes,
        // including the workers that `ray start` leaves in the background.
        if serve::is_wanted(config) || config.run.is_ray_node {
            variables.push(program::mark(self.loader.program()));
        }
        execute(command, variables)
    }

    /// Lets the loader log how long the program takes to become ready.
    fn start_timer(&self, config: &Config) {
        // The models of a hub cache may share their blobs, so the timer looks for weights in the whole cache.
        let hub_folder = config.hub_cache.as_ref().and_then(|cache| cache.folder.parent());
        let Ok(folder) = std::path::absolute(hub_folder.unwrap_or(config.folder())) else { return };

        // If the timer cannot start, the only loss is the log line that reports when the program is ready.
        self.loader.begin(Phase::Time { folder: folder.into(), began_ns: self.began_ns }).ok();
    }
}

/// Collects what the choice depends on. Lists the source only if the choice needs that.
pub(super) fn survey(
    model: &mut Model,
    privileges: Privileges,
    can_preload: bool,
) -> Result<(Facts, Option<PlanFacts>), Error> {
    let facts = facts::collect(&model.config, privileges, can_preload);
    let plan = if facts.needs_plan() { model.plan()? } else { None };
    Ok((facts, plan))
}

/// Whether the program can get its model without ossc: through a hub's client, or from the URL in its command.
fn is_load_optional(config: &Config) -> bool {
    config.hub_client() != HubClient::None || config.run.can_read_url
}

/// Whether the program must not be left to fetch its URL, because the start is offline. The URL of an adapter is the
/// program's own business.
pub(super) fn needs_local_model(config: &Config) -> bool {
    config.offline && !config.run.is_companion
}

/// Whether the program starts although its load has failed with this error.
pub(super) fn may_start_alone(config: &Config, error: &Error) -> bool {
    !matches!(error, Error::Interrupted(_)) && is_load_optional(config)
}

/// Decides how to continue after a failed load: starts the program without a load if possible, and otherwise fails.
fn after_error(config: &Config, error: Error) -> Result<Next, Error> {
    if !may_start_alone(config, &error) {
        return Err(error);
    }
    Ok(start_alone(config, &url_cache::explain(&error)))
}

/// Like [`after_error`], for a load that failed in another process. That process has logged its error, and has exited
/// with `status`.
fn after_exit(config: &Config, status: u8) -> Next {
    if is_load_optional(config) {
        start_alone(config, "ossc cannot get the model")
    } else {
        Next::Exit(Outcome::CommandExited(exit_status(status)))
    }
}

/// Tells the user that the program starts without a load, and why.
fn start_alone(config: &Config, cause: &str) -> Next {
    let line =
        if config.run.is_companion { FirstLine::UrlKept { cause } } else { FirstLine::Alone { cause } };
    line.log(config);

    Destination::of(config).withdraw_killed_load(config);
    Next::ExecuteAlone
}

/// Replaces this process with the program, which also receives these variables. Returns only if that fails.
pub(crate) fn execute(words: &[OsString], variables: Variables) -> Error {
    let program = words.first().cloned().unwrap_or_default();
    let mut command = Command::new(&program);
    command.args(words.iter().skip(1)).envs(variables);
    for name in RUN_VARIABLES {
        command.env_remove(name);
    }

    let source = start_state::restore(&mut command).exec();
    Error::Command { program: program.to_string_lossy().into_owned(), source }
}
