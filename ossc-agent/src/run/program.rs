//! Tells a helper process of `run` whether its program is alive.
//!
//! The program's processes are known by a descriptor that they inherit, whose other end is the helper's standard input. Python's subprocess
//! closes it, so a variable in their environment counts, too.

use std::io;
use std::os::fd::{AsFd, RawFd};

use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::role::{self, Role, spawn_beside};
use ossc_config::Config;
use ossc_modeldir::VersionLock;
use ossc_preload::protocol::PROGRAM_VARIABLE;
use ossc_sys::{procfs, standard_error};

/// The lowest number of a descriptor that the program inherits. Scripts name the descriptors up to 9 (POSIX, Shell Command Language, 2.7).
pub(super) const FIRST_DESCRIPTOR: RawFd = 10;

/// Starts a helper whose standard input is a pipe. The other end stays open in this process, so the program inherits it.
pub(super) fn spawn_helper(role: Role) -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    spawn_beside(role, Some(reader.into()))?;
    keep_for_program(writer)
}

/// Lets the program inherit the other end of a helper's standard input. No process outlives process 1.
pub(super) fn keep_for_program(end: impl AsFd) -> io::Result<()> {
    if std::process::id() != 1 {
        fcntl(end, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
    }
    Ok(())
}

/// Lets the program inherit the lock that keeps a later start from hiding the files of its model directory.
pub(super) fn mark_version_in_use(config: &Config) {
    // The caches of hubs and of URLs have a folder for each version.
    if config.hub_cache.is_some() || config.version.is_some() {
        return;
    }

    if let Some(lock) = VersionLock::mark_in_use(&config.files.model_dir, &config.urls()) {
        // Without the lock, a later start still notices the files that the program has open.
        fcntl(lock, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR)).ok();
    }
}

/// The variable by which [`is_alive`] knows the program's processes.
pub(super) fn mark() -> (&'static str, std::ffi::OsString) {
    (PROGRAM_VARIABLE, role::program().to_string().into())
}

/// Whether the program is alive, or a process that it has left in the background, as a start script does. The caller of such a
/// script may read its output up to the end, so this process closes its own when no other writer is left.
pub(super) fn is_alive(program: u32) -> bool {
    if procfs::is_alive(program) {
        return true;
    }
    let input = io::stdin();
    let has_others = poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0);
    if standard_error::is_last_writer() {
        standard_error::close();
    }
    has_others || has_process_with(&format!("{PROGRAM_VARIABLE}={program}\0"))
}

/// Whether a process has started with this text in its environment.
pub(super) fn has_process_with(variable: &str) -> bool {
    has_process(|pid| has_variable(pid, variable))
}

/// Whether `run` has started the node of Ray on this machine. Its raylet passes the environment on to all workers.
pub(super) fn has_raylet() -> bool {
    has_process(|pid| {
        procfs::name_of(pid).is_ok_and(|name| name == "raylet")
            && has_variable(pid, &format!("{PROGRAM_VARIABLE}="))
    })
}

fn has_process(is_wanted: impl Fn(u32) -> bool) -> bool {
    procfs::process_ids().into_iter().flatten().any(is_wanted)
}

fn has_variable(pid: u32, text: &str) -> bool {
    String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default()).contains(text)
}
