//! Ties the loader to the user's program.
//!
//! The launcher lets the program inherit descriptors and variables. The loader learns from them whether the program is
//! alive ([`Lifeline`]), and watches whether the program still shares its standard error ([`OutputWatch`]).

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::agent::dependents;
use ossc_base::env_vars::internal::OSSC_RUN_PID;
use ossc_config::Config;
use ossc_modeldir::VersionLock;
use ossc_sys::{procfs, standard_error};
use ossc_trace::pace::Pace;

/// How often the loader checks whether its program is alive.
///
/// The value is the interval at which `huggingface_hub` polls its lock files (`poll_interval` of filelock).
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pause after a search for writers of standard error, as a multiple of the time that the search took.
const SEARCH_PAUSE_RATIO: u32 = 100;
/// The longest such pause. It bounds how long the caller of `run` waits in vain.
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(2);

/// The lowest descriptor that the program inherits. Lower numbers are avoided, because shell scripts may use
/// descriptors 0 to 9 (POSIX, Shell Command Language, 2.7).
pub(super) const FIRST_DESCRIPTOR: RawFd = 10;

/// The environment variables that ossc adds to those of the program.
pub(crate) type Variables = Vec<(&'static str, OsString)>;

/// Lets the program inherit `end`, the other end of a [`Lifeline`].
pub(super) fn pass_on(end: impl AsFd) -> io::Result<()> {
    // Unlike the original, the duplicate stays open across execve(2). No duplicate is needed if the program becomes
    // process 1, as in a container: the exit of process 1 ends all other processes.
    if std::process::id() != 1 {
        fcntl(end, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
    }
    Ok(())
}

/// Keeps another process's download of this model running for as long as the program lives.
///
/// Does nothing if there is no such download.
pub(super) fn join_load(config: &Config) {
    // The result is a descriptor that holds a lock. Leak it, so that it stays open and the program inherits it.
    std::mem::forget(dependents::join_load(&config.files.model_dir));
}

/// Marks the model's current version as in use, with a lock that the program inherits.
///
/// Without the lock, a later `run` could hide the files in order to load a newer version.
pub(super) fn mark_version_in_use(config: &Config) {
    // No lock is needed in the cache of a hub or of URLs, where a new version gets a folder of its own.
    if config.hub_cache.is_some() || config.version.is_some() {
        return;
    }

    if let Some(lock) = VersionLock::mark_in_use(&config.files.model_dir, &config.urls()) {
        // An error is tolerable: without the lock, a later `run` still notices the files that the program has open.
        bequeath(lock).ok();
    }
}

/// Keeps a lock until this process, its program and their children have exited.
pub(super) fn bequeath(lock: impl std::os::fd::AsFd) -> std::io::Result<()> {
    // The duplicate has a number that shell scripts do not use. It is never closed, and stays open across execve(2).
    fcntl(lock, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
    Ok(())
}

/// Returns the name and value of the environment variable by which a [`Lifeline`] finds the descendants of `program`.
pub(super) fn mark(program: u32) -> (&'static str, OsString) {
    (OSSC_RUN_PID, program.to_string().into())
}

/// Tells a phase of the loader whether the program is alive.
///
/// The program's process id is not enough for that, because a start script may exit and leave an engine running. So
/// descendants count too. They are found in two ways:
///
/// - They inherit the other end of a socket (see [`pass_on`]), which closes when the last of them has exited.
/// - Python's `subprocess` closes inherited descriptors. So /proc is also searched for the variable of [`mark`].
pub(super) struct Lifeline {
    program: u32,
    socket: UnixStream,
}

impl Lifeline {
    pub(super) fn new(program: u32, socket: UnixStream) -> Self {
        Self { program, socket }
    }

    /// The process id of the program.
    pub(super) fn program(&self) -> u32 {
        self.program
    }

    /// The socket. The launcher holds its other end until the program starts.
    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Whether the program or one of its background processes is alive.
    ///
    /// After the program's own exit, this also closes standard error if nobody expects the phase's last lines.
    pub(super) fn is_alive(&self) -> bool {
        if procfs::is_alive(self.program) {
            return true;
        }

        // The socket becomes readable when the last process closes its other end.
        let ready_count = poll(&mut [PollFd::new(self.socket(), PollFlags::POLLIN)], PollTimeout::ZERO);
        let is_socket_open = ready_count == Ok(0);
        let has_processes = is_socket_open || has_process_with(&format!("{OSSC_RUN_PID}={}\0", self.program));

        // On a terminal, a line after the program's exit would appear behind the next prompt.
        if standard_error::is_last_writer() || (!has_processes && io::stderr().is_terminal()) {
            standard_error::close();
        }
        has_processes
    }
}

/// Keeps the loader from being the last writer of the caller's pipe.
///
/// ssh and CI runners read the output of `run` to its end. A program that sends its own output elsewhere expects them
/// to go on, although it still runs. Only a download that still fetches is worth their wait, because it may fail.
pub(super) struct OutputWatch {
    program: u32,
    pace: Pace,
}

impl OutputWatch {
    pub(super) fn new(program: u32) -> Self {
        Self { program, pace: Pace::new(SEARCH_PAUSE_RATIO, Duration::ZERO..=MAX_SEARCH_PAUSE) }
    }

    /// Closes standard error if only ossc still writes to it. Call this repeatedly.
    pub(super) fn close_if_unused(&mut self) {
        // The look at the program itself is cheap, and usually spares the search of all processes.
        if self.pace.is_due()
            && !standard_error::may_be_output_of(self.program)
            && self.pace.run(standard_error::is_last_writer)
        {
            standard_error::close();
        }
    }
}

/// Whether any process was started with this text in its environment.
pub(super) fn has_process_with(variable: &str) -> bool {
    has_process(|pid| has_variable(pid, variable))
}

/// Whether `run` has started a node of the cluster framework Ray on this machine.
///
/// The node's daemon, `raylet`, passes its environment on to all of Ray's workers.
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
