//! Wraps Unix sockets that can pass file descriptors between processes.
//!
//! The agent hands descriptors to its keeper through such a socket. Messages are sent whole, with descriptors attached
//! (unix(7), `SOCK_SEQPACKET` and `SCM_RIGHTS`). The crate `modeldir` also uses this module for the sockets in a model
//! directory.
//!
//! The address of a Unix socket has room for only 108 bytes (`sun_path`), and a model directory's path may be longer.
//! So the caller passes the directory as a descriptor, and the socket is reached as `/proc/self/fd/N/NAME`.
//!
//! The caller decides what a message means and which peer to trust. The functions return the kernel's errors.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, Shutdown, SockFlag, SockType,
    UnixAddr, accept4, bind, connect, getsockopt, listen, recvmsg, sendmsg, setsockopt, shutdown, socket,
    socketpair, sockopt,
};
use nix::sys::time::TimeVal;

use crate::wait::uninterrupted;

/// Maximum number of descriptors per message. The kernel accepts 253 (`SCM_MAX_FD`).
pub const MAX_DESCRIPTORS: usize = 250;
/// Maximum number of connections that may wait to be accepted. This is enough, because there are few connections, and
/// each is accepted soon.
const BACKLOG: i32 = 64;

/// What [`send`] does if the queue of the other end is full.
#[derive(Debug, Clone, Copy)]
pub enum WhenFull {
    /// It blocks until there is room.
    Wait,
    /// It returns `WouldBlock`.
    Fail,
}

/// Creates two connected sockets.
pub fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?)
}

/// Creates a socket that listens as `name` in the directory `dir`. No file of that name may exist.
pub fn listen_in(dir: BorrowedFd<'_>, name: &str, kind: SockType) -> io::Result<OwnedFd> {
    let socket = new_socket(kind)?;
    bind(socket.as_raw_fd(), &address(dir, name)?)?;
    listen(&socket, Backlog::new(BACKLOG)?)?;
    Ok(socket)
}

/// Connects to the socket `name` in `dir`.
///
/// Fails with `NotFound` or `ConnectionRefused` if no process listens there.
pub fn connect_in(dir: BorrowedFd<'_>, name: &str, kind: SockType) -> io::Result<OwnedFd> {
    let socket = new_socket(kind)?;
    connect(socket.as_raw_fd(), &address(dir, name)?)?;
    Ok(socket)
}

/// Accepts the next connection.
pub fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    Ok(accept4(listener, SockFlag::SOCK_CLOEXEC)?)
}

/// The user id that the process at the other end had when it connected, or when it began to listen (`SO_PEERCRED`).
pub fn peer_uid(socket: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(getsockopt(&socket, sockopt::PeerCredentials)?.uid())
}

/// Process id of the other end; 0 if it is outside of this pid namespace.
pub fn peer_pid(socket: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(getsockopt(&socket, sockopt::PeerCredentials)?.pid().unsigned_abs())
}

/// Sets the timeout of each later send and receive. It is rounded down to whole seconds, and 0 means no timeout.
pub fn set_timeout(socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    let time = TimeVal::new(i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX), 0);
    setsockopt(&socket, sockopt::SendTimeout, &time)?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &time)?;
    Ok(())
}

/// Sends one message with duplicates of up to [`MAX_DESCRIPTORS`] descriptors.
pub fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    when_full: WhenFull,
) -> io::Result<()> {
    let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    // Send no control message if there are no descriptors.
    let control = if numbers.is_empty() { &rights[..0] } else { &rights[..] };

    let flags = match when_full {
        WhenFull::Wait => MsgFlags::MSG_NOSIGNAL,
        WhenFull::Fail => MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT,
    };
    let parts = [IoSlice::new(bytes)];
    uninterrupted(|| sendmsg::<()>(socket.as_raw_fd(), &parts, control, flags, None))?;
    Ok(())
}

/// Receives one message into `bytes`, and returns its length and its descriptors. The length is 0 if the other end is
/// closed.
pub fn receive(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut control = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
    let mut parts = [IoSliceMut::new(bytes)];
    let message = loop {
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        match recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags) {
            Ok(message) => break message,
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    };

    let mut descriptors = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            for number in numbers {
                // SAFETY: the kernel has just installed this descriptor for us, and each is taken once.
                descriptors.push(unsafe { OwnedFd::from_raw_fd(number) });
            }
        }
    }
    Ok((message.bytes, descriptors))
}

/// Shuts down both directions, also for the duplicates of the socket (shutdown(2)).
pub fn shut_down(socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(shutdown(socket.as_raw_fd(), Shutdown::Both)?)
}

/// Shuts down the sending direction. The other end then sees end-of-file, but can still send.
pub fn shut_down_writing(socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(shutdown(socket.as_raw_fd(), Shutdown::Write)?)
}

/// Waits until the other end stops sending. Incoming messages do not end the wait.
pub fn wait_for_end_of_file(socket: BorrowedFd<'_>) {
    let mut fds = [PollFd::new(socket, PollFlags::from_bits_retain(libc::POLLRDHUP))];
    while let Err(Errno::EINTR | Errno::EAGAIN) = poll(&mut fds, PollTimeout::NONE) {}
}

/// Waits up to `timeout` until the other end is closed, and returns whether it is.
#[must_use]
pub fn wait_closed(socket: BorrowedFd<'_>, timeout: Duration) -> bool {
    // poll(2) reports `POLLHUP` even if no event is requested. It returns the number of descriptors with events.
    let mut fds = [PollFd::new(socket, PollFlags::empty())];
    let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
    uninterrupted(|| poll(&mut fds, timeout)) == Ok(1)
}

fn new_socket(kind: SockType) -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Unix, kind, SockFlag::SOCK_CLOEXEC, None)?)
}

/// Returns a short path to `name` in `dir`, no matter how long the real path of `dir` is.
#[must_use]
pub fn path_in(dir: BorrowedFd<'_>, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd())
}

fn address(dir: BorrowedFd<'_>, name: &str) -> io::Result<UnixAddr> {
    Ok(UnixAddr::new(path_in(dir, name).as_str())?)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek, SeekFrom, Write};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn descriptors_travel_with_their_message() {
        let (one, other) = pair().unwrap();
        let mut files: Vec<_> = (0..MAX_DESCRIPTORS).map(|_| tempfile::tempfile().unwrap()).collect();
        files[1].write_all(b"right").unwrap();
        let given: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        send(one.as_fd(), b"take", &given, WhenFull::Wait).unwrap();
        send(one.as_fd(), b"end", &[], WhenFull::Fail).unwrap();
        drop(one);
        let mut bytes = [0; 16];
        let (length, mut taken) = receive(other.as_fd(), &mut bytes).unwrap();
        assert_eq!((&bytes[..length], taken.len()), (&b"take"[..], MAX_DESCRIPTORS));
        let mut file = std::fs::File::from(taken.swap_remove(1));
        file.seek(SeekFrom::Start(0)).unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "right");
        assert_eq!(receive(other.as_fd(), &mut bytes).unwrap().0, 3);
        assert_eq!(receive(other.as_fd(), &mut bytes).unwrap().0, 0, "the other end is closed");
    }

    #[test]
    fn socket_paths_of_any_length_work() {
        let root = tempfile::tempdir().unwrap();
        let deep = root.path().join("d".repeat(200));
        std::fs::create_dir(&deep).unwrap();
        let dir = std::fs::File::open(&deep).unwrap();
        for kind in [SockType::SeqPacket, SockType::Stream] {
            assert_eq!(connect_in(dir.as_fd(), "s", kind).unwrap_err().kind(), io::ErrorKind::NotFound);
            let listener = listen_in(dir.as_fd(), "s", kind).unwrap();
            let client = connect_in(dir.as_fd(), "s", kind).unwrap();
            let server = accept(listener.as_fd()).unwrap();
            let own = nix::unistd::geteuid().as_raw();
            assert_eq!((peer_uid(client.as_fd()).unwrap(), peer_uid(server.as_fd()).unwrap()), (own, own));
            drop(listener);
            assert_eq!(
                connect_in(dir.as_fd(), "s", kind).unwrap_err().kind(),
                io::ErrorKind::ConnectionRefused
            );
            std::fs::remove_file(deep.join("s")).unwrap();
        }
    }
}
