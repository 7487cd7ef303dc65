//! Opens the ports on which a node serves parts of a model to other nodes.
//!
//! A node finds its [job](crate::membership) through the [seeds](crate::config) in its settings.
//!
//! The address on which a node listens depends on the settings:
//! - If the settings name an address, the node listens only there. In particular, it does not listen on the network
//!   interfaces (NICs) that are configured for downloads, because such a NIC may be public.
//! - Otherwise the node listens on the local address from which it would reach its first seed.
//! - If that seed is this machine, or its name does not resolve yet, there is no such address. Peers may then know this
//!   node by any of its addresses, so the node listens on all of them.
//!
//! Another job may occupy the port in the settings, the *usual port*. A node without a configured address then falls
//! back to one of a few *alternate ports*. These ports are derived from the job's shared secret key, so the peers
//! compute the same ports and can find the node. The node may return to the usual port later (see
//! `membership::usual_port`).

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, SockRef, Socket, Type};

use super::auth::shared_key;
use super::{Error, PeerConfig};
use ossc_base::Nic;
use ossc_sys::interfaces;

/// Timeout for resolving the first seed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to retry a port that is in use.
const BIND_INTERVAL: Duration = Duration::from_millis(10);
/// Number of a job's alternate ports.
const ALTERNATE_PORT_COUNT: u16 = 4;
/// How far an alternate port can be above the job's port.
const MAX_PORT_OFFSET: u16 = 64;
/// Addresses that are reached through the default route, and so serve to ask the kernel for that route.
///
/// They are reserved for documentation (RFC 5737, RFC 3849), so no more specific route covers them. No packet is sent.
const DEFAULT_ROUTE_TARGETS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The sockets on which a node serves its peers.
pub(super) struct Listeners {
    pub(super) sockets: Vec<TcpListener>,
    /// The address at which other nodes reach this node.
    pub(super) address: SocketAddr,
    /// Addresses of the configured NICs on which this node also listens, at the same port.
    pub(super) nic_addresses: Vec<IpAddr>,
    pub(super) alternate_ports: Vec<u16>,
    /// The usual port, if it was occupied.
    pub(super) occupied: Option<UsualPort>,
}

/// The port that the settings name, with the addresses that the node has chosen.
pub(super) struct UsualPort {
    config: PeerConfig,
    addresses: Addresses,
}

impl UsualPort {
    /// The address at which this machine reaches the process that occupies the port.
    pub(super) fn local_address(&self) -> SocketAddr {
        SocketAddr::new(self.addresses.reachable, self.addresses.listen.port())
    }

    /// Opens the sockets. Fails while the port is in use.
    pub(super) fn open(&self) -> io::Result<Listeners> {
        let main = TcpListener::bind(self.addresses.listen)?;
        Listeners::with_nic_sockets(main, &self.config, self.addresses.reachable)
    }
}

impl Listeners {
    /// Builds the set of listeners from the bound socket `main`, and opens further sockets on the configured NICs.
    ///
    /// `reachable` is the address at which peers reach this node.
    fn with_nic_sockets(main: TcpListener, config: &PeerConfig, reachable: IpAddr) -> io::Result<Self> {
        main.set_nonblocking(true)?;
        let address = config.advertised(SocketAddr::new(reachable, main.local_addr()?.port()));

        let (mut sockets, nic_addresses) = open_on_nics(config, &main, address)?;
        sockets.push(main);
        Ok(Self { sockets, address, nic_addresses, alternate_ports: Vec::new(), occupied: None })
    }
}

/// Returns the ports that this job's nodes fall back to if another process occupies their usual port. The list is empty
/// if the node has a configured address, or if there is no shared key.
pub(super) fn alternate_ports(config: &PeerConfig) -> Result<Vec<u16>, Error> {
    let key = match shared_key(&config.security)? {
        Some(key) if config.is_automatic => key,
        _ => return Ok(Vec::new()),
    };

    // Take consecutive ports among the 64 above the usual port, wrapping around at the end.
    let first = u16::from(key.port_seed(&config.cluster));
    let offsets = (0..ALTERNATE_PORT_COUNT).map(|number| 1 + (first + number) % MAX_PORT_OFFSET);
    Ok(offsets.filter_map(|offset| config.listen.port().checked_add(offset)).collect())
}

/// Opens the sockets. Waits for at most `max_wait` while the port is in use.
pub(super) fn open(config: &PeerConfig, max_wait: Duration) -> Result<Listeners, Error> {
    let alternate_ports = alternate_ports(config)?;
    let addresses = choose_addresses(config);
    let address = addresses.listen;

    let open = || {
        let mut occupied = None;
        let listener = match bind(address, max_wait) {
            Err(error) if config.is_automatic && error.kind() == ErrorKind::AddrInUse => {
                occupied = Some(UsualPort { config: config.clone(), addresses });

                // `TcpListener::bind` tries these addresses in order. The last has port 0, for which the kernel picks a
                // free port. Peers cannot guess such a port, but they learn it when this node contacts them.
                let fallbacks: Vec<_> = alternate_ports
                    .iter()
                    .chain(&[0])
                    .map(|port| SocketAddr::new(address.ip(), *port))
                    .collect();
                TcpListener::bind(fallbacks.as_slice())?
            }
            result => result?,
        };
        Ok(Listeners {
            alternate_ports,
            occupied,
            ..Listeners::with_nic_sockets(listener, config, addresses.reachable)?
        })
    };
    open().map_err(|error| Error::Listen(address, error))
}

/// The addresses that a node has chosen, before it opens its port.
#[derive(Clone, Copy)]
struct Addresses {
    /// The address to bind, which may be the wildcard address.
    listen: SocketAddr,
    /// The address at which other nodes reach this node, unless the settings advertise another address.
    reachable: IpAddr,
}

fn choose_addresses(config: &PeerConfig) -> Addresses {
    let mut listen = config.listen;
    if !config.is_automatic {
        return Addresses { listen, reachable: listen.ip() };
    }

    let route = config.seeds.first().and_then(|seed| route_to(seed));
    // `source` is the local address from which this node would reach the seed. Ignore a loopback address, which other
    // nodes cannot use. It appears when the seed is this machine, because Debian's /etc/hosts maps a machine's own name
    // to a loopback address.
    let source = route.map(|(source, _)| source).filter(|source| !source.is_loopback());
    let reachable = source.or_else(default_address).unwrap_or(Ipv4Addr::LOCALHOST.into());

    // The seed is on another machine if the route's source differs from its destination. A route to one of this
    // machine's own addresses has that same address as its source.
    let is_seed_remote = route.is_some_and(|(source, seed)| source != seed);
    // Listen only on `source` if the peers are known to use that address. In any other case, listen on all addresses.
    match source {
        Some(source) if is_seed_remote && config.advertise.is_none() => listen.set_ip(source),
        _ => listen.set_ip(wildcard_for(reachable)),
    }
    Addresses { listen, reachable }
}

/// Opens an additional socket on each configured NIC, so that peers can spread their transfers over the NICs.
///
/// The sockets have the same port as `main`. `advertised` is the address that this node tells its peers. Returns the
/// additional sockets, and the addresses of the NICs.
fn open_on_nics(
    config: &PeerConfig,
    main: &TcpListener,
    advertised: SocketAddr,
) -> io::Result<(Vec<TcpListener>, Vec<IpAddr>)> {
    let local = main.local_addr()?;
    let has_named_address = !config.is_automatic && !local.ip().is_unspecified();
    if has_named_address {
        return Ok((Vec::new(), Vec::new()));
    }

    let interface_addresses = interfaces::addresses();
    // Finds a NIC's address of the same IP version as `advertised`. A NIC is configured either by address or by name.
    let address_of = |nic: &Nic| match nic {
        Nic::Address(address) if nic.can_connect_to(advertised.ip()) => Some(*address),
        Nic::Address(_) => None,
        Nic::Interface(name) => {
            let mut own = interface_addresses
                .iter()
                .filter(|(interface, _)| interface == name)
                .map(|(_, address)| *address);
            own.find(|address| is_routable(address) && address.is_ipv4() == advertised.is_ipv4())
        }
    };
    let nics: Vec<_> = config.sources.iter().filter_map(|nic| Some((nic, address_of(nic)?))).collect();

    // With fewer than two NICs, there is nothing to spread. And if the user advertises another address or port, as
    // behind a NAT, the peers must connect there rather than to the NICs.
    let is_on_nic = nics.iter().any(|(_, address)| *address == advertised.ip());
    let advertises_other_address = config.advertise.is_some() && !is_on_nic;
    if nics.len() < 2 || advertises_other_address || local.port() != advertised.port() {
        return Ok((Vec::new(), Vec::new()));
    }

    // `SO_REUSEPORT` lets the sockets on the NICs share the port with `main`. It is set only after `main` was bound,
    // so that a second node on this host still finds the port in use.
    SockRef::from(main).set_reuse_port(true)?;

    let mut sockets = Vec::new();
    let mut addresses = Vec::new();
    for (nic, address) in nics {
        // `main` already listens at the advertised address.
        if address != advertised.ip() {
            // Skip a NIC that cannot be used. The crate `fetch` already warns about such a NIC.
            let Ok(socket) = bind_to_nic(nic, SocketAddr::new(address, local.port())) else { continue };
            sockets.push(socket);
        }
        addresses.push(address);
    }
    Ok((sockets, addresses))
}

/// Listens at `address` on this NIC.
///
/// If the NIC is given by name, the routing table might send the replies out through another NIC. So the socket is also
/// bound to the device, with `SO_BINDTODEVICE` (socket(7)).
fn bind_to_nic(nic: &Nic, address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    if let Nic::Interface(name) = nic {
        socket.bind_device(Some(name.as_bytes()))?;
    }
    socket.bind(&address.into())?;
    // Ask for the largest backlog. The kernel lowers it to `somaxconn` (listen(2)).
    socket.listen(i32::MAX)?;
    Ok(socket.into())
}

/// Listens at `address`. While the port is in use, retries for at most `max_wait`.
fn bind(address: SocketAddr, max_wait: Duration) -> io::Result<TcpListener> {
    let deadline = Instant::now() + max_wait;
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                thread::sleep(BIND_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Resolves a seed. Returns the local address from which packets to the seed would be sent, and the seed's address.
fn route_to(seed: &str) -> Option<(IpAddr, IpAddr)> {
    let (sender, receiver) = mpsc::channel();
    let seed = seed.to_owned();
    // The lookup runs on its own thread so that it can time out. After a timeout nobody receives the result, so a
    // failure to send it is ignored.
    thread::Builder::new().spawn(move || sender.send(seed.to_socket_addrs()).ok()).ok()?;

    let lookup_result = receiver.recv_timeout(LOOKUP_TIMEOUT).ok()?;
    let mut addresses = lookup_result.ok()?;
    addresses.find_map(|address| Some((source_towards(address.ip())?, address.ip())))
}

/// The wildcard address of the same family. The IPv6 wildcard also accepts IPv4 connections (ipv6(7)).
fn wildcard_for(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The source address of packets to `destination`. No packet is sent, because connect(2) on a UDP socket only chooses
/// the route (udp(7)).
fn source_towards(destination: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard_for(destination), 0)).ok()?;
    socket.connect((destination, super::DEFAULT_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn is_routable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

/// The source address of the default route, or else the first address of a NIC.
fn default_address() -> Option<IpAddr> {
    let nic_addresses = interfaces::addresses().into_iter().map(|(_, address)| address);
    DEFAULT_ROUTE_TARGETS.into_iter().filter_map(source_towards).chain(nic_addresses).find(is_routable)
}
