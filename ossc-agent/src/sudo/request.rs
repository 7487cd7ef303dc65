//! Passes a user's command line, environment and file list through sudo to an agent.
//!
//! With `run --sudo`, `--pid` or `--cgroup`, the user's process (the launcher) starts `ossc-agent elevate` as root. That
//! elevated process becomes the agent. It needs the launcher's settings, including secret keys. sudo would log arguments
//! and filter the environment, so the settings travel through a socket instead.
//!
//! The elevated process then executes the launcher's command line. The request may carry the listing, so that the
//! agent need not ask the source again.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::fd::{IntoRawFd as _, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::{Mode, umask};
use serde::{Deserialize, Serialize};

use crate::agent;
use crate::run::caller::Caller;
use ossc_base::env_vars::internal::{OSSC_RUN_LISTING, OSSC_RUN_VERSION};
use ossc_config::ChosenVersion;
use ossc_load::{SavedListing, SourceAnswer};
use ossc_sys::systemd;

/// The size limit of a request.
///
/// Arguments and environment take at most 6 MiB (execve(2)). JSON writes their bytes as lists of numbers, which takes
/// up to four times as much. The rest is for a listing of a few million objects.
const MAX_BYTES: u64 = 1 << 30;

/// What the elevated process needs to become the agent.
#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    umask: u32,
    listing: Option<SavedListing>,
}

impl Request {
    /// Builds the request from the arguments and the environment of this process.
    pub(crate) fn new(version: Option<&ChosenVersion>, listing: Option<SavedListing>) -> io::Result<Self> {
        // Omit the `LD_` variables, because root must not load the engine's libraries. Omit systemd's variables,
        // because systemd expects messages from the program and not from the agent.
        let is_passed = |(name, _): &(OsString, OsString)| {
            !name.as_bytes().starts_with(b"LD_") && !systemd::ENV_VARS.iter().any(|variable| name == variable)
        };
        let mut environment: Vec<_> = env::vars_os().filter(is_passed).collect();

        // The agent gets the same arguments as the launcher. This variable tells it to act as the agent instead.
        let (name, role) = Caller::Sudo { launcher: std::process::id() }.variable();
        environment.push((name.into(), role.into()));
        if let Some(version) = version {
            environment.push((OSSC_RUN_VERSION.into(), serde_json::to_string(version)?.into()));
        }

        // Setting the mask is the only way to read it.
        let mask = umask(Mode::empty());
        umask(mask);

        Ok(Self { arguments: env::args_os().skip(1).collect(), environment, umask: mask.bits(), listing })
    }

    /// Sends the request, and closes the socket.
    pub(crate) fn send(&self, mut socket: UnixStream) -> io::Result<()> {
        socket.write_all(&serde_json::to_vec(self)?)
    }

    fn receive(socket: UnixStream) -> io::Result<Self> {
        // Discard the parser's error, because it might quote a secret from the request.
        serde_json::from_reader(BufReader::new(socket.take(MAX_BYTES)))
            .map_err(|_| io::ErrorKind::InvalidData.into())
    }
}

/// Receives the request, and executes its command line. This runs in `ossc-agent elevate`, and returns only on error.
pub(crate) fn execute(socket: UnixStream) -> io::Result<!> {
    let request = Request::receive(socket)?;
    umask(Mode::from_bits_truncate(request.umask));

    let mut command = Command::new(env::current_exe()?);
    command.args(request.arguments).env_clear().envs(request.environment);
    // This variable would make the agent blame sudo for a missing setting.
    command.env_remove("SUDO_COMMAND");

    // Keep sudo's record of the calling user. The agent makes that user the owner of the files that it adds to a model
    // hub's cache.
    for name in ["SUDO_UID", "SUDO_GID"] {
        if let Some(value) = env::var_os(name) {
            command.env(name, value);
        }
    }
    if let Some(listing) = &request.listing {
        command.env(OSSC_RUN_LISTING, store_listing(listing)?.to_string());
    }
    Err(command.exec())
}

/// Writes the listing into an anonymous file whose descriptor survives execve(2).
///
/// The listing may be too large for an environment variable.
fn store_listing(listing: &SavedListing) -> io::Result<RawFd> {
    let mut file = File::from(memfd_create("ossc-listing", MFdFlags::empty())?);
    file.write_all(&serde_json::to_vec(listing)?)?;
    Ok(file.into_raw_fd())
}

/// Takes the listing that [`execute`] has stored for the agent. Without a listing, the agent lists the source itself.
pub(crate) fn take_listing() -> Option<SourceAnswer> {
    // An agent that has restarted itself still has the variable, but closed the descriptor before the restart. Such an
    // agent should list the source again anyway.
    if agent::is_restarted() {
        return None;
    }

    let descriptor: RawFd = env::var(OSSC_RUN_LISTING).ok()?.parse().ok()?;
    let bytes = fs::read(format!("/proc/self/fd/{descriptor}"));
    nix::unistd::close(descriptor).ok()?;

    let listing = serde_json::from_slice(&bytes.ok()?).ok()?;
    Some(SourceAnswer::Listed(listing))
}
