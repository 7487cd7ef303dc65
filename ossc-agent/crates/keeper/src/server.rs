//! Runs the keeper's poll loop, which keeps readers held while the agent restarts.
//!
//! While the agent is alive, the keeper only follows its messages (`agent`). When the agent dies, the readers wait for a
//! new agent that takes them over (`successor`). If none comes in time, or the agent stops with incomplete files, the
//! keeper hides those files and fails their readers with EIO (`denial`).
//!
//! Either the agent starts its keeper, or the [keeper service](crate::service) does. A keeper of the service is called
//! *outer*, because it runs outside of the agent's container.
//!
//! The keeper exits when no process has an incomplete file open, or when another keeper has taken over the readers
//! (`replacement`). An incomplete file may still be reachable then, for example through a bind mount. The keeper
//! truncates such a file so that nobody reads zeros, and waits until it is unmounted (`discarded`).
//!
//! The keeper starts other threads only to truncate files. No error ends its loop: the keeper logs the error and retries.

mod agent;
mod denial;
mod discarded;
mod harden;
mod listener;
mod model_dir;
mod replacement;
mod successor;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::dup2_stdin;

use self::discarded::{DiscardedFiles, POLL_INTERVAL, take_signal};
use self::harden::harden_process;
use self::listener::Listener;
use self::model_dir::ModelDir;
use super::files::IncompleteFiles;
use super::protocol::{self, Message, RESPONSE_TIMEOUT, Received};
use super::shutdown::Shutdown;
use ossc_sys::fanotify::Group;
use ossc_sys::{kernel_lock, unix_socket, wait};

/// Poll interval during a shutdown.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Settings from the keeper's command line.
#[derive(Debug, Clone)]
pub struct ServerOptions {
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
pub fn run(config: &ServerOptions) -> io::Result<()> {
    harden_process()?;

    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block()?;
    let terminate = SignalFd::with_flags(&sigterm, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;

    // Move the agent's socket away from standard input, so that dropping `agent` really closes the connection.
    let agent = io::stdin().as_fd().try_clone_to_owned()?;
    dup2_stdin(File::open("/dev/null")?)?;

    serve(config, agent, Some(terminate))
}

/// Serves the agent at the other end of this socket, and that agent's successors. `terminate` receives SIGTERM.
pub(super) fn serve(config: &ServerOptions, agent: OwnedFd, terminate: Option<SignalFd>) -> io::Result<()> {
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
    /// See [`ServerOptions::awaits_service`].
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
    /// calls [`ServerOptions::clean_up`] before it exits.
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
}

/// Whether the error says that an agent holds the lock of the model directory.
fn is_busy(error: &ossc_modeldir::Error) -> bool {
    matches!(error, ossc_modeldir::Error::Busy { .. })
}
