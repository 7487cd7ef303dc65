//! Passes the held readers to a new agent, the *successor*.
//!
//! [`crate::takeover`] is the other end.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use super::{AgentState, KeeperProcess, Phase};
use crate::protocol::{self, Message, RESPONSE_TIMEOUT, Received, SOCKET};
use ossc_modeldir::unauthorized_uid;
use ossc_sys::unix_socket;

impl KeeperProcess {
    /// Accepts a connection from a new agent. If no other agent is connected, sends it what it needs to take over.
    ///
    /// The keeper remains responsible for the readers until the new agent sends `Adopt`.
    pub(super) fn accept_successor(&mut self) {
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
        protocol::send(socket, Message::Record, &[self.record.as_fd()])?;
        protocol::send_all(socket, Message::Files, &self.files.descriptors())?;
        protocol::send(socket, Message::Group, &[self.group.as_fd()])
    }

    /// Reads the successor's answer. With `Adopt`, the successor becomes this keeper's agent.
    pub(super) fn read_successor(&mut self) {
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
}
