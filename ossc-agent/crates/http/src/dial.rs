//! Opens TCP and TLS connections, through an HTTP proxy if one is set.
//!
//! To *dial* a server means to resolve its host name, connect to one of its addresses and do the TLS handshake. Idle
//! connections are kept in a pool, which saves these round trips. On a machine with several network interfaces, the
//! caller may choose the *source*, the local interface through which the connection leaves.
//!
//! Behind a NAT whose table of connections is full, a new connection gets no answer. After such an attempt, connections
//! count as scarce. A request therefore takes whichever comes first: its own new connection, or a connection that
//! another request returns to the pool.
//!
//! A hub redirects downloads to other servers. A remote hub must not redirect ossc to a *local* address, which means
//! this machine or its cloud's metadata service. The hub could otherwise make ossc send requests to services that are
//! closed to the outside.
//!
//! Several threads, each with its own runtime, share one dialer. Failures are plain I/O errors, to which the callers
//! add the name of the object that they wanted.

mod pool;
mod resolver;
mod stats;
mod stream;
mod tls_advice;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

use self::pool::{ConnectionPool, IdleConnection};
use self::resolver::Resolver;
pub use self::stats::DialStats;
pub use self::stream::{Sink, Stream};
use super::authority::Authority;
use super::proxy_variables::ProxyVariables;
use super::request_observer::RequestObserver;
use super::stream::MaybeTlsStream;
use super::tls_stream::TlsStream;
use super::{address, proxy, with_timeout};
use ossc_base::{Nic, lock};
use ossc_sys::socket::{HappyEyeballs, Remote};

/// Timeout of each step of a dial: the name lookup, the TCP connect, the proxy tunnel and the TLS handshake.
///
/// The value is the connect timeout of Alibaba Cloud's OSS Python SDK v2 (`defaults.py`).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens connections. All threads of a client share one dialer.
#[derive(Debug, Default)]
pub struct Dialer {
    tls: Option<Arc<rustls::ClientConfig>>,
    resolver: Resolver,
    /// Chooses among the addresses of a server.
    pub addresses: HappyEyeballs,
    /// Idle connections. Each was either opened in advance, or returned after its request had ended.
    pub(crate) pool: ConnectionPool,
    /// Measurements of the TCP handshakes, which describe the network path to the servers.
    pub stats: DialStats,
    /// The configured local network interfaces. [`Dialer::next_source`] returns them in turn.
    sources: Vec<Nic>,
    next_source: AtomicUsize,
    /// The proxies from environment variables. They are used for every server that has no proxy in the settings.
    pub proxies: ProxyVariables,
    /// Records each request. The observer is part of the dialer because all code that sends requests owns a dialer.
    pub observer: Arc<RequestObserver>,
}

/// The idle connections of a dialer, which another dialer of the same process can [adopt](Dialer::adopt).
///
/// This value keeps the connections open after their dialer and its runtime are gone. Clones share the connections.
#[derive(Debug, Clone, Default)]
pub struct IdleConnections {
    pool: ConnectionPool,
    stats: DialStats,
}

impl Dialer {
    /// Creates a dialer. `tls` is needed only for https addresses.
    pub fn new(
        tls: Option<Arc<rustls::ClientConfig>>,
        sources: Vec<Nic>,
        observer: Arc<RequestObserver>,
    ) -> Self {
        Self { tls, sources, observer, ..Self::default() }
    }

    /// Returns the configured local interfaces in turn, or `None` if none is configured.
    pub fn next_source(&self) -> Option<&Nic> {
        let turn = self.next_source.fetch_add(1, Ordering::Relaxed);
        // `max(1)` avoids a division by zero for an empty list.
        self.sources.get(turn % self.sources.len().max(1))
    }

    /// Opens a connection and puts it into the pool for a later request. A failure is ignored, because the later
    /// request will fail in the same way and report the error.
    pub async fn connect_ahead(&self, to: &Authority) {
        let source = self.next_source();
        if let Ok(stream) = self.connect_anew(to, source).await {
            self.keep(to, source, stream);
        }
    }

    /// The number of idle connections to the server `to`.
    #[must_use]
    pub fn idle_count(&self, to: &Authority) -> usize {
        self.pool.count(to)
    }

    /// Offers the idle connections to another dialer. This dialer can use them until they are adopted.
    #[must_use]
    pub fn idle_connections(&self) -> IdleConnections {
        IdleConnections { pool: self.pool.clone(), stats: self.stats.clone() }
    }

    /// Moves the idle connections of another dialer into the pool. Both dialers must trust the same certificates.
    pub fn adopt(&self, other: &IdleConnections) {
        // This dialer may never have to dial, and would then not learn the round trip.
        if let Some(rtt) = other.stats.min_rtt() {
            self.stats.record_rtt(rtt);
        }

        for IdleConnection { to, source, mut stream, .. } in other.pool.take_recent() {
            // From here on, the connection tells this dialer whether its address answers.
            stream.remote = stream.remote.map(|remote| self.addresses.record_connected(remote.address()));
            self.keep(&to, source.as_ref(), stream);
        }
    }

    /// Returns a connection to the pool. The caller must have read all responses on the connection to their end.
    pub fn keep(&self, to: &Authority, source: Option<&Nic>, mut stream: Stream) {
        // The code that received the last body may have limited the receive window. It may also have raised the low
        // watermark, which is the number of bytes that must arrive before the socket counts as readable. Reset both,
        // because a control request that reuses this connection does not set them itself.
        stream.limit_window(None);
        if ossc_sys::socket::set_low_watermark(stream.io.socket(), 1).is_ok() {
            self.pool.put(to, source, stream, self.stats.is_scarce());
        }
    }

    /// Takes an idle connection from the pool, or else opens a new one, bound to `source` if given.
    ///
    /// `hub` is the hub that redirected the request to the server `to`, if any. Only a hub on this machine may
    /// redirect to a server on this machine.
    pub async fn connect(
        &self,
        to: &Authority,
        hub: Option<&Authority>,
        source: Option<&Nic>,
    ) -> io::Result<Stream> {
        // Bypass the pool after a redirect by a hub, because `dial` must check the server's address.
        if hub.is_none()
            && let Some(stream) = self.pool.take(to, source)
        {
            return Ok(stream);
        }

        // The request has not tried any address yet. Passing a list at all tells `dial` that a request is waiting.
        let tried = Mutex::default();
        self.dial(to, hub, source, Some(&tried)).await
    }

    /// Opens a new connection, even if the pool contains an idle connection.
    pub async fn connect_anew(&self, to: &Authority, source: Option<&Nic>) -> io::Result<Stream> {
        self.dial(to, None, source, None).await
    }

    /// Opens a connection. If the proxy tunnel or the TLS handshake fails at one address of the server, tries the other
    /// addresses.
    ///
    /// `tried` is `Some` if a request is waiting for the connection. It lists the addresses that this request has
    /// already used. This function skips those addresses, and appends the address that it connects to.
    ///
    /// If a request is waiting, this function may also return a connection from the pool. That happens if another
    /// request puts its connection into the pool while the TCP handshake is still pending.
    pub(crate) async fn dial(
        &self,
        to: &Authority,
        hub: Option<&Authority>,
        source: Option<&Nic>,
        tried: Option<&Mutex<Vec<SocketAddr>>>,
    ) -> io::Result<Stream> {
        let is_for_request = tried.is_some();
        let none_tried = Mutex::default();
        let tried = tried.unwrap_or(&none_tried);

        let mut candidates = self.resolve_allowed(to, hub).await?;
        let context = match (&to.proxy, source) {
            (Some(proxy), _) => format!("through {proxy}: "),
            (None, Some(source)) => format!("from source {source}: "),
            (None, None) => String::new(),
        };

        candidates.retain(|address| !lock(tried).contains(address));
        loop {
            // Race the dial against the pool, because another request may return its connection to the pool first.
            let pooled = self.wait_for_pooled(to, source, &candidates, tried);
            let connected = tokio::select! {
                biased;
                stream = pooled, if is_for_request => {
                    lock(tried).extend(stream.remote.as_ref().map(Remote::address));
                    return Ok(stream);
                }
                connected = self.stats.track(self.addresses.connect(&candidates, source, CONNECT_TIMEOUT)) => connected,
            };

            // The cached addresses may be outdated, so let the next dial resolve the name again.
            if connected.is_err() {
                self.resolver.forget(to.next_hop());
            }
            let (stream, remote) = connected.map_err(|error| with_context(&context, &error))?;
            lock(tried).push(remote.address());

            // `watch` tracks whether the address responds. A completed handshake must not count as a response, because
            // a load balancer may complete it on behalf of a dead server.
            let never_a_response = |_: &_| false;
            // The future is boxed, because the state of a handshake would otherwise enlarge the future of every
            // request.
            match remote.watch(Box::pin(self.secure(to, stream)), never_a_response).await {
                Ok(mut stream) => {
                    stream.remote = Some(remote);
                    return Ok(stream);
                }
                // The proxy has refused the tunnel, and another attempt would get the same answer.
                Err(error) if proxy::is_permanent(&error) => return Err(error),
                Err(error) => {
                    remote.record_unusable();
                    let address = remote.address();
                    candidates.retain(|other| *other != address);
                    if candidates.is_empty() {
                        return Err(with_context(&format!("{context}{address}: "), &error));
                    }
                }
            }
        }
    }

    /// Like [`Self::resolve`], but fails if a `hub` on another machine redirected to a server on this machine.
    async fn resolve_allowed(&self, to: &Authority, hub: Option<&Authority>) -> io::Result<Vec<SocketAddr>> {
        let name = match &to.proxy {
            Some(proxy) => proxy.to_string(),
            None => to.next_hop().0.to_owned(),
        };
        let addresses = self.resolve(to).await.map_err(|error| with_context(&format!("{name}: "), &error))?;

        if let Some(hub) = hub
            && to.proxy.is_none()
            && any_is_local(&addresses)
        {
            // A hub behind a proxy never counts as local.
            let hub_is_local = hub.proxy.is_none() && any_is_local(&self.resolve(hub).await?);
            if !hub_is_local {
                let reason = format!("{name}: the hub redirects to this machine or its metadata service");
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
            }
        }
        Ok(addresses)
    }

    /// Waits until the pool contains a connection that can replace a dial to `candidates`.
    ///
    /// Normally this function first sleeps for [`stats::OVERDUE`], so that the dial can finish. If connections are
    /// scarce, it checks the pool at once.
    async fn wait_for_pooled(
        &self,
        to: &Authority,
        source: Option<&Nic>,
        candidates: &[SocketAddr],
        tried: &Mutex<Vec<SocketAddr>>,
    ) -> Stream {
        if !self.stats.is_scarce() {
            tokio::time::sleep(stats::OVERDUE).await;
        }

        let is_allowed = |pooled: SocketAddr| {
            if candidates.contains(&pooled) {
                return true;
            }

            // The pooled connection goes to the same server, but at an address that is not a candidate. It has not
            // passed this request's check in `resolve_allowed`, so refuse a local address. Also refuse an address that
            // this request has tried.
            !address::is_local(pooled.ip()) && !lock(tried).contains(&pooled)
        };
        self.pool.next(to, source, is_allowed).await
    }

    /// Returns the addresses of the server, or the addresses of its proxy if it has one.
    async fn resolve(&self, to: &Authority) -> io::Result<Vec<SocketAddr>> {
        with_timeout(CONNECT_TIMEOUT, self.resolver.resolve(to.next_hop())).await
    }

    /// Opens the proxy tunnel and does the TLS handshake, if the server needs them.
    async fn secure(&self, to: &Authority, mut stream: TcpStream) -> io::Result<Stream> {
        if !to.tls {
            return Ok(Stream::new(MaybeTlsStream::Plain(stream)));
        }

        if let Some(proxy) = &to.proxy {
            stream = with_timeout(CONNECT_TIMEOUT, proxy.connect_tunnel(stream, &to.host_and_port())).await?;
        }

        let config = self.tls.clone().ok_or_else(|| io::Error::other("TLS is not set up"))?;
        let name = ServerName::try_from(to.host.clone()).map_err(io::Error::other)?;
        let handshake = TlsStream::connect(config, name, stream);
        let stream = with_timeout(CONNECT_TIMEOUT, handshake).await.map_err(tls_advice::add_to)?;
        Ok(Stream::new(MaybeTlsStream::Tls(Box::new(stream))))
    }
}

fn any_is_local(addresses: &[SocketAddr]) -> bool {
    addresses.iter().any(|address| address::is_local(address.ip()))
}

/// The same error with `context` in front.
fn with_context(context: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{context}{error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_public_hub_names_no_server_on_this_machine() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let storage = Authority::parse(&format!("http://{}", server.local_addr().unwrap())).unwrap();
        let dialer = Dialer::new(None, Vec::new(), Arc::default());
        // The address is only compared.
        let public = Authority::parse("http://192.0.2.1").unwrap();
        let error = dialer.connect(&storage, Some(&public), None).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
        let local = Authority::parse("http://127.0.0.1:9").unwrap();
        assert!(dialer.connect(&storage, Some(&local), None).await.is_ok());
        assert!(dialer.connect(&storage, None, None).await.is_ok());
    }

    #[test]
    fn an_idle_connection_outlives_its_dialer_and_its_runtime() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let to = Authority::parse(&format!("http://{}", server.local_addr().unwrap())).unwrap();

        let idle = runtime().block_on(async {
            let first = Dialer::default();
            first.connect_ahead(&to).await;
            first.idle_connections()
        });
        let (mut accepted, client_address) = server.accept().unwrap();

        runtime().block_on(async {
            let second = Dialer::default();
            second.adopt(&idle);
            assert_eq!((second.idle_count(&to), idle.pool.count(&to)), (1, 0));
            assert!(second.stats.min_rtt().is_some());

            let mut stream = second.connect(&to, None, None).await.unwrap();
            assert_eq!(stream.local_address(), Some(client_address));

            io::Write::write_all(&mut accepted, b"x").unwrap();
            stream.io.socket().readable().await.unwrap();
            assert_eq!(stream.receive(&mut [0; 2]).await.unwrap(), 1);
        });
    }

    #[tokio::test]
    async fn a_dial_without_an_answer_takes_the_next_idle_connection_and_no_idle_one_stays() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // The backlog holds one connection, and the kernel drops further SYNs (listen(2)).
        let server = socket.listen(0).unwrap();
        let to = Authority::parse(&format!("http://{}", server.local_addr().unwrap())).unwrap();
        let dialer = Dialer::new(None, Vec::new(), Arc::default());
        let only = dialer.connect(&to, None, None).await.unwrap();
        let address = only.local_address();
        ossc_sys::socket::set_low_watermark(only.io.socket(), 1 << 17).unwrap();
        let release = async {
            while !dialer.stats.is_scarce() {
                tokio::time::sleep(stats::OVERDUE / 10).await;
            }
            dialer.keep(&to, None, only);
        };
        let release = tokio::time::timeout(CONNECT_TIMEOUT, release);
        let (second, released) = tokio::join!(dialer.connect(&to, None, None), release);
        assert!(released.is_ok(), "an unanswered SYN makes connections scarce");
        let second = second.unwrap();
        assert_eq!(second.local_address(), address);
        let (accepted, _) = server.accept().await.unwrap();
        accepted.writable().await.unwrap();
        accepted.try_write(b"x").unwrap();
        let readable = tokio::time::timeout(CONNECT_TIMEOUT, second.io.socket().readable()).await;
        assert!(readable.is_ok(), "a short response wakes the next request");
        assert_eq!(second.io.socket().try_read(&mut [0]).unwrap(), 1);
        tokio::time::pause();
        dialer.keep(&to, None, second);
        tokio::time::sleep(stats::OVERDUE).await;
        assert!(dialer.pool.take(&to, None).is_none());
    }
}
