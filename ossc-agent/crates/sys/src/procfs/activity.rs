//! Reads from /proc whether a thread is busy, and which TCP ports are listening.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;

use super::{field, read};

/// `TCP_LISTEN` (include/net/tcp_states.h), as the tables show it.
const LISTEN: &str = "0A";

/// The kernel function in which a busy thread waits (proc_pid_wchan(5)).
///
/// Returns `0` if the thread is running or the kernel lacks symbol names, and `None` if the thread is sleeping or has
/// exited.
#[must_use]
pub fn activity(tid: u32) -> Option<String> {
    let is_active = field(&read(tid, "status").ok()?, "State:")?.starts_with(['R', 'D']);
    is_active.then(|| read(tid, "wchan").unwrap_or_default())
}

/// The listening TCP sockets in the network namespace of a process: the target of their links in /proc/PID/fd, and
/// their port.
pub fn tcp_listeners(pid: u32) -> impl Iterator<Item = (PathBuf, u16)> {
    let tables =
        ["tcp", "tcp6"].into_iter().flat_map(move |name| File::open(format!("/proc/{pid}/net/{name}")));
    // Listeners come before the connections (Documentation/networking/proc_net_tcp.rst).
    tables
        .flat_map(|table| BufReader::new(table).lines().skip(1).map_while(|line| parse_listener(&line.ok()?)))
}

/// Parses `SLOT: ADDRESS:PORT REMOTE STATE QUEUES TIMER RETRIES USER PROBES INODE ...`.
fn parse_listener(line: &str) -> Option<(PathBuf, u16)> {
    let mut fields = line.split_whitespace();
    let (_address, port) = fields.nth(1)?.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    let state = fields.nth(1)?;
    if state != LISTEN {
        return None;
    }

    let inode = fields.nth(5)?;
    Some((format!("socket:[{}]", inode).into(), port))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_listener_has_its_port_and_a_connection_is_none() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let connection = TcpStream::connect(address).unwrap();
        let port_of = |path: PathBuf| {
            let link = path.read_link().unwrap();
            tcp_listeners(std::process::id()).find(|(known, _)| *known == link).map(|(_, port)| port)
        };
        assert_eq!(port_of(crate::procfs::fd_path(&listener)), Some(address.port()));
        assert_eq!(port_of(crate::procfs::fd_path(&connection)), None);
    }
}
