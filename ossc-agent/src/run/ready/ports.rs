//! Finds the TCP ports on which a program begins to listen.
//!
//! A new listening port is a sign that a server has finished starting, so the parent module polls for such ports. The
//! kernel's table of listening sockets does not say which process owns a socket. Finding the owner takes a search of
//! /proc/PID/fd for every process of the program, which is expensive. So each poll reads only the table, and the search
//! runs only when the table has a new entry.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use ossc_sys::listeners::tcp_listeners;
use ossc_sys::procfs;

/// The ports of listening sockets. The key is the target of the socket's links in /proc/PID/fd, such as `socket:[123]`.
type Sockets = HashMap<PathBuf, u16>;

/// Remembers which sockets were listening at the last poll, including the sockets of unrelated programs.
#[derive(Default)]
pub(super) struct Ports {
    known: HashSet<PathBuf>,
}

impl Ports {
    /// Returns the sockets that began to listen since the last call, in the network namespace of the process `program`.
    pub(super) fn new_sockets(&mut self, program: u32) -> Sockets {
        let listeners = tcp_listeners(program).into_iter();
        let mut sockets: Sockets = listeners.map(|(socket, address)| (socket, address.port())).collect();

        let previous = std::mem::replace(&mut self.known, sockets.keys().cloned().collect());
        sockets.retain(|socket, _| !previous.contains(socket));
        sockets
    }
}

/// Finds the owners of `sockets` among `processes`, and returns a process id and a port for each socket found.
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
