//! Sends one small HTTP request and reads its whole response: listings, metadata, credentials. Each request is bounded in
//! time and size, and leaves its connection in the dialer's pool for the next one. Object data does not come through here
//! (see `connection`). Failures are plain I/O errors, and the callers add the object.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{
    ACCEPT_ENCODING, CONNECTION, HOST, HeaderMap, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT,
};
use hyper::http::response::Parts;
use hyper::{Method, Request as HttpRequest, Version};
use hyper_util::rt::TokioIo;
use zeroize::Zeroizing;

use super::authority::Authority;
use super::dial::{Dialer, Stream};
use super::headers::REQUEST_ID_HEADERS;
use super::proxy::Proxy;
use super::request_observer::{ObservedRequest, Operation, RequestInfo};
use super::timeout::with_timeout;
use super::user_agent::AGENT;

/// A request to send.
pub(super) struct Request<'a> {
    pub(super) method: Method,
    pub(super) authority: &'a Authority,
    /// Request target: path and query, encoded.
    pub(super) target: &'a str,
    /// Headers beyond `Host`, `User-Agent` and `Accept-Encoding`.
    pub(super) headers: &'a [(&'a str, &'a str)],
    pub(super) body: Bytes,
    /// For the audit log, the metrics and the trace.
    pub(super) info: RequestInfo<'a>,
}

/// Limits of one exchange.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// From the dial to the last byte of the response.
    pub(super) timeout: Duration,
    /// Size of the response body.
    pub(super) max_body_bytes: usize,
}

/// A response with its whole body, which may contain keys and is wiped on drop.
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Zeroizing<Vec<u8>>,
    /// The finished request; the caller may still add an error that the response contains.
    pub(super) observed: ObservedRequest,
}

impl Response {
    /// A header as text; None when absent or not ASCII.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The first of these headers that the response has.
    pub(super) fn any_header(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.header(name))
    }

    /// The id that the store gave the request.
    pub(super) fn request_id(&self) -> Option<&str> {
        self.any_header(&REQUEST_ID_HEADERS)
    }
}

/// Sends `request` on an idle connection, or else on a new one, and reads the whole response.
pub(super) async fn exchange(dialer: &Dialer, request: Request<'_>, limits: Limits) -> io::Result<Response> {
    let mut observed = dialer.observer.start(request.info);
    let work = async {
        let (to, source) = (request.authority, dialer.next_source());
        let mut idle = dialer.pool.take(to, source);
        loop {
            let (built, was_idle) = (build_request(&request)?, idle.is_some());
            let stream = match idle.take() {
                Some(stream) => stream,
                None => dialer.connect_anew(to, None, source).await?,
            };
            observed.on_connected(stream.local_address(), source);
            match round_trip(stream, built, limits.max_body_bytes).await {
                Ok((head, body, kept)) => {
                    kept.into_iter().for_each(|stream| dialer.pool.put(to, source, stream));
                    return Ok((head, body));
                }
                // The server may just have closed the idle connection (RFC 9112, 9.3.1).
                Err(error) if was_idle && error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => return Err(error),
            }
        }
    };
    // On the heap, because the future of each request for bytes contains several of these.
    match with_timeout(limits.timeout, Box::pin(work)).await {
        Ok((head, body)) => {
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

/// A GET to a service that issues credentials. The query is not logged.
pub(super) async fn get_credentials(
    dialer: &Dialer,
    authority: &Authority,
    target: &str,
    headers: &[(&str, &str)],
) -> io::Result<Response> {
    let info = RequestInfo::control(Operation::Credentials, target.split('?').next().unwrap_or(target), 1);
    let request = Request { method: Method::GET, authority, target, headers, body: Bytes::new(), info };
    exchange(dialer, request, Limits { timeout: Duration::from_secs(5), max_body_bytes: 64 << 10 }).await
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
        value.set_sensitive(true);
        builder = builder.header(name, value);
    }
    builder.body(Full::new(request.body.clone())).map_err(io::Error::other)
}

/// Returns the response, and the connection if it can take another request. `ConnectionAborted` means that the connection
/// ended without a response.
async fn round_trip(
    Stream { io, remote, .. }: Stream,
    request: HttpRequest<Full<Bytes>>,
    body_limit: usize,
) -> io::Result<(Parts, Zeroizing<Vec<u8>>, Option<Stream>)> {
    let (mut sender, mut connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
    let (head, body) = {
        let mut exchange = pin!(async {
            let response = sender.send_request(request);
            let response = match &remote {
                Some(remote) => remote.watch(response, Result::is_ok).await,
                None => response.await,
            };
            let (head, body) = response.map_err(missing_response)?.into_parts();
            let body = Limited::new(body, body_limit).collect().await.map_err(io::Error::other)?.to_bytes();
            io::Result::Ok((head, Zeroizing::new(Vec::from(body))))
        });
        // Polling the connection drives the exchange, which also reports its failure.
        tokio::select! {
            biased;
            result = &mut exchange => result?,
            _ = &mut connection => {
                // A request that was not sent yet fails only when the connection is dropped.
                drop(connection);
                return exchange.await.map(|(head, body)| (head, body, None));
            }
        }
    };
    let closes = head
        .headers
        .get(CONNECTION)
        .is_some_and(|value| !value.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
    let rest = connection.into_parts();
    // The retry after an error should be free to reach another server.
    let is_error = head.status.is_client_error() || head.status.is_server_error();
    let is_reusable = head.version == Version::HTTP_11 && !closes && !is_error && rest.read_buf.is_empty();
    let mut stream = Stream::new(rest.io.into_inner());
    stream.remote = remote;
    Ok((head, body, is_reusable.then_some(stream)))
}

fn missing_response(error: hyper::Error) -> io::Error {
    if !error.is_parse() {
        return io::Error::new(io::ErrorKind::ConnectionAborted, error);
    }
    io::Error::other(
        "the answer is not HTTP; if the server uses TLS, write https:// before its name in the endpoint",
    )
}
