//! One kept-alive HTTP/1.1 connection for ranged GETs: the hot path. A fetch worker owns several of these and uses each
//! for one range after another. This file writes the request head and parses the response head itself, without an HTTP
//! library, so that the body can go from the socket into a reusable buffer (`body`). `get` is one attempt. It sends the
//! request again only after a fault that it can correct, once each: the server closed the kept-alive connection
//! meanwhile, clock skew, a wrong region, expired keys. After any other failure the connection is closed, and the next
//! `get` opens a new one.

mod signed_head;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use zeroize::Zeroizing;

use self::signed_head::SignedHead;
use super::authority::Authority;
use super::body::{Body, Response};
use super::chunked::ChunkedDecoder;
use super::client::{AuthRecovery, Client, ClientInner};
use super::credentials::Credentials;
use super::dial::Stream;
use super::dialect::Dialect;
use super::error::Error;
use super::hub::Route;
use super::request_observer::{Operation, RequestInfo};
use super::response::{self, MAX_HEAD, ResponseHead};
use super::timeout::with_timeout;
use ossc_base::{ByteRange, Digest, Nic, Object, Polynomial, Priority};

/// Longest error document that is read, bytes; OSS's are about 1 KiB.
const MAX_ERROR_BODY: u64 = 64 << 10;

/// One HTTP/1.1 connection, owned by one task.
pub struct Connection {
    sources: Client,
    /// The source of the last object.
    client: Arc<ClientInner>,
    nic: Option<Nic>,
    /// The open connection between two requests; None during a request.
    idle: Option<Stream>,
    /// The server of `idle`.
    server: Option<Authority>,
    /// Request head for the last object, up to the `Range` header.
    signed_head: Option<SignedHead>,
    /// The current request asks for the whole object and its checksums.
    is_whole: bool,
    /// Priority and attempt number of the next request, for the audit log.
    audit_context: (Option<Priority>, u32),
}

/// Why an exchange failed.
enum ExchangeError {
    /// No byte of a response arrived: the server may just have closed a kept-alive connection.
    NoResponse(io::Error),
    /// The response is incomplete or malformed.
    InvalidResponse(io::Error),
}

impl Client {
    /// A lazily connected, kept-alive connection for ranged GETs, bound to `nic` before connect.
    #[must_use]
    pub fn connection(&self, nic: Option<Nic>) -> Connection {
        Connection {
            sources: self.clone(),
            client: Arc::clone(&self.inner),
            nic,
            idle: None,
            server: None,
            signed_head: None,
            is_whole: false,
            audit_context: (None, 1),
        }
    }
}

impl Connection {
    /// Sets the priority and the attempt number, from 1, of the next request, for the audit log.
    pub fn set_audit_context(&mut self, priority: Priority, attempt: u32) {
        self.audit_context = (Some(priority), attempt);
    }

    /// Requests `range` of `object` at its listed version. Returns when the head is checked: status 206, right start,
    /// end and total, right ETag. One attempt, apart from the faults that it corrects (see the head of this file). If
    /// the future is dropped, the connection is closed, and the next call opens a new one.
    pub async fn get<'a>(&'a mut self, object: &Object, range: ByteRange) -> Result<Body<'a>, Error> {
        let client = self.sources.source_of(object);
        if !Arc::ptr_eq(client, &self.client) {
            self.client = Arc::clone(client);
            self.signed_head = None;
        }
        let target = self.client.object_url(&object.key);
        if range.is_empty() || range.end() > object.size {
            let (start, end, size) = (range.start(), range.end(), object.size);
            return Err(Error::Range { target, start, end, size });
        }
        self.client.discover_once().await;
        let mut recovery = AuthRecovery::default();
        let wants_checksum =
            range.len() == object.size && self.client.asks_for_checksum.load(Ordering::Relaxed);
        self.is_whole = wants_checksum;
        loop {
            match self.attempt(&target, object, range, &mut recovery).await {
                Ok(mut response) => {
                    if object.polynomial == Polynomial::Nvme {
                        response.head.crc64 = response.head.crc64_nvme();
                    }
                    response.head.digest = response.head.crc64.map(|crc64| object.digest_of(crc64));
                    if wants_checksum && !self.is_whole {
                        self.client.asks_for_checksum.store(false, Ordering::Relaxed);
                    }
                    return Ok(self.body(target, response, range));
                }
                Err(error) => {
                    if recovery.recover(&self.client, &error).await {
                        self.signed_head = None;
                    } else if self.is_whole && error.service().is_some_and(|service| service.status == 400) {
                        // Some stores refuse the question for checksums.
                        self.is_whole = false;
                    } else {
                        self.recover_etag(&target, object, error, recovery.last_credentials.clone()).await?;
                    }
                }
            }
        }
    }

    /// Whether a range of this object comes without its digest.
    #[must_use]
    pub fn needs_digest_request(&self, object: &Object) -> bool {
        object.polynomial == Polynomial::Nvme
    }

    /// Checksum of the whole object, if the store has one. S3 sends it for a HEAD, and with a whole object.
    pub async fn object_digest(&mut self, object: &Object) -> Result<Option<Digest>, Error> {
        if self.sources.source_of(object).endpoint.provider.dialect == Dialect::HuggingFace {
            return Ok(None);
        }
        if object.polynomial == Polynomial::Xz {
            return Ok(self.get(object, ByteRange::new(0, 1)).await?.object_digest().cloned());
        }
        let client = self.sources.source_of(object);
        if !client.asks_for_checksum.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let current = client.head(&object.key).await?;
        if current.etag != object.etag {
            return Err(client.changed(object, &current.etag));
        }
        Ok(current.digest)
    }

    /// Asks for the current ETag by a HEAD if `error` is the refusal of an `If-Match`, which does not contain it. The
    /// error then names both versions. If it is the same version, but in another letter case than in the listing, the
    /// next attempt sends it as the server writes it.
    async fn recover_etag(
        &mut self,
        target: &str,
        object: &Object,
        error: Error,
        credentials: Option<Arc<Credentials>>,
    ) -> Result<(), Error> {
        if error.service().is_none_or(|service| service.status != 412) {
            return Err(error);
        }
        let Ok(current) = self.client.head(&object.key).await else { return Err(error) };
        if current.etag != object.etag {
            return Err(self.client.changed(object, &current.etag));
        }
        if self.signed_head.as_ref().is_none_or(|sent| sent.etag.as_str() == current.etag.as_str()) {
            return Err(error);
        }
        self.signed_head =
            Some(SignedHead::new(&self.client, target, &current, credentials, None, self.is_whole)?);
        Ok(())
    }

    async fn attempt(
        &mut self,
        target: &str,
        object: &Object,
        range: ByteRange,
        recovery: &mut AuthRecovery,
    ) -> Result<Response, Error> {
        let route = self.client.route(object).await?;
        recovery.signed_route = route.clone().filter(|route| !route.is_at_hub);
        if recovery.signed_route.is_none() {
            self.client.wait_for_hub().await;
        }
        let request = self.signed_request_head(target, object, range, route.clone(), recovery).await?;
        let (priority, attempt) = self.audit_context;
        let info = RequestInfo {
            operation: Operation::Get,
            key: &object.key,
            range: Some(range),
            priority,
            attempt,
        };
        let mut response = self.exchange(target, &request, info).await?;
        response.head.is_whole_requested = self.is_whole;
        response.observed.on_response(response.head.status, response.head.request_id());
        if (200..300).contains(&response.head.status) {
            let pin = route.as_ref().map(|route| &*route.pin);
            let checked = response.head.check_range(target, object, range, pin);
            let is_whole = response.head.status == 200;
            let mut fits = checked.and_then(|()| {
                let length = if is_whole { object.size } else { range.len() };
                let fits = response.head.is_chunked() || response.stream.received.len() as u64 <= length;
                fits.then_some(())
                    .ok_or_else(|| Error::protocol(target, "the response has more bytes than the range"))
            });
            if is_whole && fits.is_ok() {
                fits = self.select_range(target, &mut response, object, range).await;
            }
            return match fits {
                Ok(()) => Ok(response),
                Err(error) => Err(response.observed.fail(error)),
            };
        }
        let mut body = self.error_body(&mut response).await;
        let whole = response.head.error_body_length() == Some(body.len() as u64);
        let Response { stream, head, mut observed } = response;
        self.idle = (whole && head.keep_alive).then_some(stream);
        observed.on_bytes(body.len() as u64);
        let mut server = self.client.endpoint.authority();
        if let Some(route) = &route {
            // The text of a redirect has the next address, which may be a secret.
            body = if head.location.is_some() { Vec::new() } else { route.redact(&body) };
            server = &route.server;
        }
        let proxy = server.forward_proxy();
        let error = head.service_error(self.client.endpoint.provider, target, &body, proxy);
        if let (Some(route), Some(location), 300..400) = (&route, &head.location, head.status) {
            self.client.redirect(route, object, location.expose())?;
            recovery.is_redirected = true;
            observed.finish();
            return Err(error);
        }
        Err(observed.fail(error))
    }

    /// The whole request head. Signs again only if the last signature is for another object, clock offset or key, or is
    /// too old.
    async fn signed_request_head(
        &mut self,
        target: &str,
        object: &Object,
        range: ByteRange,
        route: Option<Arc<Route>>,
        recovery: &mut AuthRecovery,
    ) -> Result<Zeroizing<String>, Error> {
        let credentials = self.client.credentials.get(&self.client.dialer).await?;
        recovery.last_credentials.clone_from(&credentials);
        let clock_offset = self.client.clock.offset_seconds();
        let signed_head = match self.signed_head.take() {
            Some(last)
                if last.is_whole == self.is_whole
                    && last.is_valid_for(object, credentials.as_ref(), clock_offset, route.as_ref()) =>
            {
                last
            }
            _ => SignedHead::new(&self.client, target, object, credentials, route, self.is_whole)?,
        };
        let request = signed_head.request(range);
        self.signed_head = Some(signed_head);
        Ok(request)
    }

    /// Sends the request and receives the response head, on the idle connection or else on a new one.
    async fn exchange(
        &mut self,
        target: &str,
        request: &str,
        info: RequestInfo<'_>,
    ) -> Result<Response, Error> {
        let timeout = self.client.request_timeout;
        let route = self.signed_head.as_ref().and_then(|head| head.route.as_deref());
        let to = route.map_or_else(|| self.client.endpoint.authority(), |route| &route.server);
        if let Some(mut stream) = self.idle.take()
            && self.server.as_ref() == Some(to)
            && stream.is_reusable().await
        {
            let mut observed = self.client.dialer.observer.start(info);
            observed.on_connected(stream.local_address(), self.nic.as_ref());
            match round_trip(&mut stream, request, timeout).await {
                Ok(head) => return Ok(Response { stream, head, observed }),
                Err(ExchangeError::NoResponse(error)) if error.kind() != io::ErrorKind::TimedOut => {
                    observed.record_error(&error);
                    tracing::debug!(
                        event = "idle_connection_closed",
                        %error,
                        object = target,
                        "the server had closed the kept-alive connection; connecting again"
                    );
                }
                Err(error) => return Err(observed.fail(error.into_error(target))),
            }
        }
        self.server = Some(to.clone());
        let mut observed = self.client.dialer.observer.start(info);
        let hub = route.filter(|route| !route.is_at_hub).map(|_| self.client.endpoint.authority());
        let connected = self.client.dialer.connect(to, hub, self.nic.as_ref()).await;
        let mut stream = match connected {
            Ok(stream) => stream,
            Err(error) => return Err(observed.fail(Error::transport(target, "connecting", error))),
        };
        observed.on_connected(stream.local_address(), self.nic.as_ref());
        match round_trip(&mut stream, request, timeout).await {
            Ok(head) => Ok(Response { stream, head, observed }),
            Err(error) => Err(observed.fail(error.into_error(target))),
        }
    }

    /// The body of an error response, as far as it can be read; an error here would hide the one in the response.
    async fn error_body(&self, response: &mut Response) -> Vec<u8> {
        if response.head.is_chunked() {
            // AWS sends its errors like this.
            return self.chunked_error_body(response).await;
        }
        let mut body = response.stream.received.split().to_vec();
        let length = response.head.error_body_length().unwrap_or(0).min(MAX_ERROR_BODY);
        let missing = length.saturating_sub(body.len() as u64);
        let mut rest = (&mut response.stream.io).take(missing);
        if let Err(error) = with_timeout(self.client.request_timeout, rest.read_to_end(&mut body)).await {
            tracing::debug!(event = "error_body_truncated", %error, "cannot read the whole body of an error response");
        }
        body
    }

    /// Drops the bytes before the range, where a hub has sent the whole file, and the connection if more follow.
    async fn select_range(
        &self,
        target: &str,
        response: &mut Response,
        object: &Object,
        range: ByteRange,
    ) -> Result<(), Error> {
        response.head.keep_alive &= range.end() == object.size;
        if range.start() > 0 && response.head.is_chunked() {
            return Err(Error::protocol(target, "the hub sends the whole file in chunks instead of a range"));
        }
        let mut missing = range.start();
        let mut part = vec![0; 64 << 10];
        while missing > 0 {
            let length = usize::try_from(missing).unwrap_or(usize::MAX).min(part.len());
            let received = response.stream.receive(part.get_mut(..length).unwrap_or_default());
            match with_timeout(self.client.request_timeout, received).await {
                Ok(0) => return Err(Error::ShortBody { target: target.to_owned(), missing }),
                Ok(count) => missing -= count as u64,
                Err(error) => return Err(Error::transport(target, "receiving", error)),
            }
        }
        Ok(())
    }

    async fn chunked_error_body(&self, response: &mut Response) -> Vec<u8> {
        let mut body = Vec::new();
        let mut part = [0; 4 << 10];
        let mut chunks = ChunkedDecoder::default();
        let read = async {
            while (body.len() as u64) < MAX_ERROR_BODY {
                match chunks.receive(&mut response.stream, &mut part).await? {
                    0 => break,
                    count => body.extend_from_slice(part.get(..count).unwrap_or_default()),
                }
            }
            Ok(())
        };
        if let Err(error) = with_timeout(self.client.request_timeout, read).await {
            tracing::debug!(event = "error_body_truncated", %error, "cannot read the whole body of an error response");
        }
        body
    }

    fn body(&mut self, target: String, response: Response, range: ByteRange) -> Body<'_> {
        let request_timeout = self.client.request_timeout;
        Body::new(&mut self.idle, target, response, range.len(), request_timeout)
    }
}

impl ExchangeError {
    fn into_error(self, target: &str) -> Error {
        match self {
            Self::InvalidResponse(error) if error.kind() == io::ErrorKind::InvalidData => {
                Error::protocol(target, error.to_string())
            }
            Self::NoResponse(error) | Self::InvalidResponse(error) => {
                Error::transport(target, "receiving the response head", error)
            }
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("nic", &self.nic).finish_non_exhaustive()
    }
}

/// Sends a request and receives a response head, all within `timeout`.
async fn round_trip(
    stream: &mut Stream,
    request: &str,
    timeout: Duration,
) -> Result<ResponseHead, ExchangeError> {
    let work = async {
        let head = stream.round_trip([request.as_bytes(), &[]], MAX_HEAD, response::parse_final).await?;
        head.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    };
    let result = with_timeout(timeout, work).await;
    result.map_err(|error| {
        if stream.received.is_empty() {
            ExchangeError::NoResponse(error)
        } else {
            ExchangeError::InvalidResponse(error)
        }
    })
}
