//! Lets another keeper take the place of this one.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use super::discarded::POLL_INTERVAL;
use super::listener::Listener;
use super::{AgentState, KeeperProcess, Phase};
use crate::connection::Connection;
use crate::protocol::{Message, SOCKET};
use crate::service;
use crate::shutdown::Shutdown;
use crate::takeover::{Takeover, take_over};
use ossc_sys::unix_socket;

impl KeeperProcess {
    /// Resigns, which means asking the agent to get another keeper, in these two cases:
    ///
    /// - This keeper belongs to a service that is stopping, so the keeper must exit before the agent.
    /// - The agent started this keeper, and a keeper service has appeared since. A keeper of the service is preferable,
    ///   because it outlives the agent's container.
    ///
    /// To ask, the keeper shuts down its side of the connection. It keeps holding the readers until the agent has
    /// started the other keeper.
    pub(super) fn resign_if_due(&mut self) {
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
    pub(super) fn is_replaced(&mut self) -> bool {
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
    pub(super) fn hand_over(&mut self) -> bool {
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
