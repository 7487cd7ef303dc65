//! Creates and connects the Unix sockets through which a running load is controlled.
//!
//! The sockets are in the [state directory](mod@crate::state_dir). For example, the agent answers commands at
//! `.ossc/status`. The keeper listens at `.ossc/keeper`. This module handles only the access control, and not the
//! protocols.
//!
//! A client must run as root, or as the server's own user. The socket's mode keeps other users out, and each side also
//! checks the user at the other end.
//!
//! That check is not enough, because root in a container can connect even through a read-only mount. So a client that
//! wants to control the server must prove that it may write in the directory:
//!
//! 1. The client binds its own socket to a random address, which no other client can guess.
//! 2. The client creates a hard link to the server's socket, named `SOCKET.HASH`, where `HASH` is the hash of that
//!    address.
//! 3. The server asks the kernel for the client's address, and removes the link for that address. If the removal
//!    succeeds, the proof is accepted. So each proof is valid only once.

use std::fs::{self, Permissions};
use std::io::{self, Read as _};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr, sockopt};
use nix::unistd::{UnlinkatFlags, geteuid, linkat, unlinkat};
use sha2::{Digest, Sha256};

use super::dir::{remove_if_exists, state_dir};

use ossc_sys::{procfs, unix_socket};

/// The number of random bytes in a client's address. It is large enough that the address cannot be guessed.
const ADDRESS_BYTES: usize = 16;

/// Name and type of a control socket. Each model directory has its own socket of that name.
#[derive(Debug, Clone, Copy)]
pub struct ControlSocket {
    name: &'static str,
    kind: SockType,
}

/// Result of connecting to a control socket.
#[derive(Debug)]
pub enum ConnectOutcome {
    /// A process listens; this is the connection to it.
    Connected(OwnedFd),
    /// There is no socket.
    NotFound,
    /// The socket exists, but the process that listened has exited.
    Refused,
}

impl ControlSocket {
    /// The keeper's socket.
    pub const KEEPER: Self = Self::seqpacket("keeper");
    /// The socket for ossc's `LD_PRELOAD` library, which connects when a program has to wait for an incomplete file.
    pub const READERS: Self = Self::seqpacket(ossc_preload::protocol::SOCKET);

    /// A socket that keeps messages whole.
    #[must_use]
    pub const fn seqpacket(name: &'static str) -> Self {
        Self { name, kind: SockType::SeqPacket }
    }

    /// A socket for a stream of bytes.
    #[must_use]
    pub const fn stream(name: &'static str) -> Self {
        Self { name, kind: SockType::Stream }
    }

    /// The socket's name in the state directory.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Listens on the socket, and replaces an existing socket of that name. The caller must hold the lock of the
    /// model directory, which proves that the previous listener has exited.
    pub fn listen(self, model_dir: &Path) -> io::Result<OwnedFd> {
        let dir = state_dir(model_dir)?;
        self.unlink_in(dir.as_fd())?;
        let listener = unix_socket::listen_in(dir.as_fd(), self.name, self.kind)?;
        fs::set_permissions(unix_socket::path_in(dir.as_fd(), self.name), Permissions::from_mode(0o600))?;
        Ok(listener)
    }

    /// Connects to the server, and creates the hard link that proves write access to the directory.
    ///
    /// # Errors
    /// `ReadOnlyFilesystem` if a process listens, and the directory is mounted read-only here.
    pub fn connect(self, model_dir: &Path) -> io::Result<ConnectOutcome> {
        ConnectOutcome::of(state_dir(model_dir).and_then(|dir| self.connect_with_proof(&dir)))
    }

    /// Connects without proving write access, for requests that change nothing.
    pub fn connect_to_query(self, model_dir: &Path) -> io::Result<ConnectOutcome> {
        let connect = |dir: fs::File| unix_socket::connect_in(dir.as_fd(), self.name, self.kind);
        ConnectOutcome::of(state_dir(model_dir).and_then(connect))
    }

    fn connect_with_proof(self, dir: &fs::File) -> io::Result<OwnedFd> {
        let mut random = [0; ADDRESS_BYTES];
        fs::File::open("/dev/urandom")?.read_exact(&mut random)?;
        let address = hex::encode(random);
        let proof = self.proof_name(address.as_bytes());

        let client = socket::socket(AddressFamily::Unix, self.kind, SockFlag::SOCK_CLOEXEC, None)?;
        let server = UnixAddr::new(unix_socket::path_in(dir.as_fd(), self.name).as_str())?;

        // Create the proof. A hard link needs no new inode, so this works on a full disk.
        let linked = linkat(dir, self.name, dir, proof.as_str(), AtFlags::empty());
        let connected = socket::bind(client.as_raw_fd(), &UnixAddr::new_abstract(address.as_bytes())?)
            .and_then(|()| socket::connect(client.as_raw_fd(), &server));
        // The error of the connection takes precedence over that of the link. So a read-only mount is reported only if
        // a server is really listening.
        match (connected, linked) {
            (Err(errno), _) => {
                // Ignore a failure to remove the link. A leftover link is removed later, together with the socket.
                remove_if_exists(dir, &proof).ok();
                Err(errno.into())
            }
            (Ok(()), Err(Errno::EROFS)) => Err(Errno::EROFS.into()),
            // Continue even if the link is missing. The server also accepts a client that has `CAP_SYS_ADMIN`.
            (Ok(()), _) => Ok(client),
        }
    }

    /// Returns a function that checks whether the client of an accepted connection may control this process.
    ///
    /// The server calls the function once for each connection, and needs no capability to do so.
    ///
    /// Clients of earlier releases create no proof. Such a client is accepted if it has `CAP_SYS_ADMIN` in the server's
    /// pid namespace, because it could then send any signal to the server anyway.
    pub fn authorizer(self, model_dir: &Path) -> io::Result<impl Fn(BorrowedFd<'_>) -> bool + Send + use<>> {
        let dir = state_dir(model_dir)?;
        Ok(move |client: BorrowedFd<'_>| {
            let consume_proof = || {
                let address = socket::getpeername::<UnixAddr>(client.as_raw_fd()).ok()?;
                let proof = self.proof_name(address.as_abstract()?);
                unlinkat(&dir, proof.as_str(), UnlinkatFlags::NoRemoveDir).ok()
            };
            let is_administrator = || {
                let pid = socket::getsockopt(&client, sockopt::PeerCredentials).ok()?.pid();
                procfs::is_local_administrator(pid.try_into().ok()?).ok()
            };

            // A check that ends with an error counts as a refusal.
            let is_root_or_same_user = matches!(unauthorized_uid(client), Ok(None));
            if !is_root_or_same_user {
                return false;
            }
            let has_proof = consume_proof().is_some();
            has_proof || is_administrator().unwrap_or(false)
        })
    }

    /// The name of the proof link for the client with this address. The name contains only a hash, so that listing the
    /// directory does not reveal the address.
    fn proof_name(self, address: &[u8]) -> String {
        format!("{}.{}", self.name, hex::encode(Sha256::digest(address)))
    }

    /// Removes the socket, if it exists.
    pub fn unlink(self, model_dir: &Path) -> io::Result<()> {
        self.unlink_in(state_dir(model_dir)?.as_fd())
    }

    /// Removes the socket, and the proof links of clients that no server has accepted.
    fn unlink_in(self, dir: BorrowedFd<'_>) -> io::Result<()> {
        remove_if_exists(dir, self.name)?;

        let prefix = format!("{}.", self.name);
        for entry in fs::read_dir(unix_socket::path_in(dir, "."))? {
            let name = entry?.file_name();
            if let Some(name) = name.to_str()
                && name.starts_with(&prefix)
            {
                remove_if_exists(dir, name)?;
            }
        }
        Ok(())
    }
}

impl ConnectOutcome {
    fn of(connected: io::Result<OwnedFd>) -> io::Result<Self> {
        match connected {
            Ok(socket) => Ok(Self::Connected(socket)),
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Ok(Self::NotFound),
                io::ErrorKind::ConnectionRefused => Ok(Self::Refused),
                _ => Err(error),
            },
        }
    }
}

/// Returns the user at the other end if that user must be refused. Returns `None` for root and for this process's user.
pub fn unauthorized_uid(socket: BorrowedFd<'_>) -> io::Result<Option<u32>> {
    let uid = unix_socket::peer_uid(socket)?;
    let is_authorized = uid == 0 || uid == geteuid().as_raw();
    Ok(if is_authorized { None } else { Some(uid) })
}
