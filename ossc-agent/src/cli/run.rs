//! `ossc-agent run`: starts a program on a model, in the best way available.
//!
//! With privileges or `--sudo`, this process stays the parent of the program, because incomplete files must be hidden after its
//! end. In every other way this process becomes the program, which then has the process id, too.

mod hints;
mod sudo;

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use clap::Args;

use super::exit::{self, Exit};
use super::logging;
use super::message::print_message;
use crate::agent::{self, Error, Outcome, RUN_TARGET, Way};
use ossc_base::{ByteSize, error_chain};
use ossc_config::{AccessFlags, Config, Environment, Flags, Hub, Role};
use ossc_status::Terminal;
use ossc_sys::{privileges, start_state};

pub(super) use hints::{suggest_for, suggest_without_privileges};
pub(super) use sudo::elevate;

/// Options with which llama.cpp reads from Hugging Face. Its client takes no locks (`common/download.cpp`).
const LLAMA_OPTIONS: [&str; 3] = ["-hf", "-hfr", "--hf-repo"];
/// How long a program waits for a download that receives nothing. Its client may have a way to the hub that the agent lacks.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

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
        let flags = Flags { is_run: true, ..self.access.0 };
        let environment = Environment::from_process();
        if let Err(source) = privileges::set_nondumpable() {
            return exit::of_system("keep memory out of core files", source, false);
        }
        let config = match ossc_config::resolve(&flags, &environment) {
            Ok(config) => config,
            Err(error) if !error.is_no_model() && names_a_source(&flags, &environment) => {
                return exit::report(&error.into(), false);
            }
            Err(error) => {
                print_message(format_args!("starting the program alone: {}", error_chain(&error)));
                return execute(&flags.command, false);
            }
        };
        let log = match logging::start_brief(&config.log, flags.log_level.is_some()) {
            Ok(log) => log,
            Err(error) => return exit::report(&error, false),
        };
        let launch = Launch {
            is_optional: config.hub_cache.is_some(),
            log_on_stderr: log.is_none(),
            flags,
            environment,
        };
        Terminal::set_shared(true);
        let role = config.role;
        if let Role::Downloader(program) = role {
            return download_beside(with_idle_timeout(config, &launch.flags), program);
        }
        if ossc_gate::new_group().is_err() && role == Role::Launcher {
            return if self.sudo {
                launch.with_sudo()
            } else {
                launch.without_gate(Some(config), "with --sudo, both run at once")
            };
        }
        let mut has_started = false;
        match agent::run(config, agent::ListenFds::none(), log, &mut has_started) {
            Ok(Outcome::CommandExited(status)) => end_like(status),
            Ok(outcome) => Exit::from(outcome),
            Err(error) if has_started || role != Role::Launcher => exit::report(&error, launch.log_on_stderr),
            Err(error @ (Error::Oss(_) | Error::ListingTimeout { .. })) => launch.fail(&error),
            Err(error) => launch.without_gate(None, &format!("readers cannot wait: {}", error_chain(&error))),
        }
    }
}

/// Whether the caller has named the model by a setting, so that a mistake in the settings is the caller's to correct.
fn names_a_source(flags: &Flags, environment: &Environment) -> bool {
    let is_set = |name: &&str| environment.get(name).is_some();
    !flags.from.is_empty() || flags.config.is_some() || ["OSSC_FROM", "OSS_PATH"].iter().any(is_set)
}

/// A program that has not been started yet.
struct Launch {
    flags: Flags,
    environment: Environment,
    /// Whether the program can fetch the model itself.
    is_optional: bool,
    log_on_stderr: bool,
}

impl Launch {
    fn with_sudo(&self) -> Exit {
        match sudo::ElevatedAgent::start() {
            Ok(agent) => match agent.run(&self.flags.command) {
                Ok(status) => end_like(status),
                Err(error) => exit::report(&error, self.log_on_stderr),
            },
            // The agent has reported the cause.
            Err(sudo::Failure::Exited(exit)) if exit.is_of_store() && !self.is_optional => exit,
            Err(sudo::Failure::Exited(exit)) if exit.is_of_store() => {
                self.alone("the agent cannot list the model")
            }
            Err(failure) => self.without_gate(None, &error_chain(&failure).to_string()),
        }
    }

    /// Provides the files without holding readers. `advice` says why, or what would hold them.
    fn without_gate(&self, config: Option<Config>, advice: &str) -> Exit {
        let config = match config.map_or_else(|| ossc_config::resolve(&self.flags, &self.environment), Ok) {
            Ok(config) => config,
            Err(error) => return self.fail(&error.into()),
        };
        if config.in_memory {
            tracing::warn!(event = "in_memory_ignored", "--in-memory has no effect here: {advice}");
        }
        match agent::withdraw_abandoned_load(&config) {
            Ok(None) => {}
            Ok(Some(obstacle)) => return self.alone(obstacle),
            Err(error) => return exit::report(&error, self.log_on_stderr),
        }
        let is_llama_cpp = |word: &OsString| word.to_str().is_some_and(|word| LLAMA_OPTIONS.contains(&word));
        let has_locks = config.hub_cache.as_ref().is_some_and(|cache| cache.hub == Hub::HuggingFace)
            && !config.is_command_offline
            && !config.command.iter().any(is_llama_cpp);
        if config.offline {
            Way::Present.announce("offline; starting the program on the files that are there");
        } else if self.is_optional && agent::is_loaded_by_other_user(&config.store.model_dir) {
            Way::announce_other_load(&config.url());
        } else if has_locks {
            if let Err(source) = start_downloader() {
                return self.fail(&ossc_sys::Error::context("start the download")(source).into());
            }
        } else {
            Terminal::set_shared(false);
            let config = if self.is_optional && !config.is_command_offline {
                with_idle_timeout(config, &self.flags)
            } else {
                config
            };
            match agent::download_or_join(config, advice) {
                Ok(Outcome::Interrupted(signal)) => return end_like(ExitStatus::from_raw(signal as i32)),
                Ok(_) => {}
                Err(error) => return self.fail(&error),
            }
        }
        execute(&self.flags.command, self.log_on_stderr)
    }

    /// Starts the program if it can fetch the model itself, and reports the error otherwise.
    fn fail(&self, error: &Error) -> Exit {
        if self.is_optional {
            self.alone(error_chain(error))
        } else {
            exit::report(error, self.log_on_stderr)
        }
    }

    fn alone(&self, reason: impl Display) -> Exit {
        Way::Alone.announce(format_args!("starting the program alone: {reason}"));
        execute(&self.flags.command, self.log_on_stderr)
    }
}

/// The same settings for a download that the program can do itself. Only `--reader-timeout` makes it wait longer: the timeout of a
/// configuration file is for the readers of a service.
fn with_idle_timeout(mut config: Config, flags: &Flags) -> Config {
    if flags.reader_timeout_sec.is_none() {
        config.fetch.reader_timeout =
            Some(config.fetch.reader_timeout.map_or(IDLE_TIMEOUT, |given| given.min(IDLE_TIMEOUT)));
    }
    config
}

/// This program with the same arguments, as the downloader for this process.
fn start_downloader() -> std::io::Result<()> {
    let (name, value) = Role::Downloader(std::process::id()).variable();
    // By its path, because ps(1) shows the name of the link otherwise.
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(name, value).stdin(Stdio::null()).stdout(Stdio::null());
    ossc_sys::spawn::spawn_detached(&mut command)
}

/// The work of the downloader.
fn download_beside(config: Config, program: u32) -> Exit {
    let (url, Some(cache)) = (config.url(), config.hub_cache.clone()) else { return Exit::USAGE };
    match agent::download_behind_locks(config, &cache, program) {
        Ok(download) if download.outcome == Outcome::Complete && download.progress.fetched > 0 => {
            let (size, note) =
                (ByteSize(download.progress.fetched), agent::unverified_note(download.unverified));
            tracing::info!(target: RUN_TARGET, event = "download_completed", "downloaded {size}{note}");
        }
        Ok(_) => {}
        Err(Error::Store(ossc_modeldir::Error::Busy { .. })) => Way::announce_other_load(&url),
        Err(error) => {
            Way::Alone
                .announce(format_args!("the program downloads the model itself: {}", error_chain(&error)));
            return exit::of_error(&error);
        }
    }
    Exit::SUCCESS
}

/// Replaces this process by the program. Returns only if that fails.
fn execute(words: &[OsString], log_on_stderr: bool) -> Exit {
    let Some((program, arguments)) = words.split_first() else { return Exit::USAGE };
    let source = start_state::restore(Command::new(program).args(arguments)).exec();
    exit::report(&Error::Command { program: program.to_string_lossy().into_owned(), source }, log_on_stderr)
}

/// Ends this process as the program has ended. A shell ends its script only if SIGINT has killed the process that it waits for.
fn end_like(status: ExitStatus) -> Exit {
    status.signal().into_iter().for_each(ossc_sys::process::end_by_signal);
    Exit::from(Outcome::CommandExited(status))
}
