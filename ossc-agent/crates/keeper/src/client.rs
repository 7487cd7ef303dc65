//! The agent's handle to its keeper process. It starts a keeper or takes one over, tells it which files are complete,
//! and ends it.
//!
//! `agent` uses this module. The keeper holds the descriptors that it was given until it ends. Its socket
//! ([`Keeper::socket`]) then becomes readable, and the agent starts another keeper.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use super::ARGUMENT;
use super::error::Error;
use super::last_stop::{is_keeper_ending, set_outer_keeper};
use super::protocol::{self, Message, Received, SOCKET};
use super::service;
use super::takeover::RESPONSE_TIMEOUT;
use ossc_store::Inode;
use ossc_sys::{lease, privileges, unix_socket};

/// This program, even if another version has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Argument for [`super::Config::awaits_service`].
const AWAIT_SERVICE: &str = "--await-service";

/// First word of the keeper's command line.
const PROGRAM_NAME: &str = "ossc-agent";

/// How long an agent in a container that ends waits for its keeper: several times as long as that takes to end, and
/// less than the 10 s after which container runtimes kill.
const LAST_STOP_MS: u16 = 5000;

/// Settings for the keepers of this agent.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Model directory whose readers are held.
    pub model_dir: PathBuf,
    /// How long readers wait for another agent.
    pub deadline: Duration,
    /// Arguments after [`ARGUMENT`] on the command line.
    pub arguments: Vec<OsString>,
}

/// Duplicates of the descriptors that hold readers: the fanotify group and the list of held readers.
#[derive(Debug)]
pub struct GateFds {
    group: OwnedFd,
    record: OwnedFd,
}

impl GateFds {
    /// Duplicates both descriptors.
    pub fn new(group: impl AsFd, record: impl AsFd) -> Result<Self, Error> {
        let own = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map_err(Error::Start);
        Ok(Self { group: own(group.as_fd())?, record: own(record.as_fd())? })
    }
}

/// Connection to a keeper that runs.
#[derive(Debug)]
pub struct Keeper {
    settings: Settings,
    socket: OwnedFd,
    group: OwnedFd,
    record: OwnedFd,
    /// Files of an earlier agent that this one does not load.
    stale_files: Vec<(Inode, OwnedFd)>,
    /// `None` if the keeper is no child process: it was taken over, or the service started it.
    child: Option<Child>,
}

impl Keeper {
    /// Starts a keeper for the readers of these files. `stale_files` are the files of an earlier agent that are not
    /// among them.
    pub fn start(
        settings: Settings,
        gate_fds: GateFds,
        files: &[BorrowedFd<'_>],
        stale_files: Vec<(Inode, OwnedFd)>,
    ) -> Result<Self, Error> {
        let connection = start_keeper(&settings)?;
        Self::connect(settings, connection, gate_fds, files, stale_files)
    }

    /// Sends everything to a new keeper at the other end of this socket.
    pub(super) fn connect(
        settings: Settings,
        (socket, child): (OwnedFd, Option<Child>),
        GateFds { group, record }: GateFds,
        files: &[BorrowedFd<'_>],
        stale_files: Vec<(Inode, OwnedFd)>,
    ) -> Result<Self, Error> {
        let keeper = Self { settings, socket, group, record, stale_files, child };
        keeper.send_state(files)?;
        Ok(keeper)
    }

    /// Takes over the keeper at the other end of `socket`, and sends it all files that are incomplete now.
    /// `stale_files` are the files that this keeper held and that are not among them.
    pub fn adopt(
        settings: Settings,
        socket: OwnedFd,
        GateFds { group, record }: GateFds,
        files: &[BorrowedFd<'_>],
        stale_files: Vec<(Inode, OwnedFd)>,
    ) -> Result<Self, Error> {
        let keeper = Self { group, record, settings, socket, stale_files, child: None };
        let adopt = Message::Adopt(keeper.settings.deadline);
        keeper.send(adopt, &[])?;
        keeper.send_files(files)?;
        Ok(keeper)
    }

    /// Starts another keeper after this one has ended.
    pub fn replace(&mut self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        if let Some(mut child) = self.child.take() {
            match child.try_wait() {
                Ok(Some(status)) => tracing::warn!(
                    event = "keeper_exited",
                    %status,
                    "the keeper has exited; starting another one"
                ),
                // The keeper has closed its socket, so it is about to exit.
                Ok(None) => reap(child),
                Err(error) => tracing::warn!(
                    event = "keeper_status_unknown",
                    %error,
                    "cannot read the exit status of the keeper; starting another one"
                ),
            }
        }
        (self.socket, self.child) = start_keeper(&self.settings)?;
        self.send_state(files)
    }

    /// Readable when the keeper has ended.
    #[must_use]
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Tells the keeper that a file is complete. Never blocks.
    pub fn release(&self, inode: Inode) {
        if let Err(error) = protocol::send(self.socket.as_fd(), Message::Release(inode), &[], false) {
            // The keeper then treats the file as incomplete, which is safe.
            tracing::debug!(
                event = "keeper_release_failed",
                %error,
                "cannot tell the keeper that a file is complete; it still holds the file"
            );
        }
    }

    /// Gives the keeper a complete file that is about to be evicted, before its first byte is removed. The keeper reads
    /// this message before it notices that the agent has died.
    pub fn hold(&self, file: BorrowedFd<'_>) -> Result<(), Error> {
        self.send(Message::Hold, &[file])
    }

    /// Whether files of an earlier agent are still in use.
    #[must_use]
    pub fn has_stale_files(&self) -> bool {
        !self.stale_files.is_empty()
    }

    /// Releases files of an earlier agent that no process has open any more, so that their space is free again. SIGIO
    /// must not end this process: the kernel sends it when a process opens such a file during the check.
    pub fn release_unused_stale_files(&mut self) {
        let unused =
            |(_, fd): &mut (Inode, OwnedFd)| matches!(lease::is_open_elsewhere(fd.as_fd()), Ok(false));
        let unused: Vec<_> = self.stale_files.extract_if(.., unused).collect();
        unused.iter().for_each(|(inode, _)| self.release(*inode));
    }

    /// Tells the keeper that the agent is about to exit without an answer to its held readers: they stay held until
    /// another agent takes over or `deadline` has passed. A keeper of an earlier version does not know the message, and
    /// keeps the deadline it was started with.
    pub fn detach(self, deadline: Duration) {
        self.send(Message::Leave(deadline), &[]).unwrap_or_else(|error| log_unreachable(&error));
    }

    /// Tells the keeper that the agent is about to exit, after it has answered all readers and hidden incomplete files.
    /// If the container ends, too, waits until the keeper has ended.
    pub fn shutdown(self, complete: bool) {
        if complete && let Err(error) = SOCKET.unlink(&self.settings.model_dir) {
            tracing::debug!(
                event = "keeper_socket_remove_failed",
                %error,
                "cannot remove the keeper's socket"
            );
        }
        let last = is_keeper_ending();
        if let Err(error) = self.send(Message::Goodbye { last }, &[])
            && (!complete || self.has_stale_files())
        {
            log_unreachable(&error);
        }
        if last {
            let mut socket = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
            while let Err(Errno::EINTR) = poll(&mut socket, LAST_STOP_MS) {}
        }
        if let Some(child) = self.child {
            reap(child);
        }
    }

    fn send_state(&self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        let model_dir = &self.settings.model_dir;
        let listener = SOCKET.listen(model_dir).map_err(Error::io("create the socket of", model_dir))?;
        let all = [self.group.as_fd(), self.record.as_fd(), listener.as_fd()];
        self.send(Message::Start(self.settings.deadline), &all)?;
        self.send_files(files)
    }

    fn send_files(&self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        let model_dir = &self.settings.model_dir;
        let io_error = |what| Error::io(what, model_dir);
        unix_socket::set_timeout(self.socket.as_fd(), RESPONSE_TIMEOUT)
            .map_err(io_error("set up the connection to"))?;
        let files: Vec<_> =
            self.stale_files.iter().map(|(_, fd)| fd.as_fd()).chain(files.iter().copied()).collect();
        protocol::send_all(self.socket.as_fd(), Message::Hold, &files)
            .map_err(io_error("send a message to"))?;
        self.send(Message::Sync, &[])?;
        match protocol::receive(self.socket.as_fd()).map_err(io_error("read a message from"))? {
            Received::Message(Message::Ready { is_outer }, _) => {
                set_outer_keeper(is_outer);
                Ok(())
            }
            _ => Err(Error::UnexpectedReply { model_dir: model_dir.clone() }),
        }
    }

    fn send(&self, message: Message, fds: &[BorrowedFd<'_>]) -> Result<(), Error> {
        protocol::send(self.socket.as_fd(), message, fds, true)
            .map_err(Error::io("send a message to", &self.settings.model_dir))
    }
}

fn log_unreachable(error: &Error) {
    tracing::error!(
        event = "keeper_unreachable",
        %error,
        "cannot reach the keeper: programs that have incomplete files open read zeros; restart them"
    );
}

/// Reaps a keeper that is about to exit. Otherwise it would stay a zombie while this process lives.
fn reap(mut child: Child) {
    let wait = move || {
        if let Err(error) = child.wait() {
            tracing::debug!(
                event = "keeper_status_unknown",
                %error,
                "cannot read the exit status of a keeper"
            );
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

/// Starts a keeper: by the service, if there is one, or as a child process.
fn start_keeper(settings: &Settings) -> Result<(OwnedFd, Option<Child>), Error> {
    let mut arguments = settings.arguments.clone();
    match service::connect().map(|socket| service::request_keeper(socket, &settings.model_dir)) {
        Ok(Some(socket)) => return Ok((socket, None)),
        Ok(None) => {}
        // The keeper cannot find this out itself, because the service may start before it does.
        Err(_) => arguments.push(AWAIT_SERVICE.into()),
    }
    let (socket, theirs) = unix_socket::pair().map_err(Error::Start)?;
    let child = spawn_keeper(&arguments, theirs).map_err(Error::Start)?;
    Ok((socket, Some(child)))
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
