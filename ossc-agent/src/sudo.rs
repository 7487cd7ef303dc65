//! Starts a helper process as root through sudo, and connects to it.
//!
//! The commands `run --sudo` and `trace` need root for a part of their work, but the user's program must not run as
//! root. So they start the program themselves, and leave the privileged work to the helper, `ossc-agent elevate`.
//! With `--pid` or `--cgroup`, the helper becomes the agent, and the user's process [stands in](stand_in) for it.
//!
//! The helper gets its settings through a Unix socket. The environment is unsuitable, because sudo may filter it. The
//! standard input is unsuitable too, because sudo may log it (`log_input`, sudoers(5)). So the standard input carries
//! only the task and the name of the socket.
//!
//! sudo is called three times:
//! 1. In the foreground and without a task, only to ask for the password. The second call runs in the background, where
//!    sudo cannot ask.
//! 2. With the task, in a process group of its own. When the user presses Ctrl-Z, sudo sends another stop signal to its
//!    whole process group. That signal must not reach the user's program.
//! 3. To forget the password, if a program of the user starts next.

pub(crate) mod request;
pub(crate) mod stand_in;

use std::env;
use std::ffi::OsStr;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, ErrorKind, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::{Pid, geteuid};

use ossc_base::env_vars::secret::OSSC_SIGNED_URLS;
use ossc_sys::command::shell_status;
use ossc_sys::privileges::{self, Capability};
use ossc_sys::process::find_program;
use ossc_sys::signals::defer_interrupt;
use ossc_sys::unix_socket;

/// How often to poll for the connection of the elevated process, and for the exit of sudo.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often to check whether sudo has stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum length of the line on standard input.
const MAX_LINE_BYTES: u64 = 256;

/// What the elevated process does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Task {
    /// It becomes the agent of `--pid` or `--cgroup`.
    Agent,
    /// It loads the model of `run --sudo`.
    Run,
    /// It runs the eBPF programs of `trace`.
    Trace,
}

impl Task {
    fn name(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Run => "run",
            Self::Trace => "trace",
        }
    }
}

/// Why there is no elevated process.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("cannot start sudo")]
    Start(#[from] io::Error),
    #[error("sudo or the process that it started exited with status {0}")]
    Exited(u8),
}

/// A process that runs as root.
#[derive(Debug)]
pub(crate) struct Elevated {
    /// sudo itself. Its standard input and output are pipes.
    pub(crate) process: Child,
    /// The connection to the elevated process.
    pub(crate) socket: UnixStream,
}

/// Whether sudo is installed, and could give this process a capability that it needs.
pub(crate) fn can_provide(capability: Capability) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    // The empty path leaves relative entries of `PATH` relative to the current directory.
    let is_installed = find_program("sudo".as_ref(), &path, "".as_ref()).is_some();
    is_installed && privileges::may_gain(capability) && !geteuid().is_root()
}

/// Starts the elevated process, and waits until it connects. sudo may ask for a password on the terminal.
pub(crate) fn start(task: Task) -> Result<Elevated, Failure> {
    let started = log_in().and_then(|()| spawn(task));

    // Make sudo forget the password. Normally sudo remembers the password for all processes on the terminal, so the
    // user's program could otherwise become root. `Task::Agent` starts no program, and so leaves sudo as if the user
    // had typed it.
    if task != Task::Agent {
        sudo().arg("-k").stdin(Stdio::null()).status()?;
    }
    started
}

/// The command sudo, without the secrets of this process. Its log in JSON may have any of its variables.
fn sudo() -> Command {
    let mut command = Command::new("sudo");
    for name in ossc_config::secret_variables().into_iter().chain([OSSC_SIGNED_URLS]) {
        command.env_remove(OsStr::from_bytes(name.to_bytes()));
    }

    // The URL of a model, a store or a proxy may have a password or a signature.
    for (name, value) in env::vars_os() {
        let value = value.to_string_lossy();
        if value.contains("://") && value.contains(['@', '?']) {
            command.env_remove(name);
        }
    }
    command
}

/// Lets sudo ask for the password, in the foreground.
fn log_in() -> Result<(), Failure> {
    let mut login = sudo();
    login.arg("--").arg(env::current_exe()?).arg("elevate").stdin(Stdio::null()).stdout(Stdio::null());

    // Defer Ctrl-C until sudo has exited. sudo turns the terminal's echo off for its prompt. If this process exited
    // first, sudo would lose the terminal, and could not turn the echo back on.
    let status = defer_interrupt(|| login.status())?;
    if status.success() { Ok(()) } else { Err(Failure::Exited(shell_status(status))) }
}

fn spawn(task: Task) -> Result<Elevated, Failure> {
    // `RandomState` has a random key, so the hash serves as a random number.
    let name = format!("ossc-{}-{:016x}", task.name(), RandomState::new().hash_one(std::process::id()));
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    listener.set_nonblocking(true)?;

    let mut command = sudo();
    // `-n` makes sudo fail instead of asking for a password. Group 0 means a new process group.
    command.args(["-n", "--"]).arg(env::current_exe()?).arg("elevate").process_group(0);
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let Some(pipe) = &mut process.stdin {
        // Ignore a failure. It means that sudo has exited, which the loop below reports.
        pipe.write_all(format!("{} {name}\n", task.name()).as_bytes()).ok();
    }

    loop {
        match listener.accept() {
            // Accept only root, because any user can connect to an abstract socket (unix(7)).
            Ok((socket, _)) if unix_socket::peer_uid(socket.as_fd())? == 0 => {
                return Ok(Elevated { process, socket });
            }
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(POLL_INTERVAL),
            Err(error) => return Err(error.into()),
        }

        if let Some(status) = process.try_wait()? {
            return Err(Failure::Exited(shell_status(status)));
        }
    }
}

/// Sends SIGCONT to sudo whenever it stops.
///
/// sudo stops along with its child. A stopped sudo would not notice that the child continues or exits.
pub(crate) async fn keep_running(sudo: u32) {
    let sudo = Pid::from_raw(sudo.cast_signed());
    let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    loop {
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
        if let Ok(WaitStatus::Stopped(..)) = waitid(Id::Pid(sudo), flags) {
            // Although sudo runs as root, any process of the same session may send it SIGCONT (kill(2)).
            kill(sudo, Signal::SIGCONT).ok();
        }
    }
}

/// Connects `ossc-agent elevate` to the process that started it through sudo.
///
/// Returns `None` if the standard input is empty. Such a call of sudo only serves to ask for the password.
pub(crate) fn connect() -> io::Result<Option<(Task, UnixStream)>> {
    let mut line = String::new();
    let bytes_read = io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line)?;
    if bytes_read == 0 {
        return Ok(None);
    }

    let (task_name, socket_name) = line.trim_end().split_once(' ').ok_or(ErrorKind::InvalidData)?;
    let task = [Task::Agent, Task::Run, Task::Trace].into_iter().find(|task| task.name() == task_name);
    let task = task.ok_or(ErrorKind::InvalidData)?;

    let socket = UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket_name)?)?;
    Ok(Some((task, socket)))
}
