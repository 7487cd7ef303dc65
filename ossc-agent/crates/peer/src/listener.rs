//! Opens the port on which a node serves its peers.
//!
//! Without an address in the settings, the node listens where the route to its first seed leaves. If the seed is this machine, or has no
//! address yet, other nodes may know this one by any address, so it listens on all of them.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::{Config, Error};

/// Longest wait for the address of the first seed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of tries at a port that is in use.
const BIND_INTERVAL: Duration = Duration::from_millis(10);
/// Addresses that only a default route covers (RFC 5737, RFC 3849). No packet is sent there.
const DISTANT: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The listener, and the address at which other nodes reach it. Waits for at most `patience` while the port is in use.
pub(super) fn open(config: &Config, patience: Duration) -> Result<(TcpListener, SocketAddr), Error> {
    let (mut address, mut reachable) = (config.listen, config.listen.ip());
    if config.is_automatic {
        let route = config.seeds.first().and_then(|seed| route_to(seed));
        // Debian's /etc/hosts gives a machine's own name a loopback address.
        let source = route.map(|(source, _)| source).filter(|source| !source.is_loopback());
        reachable = source.or_else(default_address).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let leaves = route.is_some_and(|(source, seed)| source != seed) && config.advertise.is_none();
        address.set_ip(source.filter(|_| leaves).unwrap_or(every_address_like(reachable)));
    }
    let open = || {
        let listener = match bind(address, patience) {
            // Another node of this machine has the port, and tells the others about this one.
            Err(error) if config.is_automatic && error.kind() == ErrorKind::AddrInUse => {
                TcpListener::bind((address.ip(), 0))
            }
            result => result,
        }?;
        listener.set_nonblocking(true)?;
        let own = SocketAddr::new(reachable, listener.local_addr()?.port());
        Ok((listener, config.advertised(own)))
    };
    open().map_err(|error| Error::Listen(address, error))
}

fn bind(address: SocketAddr, patience: Duration) -> io::Result<TcpListener> {
    let deadline = Instant::now() + patience;
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                thread::sleep(BIND_INTERVAL);
            }
            result => return result,
        }
    }
}

/// The source address and the destination of packets to a seed.
fn route_to(seed: &str) -> Option<(IpAddr, IpAddr)> {
    let ((sender, found), seed) = (mpsc::channel(), seed.to_owned());
    thread::Builder::new().spawn(move || sender.send(seed.to_socket_addrs()).ok()).ok()?;
    let mut addresses = found.recv_timeout(LOOKUP_TIMEOUT).ok()?.ok()?;
    addresses.find_map(|address| Some((source_towards(address.ip())?, address.ip())))
}

/// That of IPv6 also takes connections of IPv4 (ipv6(7)).
fn every_address_like(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// connect(2) on a UDP socket only chooses the route (udp(7)).
fn source_towards(destination: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((every_address_like(destination), 0)).ok()?;
    socket.connect((destination, super::DEFAULT_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The source address of the default route, or else the first address of a NIC.
fn default_address() -> Option<IpAddr> {
    let is_routable = |address: &IpAddr| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    };
    let of_nics = ossc_sys::interfaces::addresses().into_iter().map(|(_, address)| address);
    DISTANT.into_iter().filter_map(source_towards).chain(of_nics).find(is_routable)
}
