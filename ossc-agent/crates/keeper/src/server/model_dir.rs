//! Gives the keeper access to the model directory through an open descriptor.
//!
//! A keeper either runs in the agent's container, or is started outside of it by the keeper service.
//!
//! The keeper cannot rely on the directory's path. That path may lead elsewhere in another container, or after a
//! rename.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use crate::protocol::{self, Message, Received, answer};
use ossc_modeldir::{UsageLock, model_link};
use ossc_sys::procfs::fd_path;

/// Longest path in bytes (PATH_MAX, limits.h).
const PATH_MAX: u64 = 4096;

/// An open model directory.
#[derive(Debug)]
pub(super) struct ModelDir {
    /// A path below /proc that leads to the directory through its open descriptor. Use this path to access the
    /// directory.
    pub(super) path: PathBuf,
    /// The path at which the agent sees the directory. It is stored when the keeper starts, because it can no longer
    /// be read from /proc once the agent's container is gone.
    pub(super) name: PathBuf,
    /// Whether the keeper belongs to the keeper service, and so outlives the agent's container.
    pub(super) is_outer: bool,
    /// The open directory. It is never read, but `path` works only as long as it stays open.
    _descriptor: OwnedFd,
    /// A lock that shows other processes that ossc manages the directory. It lasts until this value is dropped.
    _usage: Option<UsageLock>,
}

impl ModelDir {
    /// Opens the directory at `path`, or receives it over the socket `agent`.
    ///
    /// A keeper of the keeper service has no `path`, and gets the directory's descriptor in the first message. Returns
    /// `None` if the connection is closed before that message.
    pub(super) fn open_or_receive(path: Option<&Path>, agent: BorrowedFd<'_>) -> io::Result<Option<Self>> {
        if let Some(path) = path {
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
            let descriptor = open(path, flags, Mode::empty())?;
            return Self::new(descriptor, None).map(Some);
        }

        match protocol::receive(agent)? {
            Received::Message(Message::ModelDir, mut fds) => {
                let descriptor = fds.pop().ok_or(io::ErrorKind::InvalidData)?;
                // If another keeper hands the directory over, it also sends a pipe that contains the directory's path.
                let name = match fds.pop() {
                    Some(pipe) => Some(read_name(pipe)?),
                    None => None,
                };
                let model_dir = Self { is_outer: true, ..Self::new(descriptor, name)? };
                answer(agent, Message::Ready { is_outer: true }, &[]);
                Ok(Some(model_dir))
            }
            Received::Closed => Ok(None),
            other => {
                // Answer even though the agent is refused. The answer contains the protocol's version, so the agent can
                // detect a mismatch.
                answer(agent, Message::Ready { is_outer: false }, &[]);
                let refused = format!(
                    "the agent is another version, or did not send its model directory first: {other:?}"
                );
                Err(io::Error::new(io::ErrorKind::InvalidData, refused))
            }
        }
    }

    fn new(descriptor: OwnedFd, name: Option<PathBuf>) -> io::Result<Self> {
        let path = fd_path(&descriptor);
        let name = match name {
            Some(name) => name,
            None => path.read_link()?,
        };

        Ok(Self {
            path,
            name,
            is_outer: false,
            _usage: UsageLock::acquire(&descriptor),
            _descriptor: descriptor,
        })
    }

    /// Removes the incomplete files from the model directory. If there were any, also removes the symbolic link to the
    /// model.
    pub(super) fn hide_incomplete(&self) -> Result<(), ossc_modeldir::Error> {
        // With a timeout of zero, the call does not wait for the directory's lock. The link's name is derived from the
        // path at which the agent saw the directory.
        ossc_modeldir::hide_incomplete_with(&self.path, Duration::ZERO, |_| {
            model_link::remove_named(&self.name)
        })
    }
}

/// Reads the path that another keeper wrote into a pipe.
fn read_name(pipe: OwnedFd) -> io::Result<PathBuf> {
    let mut name = Vec::new();
    File::from(pipe).take(PATH_MAX).read_to_end(&mut name)?;
    Ok(std::ffi::OsString::from_vec(name).into())
}

impl fmt::Display for ModelDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.display().fmt(f)
    }
}
