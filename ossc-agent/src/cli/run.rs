//! `ossc-agent run`: starts a program on a model, in the best way available.
//!
//! Behind a gate, this process stays the parent of the program, because incomplete files must be hidden after its
//! end. In every other way this process becomes the program, which then has the process id, too.

mod hints;

use std::ffi::OsString;
use std::fmt::Display;
use std::io::ErrorKind;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;

use clap::Args;

use super::agent_options::agent_options;
use super::exit::{self, Exit};
use super::logging;
use super::message::print_message;
use crate::agent::{self, Error, Outcome, StartMode};
use crate::run::{self, Facts, Privileges, Strategy, readahead, sudo};
use ossc_base::error_chain;
use ossc_config::{AccessFlags, Config, Environment, Flags, Process};
use ossc_load::Error as LoadError;
use ossc_load::download::DownloadOptions;
use ossc_modeldir::UsageLock;
use ossc_status::Terminal;
use ossc_sys::log_file::LogFile;
use ossc_sys::{privileges, start_state};

pub(super) use hints::{suggest_for, suggest_without_privileges};

/// Arguments of `ossc-agent run`.
#[derive(Debug, Args)]
#[command(mut_args = select, override_usage = "ossc-agent run [OPTIONS] PROGRAM [ARGS]...")]
pub(super) struct Run {
    /// Run only the agent as root, so that reads wait in the kernel
    #[arg(long)]
    sudo: bool,

    #[command(flatten)]
    access: AccessFlags,
}

/// Shows the options of a load, and takes the program without a `--` in front of it.
fn select(flag: clap::Arg) -> clap::Arg {
    if flag.get_id() != "command" {
        let is_useless = flag.get_id() == "exit_when_complete";
        return flag.hide(is_useless);
    }
    let flag = flag.last(false).trailing_var_arg(true).required(true).hide(false);
    flag.value_name("PROGRAM").help("The program and its arguments, such as: vllm serve Qwen/Qwen3-8B")
}

impl Run {
    /// Runs the subcommand.
    pub(super) fn run(self) -> Exit {
        let environment = Environment::from_process().without_foreign_source();
        let flags = Flags { process: Process::of_run(&environment), ..self.access.0 };
        if matches!(flags.process, Process::RunReadahead(_)) {
            ossc_sys::process::lower_priority();
        }
        if let Err(source) = privileges::set_nondumpable() {
            return exit::of_system("keep memory out of core files", source, false);
        }
        match (flags.process, ossc_config::warmup(&flags, &environment)) {
            // Without that process, the program only starts more slowly.
            (Process::Run, Some(_)) if readahead::start_records().is_some() => {
                run::spawn_beside(Process::RunReadahead(std::process::id()), Stdio::null()).ok();
            }
            (Process::RunReadahead(program), log) => {
                privileges::wipe_env_vars(&ossc_config::secret_variables());
                let _log = log.map(|log| logging::start_brief(&log, flags.log_level.is_some()));
                if let Err(error) = readahead::read_ahead(&flags.command, program, readahead::log) {
                    let error = error_chain(&error);
                    tracing::info!(
                        event = "start_record_not_saved",
                        error,
                        "the next start cannot use this one's record"
                    );
                }
                return Exit::SUCCESS;
            }
            _ => {}
        }
        let config = match ossc_config::resolve(&flags, &environment) {
            Ok(config) => config,
            // A file of the settings may have changed since the launcher has read it. Only the launcher starts the program.
            Err(error)
                if flags.process != Process::Run
                    || !error.is_no_model() && names_a_source(&flags, &environment) =>
            {
                return exit::report(&error.into(), false);
            }
            Err(error) => {
                print_message(format_args!("starting the program without ossc: {}", error_chain(&error)));
                return execute(&flags.command, false);
            }
        };
        if config.process != Process::Run {
            // Only the launcher passes them on to the program.
            privileges::wipe_env_vars(&ossc_config::secret_variables());
        }
        let log = match logging::start_brief(&config.log, flags.log_level.is_some()) {
            Ok(log) => log,
            Err(error) => return exit::report(&error, false),
        };
        Terminal::set_shared(true);
        warn_of_ignored_model_dir(&flags, &config);
        let privileges = match ossc_gate::new_group() {
            Ok(_) => Privileges::Own,
            Err(_) if self.sudo => Privileges::Sudo,
            Err(_) => Privileges::None,
        };
        let agent_options = agent_options(&flags).collect();
        let launch = Launch { agent_options, options: run::download_options(&config), config, log };
        launch.start(privileges, "use --sudo to start it during the download")
    }
}

/// `ossc-agent elevate`.
pub(super) fn elevate() -> Exit {
    let failed = |source| {
        exit::of_system("start the agent with the settings of `ossc-agent run --sudo`", source, false)
    };
    sudo::elevate().map_or_else(failed, |()| Exit::SUCCESS)
}

/// Whether the caller has named the model by a setting, so that a mistake in the settings is the caller's to correct.
fn names_a_source(flags: &Flags, environment: &Environment) -> bool {
    let is_set = |name: &&str| environment.get(name).is_some();
    !flags.from.is_empty() || flags.config.is_some() || ["OSSC_FROM", "OSS_PATH"].iter().any(is_set)
}

/// An engine looks for a model that it is given by name in the cache only.
fn warn_of_ignored_model_dir(flags: &Flags, config: &Config) {
    let is_ignored = config.process == Process::Run && config.hub_cache.is_some();
    if let Some(dir) = flags.model_dir.as_ref().filter(|dir| is_ignored && **dir != config.files.model_dir) {
        tracing::warn!(
            event = "option_ignored",
            "--model-dir has no effect here: the program reads a model by its name from the cache; add --from {}, and give the program {} \
             in place of the name",
            config.url(),
            dir.display()
        );
    }
}

/// A program that has not been started yet.
struct Launch {
    config: Config,
    options: DownloadOptions,
    /// Options of the command line that only a strategy with an agent follows.
    agent_options: Vec<&'static str>,
    log: Option<Arc<LogFile>>,
}

impl Launch {
    /// Carries out the strategy for these privileges. `advice` says why readers cannot wait, or what would hold them.
    fn start(&self, privileges: Privileges, advice: &str) -> Exit {
        let config = &self.config;
        let strategy = run::choose(Facts::of(config, privileges));
        if !matches!(strategy, Strategy::Gate | Strategy::Sudo | Strategy::Downloader(_)) {
            if config.in_memory {
                tracing::warn!(event = "in_memory_ignored", "--in-memory has no effect here: {advice}");
            }
            for option in &self.agent_options {
                tracing::warn!(event = "option_ignored", "{option} has no effect here: {advice}");
            }
            match run::withdraw_abandoned_load(config) {
                Ok(None) => {}
                Ok(Some(obstacle)) => return self.alone(obstacle),
                Err(error) => return self.report(&error),
            }
        }
        let join = || agent::join_load(&config.files.model_dir);
        // The downloader of this `run` does not count as another load.
        let joined = (strategy == Strategy::Locks).then(join);
        match strategy {
            Strategy::Gate => return self.with_gate(),
            Strategy::Sudo => return self.with_sudo(),
            Strategy::Downloader(program) => return self.download_beside(program),
            Strategy::Offline => {
                if let Err(error) = ossc_load::Destination::of(config).check_offline(config) {
                    return self.report(&error.into());
                }
                StartMode::Present.announce("offline; starting the program on the local files");
            }
            Strategy::Join => StartMode::announce_other_load(&config.url()),
            Strategy::Locks => {
                if let Err(source) = run::start_downloader() {
                    return self.fail(&ossc_sys::Error::context("start the download")(source).into());
                }
            }
            Strategy::DownloadFirst => {
                Terminal::set_shared(false);
                match run::download_or_join(config, self.options, advice) {
                    Ok(Outcome::Interrupted(signal)) => return end_like(ExitStatus::from_raw(signal as i32)),
                    Ok(_) => {}
                    Err(error) => return self.fail(&error),
                }
            }
        }
        let _joined = joined.unwrap_or_else(join);
        execute(&config.command, self.log.is_none())
    }

    fn with_gate(&self) -> Exit {
        let mut has_started = false;
        match agent::run(&self.config, agent::ListenFds::none(), self.log.clone(), &mut has_started) {
            Ok(Outcome::CommandExited(status)) => end_like(status),
            Ok(outcome) => Exit::from(outcome),
            // The launcher joins the other load, or reports this error.
            Err(error @ Error::Load(LoadError::ModelDir(ossc_modeldir::Error::Busy { .. })))
                if !has_started && self.config.process != Process::Run =>
            {
                exit::of_error(&error)
            }
            Err(error) if has_started || self.config.process != Process::Run => self.report(&error),
            Err(
                error @ Error::Load(
                    LoadError::Origin(_)
                    | LoadError::ListingTimeout { .. }
                    | LoadError::IncompleteUpdate { .. },
                ),
            ) => self.fail(&error),
            Err(error) => {
                self.start(Privileges::None, &format!("readers cannot wait: {}", error_chain(&error)))
            }
        }
    }

    fn with_sudo(&self) -> Exit {
        match sudo::ElevatedAgent::start() {
            Ok(agent) => agent.run(&self.config).map_or_else(|error| self.report(&error), end_like),
            // The agent has reported the cause.
            Err(sudo::Failure::Exited(status)) if Exit::of_program(status).is_of_origin() => {
                if self.config.is_load_optional() {
                    self.alone("the agent cannot get the model")
                } else {
                    Exit::of_program(status)
                }
            }
            Err(sudo::Failure::Exited(_)) if UsageLock::is_held(&self.config.files.model_dir) => {
                self.start(Privileges::None, "another process is loading this model")
            }
            Err(failure) => self.start(Privileges::None, &error_chain(&failure).to_string()),
        }
    }

    /// The work of the downloader.
    fn download_beside(&self, program: u32) -> Exit {
        let Some(cache) = &self.config.hub_cache else { return Exit::USAGE };
        match run::download_behind_locks(&self.config, self.options, cache, program) {
            Ok(()) => {}
            Err(Error::Load(LoadError::ModelDir(ossc_modeldir::Error::Busy { .. }))) => {
                StartMode::announce_other_load(&self.config.url())
            }
            Err(error) => {
                StartMode::Alone.announce(format_args!(
                    "the program downloads the model itself: {}",
                    error_chain(&error)
                ));
                return exit::of_error(&error);
            }
        }
        Exit::SUCCESS
    }

    /// Starts the program if it can fetch the model itself, and reports the error otherwise.
    fn fail(&self, error: &Error) -> Exit {
        if self.config.is_load_optional() { self.alone(error_chain(error)) } else { self.report(error) }
    }

    fn report(&self, error: &Error) -> Exit {
        report(error, self.log.is_none())
    }

    fn alone(&self, reason: impl Display) -> Exit {
        StartMode::Alone.announce(format_args!("starting the program without ossc: {reason}"));
        execute(&self.config.command, self.log.is_none())
    }
}

/// Replaces this process by the program. Returns only if that fails.
fn execute(words: &[OsString], log_on_stderr: bool) -> Exit {
    let Some((program, arguments)) = words.split_first() else { return Exit::USAGE };
    let source = start_state::restore(Command::new(program).args(arguments)).exec();
    report(&Error::Command { program: program.to_string_lossy().into_owned(), source }, log_on_stderr)
}

fn report(error: &Error, log_on_stderr: bool) -> Exit {
    let exit = exit::report(error, log_on_stderr);
    hints::suggest_for_missing_program(error, &std::env::args_os().collect::<Vec<_>>());
    match error {
        Error::Command { source, .. } if source.kind() != ErrorKind::NotFound => Exit::NOT_EXECUTABLE,
        _ => exit,
    }
}

/// Ends this process as the program has ended. A shell ends its script only if SIGINT has killed the process that it waits for.
fn end_like(status: ExitStatus) -> Exit {
    if let Some(signal) = status.signal() {
        ossc_sys::process::end_by_signal(signal);
    }
    Exit::from(Outcome::CommandExited(status))
}
