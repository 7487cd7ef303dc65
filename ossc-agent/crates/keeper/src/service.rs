//! A node's keeper service, which starts a keeper for each agent that connects.
//!
//! The service's keepers outlive the containers of their agents, so readers keep waiting even while an agent's pod is
//! replaced.
//!
//! The command `ossc-agent keeper` calls [`run_service`]. An agent calls [`connect`], and starts a keeper as its own
//! child process if no service answers. Both kinds of keepers run the same code ([`super::run`]). A keeper of the
//! service receives the model directory as a descriptor, because the directory's path may differ in the service's
//! container.
//!
//! Two instances of the service can run at once, for example during an upgrade. Each has its own listening socket, but
//! only one socket is reachable at `/run/ossc/keeper.sock`. This file calls that path the socket's *name*.
//!
//! An instance that is asked to stop may *linger*. It then keeps running until another instance, its *successor*, can
//! take over the blocked readers.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;
use nix::sys::socket::SockType;
use nix::sys::stat::Mode;
use nix::unistd::Pid;

use super::connection::{Connection, spawn_keeper};
use super::protocol::{self, Message, Received, VERSION};
use super::shutdown::{OWN_NAME, STOPPING_NAME, is_container_ending};
use super::supervisor::{end_keepers, reap};
use ossc_modeldir::unauthorized_uid;
use ossc_sys::{systemd, unix_socket, wait};

/// Where agents look for the service.
pub const SERVICE_SOCKET: &str = "/run/ossc/keeper.sock";
/// The name under which ps(1) shows the service. It may have at most 15 bytes.
const NAME: &str = "ossc-keepers";
/// Delay after a connection that could not be served, for example because there are no free descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the service checks whether a successor has started. It only does so if lingering is turned on.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the service checks whether a newer service has given up the socket's name, so that it can take the name
/// back. It only does so if lingering is turned on.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// How long a lingering service keeps running while it has no keepers. It waits because an older service may be
/// stopping at the same time, and may still hand readers over to this one. That can take more than 5 s, because the
/// agents of those readers first get 5 s to finish their requests.
const IDLE_TIME: Duration = Duration::from_secs(8);
/// How long a successor must have run before this service relies on it. A younger successor might still disappear,
/// because a container that is just starting is killed if the kubelet exits.
const MIN_SUCCESSOR_AGE: Duration = Duration::from_secs(5);
/// How long an agent waits for the service's first answer before it starts its own keeper.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a keeper with `arguments` for each agent that connects to `socket`, until SIGTERM or SIGINT.
///
/// If only this process exits, its keepers continue to run. If the whole container stops, the keepers hand their
/// readers over to the next service, or fail the readers if there is no such service. To give the next service time
/// to start, this function waits up to `linger` after the signal, as long as there are keepers.
pub fn run_service(socket: &Path, linger: Duration, arguments: &[OsString]) -> io::Result<()> {
    // Block these signals, so that they arrive only through the descriptor `signals`.
    let handled: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD].into_iter().collect();
    handled.thread_block()?;
    let signals = SignalFd::new(&handled)?;
    // Set the process name. `OWN_NAME` is the path of the file in /proc that holds it.
    fs::write(OWN_NAME, NAME)?;

    let mut listener = ServiceSocket::listen(socket)?;
    tracing::info!(event = "keeper_service_started", socket = %socket.display(), "keeper service started");
    // Report readiness only now that the socket exists, because systemd may then start the containers of agents. An
    // agent that finds no service starts a keeper in its own container, and that keeper exits with the container.
    systemd::ready("waiting for agents");

    // Remember the keepers' process ids. A search by process name could miss a new keeper, which sets its name only
    // after it has started.
    let mut keepers = Vec::new();
    let mut succession = Succession::new(linger);
    // Only lingering needs periodic checks. Without it, sleep until a connection or a signal arrives.
    let timeout = if linger.is_zero() { None } else { Some(POLL_INTERVAL) };
    loop {
        if !keepers.is_empty() {
            succession.last_busy = Instant::now();
        }
        if succession.should_exit(&listener) {
            break;
        }
        succession.offer_or_reclaim_name(&mut listener)?;

        let [has_connection, is_signalled] =
            wait::readable([Some(listener.fd.as_fd()), Some(signals.as_fd())], timeout)?;

        if has_connection {
            let accepted = accept(&listener.fd, arguments, &mut keepers);
            if let Err(error) = accepted {
                tracing::error!(event = "keeper_start_failed", %error, "cannot start a keeper for an agent");
                thread::sleep(RETRY_DELAY);
            }
        }

        if is_signalled && let Some(signal) = signals.read_signal()? {
            let is_stop_request = signal.ssi_signo != Signal::SIGCHLD as u32;
            if is_stop_request {
                succession.stop_requested_at.get_or_insert_with(Instant::now);
            }
            reap_keepers(&mut keepers)?;
        }
    }

    // Stop listening first. From now on, an agent that needs a keeper starts its own. That includes the agents whose
    // keepers are stopped below.
    drop(listener);

    // If the container is stopping, the keepers cannot outlive this process. So tell them to finish, and wait. The
    // closure returns the keepers that are still running.
    if is_container_ending() {
        fs::write(OWN_NAME, STOPPING_NAME)?;
        end_keepers(&signals, || {
            reap_keepers(&mut keepers)?;
            Ok(keepers.clone())
        })?;
    }
    Ok(())
}

/// Decides when a service exits. Also decides when it passes the socket's name to another service or takes it back.
struct Succession {
    /// How long the service may wait for a successor after it is asked to stop.
    linger: Duration,
    /// When the first SIGTERM or SIGINT arrived.
    stop_requested_at: Option<Instant>,
    /// When the service last had keepers.
    last_busy: Instant,
    /// When the service last checked whether to reclaim the name.
    last_reclaim_check: Instant,
    /// Whether the service has begun to wait for a successor.
    is_lingering: bool,
}

impl Succession {
    fn new(linger: Duration) -> Self {
        Self {
            linger,
            stop_requested_at: None,
            last_busy: Instant::now(),
            last_reclaim_check: Instant::now(),
            is_lingering: false,
        }
    }

    /// Whether the service should exit now. After a request to stop, it exits when `linger` has passed, when it has
    /// had no keepers for `IDLE_TIME`, or when a successor is running.
    fn should_exit(&self, listener: &ServiceSocket<'_>) -> bool {
        let Some(requested_at) = self.stop_requested_at else { return false };

        let is_out_of_time = requested_at.elapsed() >= self.linger;
        let idle_since = requested_at.max(self.last_busy);
        is_out_of_time || idle_since.elapsed() >= IDLE_TIME || listener.has_successor()
    }

    /// If the service is stopping, the first call offers the socket's name to another service. If the service is not
    /// stopping, periodically checks whether a newer service has given up the name, and then takes the name back.
    fn offer_or_reclaim_name(&mut self, listener: &mut ServiceSocket<'_>) -> io::Result<()> {
        let linger = self.linger;

        if self.stop_requested_at.is_some() {
            if !self.is_lingering {
                self.is_lingering = true;
                listener.offer_name();
                tracing::info!(
                    event = "keeper_successor_awaited",
                    ?linger,
                    "waiting for the next keeper service"
                );
            }
        } else if !linger.is_zero() && self.last_reclaim_check.elapsed() >= RECLAIM_INTERVAL {
            self.last_reclaim_check = Instant::now();
            let is_reclaimed = listener.reclaim_name()?;
            if is_reclaimed {
                tracing::info!(
                    event = "keeper_socket_reclaimed",
                    "a newer keeper service has exited; serving its agents"
                );
            }
        }
        Ok(())
    }
}

/// Reaps the children that have exited, and removes them from `keepers`.
fn reap_keepers(keepers: &mut Vec<Pid>) -> io::Result<()> {
    let exited = reap(/* except */ None)?;
    keepers.retain(|keeper| !exited.contains(keeper));
    Ok(())
}

/// Accepts one agent, and starts a keeper for it if its user is authorized.
fn accept(listener: &impl AsFd, arguments: &[OsString], keepers: &mut Vec<Pid>) -> io::Result<()> {
    let agent = unix_socket::accept(listener.as_fd())?;
    match unauthorized_uid(agent.as_fd())? {
        Some(uid) => tracing::error!(
            event = "keeper_connection_refused",
            uid,
            "connection to the keeper service refused; hint: start the agent as the service's user, or as root"
        ),
        None => {
            // Dropping the `Child` leaves no zombie, because `reap` waits for all child processes.
            let pid = spawn_keeper(arguments, agent)?.id();
            keepers.push(Pid::from_raw(pid.cast_signed()));
        }
    }
    Ok(())
}

/// Whether a keeper service is listening at [`SERVICE_SOCKET`].
#[must_use]
pub fn is_running() -> bool {
    is_bound(Path::new(SERVICE_SOCKET))
}

/// Asks the service at the other end of `socket` for a keeper.
///
/// Returns the connection to the keeper, or `None` if the service cannot serve this process.
///
/// The caller is usually an agent, and `path_in_agent` is then `None`. But a keeper whose container is stopping also
/// asks for a keeper, to hand its readers over. `path_in_agent` is then the path at which that keeper's agent sees the
/// model directory. This path may differ from `model_dir`.
pub(super) fn request_keeper(
    socket: OwnedFd,
    model_dir: &Path,
    path_in_agent: Option<&Path>,
) -> Option<Connection> {
    match introduce(&socket, model_dir, path_in_agent) {
        // `is_outer` confirms that the new keeper runs outside of this process's container.
        Ok(Received::Message(Message::Ready { is_outer: true }, _)) => return Connection::new(socket).ok(),
        Ok(Received::Version(theirs)) => tracing::warn!(
            event = "keeper_service_unusable",
            theirs,
            ours = VERSION,
            "the keeper service is another version and is not used; hint: update the service"
        ),
        Ok(answer) => tracing::warn!(
            event = "keeper_service_unusable",
            ?answer,
            "the keeper service refuses this process and is not used; hint: see the service's log"
        ),
        Err(error) => tracing::warn!(
            event = "keeper_service_unusable",
            %error,
            "the keeper service does not answer and is not used"
        ),
    }
    None
}

/// Sends the model directory to the service, and returns its answer.
fn introduce(socket: &OwnedFd, model_dir: &Path, path_in_agent: Option<&Path>) -> io::Result<Received> {
    // Check the user of the process at the other end, before that process receives any descriptor.
    if unauthorized_uid(socket.as_fd())?.is_some() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    unix_socket::set_timeout(socket.as_fd(), ANSWER_TIMEOUT)?;

    // The message carries only descriptors, so send the path inside a pipe.
    let path_pipe = match path_in_agent {
        Some(path) => Some(write_to_pipe(path)?),
        None => None,
    };
    let directory = open(model_dir, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;

    let mut fds = Vec::new();
    if let Some(pipe) = &path_pipe {
        fds.push(pipe.as_fd());
    }
    fds.push(directory.as_fd());

    protocol::send(socket.as_fd(), Message::ModelDir, &fds)?;
    protocol::receive(socket.as_fd())
}

/// Writes a path into a new pipe, closes the write end, and returns the read end.
fn write_to_pipe(path: &Path) -> io::Result<io::PipeReader> {
    let (reader, mut writer) = io::pipe()?;
    // This write cannot block, because a pipe buffers at least a page (pipe(7)), and no path is longer.
    writer.write_all(path.as_os_str().as_bytes())?;
    Ok(reader)
}

/// File mode of the socket while its service is running normally.
const MODE: u32 = 0o600;
/// Mode of the socket of a service that waits for a successor. The execute bit only signals that state to other
/// services, and has no effect on a socket (unix(7)).
const ENDING_MODE: u32 = 0o700;

/// The service's listening socket. Another service may have replaced the socket's file, and so taken its name.
///
/// The newest service takes the name of the socket. If that service exits first, as in a rollback, an older service
/// takes the name back.
struct ServiceSocket<'p> {
    path: &'p Path,
    fd: OwnedFd,
    /// The inode of the socket's file. The listening socket keeps this inode alive, so no other file can get the same
    /// number.
    inode: u64,
    /// Whether the last check found that no service listens at the name.
    was_vacant: bool,
}

impl<'p> ServiceSocket<'p> {
    /// Listens at `path`. If another service has its socket there, removes that socket's file first.
    fn listen(path: &'p Path) -> io::Result<Self> {
        let (parent, name) = parent_and_name(path)?;
        fs::create_dir_all(parent)?;
        // Any other file is not ours to remove, and makes bind(2) fail.
        if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
            ossc_sys::file::ignore_missing(fs::remove_file(path))?;
        }

        let fd = unix_socket::listen_in(File::open(parent)?.as_fd(), name, SockType::SeqPacket)?;
        fs::set_permissions(path, Permissions::from_mode(MODE))?;

        Ok(Self { path, fd, inode: fs::metadata(path)?.ino(), was_vacant: false })
    }

    /// Whether another service has been listening at the name for at least `MIN_SUCCESSOR_AGE`.
    fn has_successor(&self) -> bool {
        let socket_age = || {
            let modified = fs::metadata(self.path).ok()?.modified().ok()?;
            modified.elapsed().ok()
        };
        let other_service_listens = !self.owns_name() && is_bound(self.path);
        other_service_listens && socket_age().is_some_and(|age| age >= MIN_SUCCESSOR_AGE)
    }

    /// Signals to any other running service that it should take the name.
    fn offer_name(&self) {
        if self.owns_name() {
            // If this fails, the other service takes the name anyway once this service has exited.
            fs::set_permissions(self.path, Permissions::from_mode(ENDING_MODE)).ok();
        }
    }

    /// Takes the name back if another service offers it, or if nobody listens at it. Returns whether the name was taken
    /// back.
    ///
    /// The name must be vacant in two calls in a row, because a starting service leaves it vacant for a moment.
    fn reclaim_name(&mut self) -> io::Result<bool> {
        let is_offered = fs::metadata(self.path).is_ok_and(|found| found.mode() & 0o777 == ENDING_MODE);
        let is_vacant = !self.owns_name() && !is_offered && !is_bound(self.path);
        let was_vacant = std::mem::replace(&mut self.was_vacant, is_vacant);

        let is_still_vacant = was_vacant && is_vacant;
        let is_offered_by_other = is_offered && !self.owns_name();
        let should_reclaim = is_still_vacant || is_offered_by_other;
        if should_reclaim {
            *self = Self::listen(self.path)?;
        }
        Ok(should_reclaim)
    }

    /// Whether the path still leads to the socket of this service.
    fn owns_name(&self) -> bool {
        fs::metadata(self.path).is_ok_and(|found| found.ino() == self.inode)
    }
}

/// Connects to the service.
pub(super) fn connect() -> io::Result<OwnedFd> {
    connect_at(Path::new(SERVICE_SOCKET), SockType::SeqPacket)
}

fn connect_at(path: &Path, kind: SockType) -> io::Result<OwnedFd> {
    let (parent, name) = parent_and_name(path)?;
    unix_socket::connect_in(File::open(parent)?.as_fd(), name, kind)
}

/// Whether a service is bound to `path`.
///
/// A real connection would make the service start a keeper. So this function deliberately connects with a socket of
/// the wrong type. The kernel refuses that with `EPROTOTYPE` only if a live socket is bound to the path (unix(7)).
fn is_bound(path: &Path) -> bool {
    connect_at(path, SockType::Stream)
        .is_err_and(|error| error.raw_os_error() == Some(Errno::EPROTOTYPE as i32))
}

fn parent_and_name(socket: &Path) -> io::Result<(&Path, &str)> {
    let name = socket.file_name().and_then(|name| name.to_str());
    socket.parent().zip(name).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    #[test]
    fn a_file_at_the_path_of_the_socket_stays() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(ServiceSocket::listen(file.path()).is_err());
        assert!(file.path().is_file());
    }

    #[test]
    fn a_probe_finds_a_live_service_without_a_connection() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keeper.sock");
        assert!(!is_bound(&path));
        let socket = ServiceSocket::listen(&path).unwrap();
        assert!(is_bound(&path));
        assert_eq!(poll(&mut [PollFd::new(socket.fd.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO), Ok(0));
        drop(socket);
        assert!(path.exists() && !is_bound(&path));
    }
}
