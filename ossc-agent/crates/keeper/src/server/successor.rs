//! The keeper's side of a takeover by the next agent. The keeper sends duplicates of its descriptors, and remains
//! responsible until the agent adopts it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use super::{AgentState, KeeperProcess, Phase};
use crate::protocol::{self, Message, RESPONSE_TIMEOUT, Received, SOCKET};
use ossc_modeldir::unauthorized_uid;
use ossc_sys::unix_socket;

impl KeeperProcess {
    /// Accepts a connection. The agent that connects may take over if no other one lives.
    pub(super) fn accept_successor(&mut self) {
        let socket = match unix_socket::accept(self.listener.socket.as_fd()) {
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
        let has_proof = SOCKET.authorizer(self.model_dir.path()).is_ok_and(|check| check(socket.as_fd()));
        match unauthorized_uid(socket.as_fd()) {
            Ok(None) if self.demands_proof && !has_proof => {
                return tracing::error!(
                    event = "keeper_connection_refused",
                    model_dir = %self.model_dir,
                    "connection to the keeper refused: the process has the model directory read-only, or is an agent of \
                     an earlier version in another container, which can start when the keeper's deadline has passed"
                );
            }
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
                (self.handover_expected, self.has_resigned, self.is_abandoned) = (false, false, false);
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
                "unexpected message of an agent that takes over; waiting for another one"
            ),
            Err(error) => tracing::warn!(
                event = "successor_connection_failed",
                %error,
                "cannot read from an agent that takes over; waiting for another one"
            ),
        }
    }
}
