//! The keeper process, which keeps readers blocked while the agent restarts.
//!
//! While the agent is alive, the keeper only follows its messages. When the agent dies, the readers wait for a
//! *successor*, which is a new agent that takes them over. No successor may come in time, or the agent may stop with
//! incomplete files. The incomplete files are then hidden, and the keeper fails their readers with EIO.
//!
//! Either the agent starts its keeper, or the node's keeper service does (module `service`). A keeper of the service is
//! called *outer*, because it runs outside of the agent's container.
//!
//! The keeper exits when no process has an incomplete file open, or when another keeper has taken over the readers. An
//! incomplete file may still be reachable then, for example through a bind mount. The keeper truncates such a file so
//! that nobody reads zeros, and waits until it is unmounted (module `discarded`).
//!
//! The keeper runs one poll loop, and starts other threads only to truncate files. No error ends that loop: the keeper
//! logs the error and retries.

mod discarded;
mod model_dir;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::fstatat;
use nix::unistd::{dup2_stdin, setsid};

use self::discarded::{DiscardedFiles, POLL_INTERVAL, take_signal};
use self::model_dir::ModelDir;
use super::connection::Connection;
use super::files::IncompleteFiles;
use super::pending_events::{self, PendingEvents};
use super::protocol::{self, BLOCKING, Message, RESPONSE_TIMEOUT, Received, SOCKET, answer};
use super::reachability::{Reachability, Way};
use super::service;
use super::shutdown::{KEEPER_NAME, OWN_NAME, Shutdown};
use super::takeover::{Takeover, take_over};
use ossc_modeldir::unauthorized_uid;
use ossc_sys::fanotify::Group;
use ossc_sys::{kernel_lock, privileges, process, unix_socket, wait};

/// The signals that the keeper ignores, because it must not exit before its work is done.
///
/// SIGTERM is also blocked in the signal mask, so that the keeper can still read it from a signalfd. SIGIO arrives
/// when a process opens a file while the keeper requests a lease on that file. SIGXFSZ arrives when the keeper's log
/// reaches the file size limit.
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
/// Poll interval during a shutdown.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long programs get to close their files after their calls have failed, before the keeper truncates the files.
/// The time is short because Kubernetes may kill an evicted pod only 2 s after SIGTERM.
const CLOSE_TIME: Duration = Duration::from_millis(500);
/// When the keeper fails a dead agent's readers, it answers at least all descriptor numbers up to this value.
///
/// An answer to fanotify identifies its event by the descriptor number that the event had in the agent. The agent lists
/// these numbers, but its list may be incomplete. So the keeper answers every number from 0 up to this value, or up to
/// the highest listed number if that is greater. Trying every possible number would take up to a second.
const MAX_UNLISTED_NUMBER: RawFd = 16_384;

/// Settings from the keeper's command line.
#[derive(Debug, Clone)]
pub struct Config {
    /// The model directory whose readers are held. `None` if the keeper service started this keeper. The agent then
    /// sends the directory in a message.
    pub model_dir: Option<PathBuf>,
    /// Whether the agent started this keeper itself because no keeper service was running.
    ///
    /// If a service starts later, this keeper resigns, so that the agent gets a keeper from the service.
    pub awaits_service: bool,
    /// Cleans up after an agent that died without a successor.
    ///
    /// The keeper calls it once the incomplete files are hidden. The arguments are the path of the model directory in
    /// this process, and the path that the agent saw. An agent that starts during the call waits until the call has
    /// returned.
    pub clean_up: fn(&Path, &Path),
}

/// Serves the agent at the other end of standard input, and that agent's successors. Returns when no file needs a
/// keeper.
pub fn run(config: &Config) -> io::Result<()> {
    harden_process()?;

    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block()?;
    let terminate = SignalFd::with_flags(&sigterm, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;

    // Move the agent's socket away from standard input, so that dropping `agent` really closes the connection.
    let agent = io::stdin().as_fd().try_clone_to_owned()?;
    dup2_stdin(File::open("/dev/null")?)?;

    serve(config, agent, Some(terminate))
}

/// Makes this process hard to kill by accident, and sets its privileges and limits.
fn harden_process() -> io::Result<()> {
    // In its own session, the keeper receives no signals that a terminal or `kill` sends to the agent's process group.
    if let Err(error) = setsid() {
        tracing::debug!(event = "keeper_session_failed", %error, "cannot start a new session for the keeper");
    }
    process::ignore_signals(&IGNORED_SIGNALS)?;

    // The process name differs from the agent's, so that `pkill ossc-agent` does not kill the keeper.
    if let Err(error) = std::fs::write(OWN_NAME, KEEPER_NAME) {
        tracing::debug!(event = "keeper_rename_failed", %error, "cannot change the keeper's process name");
    }

    // This write fails without CAP_SYS_RESOURCE. The OOM killer then treats the keeper like any small process, and
    // kills it last.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::debug!(event = "keeper_oom_failed", %error, "cannot exempt the keeper from the OOM killer");
    }

    privileges::set_nondumpable()?;
    privileges::retain_capabilities(privileges::KEEPER);
    process::raise_nofile_limit()?;
    Ok(())
}

/// Serves the agent at the other end of this socket, and that agent's successors. `terminate` receives SIGTERM.
pub(super) fn serve(config: &Config, agent: OwnedFd, terminate: Option<SignalFd>) -> io::Result<()> {
    unix_socket::set_timeout(agent.as_fd(), RESPONSE_TIMEOUT)?;
    let Some(model_dir) = ModelDir::open_or_receive(config.model_dir.as_deref(), agent.as_fd())? else {
        return Ok(());
    };

    let (deadline, fds) = match protocol::receive(agent.as_fd())? {
        Received::Message(Message::Start(deadline), fds) => (deadline, fds),
        // The agent exited before it sent any descriptors.
        Received::Closed => return Ok(()),
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    let Ok([group, record, listener]) = <[OwnedFd; 3]>::try_from(fds) else {
        return Err(io::ErrorKind::InvalidData.into());
    };

    let keeper = KeeperProcess {
        awaits_service: config.awaits_service,
        listener: Listener::new(listener, &model_dir.path),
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
        has_resigned: false,
        next_hand_over: Instant::now(),
        next_service_search: Instant::now(),
        waiting_agent: None,
        successor: None,
    };

    if let Some(Leftovers { discarded, terminate }) = keeper.run(config.clean_up) {
        discarded.deny_until_unused(terminate.as_ref());
    }
    Ok(())
}

/// Which process answers readers.
enum Phase {
    /// The agent is alive, and answers readers.
    Guarding(OwnedFd, AgentState),
    /// No process answers readers. The agent has exited, and readers wait for another agent. `until` is their
    /// deadline.
    Waiting { until: Instant },
    /// The keeper answers all readers with EIO, and began to do so at `since`. `hidden` says whether the names of the
    /// incomplete files have been removed from the model directory.
    Denying { hidden: bool, since: Instant },
    /// No reader is left, and the keeper exits.
    Done,
    /// Another keeper or its agent is responsible for the readers, and this keeper exits.
    Replaced,
}

impl Phase {
    fn denying(hidden: bool) -> Self {
        Self::Denying { hidden, since: Instant::now() }
    }
}

/// State of the connection to the agent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AgentState {
    /// The agent is still sending the descriptors of its incomplete files.
    Connected,
    /// The keeper has acknowledged the agent's files.
    Acknowledged,
    /// The keeper has asked the agent to start another keeper, and sends no more messages.
    Resigned,
}

/// Which descriptors a poll found readable.
#[derive(Default)]
struct Readable {
    agent: bool,
    listener: bool,
    successor: bool,
    terminate: bool,
}

/// The work that remains after a keeper has stopped serving the model directory. It must still fail the readers of
/// the files that it truncated.
struct Leftovers {
    discarded: DiscardedFiles,
    /// Receives SIGTERM.
    terminate: Option<SignalFd>,
}

/// The state of the keeper's poll loop.
struct KeeperProcess {
    model_dir: ModelDir,
    /// See [`Config::awaits_service`].
    awaits_service: bool,
    group: Group,
    /// The file with the list of held readers (`PendingEvents`), which the agent writes.
    record: OwnedFd,
    listener: Listener,
    files: IncompleteFiles,
    /// Truncated files that may still be mounted, and whose readers the keeper therefore still fails.
    discarded: DiscardedFiles,
    /// How long readers wait for a successor after their agent has exited.
    deadline: Duration,
    /// Whether the agent has announced that another agent will start within the deadline.
    handover_expected: bool,
    /// Whether the last agent exited without sending `Goodbye`, the message that ends a clean stop. If so, the keeper
    /// calls [`Config::clean_up`] before it exits.
    is_abandoned: bool,
    phase: Phase,
    /// Receives SIGTERM.
    terminate: Option<SignalFd>,
    /// Set if the container or the machine is shutting down, so that this process must exit soon.
    shutdown: Option<Shutdown>,
    /// Whether the keeper has asked its last agent to start another keeper.
    has_resigned: bool,
    /// Earliest time of the next attempt to hand the readers over to another keeper service.
    next_hand_over: Instant,
    /// Earliest time of the next search for a keeper service.
    next_service_search: Instant,
    /// The socket of the agent that sent `Goodbye`. It is stored only to keep it open. In a stopping container, that
    /// agent waits for the keeper to exit, and detects the exit when this socket closes.
    waiting_agent: Option<OwnedFd>,
    /// The socket of a new agent that has received duplicates of all descriptors, but has not sent `Adopt` yet.
    successor: Option<OwnedFd>,
}

impl KeeperProcess {
    /// Runs the poll loop, and then stops serving the model directory. Returns the truncated files whose readers must
    /// still receive EIO, or `None` if this process must exit now.
    fn run(mut self, clean_up: fn(&Path, &Path)) -> Option<Leftovers> {
        while !matches!(self.phase, Phase::Done | Phase::Replaced) {
            let readable = self.wait();
            self.discarded.deny_readers();

            // Handle one descriptor at a time, and the agent's socket first. When a successor connects, the old
            // agent's last messages may still be unread. They say which files are complete, so they must be read
            // before the keeper sends any files to the successor.
            if readable.agent {
                self.read_agent();
            } else if readable.successor {
                self.read_successor();
            } else if readable.terminate {
                self.read_signal();
            } else if readable.listener {
                self.accept_successor();
            }

            self.advance_phase();
        }

        let mut leftovers = Some(Leftovers { discarded: self.discarded, terminate: self.terminate });
        if self.shutdown.is_some() {
            // This process must exit soon, so close the descriptors of the leftovers now.
            leftovers = None;
        }
        if matches!(self.phase, Phase::Replaced) {
            return leftovers;
        }

        // No process can reach an incomplete file any more. So the kernel lock has nothing left to protect.
        if let Err(error) = kernel_lock::remove_guarded_by(&self.model_dir.path, self.group.as_fd()) {
            tracing::warn!(event = "kernel_lock_left", %error, "cannot remove the kernel lock");
        }

        // Close the group before cleaning up. A fanotify mark that the agent left behind would block this process too.
        drop(self.group);
        if self.is_abandoned {
            clean_up(&self.model_dir.path, &self.model_dir.name);
        }

        leftovers
    }

    /// Waits until there is a message, a connection, a SIGTERM or a reader to fail, or until the timeout has passed.
    fn wait(&self) -> Readable {
        let timeout = self.poll_timeout();

        let agent = match &self.phase {
            Phase::Guarding(agent, _) => Some(agent.as_fd()),
            _ => None,
        };
        let listener = Some(self.listener.socket.as_fd());
        let successor = self.successor.as_ref().map(AsFd::as_fd);
        let terminate = self.terminate.as_ref().map(AsFd::as_fd);
        // Poll the group only while the keeper itself answers the readers. Otherwise, its events are for an agent.
        let is_denying = matches!(self.phase, Phase::Denying { .. }) && self.successor.is_none();
        let group = if is_denying { Some(self.group.as_fd()) } else { None };

        let descriptors = [agent, listener, successor, terminate, group, self.discarded.group()];
        match wait::readable(descriptors, timeout) {
            // The last two descriptors are the fanotify groups of the incomplete and of the discarded files. They are
            // polled only to wake the loop. The loop reads their events whether or not they were readable.
            Ok([agent, listener, successor, terminate, _, _]) => {
                Readable { agent, listener, successor, terminate }
            }
            Err(error) => {
                tracing::error!(
                    event = "keeper_poll_failed",
                    %error,
                    "the keeper cannot poll its sockets; retrying"
                );
                std::thread::sleep(POLL_INTERVAL);
                Readable::default()
            }
        }
    }

    /// How long the next poll may block. `None` means that there is no limit.
    fn poll_timeout(&self) -> Option<Duration> {
        match &self.phase {
            Phase::Guarding(..) if self.awaits_service => Some(POLL_INTERVAL),
            Phase::Guarding(..) => None,
            _ if self.shutdown.is_some() => Some(SHUTDOWN_POLL_INTERVAL),
            // Nothing is due until the successor has completed its takeover (`Adopt`) or is gone.
            _ if self.successor.is_some() => None,
            // Sleep until the deadline, but at least for `POLL_INTERVAL`. The phase can outlast the deadline, because
            // `expire` cannot hide the files while a starting agent holds the directory's lock. A timeout of zero would
            // then make the loop spin.
            Phase::Waiting { until } if !self.has_resigned => {
                Some(until.saturating_duration_since(Instant::now()).max(POLL_INTERVAL))
            }
            _ => Some(POLL_INTERVAL),
        }
    }

    /// Handles SIGTERM, which the keeper ignores unless its container or machine is shutting down.
    fn read_signal(&mut self) {
        let got_signal = self.terminate.as_ref().is_some_and(take_signal);
        if got_signal && self.shutdown.is_none() {
            self.shutdown = match Shutdown::detect() {
                // Only this process was signalled, and its container keeps running. So ignore the signal.
                Shutdown::Process => None,
                shutdown => Some(shutdown),
            };
        }
    }

    fn read_agent(&mut self) {
        let Phase::Guarding(agent, _) = &self.phase else { return };

        match protocol::receive(agent.as_fd()) {
            Ok(Received::Message(message, fds)) => self.handle_message(message, fds),
            Ok(Received::Unknown | Received::Version(_)) => {
                tracing::error!(
                    event = "agent_message_unknown",
                    "the keeper ignores an unknown message from its agent"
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
            Message::Hold => {
                for fd in fds {
                    self.files.add(fd);
                }
            }
            Message::Release(inode) => self.files.release(inode),
            Message::Sync => self.on_sync(),
            Message::Leave(deadline) => {
                self.deadline = deadline;
                self.handover_expected = true;
            }
            Message::Successor => self.successor = fds.pop(),
            Message::Goodbye { last } => self.on_goodbye(last),
            _ => tracing::error!(
                event = "agent_message_unexpected",
                received = ?message,
                "the keeper ignores an unexpected message from its agent"
            ),
        }
    }

    /// Handles `Sync`, with which the agent says that it has sent all its files. Answers with `Ready`, unless this
    /// keeper has resigned.
    fn on_sync(&mut self) {
        if let Phase::Guarding(agent, state) = &mut self.phase
            && *state != AgentState::Resigned
        {
            answer(agent.as_fd(), Message::Ready { is_outer: self.model_dir.is_outer }, &[]);
            *state = AgentState::Acknowledged;
        }
    }

    /// Handles a clean stop of the agent.
    ///
    /// The agent has already hidden the incomplete files, so the keeper starts to fail their readers at once. If
    /// `must_exit` is set, the keeper acts as if its container were stopping.
    fn on_goodbye(&mut self, must_exit: bool) {
        if must_exit && self.shutdown.is_none() {
            self.shutdown = Some(Shutdown::Container);
        }
        self.has_resigned = false;

        let hidden = true;
        let previous_phase = std::mem::replace(&mut self.phase, Phase::denying(hidden));
        self.waiting_agent = match previous_phase {
            Phase::Guarding(agent, _) => Some(agent),
            _ => None,
        };
    }

    /// Handles an agent that closed its connection without `Goodbye`. Its readers, if any, now wait for a successor.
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

        let incomplete = self.files.len();
        let model_dir = &self.model_dir;
        let deadline_s = self.deadline.as_secs();
        let was_announced = std::mem::take(&mut self.handover_expected);
        if was_announced {
            let message = "the agent was stopped; its readers are held for the next one";
            tracing::info!(event = "agent_detached", incomplete, %model_dir, deadline_s, "{message}");
        } else {
            let message = "the agent died; its readers are held until another one takes over";
            tracing::warn!(event = "agent_died", incomplete, %model_dir, deadline_s, "{message}");
        }

        self.phase = Phase::Waiting { until: Instant::now() + self.deadline };
    }

    /// Does the work that is due in the current phase, and moves on to the next phase if this one is over.
    fn advance_phase(&mut self) {
        match self.phase {
            Phase::Guarding(..) => return self.resign_if_due(),
            Phase::Done | Phase::Replaced => return,
            Phase::Waiting { .. } | Phase::Denying { .. } => {}
        }

        // If this keeper has resigned, a closed connection does not prove that the agent is dead. Agents of earlier
        // versions close the connection first, and only then start another keeper. So keep waiting for the replacement
        // as long as an agent holds the directory's lock.
        let may_get_replaced = self.has_resigned && self.successor.is_none() && self.is_model_dir_locked();
        if self.has_resigned && self.is_replaced() {
            self.phase = Phase::Replaced;
            return;
        }
        if may_get_replaced {
            return;
        }

        // No replacement has come or is expected. If this container is stopping, try to pass the readers to another
        // keeper service.
        if self.hand_over() {
            self.phase = Phase::Replaced;
            return;
        }
        // A new agent is in the middle of taking over, so leave the readers to that agent.
        if self.successor.is_some() {
            return;
        }

        match self.phase {
            Phase::Waiting { until } if self.shutdown.is_some() || Instant::now() >= until => self.expire(),
            Phase::Denying { .. } => self.deny(),
            _ => {}
        }
    }

    /// Whether an agent holds the lock of the model directory.
    fn is_model_dir_locked(&self) -> bool {
        ossc_modeldir::check_unlocked(&self.model_dir.path, Duration::ZERO)
            .is_err_and(|error| is_busy(&error))
    }

    /// Hides the incomplete files and then fails their readers, because the deadline has passed.
    ///
    /// If hiding fails, the readers are failed anyway, and the keeper stays until hiding succeeds. As long as the
    /// keeper runs, nobody can read zeros from the parts of a visible file that were never downloaded.
    fn expire(&mut self) {
        let hidden = match self.model_dir.hide_incomplete() {
            Ok(()) => true,
            // A starting agent holds the lock. That agent will hide the files, or take them over.
            Err(error) if is_busy(&error) => return,
            Err(error) => {
                tracing::error!(
                    event = "incomplete_hide_failed",
                    %error,
                    "cannot hide incomplete files; retrying"
                );
                false
            }
        };
        tracing::error!(
            event = "takeover_timed_out",
            incomplete = self.files.len(),
            model_dir = %self.model_dir,
            hidden,
            "no agent took over in time; readers of incomplete files get EIO"
        );

        self.deny_held_readers();
        self.phase = Phase::denying(hidden);
    }

    /// Fails the readers that the dead agent held, and clears the list of held readers.
    ///
    /// The descriptors of these readers' events were closed with the agent. So the keeper answers by descriptor number.
    fn deny_held_readers(&self) {
        let listed = self.record.try_clone().and_then(PendingEvents::open).map(|record| record.peek());
        let highest = match listed {
            Ok(listed) => listed.iter().map(|(number, ..)| *number).fold(MAX_UNLISTED_NUMBER, RawFd::max),
            // The list cannot be read, so answer every number that a process can have.
            Err(_) => RawFd::MAX,
        };

        let possible_numbers = (0..=highest).take(process::MAX_OPEN_FILES);
        for number in possible_numbers {
            match self.group.deny_fd(number, Errno::EIO) {
                Ok(()) => {}
                // No waiting event has this number, as is true of most numbers.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::error!(
                    event = "reader_answer_failed",
                    %error,
                    "cannot answer a reader, which stays held; hint: kill it with SIGKILL"
                ),
            }
        }

        // Clear the list, so that a later agent does not try to take over readers that were already answered.
        if let Err(error) = pending_events::clear(self.record.as_fd()) {
            tracing::error!(
                event = "held_readers_clear_failed",
                %error,
                "cannot clear the list of held readers; the next agent will find readers that are gone"
            );
        }
    }

    /// Answers new readers with EIO. Moves to `Phase::Done` once the incomplete files are hidden and no process can
    /// read any of them.
    ///
    /// After the container or machine has shut down, no process can block readers. So during a shutdown, the keeper
    /// truncates each file that a program still has open. A read then returns no bytes instead of zeros, and the next
    /// agent fetches the file again.
    fn deny(&mut self) {
        let Phase::Denying { hidden, since } = &mut self.phase else { return };
        self.files.deny_readers(&self.group);

        if !*hidden {
            *hidden = self.model_dir.hide_incomplete().is_ok();
        }
        if *hidden {
            let is_outer = self.model_dir.is_outer;
            // Whether processes that this keeper cannot see may still reach the files.
            let has_outside_readers = is_outer || self.shutdown == Some(Shutdown::Container);

            // `release_unused` truncates the files that no process has open, but that a process could still reach. For
            // each such file, this closure decides whether the keeper stays to fail future readers.
            //
            // - If the file has a hard link, no keeper stays, because the link may exist forever.
            // - An outer keeper stays in all other cases.
            // - A keeper that the agent started stays only if it sees a mount of the file. Such a keeper should exit
            //   soon, because a supervisor keeps restarting the agent as long as the keeper is alive.
            let discard = |file: &OwnedFd, way| {
                let should_stay = way == Way::Mounted || (is_outer && way != Way::Linked);
                if should_stay {
                    self.discarded.add(file, &self.model_dir.path);
                }
            };
            self.files.release_unused(&self.group, &Reachability::new(has_outside_readers), discard);
        }

        if self.shutdown.is_some() && since.elapsed() >= CLOSE_TIME {
            self.files.truncate(&self.group);
            // Files that could not be truncated are retried after another `CLOSE_TIME`.
            *since = Instant::now();
        }

        if self.files.is_empty() {
            tracing::debug!(
                event = "keeper_finished",
                "no process has an incomplete file open; the keeper exits"
            );
            self.phase = Phase::Done;
        }
    }

    /// Accepts a connection from a new agent. If no other agent is connected, sends it what it needs to take over.
    ///
    /// The keeper remains responsible for the readers until the new agent sends `Adopt`.
    fn accept_successor(&mut self) {
        let socket = match unix_socket::accept(self.listener.socket.as_fd()) {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(
                    event = "keeper_accept_failed",
                    %error,
                    "the keeper cannot accept a connection; retrying"
                );
                return;
            }
        };

        let accepts_successor =
            matches!(self.phase, Phase::Waiting { .. } | Phase::Denying { .. }) && self.successor.is_none();
        // Check the process even if no successor is accepted now, so that the reason for a refusal is logged.
        let is_authorized = self.authorize(socket.as_fd());
        let may_take_over = is_authorized && accepts_successor;
        if !may_take_over {
            return;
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

    /// Checks the user and the write access of the process that connected. Logs the reason if it is refused.
    fn authorize(&self, socket: BorrowedFd<'_>) -> bool {
        // The proof shows that the connecting process may write in the model directory.
        let has_proof =
            SOCKET.authorizer(&self.model_dir.path).is_ok_and(|has_write_access| has_write_access(socket));

        // `Ok(None)` means that the user is authorized.
        match unauthorized_uid(socket) {
            Ok(None) if !has_proof => {
                tracing::error!(
                    event = "keeper_connection_refused",
                    model_dir = %self.model_dir,
                    "connection to the keeper refused: the process has the model directory read-only; hint: mount it \
                     writable for the agent"
                );
                false
            }
            Ok(None) => true,
            Ok(Some(uid)) => {
                tracing::error!(
                    event = "keeper_connection_refused",
                    uid,
                    "connection to the keeper refused; hint: start the agent as the keeper's user, or as root"
                );
                false
            }
            Err(error) => {
                tracing::error!(
                    event = "keeper_peer_unknown",
                    %error,
                    "connection to the keeper refused, because its user cannot be determined"
                );
                false
            }
        }
    }

    /// Sends a successor the list of held readers, the incomplete files and the group.
    fn send_inherited(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        unix_socket::set_timeout(socket, RESPONSE_TIMEOUT)?;
        protocol::send(socket, Message::Record, &[self.record.as_fd()], BLOCKING)?;
        protocol::send_all(socket, Message::Files, &self.files.descriptors())?;
        protocol::send(socket, Message::Group, &[self.group.as_fd()], BLOCKING)
    }

    /// Reads the successor's answer. With `Adopt`, the successor becomes this keeper's agent.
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
                self.handover_expected = false;
                self.has_resigned = false;
                self.is_abandoned = false;
                self.phase = Phase::Guarding(successor, AgentState::Connected);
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
                "unexpected message from an agent that is taking over; waiting for another one"
            ),
            Err(error) => tracing::warn!(
                event = "successor_connection_failed",
                %error,
                "cannot read from an agent that is taking over; waiting for another one"
            ),
        }
    }

    /// Resigns, which means asking the agent to get another keeper, in these two cases:
    ///
    /// - This keeper belongs to a service that is stopping, so the keeper must exit before the agent.
    /// - The agent started this keeper, and a keeper service has appeared since. A keeper of the service is preferable,
    ///   because it outlives the agent's container.
    ///
    /// To ask, the keeper shuts down its side of the connection. It keeps holding the readers until the agent has
    /// started the other keeper.
    fn resign_if_due(&mut self) {
        let Phase::Guarding(agent, state @ AgentState::Acknowledged) = &mut self.phase else { return };

        // Limit how often the keeper searches for a service. Each search takes five system calls, and this function
        // runs after every message. The agent sends a message for each file, so there can be many.
        let now = Instant::now();
        let seeks_service = self.awaits_service && now >= self.next_service_search;
        if seeks_service {
            self.next_service_search = now + POLL_INTERVAL;
        }

        if self.shutdown.is_some() && self.model_dir.is_outer {
            tracing::info!(
                event = "keeper_resigned",
                model_dir = %self.model_dir,
                "the keeper service is stopping; this keeper exits once its agent has another one"
            );
        } else if seeks_service && service::is_running() {
            tracing::info!(
                event = "keeper_service_found",
                "a keeper service has started; this keeper exits once its agent has a keeper from the service"
            );
        } else {
            return;
        }

        // This fails if the agent has closed the socket. The next read then reports the closed socket.
        unix_socket::shut_down_writing(agent.as_fd()).ok();
        *state = AgentState::Resigned;
        self.has_resigned = true;
    }

    /// Whether the agent has started another keeper, and that keeper holds the readers.
    fn is_replaced(&mut self) -> bool {
        if !self.listener.is_replaced() {
            return false;
        }

        // Connect like a starting agent, only to find out whether another keeper answers. An agent would also pass the
        // descriptors that its service manager has stored, but a keeper has none.
        let model_dir = &self.model_dir.path;
        let mut no_restored_fds = None;
        match take_over(model_dir, &mut no_restored_fds) {
            // Either answer shows that another keeper is running.
            Ok(Takeover::Refused | Takeover::Inherited(_)) => return true,
            // The agent was killed before it passed the readers to the other keeper. Listen again, so that the next
            // agent finds this keeper.
            Ok(Takeover::NoKeeper) => {
                if let Ok(socket) = SOCKET.listen(model_dir) {
                    self.listener = Listener::new(socket, model_dir);
                }
            }
            Err(error) => {
                tracing::debug!(event = "other_keeper_unreachable", %error, "cannot ask the other keeper")
            }
        }
        false
    }

    /// Passes the readers to another keeper service, if this container is stopping and such a service is running.
    /// Returns whether a keeper of that service acknowledged the readers.
    ///
    /// This keeper sends the same messages as an agent that is stopped for a restart.
    fn hand_over(&mut self) -> bool {
        let now = Instant::now();
        let is_needed = self.shutdown == Some(Shutdown::Container) && !self.files.is_empty();
        if !is_needed || now < self.next_hand_over {
            return false;
        }
        self.next_hand_over = now + POLL_INTERVAL;

        let Ok(socket) = service::connect() else { return false };
        let Some(next_keeper) =
            service::request_keeper(socket, &self.model_dir.path, Some(&self.model_dir.name))
        else {
            return false;
        };

        let deadline = match self.phase {
            Phase::Waiting { until } => until.saturating_duration_since(now),
            _ => Duration::ZERO,
        };
        // Messages carry whole seconds, so round up.
        let deadline_s = deadline.as_secs() + u64::from(deadline.subsec_nanos() > 0);

        let incomplete = self.files.len();
        let model_dir = &self.model_dir;
        match self.send_readers(next_keeper, Duration::from_secs(deadline_s)) {
            Ok(()) => {
                let message = "a keeper of the next keeper service holds the readers";
                tracing::info!(event = "keeper_handed_over", incomplete, %model_dir, deadline_s, "{message}");
                true
            }
            Err(error) => {
                let message = "cannot hand the readers over to the next keeper service; hint: see its log";
                tracing::warn!(event = "keeper_hand_over_failed", %error, %model_dir, "{message}");
                false
            }
        }
    }

    /// Sends the keeper `next` everything that it needs to hold the readers. `deadline` is how long they may still
    /// wait for an agent.
    fn send_readers(&self, mut next: Connection, deadline: Duration) -> io::Result<()> {
        let gate_fds = [self.group.as_fd(), self.record.as_fd(), self.listener.socket.as_fd()];
        next.start(deadline, gate_fds, &self.files.descriptors())?;

        next.send(Message::Leave(deadline), &[])?;
        if let Some(agent) = &self.successor {
            next.send(Message::Successor, &[agent.as_fd()])?;
        }
        Ok(())
    }
}

/// Whether the error says that an agent holds the lock of the model directory.
fn is_busy(error: &ossc_modeldir::Error) -> bool {
    matches!(error, ossc_modeldir::Error::Busy { .. })
}

/// The socket at which agents find this keeper.
struct Listener {
    socket: OwnedFd,
    /// The socket's file in the state directory, or `None` if that file could not be examined.
    name: Option<SocketName>,
}

/// Identifies the file of a listening socket in the model's state directory (`.ossc`). If another keeper listens
/// under the same name, the file has another inode.
struct SocketName {
    state_dir: File,
    inode: u64,
}

impl SocketName {
    fn find(model_dir: &Path) -> Option<Self> {
        let state_dir = ossc_modeldir::state_dir(model_dir).ok()?;
        let inode = socket_inode(&state_dir)?;
        Some(Self { state_dir, inode })
    }
}

impl Listener {
    fn new(socket: OwnedFd, model_dir: &Path) -> Self {
        Self { socket, name: SocketName::find(model_dir) }
    }

    /// Whether the socket's name in the state directory now belongs to the socket of another keeper.
    fn is_replaced(&self) -> bool {
        let Some(name) = &self.name else { return false };
        socket_inode(&name.state_dir).is_some_and(|inode| inode != name.inode)
    }
}

fn socket_inode(state_dir: &File) -> Option<u64> {
    fstatat(state_dir, SOCKET.name(), AtFlags::AT_SYMLINK_NOFOLLOW).ok().map(|stat| stat.st_ino)
}
