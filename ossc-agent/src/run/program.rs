//! Lets the helper processes of `run` find out whether the program is alive.
//!
//! The program and its descendants inherit one end of a socket, whose other end is the helper's standard input. The
//! helper sees the end of its input when the last of them has exited. But Python's `subprocess` closes inherited
//! descriptors, so the helper also searches for processes that have inherited an environment variable.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd, RawFd};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::agent::dependents;
use ossc_base::env_vars::internal::OSSC_RUN_PID;
use ossc_config::Config;
use ossc_modeldir::VersionLock;
use ossc_sys::{procfs, standard_error};

/// How often a helper polls its program. huggingface_hub polls its locks as often (`poll_interval` of filelock).
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The lowest descriptor that the program inherits. Lower numbers are avoided, because shell scripts may use
/// descriptors 0 to 9 (POSIX, Shell Command Language, 2.7).
pub(super) const FIRST_DESCRIPTOR: RawFd = 10;

/// The environment variables that ossc adds to those of the program.
pub(crate) type Variables = Vec<(&'static str, OsString)>;

/// Lets the program inherit the other end of a helper's standard input.
pub(super) fn pass_on(end: impl AsFd) -> io::Result<()> {
    // The duplicate stays open across execve(2). It is not needed if the program becomes process 1, as in a container,
    // because all other processes end when that one exits.
    if std::process::id() != 1 {
        fcntl(end, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
    }
    Ok(())
}

/// Lets the program inherit the lock that keeps the load of another process running, if there is one.
pub(super) fn join_load(config: &Config) {
    std::mem::forget(dependents::join_load(&config.files.model_dir));
}

/// Lets the program inherit the lock that keeps a later start from hiding the files of its model directory.
pub(super) fn mark_version_in_use(config: &Config) {
    // No lock is needed in the cache of a hub or of URLs, where a new version gets a folder of its own.
    if config.hub_cache.is_some() || config.version.is_some() {
        return;
    }

    if let Some(lock) = VersionLock::mark_in_use(&config.files.model_dir, &config.urls()) {
        // An error is tolerable: without the lock, a later `run` still notices the files that the program has open.
        fcntl(lock, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR)).ok();
    }
}

/// The environment variable by which [`is_alive`] finds the processes of `program`.
pub(super) fn mark(program: u32) -> (&'static str, OsString) {
    (OSSC_RUN_PID, program.to_string().into())
}

/// Whether the program or one of its background processes is alive. Start scripts often leave such processes behind.
///
/// This function also closes the helper's standard error when nobody expects its lines anymore. There are two reasons.
/// The caller of a script may read the pipe until end of file, and would wait for the helper. On a terminal, a late
/// line would appear after the next prompt.
pub(super) fn is_alive(program: u32) -> bool {
    if procfs::is_alive(program) {
        return true;
    }

    // The standard input becomes readable when the last process closes its other end.
    let input = io::stdin();
    let ready_count = poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO);
    let is_input_open = ready_count == Ok(0);
    let has_processes = is_input_open || has_process_with(&format!("{OSSC_RUN_PID}={program}\0"));

    if standard_error::is_last_writer() || (!has_processes && io::stderr().is_terminal()) {
        standard_error::close();
    }
    has_processes
}

/// Whether any process was started with this text in its environment.
pub(super) fn has_process_with(variable: &str) -> bool {
    has_process(|pid| has_variable(pid, variable))
}

/// Whether `run` has started Ray's node on this machine. Its raylet passes the environment on to all workers.
pub(super) fn has_raylet() -> bool {
    let is_raylet = |pid| procfs::name_of(pid).is_ok_and(|name| name == "raylet");
    has_process(|pid| is_raylet(pid) && has_variable(pid, &format!("{OSSC_RUN_PID}=")))
}

fn has_process(is_wanted: impl Fn(u32) -> bool) -> bool {
    procfs::process_ids().into_iter().flatten().any(is_wanted)
}

fn has_variable(pid: u32, text: &str) -> bool {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    String::from_utf8_lossy(&environment).contains(text)
}
