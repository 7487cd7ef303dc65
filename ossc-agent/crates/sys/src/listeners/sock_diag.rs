//! Asks the kernel for its listening TCP sockets through netlink (sock_diag(7)).
//!
//! The layouts are those of include/uapi/linux/netlink.h and inet_diag.h. Ports and addresses are in network byte
//! order, and all other numbers in that of the machine.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;

use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

/// The size of `struct nlmsghdr`, with which each message begins.
const HEADER_LEN: usize = 16;
/// Each message of a datagram begins at a multiple of this size (`NLMSG_ALIGNTO`).
const ALIGNMENT: usize = 4;
/// The size of a request: the header and `struct inet_diag_req_v2`.
const REQUEST_LEN: u16 = 72;
/// The largest datagram of an answer (`netlink_recvmsg` in net/netlink/af_netlink.c).
const MAX_DATAGRAM_LEN: usize = 32 << 10;

/// The message type of a request, and of the description of a socket (include/uapi/linux/sock_diag.h).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The flags `NLM_F_REQUEST | NLM_F_DUMP`, which ask for all matching sockets.
const REQUEST_ALL: u16 = 0x301;
/// The set of states that has only `TCP_LISTEN` (include/net/tcp_states.h).
const ONLY_LISTENERS: u32 = 1 << 10;
/// The value of `IPPROTO_TCP`.
const TCP: u8 = 6;
/// The value of `AF_INET`.
const IPV4: u8 = 2;
/// The value of `AF_INET6`.
const IPV6: u8 = 10;

/// The offset of `id.idiag_sport` in `struct inet_diag_msg`.
const PORT_OFFSET: usize = 4;
/// The offset of `id.idiag_src`.
const ADDRESS_OFFSET: usize = 8;
/// The offset of `idiag_inode`.
const INODE_OFFSET: usize = 68;

/// Lists the name and the address of each listening TCP socket in the network namespace of this thread.
pub(super) fn tcp_listeners() -> io::Result<Vec<(PathBuf, SocketAddr)>> {
    let netlink =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag)?;

    let mut listeners = Vec::new();
    for family in [IPV4, IPV6] {
        send(netlink.as_raw_fd(), &request(family), MsgFlags::empty())?;
        listeners.extend(receive_listeners(&netlink)?);
    }
    Ok(listeners)
}

/// Builds the request for all TCP listeners of an address family.
fn request(family: u8) -> Vec<u8> {
    let mut request = Vec::new();
    request.extend(u32::from(REQUEST_LEN).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(REQUEST_ALL.to_ne_bytes());
    // The sequence number and the sender's id stay zero.
    request.resize(HEADER_LEN, 0);

    request.extend([family, TCP, 0, 0]);
    request.extend(ONLY_LISTENERS.to_ne_bytes());
    // A socket id of zeros matches every socket.
    request.resize(REQUEST_LEN.into(), 0);
    request
}

/// Reads the answer to one request.
fn receive_listeners(netlink: &OwnedFd) -> io::Result<Vec<(PathBuf, SocketAddr)>> {
    let mut listeners = Vec::new();
    let mut buffer = vec![0; MAX_DATAGRAM_LEN];

    loop {
        // The kernel queues each datagram during the preceding `send` or `recv`, so there is nothing to wait for.
        let len = recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)?;
        let mut datagram = &buffer[..len];

        loop {
            let (kind, payload, rest) = split_message(datagram).ok_or(io::ErrorKind::InvalidData)?;
            if kind != SOCK_DIAG_BY_FAMILY {
                check_last_message(kind, payload)?;
                return Ok(listeners);
            }
            listeners.push(parse_listener(payload).ok_or(io::ErrorKind::InvalidData)?);

            if rest.is_empty() {
                break;
            }
            datagram = rest;
        }
    }
}

/// Returns the type and the payload of the first message, and the bytes after that message.
fn split_message(datagram: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let len = usize::try_from(u32::from_ne_bytes(bytes_at(datagram, 0)?)).ok()?;
    let kind = u16::from_ne_bytes(bytes_at(datagram, 4)?);
    let payload = datagram.get(HEADER_LEN..len)?;
    let rest = datagram.get(len.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
    Some((kind, payload, rest))
}

/// Checks that an answer is complete. Both `NLMSG_DONE` and `NLMSG_ERROR` begin with zero or a negative `errno`.
fn check_last_message(kind: u16, payload: &[u8]) -> io::Result<()> {
    let status = bytes_at(payload, 0).map_or(0, i32::from_ne_bytes);
    if status < 0 {
        return Err(io::Error::from_raw_os_error(status.saturating_neg()));
    }
    if libc::c_int::from(kind) != libc::NLMSG_DONE {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(())
}

/// Parses a `struct inet_diag_msg`.
fn parse_listener(payload: &[u8]) -> Option<(PathBuf, SocketAddr)> {
    let address = match *payload.first()? {
        IPV4 => IpAddr::from(bytes_at::<4>(payload, ADDRESS_OFFSET)?),
        IPV6 => IpAddr::from(bytes_at::<16>(payload, ADDRESS_OFFSET)?),
        _ => return None,
    };
    let port = u16::from_be_bytes(bytes_at(payload, PORT_OFFSET)?);
    let inode = u32::from_ne_bytes(bytes_at(payload, INODE_OFFSET)?);

    Some((format!("socket:[{inode}]").into(), SocketAddr::new(address, port)))
}

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_without_the_module_gives_an_error_and_not_an_empty_list() {
        let done = u16::try_from(libc::NLMSG_DONE).unwrap();
        let error = u16::try_from(libc::NLMSG_ERROR).unwrap();

        for kind in [done, error] {
            let result = check_last_message(kind, &(-libc::ENOENT).to_ne_bytes());
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::NotFound);
        }
        check_last_message(done, &0_i32.to_ne_bytes()).unwrap();
    }
}
