//! The command line of `ossc-agent run`, and its exit status.

mod hints;

use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;

use super::agent_options::agent_options;
use super::exit::{self, Exit};
use super::logging;
use super::message::print_message;
use crate::agent::{Error, Outcome};
use crate::run::launch::{self, Launch};
use crate::run::preload::downloader::{self, Report};
use crate::run::preload::library::LdPreload;
use crate::run::role::{self, Role};
use crate::run::strategy::Privileges;
use crate::run::{oom_watcher, readahead, ready, seeder, sidecar, sudo, url_version};
use crate::sudo::Task;
use ossc_base::error_chain;
use ossc_config::{AccessFlags, ChosenVersion, Config, Environment, Flags, Log, Subcommand};
use ossc_load::{Destination, Error as LoadError};
use ossc_status::Terminal;
use ossc_sys::log_file::LogFile;
use ossc_sys::privileges;

pub(super) use hints::{shell_words, suggest_for, suggest_without_privileges};

/// Arguments of `ossc-agent run`.
#[derive(Debug, Args)]
#[command(mut_args = select, override_usage = "ossc-agent run [OPTIONS] PROGRAM [ARGS]...")]
pub(super) struct Run {
    /// Load as root, so that reads wait in the kernel; the program still runs as you
    #[arg(long)]
    sudo: bool,

    /// Without privileges, let the program wait for files in a preloaded library; auto: only known engines
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    ld_preload: LdPreload,

    /// Load to the disk, even if the model is too large for it or would be in memory sooner
    #[arg(long, conflicts_with = "in_memory")]
    on_disk: bool,

    /// Do not start the program; load its model until a `run` with the same OSSC_SIDECAR_LOCK takes over
    #[arg(long, conflicts_with = "sudo")]
    sidecar: bool,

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
        role::hide_command(&self.access.0.command);
        let environment = Environment::from_process().without_foreign_source();
        let role = Role::of(&environment);
        let model_index = if let Some(Role::Downloader(_, model)) = role { model } else { 0 };
        let process = role.map(Role::process).unwrap_or_default();
        let on_disk = self.on_disk;
        let flags = Flags { subcommand: Subcommand::Run, process, on_disk, model_index, ..self.access.0 };

        if let Some(Role::Readahead(_)) = role {
            ossc_sys::process::lower_priority();
        }
        if let Err(source) = privileges::set_nondumpable() {
            return exit::of_system("keep memory out of core files", source, false);
        }

        if let Some(Role::OomWatcher { program, files, earlier_kills }) = role {
            let _log = logging::start_brief(&ossc_config::log(&flags), flags.log_level.is_some());
            oom_watcher::watch(program, files, earlier_kills);
            return Exit::SUCCESS;
        }

        let is_first_start = role.is_none() && environment.get(ChosenVersion::VARIABLE).is_none();
        let sidecar_lock = environment.get(sidecar::LOCK_VARIABLE);
        if is_first_start && self.sidecar {
            return run_sidecar(&flags, sidecar_lock);
        }

        let warmup = ossc_config::warmup(&flags, &environment);
        if let Some(Role::Readahead(program)) = role {
            return read_ahead(&flags, warmup, program);
        }
        if is_first_start && warmup.is_some() && readahead::start_records().is_some() {
            // If that process cannot be spawned, the program only starts more slowly.
            role::spawn_beside(Role::Readahead(std::process::id()), None).ok();
        }

        if is_first_start
            && let Some(path) = sidecar_lock
            && let Err(error) = sidecar::take_over(path.as_ref())
        {
            print_message(format_args!(
                "cannot take over from the sidecar by {path}: {error}; the program may have to wait for its download"
            ));
        }

        let config = match ossc_config::resolve(&flags, &environment) {
            Ok(config) => config,
            // A settings file may have changed since the launcher read it. Only the launcher starts the program.
            Err(error)
                if role.is_some() || (!error.is_no_model() && names_a_source(&flags, &environment)) =>
            {
                return exit::report(&error.into(), false);
            }
            Err(error) => {
                print_message(format_args!("starting the program without ossc: {}", error_chain(&error)));
                return report(&launch::execute(&flags.command, Vec::new()), false);
            }
        };

        if !is_launcher(role) {
            // Only the launcher passes the secrets on to the program.
            privileges::wipe_env_vars(&ossc_config::secret_variables());
        }
        let log = match start_log(&config, &flags, role) {
            Ok(log) => log,
            Err(error) => return exit::report(&error, false),
        };

        Terminal::set_shared(true);
        let launch = Launch {
            config: &config,
            flags: &flags,
            environment: &environment,
            agent_options: agent_options(&flags).filter(|_| model_index == 0).collect(),
            ld_preload: if let Some(Role::Attached(_)) = role { LdPreload::Loaded } else { self.ld_preload },
            log,
            is_source_error: Exit::is_source_error,
        };
        dispatch(&launch, role, self.sudo)
    }
}

/// Does the work of a process of `run`.
fn dispatch(launch: &Launch<'_>, role: Option<Role>, may_use_sudo: bool) -> Exit {
    let config = launch.config;
    let log_on_stderr = launch.log.is_none();
    let mut has_started = false;

    let result = match role {
        Some(Role::Downloader(program, _)) => launch.download(program),
        Some(Role::PreloadDownloader(program)) => {
            let commit = Destination::of(config).version();
            let mut patience = Duration::ZERO;
            let exit = match downloader::download(config, program, &mut patience) {
                Ok(()) => Exit::SUCCESS,
                Err(error) => report(&error, log_on_stderr),
            };
            Report::Failed(exit.code()).send();
            downloader::withdraw_after_program(config, program, patience, commit.as_deref());
            return exit;
        }
        Some(Role::Cleaner(program)) => {
            url_version::remove_earlier_versions(config, program);
            return Exit::SUCCESS;
        }
        Some(Role::Seeder(program)) => {
            seeder::seed(config, program);
            return Exit::SUCCESS;
        }
        Some(Role::Timer(program)) => {
            ready::report(config, program);
            return Exit::SUCCESS;
        }
        Some(Role::SidecarLoader(parent)) => sidecar::load(config, parent).map(|()| Outcome::Complete),
        Some(Role::Attached(_)) => launch.attach(),
        Some(Role::Elevated(launcher)) => launch.serve(launcher, &mut has_started),
        Some(Role::Readahead(_) | Role::OomWatcher { .. }) | None => {
            warn_of_ignored_model_dir(launch.flags, config);
            let privileges = match ossc_gate::new_group() {
                Ok(_) => Privileges::Own,
                Err(_) if may_use_sudo => Privileges::Sudo,
                Err(_) => Privileges::None,
            };
            launch.start(privileges, sudo::advice(config))
        }
    };

    match result {
        Ok(outcome) => end_like(outcome),
        Err(Error::Interrupted(signal)) => {
            end_like(Outcome::CommandExited(ExitStatus::from_raw(signal as i32)))
        }
        // The launcher joins the other load, or reports this error.
        Err(error @ Error::Load(LoadError::ModelDir(ossc_modeldir::Error::Busy { .. })))
            if !is_launcher(role) && !has_started =>
        {
            exit::of_error(&error)
        }
        Err(error) => report(&error, log_on_stderr),
    }
}

/// The work of the process that reads ahead for `program`. It needs no model, so it does not resolve the settings.
fn read_ahead(flags: &Flags, log: Option<Log>, program: u32) -> Exit {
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
    Exit::SUCCESS
}

/// Runs `run --sidecar`. Only its loader resolves the settings, so that a mistake in them does not end this process.
fn run_sidecar(flags: &Flags, lock_path: Option<&str>) -> Exit {
    let Some(lock_path) = lock_path else {
        print_message(format_args!(
            "--sidecar needs {}; in both containers, set it to a file in an emptyDir that they share",
            sidecar::LOCK_VARIABLE
        ));
        return Exit::USAGE;
    };
    let _log = logging::start_brief(&ossc_config::log(flags), flags.log_level.is_some());
    match sidecar::run(lock_path.as_ref()) {
        Ok(()) => Exit::SUCCESS,
        Err(error) => exit::report(&error, false),
    }
}

/// Whether the process works in the foreground, and may execute another program that needs the secrets.
fn is_launcher(role: Option<Role>) -> bool {
    matches!(role, None | Some(Role::Attached(_) | Role::SidecarLoader(_)))
}

/// Starts the log, and falls back to standard error unless a flag named the log file. The log file of a configuration
/// may belong to root's service.
fn start_log(config: &Config, flags: &Flags, role: Option<Role>) -> Result<Option<Arc<LogFile>>, Error> {
    match logging::start_brief(&config.log, flags.log_level.is_some()) {
        Err(error @ Error::Log { .. }) if flags.log_path.is_none() => {
            if is_launcher(role) {
                print_message(format_args!("logging to standard error: {}", error_chain(&error)));
            }
            logging::start_brief(&Log { path: None, ..config.log.clone() }, flags.log_level.is_some())
        }
        result => result,
    }
}

/// `ossc-agent elevate`.
pub(super) fn elevate() -> Exit {
    let served = match crate::sudo::connect() {
        Ok(Some((Task::Run, socket))) => sudo::elevate(socket),
        Ok(Some((Task::Trace, socket))) => super::trace::serve(socket),
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };

    match served {
        Ok(()) => Exit::SUCCESS,
        Err(source) => exit::of_system("take over the task of the process that started sudo", source, false),
    }
}

/// Whether the caller named the model in a setting, so that a mistake in the settings is the caller's to correct.
fn names_a_source(flags: &Flags, environment: &Environment) -> bool {
    let is_set = |name: &&str| environment.get(name).is_some();
    !flags.from.is_empty() || flags.config.is_some() || ["OSSC_FROM", "OSS_PATH"].iter().any(is_set)
}

/// Warns if `--model-dir` is ignored. An engine that is given a model's name looks for it only in the cache.
fn warn_of_ignored_model_dir(flags: &Flags, config: &Config) {
    if let Some(dir) = &flags.model_dir
        && config.hub_cache.is_some()
        && *dir != config.files.model_dir
    {
        tracing::warn!(
            event = "option_ignored",
            "--model-dir has no effect here: the program reads a model by its name from the cache; add --from {}, and give the program {} \
             in place of the name",
            config.url(),
            dir.display()
        );
    }
}

fn report(error: &Error, log_on_stderr: bool) -> Exit {
    let exit = exit::report(error, log_on_stderr);
    hints::suggest_for_missing_program(error, &role::arguments());
    match error {
        Error::Command { source, .. } if source.kind() != ErrorKind::NotFound => Exit::NOT_EXECUTABLE,
        _ => exit,
    }
}

/// Exits this process in the same way as the program did. A shell aborts its script only if SIGINT killed the process
/// that it waits for.
fn end_like(outcome: Outcome) -> Exit {
    if let Outcome::CommandExited(status) = outcome
        && let Some(signal) = status.signal()
    {
        ossc_sys::process::end_by_signal(signal);
    }
    Exit::from(outcome)
}
