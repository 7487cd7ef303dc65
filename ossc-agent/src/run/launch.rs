//! Carries out the strategy of `run`, and starts the program.
//!
//! Behind an agent, this process stays the parent of the program, because incomplete files must be hidden after its
//! end. In every other way this process becomes the program, which then has the process id, too.

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use super::abandoned_load::withdraw_abandoned_load;
use super::other_load::{Provided, download_or_join};
use super::preload::library::{LdPreload, Variables};
use super::role::Role;
use super::strategy::{Facts, Privileges, Strategy};
use super::{cache_entries, downloader, preload, sudo, url_version};
use crate::agent::dependents::join_load;
use crate::agent::{self, ListenFds, Outcome, RUN_VARIABLES, StartMode};
use crate::error::{Error, LoadError};
use ossc_base::error_chain;
use ossc_config::{Config, Environment, HubClient, OnChange, WaitMode};
use ossc_load::Destination;
use ossc_modeldir::UsageLock;
use ossc_status::Terminal;
use ossc_sys::command::exit_status;
use ossc_sys::log_file::LogFile;
use ossc_sys::start_state;

/// Why the program does not wait in the kernel for a further model.
const FIRST_ONLY: &str = "only the first model can be loaded by an agent";

/// A program that has not been started yet.
pub(crate) struct Launch {
    pub(crate) config: Config,
    /// Index of its model among those that the command names.
    pub(crate) model: usize,
    /// Options of the command line that only an agent follows.
    pub(crate) agent_options: Vec<&'static str>,
    pub(crate) ld_preload: LdPreload,
    pub(crate) log: Option<Arc<LogFile>>,
    /// Whether an agent's exit status says that no load can get the model from its source.
    pub(crate) is_of_source: fn(u8) -> bool,
}

impl Launch {
    /// Runs the program on its model. Does not return if this process becomes the program. `advice` says why readers cannot wait
    /// in the kernel, or what would hold them there.
    pub(crate) fn start(&mut self, privileges: Privileges, advice: &str) -> Result<Outcome, Error> {
        let strategy = Facts::of(&self.config, privileges).choose();
        // Beside the downloader for the library, this process may still have to download first.
        if let Strategy::Load(waiter) | Strategy::Sudo(waiter) = strategy
            && waiter != WaitMode::Preload
        {
            self.config.load.wait_mode = waiter;
        }
        let unprivileged = match strategy {
            Strategy::Load(WaitMode::Kernel(_) | WaitMode::AgentLocks) => return self.with_agent(),
            Strategy::Sudo(_) => return self.with_sudo(),
            _ => self.without_agent(strategy, advice),
        };
        unprivileged?.map_or_else(|| Err(execute(&self.config.command)), Ok)
    }

    /// Executes `run` again with the version of the URL in the command, if that is still to be chosen.
    pub(crate) fn choose_version(&self) -> Result<(), Error> {
        let Some(cache) = &self.config.url_cache else { return Ok(()) };
        let Err(error) = url_version::choose_and_execute(&self.config, cache);
        if self.config.offline || matches!(error, Error::Interrupted(_)) {
            Err(error)
        } else {
            self.fall_back(error)
        }
    }

    /// Provides a model besides the first one, which alone may get an agent.
    pub(crate) fn provide(&self) -> Result<(), Error> {
        let strategy = Facts::of(&self.config, Privileges::None).choose();
        if !matches!(strategy, Strategy::Load(WaitMode::Launcher(_))) {
            return self.without_agent(strategy, FIRST_ONLY).map(drop);
        }
        // In a child, because a process can install the signal handlers of a load only once.
        let (name, role) = Role::Downloader(std::process::id(), self.model).variable();
        let child = |path| Command::new(path).args(std::env::args_os().skip(1)).env(name, role).status();
        std::env::current_exe().and_then(child).map_err(ossc_sys::Error::context("start the download"))?;
        std::mem::forget(join_load(&self.config.files.model_dir));
        Ok(())
    }

    /// The work of the downloader for the process `program`.
    pub(crate) fn download(self, program: u32) -> Result<Outcome, Error> {
        if self.config.hub_client() != HubClient::Locking {
            let strategy = Strategy::Load(self.config.wait_mode);
            return Ok(self.without_agent(strategy, FIRST_ONLY)?.unwrap_or(Outcome::Complete));
        }
        downloader::download(self.config, program);
        Ok(Outcome::Complete)
    }

    /// The work of the downloader for the preloaded library of the process `program`.
    pub(crate) fn download_for_library(mut self, program: u32) -> Result<Outcome, Error> {
        let of_user = Environment::from_process()
            .state_home()
            .filter(|_| self.config.state_dir == *ossc_config::DEFAULT_STATE_DIR);
        if let Some(home) = of_user {
            self.config.load.state_dir = home.join("ossc");
        }
        self.config.load.wait_mode = WaitMode::Preload;
        preload::downloader::download(self.config, program).map(|()| Outcome::Complete)
    }

    /// The work of the agent that sudo has started for the process `launcher`.
    pub(crate) fn serve(&mut self, launcher: u32, has_started: &mut bool) -> Result<Outcome, Error> {
        let config = &mut self.config;
        config.load.wait_mode = Facts::of(config, Privileges::Own).behind_agent();
        config.load.caller = Environment::from_process().sudo_caller();
        config.load.hub_cache.iter_mut().for_each(|cache| cache.has_user_umask = true);
        if !config.is_takeover_deadline_given {
            // sudo has forgotten the password, so no agent follows, unless this one executes itself again for a changed object.
            config.takeover_deadline =
                Duration::from_secs(if config.on_change == OnChange::Restart { 10 } else { 0 });
        }
        agent::run(config, Some(launcher), ListenFds::none(), self.log.clone(), has_started)
    }

    /// Returns when the program may start, or with the signal that keeps it from starting.
    fn without_agent(&self, strategy: Strategy, advice: &str) -> Result<Option<Outcome>, Error> {
        let config = &self.config;
        if config.in_memory {
            tracing::warn!(event = "in_memory_ignored", "--in-memory has no effect here: {advice}");
        }
        for option in &self.agent_options {
            tracing::warn!(event = "option_ignored", "{option} has no effect here: {advice}");
        }
        if let Some(obstacle) = withdraw_abandoned_load(config)? {
            return self.do_without(obstacle).map(|()| None);
        }
        // The program inherits the descriptor.
        let join = || std::mem::forget(join_load(&config.files.model_dir));
        let library = match strategy {
            Strategy::Offline => {
                Destination::of(config).check_offline(config)?;
                StartMode::Present.announce("offline; starting the program on the local files");
                join();
                return Ok(None);
            }
            Strategy::Join => {
                StartMode::announce_other_load(&config.url());
                join();
                return Ok(None);
            }
            Strategy::Load(WaitMode::DownloadLocks) => {
                // First, because the downloader of this `run` does not count as another load.
                join();
                return downloader::start(self.model).or_else(|error| self.fall_back(error)).map(|()| None);
            }
            Strategy::Load(WaitMode::Preload) => {
                self.ld_preload.prepare(config).map_err(|reason| format!("{reason}; {advice}"))
            }
            Strategy::Load(_) | Strategy::Sudo(_) => Err(advice.to_owned()),
        };
        Terminal::set_shared(false);
        match download_or_join(config, library) {
            Ok(Provided::Files(variables)) if variables.is_empty() => Ok(None),
            Ok(Provided::Files(variables)) => Err(execute_with(&config.command, variables)),
            Ok(Provided::Interrupted(signal)) => {
                Ok(Some(Outcome::CommandExited(ExitStatus::from_raw(signal as i32))))
            }
            Ok(Provided::Failed(status)) => self.without_source(status).map(Some),
            Err(error) => self.fall_back(error).map(|()| None),
        }
    }

    /// Another process of `run` has reported why it cannot get the model, and has ended with this status.
    fn without_source(&self, status: u8) -> Result<Outcome, Error> {
        if !self.is_load_optional() {
            return Ok(Outcome::CommandExited(exit_status(status)));
        }
        self.do_without("the agent cannot get the model")?;
        Err(execute(&self.config.command))
    }

    fn with_agent(&mut self) -> Result<Outcome, Error> {
        let mut has_started = false;
        match agent::run(&self.config, None, ListenFds::none(), self.log.clone(), &mut has_started) {
            Err(error) if has_started => Err(error),
            Err(
                error @ Error::Load(
                    LoadError::Origin(_)
                    | LoadError::ModelDir(ossc_modeldir::Error::NoSpace { .. })
                    | LoadError::ListingTimeout { .. }
                    | LoadError::IncompleteUpdate { .. },
                ),
            ) => self.fall_back(error).and_then(|()| Err(execute(&self.config.command))),
            Err(error) => {
                self.start(Privileges::None, &format!("readers cannot wait: {}", error_chain(&error)))
            }
            outcome => outcome,
        }
    }

    fn with_sudo(&mut self) -> Result<Outcome, Error> {
        match sudo::ElevatedAgent::start() {
            Ok(agent) => agent.run(&self.config).map(Outcome::CommandExited),
            Err(sudo::Failure::Exited(status)) if (self.is_of_source)(status) => self.without_source(status),
            Err(sudo::Failure::Exited(_)) if UsageLock::is_held(&self.config.files.model_dir) => {
                self.start(Privileges::None, "another process is loading this model")
            }
            Err(failure) => self.start(Privileges::None, &error_chain(&failure)),
        }
    }

    fn is_load_optional(&self) -> bool {
        self.config.hub_client() != HubClient::None || self.config.command_with_url.is_some()
    }

    /// Succeeds if the program can do without the load that has failed.
    fn fall_back(&self, error: Error) -> Result<(), Error> {
        if !self.is_load_optional() {
            return Err(error);
        }
        self.do_without(cache_entries::explain(&error))
    }

    /// Says why there is no load. A program that names a URL starts here, unchanged.
    fn do_without(&self, reason: impl Display) -> Result<(), Error> {
        StartMode::Alone.announce(format_args!("starting the program without ossc: {reason}"));
        self.config.command_with_url.as_ref().map_or(Ok(()), |typed| Err(execute(typed)))
    }
}

/// Replaces this process by the program. Returns only if that fails.
pub(crate) fn execute(words: &[OsString]) -> Error {
    execute_with(words, Vec::new())
}

fn execute_with(words: &[OsString], variables: Variables) -> Error {
    let program = words.first().cloned().unwrap_or_default();
    let mut command = Command::new(&program);
    command.args(words.iter().skip(1)).envs(variables);
    for name in RUN_VARIABLES {
        command.env_remove(name);
    }
    let source = start_state::restore(&mut command).exec();
    Error::Command { program: program.to_string_lossy().into_owned(), source }
}
