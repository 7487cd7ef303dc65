//! Lets ossc stand in for the OSS Connector, another model loader.
//!
//! Users of the Connector start their program directly, with `LD_PRELOAD` and a few environment variables. ossc
//! installs its own library at the path of the Connector's library. When such a program starts, nothing has begun to
//! download the model yet. So these steps follow:
//!
//! 1. The library starts a [coordinator](super::coordinator), and asks it for the model.
//! 2. The coordinator starts `ossc-agent run`, with the `Settings` of this module.
//! 3. `run` downloads the model, but starts no program, because the program is already running. Instead it tells the
//!    coordinator when the program may continue, with the messages of `ossc_preload::protocol::attached`.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use crate::run::caller::Caller;
use crate::run::program::Variables;
use ossc_base::env_vars::internal::{OSSC_RUN_COMMAND, OSSC_RUN_VERSION};
use ossc_base::error_chain;
use ossc_config::{Config, Environment, Error, Flags, Log, Subcommand};
use ossc_preload::protocol::{AGENTS, LAZY_OPEN_VARIABLE, PROGRAM_VARIABLE, attached, tree};
use ossc_sys::unix_socket::{self, WhenFull};

/// Where the Connector's package has its library.
pub(crate) const LIBRARY_PATH: &str = "/usr/local/lib/libossc_preload.so";

/// The environment variables that are removed before a process of ossc is started.
///
/// With them, that process would be mistaken for a part of the program's process tree, or of another `run`.
const LIBRARY_VARIABLES: [&str; 6] =
    ["LD_PRELOAD", "ENABLE_CONNECTOR", tree::VARIABLE, PROGRAM_VARIABLE, OSSC_RUN_COMMAND, OSSC_RUN_VERSION];

/// Whether the file is a library of any version of ossc.
pub(crate) fn is_own_library(path: &Path) -> io::Result<bool> {
    // Every version of the library contains the string `/usr/bin/ossc-agent`, one of the paths at which it looks for
    // ossc's executable.
    let mark = AGENTS[1].to_bytes_with_nul();
    Ok(fs::read(path)?.windows(mark.len()).any(|bytes| bytes == mark))
}

/// Installs the logger of this process.
pub(crate) type StartLog = fn(&Log);

/// The arguments of a process.
pub(in crate::run) fn read_command(pid: u32) -> io::Result<Vec<OsString>> {
    let cmdline = fs::read(format!("/proc/{pid}/cmdline"))?;
    let words = cmdline.strip_suffix(&[0]).unwrap_or(&cmdline).split(|byte| *byte == 0);
    Ok(words.map(|word| OsStr::from_bytes(word).to_owned()).collect())
}

/// The settings with which `run` provides the model of a program that is already running.
pub(super) struct Settings {
    program: u32,
    command: Vec<OsString>,
    /// The file that `CONNECTOR_CONFIG_PATH` names, unless it is ignored.
    config_file: Option<PathBuf>,
    /// Environment variables that were taken from a later process of the program. They override the variables of this
    /// process.
    adopted: HashMap<String, String>,
    /// `None` if the settings have a mistake, which `run` reports.
    config: Option<Config>,
}

impl Settings {
    /// Reads the settings of this process for the process `program`, which runs `command`, and starts the log.
    pub(super) fn new(program: u32, command: Vec<OsString>, start_log: StartLog) -> Self {
        // ossc reads this variable only when it stands in for the Connector, because unrelated programs use a variable
        // of the same name.
        let config_file =
            env::var_os("CONNECTOR_CONFIG_PATH").filter(|path| !path.is_empty()).map(PathBuf::from);
        let mut settings = Self { program, command, config_file, adopted: HashMap::new(), config: None };

        // A Kubernetes manifest for the Connector may name a file that is absent, or readable only by another user. Such a
        // file is left out. A mistake in a readable file is an error, because the file may protect the user.
        let mut file_error = None;
        match settings.resolve(settings.config_file.clone()) {
            Ok(config) => settings.config = Some(config),
            Err(error @ (Error::Read { .. } | Error::Untrusted { .. })) if settings.config_file.is_some() => {
                settings.config = settings.resolve(None).ok();
                file_error = Some(error);
            }
            Err(_) => {}
        }

        let Some(config) = &settings.config else { return settings };
        start_log(&config.log);
        if let Some(error) = file_error {
            tracing::warn!(
                event = "connector_config_ignored",
                "ignoring CONNECTOR_CONFIG_PATH: {}",
                error_chain(&error)
            );
            settings.config_file = None;
        }
        settings
    }

    pub(super) fn config(&self) -> Option<&Config> {
        self.config.as_ref()
    }

    /// Uses the environment variables of the process `pid`, which belongs to the same user, for later loads.
    ///
    /// For example, a container's entrypoint script may have renewed the access keys before it started that process.
    /// The variables that choose the directory and the files keep their values.
    pub(super) fn adopt_variables_of(&mut self, pid: u32) {
        // This process has inherited the variables of `program`, so there is nothing to adopt. Reading /proc would even
        // be worse, because it omits the variables that the program set after its start.
        if pid == self.program && self.adopted.is_empty() {
            return;
        }

        let text = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let variables =
            text.split(|byte| *byte == 0).filter_map(|entry| str::from_utf8(entry).ok()?.split_once('='));
        let is_fixed = |name: &str| {
            name == "MODEL_DIR"
                || tree::SELECTING_VARIABLES.contains(&name)
                || LIBRARY_VARIABLES.contains(&name)
        };
        let adopted = variables.filter(|(name, _)| !is_fixed(name));
        self.adopted = adopted.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

        if let Ok(config) = self.resolve(self.config_file.clone()) {
            self.config = Some(config);
        }
    }

    /// Builds the command `ossc-agent run OPTIONS -- PROGRAM...`, which provides the model for the running program.
    pub(super) fn launcher(&self, options: &[&str]) -> io::Result<Command> {
        let mut run = without_library()?;
        run.arg("run").args(options);
        if let Some(path) = &self.config_file {
            run.arg("--config").arg(path);
        }
        run.arg("--").args(&self.command);

        // This variable tells `run` that the program is already running.
        let (name, role) = Caller::Library { program: self.program }.variable();
        run.envs(&self.adopted).env(name, role).stdin(Stdio::null());
        Ok(run)
    }

    fn resolve(&self, config: Option<PathBuf>) -> Result<Config, ossc_config::Error> {
        let variables: Vec<_> = env::vars_os().collect();
        let own = variables.iter().filter_map(|(name, value)| Some((name.to_str()?, value.to_str()?)));
        let adopted = self.adopted.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        // `without_foreign_source` drops an `OSS_PATH` that is a local path, because unrelated programs use that name
        // too.
        let environment = Environment::from_iter(own.chain(adopted)).without_foreign_source();

        let flags =
            Flags { subcommand: Subcommand::Run, command: self.command.clone(), config, ..Flags::default() };
        ossc_engines::resolve(&flags, &environment)
    }
}

/// Builds a command that starts `ossc-agent` itself, without the [`LIBRARY_VARIABLES`] in its environment.
pub(super) fn without_library() -> io::Result<Command> {
    let mut agent = Command::new(env::current_exe()?);
    for name in LIBRARY_VARIABLES {
        agent.env_remove(name);
    }
    Ok(agent)
}

/// Sends a descriptor to the coordinator, which keeps it open.
///
/// Normally the program inherits this descriptor from `run`, but here the program is already running.
pub(in crate::run) fn pass_to_program(descriptor: impl AsFd) -> io::Result<()> {
    // Standard output is the socket to the coordinator. `NOT_YET` says that further messages follow.
    unix_socket::send(io::stdout().as_fd(), &[attached::NOT_YET], &[descriptor.as_fd()], WhenFull::Wait)
}

/// Tells the coordinator that the program may continue.
///
/// `variables` are those that `run` would give to a new program. A running program cannot receive new variables. Only
/// one of them matters, and the message conveys it: whether the program may open weights before they are complete.
pub(crate) fn release_program(variables: &Variables) -> io::Result<()> {
    let is_lazy = variables.iter().any(|(name, _)| *name == LAZY_OPEN_VARIABLE);
    let answer = if is_lazy { attached::READY_FOR_LAZY_OPEN } else { attached::READY };
    unix_socket::send(io::stdout().as_fd(), &[answer], &[], WhenFull::Wait)
}
