//! Carries out the strategy of `run`, and starts the program.
//!
//! Behind an agent, this process stays the parent of the program, because incomplete files must be hidden after its
//! end. In every other way this process becomes the program, which then has the process id, too.

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use super::abandoned_load::withdraw_abandoned_load;
use super::other_load::{Provided, download_or_join, start_in_memory};
use super::preload::connector;
use super::preload::library::{LdPreload, Variables};
use super::role::Role;
use super::strategy::{LaunchFacts, Privileges, Strategy, Unprivileged};
use super::url_version::Contents;
use super::{cache_entries, downloader, oom_watcher, program, ready, seeder, sudo, url_version};
use crate::agent::dependents::join_load;
use crate::agent::{self, Launcher, ListenFds, Outcome, RUN_TARGET, RUN_VARIABLES, StartMode};
use crate::error::{Error, LoadError};
use ossc_base::error_chain;
use ossc_config::{Config, Environment, Flags, HubClient, RunProcess};
use ossc_load::{Plan, Purpose};
use ossc_modeldir::UsageLock;
use ossc_origin::Observers;
use ossc_status::Terminal;
use ossc_sys::command::exit_status;
use ossc_sys::log_file::LogFile;
use ossc_sys::memory::OomCounter;
use ossc_sys::start_state;

/// Why the program does not wait in the kernel for a further model.
const FIRST_ONLY: &str = "reads can wait in the kernel only for the first model";

/// A program that has not been started yet.
pub(crate) struct Launch<'a> {
    pub(crate) config: &'a Config,
    /// The flags of `config`, which also select one of the models that the command names.
    pub(crate) flags: &'a Flags,
    pub(crate) environment: &'a Environment,
    /// Options of the command line that only an agent follows.
    pub(crate) agent_options: Vec<&'static str>,
    pub(crate) ld_preload: LdPreload,
    pub(crate) log: Option<Arc<LogFile>>,
    /// Whether an agent's exit status says that no load can get the model from its source.
    pub(crate) is_source_error: fn(u8) -> bool,
}

/// What is left to do when a strategy has been carried out.
#[derive(Debug)]
enum Next {
    /// This process becomes the program, which finds its model and gets these further variables.
    Execute(Variables),
    /// This process becomes the program as it was typed, without a load.
    ExecuteAlone,
    /// The program has ended, or must not start.
    Exit(Outcome),
}

impl Launch<'_> {
    /// Runs the program on its model. Does not return if this process becomes the program. `advice` says why readers
    /// cannot wait in the kernel, or what would hold them there.
    pub(crate) fn start(&self, privileges: Privileges, advice: &str) -> Result<Outcome, Error> {
        let next = if let Some(cache) = &self.config.run.url_cache {
            let has_tmpfs = self.config.in_memory && privileges != Privileges::None;
            let contents = if has_tmpfs { Contents::Empty } else { Contents::EqualFiles };
            // Executes `run` again with the version of the URL in the command.
            let Err(error) = url_version::choose_and_execute(self.config, cache, contents);
            if self.config.offline || matches!(error, Error::Interrupted(_)) {
                return Err(error);
            }
            self.fall_back(error)
        } else {
            if self.config.run.has_other_nodes && self.config.peers.is_none() {
                tracing::info!(
                    target: RUN_TARGET,
                    event = "peers_suggested",
                    "each node reads the whole model from the store; with the same OSSC_PEERS_KEY on all nodes, they read it once together"
                );
            }
            (1..self.config.run.model_count).try_for_each(|model| self.provide_further(model))?;
            let counter = OomCounter::find();
            let (earlier_kills, next) = (counter.kills(), self.carry_out(privileges, advice));
            // The agent's tmpfs has had the model for the whole life of the program.
            let has_tmpfs = self.config.in_memory && privileges != Privileges::None;
            if has_tmpfs && matches!(next, Ok(Next::Exit(_))) && counter.kills() > earlier_kills {
                oom_watcher::report();
            }
            next
        };
        let command = &self.config.command;
        let (words, variables) = match next? {
            Next::Execute(mut variables) => {
                seeder::start(self.config);
                ready::start_timer();
                program::mark_version_in_use(self.config);
                variables.extend(self.config.run.variables.iter().cloned());
                variables
                    .extend((self.config.peers.is_some() || self.config.run.is_ray_node).then(program::mark));
                (command, variables)
            }
            Next::ExecuteAlone => (self.config.run.command_with_url.as_ref().unwrap_or(command), Vec::new()),
            Next::Exit(outcome) => return Ok(outcome),
        };
        Err(execute(words, variables))
    }

    /// Chooses the strategy for the first model, and carries it out. Called again without privileges if an agent fails.
    fn carry_out(&self, privileges: Privileges, advice: &str) -> Result<Next, Error> {
        let facts = LaunchFacts::of(self.config);
        let of_agent = || {
            ossc_config::resolve(
                &Flags { process: RunProcess::Agent, ..self.flags.clone() },
                self.environment,
            )
        };
        match facts.choose(privileges) {
            Strategy::Agent => self.with_agent(&of_agent()?, facts),
            Strategy::Sudo => self.with_sudo(&of_agent()?),
            Strategy::NoAgent(way) => self.without_agent(way, advice),
        }
    }

    /// Provides the model of a program that runs already, and waits in its library.
    pub(crate) fn attach(&self) -> Result<Outcome, Error> {
        let variables = match self.carry_out(Privileges::None, "the program waits for it")? {
            Next::Execute(variables) => {
                seeder::start(self.config);
                variables
            }
            Next::ExecuteAlone => Vec::new(),
            Next::Exit(outcome) => return Ok(outcome),
        };
        connector::release_program(&variables)
            .map_err(ossc_sys::Error::context("answer the preloaded library"))?;
        Ok(Outcome::Complete)
    }

    /// Provides a model besides the first one, which alone may get an agent.
    fn provide_further(&self, model_index: usize) -> Result<(), Error> {
        let flags = Flags { model_index, ..self.flags.clone() };
        let config = ossc_config::resolve(&flags, self.environment)?;
        Launch { config: &config, flags: &flags, agent_options: Vec::new(), log: self.log.clone(), ..*self }
            .provide()
    }

    fn provide(&self) -> Result<(), Error> {
        let way = LaunchFacts::of(self.config).without_agent();
        if way != Unprivileged::Download {
            return self.without_agent(way, FIRST_ONLY).map(drop);
        }
        // In a child, because a process can install the signal handlers of a load only once.
        let (name, role) = Role::Downloader(std::process::id(), self.flags.model_index).variable();
        let child = |path| Command::new(path).args(std::env::args_os().skip(1)).env(name, role).status();
        std::env::current_exe().and_then(child).map_err(ossc_sys::Error::context("start the download"))?;
        std::mem::forget(join_load(&self.config.files.model_dir));
        Ok(())
    }

    /// The work of the downloader for the process `program`.
    pub(crate) fn download(&self, program: u32) -> Result<Outcome, Error> {
        if self.config.hub_client() == HubClient::Locking {
            downloader::download(self.config, program);
        } else if let Next::Exit(outcome) = self.without_agent(Unprivileged::Download, FIRST_ONLY)? {
            return Ok(outcome);
        }
        Ok(Outcome::Complete)
    }

    /// The work of the agent that sudo has started for the process `launcher`.
    pub(crate) fn serve(&self, launcher: u32, has_started: &mut bool) -> Result<Outcome, Error> {
        let launcher = Launcher { pid: Some(launcher), takes_plan: None };
        let outcome = agent::run(self.config, launcher, ListenFds::none(), self.log.clone(), has_started)?;
        Ok(outcome.unwrap_or(Outcome::Stopped))
    }

    /// Returns when the program may start, or with the signal that keeps it from starting.
    fn without_agent(&self, way: Unprivileged, advice: &str) -> Result<Next, Error> {
        let config = self.config;
        // The downloader of the library serves only the first model.
        let is_first_of_hub = config.hub_cache.is_some() && self.flags.model_index == 0;
        let library = match way {
            Unprivileged::Preload => {
                self.ld_preload.prepare(config).map_err(|reason| format!("{reason}; {advice}"))
            }
            Unprivileged::Locks | Unprivileged::Download if is_first_of_hub => {
                self.ld_preload.prepare(config)
            }
            _ => Err(advice.to_owned()),
        };
        if let (true, Err(reason)) = (config.in_memory, &library) {
            tracing::warn!(event = "in_memory_ignored", "--in-memory has no effect here: {reason}");
        }
        for option in
            self.agent_options.iter().filter(|option| **option != "--expire-time" || library.is_err())
        {
            tracing::warn!(event = "option_ignored", "{option} has no effect here: {advice}");
        }
        if let Some(obstacle) = withdraw_abandoned_load(config)? {
            return Ok(do_without(obstacle));
        }
        match way {
            Unprivileged::Offline => {
                let plan = ossc_load::plan(config, Purpose::LocalFiles, Observers::default());
                ossc_load::runtime()?.block_on(plan)?.use_local_files()?;
                StartMode::announce_local_files(config);
            }
            Unprivileged::Join => StartMode::announce_other_load(&config.url()),
            Unprivileged::Locks => {
                let variables = library.ok().filter(|_| ossc_load::may_need_library(config));
                if let Some(provided) =
                    variables.map(|it| start_in_memory(config, &it)).transpose()?.flatten()
                {
                    return Ok(self.after(provided));
                }
            }
            Unprivileged::Preload | Unprivileged::Download => {
                Terminal::set_shared(false);
                let provided = download_or_join(config, library, advice);
                return provided.map(|provided| self.after(provided)).or_else(|error| self.fall_back(error));
            }
        }
        // The program inherits the descriptor. It comes before the downloader, which does not count as another load.
        std::mem::forget(join_load(&config.files.model_dir));
        if way == Unprivileged::Locks
            && let Err(error) = downloader::start(self.flags.model_index)
        {
            return self.fall_back(error);
        }
        Ok(Next::Execute(Vec::new()))
    }

    /// What follows the wait for the preloaded library, or for a download.
    fn after(&self, provided: Provided) -> Next {
        match provided {
            Provided::Files(variables) => Next::Execute(variables),
            Provided::Interrupted(signal) => {
                Next::Exit(Outcome::CommandExited(ExitStatus::from_raw(signal as i32)))
            }
            Provided::Failed(status) => self.without_source(status),
        }
    }

    /// Another process of `run` has reported why it cannot get the model, and has ended with this status.
    fn without_source(&self, status: u8) -> Next {
        if self.is_load_optional() {
            do_without("ossc cannot get the model")
        } else {
            Next::Exit(Outcome::CommandExited(exit_status(status)))
        }
    }

    fn with_agent(&self, config: &Config, facts: LaunchFacts) -> Result<Next, Error> {
        let takes_plan =
            |plan: &Plan<'_>| facts.prefers_library(plan) && self.ld_preload.prepare(config).is_ok();
        let (launcher, mut has_started) = (Launcher { pid: None, takes_plan: Some(&takes_plan) }, false);
        match agent::run(config, launcher, ListenFds::none(), self.log.clone(), &mut has_started) {
            Ok(Some(outcome)) => Ok(Next::Exit(outcome)),
            Ok(None) => self.carry_out(Privileges::None, "with --on-disk, reads wait in the kernel"),
            Err(error) if has_started => Err(error),
            Err(
                error @ Error::Load(
                    LoadError::Origin(_)
                    | LoadError::ModelDir(ossc_modeldir::Error::NoSpace { .. })
                    | LoadError::ListingTimeout { .. }
                    | LoadError::IncompleteUpdate { .. },
                ),
            ) => self.fall_back(error),
            Err(error) => {
                self.carry_out(Privileges::None, &format!("readers cannot wait: {}", error_chain(&error)))
            }
        }
    }

    fn with_sudo(&self, config: &Config) -> Result<Next, Error> {
        match sudo::ElevatedAgent::start() {
            Ok(agent) => agent.run(config).map(Outcome::CommandExited).map(Next::Exit),
            Err(sudo::Failure::Exited(status)) if (self.is_source_error)(status) => {
                Ok(self.without_source(status))
            }
            Err(sudo::Failure::Exited(_)) if UsageLock::is_held(&self.config.files.model_dir) => {
                self.carry_out(Privileges::None, "another process is loading this model")
            }
            Err(failure) => self.carry_out(Privileges::None, &error_chain(&failure)),
        }
    }

    fn is_load_optional(&self) -> bool {
        self.config.hub_client() != HubClient::None || self.config.run.command_with_url.is_some()
    }

    /// Succeeds if the program can do without the load that has failed.
    fn fall_back(&self, error: Error) -> Result<Next, Error> {
        if self.is_load_optional() { Ok(do_without(cache_entries::explain(&error))) } else { Err(error) }
    }
}

/// Says why the program starts without a load.
fn do_without(reason: impl Display) -> Next {
    StartMode::Alone.announce(format_args!("starting the program without ossc: {reason}"));
    Next::ExecuteAlone
}

/// Replaces this process by the program, which also gets these variables. Returns only if that fails.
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
