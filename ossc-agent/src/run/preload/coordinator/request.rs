//! Parses the request with which a process asks to use the model directory.
//!
//! A user may start a program with ossc's library in `LD_PRELOAD`, the model's URL in `OSS_PATH`, and a directory in
//! `MODEL_DIR`. The library then starts a coordinator, which arranges the download for the program's tree.
//!
//! Before a process uses the directory, the library sends a request to the coordinator and waits for the answer.
//! `ossc_preload::protocol::tree` defines the format.

use std::ffi::{OsStr, OsString};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{UnixCredentials, getsockopt, sockopt::PeerCredentials};
use nix::unistd::geteuid;

use crate::run::preload::connector::read_command;
use ossc_config::Preload;
use ossc_preload::protocol::tree;
use ossc_sys::unix_socket;

/// How long the coordinator waits for a request.
///
/// The library sends its request right after connecting. If the request is too late, the library tries again.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The longest request of the library (`PATH_MAX`).
const MAX_BYTES: usize = 4096;

/// What a process is about to do in the model directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// It examines a file, as `test -f` does.
    Look,
    /// It lists a folder, or has looked for a file and not found it.
    List,
    /// It has a path in the directory among its arguments, and has not reached its `main` yet.
    Start,
    /// It opens a path.
    Open,
}

/// A process's request for permission to continue with an access.
#[derive(Clone)]
pub(super) struct AccessRequest {
    pub(super) access: Access,
    /// A number that changes when the process executes another program.
    pub(super) program_id: u64,
    /// The path below the model directory.
    pub(super) name: String,
    /// The secret name of the sender's process tree.
    pub(super) tree: String,
    pub(super) sender: UnixCredentials,
    pub(super) command: Vec<OsString>,
}

/// Why a connection has brought no request.
pub(super) enum NoRequest {
    /// No message has arrived in time.
    Silence,
    /// The message is from the library of a release with another protocol.
    OtherProtocol,
}

impl AccessRequest {
    /// Receives one request.
    pub(super) fn receive(connection: BorrowedFd<'_>) -> Result<Self, NoRequest> {
        let mut buffer = [0; MAX_BYTES];
        let received = unix_socket::set_timeout(connection, TIMEOUT)
            .and_then(|()| unix_socket::receive(connection, &mut buffer));
        let (Ok((length @ 1.., _)), Ok(sender)) = (received, getsockopt(&connection, PeerCredentials)) else {
            return Err(NoRequest::Silence);
        };

        buffer.get(..length).and_then(|message| Self::parse(message, sender)).ok_or(NoRequest::OtherProtocol)
    }

    fn parse(message: &[u8], sender: UnixCredentials) -> Option<Self> {
        let mut parts = message.splitn(2, |byte| *byte == tree::SEPARATOR);
        let identity = String::from_utf8_lossy(parts.next()?);
        let (tree, _source) = identity.split_once(' ')?;

        let (access, rest) = parts.next()?.split_first()?;
        let access = match *access {
            tree::LOOK => Access::Look,
            tree::LIST => Access::List,
            tree::START => Access::Start,
            tree::OPEN => Access::Open,
            _ => return None,
        };
        let (program_id, path) = rest.split_first_chunk()?;

        Some(Self {
            access,
            program_id: u64::from_ne_bytes(*program_id),
            name: normalize(Path::new(OsStr::from_bytes(path))),
            tree: tree.to_owned(),
            sender,
            command: read_command(sender.pid().unsigned_abs()).unwrap_or_default(),
        })
    }

    /// The id of the process, or 0 if it is outside of the coordinator's pid namespace.
    pub(super) fn pid(&self) -> u32 {
        self.sender.pid().unsigned_abs()
    }

    pub(super) fn is_from_own_user(&self) -> bool {
        self.sender.uid() == geteuid().as_raw()
    }

    /// Whether the program that the sender starts will run without the preloaded library.
    pub(super) fn loses_library(&self) -> bool {
        ossc_engines::removes_library(&self.command)
    }

    /// Returns the answer that lets the process continue.
    ///
    /// The answer may allow *lazy opening*, in which open(2) returns before the file is complete. The program must then
    /// read its weights through the C library, so that ossc's library can make those reads wait (`Preload::Headers`).
    /// The process must also belong to this user, because other users cannot open an incomplete file.
    pub(super) fn ready(&self) -> u8 {
        let is_lazy = self.is_from_own_user() && ossc_engines::preload_of(&self.command) == Preload::Headers;
        if is_lazy { tree::READY_FOR_LAZY_OPEN } else { tree::READY }
    }
}

/// Removes `.` and needless slashes from a path, which gives the name of its object.
fn normalize(path: &Path) -> String {
    let names = path.iter().filter(|name| *name != "/" && *name != ".");
    PathBuf::from_iter(names).to_string_lossy().into_owned()
}
