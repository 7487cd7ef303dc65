//! Chooses the local network interface (NIC) and remote address for each request to a peer.
//!
//! This node and its peer may have several NICs, and requests should use all of them. A peer is identified by its main
//! address, and may announce further addresses.
//!
//! A *path* is a pair of a local NIC and one address of the peer. The first NIC is paired with the peer's first
//! address, the second NIC with the second address, and so on. That pairing works if all NICs share one network, and
//! also if each pair has a network of its own.
//!
//! A request takes the path whose NIC and address have the fewest requests in flight. A faster path finishes its
//! requests sooner, and so carries more of them. If no path to an announced address works, requests fall back to the
//! peer's main address.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::circuit_breaker::CLOSED_BREAKER;
use ossc_base::{Nic, lock};
use ossc_flow::CircuitBreaker;

/// The two ends of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Path {
    /// Index of the NIC in `Paths::nics`. With `None`, the routing table chooses the NIC.
    nic: Option<usize>,
    pub(super) to: SocketAddr,
}

/// The paths to all peers.
pub(super) struct Paths {
    nics: Vec<Nic>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The addresses that each member announced.
    addresses: HashMap<SocketAddr, Vec<IpAddr>>,
    /// A circuit breaker for each path whose last request failed.
    ///
    /// As with an electric circuit, "closed" means that the path may be used. A failure opens the breaker for a while,
    /// and other paths are preferred during that time.
    breakers: HashMap<Path, CircuitBreaker>,
    /// The path of each request in flight.
    requests: Vec<Path>,
}

/// A guard that counts one request as in flight on its path, until the guard is dropped.
pub(super) struct PathLease {
    paths: Arc<Paths>,
    pub(super) path: Path,
}

impl Paths {
    pub(super) fn new(nics: Vec<Nic>) -> Self {
        Self { nics, state: Mutex::default() }
    }

    pub(super) fn set_addresses(&self, member: SocketAddr, addresses: Vec<IpAddr>) {
        lock(&self.state).addresses.insert(member, addresses);
    }

    /// Chooses the best path to a member among the paths that are not in `tried`.
    pub(super) fn choose(self: &Arc<Self>, member: SocketAddr, tried: &[Path]) -> Option<PathLease> {
        let mut state = lock(&self.state);
        let now = Instant::now();

        let announced = state.addresses.get(&member).map_or(&[][..], Vec::as_slice);
        let announced_paths = self.pairs(member, announced);
        let fallback_paths = self.pairs(member, &[member.ip()]);

        let mut candidates = announced_paths.clone();
        candidates.extend(fallback_paths);
        candidates.retain(|path| !tried.contains(path));
        // Shuffle the candidates, so that ties are broken at random.
        fastrand::shuffle(&mut candidates);

        let path = candidates.into_iter().min_by_key(|path| {
            let is_down = state.breakers.get(path).is_some_and(|breaker| !breaker.is_closed(now));
            let is_fallback = !announced_paths.contains(path);
            let requests_on_nic = state.requests.iter().filter(|other| other.nic == path.nic).count();
            let requests_to_address = state.requests.iter().filter(|other| other.to == path.to).count();
            // The tuples are compared element by element, and `false` is less than `true`. So a working path wins
            // first, then a path to an announced address, and then the path with the fewest requests.
            (is_down, is_fallback, requests_on_nic + requests_to_address)
        })?;

        state.requests.push(path);
        Some(PathLease { paths: Arc::clone(self), path })
    }

    /// Pairs the NICs with these addresses of a member, so that every NIC and every address is part of a path.
    fn pairs(&self, member: SocketAddr, addresses: &[IpAddr]) -> Vec<Path> {
        let usable_nics = self.nics.iter().enumerate().filter(|(_, nic)| nic.can_connect_to(member.ip()));
        let path_count = usable_nics.clone().count().max(addresses.len());

        // If one list is shorter, it is repeated. For example, the NICs 0, 1, 2 and the addresses a, b give the paths
        // 0-a, 1-b and 2-a.
        let mut nic_numbers = usable_nics.map(|(number, _)| number).cycle();
        let mut paths = Vec::new();
        for address in addresses.iter().cycle().take(path_count) {
            let mut to = member;
            to.set_ip(*address);
            paths.push(Path { nic: nic_numbers.next(), to });
        }
        paths
    }
}

impl PathLease {
    pub(super) fn nic(&self) -> Option<&Nic> {
        self.paths.nics.get(self.path.nic?)
    }

    pub(super) fn on_success(&self) {
        lock(&self.paths.state).breakers.remove(&self.path);
    }

    /// Lets requests prefer other paths for a while.
    pub(super) fn on_failure(&self) {
        let mut state = lock(&self.paths.state);
        state.breakers.entry(self.path).or_insert(CLOSED_BREAKER).on_failure(Instant::now());
    }
}

impl Drop for PathLease {
    fn drop(&mut self) {
        let requests = &mut lock(&self.paths.state).requests;
        // Requests on the same path have equal entries, so it does not matter which of them is removed.
        if let Some(at) = requests.iter().position(|path| *path == self.path) {
            requests.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_spread_over_the_pairs_that_work_and_then_take_the_address_of_the_member() {
        let paths = Arc::new(Paths::new(vec!["eth0".parse().unwrap(), "eth1".parse().unwrap()]));
        let member = "10.9.0.7:7600".parse().unwrap();
        let expect = |expected: [&str; 2]| {
            let mut leases = [(); 2].map(|()| paths.choose(member, &[]).unwrap());
            leases.sort_by_key(|lease| lease.path.nic);
            let found =
                leases.each_ref().map(|lease| format!("{} {}", lease.nic().unwrap(), lease.path.to.ip()));
            assert_eq!(found, expected);
            leases
        };
        // The member has announced no addresses.
        expect(["eth0 10.9.0.7", "eth1 10.9.0.7"]);
        paths.set_addresses(member, vec![[10, 0, 0, 7].into(), [10, 1, 0, 7].into()]);
        expect(["eth0 10.0.0.7", "eth1 10.1.0.7"])[0].on_failure();
        expect(["eth1 10.1.0.7", "eth1 10.1.0.7"])[0].on_failure();
        expect(["eth0 10.9.0.7", "eth1 10.9.0.7"]);
    }
}
