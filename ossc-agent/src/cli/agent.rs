//! `ossc-agent` without a subcommand: gets privileges and settings, and runs the agent.
//!
//! With `--pid` or `--cgroup`, an ordinary user's command asks sudo, and passes the user's settings on. If root is
//! given no settings, it takes the service's. With only a folder, it takes the model that is complete there. Settings
//! never come from an observed process, because its user could then choose what root loads, and where.

mod hints;

use std::ffi::OsString;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};

use nix::unistd::geteuid;

use super::exit::{self, Exit};
use super::logging;
use super::message::print_message;
use crate::agent::{self, Error, FromLauncher, ListenFds};
use crate::run::caller::Caller;
use crate::sudo::request::Request;
use crate::sudo::{self, Elevated, Failure, Task, stand_in};
use ossc_base::{env_vars, error_chain};
use ossc_config::{Config, Environment, Flags, SERVICE_ENVIRONMENT};
use ossc_modeldir::RecordedSource;
use ossc_sys::command::shell_status;
use ossc_sys::privileges::{self, Capability};
use ossc_sys::start_state;

/// Runs the agent. `arguments` are those of this process, for hints.
pub(super) fn run(flags: &Flags, arguments: &[OsString]) -> Exit {
    let environment = Environment::from_process();
    if flags.is_for_targets()
        && geteuid().is_root()
        && let Err(error) = take_service_variables(flags, &environment)
    {
        return exit::report(&error, exit::NO_LOG_ON_STDERR);
    }

    // An earlier agent may have left readers blocked, and systemd passes on the descriptors that belong to them. The
    // kernel identifies each blocked reader by a descriptor number, which must still be free in this process. So take
    // the descriptors before anything else keeps a file open.
    let listen_fds = ListenFds::take();
    if let Err(source) = privileges::set_nondumpable() {
        return exit::from_system_error("exclude memory from core dumps", source, exit::NO_LOG_ON_STDERR);
    }

    // If sudo refuses, the agent is tried without it, and its error names the privilege that it needs.
    if flags.is_for_targets() && needs_sudo() {
        match start_as_root() {
            Ok(sudo) => return stand_in_for(sudo),
            Err(failure) => print_message(format_args!("cannot start the agent: {}", error_chain(&failure))),
        }
    }

    let report = |error: &Error, log_on_stderr| {
        // On Kubernetes, the driver starts the agent. The driver names a file in which it expects the agent's error.
        if let Some(path) = environment.get_raw(env_vars::internal::OSSC_VOLUME_ERROR_FILE) {
            // If the file cannot be written, the CSI driver reports the exit status instead.
            File::create_new(path).and_then(|mut file| write!(file, "{}", error_chain(error))).ok();
        }

        let exit = exit::report(error, log_on_stderr);
        hints::suggest_commands(error, flags, arguments);
        hints::suggest_warm(error, flags, &environment);
        exit
    };

    let mut config = match resolve(flags, &environment) {
        Ok(config) => config,
        Err(error) => return report(&error.into(), exit::NO_LOG_ON_STDERR),
    };
    // Remove the secrets from the environment. From here on only `config` has them, and it wipes them when dropped.
    privileges::wipe_env_vars(&ossc_config::secret_variables_of(&config));

    if let Caller::Sudo { .. } = Caller::from_environment(&environment) {
        if let Some(cache) = &mut config.load.hub_cache {
            cache.has_user_umask = true;
        }
        if let Err(source) = stand_in::receive_signals() {
            return exit::from_system_error("receive the user's signals", source, exit::NO_LOG_ON_STDERR);
        }
    }

    let log = match logging::start(&config.log) {
        Ok(log) => log,
        Err(error) => return report(&error, exit::NO_LOG_ON_STDERR),
    };
    let log_on_stderr = log.is_none();
    // `agent::run` sets this flag once the model's files are visible. This caller does not need it.
    let mut has_started = false;
    match agent::run(&config, FromLauncher::default(), listen_fds, log, &mut has_started) {
        Ok(outcome) => Exit::from(outcome),
        Err(error) => report(&error, log_on_stderr),
    }
}

/// Executes this command line again with the service's variables, if it lacks any. Returns if it needs none.
///
/// They go into the real environment, so that they also reach libraries, credential helpers and a restart.
fn take_service_variables(flags: &Flags, environment: &Environment) -> Result<(), Error> {
    let variables = ossc_config::service_variables(flags, environment)?;
    if variables.is_empty() {
        return Ok(());
    }
    print_message(format_args!("no model is given, so the service's settings apply ({SERVICE_ENVIRONMENT})"));

    let failed = |source| ossc_sys::Error::context("start with the service's variables")(source);
    let mut again = Command::new(std::env::current_exe().map_err(failed)?);
    again.args(std::env::args_os().skip(1));
    again.envs(variables.iter().map(|(name, value)| (name, value.as_str())));
    Err(failed(start_state::restore(&mut again).exec()).into())
}

/// Builds the configuration. Targets need no source if their folder has a complete model.
fn resolve(flags: &Flags, environment: &Environment) -> Result<Config, ossc_config::Error> {
    let resolved = ossc_engines::resolve(flags, environment);

    let lacks_source = resolved.as_ref().is_err_and(ossc_config::Error::is_source_missing);
    if lacks_source
        && flags.is_for_targets()
        && let Some(flags) = for_complete_model(flags, environment)
    {
        return ossc_engines::resolve(&flags, environment);
    }
    resolved
}

/// The flags that serve the complete model in the folder, without a request and without keys.
///
/// The folder's owner may have written its records. So root must never contact the source that they name.
fn for_complete_model(flags: &Flags, environment: &Environment) -> Option<Flags> {
    let model_dir = ossc_config::model_dir(flags, environment).ok().filter(|dir| agent::is_loaded(dir))?;
    let RecordedSource { url, endpoint } = ossc_modeldir::recorded_source(&model_dir)?;
    // The record omits this scheme.
    let with_scheme = |address: String| {
        if address.is_empty() || address.contains("://") { address } else { format!("https://{address}") }
    };

    Some(Flags {
        from: vec![url],
        endpoint: endpoint.map(with_scheme).or(flags.endpoint.clone()),
        credentials: Some("anonymous".to_owned()),
        offline: true,
        ..flags.clone()
    })
}

/// Whether this process lacks the agent's privilege, and sudo could provide it.
fn needs_sudo() -> bool {
    !privileges::has(Capability::CAP_SYS_ADMIN) && sudo::can_provide(Capability::CAP_SYS_ADMIN)
}

/// Starts this command line as root, with this environment. Returns the process of sudo.
fn start_as_root() -> Result<Child, Failure> {
    let request = Request::new(/* version */ None, /* listing */ None)?;
    let Elevated { process, socket } = sudo::start(Task::Agent)?;
    request.send(socket)?;
    Ok(process)
}

/// Waits for the agent that sudo has started, and returns its exit status.
fn stand_in_for(sudo: Child) -> Exit {
    privileges::wipe_env_vars(&ossc_config::secret_variables());

    exit::block_on(async {
        match stand_in::wait(sudo).await {
            Ok(status) => Exit::from_program(shell_status(status)),
            Err(source) => exit::from_system_error("wait for the agent", source, exit::NO_LOG_ON_STDERR),
        }
    })
}
