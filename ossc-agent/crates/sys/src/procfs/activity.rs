//! Reads from /proc whether a thread is busy, and which files and ports are open.
//!
//! `ossc-agent run` and the tracer use these facts to follow the startup of a program. For example, they check whether
//! the program has opened the model, and whether it listens on a port yet.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::{field, read};

/// The state `TCP_LISTEN` (include/net/tcp_states.h), as /proc/PID/net/tcp shows it.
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
    let tables =
        ["tcp", "tcp6"].into_iter().flat_map(move |name| File::open(format!("/proc/{pid}/net/{name}")));
    // Stop at the first line that is not a listener, because the tables show listeners before connections
    // (Documentation/networking/proc_net_tcp.rst).
    tables
        .flat_map(|table| BufReader::new(table).lines().skip(1).map_while(|line| parse_listener(&line.ok()?)))
}

/// Parses `SLOT: ADDRESS:PORT REMOTE STATE QUEUES TIMER RETRIES USER PROBES INODE ...`.
fn parse_listener(line: &str) -> Option<(PathBuf, SocketAddr)> {
    let mut fields = line.split_whitespace();
    // Each `nth(n)` skips `n` fields: first SLOT, then REMOTE, and then QUEUES to PROBES.
    let (address, port) = fields.nth(1)?.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    let state = fields.nth(1)?;
    if state != LISTEN {
        return None;
    }

    let inode = fields.nth(5)?;
    Some((format!("socket:[{}]", inode).into(), SocketAddr::new(parse_address(address)?, port)))
}

/// Parses an address that is printed as hexadecimal 32-bit words in the byte order of this machine.
fn parse_address(text: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..text.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }

    match <[u8; 4]>::try_from(bytes) {
        // Four bytes are an IPv4 address, and sixteen bytes are an IPv6 address.
        Ok(version_4) => Some(version_4.into()),
        Err(bytes) => Some(<[u8; 16]>::try_from(bytes).ok()?.into()),
    }
}
