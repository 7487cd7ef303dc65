//! Follows the messages of the keeper's agent, up to its stop or its death.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Instant;

use super::{AgentState, KeeperProcess, Phase};
use crate::protocol::{self, Message, Received, answer};
use crate::shutdown::Shutdown;

impl KeeperProcess {
    pub(super) fn read_agent(&mut self) {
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

        let denying = Phase::Denying { hidden: true, since: Instant::now() };
        let previous_phase = std::mem::replace(&mut self.phase, denying);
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
}
