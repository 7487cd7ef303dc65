//! The keeper process: one thread with one poll loop. `cli` calls [`run`] in the process that an agent started.
//!
//! While its agent lives, the keeper only follows its messages. When the agent dies, readers wait for the next one
//! (`successor`). If none comes, or if the agent stops with incomplete files, the keeper fails readers with EIO
//! (`expiry`). It exits when no process has one of these files open, or when another keeper holds the readers
//! (`hand_over`). Before that, it waits until no mount has a file that it has emptied (`discarded`). No error ends it: it logs them and tries again.

mod discarded;
mod expiry;
mod hand_over;
mod model_dir;
mod successor;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{dup2_stdin, setsid};

use self::discarded::DiscardedFiles;
use self::hand_over::Listener;
use self::model_dir::ModelDir;
use super::files::IncompleteFiles;
use super::protocol::{self, Message, RESPONSE_TIMEOUT, Received};
use super::shutdown::{KEEPER_NAME, OWN_NAME, Shutdown};
use ossc_sys::fanotify::Group;
use ossc_sys::{kernel_lock, privileges, process, unix_socket};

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
/// The same when the keeper must exit soon.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Settings from the keeper's command line.
#[derive(Debug, Clone)]
pub struct Config {
    /// Model directory whose readers are held. `None` in a keeper of the service, whose agent sends it.
    pub model_dir: Option<PathBuf>,
    /// The agent has found no keeper service. This keeper resigns when one starts.
    pub awaits_service: bool,
    /// Does the last work of an agent that has died without a successor, when its incomplete files are hidden. Gets a path of the
    /// model directory for this process, and the path that the agent saw. An agent that starts meanwhile waits.
    pub clean_up: fn(&Path, &Path),
}

/// Serves the agent at the other end of standard input, and its successors. Returns when no file needs a keeper.
pub fn run(config: &Config) -> io::Result<()> {
    // In a session of its own, the keeper gets no signals that a terminal or `kill` sends to the agent's process group.
    if let Err(error) = setsid() {
        tracing::debug!(event = "keeper_session_failed", %error, "cannot start a new session for the keeper");
    }
    process::ignore_signals(&IGNORED_SIGNALS)?;
    // Another process name than the agent's, so that `pkill ossc-agent` does not end the keeper.
    if let Err(error) = std::fs::write(OWN_NAME, KEEPER_NAME) {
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
                listener: Listener::new(listener, model_dir.path()),
                model_dir,
                group: Group::from_fd(group),
                record,
                files: IncompleteFiles::default(),
                discarded: DiscardedFiles::default(),
                deadline,
                handover_expected: false,
                is_abandoned: false,
                phase: Phase::Guarding(agent, AgentState::Connected),
                terminate,
                shutdown: None,
                demands_proof: true,
                has_resigned: false,
                next_hand_over: Instant::now(),
                next_service_search: Instant::now(),
                waiting_agent: None,
                successor: None,
            };
            if let Some((discarded, terminate)) = keeper.run(config.clean_up) {
                discarded.deny_until_unused(terminate.as_ref());
            }
            Ok(())
        }
        // The agent ended before it sent any descriptors.
        Received::Closed => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// The process that answers readers.
enum Phase {
    /// The agent, which lives.
    Guarding(OwnedFd, AgentState),
    /// No process: the agent has died, and readers wait for another one until this time.
    Waiting { until: Instant },
    /// The keeper, with EIO, since this time. `hidden` says whether the incomplete files are hidden.
    Denying { hidden: bool, since: Instant },
    /// No process: no reader is left, and the keeper exits.
    Done,
    /// Another keeper or its agent, and this keeper exits.
    Replaced,
}

/// State of the connection to the agent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AgentState {
    /// The agent still sends its files.
    Connected,
    /// The keeper has acknowledged them.
    Acknowledged,
    /// The keeper has asked for its replacement, and sends nothing more.
    Resigned,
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
    listener: Listener,
    files: IncompleteFiles,
    discarded: DiscardedFiles,
    deadline: Duration,
    /// The agent has announced that another one will start within the deadline.
    handover_expected: bool,
    /// The last agent has ended without a goodbye.
    is_abandoned: bool,
    phase: Phase,
    /// Receives SIGTERM.
    terminate: Option<SignalFd>,
    /// The container or the machine ends, so this process must exit soon.
    shutdown: Option<Shutdown>,
    /// The next agent must prove that it may write in the model directory. Agents of earlier versions cannot.
    demands_proof: bool,
    /// The keeper has asked its last agent for another keeper.
    has_resigned: bool,
    /// Earliest time of the next attempt to hand over.
    next_hand_over: Instant,
    /// Earliest time of the next search for a keeper service.
    next_service_search: Instant,
    /// The agent that said goodbye. In a container that ends, it waits until this socket closes with the keeper.
    waiting_agent: Option<OwnedFd>,
    /// An agent that has duplicates of all descriptors, but has not adopted the keeper yet.
    successor: Option<OwnedFd>,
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
    /// Leaves the model directory to others at its end. Returns what is left to guard, unless this process must exit.
    fn run(mut self, clean_up: fn(&Path, &Path)) -> Option<(DiscardedFiles, Option<SignalFd>)> {
        while !matches!(self.phase, Phase::Done | Phase::Replaced) {
            let found = self.wait();
            self.discarded.deny_readers();
            // One source at a time, in this order: the agent may have ended before its successor connected, and its
            // last messages say which files are complete.
            if found.agent {
                self.read_agent();
            } else if found.successor {
                self.read_successor();
            } else if found.terminate {
                self.read_signal();
            } else if found.listener {
                self.accept_successor();
            }
            self.advance_phase();
        }
        let left = self.shutdown.is_none().then_some((self.discarded, self.terminate));
        if matches!(self.phase, Phase::Replaced) {
            return left;
        }
        // No process can reach an incomplete file any more.
        if let Err(error) = kernel_lock::remove_guarded_by(self.model_dir.path(), self.group.as_fd()) {
            tracing::warn!(event = "kernel_lock_left", %error, "cannot remove the kernel lock");
        }
        // A mark that the agent has left would hold this process, too.
        drop(self.group);
        if self.is_abandoned {
            clean_up(self.model_dir.path(), self.model_dir.name());
        }
        left
    }

    fn wait(&self) -> ReadySources {
        let (agent, timeout) = match &self.phase {
            Phase::Guarding(agent, _) => (Some(agent.as_fd()), self.awaits_service.then_some(POLL_INTERVAL)),
            _ if self.shutdown.is_some() => (None, Some(SHUTDOWN_POLL_INTERVAL)),
            // Nothing is due until the successor has adopted the keeper or is gone.
            _ if self.successor.is_some() => (None, None),
            // After the deadline, while a starting agent has the lock, the keeper checks again at intervals.
            Phase::Waiting { until } if !self.has_resigned => {
                (None, Some(until.saturating_duration_since(Instant::now()).max(POLL_INTERVAL)))
            }
            _ => (None, Some(POLL_INTERVAL)),
        };
        let denying = matches!(self.phase, Phase::Denying { .. }) && self.successor.is_none();
        let group = denying.then(|| self.group.as_fd());
        let successor = self.successor.as_ref().map(AsFd::as_fd);
        let terminate = self.terminate.as_ref().map(AsFd::as_fd);
        let listener = self.listener.socket.as_fd();
        let sources = [agent, Some(listener), successor, terminate, group, self.discarded.group()];
        // The listener takes the place of an absent source, and the result there is ignored.
        let mut fds = sources.map(|fd| PollFd::new(fd.unwrap_or(listener), PollFlags::POLLIN));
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

    /// Handles SIGTERM, which the keeper ignores unless its container or machine ends.
    fn read_signal(&mut self) {
        if self.terminate.as_ref().is_some_and(has_signal) && self.shutdown.is_none() {
            self.shutdown = Some(Shutdown::detect()).filter(|shutdown| *shutdown != Shutdown::Process);
        }
    }

    fn read_agent(&mut self) {
        let Phase::Guarding(agent, _) = &self.phase else { return };
        match protocol::receive(agent.as_fd()) {
            Ok(Received::Message(message, fds)) => self.handle_message(message, fds),
            Ok(Received::Unknown | Received::Version(_)) => {
                tracing::error!(
                    event = "agent_message_unknown",
                    "the keeper ignores an unknown message of its agent"
                )
            }
            Ok(Received::Closed) => self.on_agent_closed(),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                tracing::error!(
                    event = "agent_connection_failed",
                    %error,
                    "the keeper cannot read from its agent, and treats it as dead"
                );
                self.on_agent_closed();
            }
        }
    }

    fn handle_message(&mut self, message: Message, mut fds: Vec<OwnedFd>) {
        match message {
            Message::Hold => fds.into_iter().for_each(|fd| self.files.add(fd)),
            Message::Release(inode) => self.files.release(inode),
            Message::Sync { proves_access } => {
                self.demands_proof = proves_access;
                if let Phase::Guarding(agent, state) = &mut self.phase
                    && *state != AgentState::Resigned
                {
                    answer(agent.as_fd(), Message::Ready { is_outer: self.model_dir.is_outer() }, &[]);
                    *state = AgentState::Acknowledged;
                }
            }
            Message::Leave(deadline) => {
                self.deadline = deadline;
                self.handover_expected = true;
            }
            Message::Successor => self.successor = fds.pop(),
            Message::Goodbye { last } => {
                self.shutdown = self.shutdown.or(last.then_some(Shutdown::Container));
                self.has_resigned = false;
                let former = std::mem::replace(&mut self.phase, Phase::denying(true));
                self.waiting_agent = if let Phase::Guarding(agent, _) = former { Some(agent) } else { None };
            }
            _ => tracing::error!(
                event = "agent_message_unexpected",
                received = ?message,
                "the keeper ignores an unexpected message of its agent"
            ),
        }
    }

    fn on_agent_closed(&mut self) {
        if self.is_replaced() {
            self.phase = Phase::Replaced;
            return;
        }
        self.is_abandoned = true;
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
    }

    /// Does what is due in the current phase.
    fn advance_phase(&mut self) {
        match self.phase {
            Phase::Guarding(..) => return self.resign_if_due(),
            Phase::Done | Phase::Replaced => return,
            Phase::Waiting { .. } | Phase::Denying { .. } => {}
        }
        // Agents of earlier versions close the connection before they have another keeper.
        let may_get_replaced = self.has_resigned
            && self.successor.is_none()
            && ossc_modeldir::check_unlocked(self.model_dir.path(), Duration::ZERO)
                .is_err_and(|error| is_busy(&error));
        if self.has_resigned && self.is_replaced() || !may_get_replaced && self.hand_over() {
            self.phase = Phase::Replaced;
        }
        match self.phase {
            _ if may_get_replaced || self.successor.is_some() => {}
            Phase::Waiting { until } if self.shutdown.is_some() || Instant::now() >= until => self.expire(),
            Phase::Denying { .. } => self.deny(),
            _ => {}
        }
    }
}

/// Takes a signal that has arrived.
fn has_signal(signals: &SignalFd) -> bool {
    matches!(signals.read_signal(), Ok(Some(_)))
}

/// Whether an agent has the lock of the model directory.
fn is_busy(error: &ossc_modeldir::Error) -> bool {
    matches!(error, ossc_modeldir::Error::Busy { .. })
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
