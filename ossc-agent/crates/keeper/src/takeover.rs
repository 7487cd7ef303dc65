//! Lets a new agent take over the blocked readers and files of a dead agent.
//!
//! If an agent dies, its keeper keeps the readers held. So a starting agent first asks whether the model directory has
//! a keeper, and receives duplicates of the keeper's descriptors. The keeper stays responsible until the agent confirms
//! the takeover (`Keeper::adopt_or_start`). If the agent fails before that, the readers simply keep waiting.
//!
//! Descriptor numbers need care. Each held read is a fanotify event, which the kernel delivered with a descriptor, say
//! number 17. The new agent releases the reader by answering "17", although that descriptor died with the old agent. If
//! a new event also got number 17, the answer would be ambiguous. So this module occupies the numbers of the old
//! events. The numbers must still be free for that, so the agent must call [`take_over`] before any other code opens
//! descriptors.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;

use super::error::Error;
use super::files::inode_of;
use super::pending_events::{InheritedEvent, PendingEvents};
use super::protocol::{self, Message, RESPONSE_TIMEOUT, Received, SOCKET};
use ossc_modeldir::{ConnectOutcome, Inode, unauthorized_uid};
use ossc_sys::fanotify::Group;
use ossc_sys::{process, unix_socket};

/// Result of [`take_over`].
#[derive(Debug)]
pub enum Takeover {
    /// No process holds readers of the model directory.
    NoKeeper,
    /// The keeper's agent is still alive, or another process is taking over.
    Refused,
    /// This process has inherited the readers of an agent that has exited.
    Inherited(Inherited),
}

/// Descriptors and held readers that a dead agent left with its keeper.
#[derive(Debug)]
pub struct Inherited {
    /// The connection to the keeper, for `Keeper::adopt_or_start`. `None` if the keeper is dead too, and the
    /// descriptors come from the service manager (systemd), which had stored duplicates of them.
    pub socket: Option<OwnedFd>,
    /// The fanotify group that holds the readers.
    pub group: Group,
    /// The list of held readers, which the new agent continues to use.
    pub record: PendingEvents,
    /// Incomplete data files.
    pub files: Vec<(Inode, OwnedFd)>,
    /// Readers that wait for an answer.
    pub pending: Vec<InheritedEvent>,
}

/// The descriptors that keep readers blocked. They come from a keeper, or from a service manager that stored them while
/// neither an agent nor a keeper was running.
#[derive(Debug)]
pub struct RestoredFds {
    /// The fanotify group that holds the readers.
    pub group: OwnedFd,
    /// The list of held readers.
    pub record: OwnedFd,
    /// Incomplete data files.
    pub files: Vec<OwnedFd>,
}

impl RestoredFds {
    /// Renumbers the descriptors, so that none of them has the number of a held reader's event.
    ///
    /// `group` and `record` get numbers above those of all events. Call this method before any other code opens
    /// descriptors, because that code could take the numbers that this method frees.
    pub fn relocate_fds(self) -> io::Result<Self> {
        // The events' numbers may be above the default limit of open descriptors.
        process::raise_nofile_limit()?;

        // Read the events' numbers from `record`. The temporary duplicate may itself get such a number. That is
        // harmless, because the duplicate is closed at the end of this statement.
        let held_events = PendingEvents::open(self.record.try_clone()?)?.peek();
        let held_numbers: BTreeSet<RawFd> = held_events.iter().map(|(number, ..)| *number).collect();
        let lowest_safe = held_numbers.last().map_or(0, |highest| highest.saturating_add(1));

        let move_up = |fd: OwnedFd| process::duplicate_fd_from(fd, lowest_safe);
        // Move a file's descriptor only if an event has the same number. There may be many files, and with a low
        // limit of open files there would not be enough numbers above those of the events.
        let move_if_held =
            |fd: OwnedFd| if held_numbers.contains(&fd.as_raw_fd()) { move_up(fd) } else { Ok(fd) };

        Ok(Self {
            group: move_up(self.group)?,
            record: move_up(self.record)?,
            files: self.files.into_iter().map(move_if_held).collect::<io::Result<_>>()?,
        })
    }

    /// Takes over from these descriptors. `socket` is the connection to the keeper, if there is one.
    fn take_over(self, socket: Option<OwnedFd>, model_dir: &Path) -> Result<Takeover, Error> {
        let record = PendingEvents::open(self.record).map_err(Error::Record)?;

        let reserve = |(number, pid, wanted)| {
            let reserved_fd = reserve_number(&record, number);
            InheritedEvent { number, pid, wanted, reserved_fd }
        };
        let pending = record.take_over().into_iter().map(reserve).collect();

        let with_inode = |fd: OwnedFd| Ok((inode_of(&fd)?, fd));
        let files = self.files.into_iter().map(with_inode).collect::<io::Result<_>>();
        let files = files.map_err(Error::io("examine the files of", model_dir))?;

        Ok(Takeover::Inherited(Inherited {
            socket,
            group: Group::from_fd(self.group),
            record,
            files,
            pending,
        }))
    }
}

/// Occupies a descriptor number with a duplicate of `record`. Returns `None` if that number is not available.
///
/// The duplicate is never used. It only keeps the kernel from giving the number to a new event.
fn reserve_number(record: &PendingEvents, number: RawFd) -> Option<OwnedFd> {
    // The duplicate gets the lowest free number that is at least `number`.
    let duplicate = process::duplicate_fd_from(record, number).ok()?;
    if duplicate.as_raw_fd() == number { Some(duplicate) } else { None }
}

/// Takes over the readers from the keeper of this model directory.
///
/// `restored` contains the descriptors that systemd has stored for this service, if any:
/// - If there is no keeper, they are used.
/// - If a keeper sends its own descriptors, they are closed.
/// - If a keeper refuses, they stay in `restored`.
pub fn take_over(model_dir: &Path, restored: &mut Option<RestoredFds>) -> Result<Takeover, Error> {
    let io_error = |what| Error::io(what, model_dir);

    let outcome = SOCKET.connect(model_dir).map_err(io_error("connect to"))?;
    let ConnectOutcome::Connected(socket) = outcome else {
        return match restored.take() {
            Some(restored) => restored.take_over(None, model_dir),
            None => Ok(Takeover::NoKeeper),
        };
    };
    if let Some(uid) = unauthorized_uid(socket.as_fd()).map_err(io_error("check the user of"))? {
        return Err(Error::UnauthorizedUser { model_dir: model_dir.to_owned(), uid });
    }

    unix_socket::set_timeout(socket.as_fd(), RESPONSE_TIMEOUT)
        .map_err(io_error("set up the connection to"))?;
    process::raise_nofile_limit().map_err(io_error("raise the limit on open descriptors for"))?;

    let received = match receive_fds(socket.as_fd(), model_dir) {
        // The keeper exited before it accepted the connection. Retry.
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::ConnectionReset => {
            return take_over(model_dir, restored);
        }
        received => received?,
    };
    let Some(received) = received else { return Ok(Takeover::Refused) };

    // The keeper holds the same descriptors and keeps running, so the service manager's copies can be closed.
    *restored = None;

    let received = received.relocate_fds().map_err(io_error("take over the descriptors of"))?;
    // The socket must not occupy an event's number either. `record` is now above all these numbers, so move the socket
    // above `record`.
    let socket = process::duplicate_fd_from(socket, received.record.as_raw_fd())
        .map_err(io_error("duplicate the connection to"))?;

    received.take_over(Some(socket), model_dir)
}

/// Receives the descriptors of a keeper. Returns `None` if the keeper refuses, which it does while its agent is alive.
fn receive_fds(keeper: BorrowedFd<'_>, model_dir: &Path) -> Result<Option<RestoredFds>, Error> {
    let unexpected = || Error::UnexpectedReply { model_dir: model_dir.to_owned() };
    let mut record = None;
    let mut files = Vec::new();

    loop {
        match protocol::receive(keeper).map_err(Error::io("read a message from", model_dir))? {
            // A keeper refuses by closing the connection before its first message.
            Received::Closed if record.is_none() => return Ok(None),
            Received::Version(theirs) => {
                return Err(Error::VersionMismatch {
                    model_dir: model_dir.to_owned(),
                    theirs,
                    ours: protocol::VERSION,
                });
            }
            Received::Message(Message::Record, mut fds) => record = fds.pop(),
            Received::Message(Message::Files, fds) => files.extend(fds),
            // `Group` is the keeper's last message.
            Received::Message(Message::Group, mut fds) => {
                let (Some(group), Some(record)) = (fds.pop(), record) else { return Err(unexpected()) };
                return Ok(Some(RestoredFds { group, record, files }));
            }
            _ => return Err(unexpected()),
        }
    }
}
