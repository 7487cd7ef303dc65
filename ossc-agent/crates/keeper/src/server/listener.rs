//! Holds the keeper's listening socket, and notices when another keeper has taken its name.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::AtFlags;
use nix::sys::stat::fstatat;

use crate::protocol::SOCKET;

/// The socket at which agents find this keeper.
pub(super) struct Listener {
    pub(super) socket: OwnedFd,
    /// The socket's file in the state directory, or `None` if that file could not be examined.
    name: Option<SocketName>,
}

/// Identifies the file of a listening socket in the model's state directory (`.ossc`). If another keeper listens
/// under the same name, the file has another inode.
struct SocketName {
    state_dir: File,
    inode: u64,
}

impl SocketName {
    fn find(model_dir: &Path) -> Option<Self> {
        let state_dir = ossc_modeldir::state_dir(model_dir).ok()?;
        let inode = socket_inode(&state_dir)?;
        Some(Self { state_dir, inode })
    }
}

impl Listener {
    pub(super) fn new(socket: OwnedFd, model_dir: &Path) -> Self {
        Self { socket, name: SocketName::find(model_dir) }
    }

    /// Whether the socket's name in the state directory now belongs to the socket of another keeper.
    pub(super) fn is_replaced(&self) -> bool {
        let Some(name) = &self.name else { return false };
        socket_inode(&name.state_dir).is_some_and(|inode| inode != name.inode)
    }
}

fn socket_inode(state_dir: &File) -> Option<u64> {
    fstatat(state_dir, SOCKET.name(), AtFlags::AT_SYMLINK_NOFOLLOW).ok().map(|stat| stat.st_ino)
}
