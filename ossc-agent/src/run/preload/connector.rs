//! Stands in for the library of the OSS Connector.
//!
//! The preloaded library is installed at the Connector's path. In a program with the Connector's variables it asks the
//! `coordinator`, which starts the `run` of this module and waits for the messages of
//! `ossc_preload::protocol::attached`.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs, io};

use super::library::Variables;
use crate::agent::COMMAND_VARIABLE;
use crate::run::role::Role;
use ossc_config::ChosenVersion;
use ossc_preload::protocol::{AGENTS, LAZY_OPEN_VARIABLE, PROGRAM_VARIABLE, attached, tree};
use ossc_sys::unix_socket;

/// Where the Connector's package has its library.
pub(crate) const LIBRARY_PATH: &str = "/usr/local/lib/libossc_preload.so";

/// Whether the file is a library of any version of ossc.
pub(crate) fn is_own_library(path: &Path) -> io::Result<bool> {
    let mark = AGENTS[1].to_bytes_with_nul();
    Ok(fs::read(path)?.windows(mark.len()).any(|bytes| bytes == mark))
}

/// Replaces this process by the `run` of the process `program`, as the library of release 0.5 asks.
pub(crate) fn attach(program: u32) -> io::Result<Infallible> {
    Err(run_for(program, &["--in-memory"], &command_of(program)?)?.exec())
}

/// The arguments of a process.
pub(super) fn command_of(pid: u32) -> io::Result<Vec<OsString>> {
    let words = fs::read(format!("/proc/{pid}/cmdline"))?;
    let words = words.strip_suffix(&[0]).unwrap_or(&words).split(|byte| *byte == 0);
    Ok(words.map(|word| OsStr::from_bytes(word).to_owned()).collect())
}

/// `ossc-agent run` for the process `program`, which runs this command already.
pub(super) fn run_for(program: u32, options: &[&str], command: &[OsString]) -> io::Result<Command> {
    let (mut run, (name, role)) = (without_library()?, Role::Attached(program).variable());
    run.arg("run").args(options).env(name, role).stdin(Stdio::null());
    // Only here, because other programs have a variable of that name, too.
    if let Some(path) = env::var_os("CONNECTOR_CONFIG_PATH").filter(|path| !path.is_empty()) {
        run.arg("--config").arg(path);
    }
    run.arg("--").args(command);
    Ok(run)
}

/// This program, without the variables that would make it a process of the tree or of another `run`.
pub(super) fn without_library() -> io::Result<Command> {
    let mut agent = Command::new(env::current_exe()?);
    let of_run = [PROGRAM_VARIABLE, COMMAND_VARIABLE, ChosenVersion::VARIABLE];
    for name in ["LD_PRELOAD", "ENABLE_CONNECTOR", tree::VARIABLE].into_iter().chain(of_run) {
        agent.env_remove(name);
    }
    Ok(agent)
}

/// Has the coordinator keep a descriptor open, which the program of another `run` would inherit.
pub(super) fn pass_to_program(descriptor: impl AsFd) -> io::Result<()> {
    unix_socket::send(io::stdout().as_fd(), &[attached::NOT_YET], &[descriptor.as_fd()], true)
}

/// Lets the program go on, as if it had these variables.
pub(crate) fn release_program(variables: &Variables) -> io::Result<()> {
    let is_lazy = variables.iter().any(|(name, _)| *name == LAZY_OPEN_VARIABLE);
    let answer = if is_lazy { attached::READY_FOR_LAZY_OPEN } else { attached::READY };
    unix_socket::send(io::stdout().as_fd(), &[answer], &[], true)
}
