//! Reads from /proc whether a thread is busy, and which files and ports are open.
//!
//! `ossc-agent run` and the tracer use these facts to follow the startup of a program. For example, they check whether
//! the program has opened the model, and whether it listens on a port yet.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::{field, read};

/// The states `TCP_SYN_SENT` and `TCP_LISTEN` (include/net/tcp_states.h), as /proc/PID/net/tcp shows them.
const SYN_SENT: &str = "02";
const LISTEN: &str = "0A";

/// Returns the name of the kernel function in which a busy thread waits (proc_pid_wchan(5)).
///
/// The name is `0` if the thread is running or the kernel lacks symbol names. It is empty if it cannot be read. Returns
/// `None` if the thread is idle (in interruptible sleep) or has exited.
#[must_use]
pub fn activity(tid: u32) -> Option<String> {
    let status = read(tid, "status").ok()?;
    // `R` means running, and `D` means an uninterruptible wait, usually for I/O.
    let is_active = field(&status, "State:")?.starts_with(['R', 'D']);
    is_active.then(|| read(tid, "wchan").unwrap_or_default())
}

/// A file descriptor of a process.
#[derive(Debug)]
pub struct OpenFile {
    /// Its link in /proc/PID/fd.
    pub link: PathBuf,
    /// The target of that link: a path, or a text such as `socket:[4711]`.
    pub target: PathBuf,
}

/// Whether a link in /proc/PID/fd stands for a descriptor that is open for writing. The link's own permissions show the
/// descriptor's access mode (proc_pid_fd(5)).
#[must_use]
pub fn is_open_for_writing(link: &Path) -> bool {
    link.symlink_metadata().is_ok_and(|metadata| metadata.permissions().mode() & libc::S_IWUSR != 0)
}

/// The file descriptors of a process. The list is empty if they cannot be read.
#[must_use]
pub fn open_files(pid: u32) -> Vec<OpenFile> {
    let Ok(entries) = fs::read_dir(format!("/proc/{pid}/fd")) else { return Vec::new() };
    let links = entries.filter_map(Result::ok).map(|entry| entry.path());
    links.filter_map(|link| Some(OpenFile { target: fs::read_link(&link).ok()?, link })).collect()
}

/// Lists the name and the address of each listening TCP socket in the network namespace of a process.
///
/// This is the slow way, for the cases in which [`crate::listeners`] has no other.
pub(crate) fn tcp_listeners(pid: u32) -> impl Iterator<Item = (PathBuf, SocketAddr)> {
    // Stop at the first line that is not a listener, because the tables show listeners before connections
    // (Documentation/networking/proc_net_tcp.rst).
    let listeners = move |table| sockets(pid, table).take_while(|socket| socket.is_listening);
    ["tcp", "tcp6"].into_iter().flat_map(listeners).map(|socket| (socket.name, socket.local))
}

/// A socket of TCP or UDP.
#[derive(Debug, Clone)]
pub struct Socket {
    /// The target of its links in /proc/PID/fd, such as `socket:[4711]`.
    pub name: PathBuf,
    /// Its own address.
    pub local: SocketAddr,
    /// The address of its peer. The port is 0 if it has none.
    pub peer: SocketAddr,
    /// Whether it waits for the answer to a request for a connection.
    pub is_connecting: bool,
    is_listening: bool,
}

/// Lists the sockets in the network namespace of a process. `table` is `tcp`, `tcp6`, `udp` or `udp6`. A table that the
/// kernel lacks is empty.
pub fn sockets(pid: u32, table: &str) -> impl Iterator<Item = Socket> + use<> {
    let lines = File::open(format!("/proc/{pid}/net/{table}"))
        .into_iter()
        .flat_map(|file| BufReader::new(file).lines());
    lines.skip(1).map_while(|line| parse_socket(&line.ok()?))
}

/// Parses `SLOT: LOCAL REMOTE STATE QUEUES TIMER RETRIES USER PROBES INODE ...`.
fn parse_socket(line: &str) -> Option<Socket> {
    let mut fields = line.split_whitespace().skip(1);
    let local = parse_address(fields.next()?)?;
    let peer = parse_address(fields.next()?)?;
    let state = fields.next()?;
    let name = format!("socket:[{}]", fields.nth(5)?).into();

    Some(Socket { name, local, peer, is_connecting: state == SYN_SENT, is_listening: state == LISTEN })
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address is printed as 32-bit words in the byte order of this machine.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(bytes) {
        // Four bytes are an IPv4 address, and sixteen bytes are an IPv6 address.
        Ok(version_4) => IpAddr::from(version_4),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_both_families_are_parsed() {
        for (text, address) in [
            ("070200C0:01BB", "192.0.2.7:443"),
            ("0000000000000000FFFF0000070200C0:01BB", "[::ffff:192.0.2.7]:443"),
            ("B80D0120000000000000000001000000:0035", "[2001:db8::1]:53"),
        ] {
            assert_eq!(parse_address(text), address.parse().ok());
        }
        assert_eq!(parse_address("rem_address"), None);
    }
}
