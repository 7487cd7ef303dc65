//! Lists the listening TCP sockets that a process can see.
//!
//! The kernel has two interfaces for this. [`sock_diag`] visits only the listeners, and so is cheap enough to poll. But
//! it shows only our own network namespace, and some kernels and sandboxes lack it. /proc/PID/net/tcp works for any
//! namespace. But to read it, the kernel scans its whole hash table of connections, which takes milliseconds on a
//! machine with much memory.

mod sock_diag;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use crate::procfs;

/// Whether `sock_diag` works here. This is tried only once, because a kernel that lacks the module runs `modprobe` for
/// each request (`inet_diag_lock_handler` in net/ipv4/inet_diag.c).
static HAS_SOCK_DIAG: LazyLock<bool> = LazyLock::new(|| sock_diag::tcp_listeners().is_ok());

/// Lists the listening TCP sockets in the network namespace of a process.
///
/// Each item has the socket's name, such as `socket:[4711]`, and its address. The name equals the `target` of a
/// [`procfs::OpenFile`] that refers to the socket.
#[must_use]
pub fn tcp_listeners(pid: u32) -> Vec<(PathBuf, SocketAddr)> {
    if is_in_our_network(pid)
        && *HAS_SOCK_DIAG
        && let Ok(listeners) = sock_diag::tcp_listeners()
    {
        return listeners;
    }

    procfs::tcp_listeners(pid).collect()
}

/// Whether a process is known to be in the network namespace of this thread.
fn is_in_our_network(pid: u32) -> bool {
    let Ok(theirs) = fs::read_link(format!("/proc/{pid}/ns/net")) else { return false };
    fs::read_link("/proc/thread-self/ns/net").is_ok_and(|ours| ours == theirs)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn name_of(socket: &impl AsFd) -> PathBuf {
        procfs::fd_path(socket).read_link().unwrap()
    }

    #[test]
    fn both_interfaces_list_each_listener_and_no_connection() {
        // A socket that another test closes could make the kernel skip one of ours, so use a new namespace.
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let status = Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap();
        assert!(status.success());

        // The kernel needs several datagrams to describe this many sockets.
        let hosts = ["127.0.0.1:0", "0.0.0.0:0", "[::]:0"].repeat(50);
        let listeners: Vec<_> = hosts.iter().map(|host| TcpListener::bind(host).unwrap()).collect();
        let _connection = TcpStream::connect(listeners[0].local_addr().unwrap()).unwrap();
        let describe = |listener: &TcpListener| (name_of(listener), listener.local_addr().unwrap());
        let expected: BTreeSet<_> = listeners.iter().map(describe).collect();

        let from_sock_diag: BTreeSet<_> = sock_diag::tcp_listeners().unwrap().into_iter().collect();
        assert_eq!(from_sock_diag, expected);

        let this_thread = nix::unistd::gettid().as_raw().cast_unsigned();
        let from_proc: BTreeSet<_> = procfs::tcp_listeners(this_thread).collect();
        assert_eq!(from_proc, expected);
    }

    #[test]
    fn a_listener_is_found_from_another_network_namespace() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();

        let observer = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            tcp_listeners(std::process::id())
        });

        let found = observer.join().unwrap();
        assert!(found.contains(&(name_of(&listener), listener.local_addr().unwrap())));
    }
}
