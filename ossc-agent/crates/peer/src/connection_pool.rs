//! Sends HTTP requests to peers, and keeps the connections open for reuse.
//!
//! A connection carries one request at a time. The head of a reply is returned first, and the caller then receives the
//! body piece by piece.
//!
//! If nodes have several network interfaces, a peer is reachable over several [paths](self::paths). Each request holds
//! a `PathLease` on its path, and reports success or failure to that lease.
//!
//! Timeouts are short, because a healthy node on the same network answers at once, and another node can be asked
//! instead.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use self::paths::{Path, PathLease, Paths};
use super::auth::Auth;
use super::id::Name;
use super::protocol::{self, HEAD_ROOM, MAX_BODY, ResponseHead};
use super::refusal::Refusal;
use ossc_base::{Nic, lock};
use ossc_http::{PieceBuffer, Sink, Stream, with_timeout};
use ossc_sys::socket::HappyEyeballs;

mod paths;
#[cfg(test)]
mod tests;

/// Timeout of a TCP connect. A request to a dead node is delayed by this long before another node is asked.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Connect timeout for a peer that sent data recently. It is longer because on a saturated link the first packet may
/// be lost, and is retransmitted only after a second (RFC 6298 section 2.1).
const ALIVE_CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a peer counts as alive after data has arrived from it.
///
/// This node asks each peer for its list of blocks every 250 ms, so a live peer answers twelve times in this period.
const ALIVE_WINDOW: Duration = Duration::from_secs(3);
/// Timeout of a TLS handshake, which may queue behind other handshakes on a busy node.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the head of a reply. A request may allow the peer to delay its answer ([`OutgoingRequest::wait`]), and
/// that delay is added to this timeout.
///
/// Any data from the peer restarts the timeout, even data on another connection. The reason is that on a saturated
/// link, a reply may queue behind many other replies.
const RESPONSE_HEAD_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for the next byte of a body. Any data from the peer restarts the timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Upper bound of the two timeouts above, however often other data from the peer restarts them.
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the pieces in which a small body is received.
const SMALL_PIECE: usize = 256 << 10;

/// Pool of the open connections to all peers.
pub(super) struct ConnectionPool {
    idle: Mutex<HashMap<Path, Vec<PeerConnection>>>,
    last_heard: Mutex<HashMap<SocketAddr, Arc<LastHeard>>>,
    auth: Arc<Auth>,
    cluster: Name,
    me: Name,
    paths: Arc<Paths>,
    dialer: HappyEyeballs,
}

struct PeerConnection {
    stream: Stream,
    last_heard: Arc<LastHeard>,
}

/// Request to a peer.
#[derive(Clone, Copy)]
pub(super) struct OutgoingRequest<'a> {
    pub(super) to: SocketAddr,
    /// The method and the path, such as `GET /v2/o/ID/digests`.
    pub(super) line: &'a str,
    /// Headers in addition to the headers that every request has.
    pub(super) headers: &'a [(&'static str, String)],
    /// How long the peer may delay its answer.
    pub(super) wait: Duration,
}

impl<'a> OutgoingRequest<'a> {
    /// Request without further headers.
    pub(super) fn get(to: SocketAddr, line: &'a str, wait: Duration) -> Self {
        Self { to, line, headers: &[], wait }
    }
}

impl ConnectionPool {
    /// Creates an empty pool. `me` is this node's name, and `sources` are the local network interfaces to connect from.
    pub(super) fn new(auth: Arc<Auth>, cluster: Name, me: Name, sources: Vec<Nic>) -> Self {
        Self {
            idle: Mutex::default(),
            last_heard: Mutex::default(),
            auth,
            cluster,
            me,
            paths: Arc::new(Paths::new(sources)),
            dialer: HappyEyeballs::default(),
        }
    }

    /// Sends a request whose reply is small. Returns the head of the reply, and the whole body.
    pub(super) async fn exchange(
        self: &Arc<Self>,
        request: OutgoingRequest<'_>,
    ) -> io::Result<(ResponseHead, Vec<u8>)> {
        let (reply, body) = self.send(request).await?;
        Ok((reply, body.whole().await?))
    }

    /// Sends a request. Returns the head of the reply, and its body, which is still to be received.
    pub(super) async fn send(
        self: &Arc<Self>,
        request: OutgoingRequest<'_>,
    ) -> io::Result<(ResponseHead, ResponseBody)> {
        // The paths on which connecting has failed, and the latest such error. The initial error is returned only if
        // there is no path at all.
        let mut tried = Vec::new();
        let mut failure = io::ErrorKind::AddrNotAvailable.into();

        loop {
            let Some(lease) = self.paths.choose(request.to, &tried) else { return Err(failure) };

            let idle = self.take_idle(lease.path).await;
            let was_idle = idle.is_some();
            let connected = match idle {
                Some(connection) => Ok(connection),
                None => self.connect(request.to, &lease).await,
            };
            let mut connection = match connected {
                Ok(connection) => connection,
                Err(error) => {
                    lease.on_failure();
                    tried.push(lease.path);
                    failure = Refusal::explain(error);
                    continue;
                }
            };

            let head = self.head(&request);
            let timeout = request.wait + RESPONSE_HEAD_TIMEOUT;
            match connection.round_trip(&head, timeout).await {
                Ok(reply) => {
                    let (reply, body) = self.verify_response(lease, connection, reply)?;
                    // Only the answer to a poll (a request for the peer's list of blocks) names the node. That answer
                    // also lists the peer's addresses, so update the paths from it.
                    if reply.node.is_some() {
                        self.paths.set_addresses(request.to, reply.nics.clone());
                    }
                    return Ok((reply, body));
                }
                // A reused connection fails if the peer closed it while it was idle. Such a failure says nothing about
                // the path. So let the loop retry with the next idle connection, or with a new connection.
                Err(error) if was_idle && error.kind() != io::ErrorKind::TimedOut => {}
                Err(error) => {
                    lease.on_failure();
                    return Err(connection.explain(error));
                }
            }
        }
    }

    fn head(&self, request: &OutgoingRequest<'_>) -> String {
        let mut headers = protocol::request_headers(&self.cluster, &self.me);
        headers.extend_from_slice(request.headers);
        protocol::request_head(request.line, &headers)
    }

    /// Checks that a reply comes from the expected peer, and prepares to receive its body.
    fn verify_response(
        self: &Arc<Self>,
        lease: PathLease,
        connection: PeerConnection,
        reply: ResponseHead,
    ) -> io::Result<(ResponseHead, ResponseBody)> {
        match reply.status {
            // This node's requests are well-formed, so a peer that cannot parse them speaks another version.
            400 => return Err(Refusal::Version.into()),
            403 => return Err(Refusal::from_header(reply.refused.as_deref()).into()),
            _ => {}
        }
        // With certificates, the node name in the reply must match the peer's certificate.
        let claims_other_name =
            reply.node.as_ref().is_some_and(|node| !self.auth.is_node(&connection.stream.io, node));
        if claims_other_name {
            return Err(Refusal::Certificate.into());
        }

        let mut body = ResponseBody {
            pool: Arc::clone(self),
            lease,
            connection: Some(connection),
            remaining: reply.length,
            pieces: PieceBuffer::default(),
        };
        body.release_if_received();
        Ok((reply, body))
    }

    async fn connect(&self, main_address: SocketAddr, lease: &PathLease) -> io::Result<PeerConnection> {
        let last_heard = Arc::clone(lock(&self.last_heard).entry(main_address).or_default());
        // Use the longer timeout only for the address at which this node polls the peer. A firewall may drop the
        // packets to the peer's other addresses, and a longer wait would then be wasted.
        let is_alive = lease.path.to == main_address && last_heard.is_within(ALIVE_WINDOW);
        let timeout = if is_alive { ALIVE_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };

        let (stream, _) = self.dialer.connect(&[lease.path.to], lease.nic(), timeout).await?;
        let stream = with_timeout(HANDSHAKE_TIMEOUT, self.auth.connect(stream)).await?;
        Ok(PeerConnection { stream: Stream::new(stream), last_heard })
    }

    /// Whether the address accepts a TCP connection.
    ///
    /// A TCP handshake needs only small packets. So this test succeeds even on a network that drops full-size packets.
    pub(super) async fn is_listening(&self, address: SocketAddr) -> bool {
        let Some(lease) = self.paths.choose(address, &[]) else { return false };
        self.dialer.connect(&[lease.path.to], lease.nic(), CONNECT_TIMEOUT).await.is_ok()
    }

    /// Whether data arrived from this address within the last `time`.
    pub(super) fn is_alive(&self, address: SocketAddr, time: Duration) -> bool {
        lock(&self.last_heard).get(&address).is_some_and(|last_heard| last_heard.is_within(time))
    }

    /// Takes an idle connection for `path` out of the pool. Connections that are no longer usable are closed on the
    /// way.
    async fn take_idle(&self, path: Path) -> Option<PeerConnection> {
        loop {
            let mut connection = lock(&self.idle).get_mut(&path)?.pop()?;
            // Reattach the stream to the current thread's runtime, because another thread may have opened it.
            if connection.stream.is_reusable().await
                && let Ok(stream) = connection.stream.io.reattach()
            {
                return Some(PeerConnection {
                    stream: Stream::new(stream),
                    last_heard: connection.last_heard,
                });
            }
        }
    }

    /// Closes all idle connections.
    pub(super) fn close(&self) {
        lock(&self.idle).clear();
    }
}

impl PeerConnection {
    /// Sends a request and receives the head of the reply. Times out if no data arrives from the peer for
    /// `idle_timeout`.
    async fn round_trip(&mut self, head: &str, idle_timeout: Duration) -> io::Result<ResponseHead> {
        let last_heard = Arc::clone(&self.last_heard);
        let reply = self.stream.round_trip(head.as_bytes(), HEAD_ROOM, protocol::parse_response);
        let reply =
            last_heard.with_idle_timeout(idle_timeout, reply).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        last_heard.touch();
        Ok(reply)
    }

    /// Replaces the error of [`Self::round_trip`] with the refusal behind it, if there is one.
    fn explain(&self, error: io::Error) -> io::Error {
        // A node that expects TLS answers a plain request with an alert.
        let is_not_http =
            error.kind() == io::ErrorKind::InvalidData && !self.stream.received.starts_with(b"HTTP/");
        if self.stream.is_plain() && is_not_http {
            Refusal::Encryption.into()
        } else {
            Refusal::explain(error)
        }
    }
}

/// Time at which data last arrived from a peer, on any of its connections.
#[derive(Debug, Default)]
struct LastHeard(Mutex<Option<Instant>>);

impl LastHeard {
    fn touch(&self) {
        *lock(&self.0) = Some(Instant::now());
    }

    fn is_within(&self, time: Duration) -> bool {
        lock(&self.0).is_some_and(|last| last.elapsed() < time)
    }

    /// Awaits the future, or fails with `TimedOut` if no data arrives from the peer for `idle_timeout`. Even if data
    /// keeps arriving, the wait ends after `MAX_IDLE_TIMEOUT`, or after `idle_timeout` if that is longer.
    async fn with_idle_timeout<T>(
        &self,
        idle_timeout: Duration,
        future: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let began = Instant::now();
        let mut future = pin!(future);
        loop {
            let last = lock(&self.0).map_or(began, |last| last.max(began));
            let idle_deadline = last + idle_timeout;
            let total_deadline = began + idle_timeout.max(MAX_IDLE_TIMEOUT);
            let deadline = idle_deadline.min(total_deadline);
            if deadline <= Instant::now() {
                return Err(io::ErrorKind::TimedOut.into());
            }

            // If this deadline passes, data may have arrived on another connection in the meantime. So loop, and
            // compute the deadline again.
            if let Ok(result) = timeout_at(deadline, &mut future).await {
                return result;
            }
        }
    }
}

/// Body of a reply. If it is dropped before its end, its connection is closed.
pub(super) struct ResponseBody {
    pool: Arc<ConnectionPool>,
    lease: PathLease,
    connection: Option<PeerConnection>,
    /// Number of bytes that were not received yet.
    remaining: u64,
    pieces: PieceBuffer,
}

impl ResponseBody {
    /// Receives data until `max` bytes are buffered, or the whole rest of the body if that is less. [`Self::lend`] then
    /// returns those bytes. May be cancelled and called again.
    ///
    /// After each read that delivers less than was needed, `may_continue` is called with the number of buffered bytes.
    /// If it returns false, this method fails with `TimedOut`.
    pub(super) async fn fill(&mut self, max: usize, may_continue: impl Fn(usize) -> bool) -> io::Result<()> {
        loop {
            let wanted = self.pieces.missing(max, self.remaining);
            if wanted == 0 {
                return Ok(());
            }

            let pieces = &mut self.pieces;
            let receive = Self::read_when_ready(&mut self.connection, wanted, async |stream| {
                pieces.receive(stream, wanted).await
            });
            let count = receive.await.inspect_err(|_| self.lease.on_failure())?;

            self.remaining = self.remaining.saturating_sub(count as u64);
            self.release_if_received();

            if count < wanted && !may_continue(self.pieces.received().len()) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    /// Whether [`Self::receive_into`] may be used.
    ///
    /// `receive_into` can move bytes from the socket without this process seeing them. That is impossible if the bytes
    /// must be decrypted.
    pub(super) fn is_plain(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.stream.is_plain())
    }

    /// Moves the next bytes into `sink`, and returns their number: from 1 to `max`, or 0 at the end of the body.
    ///
    /// Requires that [`Self::is_plain`] is true and [`Self::received`] is empty. May be cancelled and called again.
    pub(super) async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> io::Result<usize> {
        let max = max.min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if max == 0 {
            return Ok(0);
        }

        let receive = Self::read_when_ready(&mut self.connection, max, async |stream| {
            stream.receive_into(sink, max).await
        });
        let count = receive.await.inspect_err(|_| self.lease.on_failure())?;

        self.remaining = self.remaining.saturating_sub(count as u64);
        self.release_if_received();
        Ok(count)
    }

    /// Waits until `wanted` bytes have arrived, and then calls `receive` to read them. Returns the number of bytes
    /// read.
    ///
    /// If only some of the bytes arrive within a short time, `receive` is called for those bytes.
    async fn read_when_ready(
        connection: &mut Option<PeerConnection>,
        wanted: usize,
        receive: impl AsyncFnOnce(&mut Stream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let PeerConnection { stream, last_heard } = connection.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let received = last_heard.with_idle_timeout(IDLE_TIMEOUT, async {
            stream.wait_readable(wanted).await?;
            receive(stream).await
        });
        let count = received.await?;

        last_heard.touch();
        if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(count) }
    }

    /// The bytes that [`Self::fill`] received and [`Self::lend`] did not return yet.
    pub(super) fn received(&self) -> &[u8] {
        self.pieces.received()
    }

    /// Returns at most `max` of the received bytes, or `None` if there are no such bytes.
    pub(super) fn lend(&mut self, max: usize) -> Option<&[u8]> {
        self.pieces.lend(max)
    }

    /// Receives a small body completely.
    pub(super) async fn whole(mut self) -> io::Result<Vec<u8>> {
        if self.remaining > MAX_BODY {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the reply is too long"));
        }

        let mut whole = Vec::new();
        loop {
            self.fill(SMALL_PIECE, |_| true).await?;
            let Some(bytes) = self.lend(SMALL_PIECE) else { return Ok(whole) };
            whole.extend_from_slice(bytes);
        }
    }

    /// Returns the connection to the pool once the whole body is received.
    fn release_if_received(&mut self) {
        if self.remaining > 0 {
            return;
        }
        let Some(connection) = self.connection.take() else { return };
        self.lease.on_success();

        let mut idle = lock(&self.pool.idle);
        let connections = idle.entry(self.lease.path).or_default();
        // Keep at most as many idle connections as this node may have concurrent requests to one peer. More would never
        // be used.
        if connections.len() < crate::cluster_state::per_peer() as usize {
            connections.push(connection);
        }
    }
}
