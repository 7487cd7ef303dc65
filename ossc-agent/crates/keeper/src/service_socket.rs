//! The socket of the keeper service, which passes between services during an upgrade.
//!
//! The newest service takes the name. If that one ends first, as in a rollback, an earlier one takes the name back.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::SockType;

use ossc_sys::unix_socket;

const MODE: u32 = 0o600;
/// Mode of the socket of a service that waits for a successor. The further bit has no effect on a socket (unix(7)).
const ENDING_MODE: u32 = 0o700;

/// A listening socket, whose name another service may have taken.
pub(super) struct ServiceSocket<'p> {
    path: &'p Path,
    listener: OwnedFd,
    /// The listener keeps this inode, so its number is not used again.
    inode: u64,
    /// The last look has found no service at the name.
    was_vacant: bool,
}

impl<'p> ServiceSocket<'p> {
    /// Replaces the socket of an earlier service.
    pub(super) fn listen(path: &'p Path) -> io::Result<Self> {
        let (parent, name) = parent_and_name(path)?;
        fs::create_dir_all(parent)?;
        ossc_sys::file::ignore_missing(fs::remove_file(path))?;
        let listener = unix_socket::listen_in(File::open(parent)?.as_fd(), name, SockType::SeqPacket)?;
        fs::set_permissions(path, Permissions::from_mode(MODE))?;
        Ok(Self { path, listener, inode: fs::metadata(path)?.ino(), was_vacant: false })
    }

    /// Whether another service has the name and accepts connections.
    pub(super) fn has_successor(&self) -> bool {
        !self.has_name() && connect(self.path).is_ok()
    }

    /// Asks a service that goes on running to take the name.
    pub(super) fn offer_name(&self) {
        if self.has_name() {
            // Without the mark, the name is taken when this service has ended.
            fs::set_permissions(self.path, Permissions::from_mode(ENDING_MODE)).ok();
        }
    }

    /// Takes the name back if it is offered, or was vacant at this call and the one before. A service that is just starting
    /// leaves it vacant for a moment. Returns whether it has.
    pub(super) fn reclaim_name(&mut self) -> io::Result<bool> {
        let is_offered = fs::metadata(self.path).is_ok_and(|found| found.mode() & 0o777 == ENDING_MODE);
        let is_vacant = !self.has_name() && !is_offered && !is_bound(self.path);
        let is_due =
            std::mem::replace(&mut self.was_vacant, is_vacant) && is_vacant || is_offered && !self.has_name();
        if is_due {
            *self = Self::listen(self.path)?;
        }
        Ok(is_due)
    }

    fn has_name(&self) -> bool {
        fs::metadata(self.path).is_ok_and(|found| found.ino() == self.inode)
    }
}

impl AsFd for ServiceSocket<'_> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

/// Connects to the service that has the name.
pub(super) fn connect(path: &Path) -> io::Result<OwnedFd> {
    let (parent, name) = parent_and_name(path)?;
    unix_socket::connect_in(File::open(parent)?.as_fd(), name, SockType::SeqPacket)
}

/// Whether a service has the name. A connection would make it start a keeper, so this tries a socket of another type, which
/// a live socket refuses with `EPROTOTYPE` (unix(7)).
pub(super) fn is_bound(path: &Path) -> bool {
    let probe = parent_and_name(path).and_then(|(parent, name)| {
        unix_socket::connect_in(File::open(parent)?.as_fd(), name, SockType::Stream)
    });
    probe.is_err_and(|error| error.raw_os_error() == Some(Errno::EPROTOTYPE as i32))
}

fn parent_and_name(socket: &Path) -> io::Result<(&Path, &str)> {
    let name = socket.file_name().and_then(|name| name.to_str());
    socket.parent().zip(name).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

#[cfg(test)]
mod tests {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;

    #[test]
    fn a_probe_finds_a_live_service_without_a_connection() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keeper.sock");
        assert!(!is_bound(&path));
        let socket = ServiceSocket::listen(&path).unwrap();
        assert!(is_bound(&path));
        assert_eq!(poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO), Ok(0));
        drop(socket);
        assert!(path.exists() && !is_bound(&path));
    }
}
