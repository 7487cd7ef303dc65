//! Stands in for the library of the OSS Connector.
//!
//! The preloaded library is installed at the Connector's path. In a program with the Connector's variables it starts [`attach`], and waits
//! for the messages of `ossc_preload::protocol::attached`.

use std::convert::Infallible;
use std::ffi::OsStr;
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
use ossc_preload::protocol::{AGENTS, LAZY_OPEN_VARIABLE, attached};
use ossc_sys::unix_socket;

/// Where the Connector's package has its library.
pub(crate) const LIBRARY_PATH: &str = "/usr/local/lib/libossc_preload.so";

/// Whether the file is a library of any version of ossc.
pub(crate) fn is_own_library(path: &Path) -> io::Result<bool> {
    let mark = AGENTS[1].to_bytes_with_nul();
    Ok(fs::read(path)?.windows(mark.len()).any(|bytes| bytes == mark))
}

/// Replaces this process by the `run` of the process `program`, with the model in memory.
pub(crate) fn attach(program: u32) -> io::Result<Infallible> {
    let words = fs::read(format!("/proc/{program}/cmdline"))?;
    let words = words.strip_suffix(&[0]).unwrap_or(&words).split(|byte| *byte == 0).map(OsStr::from_bytes);
    let (name, role) = Role::Attached(program).variable();
    let mut run = Command::new(env::current_exe()?);
    run.args(["run", "--in-memory", "--"]).args(words).env(name, role).stdin(Stdio::null());
    for name in ["LD_PRELOAD", "ENABLE_CONNECTOR", COMMAND_VARIABLE, ChosenVersion::VARIABLE] {
        run.env_remove(name);
    }
    Err(run.exec())
}

/// Has the program keep a descriptor open, as if it had inherited it.
pub(super) fn pass_to_program(descriptor: impl AsFd) -> io::Result<()> {
    unix_socket::send(io::stdout().as_fd(), &[attached::NOT_YET], &[descriptor.as_fd()], true)
}

/// Lets the program go on, as if it had these variables.
pub(crate) fn release_program(variables: &Variables) -> io::Result<()> {
    let is_lazy = variables.iter().any(|(name, _)| *name == LAZY_OPEN_VARIABLE);
    let answer = if is_lazy { attached::READY_FOR_LAZY_OPEN } else { attached::READY };
    unix_socket::send(io::stdout().as_fd(), &[answer], &[], true)
}
