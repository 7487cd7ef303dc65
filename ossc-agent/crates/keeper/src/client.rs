//! The agent's handle to its keeper process.
//!
//! Through this handle, the agent starts a keeper or takes over an existing one, and reports which files are complete.
//!
//! A keeper that is the agent's child process dies with the agent's container. The [keeper service](crate::run_service)
//! runs outside of the container, and can provide a keeper that survives. When such a service starts, the child keeper
//! *resigns*: it asks to be replaced. When a keeper dies or resigns, [`Keeper::socket`] reaches its end of file, and
//! the agent starts another keeper.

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
use super::reachability::{Reachability, Readers};
use super::service;
use super::shutdown::{Shutdown, is_container_ending};
use ossc_base::lock;
use ossc_modeldir::Inode;
use ossc_sys::fanotify::Group;
use ossc_sys::unix_socket::{self, WhenFull};

/// The command line argument that sets [`super::Config::awaits_service`].
const AWAIT_SERVICE: &str = "--await-service";

/// How long an agent in a stopping container waits for its keeper to exit. This is several times as long as a keeper
/// needs, and less than the 10 s after which container runtimes send SIGKILL.
const KEEPER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for the keepers of this agent.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Model directory whose readers are held.
    pub model_dir: PathBuf,
    /// How long readers wait for another agent after this agent has died.
    pub deadline: Duration,
    /// The arguments for the command `ossc-agent keeper`, if the agent starts the keeper as a child process.
    pub arguments: Vec<OsString>,
}

/// Duplicates of the two descriptors with which the gate keeps readers blocked.
#[derive(Debug)]
pub struct GateFds {
    group: Group,
    /// The list of held readers, from which the next agent learns whom to answer.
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
    /// Incomplete files that an earlier agent left behind, and that this agent does not load.
    stale_files: Vec<(Inode, OwnedFd)>,
    /// Complete files that the keeper was not told about yet, because the socket's buffer was full.
    backlog: Mutex<Vec<Inode>>,
}

impl Keeper {
    /// Sends the descriptors and the files to the new keeper at the other end of this connection.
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

    /// Takes over the keeper of an earlier agent, or starts a new keeper.
    ///
    /// - `socket` is the connection to the earlier agent's keeper. A new keeper is started if there is no `socket`, or
    ///   if the old keeper has exited in the meantime.
    /// - `files` are all incomplete files of this agent. They are sent to the keeper.
    /// - `stale_files` are the earlier agent's incomplete files that are not in `files`.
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

    /// Starts another keeper in place of the current one.
    ///
    /// A keeper that has resigned goes on holding the readers until the new keeper confirms that it has taken over.
    pub fn replace(&mut self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        let new_connection = start_keeper(&self.settings)?;
        let old_connection = std::mem::replace(&mut self.connection, new_connection);
        if let Err(error) = self.send_state(files) {
            self.connection = old_connection;
            return Err(error);
        }
        // The new keeper received only incomplete files, so it need not hear about the complete ones.
        lock(&self.backlog).clear();

        // End the connection to the old keeper. Use shutdown(2), because close(2) has no effect while duplicates of
        // the socket exist. The call fails if the old keeper has already closed its end, and then there is nothing
        // left to do.
        unix_socket::shut_down(old_connection.socket.as_fd()).ok();
        Ok(())
    }

    /// The socket to the keeper. It reaches its end of file when the keeper has died or resigned.
    #[must_use]
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.connection.socket.as_fd()
    }

    /// Whether the keeper has exited. A keeper that has only resigned is still running, and still holds the readers.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        unix_socket::wait_closed(self.socket(), Duration::ZERO)
    }

    /// Asks the keeper to confirm that it holds the readers. The agent calls this before it leaves the readers to the
    /// keeper.
    ///
    /// Returns false if the agent should first replace the keeper, for one of two reasons:
    ///
    /// - The keeper has died or resigned.
    /// - The keeper would exit with this container, and a keeper service could provide one that survives.
    pub fn confirm(&mut self, shutdown: Shutdown) -> bool {
        let exits_with_container = shutdown == Shutdown::Container && !self.connection.is_outer;
        if exits_with_container && service::is_running() {
            return false;
        }

        // `hold` without any files only waits for the keeper's acknowledgement.
        self.flush_backlog(WhenFull::Wait).is_ok() && self.connection.hold(&[]).is_ok()
    }

    /// Whether the keeper keeps running after a shutdown of this kind.
    #[must_use]
    pub fn outlives(&self, shutdown: Shutdown) -> bool {
        match shutdown {
            Shutdown::Process => true,
            // `is_outer` marks a keeper from the keeper service, which runs outside of the agent's container.
            Shutdown::Container => self.connection.is_outer,
            Shutdown::Machine => false,
        }
    }

    /// Tells the keeper that a file is complete. Never blocks.
    pub fn release(&self, inode: Inode) {
        lock(&self.backlog).push(inode);
        // If sending fails, the file stays in the backlog. The keeper treats the file as incomplete until a later flush
        // succeeds.
        self.flush_backlog(WhenFull::Fail).ok();
    }

    /// Tells the keeper that the agent is about to exit without answering its held readers. Call [`Self::confirm`]
    /// first.
    ///
    /// The readers stay held until another agent takes over or `deadline` has passed. A keeper of an earlier version
    /// does not know this message, and keeps the deadline that it was started with.
    pub fn announce_exit(&self, deadline: Duration) {
        if let Err(error) = self.send_after_backlog(Message::Leave(deadline)) {
            log_unreachable(&error);
        }
    }

    /// Sends `Release` for each file in the backlog.
    fn flush_backlog(&self, when_full: WhenFull) -> io::Result<()> {
        let mut backlog = lock(&self.backlog);
        while let Some(inode) = backlog.last() {
            protocol::send_release(self.socket(), *inode, when_full)?;
            backlog.pop();
        }
        Ok(())
    }

    /// Tells the keeper to guard a complete file again, because the agent is about to evict the file's bytes.
    ///
    /// Call it before the file's first byte is removed. No acknowledgement is needed. Even if the agent dies right
    /// afterwards, the keeper reads this message before it sees that the socket is closed.
    pub fn hold(&self, file: BorrowedFd<'_>) -> Result<(), Error> {
        let sent =
            self.flush_backlog(WhenFull::Wait).and_then(|()| self.connection.send(Message::Hold, &[file]));
        sent.map_err(Error::io("send a message to", &self.settings.model_dir))
    }

    /// Whether files of an earlier agent are still in use.
    #[must_use]
    pub fn has_stale_files(&self) -> bool {
        !self.stale_files.is_empty()
    }

    /// Tells the keeper to close the stale files that no process has open any more, which frees their space.
    ///
    /// Also flushes the backlog. The caller must ignore or handle SIGIO. The kernel sends that signal if a process
    /// opens a stale file during the check.
    pub fn release_unused_files(&mut self) {
        let group = &self.gate_fds.group;
        // `Reachability` searches the mount tables for bind mounts of a file. An "outside reader" would be a process
        // whose mount table is not visible from here.
        let reachability = Reachability::new(Readers::InThisContainer);

        // A bind mount of a stale file can outlast this agent, and then nothing would block its readers. So
        // `withdraw` makes the file unreadable before the keeper closes it. A file for which it returns `Pending`
        // stays in `stale_files`, and is tried again in the next call.
        let withdraw_if_unused =
            |(_, fd): &mut (Inode, OwnedFd)| withdraw(fd, group, &reachability) != Withdrawal::Pending;
        let withdrawn_inodes = self.stale_files.extract_if(.., withdraw_if_unused).map(|(inode, _)| inode);
        lock(&self.backlog).extend(withdrawn_inodes);

        // Files that cannot be sent now stay in the backlog for a later flush.
        self.flush_backlog(WhenFull::Fail).ok();
    }

    /// Tells the keeper that the agent is about to exit, and that no other agent is expected. Call [`Self::confirm`]
    /// first.
    ///
    /// The agent must have answered all readers, and removed the incomplete `files` from the model directory. If the
    /// keeper must exit with this container, this method waits until the keeper has exited.
    pub fn shutdown(self, files: &[BorrowedFd<'_>]) {
        // With no incomplete files left, a later agent has nothing to take over through the keeper's socket.
        if files.is_empty()
            && let Err(error) = SOCKET.unlink(&self.settings.model_dir)
        {
            tracing::debug!(event = "keeper_socket_remove_failed", %error, "cannot remove the keeper's socket");
        }

        let must_keeper_exit = is_container_ending() && !self.outlives(Shutdown::Container);
        if self.send_after_backlog(Message::Goodbye { last: must_keeper_exit }).is_err() {
            self.truncate_open_files(files);
            return;
        }

        if !must_keeper_exit {
            return;
        }
        let has_exited = unix_socket::wait_closed(self.socket(), KEEPER_EXIT_TIMEOUT);
        if !has_exited {
            tracing::warn!(
                event = "keeper_exit_timed_out",
                "the keeper did not exit in time; hint: see its log"
            );
        }
    }

    fn send_after_backlog(&self, message: Message) -> io::Result<()> {
        self.flush_backlog(WhenFull::Wait)?;
        self.connection.send(message, &[])
    }

    /// Makes the incomplete files unreadable, and truncates those that programs still have open. This is normally the
    /// keeper's job. The agent does it only if the keeper cannot be reached.
    fn truncate_open_files(self, files: &[BorrowedFd<'_>]) {
        let mut incomplete = IncompleteFiles::default();
        for fd in with_stale(&self.stale_files, files) {
            match fd.try_clone_to_owned() {
                Ok(fd) => incomplete.add(fd),
                Err(error) => log_unreachable(&error),
            }
        }

        let group = &self.gate_fds.group;
        let readers = if is_container_ending() { Readers::Anywhere } else { Readers::InThisContainer };
        // The last argument is a callback for each truncated file. Nothing more is to be done with such a file here.
        incomplete.release_unused(group, &Reachability::new(readers), |_, _| ());
        incomplete.truncate(group);
    }

    /// Creates the socket on which the new keeper listens for later agents. Sends the keeper that socket, the gate's
    /// descriptors and the files.
    fn send_state(&mut self, files: &[BorrowedFd<'_>]) -> Result<(), Error> {
        let model_dir = &self.settings.model_dir;
        let listener = SOCKET.listen(model_dir).map_err(Error::io("create the socket of", model_dir))?;

        let gate_fds = [self.gate_fds.group.as_fd(), self.gate_fds.record.as_fd(), listener.as_fd()];
        self.connection
            .start(self.settings.deadline, gate_fds, &with_stale(&self.stale_files, files))
            .map_err(Error::io("send the held readers to", model_dir))
    }
}

/// Returns the descriptors of the earlier agent's `stale` files, followed by `files`.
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

    // If no service was found, tell the keeper to resign when a service starts. The keeper cannot decide this on its
    // own: a running service may have just started, or may have refused this agent.
    if is_service_missing {
        arguments.push(AWAIT_SERVICE.into());
    }
    Connection::spawn(&arguments).map_err(Error::Start)
}
