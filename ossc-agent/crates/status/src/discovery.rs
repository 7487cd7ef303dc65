//! Finds the running loads on this machine by their abstract Unix sockets.
//!
//! Each load listens on a socket such as `ossc-status/Agent/DEVICE:INODE/RANDOM`, where it reports its status. The
//! device and the inode are those of the model directory, so a client can find the load of a given directory.
//!
//! An abstract socket has a name, but no file. It therefore needs no writable folder, and disappears with its process,
//! even if the process is killed (unix(7)). But it has no permissions either, which calls for two precautions:
//!
//! - The name ends with a random suffix, because any process could take a predictable name before the load does.
//! - Both sides of a connection check the user at the other end, because any user can listen or connect.

use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::AsFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::{fs, io};

use nix::unistd::geteuid;

use ossc_sys::unix_socket;

/// The file that lists the Unix sockets of this network namespace. A socket's name is the last word of its line, and
/// begins with `@` if the socket is abstract (proc_net(5)).
const SOCKET_TABLE: &str = "/proc/net/unix";
const PREFIX: &str = "ossc-status/";

/// The kind of a load. The name of the variant is part of the socket's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketKind {
    /// An agent that has made the model's files visible in their directory.
    Agent,
    /// An agent that is still unpacking the layers of a container image. At that stage, the agent does not yet have its
    /// usual socket file in the model's state directory.
    UnpackingAgent,
    /// A process that only downloads the files, without an agent.
    Download,
}

/// The user whose loads a client may connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    ThisUser,
    AnyUser,
}

/// The name of the socket of one load.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address(String);

/// Returns the prefix that all sockets of this kind share for this model directory.
fn prefix_of(kind: SocketKind, model_dir: &Path) -> io::Result<String> {
    let directory = model_dir.metadata()?;
    Ok(format!("{PREFIX}{kind:?}/{:x}:{:x}/", directory.dev(), directory.ino()))
}

/// Makes a load discoverable until the listener is dropped.
pub(super) fn listen(kind: SocketKind, model_dir: &Path) -> io::Result<UnixListener> {
    let prefix = prefix_of(kind, model_dir)?;
    // `RandomState` has random keys, so even the hash of `()` is a random number.
    let random_suffix = RandomState::new().hash_one(());
    let name = format!("{}{:x}", prefix, random_suffix);
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)
}

/// Returns the sockets of the loads of all users.
pub(super) fn all() -> Vec<Address> {
    addresses_by_inode(|_| true)
}

/// Returns the sockets of the loads that one process runs.
pub(super) fn for_process(pid: u32) -> Vec<Address> {
    // A process that has exited, or that this user may not inspect, yields no sockets.
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return Vec::new() };
    let files: Vec<_> = descriptors.flatten().filter_map(|entry| entry.path().read_link().ok()).collect();
    // The link of a socket's descriptor reads `socket:[INODE]`.
    addresses_by_inode(|inode| files.contains(&format!("socket:[{inode}]").into()))
}

/// Returns the sockets of those loads whose socket inode number `is_wanted` accepts.
fn addresses_by_inode(is_wanted: impl Fn(&str) -> bool) -> Vec<Address> {
    // If the table cannot be read, no load is found.
    let table = fs::read(SOCKET_TABLE).unwrap_or_default();
    let table = String::from_utf8_lossy(&table);

    let mut addresses = Vec::new();
    for line in table.lines() {
        let Some((columns, name)) = line.rsplit_once(" @") else { continue };
        // The inode number is the last column before the name.
        let inode = columns.rsplit(' ').next();
        if name.starts_with(PREFIX) && inode.is_some_and(&is_wanted) {
            addresses.push(Address(name.to_owned()));
        }
    }

    // Remove duplicates, because the table also lists each accepted connection under the listener's name.
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Connects to the load of this kind whose model directory is `model_dir`. The load must belong to this user, except
/// that root can connect to the downloads of all users.
pub(super) fn connect(kind: SocketKind, model_dir: &Path) -> Option<UnixStream> {
    let prefix = prefix_of(kind, model_dir).ok()?;
    let owner =
        if kind == SocketKind::Download && geteuid().is_root() { Owner::AnyUser } else { Owner::ThisUser };

    all().iter().filter(|address| address.0.starts_with(&prefix)).find_map(|address| address.connect(owner))
}

impl Address {
    /// Connects to the load. Returns `None` if the load has ended, or if its user does not match `owner`.
    pub(super) fn connect(&self, owner: Owner) -> Option<UnixStream> {
        let address = SocketAddr::from_abstract_name(&self.0).ok()?;
        let socket = UnixStream::connect_addr(&address).ok()?;

        if owner == Owner::ThisUser {
            let peer_uid = unix_socket::peer_uid(socket.as_fd()).ok()?;
            if peer_uid != geteuid().as_raw() {
                return None;
            }
        }
        Some(socket)
    }
}
