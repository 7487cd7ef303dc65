//! Connects to a host whose addresses may not all answer (Happy Eyeballs, RFC 8305).
//!
//! The crates `http` and `peer` open all their TCP connections through this module.
//!
//! Each address is tried 250 ms after the previous address, or as soon as the previous attempt fails. The first
//! connection that succeeds is used. Addresses that worked are remembered and tried first. They are used round-robin,
//! which spreads connections over the servers.
//!
//! An address is called silent if it accepts a connection and then leaves a request unanswered. A silent address is
//! tried last, until it answers a request.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::tcp_socket;
use ossc_base::{Nic, lock};

/// Time between two attempts (RFC 8305 section 5, "Connection Attempt Delay").
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long the outcome of an address is remembered. An outcome must expire, because networks change.
const OUTCOME_TTL: Duration = Duration::from_secs(600);

/// Dialer that remembers which addresses work. Threads with runtimes of their own can share it.
#[derive(Debug, Default)]
pub struct HappyEyeballs {
    /// Counts connections, so that successive ones start at different addresses.
    turn: AtomicUsize,
    outcomes: Arc<Outcomes>,
}

/// The result of the last attempt to use an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// It answered a request.
    Answered,
    /// It accepted a connection in time.
    Connected,
    /// It did not accept a connection in time.
    Unreachable,
    /// The address accepted a connection, but did not answer on that connection. This is the worst outcome, because
    /// each further attempt would seem to succeed, and then waste a whole request timeout.
    Silent,
}

/// The latest outcome of each address, and when it was recorded.
#[derive(Debug, Default)]
struct Outcomes(Mutex<HashMap<SocketAddr, (Outcome, Instant)>>);

impl Outcomes {
    fn get(&self, address: SocketAddr) -> Option<(Outcome, Instant)> {
        lock(&self.0).get(&address).copied().filter(|(_, at)| at.elapsed() < OUTCOME_TTL)
    }

    fn record(&self, address: SocketAddr, outcome: Outcome) {
        let mut outcomes = lock(&self.0);
        outcomes.retain(|_, (_, at)| at.elapsed() < OUTCOME_TTL);

        match (outcomes.get(&address).map(|(known, _)| known), outcome) {
            // Keep the known outcome, because an attempt to connect does not show whether the address answers requests.
            (Some(Outcome::Silent), Outcome::Connected | Outcome::Unreachable)
            | (Some(Outcome::Answered), Outcome::Connected) => {}
            _ => {
                outcomes.insert(address, (outcome, Instant::now()));
            }
        }
    }
}

/// The remote address of a connection. The connection's user reports through this type whether the address answers
/// requests.
#[derive(Debug)]
pub struct Remote {
    address: SocketAddr,
    outcomes: Arc<Outcomes>,
}

impl Remote {
    /// The address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for a `response` from the address. `is_answer` says whether the result shows that the address works.
    ///
    /// The caller may give up by dropping the future. The address then counts as silent, unless it has answered another
    /// request since this wait began.
    pub async fn watch<T>(&self, response: impl Future<Output = T>, is_answer: impl FnOnce(&T) -> bool) -> T {
        let mut wait = Wait { remote: self, since: Some(Instant::now()) };
        let result = response.await;
        wait.since = None;

        if is_answer(&result) {
            self.outcomes.record(self.address, Outcome::Answered);
        }
        result
    }

    /// Records the address as silent because its connection is unusable, for example after a failed TLS handshake.
    pub fn record_unusable(&self) {
        self.outcomes.record(self.address, Outcome::Silent);
    }

    /// Whether the address left a request unanswered, on any connection, and answered none since.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        matches!(self.outcomes.get(self.address), Some((Outcome::Silent, _)))
    }
}

/// A guard that records the address as silent if it is dropped before the response arrives.
struct Wait<'a> {
    remote: &'a Remote,
    /// When the wait began. It is `None` once the response arrived.
    since: Option<Instant>,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let Some(since) = self.since else { return };
        let Remote { address, outcomes } = self.remote;

        let answered_meanwhile =
            matches!(outcomes.get(*address), Some((Outcome::Answered, at)) if at >= since);
        if !answered_meanwhile {
            outcomes.record(*address, Outcome::Silent);
        }
    }
}

impl HappyEyeballs {
    /// Connects to one of a host's `addresses`, and returns the connection with the address that was used.
    ///
    /// `source` is the local address or interface to connect from, and `limit` is the timeout for all attempts
    /// together. The error names each address and what is wrong with it.
    pub async fn connect(
        &self,
        addresses: &[SocketAddr],
        source: Option<&Nic>,
        limit: Duration,
    ) -> io::Result<(TcpStream, Remote)> {
        let deadline = Instant::now() + limit;
        let order = self.order(addresses, source);
        let mut untried = order.iter().copied();
        let mut attempts = JoinSet::new();
        let mut failures: Vec<(SocketAddr, io::Error)> = Vec::new();

        while failures.len() < order.len() {
            // Start an attempt on the next address, if one is left.
            let latest = untried.next();
            if let Some(address) = latest {
                match tcp_socket(address, source) {
                    Ok(socket) => {
                        attempts.spawn(async move {
                            (address, TcpSocket::from_std_stream(socket).connect(address).await)
                        });
                    }
                    Err(error) => {
                        failures.push((address, error));
                        continue;
                    }
                }
            }

            // Wait until an attempt finishes, or until the next one is due.
            let wait_until =
                if untried.len() > 0 { deadline.min(Instant::now() + ATTEMPT_DELAY) } else { deadline };
            // From the outside in, the layers of the result are: the timeout, whether any attempt was running, whether
            // its task finished normally, and the result of connect(2).
            match timeout_at(wait_until, attempts.join_next()).await {
                Ok(Some(Ok((address, Ok(stream))))) => return Ok((stream, self.record_connected(address))),
                Ok(Some(Ok((address, Err(error))))) => {
                    self.outcomes.record(address, Outcome::Unreachable);
                    failures.push((address, error));
                }
                // No attempt is left, or an attempt's task has failed.
                Ok(_) => break,
                // The wait has timed out.
                Err(_) => {
                    // Record the slow address as unreachable. Its attempt keeps running, and may still be the first to
                    // connect.
                    if let Some(address) = latest {
                        self.outcomes.record(address, Outcome::Unreachable);
                    }
                    if Instant::now() >= deadline {
                        break;
                    }
                }
            }
        }

        Err(failure(&order, failures, limit))
    }

    /// Records that `address` has accepted a connection, and returns the [`Remote`] for that connection.
    #[must_use]
    pub fn record_connected(&self, address: SocketAddr) -> Remote {
        self.outcomes.record(address, Outcome::Connected);
        Remote { address, outcomes: Arc::clone(&self.outcomes) }
    }

    /// Forgets that an address left a request unanswered, because the request was cancelled through no fault of the
    /// address.
    pub fn forget_silence(&self, address: SocketAddr) {
        let mut outcomes = lock(&self.outcomes.0);
        if matches!(outcomes.get(&address), Some((Outcome::Silent, _))) {
            outcomes.remove(&address);
        }
    }

    /// Returns the addresses in the order in which to try them. Leaves out those that the local `source` cannot reach.
    ///
    /// The addresses are sorted into four ranks. Rank 0 has the addresses that have worked. It also has each untried
    /// address if another address of the same family (IPv4 or IPv6) has worked. Rank 1 has the other untried addresses,
    /// rank 2 the unreachable addresses, and rank 3 the silent addresses.
    ///
    /// Within each rank the families alternate, beginning with the family that the resolver prefers.
    fn order(&self, addresses: &[SocketAddr], source: Option<&Nic>) -> Vec<SocketAddr> {
        let is_usable =
            |address: &&SocketAddr| source.is_none_or(|source| source.can_connect_to(address.ip()));
        let usable: Vec<SocketAddr> = addresses.iter().filter(is_usable).copied().collect();
        let Some(first) = usable.first() else { return usable };

        // Rotate each family by `turn`, so that successive connections start at different addresses. Then number the
        // addresses of each family from 0. Sorting by that number makes the families alternate.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let (mut preferred, mut others): (Vec<_>, Vec<_>) =
            usable.iter().partition(|address| address.is_ipv4() == first.is_ipv4());
        let mut order = Vec::with_capacity(usable.len());
        for family in [&mut preferred, &mut others] {
            // `checked_rem` avoids a division by zero if the family has no address.
            let start = turn.checked_rem(family.len()).unwrap_or(0);
            family.rotate_left(start);
            order.extend((0..).zip(family.iter().copied()));
        }

        let outcome = |address: &SocketAddr| self.outcomes.get(*address).map(|(outcome, _)| outcome);
        let works = |address| matches!(outcome(address), Some(Outcome::Answered | Outcome::Connected));
        let family_works =
            |is_ipv4| usable.iter().any(|address| address.is_ipv4() == is_ipv4 && works(address));

        // Sort by rank, and then by the number within the family. Each key is computed only once, because other threads
        // may record outcomes during the sort, and the keys must not change.
        order.sort_by_cached_key(|(place, address): &(usize, SocketAddr)| match outcome(address) {
            Some(Outcome::Silent) => (3, *place),
            Some(Outcome::Unreachable) => (2, *place),
            None if !family_works(address.is_ipv4()) => (1, *place),
            _ => (0, *place),
        });
        order.into_iter().map(|(_, address)| address).collect()
    }
}

/// Combines all attempts into one error. An attempt without a result counts as timed out.
fn failure(order: &[SocketAddr], failures: Vec<(SocketAddr, io::Error)>, limit: Duration) -> io::Error {
    if order.is_empty() {
        return io::Error::new(io::ErrorKind::AddrNotAvailable, "no address of the source's IP version");
    }
    let is_pending = |address: &&SocketAddr| failures.iter().all(|(failed, _)| failed != *address);
    let timed_out =
        order.iter().filter(is_pending).map(|address| format!("{address}: timed out after {limit:?}"));
    let timed_out: Vec<String> = timed_out.collect();

    // If every attempt failed outright, use the kind of the last error. Otherwise report a timeout.
    let kind = match failures.last() {
        Some((_, error)) if timed_out.is_empty() => error.kind(),
        _ => io::ErrorKind::TimedOut,
    };

    let failed = failures.iter().map(|(address, error)| format!("{address}: {error}"));
    io::Error::new(kind, failed.chain(timed_out).collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn families_alternate_and_addresses_take_turns() {
        let found = parse(&["[::1]:80", "[::2]:80", "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"]);
        let dialer = HappyEyeballs::default();
        assert_eq!(
            dialer.order(&found, None),
            parse(&["[::1]:80", "10.0.0.1:80", "[::2]:80", "10.0.0.2:80", "10.0.0.3:80"])
        );
        assert_eq!(
            dialer.order(&found, None),
            parse(&["[::2]:80", "10.0.0.2:80", "[::1]:80", "10.0.0.3:80", "10.0.0.1:80"])
        );
        assert_eq!(dialer.order(&found, Some(&"::3".parse().unwrap())), parse(&["[::1]:80", "[::2]:80"]));
        assert_eq!(dialer.order(&[], None), []);
    }

    #[test]
    fn what_worked_comes_first_and_what_failed_last() {
        let found = parse(&["[::1]:80", "[::2]:80", "10.0.0.1:80", "10.0.0.2:80"]);
        let dialer = HappyEyeballs::default();
        dialer.outcomes.record(found[0], Outcome::Unreachable);
        dialer.outcomes.record(found[2], Outcome::Connected);
        let orders = [(); 2].map(|()| dialer.order(&found, None));
        assert_eq!(orders[0], parse(&["10.0.0.1:80", "10.0.0.2:80", "[::2]:80", "[::1]:80"]));
        assert_eq!(orders[1], parse(&["10.0.0.2:80", "10.0.0.1:80", "[::2]:80", "[::1]:80"]));
    }

    #[tokio::test]
    async fn a_silent_address_is_last_until_it_answers() {
        let servers = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [silent, other] = [0, 1].map(|index| servers[index].local_addr().unwrap());
        let dialer = HappyEyeballs::default();
        let connect = async || dialer.connect(&[silent], None, Duration::from_secs(60)).await.unwrap().1;
        let remote = connect().await;
        let answer = || remote.watch(async {}, |()| true);
        let give_up = async |has_other_answer: bool| {
            let unanswered = async {
                if has_other_answer {
                    answer().await;
                }
                std::future::pending::<()>().await;
            };
            timeout_at(Instant::now(), remote.watch(unanswered, |()| true)).await.unwrap_err();
        };
        give_up(true).await;
        assert!(!remote.is_silent(), "one slow request among answered ones");
        give_up(false).await;
        assert!(connect().await.is_silent(), "a connection is not an answer");
        dialer.outcomes.record(other, Outcome::Unreachable);
        assert_eq!([(); 2].map(|()| dialer.order(&[silent, other], None)), [[other, silent]; 2]);
        answer().await;
        assert_eq!(dialer.order(&[silent, other], None), [silent, other]);
    }

    #[tokio::test]
    async fn an_address_that_refuses_does_not_stand_in_the_way() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // Bound, but not listening: no other program can use the port.
        let refusing = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        refusing.bind(&parse(&["127.0.0.1:0"])[0].into()).unwrap();
        let refusing = refusing.local_addr().unwrap().as_socket().unwrap();
        let dialer = HappyEyeballs::default();
        let works = server.local_addr().unwrap();
        let limit = Duration::from_secs(60);
        let (stream, remote) = dialer.connect(&[refusing, works], None, limit).await.unwrap();
        assert_eq!((stream.peer_addr().unwrap(), remote.address()), (works, works));
        assert_eq!(dialer.order(&[refusing, works], None), [works, refusing]);
        let error = dialer.connect(&[refusing], None, limit).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(error.to_string().starts_with(&refusing.to_string()), "{error}");
    }
}
