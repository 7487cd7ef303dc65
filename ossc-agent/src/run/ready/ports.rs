//! Finds the TCP ports on which a program begins to listen.
//!
//! Searching the descriptors of all the program's processes is expensive for a large program. So each poll reads only
//! the kernel's table of listening sockets. The descriptors are searched only when that table has a new entry.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use ossc_sys::procfs;

/// The ports of listening sockets. The key is the target of the socket's links in /proc/PID/fd, such as `socket:[123]`.
type Sockets = HashMap<PathBuf, u16>;

/// The listening sockets of the last poll, of all programs.
#[derive(Default)]
pub(super) struct Ports {
    known: HashSet<PathBuf>,
}

impl Ports {
    /// The sockets in the network namespace of `program` that began to listen since the last call.
    pub(super) fn new_sockets(&mut self, program: u32) -> Sockets {
        let listeners = procfs::tcp_listeners(program);
        let mut sockets: Sockets = listeners.map(|(socket, address)| (socket, address.port())).collect();

        let previous = std::mem::replace(&mut self.known, sockets.keys().cloned().collect());
        sockets.retain(|socket, _| !previous.contains(socket));
        sockets
    }
}

/// The process and the port of each of these sockets that one of `processes` has open.
pub(super) fn owned_by(processes: &[u32], mut sockets: Sockets) -> Vec<(u32, u16)> {
    let mut owned = Vec::new();
    for &pid in processes {
        if sockets.is_empty() {
            break;
        }

        for file in procfs::open_files(pid) {
            if let Some(port) = sockets.remove(&file.target) {
                owned.push((pid, port));
            }
        }
    }
    owned
}
