//! Passes the readers of a keeper that must exit on to another keeper.
//!
//! With an agent, the keeper resigns: it ends its side of the connection, the agent starts another keeper, and this one
//! holds the readers until then. Without an agent, the keeper itself asks the keeper service that replaces its own, and
//! speaks to the new keeper as an agent does that is stopped for a restart.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::fcntl::AtFlags;
use nix::sys::stat::fstatat;

use super::{AgentState, KeeperProcess, POLL_INTERVAL, Phase};
use crate::connection::Connection;
use crate::protocol::{Message, SOCKET};
use crate::service;
use crate::shutdown::Shutdown;
use crate::takeover::{Takeover, take_over};
use ossc_sys::unix_socket;

/// The socket at which agents find this keeper.
pub(super) struct Listener {
    pub(super) socket: OwnedFd,
    /// The state directory, and the inode number of the socket in it.
    name: Option<(File, u64)>,
}

impl Listener {
    pub(super) fn new(socket: OwnedFd, model_dir: &Path) -> Self {
        let with_inode = |state_dir| socket_inode(&state_dir).map(|inode| (state_dir, inode));
        Self { socket, name: ossc_modeldir::state_dir(model_dir).ok().and_then(with_inode) }
    }

    /// Whether an agent has given the name to the socket of another keeper.
    fn is_replaced(&self) -> bool {
        self.name.as_ref().is_some_and(|(dir, own)| socket_inode(dir).is_some_and(|inode| inode != *own))
    }
}

fn socket_inode(state_dir: &File) -> Option<u64> {
    fstatat(state_dir, SOCKET.name(), AtFlags::AT_SYMLINK_NOFOLLOW).ok().map(|stat| stat.st_ino)
}

impl KeeperProcess {
    /// Asks the agent for another keeper, if this one ends before the agent, or if a service offers one that does not.
    pub(super) fn resign_if_due(&mut self) {
        let Phase::Guarding(agent, state @ AgentState::Acknowledged) = &mut self.phase else { return };
        // The agent sends a message for each file, and a search for the service takes five system calls.
        let now = Instant::now();
        let seeks_service = self.awaits_service && now >= self.next_service_search;
        if seeks_service {
            self.next_service_search = now + POLL_INTERVAL;
        }
        if self.shutdown.is_some() && self.model_dir.is_outer() {
            tracing::info!(
                event = "keeper_resigned",
                model_dir = %self.model_dir,
                "the keeper service stops; this keeper exits when its agent has another one"
            );
        } else if seeks_service && service::is_running() {
            tracing::info!(
                event = "keeper_service_found",
                "a keeper service has started; this keeper exits when its agent has one of the service"
            );
        } else {
            return;
        }
        // Fails if the agent has closed the socket, which the next read shows.
        unix_socket::shut_down_writing(agent.as_fd()).ok();
        (*state, self.has_resigned) = (AgentState::Resigned, true);
    }

    /// Whether the agent has started another keeper, and that one holds the readers.
    pub(super) fn is_replaced(&mut self) -> bool {
        if !self.listener.is_replaced() {
            return false;
        }
        let model_dir = self.model_dir.path();
        match take_over(model_dir, &mut None) {
            Ok(Takeover::Refused | Takeover::Inherited(_)) => return true,
            // The agent was killed before the other keeper had the readers.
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

    /// Passes the readers on, if the container ends and another keeper service runs. Returns whether a keeper of that
    /// service has acknowledged them.
    pub(super) fn hand_over(&mut self) -> bool {
        let now = Instant::now();
        if self.shutdown != Some(Shutdown::Container) || self.files.is_empty() || now < self.next_hand_over {
            return false;
        }
        self.next_hand_over = now + POLL_INTERVAL;
        let (path, name) = (self.model_dir.path(), self.model_dir.name());
        let next =
            service::connect().ok().and_then(|socket| service::request_keeper(socket, path, Some(name)));
        let Some(next) = next else { return false };
        let deadline = match self.phase {
            Phase::Waiting { until } => until.saturating_duration_since(now),
            _ => Duration::ZERO,
        };
        let (incomplete, model_dir) = (self.files.len(), &self.model_dir);
        // Messages have whole seconds.
        let deadline_s = deadline.as_secs() + u64::from(deadline.subsec_nanos() > 0);
        match self.send_readers(next, Duration::from_secs(deadline_s)) {
            Ok(()) => {
                let message = "a keeper of the next keeper service holds the readers";
                tracing::info!(event = "keeper_handed_over", incomplete, %model_dir, deadline_s, "{message}");
                true
            }
            Err(error) => {
                let message = "cannot pass the readers on to the next keeper service; see its log";
                tracing::warn!(event = "keeper_hand_over_failed", %error, %model_dir, "{message}");
                false
            }
        }
    }

    fn send_readers(&self, mut next: Connection, deadline: Duration) -> io::Result<()> {
        let gate_fds = [self.group.as_fd(), self.record.as_fd(), self.listener.socket.as_fd()];
        next.proves_access = self.demands_proof;
        next.start(deadline, gate_fds, &self.files.descriptors())?;
        next.send(Message::Leave(deadline), &[])?;
        if let Some(agent) = &self.successor {
            next.send(Message::Successor, &[agent.as_fd()])?;
        }
        Ok(())
    }
}
