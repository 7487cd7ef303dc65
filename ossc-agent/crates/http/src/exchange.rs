//! Sends one small HTTP request and reads its whole response.
//!
//! Listings, metadata and credentials are requested in this way.
//!
//! Each request is limited in time and size. It takes its connection from a `Dialer`, which opens connections and keeps
//! the idle ones for reuse. Requests for object data use `connection` in the crate `origin` instead. Failures are plain
//! I/O errors, to which the callers add the name of the object.
//!
//! A server may accept a connection at one of its addresses and never respond. A GET or HEAD that gets no response in
//! time is therefore hedged: the request is also sent to another address of the host, and the first response wins.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT_ENCODING, CONNECTION, HOST, HeaderMap, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT,
};
use hyper::http::response::Parts;
use hyper::{Method, Request as HttpRequest, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use zeroize::Zeroizing;

use super::authority::Authority;
use super::dial::{Dialer, Stream};
use super::proxy::Proxy;
use super::request_observer::{ObservedRequest, RequestInfo};
use super::{AGENT, with_timeout};
use ossc_base::{ByteSize, Nic, error_chain, lock};
use ossc_sys::socket::Remote;

/// Headers that carry the request id of OSS, S3, moto, COS, TOS, OBS, Google Cloud Storage and Azure.
pub const REQUEST_ID_HEADERS: [&str; 8] = [
    "x-oss-request-id",
    "x-amz-request-id",
    "x-amzn-requestid",
    "x-cos-request-id",
    "x-tos-request-id",
    "x-obs-request-id",
    "x-guploader-uploadid",
    "x-ms-request-id",
];

/// How long to wait for a response before the first hedge. The delay doubles for each further hedge.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// The advice for an `http://` endpoint whose server may expect TLS.
const USE_HTTPS: &str = "if the server uses TLS, write https:// before its name in the endpoint";

/// Parts of the pages with which Go's servers (such as MinIO), nginx and Apache answer plain HTTP on a port for TLS.
const TLS_PORT_PAGES: [&str; 3] = ["to an HTTPS server", "to HTTPS port", "to an SSL-enabled server"];

/// A request to send.
pub struct Request<'a> {
    /// GET, HEAD or another.
    pub method: Method,
    /// The server.
    pub authority: &'a Authority,
    /// The model hub or container registry that redirected the request to this server, if any.
    ///
    /// Only a hub on this machine may redirect to a server on this machine (see [`Dialer::connect`]).
    pub hub: Option<&'a Authority>,
    /// Request target: path and query, encoded.
    pub target: &'a str,
    /// Headers to send in addition to `Host`, `User-Agent` and `Accept-Encoding`.
    pub headers: &'a [(&'a str, &'a str)],
    /// The request body, which is empty for most requests.
    pub body: Bytes,
    /// Describes the request for the audit log, the metrics and the trace.
    pub info: RequestInfo<'a>,
}

/// Limits of one exchange.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum time from the start of connecting to the last byte of the response.
    pub timeout: Duration,
    /// Maximum size of the response body. A larger body causes an error of the kind [`io::ErrorKind::FileTooLarge`].
    pub max_body_bytes: usize,
}

/// A response with its whole body.
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// The body. It is wiped when dropped, because it may contain access keys.
    pub body: Zeroizing<Vec<u8>>,
    /// The record of the finished request. The caller may still add an error that it finds in the response.
    pub observed: ObservedRequest,
}

impl Response {
    /// A header as text; None when absent or not ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The value of the first of these headers that is present.
    pub fn any_header(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.header(name))
    }

    /// The id that the store gave the request.
    pub fn request_id(&self) -> Option<&str> {
        self.any_header(&REQUEST_ID_HEADERS)
    }
}

/// Sends `request` on an idle connection, or else on a new one, and reads the whole response.
pub async fn send(dialer: &Dialer, request: Request<'_>, limits: Limits) -> io::Result<Response> {
    let mut observed = dialer.observer.start(request.info);
    let exchange = Exchange {
        dialer,
        request: &request,
        source: dialer.next_source(),
        max_body_bytes: limits.max_body_bytes,
        tried: Mutex::default(),
        has_head: AtomicBool::new(false),
    };

    // Race the first attempt against the hedges. Only safe methods, such as GET and HEAD, may be sent twice.
    //
    // `work` yields the response, and the audit record of the hedge if a hedge won.
    let work = async {
        tokio::select! {
            biased;
            received = exchange.first_attempt(&mut observed) => Ok((received?, None)),
            (received, observed) = exchange.hedge(HEDGE_DELAY), if request.method.is_safe() => {
                Ok((received, Some(observed)))
            }
        }
    };

    // Box `work`, because it is a large future. A request for object data may await several small requests, for
    // example for credentials. Without the box, the future of that data request would grow by the size of `work` for
    // each of them.
    match with_timeout(limits.timeout, Box::pin(work)).await {
        Ok((Received { head, body, address: winner }, observed_hedge)) => {
            // An address that was tried after the winning address had less time to respond. Its silence proves
            // nothing, so it must not count as unresponsive.
            let tried = lock(&exchange.tried);
            if let Some(winner) = winner
                && let Some(position) = tried.iter().position(|address| *address == winner)
            {
                for tried_later in &tried[position + 1..] {
                    dialer.addresses.forget_silence(*tried_later);
                }
            }

            let observed = observed_hedge.unwrap_or(observed);
            let mut response =
                Response { status: head.status.as_u16(), headers: head.headers, body, observed };

            let request_id = response.request_id().map(str::to_owned);
            response.observed.on_response(response.status, request_id.as_deref());
            response.observed.on_bytes(response.body.len() as u64);
            response.observed.finish();
            Ok(response)
        }
        Err(error) => {
            observed.record_error(&error);
            Err(error)
        }
    }
}

/// The attempts of one request.
struct Exchange<'a> {
    dialer: &'a Dialer,
    request: &'a Request<'a>,
    /// The local network interface through which the request leaves.
    source: Option<&'a Nic>,
    max_body_bytes: usize,
    /// The addresses that the attempts connected to, in order.
    tried: Mutex<Vec<SocketAddr>>,
    /// Whether any attempt has received the head (status line and headers) of a response.
    has_head: AtomicBool,
}

/// A whole response, and the address that sent it.
struct Received {
    head: Parts,
    body: Zeroizing<Vec<u8>>,
    address: Option<SocketAddr>,
}

impl Exchange<'_> {
    /// Sends the request on an idle connection if there is one, and otherwise on a new connection.
    async fn first_attempt(&self, observed: &mut ObservedRequest) -> io::Result<Received> {
        let to = self.request.authority;
        let with_advice = |received| if to.tls { received } else { suspect_tls(received) };

        if let Some(idle) = self.dialer.pool.take(to, self.source) {
            lock(&self.tried).extend(idle.remote.as_ref().map(Remote::address));
            match self.send(idle, observed).await {
                // The server may just have closed the idle connection (RFC 9112, 9.3.1), so retry on a new connection.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => lock(&self.tried).clear(),
                received => return with_advice(received),
            }
        }

        let stream = self.dialer.dial(to, self.request.hub, self.source, Some(&self.tried)).await?;
        with_advice(self.send(stream, observed).await)
    }

    /// Sends the request to another address after `delay`, and to further addresses later. The future completes only
    /// if a response arrives. A failed hedge is not reported to the caller, who receives only the error of the first
    /// attempt.
    fn hedge(
        &self,
        delay: Duration,
    ) -> Pin<Box<dyn Future<Output = (Received, ObservedRequest)> + Send + '_>> {
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            // Keep waiting in two cases. If the first attempt has not connected yet, the dialer itself moves on to
            // other addresses. If a response head has arrived, the server is responding.
            while lock(&self.tried).is_empty() || self.has_head.load(Ordering::Relaxed) {
                tokio::time::sleep(delay).await;
            }

            let attempt = async {
                let stream = self
                    .dialer
                    .dial(self.request.authority, self.request.hub, self.source, Some(&self.tried))
                    .await
                    .ok()?;

                let mut observed = self.dialer.observer.start(self.request.info);
                match self.send(stream, &mut observed).await {
                    Ok(received) => Some((received, observed)),
                    Err(error) => {
                        observed.record_error(&error);
                        None
                    }
                }
            };

            // This attempt races against the next hedge, which starts after twice the delay and in turn starts its own
            // successor. If this attempt fails, it yields `None`, and `select!` waits for the later hedges alone.
            tokio::select! {
                Some(response) = attempt => response,
                response = self.hedge(delay * 2) => response,
            }
        })
    }

    /// Sends the request on `stream`. Afterwards, returns the connection to the dialer's pool if it can be reused.
    async fn send(&self, stream: Stream, observed: &mut ObservedRequest) -> io::Result<Received> {
        observed.on_connected(stream.local_address(), self.source);
        let request = build_request(self.request)?;
        let address = stream.remote.as_ref().map(Remote::address);

        let Stream { io, remote, .. } = stream;
        let (head, body, reusable) =
            round_trip(io, remote.as_ref(), request, self.max_body_bytes, &self.has_head).await?;

        if let Some(io) = reusable {
            let mut stream = Stream::new(io);
            stream.remote = remote;
            self.dialer.keep(self.request.authority, self.source, stream);
        }
        Ok(Received { head, body, address })
    }
}

/// Adds advice to the result of a plain request, if the server acts like one that expects TLS.
fn suspect_tls(result: io::Result<Received>) -> io::Result<Received> {
    match result {
        Ok(received) if received.head.status == StatusCode::BAD_REQUEST => {
            let page = String::from_utf8_lossy(&received.body);
            if TLS_PORT_PAGES.iter().any(|words| page.contains(words)) {
                return Err(io::Error::other(format!("the server refuses plain HTTP; hint: {USE_HTTPS}")));
            }
            Ok(received)
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
            Err(io::Error::new(error.kind(), format!("{}; hint: {USE_HTTPS}", error_chain(&error))))
        }
        other => other,
    }
}

fn build_request(request: &Request<'_>) -> io::Result<HttpRequest<Full<Bytes>>> {
    let mut builder = HttpRequest::builder()
        .method(&request.method)
        .uri(&*request.authority.request_target(request.target))
        .header(HOST, request.authority.host_header())
        .header(USER_AGENT, AGENT)
        .header(ACCEPT_ENCODING, "identity");

    let proxy_authorization = request.authority.forward_proxy().and_then(Proxy::authorization);
    let proxy_authorization = proxy_authorization.map(|value| (PROXY_AUTHORIZATION.as_str(), value));
    for (name, value) in request.headers.iter().copied().chain(proxy_authorization) {
        let mut value = HeaderValue::from_str(value).map_err(io::Error::other)?;
        // Any of these headers may carry credentials. A sensitive value is left out of `Debug` output.
        value.set_sensitive(true);
        builder = builder.header(name, value);
    }

    builder.body(Full::new(request.body.clone())).map_err(io::Error::other)
}

/// Sends `request` over `io`. Returns the response's head and body, and also the connection if it can be reused.
///
/// The error `ConnectionAborted` means that the connection closed without a response. This function records in
/// `remote` whether the server responded, and sets `has_head` when the response head arrives.
pub async fn round_trip<Io: AsyncRead + AsyncWrite + Unpin>(
    io: Io,
    remote: Option<&Remote>,
    request: HttpRequest<Full<Bytes>>,
    body_limit: usize,
    has_head: &AtomicBool,
) -> io::Result<(Parts, Zeroizing<Vec<u8>>, Option<Io>)> {
    let (mut sender, mut connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;

    let (head, body) = {
        let mut exchange = pin!(async {
            let response = sender.send_request(request);
            let response = match remote {
                Some(remote) => remote.watch(response, Result::is_ok).await,
                None => response.await,
            };
            let (head, body) = response.map_err(missing_response)?.into_parts();
            has_head.store(true, Ordering::Relaxed);

            let body = read_body(&head, body, body_limit).await?;
            io::Result::Ok((head, Zeroizing::new(Vec::from(body))))
        });

        // hyper moves the bytes of `exchange` only while `connection` is polled, so poll both. If the connection
        // fails, `exchange` reports the error, so the connection's own result is ignored.
        tokio::select! {
            biased;
            result = &mut exchange => result?,
            _ = &mut connection => {
                // Drop the connection first. Otherwise a request that was not sent yet would wait forever.
                drop(connection);
                return exchange.await.map(|(head, body)| (head, body, None));
            }
        }
    };

    // Any `Connection` header other than `keep-alive` is taken to mean that the server closes the connection.
    let server_closes = head
        .headers
        .get(CONNECTION)
        .is_some_and(|value| !value.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
    let connection_parts = connection.into_parts();
    // Do not reuse the connection after an error status, so that the retry can reach another server. Do not reuse it
    // either if unread bytes follow the response, because they could be taken for the next response.
    let is_error = is_error(&head);
    let is_reusable = head.version == Version::HTTP_11
        && !server_closes
        && !is_error
        && connection_parts.read_buf.is_empty();
    Ok((head, body, is_reusable.then_some(connection_parts.io.into_inner())))
}

fn is_error(head: &Parts) -> bool {
    head.status.is_client_error() || head.status.is_server_error()
}

/// Reads a body of at most `limit` bytes. An error page that exceeds the limit counts as empty, because the HTTP status
/// is enough to explain the failure.
async fn read_body(head: &Parts, body: Incoming, limit: usize) -> io::Result<Bytes> {
    match Limited::new(body, limit).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if !error.is::<LengthLimitError>() => Err(io::Error::other(error)),
        Err(_) if is_error(head) => Ok(Bytes::new()),
        Err(_) => {
            let message = format!("the response exceeds the limit of {}", ByteSize(limit as u64));
            Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
        }
    }
}

/// Converts the error of a request that got no valid response head.
fn missing_response(error: hyper::Error) -> io::Error {
    if !error.is_parse() {
        return io::Error::new(io::ErrorKind::ConnectionAborted, error);
    }
    io::Error::other(format!("the response is not HTTP; hint: {USE_HTTPS}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::request_observer::Operation;

    /// The error of a request to a server that sends `answer` and hangs up.
    async fn error_of(scheme: &str, answer: &[u8]) -> String {
        error_after(scheme, answer, async |_, _| ()).await
    }

    /// The same, after a first step with the dialer.
    async fn error_after(scheme: &str, answer: &[u8], first: impl AsyncFn(&Dialer, &Authority)) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authority = &Authority::parse(&format!("{scheme}://{}", listener.local_addr().unwrap())).unwrap();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_buf(&mut Vec::with_capacity(8 << 10)).await.unwrap();
            socket.write_all(answer).await.unwrap();
        };

        let dialer = Dialer::new(Some(crate::tls::client_config(None).unwrap()), Vec::new(), Arc::default());
        first(&dialer, authority).await;

        let info = RequestInfo::control(Operation::Probe, "/", 1);
        let body = Bytes::new();
        let request =
            Request { method: Method::PUT, authority, hub: None, target: "/", headers: &[], body, info };
        let limits = Limits { timeout: Duration::from_secs(60), max_body_bytes: 1 << 10 };
        let (response, ()) = tokio::join!(send(&dialer, request, limits), server);
        error_chain(&response.err().unwrap())
    }

    #[tokio::test]
    async fn an_endpoint_with_the_wrong_scheme_gets_the_right_one_as_advice() {
        let page = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
        for (scheme, answer, advice) in [
            ("http", &page[..], "write https://"),
            ("http", b"\x15\x03\x03", "write https://"),
            ("http", b"", "write https://"),
            ("https", b"HTTP/1.1 400 Bad Request\r\n\r\n", "write http://"),
            ("https", b"", "write http://"),
        ] {
            let error = error_of(scheme, answer).await;
            assert!(error.contains(advice), "{scheme}, {answer:?}: {error}");
        }

        let error = error_after("http", page, async |dialer, to| dialer.connect_ahead(to).await).await;
        assert!(error.contains("write https://"), "{error}");
    }
}
