//! The keeper process: one thread with one poll loop. `cli` calls [`run`] in the process that an agent started.
//!
//! While its agent lives, the keeper only follows its messages. When the agent dies, readers wait for the next one. If
//! none comes, or if the agent stops with incomplete files, the keeper fails readers with EIO. It exits when no process
//! has one of these files open. Only the end of its container or machine ends it earlier (`last_stop`): it logs errors
//! and tries again.

mod expiry;
mod last_stop;
mod model_dir;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use self::model_dir::ModelDir;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{dup2_stdin, setsid};

use super::files::IncompleteFiles;
use super::protocol::{self, Message, Received};
use super::service;
use super::takeover::RESPONSE_TIMEOUT;
use ossc_store::unauthorized_uid;
use ossc_sys::fanotify::{EventBuffer, Group};
use ossc_sys::{kernel_lock, privileges, process, unix_socket};

/// Process name in ps(1) and pkill(1); at most 15 bytes.
pub const NAME: &str = "ossc-keeper";
/// The name of this process, which it can change.
pub(super) const OWN_NAME: &str = "/proc/self/comm";
/// Signals that end other programs: a keeper exits only when its work is done. SIGTERM is also blocked, and read from a
/// descriptor. SIGIO arrives when a process opens a file while the keeper requests a lease on it, and SIGXFSZ when its
/// log reaches the limit of file sizes.
const IGNORED_SIGNALS: [Signal; 9] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGPIPE,
    Signal::SIGIO,
    Signal::SIGXFSZ,
];
/// Interval between two checks whether a file is still in use or a keeper service has started, and between two attempts to
/// hide files.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Settings from the keeper's command line.
#[derive(Debug, Clone)]
pub struct Config {
    /// Model directory whose readers are held. `None` in a keeper of the service, whose agent sends it.
    pub model_dir: Option<PathBuf>,
    /// The agent has found no keeper service. This keeper exits when one starts.
    pub awaits_service: bool,
}

/// Serves the agent at the other end of standard input, and its successors. Returns when no file needs a keeper.
pub fn run(config: &Config) -> io::Result<()> {
    // In a session of its own, the keeper gets no signals that a terminal or `kill` sends to the agent's process group.
    if let Err(error) = setsid() {
        tracing::debug!(event = "keeper_session_failed", %error, "cannot start a new session for the keeper");
    }
    process::ignore_signals(&IGNORED_SIGNALS)?;
    // Another process name than the agent's, so that `pkill ossc-agent` does not end the keeper.
    if let Err(error) = std::fs::write(OWN_NAME, NAME) {
        tracing::debug!(event = "keeper_rename_failed", %error, "cannot change the keeper's process name");
    }
    // Fails without CAP_SYS_RESOURCE. Then the OOM killer treats the keeper like any small process, which it ends last.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::debug!(event = "keeper_oom_failed", %error, "cannot exempt the keeper from the OOM killer");
    }
    privileges::set_nondumpable()?;
    privileges::retain_capabilities(privileges::KEEPER);
    process::raise_nofile_limit()?;
    let mut terminate = SigSet::empty();
    terminate.add(Signal::SIGTERM);
    terminate.thread_block()?;
    let terminate = SignalFd::with_flags(&terminate, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let agent = io::stdin().as_fd().try_clone_to_owned()?;
    dup2_stdin(File::open("/dev/null")?)?;
    serve(config, agent, Some(terminate))
}

/// Serves the agent at the other end of this socket, and its successors. `terminate` receives SIGTERM.
pub(super) fn serve(config: &Config, agent: OwnedFd, terminate: Option<SignalFd>) -> io::Result<()> {
    unix_socket::set_timeout(agent.as_fd(), RESPONSE_TIMEOUT)?;
    let Some(model_dir) = ModelDir::of(config, agent.as_fd())? else { return Ok(()) };
    match protocol::receive(agent.as_fd())? {
        Received::Message(Message::Start(deadline), fds) => {
            let Ok([group, record, listener]) = <[OwnedFd; 3]>::try_from(fds) else {
                return Err(io::ErrorKind::InvalidData.into());
            };
            let keeper = KeeperProcess {
                awaits_service: config.awaits_service,
                model_dir,
                group: Group::from_fd(group),
                record,
                listener,
                files: IncompleteFiles::default(),
                deadline,
                handover_expected: false,
                phase: Phase::Guarding(agent),
                terminate,
                is_last_stop: false,
                waiting_agent: None,
                successor: None,
                buffer: EventBuffer::new(),
            };
            keeper.run();
            Ok(())
        }
        // The agent ended before it sent any descriptors.
        Received::Closed => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Who answers readers now.
enum Phase {
    /// The agent, which lives.
    Guarding(OwnedFd),
    /// No process: the agent has died, and readers wait for another one until this time.
    Waiting { until: Instant },
    /// The keeper, with EIO, since this time. `hidden` says whether the incomplete files are hidden.
    Denying { hidden: bool, since: Instant },
    /// No process: no reader is left, and the keeper exits.
    Done,
    /// The agent, which lives and starts another keeper when this one exits.
    Replaced,
}

impl Phase {
    fn denying(hidden: bool) -> Self {
        Self::Denying { hidden, since: Instant::now() }
    }
}

struct KeeperProcess {
    model_dir: ModelDir,
    /// See [`Config::awaits_service`].
    awaits_service: bool,
    group: Group,
    record: OwnedFd,
    listener: OwnedFd,
    files: IncompleteFiles,
    deadline: Duration,
    /// The agent has announced that another one will start within the deadline.
    handover_expected: bool,
    phase: Phase,
    /// Receives SIGTERM.
    terminate: Option<SignalFd>,
    /// The container or the machine ends, so this process must end soon.
    is_last_stop: bool,
    /// The agent that said goodbye. At the last stop, it waits until this socket closes with the keeper.
    waiting_agent: Option<OwnedFd>,
    /// An agent that has duplicates of all descriptors, but has not adopted the keeper yet.
    successor: Option<OwnedFd>,
    buffer: EventBuffer,
}

/// Sockets that are readable.
#[derive(Default)]
struct ReadySources {
    agent: bool,
    listener: bool,
    successor: bool,
    terminate: bool,
}

impl KeeperProcess {
    fn run(mut self) {
        while !matches!(self.phase, Phase::Done | Phase::Replaced) {
            let found = self.wait();
            if found.agent {
                self.read_agent();
            }
            if found.successor {
                self.read_successor();
            }
            if found.listener {
                self.accept_successor();
            }
            if found.terminate {
                self.read_signal();
            }
            if self.successor.is_none() {
                self.advance_phase();
            }
        }
        if matches!(self.phase, Phase::Replaced) {
            return;
        }
        // No process can reach an incomplete file any more.
        if let Err(error) = kernel_lock::remove_guarded_by(self.model_dir.path(), self.group.as_fd()) {
            tracing::warn!(event = "kernel_lock_left", %error, "cannot remove the kernel lock");
        }
    }

    fn wait(&self) -> ReadySources {
        let (agent, timeout) = match &self.phase {
            Phase::Guarding(agent) => (Some(agent.as_fd()), self.awaits_service.then_some(POLL_INTERVAL)),
            Phase::Waiting { until } => {
                let left = until.saturating_duration_since(Instant::now());
                // After the deadline, while a starting agent has the lock, the keeper checks again at intervals.
                (None, Some(left.max(POLL_INTERVAL)))
            }
            Phase::Denying { .. } if self.is_last_stop => (None, Some(last_stop::POLL_INTERVAL)),
            Phase::Denying { .. } | Phase::Done | Phase::Replaced => (None, Some(POLL_INTERVAL)),
        };
        // While a successor takes over, nothing is due until it has adopted the keeper or is gone.
        let timeout = timeout.filter(|_| self.successor.is_none());
        let denying = matches!(self.phase, Phase::Denying { .. }) && self.successor.is_none();
        let group = denying.then(|| self.group.as_fd());
        let successor = self.successor.as_ref().map(AsFd::as_fd);
        let terminate = self.terminate.as_ref().map(AsFd::as_fd);
        let sources = [agent, Some(self.listener.as_fd()), successor, terminate, group];
        // The listener takes the place of an absent source, and the result there is ignored.
        let mut fds = sources.map(|fd| PollFd::new(fd.unwrap_or(self.listener.as_fd()), PollFlags::POLLIN));
        let timeout = timeout.and_then(|timeout| PollTimeout::try_from(timeout).ok());
        match poll(&mut fds, timeout.unwrap_or(PollTimeout::NONE)) {
            Ok(_) => {}
            Err(Errno::EINTR | Errno::EAGAIN | Errno::ENOMEM) => return ReadySources::default(),
            Err(error) => {
                tracing::error!(
                    event = "keeper_poll_failed",
                    %error,
                    "the keeper cannot poll its sockets; trying again"
                );
                std::thread::sleep(POLL_INTERVAL);
                return ReadySources::default();
            }
        }
        let ready = |at: usize| sources[at].is_some() && fds[at].any().unwrap_or(false);
        ReadySources { agent: ready(0), listener: ready(1), successor: ready(2), terminate: ready(3) }
    }

    fn read_signal(&mut self) {
        if let Some(Ok(Some(_))) = self.terminate.as_ref().map(SignalFd::read_signal) {
            self.on_terminate();
        }
    }

    fn read_agent(&mut self) {
        let Phase::Guarding(agent) = &self.phase else { return };
        match protocol::receive(agent.as_fd()) {
            Ok(Received::Message(message, fds)) => self.handle_message(message, fds),
            Ok(Received::Unknown | Received::Version(_)) => {
                tracing::error!(
                    event = "agent_message_unknown",
                    "the keeper ignores an unknown message of its agent"
                )
            }
            Ok(Received::Closed) => self.agent_died(),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                tracing::error!(
                    event = "agent_connection_failed",
                    %error,
                    "the keeper cannot read from its agent, and treats it as dead"
                );
                self.agent_died();
            }
        }
    }

    fn handle_message(&mut self, message: Message, fds: Vec<OwnedFd>) {
        match message {
            Message::Hold => fds.into_iter().for_each(|fd| self.files.add(fd)),
            Message::Release(inode) => self.files.release(inode),
            Message::Sync => {
                if let Phase::Guarding(agent) = &self.phase {
                    answer(agent.as_fd(), Message::Ready { is_outer: self.model_dir.is_outer() }, &[]);
                }
            }
            Message::Leave(deadline) => {
                self.deadline = deadline;
                self.handover_expected = true;
            }
            Message::Goodbye { last } => {
                self.is_last_stop |= last;
                let former = std::mem::replace(&mut self.phase, Phase::denying(true));
                self.waiting_agent = if let Phase::Guarding(agent) = former { Some(agent) } else { None };
            }
            _ => tracing::error!(
                event = "agent_message_unexpected",
                received = ?message,
                "the keeper ignores an unexpected message of its agent"
            ),
        }
    }

    fn agent_died(&mut self) {
        if self.files.is_empty() {
            self.phase = Phase::Done;
            return;
        }
        let (incomplete, model_dir) = (self.files.len(), &self.model_dir);
        let deadline_s = self.deadline.as_secs();
        if std::mem::take(&mut self.handover_expected) {
            let message = "the agent was stopped; its readers are held for the next one";
            tracing::info!(event = "agent_detached", incomplete, %model_dir, deadline_s, "{message}");
        } else {
            let message = "the agent died; its readers are held until another one takes over";
            tracing::warn!(event = "agent_died", incomplete, %model_dir, deadline_s, "{message}");
        }
        self.phase = Phase::Waiting { until: Instant::now() + self.deadline };
        if self.is_last_stop {
            self.end_soon();
        }
    }

    /// Accepts a connection. The agent that connects may take over if no other one lives.
    fn accept_successor(&mut self) {
        let socket = match unix_socket::accept(self.listener.as_fd()) {
            Ok(socket) => socket,
            Err(error) => {
                return tracing::warn!(
                    event = "keeper_accept_failed",
                    %error,
                    "the keeper cannot accept a connection; trying again"
                );
            }
        };
        let is_free =
            matches!(self.phase, Phase::Waiting { .. } | Phase::Denying { .. }) && self.successor.is_none();
        match unauthorized_uid(socket.as_fd()) {
            Ok(None) if is_free => {}
            Ok(None) => return,
            Ok(Some(uid)) => {
                return tracing::error!(
                    event = "keeper_connection_refused",
                    uid,
                    "connection to the keeper refused: start the agent as the user of the keeper, or as root"
                );
            }
            Err(error) => {
                return tracing::error!(
                    event = "keeper_peer_unknown",
                    %error,
                    "connection to the keeper refused, because its user cannot be determined"
                );
            }
        }
        match self.send_inherited(socket.as_fd()) {
            Ok(()) => self.successor = Some(socket),
            Err(error) => tracing::warn!(
                event = "takeover_failed",
                %error,
                "cannot send the held readers to a new agent; waiting for another one"
            ),
        }
    }

    fn send_inherited(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        unix_socket::set_timeout(socket, RESPONSE_TIMEOUT)?;
        protocol::send(socket, Message::Record, &[self.record.as_fd()], true)?;
        protocol::send_all(socket, Message::Files, &self.files.descriptors())?;
        protocol::send(socket, Message::Group, &[self.group.as_fd()], true)
    }

    fn read_successor(&mut self) {
        let Some(successor) = self.successor.take() else { return };
        match protocol::receive(successor.as_fd()) {
            Ok(Received::Message(Message::Adopt(deadline), _)) => {
                tracing::info!(
                    event = "takeover_completed",
                    model_dir = %self.model_dir,
                    "another agent has taken over"
                );
                self.deadline = deadline;
                self.phase = Phase::Guarding(successor);
            }
            Ok(Received::Closed) => tracing::warn!(
                event = "successor_exited",
                "an agent exited before it had taken over; waiting for another one"
            ),
            Ok(Received::Version(version)) => {
                tracing::error!(
                    event = "successor_version_mismatched",
                    version,
                    "an agent of another version cannot take over; waiting for another one"
                );
            }
            Ok(_) => tracing::error!(
                event = "successor_message_unexpected",
                "unexpected message of an agent that takes over; waiting for another one"
            ),
            Err(error) => tracing::warn!(
                event = "successor_connection_failed",
                %error,
                "cannot read from an agent that takes over; waiting for another one"
            ),
        }
    }

    /// Does what is due in the current phase.
    fn advance_phase(&mut self) {
        match self.phase {
            Phase::Guarding(_) if self.awaits_service && service::is_running() => {
                tracing::info!(
                    event = "keeper_service_found",
                    "a keeper service has started; this keeper exits, and the agent gets one of the service"
                );
                self.phase = Phase::Replaced;
            }
            Phase::Waiting { until } if Instant::now() >= until => self.expire(),
            Phase::Denying { .. } => {
                self.answer_events(false);
                self.exit_if_unused();
                self.truncate_open_files();
            }
            _ => {}
        }
    }
}

fn answer(socket: BorrowedFd<'_>, message: Message, fds: &[BorrowedFd<'_>]) {
    if let Err(error) = protocol::send(socket, message, fds, true) {
        tracing::warn!(
            event = "keeper_answer_failed",
            %error,
            "the keeper cannot answer its agent, which will report an error"
        );
    }
}
