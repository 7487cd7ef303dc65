//! The protocol between the agent and its keeper.
//!
//! The keeper keeps the agent's fanotify group open, and passes it to the next agent. The keeper is either a child of
//! the agent, or is started by the node's keeper service (`ossc-agent keeper`).
//!
//! A message consists of a magic number and three other numbers, and some messages have descriptors attached. Both ends
//! run this program, but perhaps in different versions. So a message of another version or length is rejected, and its
//! meaning is never guessed.
//!
//! The table below shows the exchanges. Braces contain a message's numbers, and brackets contain its descriptors.
//! `record` is the list of held readers, `group` is the fanotify group, and `listener` is the socket on which the
//! keeper accepts later agents. `deadline` is how long the readers wait for another agent.
//!
//! ```text
//! Occasion                       Sender  Messages
//! the service starts a keeper    agent   ModelDir[directory]
//!                                keeper  Ready
//! a new keeper is set up         agent   Start{deadline}[group, record, listener]  Hold[files]…  Sync
//!                                keeper  Ready
//! a later agent takes over       keeper  Record[record]  Files[files]…  Group[group]
//!                                agent   Adopt{deadline}  Hold[files]…  Sync
//!                                keeper  Ready
//! a file is complete             agent   Release{dev, ino}
//! a restart is expected          agent   Leave{deadline}
//! the agent stops cleanly        agent   Goodbye{last}
//! a keeper wants a replacement   keeper  (end of file)
//! a keeper sets up another one   keeper  ModelDir[path, directory]  Start…  Sync  Leave  Successor[socket]
//! ```

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use ossc_modeldir::{ControlSocket, Inode};
use ossc_sys::unix_socket::{self, WhenFull};

/// Socket through which an agent reaches the keeper of a model directory.
pub(super) const SOCKET: ControlSocket = ControlSocket::KEEPER;
/// Timeout for an answer of the keeper. The keeper answers at once, unless it is busy failing readers.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Version of the protocol. Increase it when the meaning of a message or the layout of the list of held readers
/// changes. Adding a message needs no new version, as long as an older version can safely ignore that message.
pub(super) const VERSION: u64 = 2;
/// Identifies a message of this protocol: `ossckeep` in ASCII, plus the version.
const MAGIC: u64 = MAGIC_BASE + VERSION;
const MAGIC_BASE: u64 = 0x6f73_7363_6b65_6570;
/// Highest possible version. If the first word of a message exceeds `MAGIC_BASE` by more than this, the message
/// belongs to some other protocol.
const MAX_VERSION: u64 = 0xff;
/// Length of a message in bytes: the magic number, the kind of the message, and two arguments.
const LENGTH: usize = 4 * size_of::<u64>();

/// One message, without its descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Message {
    /// The first message to a new keeper. It contains how long readers wait for another agent.
    Start(Duration),
    /// The agent sends descriptors of incomplete files.
    Hold,
    /// This file is complete.
    Release(Inode),
    /// All files are sent, and the keeper should answer with `Ready`.
    Sync,
    /// The agent is about to exit and leaves its readers held. Another agent should start within this time.
    Leave(Duration),
    /// The agent has answered its readers and removed the incomplete files from the model directory, and is about to
    /// exit. `last` is set if the keeper's container is ending, so that the keeper must exit soon as well.
    Goodbye { last: bool },
    /// The sender is the keeper's agent from now on. The message contains how long readers wait for another agent.
    Adopt(Duration),
    /// The answer to `Sync` and `ModelDir`. `is_outer` says that the keeper runs outside of the agent's container, and
    /// outlives it.
    Ready { is_outer: bool },
    /// The keeper sends a new agent the list of held readers.
    Record,
    /// The keeper sends a new agent descriptors of incomplete files.
    Files,
    /// The keeper sends a new agent the fanotify group. This is the last message of the sequence.
    Group,
    /// The first message to a keeper of the keeper service. It carries a descriptor of the model directory. If the
    /// sender is another keeper, a pipe precedes that descriptor. The pipe contains the path at which the agent sees
    /// the directory.
    ModelDir,
    /// Sent by a keeper that hands its readers over to another keeper while a new agent is taking over. The message
    /// carries the connection to that agent.
    Successor,
}

impl Message {
    pub(super) fn encode(self) -> [u8; LENGTH] {
        // `first` and `second` are the two arguments of the message. An unused argument is 0.
        let (kind, first, second) = match self {
            Self::Start(deadline) => (1, deadline.as_secs(), 0),
            Self::Hold => (2, 0, 0),
            Self::Release(inode) => (3, inode.dev, inode.ino),
            // The 1 makes a keeper of 0.7.0 demand that the next agent may write in the model directory.
            Self::Sync => (4, 1, 0),
            Self::Goodbye { last } => (5, last.into(), 0),
            Self::Adopt(deadline) => (6, deadline.as_secs(), 0),
            Self::Ready { is_outer } => (7, is_outer.into(), 0),
            Self::Record => (8, 0, 0),
            Self::Files => (9, 0, 0),
            Self::Group => (10, 0, 0),
            Self::Leave(deadline) => (11, deadline.as_secs(), 0),
            // Kind 12 belonged to a message that no longer exists.
            Self::ModelDir => (13, 0, 0),
            Self::Successor => (14, 0, 0),
        };

        let mut bytes = [0; LENGTH];
        let (words, _) = bytes.as_chunks_mut();
        for (word, number) in words.iter_mut().zip([MAGIC, kind, first, second]) {
            *word = u64::to_ne_bytes(number);
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8; LENGTH]) -> Option<Self> {
        let (words, _) = bytes.as_chunks();
        let [magic, kind, first, second] = std::array::from_fn(|index| u64::from_ne_bytes(words[index]));
        if magic != MAGIC {
            return None;
        }

        Some(match kind {
            1 => Self::Start(capped_duration(first)),
            2 => Self::Hold,
            3 => Self::Release(Inode { dev: first, ino: second }),
            4 => Self::Sync,
            5 => Self::Goodbye { last: first != 0 },
            6 => Self::Adopt(capped_duration(first)),
            7 => Self::Ready { is_outer: first != 0 },
            8 => Self::Record,
            9 => Self::Files,
            10 => Self::Group,
            11 => Self::Leave(capped_duration(first)),
            13 => Self::ModelDir,
            14 => Self::Successor,
            _ => return None,
        })
    }
}

/// Converts the seconds in a message to a `Duration`. The value is capped, so that adding it to an `Instant` cannot
/// overflow.
fn capped_duration(seconds: u64) -> Duration {
    Duration::from_secs(seconds.min(u32::MAX.into()))
}

/// The result of [`receive`].
#[derive(Debug)]
pub(super) enum Received {
    Message(Message, Vec<OwnedFd>),
    /// A message of another version.
    Version(u64),
    /// Bytes that are not a known message.
    Unknown,
    /// The other end is closed.
    Closed,
}

/// Sends one message, and blocks while the socket's buffer is full.
pub(super) fn send(
    socket: BorrowedFd<'_>,
    message: Message,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    unix_socket::send(socket, &message.encode(), descriptors, WhenFull::Wait)
}

/// Sends [`Message::Release`], the only message that can be put off.
pub(super) fn send_release(socket: BorrowedFd<'_>, inode: Inode, when_full: WhenFull) -> io::Result<()> {
    unix_socket::send(socket, &Message::Release(inode).encode(), &[], when_full)
}

/// Sends any number of descriptors, in as many messages as they need.
pub(super) fn send_all(
    socket: BorrowedFd<'_>,
    message: Message,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    for chunk in descriptors.chunks(unix_socket::MAX_DESCRIPTORS) {
        send(socket, message, chunk)?;
    }
    Ok(())
}

/// Receives one message with its descriptors.
pub(super) fn receive(socket: BorrowedFd<'_>) -> io::Result<Received> {
    // The buffer is one byte longer than a message, in order to detect a message that is too long.
    let mut bytes = [0; LENGTH + 1];
    let (length, descriptors) = unix_socket::receive(socket, &mut bytes)?;
    if length == 0 {
        return Ok(Received::Closed);
    }

    if length == LENGTH
        && let Some(message) = bytes.first_chunk().and_then(Message::decode)
    {
        return Ok(Received::Message(message, descriptors));
    }

    match version_of(bytes.first_chunk()) {
        Some(version) if version != VERSION => Ok(Received::Version(version)),
        _ => Ok(Received::Unknown),
    }
}

/// Returns the version of a message. Only the first word is used, because the rest may have the format of another
/// version.
fn version_of(first: Option<&[u8; size_of::<u64>()]>) -> Option<u64> {
    let version = u64::from_ne_bytes(*first?).checked_sub(MAGIC_BASE)?;
    (1..=MAX_VERSION).contains(&version).then_some(version)
}

/// Sends the keeper's answer to its agent. A failure is only logged.
pub(super) fn answer(socket: BorrowedFd<'_>, message: Message, fds: &[BorrowedFd<'_>]) {
    if let Err(error) = send(socket, message, fds) {
        tracing::warn!(
            event = "keeper_answer_failed",
            %error,
            "the keeper cannot answer its agent, which will report an error"
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_message_is_read_as_it_was_written() {
        let second = Duration::from_secs(7);
        for message in [
            Message::Start(second),
            Message::Hold,
            Message::Release(Inode { dev: 3, ino: u64::MAX }),
            Message::Sync,
            Message::Goodbye { last: false },
            Message::Goodbye { last: true },
            Message::Adopt(second),
            Message::Ready { is_outer: false },
            Message::Ready { is_outer: true },
            Message::Record,
            Message::Files,
            Message::Group,
            Message::Leave(second),
            Message::ModelDir,
            Message::Successor,
        ] {
            assert_eq!(Message::decode(&message.encode()), Some(message));
        }
    }

    /// The bytes of version 2, on machines of this byte order. Agent and keeper may be of different builds, so a change
    /// of these bytes needs a new version.
    #[test]
    fn messages_of_version_2_stay_as_they_are() {
        let words = |words: [u64; 4]| words.map(u64::to_ne_bytes).concat();
        for (message, recorded) in [
            (Message::Start(Duration::from_secs(120)), [0x6f73_7363_6b65_6572, 1, 120, 0]),
            (Message::Hold, [0x6f73_7363_6b65_6572, 2, 0, 0]),
            (Message::Release(Inode { dev: 5, ino: 6 }), [0x6f73_7363_6b65_6572, 3, 5, 6]),
            (Message::Sync, [0x6f73_7363_6b65_6572, 4, 1, 0]),
            (Message::Goodbye { last: false }, [0x6f73_7363_6b65_6572, 5, 0, 0]),
            (Message::Adopt(Duration::from_secs(7)), [0x6f73_7363_6b65_6572, 6, 7, 0]),
            (Message::Ready { is_outer: false }, [0x6f73_7363_6b65_6572, 7, 0, 0]),
            (Message::Record, [0x6f73_7363_6b65_6572, 8, 0, 0]),
            (Message::Files, [0x6f73_7363_6b65_6572, 9, 0, 0]),
            (Message::Group, [0x6f73_7363_6b65_6572, 10, 0, 0]),
            (Message::Leave(Duration::from_secs(30)), [0x6f73_7363_6b65_6572, 11, 30, 0]),
            (Message::ModelDir, [0x6f73_7363_6b65_6572, 13, 0, 0]),
            (Message::Successor, [0x6f73_7363_6b65_6572, 14, 0, 0]),
        ] {
            assert_eq!(message.encode().to_vec(), words(recorded), "{message:?}");
        }
        assert_eq!(version_of(Some(&0x6f73_7363_6b65_6571_u64.to_ne_bytes())), Some(1));
        assert_eq!(version_of(Some(&[0; 8])), None);
    }

    proptest! {
        #[test]
        fn other_bytes_are_refused(bytes: [u8; LENGTH], kind in 15u64..) {
            prop_assert_eq!(Message::decode(&bytes), None);
            let mut unknown = Message::Hold.encode();
            unknown[8..16].copy_from_slice(&kind.to_ne_bytes());
            prop_assert_eq!(Message::decode(&unknown), None);
        }
    }
}
