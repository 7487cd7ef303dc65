//! The connection through which a process passes its blocked readers to a keeper.
//!
//! The agent sends its fanotify group and its incomplete files to the keeper, which holds the readers if the agent
//! dies.
//!
//! This module is the sending end. The sender is an agent, or an older keeper that hands its readers over.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::protocol::{self, Message, RESPONSE_TIMEOUT, Received};
use ossc_sys::{privileges, unix_socket};

/// The path of this program. It stays valid even if another version has replaced the program's file.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// First word of the keeper's command line.
const PROGRAM_NAME: &str = "ossc-agent";
/// First argument of the program when it runs as a keeper.
const ARGUMENT: &str = "keeper";

/// The socket to a keeper.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: OwnedFd,
    /// The keeper's process, if it is a child of this process. `None` if an earlier agent started the keeper, or if the
    /// node's keeper service did.
    child: Option<Child>,
    /// Whether the keeper answered that it runs outside of the container of this process.
    pub(super) is_outer: bool,
}

impl Connection {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        unix_socket::set_timeout(socket.as_fd(), RESPONSE_TIMEOUT)?;
        Ok(Self { socket, child: None, is_outer: false })
    }

    /// Starts a keeper as a child process.
    pub(super) fn spawn(arguments: &[OsString]) -> io::Result<Self> {
        let (socket, keeper_end) = unix_socket::pair()?;
        let mut connection = Self::new(socket)?;
        connection.child = Some(spawn_keeper(arguments, keeper_end)?);
        Ok(connection)
    }

    /// Sends a new keeper everything that it needs, and waits for its acknowledgement.
    ///
    /// `deadline` is how long readers may wait for the next agent. `gate_fds` are, in this order, the fanotify group,
    /// the list of held readers, and the socket on which the keeper listens for the next agent. `files` are the
    /// incomplete files.
    pub(super) fn start(
        &mut self,
        deadline: Duration,
        gate_fds: [BorrowedFd<'_>; 3],
        files: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        self.send(Message::Start(deadline), &gate_fds)?;
        self.hold(files)
    }

    /// Sends files, and waits until the keeper acknowledges them.
    ///
    /// From then on, the keeper is responsible for the readers of these files. It exits only after it has passed the
    /// readers on to another process, or after it has failed their calls.
    pub(super) fn hold(&mut self, files: &[BorrowedFd<'_>]) -> io::Result<()> {
        protocol::send_all(self.socket.as_fd(), Message::Hold, files)?;
        self.send(Message::Sync, &[])?;

        match protocol::receive(self.socket.as_fd())? {
            Received::Message(Message::Ready { is_outer }, _) => {
                self.is_outer = is_outer;
                Ok(())
            }
            Received::Closed => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the keeper exits")),
            other => Err(io::Error::new(io::ErrorKind::InvalidData, format!("unexpected answer {other:?}"))),
        }
    }

    pub(super) fn send(&self, message: Message, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        protocol::send(self.socket.as_fd(), message, fds)
    }
}

impl Drop for Connection {
    /// Starts a thread that reaps the keeper when the keeper exits. Otherwise the keeper would stay a zombie until this
    /// process exits.
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };

        let wait = move || match child.wait() {
            Ok(status) if !status.success() => {
                tracing::warn!(event = "keeper_exited", %status, "a keeper exited abnormally");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(event = "keeper_status_unknown", %error, "cannot read the exit status of a keeper");
            }
        };

        if let Err(error) = privileges::spawn("ossc-reaper", privileges::NONE, wait) {
            tracing::debug!(
                event = "keeper_reaper_failed",
                %error,
                "cannot start the thread that reaps a keeper; it stays a zombie until the agent exits"
            );
        }
    }
}

/// Starts a keeper process for the agent at the other end of `socket`.
pub(super) fn spawn_keeper(arguments: &[OsString], socket: OwnedFd) -> io::Result<Child> {
    Command::new(OWN_PROGRAM)
        .arg0(PROGRAM_NAME)
        .arg(ARGUMENT)
        .args(arguments)
        // The keeper needs no environment variables, and they may contain secrets.
        .env_clear()
        .current_dir("/")
        .stdin(socket)
        .stdout(Stdio::null())
        .spawn()
}
