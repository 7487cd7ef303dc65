//! The agent's handle to its keeper process. It starts a keeper or takes one over, tells it which files are complete,
//! and leaves the readers to it.
//!
//! A keeper that dies or resigns shuts down its side of the connection ([`Keeper::socket`]), and the agent starts
//! another one.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use super::connection::Connection;
use super::error::Error;
use super::files::{IncompleteFiles, Withdrawal, withdraw};
use super::protocol::{self, Message, SOCKET};
use super::reachability::Reachability;
use super::service;
use super::shutdown::{Shutdown, is_container_ending};
use ossc_base::lock;
use ossc_modeldir::Inode;
use ossc_sys::fanotify::Group;
use ossc_sys::unix_socket;

/// Argument for [`super::Config::awaits_service`].
const AWAIT_SERVICE: &str = "--await-service";

/// How long an agent in a stopping container waits for its keeper: several times as long as a keeper takes to exit, and
/// less than the 10 s after which container runtimes send SIGKILL.
const KEEPER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for the keepers of this agent.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Model directory whose readers are held.
    pub model_dir: PathBuf,
    /// How long readers wait for another agent.
    pub deadline: Duration,
    /// Arguments after `keeper` on the command line.
    pub arguments: Vec<OsString>,
}

/// Duplicates of the descriptors that hold readers: the fanotify group and the list of held readers.
#[derive(Debug)]
pub struct GateFds {
    group: Group,
    record: OwnedFd,
}

impl GateFds {
    /// Duplicates both descriptors.
    pub fn new(group: impl AsFd, record: impl AsFd) -> Result<Self, Error> {
        let duplicate = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map_err(Error::Start);
        Ok(Self { group: Group::from_fd(duplicate(group.as_fd())?), record: duplicate(record.as_fd())? })
    }
}

/// The keeper of an agent.
#[derive(Debug)]
pub struct Keeper {
    settings: Settings,
    connection: Connection,
    gate_fds: GateFds,
    /// Files of an earlier agent that this one does not load.
    stale_files: Vec<(Inode, OwnedFd)>,
    /// Complete files that are still to be released, because the socket's buffer was full.
    backlog: Mutex<Vec<Inode>>,
}

impl Keeper {
    /// Sends everything to the new keeper at the other end of this connection.
    pub(super) fn connect(
        settings: Settings,
        connection: Connection,
        gate_fds: GateFds,
        files: &[BorrowedFd<'_>],
        stale_files: Vec<(Inode, OwnedFd)>,
    ) -> Result<Self, Error> {
        let mut keeper = Self { settings, connection, gate_fds, stale_files, backlog: Mutex::default() };
        keeper.send_state(files)?;
        Ok(keeper)
    }

    /// Takes over the keeper at the other end of `socket`, and sends it all files that are incomplete now.
    /// `stale_files` are the files that this keeper held and that are not among them. Starts another keeper if that one
    /// has exited since it sent its descriptors, or if there is no `socket`.
    pub fn adopt_or_start(
        settings: Settings,
        socket: Option<OwnedFd>,
        gate_fds: GateFds,
        files: &[BorrowedFd<'_>],
        stale_files: Vec<(Inode, OwnedFd)>,
    ) -> Result<Self, Error> {
        let Some(socket) = socket else {
            let connection = start_keeper(&settings)?;
            return Self::connect(settings, connection, gate_fds, files, stale_files);
        };

        let mut connection = Connection::new(socket).map_err(Error::Start)?;
        let adopted = connection
            .send(Message::Adopt(settings.deadline), &[])
            .and_then(|()| connection.hold(&with_stale(&stale_files, files)));

        let mut keeper = Self { settings, connection, gate_fds, stale_files, backlog: Mutex::default() };
        if adopted.is_err() {
            keeper.replace(files)?;
        }
        Ok(keeper)
    }

    /// Starts another keeper. One that has resigned holds the readers until the new one has acknowledged them.
    pub fn replace(&mut self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        let former = std::mem::replace(&mut self.connection, start_keeper(&self.settings)?);
        if let Err(error) = self.send_state(files) {
            self.connection = former;
            return Err(error);
        }
        lock(&self.backlog).clear();

        // Unlike close(2), this also affects the duplicates of the socket. It fails if the keeper has closed its end.
        unix_socket::shut_down(former.socket.as_fd()).ok();
        Ok(())
    }

    /// The socket, which reaches its end of file when the keeper has died or resigned.
    #[must_use]
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.connection.socket.as_fd()
    }

    /// Whether the keeper has exited. One that has only resigned still holds the readers.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        unix_socket::wait_closed(self.socket(), Duration::ZERO)
    }

    /// Asks the keeper to acknowledge the readers again, before the agent leaves them to it. Returns false if it should
    /// be replaced first: it has died or resigned, or it would exit with this container although a service is running.
    pub fn confirm(&mut self, shutdown: Shutdown) -> bool {
        let exits_with_container = shutdown == Shutdown::Container && !self.connection.is_outer;
        if exits_with_container && service::is_running() {
            return false;
        }

        self.flush_backlog(true).is_ok() && self.connection.hold(&[]).is_ok()
    }

    /// Whether the keeper keeps running after this shutdown.
    #[must_use]
    pub fn outlives(&self, shutdown: Shutdown) -> bool {
        match shutdown {
            Shutdown::Process => true,
            Shutdown::Container => self.connection.is_outer,
            Shutdown::Machine => false,
        }
    }

    /// Tells the keeper that a file is complete. Never blocks.
    pub fn release(&self, inode: Inode) {
        lock(&self.backlog).push(inode);
        // After a failure the file stays in the backlog, and the keeper treats it as incomplete until a later flush.
        self.flush_backlog(false).ok();
    }

    /// Tells a confirmed keeper that the agent is about to exit without an answer to its held readers: they stay held
    /// until another agent takes over or `deadline` has passed. A keeper of an earlier version does not know the
    /// message, and keeps the deadline it was started with.
    pub fn announce_exit(&self, deadline: Duration) {
        if let Err(error) = self.send_last(Message::Leave(deadline)) {
            log_unreachable(&error);
        }
    }

    /// Sends `Release` for each file in the backlog; `wait` as in [`unix_socket::send`].
    fn flush_backlog(&self, wait: bool) -> io::Result<()> {
        let mut backlog = lock(&self.backlog);
        while let Some(inode) = backlog.last() {
            protocol::send(self.socket(), Message::Release(*inode), &[], wait)?;
            backlog.pop();
        }
        Ok(())
    }

    /// Gives the keeper a complete file that is about to be evicted, before its first byte is removed. The keeper reads
    /// this message before it notices that the agent has died.
    pub fn hold(&self, file: BorrowedFd<'_>) -> Result<(), Error> {
        let sent = self.flush_backlog(true).and_then(|()| self.connection.send(Message::Hold, &[file]));
        sent.map_err(Error::io("send a message to", &self.settings.model_dir))
    }

    /// Whether files of an earlier agent are still in use.
    #[must_use]
    pub fn has_stale_files(&self) -> bool {
        !self.stale_files.is_empty()
    }

    /// Releases files of an earlier agent that no process has open any more, so that their space is free again, and
    /// those of the backlog. SIGIO must not kill this process: the kernel sends it when a process opens such a file
    /// during the check.
    pub fn release_unused_files(&mut self) {
        let group = &self.gate_fds.group;
        let reachability = Reachability::new(false);

        // A mount of such a file outlasts this agent and its gate, so the file is made unreadable first.
        let is_withdrawn =
            |(_, fd): &mut (Inode, OwnedFd)| withdraw(fd, group, &reachability) != Withdrawal::Pending;
        lock(&self.backlog).extend(self.stale_files.extract_if(.., is_withdrawn).map(|(inode, _)| inode));

        // What cannot be sent stays in the backlog.
        self.flush_backlog(false).ok();
    }

    /// Tells a confirmed keeper that the agent is about to exit, after it has answered all readers and hidden the
    /// incomplete `files`. If the keeper must exit with this container, waits until it has exited.
    pub fn shutdown(self, files: &[BorrowedFd<'_>]) {
        if files.is_empty()
            && let Err(error) = SOCKET.unlink(&self.settings.model_dir)
        {
            tracing::debug!(event = "keeper_socket_remove_failed", %error, "cannot remove the keeper's socket");
        }

        let last = is_container_ending() && !self.outlives(Shutdown::Container);
        if self.send_last(Message::Goodbye { last }).is_err() {
            self.truncate_open_files(files);
            return;
        }

        if last && !unix_socket::wait_closed(self.socket(), KEEPER_EXIT_TIMEOUT) {
            tracing::warn!(
                event = "keeper_exit_timed_out",
                "the keeper did not exit in time; hint: see its log"
            );
        }
    }

    fn send_last(&self, message: Message) -> io::Result<()> {
        self.flush_backlog(true)?;
        self.connection.send(message, &[])
    }

    /// Does the keeper's last job in this process, because there is no keeper.
    fn truncate_open_files(self, files: &[BorrowedFd<'_>]) {
        let mut incomplete = IncompleteFiles::default();
        for fd in with_stale(&self.stale_files, files) {
            match fd.try_clone_to_owned() {
                Ok(fd) => incomplete.add(fd),
                Err(error) => log_unreachable(&error),
            }
        }

        let group = &self.gate_fds.group;
        incomplete.release_unused(group, &Reachability::new(is_container_ending()), |_, _| ());
        incomplete.truncate(group);
    }

    /// Creates the listening socket, and sends it to a new keeper together with the gate's descriptors and the files.
    fn send_state(&mut self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        let model_dir = &self.settings.model_dir;
        let listener = SOCKET.listen(model_dir).map_err(Error::io("create the socket of", model_dir))?;

        let gate_fds = [self.gate_fds.group.as_fd(), self.gate_fds.record.as_fd(), listener.as_fd()];
        self.connection
            .start(self.settings.deadline, gate_fds, &with_stale(&self.stale_files, files))
            .map_err(Error::io("send the held readers to", model_dir))
    }
}

fn with_stale<'a>(stale: &'a [(Inode, OwnedFd)], files: &[BorrowedFd<'a>]) -> Vec<BorrowedFd<'a>> {
    stale.iter().map(|(_, fd)| fd.as_fd()).chain(files.iter().copied()).collect()
}

fn log_unreachable(error: &io::Error) {
    tracing::error!(
        event = "keeper_unreachable",
        %error,
        "the keeper was killed while the agent exited: programs that have incomplete files open may read zeros; \
         hint: restart them"
    );
}

/// Starts a keeper through the keeper service, or falls back to a child process.
fn start_keeper(settings: &Settings) -> Result<Connection, Error> {
    let mut arguments = settings.arguments.clone();

    let is_service_missing = match service::connect() {
        Ok(socket) => match service::request_keeper(socket, &settings.model_dir, None) {
            Some(connection) => return Ok(connection),
            // The service may have stopped before it answered.
            None => !service::is_running(),
        },
        Err(_) => true,
    };

    // The keeper cannot detect this itself, because the service may start before the keeper does.
    if is_service_missing {
        arguments.push(AWAIT_SERVICE.into());
    }
    Connection::spawn(&arguments).map_err(Error::Start)
}
