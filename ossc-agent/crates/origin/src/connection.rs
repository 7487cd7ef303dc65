//! Downloads byte ranges of objects over one persistent HTTP/1.1 connection.
//!
//! Each download thread owns several connections, and uses each connection for one range after another. This module
//! writes the request and parses the response head without an HTTP library, so that the body can go straight from the
//! socket into a reusable buffer.
//!
//! [`Connection::get`] leaves retries to its caller. It resends a request only after one of these faults, which it can
//! correct itself, and only once for each fault:
//!
//! - The server has closed an idle connection.
//! - The local clock is wrong.
//! - The request was signed for the wrong region.
//! - The credentials or a presigned address have expired.
//!
//! After any other failure, the connection is closed, and the next `get` opens a new connection.
//!
//! An object store sends the bytes itself. A model *hub*, such as Hugging Face, instead redirects the request for a
//! large file to a presigned address on another server, the hub's *storage*. The current address of a file is its
//! *route*. Hugging Face can also serve a file through its storage system *Xet*, in possibly compressed pieces called
//! *terms*. The submodule `terms` handles those requests.

mod signed_head;
mod terms;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use zeroize::Zeroizing;

use self::signed_head::{Form, SignedHead};
use super::body::{Body, Received, Response};
use super::credentials::Credentials;
use super::error::{Error, ErrorResponse, Result, ServiceError};
use super::http_source::{Archive, Ask, Coverage, DigestAnswer, HttpSource};
use super::located::{Sources, source_of};
use super::response::{self, MAX_HEAD, ResponseHead};
use super::route::{MAX_REDIRECTS, Route};
use super::session::{AuthRecovery, Session};
use super::source::Source;
use ossc_base::{ByteRange, Digest, Nic, Object, Priority, SourceId};
use ossc_http::authority::Authority;
use ossc_http::chunked::ChunkedDecoder;
use ossc_http::dial::{DialStats, Stream};
use ossc_http::request_observer::{ObservedRequest, Operation, RequestInfo};
use ossc_http::with_timeout;

/// Size of the largest file that huggingface_hub requests without Xet (`MAX_HTTP_DOWNLOAD_SIZE`).
///
/// The hub's storage responds with status 400 for files of about 400 GB and more
/// (github.com/huggingface/huggingface_hub/issues/4330).
const MAX_HUB_HTTP_BYTES: u64 = 50_000_000_000;
/// Maximum size in bytes of an object that can be read in ranges from a server that ignores `Range`.
///
/// Such a server sends the whole object in response to every request, which is affordable only for a small object.
const MAX_REPEATED_BYTES: u64 = 4 << 20;
/// Maximum number of bytes to read of an error document. The error documents of OSS have about 1 KiB.
const MAX_ERROR_BODY: u64 = 64 << 10;

/// Whether a client sees all attempts to connect that compete with its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtherDials {
    /// All attempts go through this client's dialer.
    Seen,
    /// Others use the same network path, such as peers. They are assumed to need a connection.
    Unseen,
}

/// The two kinds of request that go to different servers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Socket {
    #[default]
    Plain,
    Terms,
}

/// One HTTP/1.1 connection, owned by one task.
#[derive(Default)]
pub struct Connection {
    sources: Sources,
    /// The source of the object that was requested last.
    source: SourceId,
    /// The network interface to connect from, if the caller chose one.
    nic: Option<Nic>,
    /// The open socket between two requests. `None` during a request.
    idle: Option<Stream>,
    /// The server to which `idle` is connected.
    server: Option<Authority>,
    /// The request head for the object that was requested last, up to the `Range` header. It is kept so that the next
    /// request for the same object can reuse the signature.
    signed_head: Option<SignedHead>,
    /// See [`Self::accept_whole_object`].
    accepts_whole: bool,
    /// See [`Self::accept_term`].
    accepts_term: bool,
    /// The kind of request to which `idle` and `server` currently belong.
    ///
    /// A `Connection` keeps one socket for terms and one for plain requests. The socket that is not in use waits in
    /// `other_idle`.
    socket: Socket,
    /// The idle socket for the other kind of request.
    other_idle: Option<Stream>,
    /// The server for the other kind of request.
    other_server: Option<Authority>,
    /// Priority and attempt number of the next request, for the audit log.
    audit_context: (Option<Priority>, u32),
}

/// State of one `get` across its attempts.
struct Get<'a> {
    source: &'a dyn HttpSource,
    session: &'a Session,
    object: &'a Object,
    range: ByteRange,
    /// URL of the object, for messages.
    target: &'a str,
    /// Whether the request asks for the whole object, and which extra headers the request carries.
    form: Form,
    /// Remembers which corrections (clock, region, credentials) were already tried for this request.
    recovery: AuthRecovery,
    /// Number of redirects that were followed so far.
    redirects: u32,
    /// Whether the request was already resent because a presigned address was refused.
    has_renewed_route: bool,
    /// Whether the caller has called [`Connection::accept_whole_object`] for this request.
    accepts_whole: bool,
}

impl Connection {
    pub(crate) fn new(sources: Sources, nic: Option<Nic>) -> Self {
        let first_attempt = 1;
        Self { sources, nic, audit_context: (None, first_attempt), ..Self::default() }
    }

    /// Connects to the endpoint of an object's source, so that the next request takes only one round trip. Returns
    /// whether connecting succeeded.
    pub async fn open(&mut self, object: &Object) -> bool {
        let Ok(located) = source_of(&self.sources, object) else { return false };
        // A source without a session is a directory, which needs no connection.
        let Some(session) = located.session() else { return true };
        let server = session.endpoint.authority();
        self.idle = session.dialer.connect_anew(server, self.nic.as_ref()).await.ok();
        self.source = object.source;
        self.server = Some(server.clone());
        self.signed_head = None;
        self.idle.is_some()
    }

    /// Gives the idle socket to the shared pool if other requests need it. Returns whether the socket was given away.
    ///
    /// The socket is given away only while new connections are hard to open, for example behind a NAT whose table is
    /// full. Another request counts as needing the socket if its attempt to connect is overdue.
    pub fn release_if_scarce(&mut self, others: OtherDials) -> bool {
        let session = self.sources.get(usize::from(self.source.0)).and_then(|located| located.session());
        let (Some(session), Some(server)) = (session, self.server.as_ref()) else { return false };

        let dial_stats = &session.dialer.stats;
        let is_needed = (others == OtherDials::Unseen || dial_stats.overdue() > 0) && dial_stats.is_scarce();
        if !is_needed {
            return false;
        }

        // Close the second socket too (see `socket`), because connections are scarce.
        self.other_idle = None;
        // A socket with leftover bytes in its buffer cannot serve another request, so do not give it away.
        let Some(stream) = self.idle.take_if(|idle| idle.received.is_empty()) else { return false };
        session.dialer.keep(server, self.nic.as_ref(), stream);
        true
    }

    /// Lets the next request accept the whole object from a server that ignores `Range`.
    ///
    /// This applies only if the requested range extends to the end of the object. The request then discards the bytes
    /// before the range, instead of failing with [`Error::NoRanges`].
    pub fn accept_whole_object(&mut self) {
        self.accepts_whole = true;
    }

    /// Returns the statistics of all attempts to connect to this object's source.
    #[must_use]
    pub fn dial_stats(&self, object: &Object) -> Option<DialStats> {
        Some(source_of(&self.sources, object).ok()?.session()?.dialer.stats.clone())
    }

    /// Sets the priority and the attempt number that the audit log records for the next request. Attempts are numbered
    /// from 1.
    pub fn set_audit_context(&mut self, priority: Priority, attempt: u32) {
        self.audit_context = (Some(priority), attempt);
    }

    /// Requests `range` of `object`, at the version that the source's listing named.
    ///
    /// Returns as soon as the response head has arrived and is verified: the range, the object's size and the ETag must
    /// be as expected. The request is resent only after the faults that the top of this file lists. If the future is
    /// dropped, the connection is closed, and the next call opens a new connection.
    ///
    /// If the file is stored in Xet, the body may end before the range does.
    pub async fn get<'a>(&'a mut self, object: &Object, range: ByteRange) -> Result<Body<'a>> {
        let located = Arc::clone(source_of(&self.sources, object)?);
        if self.source != object.source {
            self.source = object.source;
            self.signed_head = None;
        }

        let target = located.source.url(&object.key);
        if range.is_empty() || range.end() > object.size {
            return Err(Error::Range { target, start: range.start(), end: range.end(), size: object.size });
        }

        let source = match &located.source {
            Source::Http(source) => &**source,
            Source::Directory(directory) => {
                let (file, observed) = directory.get(object, range, self.request_info(object, range)).await?;
                return Ok(Body::from_file(file, range.len(), observed));
            }
        };

        // Before the first request, find out the bucket's region and addressing style.
        located.locate_once().await;
        let received = self.request(source, &target, object, range).await?;
        Ok(Body::new(&mut self.idle, target, received, source.session().request_timeout))
    }

    /// Requests the object's bytes with plain HTTP, that is, without Xet. `target` is the object's URL, for messages.
    async fn request_plain(
        &mut self,
        source: &dyn HttpSource,
        target: &str,
        object: &Object,
        range: ByteRange,
    ) -> Result<Received> {
        let session = source.session();
        let accepts_whole = std::mem::take(&mut self.accepts_whole);

        // In a container registry, a file may be part of a larger blob, such as a tar archive. In that case, request
        // the blob instead: use the blob's size, and shift the range by the file's offset in the blob.
        let blob = source.in_blob(object).map(|(offset, size)| (offset, Object { size, ..object.clone() }));
        let (object, range) = match &blob {
            Some((offset, blob)) => {
                let start = range.start().saturating_add(*offset);
                let end = range.end().saturating_add(*offset);
                (blob, ByteRange::new(start, end))
            }
            None => (object, range),
        };

        // Some sources send an object's digest only in response to a request for the whole object. If the range covers
        // the object anyway, use that form of request, which saves a separate request for the digest.
        let is_whole = range.len() == object.size && source.needs_digest_request();
        let coverage = if is_whole { Coverage::Whole } else { Coverage::Range };
        let form = Form { is_whole, headers: source.get_headers(coverage) };
        let recovery = AuthRecovery::default();
        let mut get = Get {
            source,
            session,
            object,
            range,
            target,
            form,
            recovery,
            redirects: 0,
            has_renewed_route: false,
            accepts_whole,
        };

        let response = self.attempt_with_recovery(&mut get).await?;
        // If `get.form` has changed, the store has rejected the headers that ask for checksums. Tell the source.
        if get.form != form {
            source.on_refused_headers();
        }
        let (digest, has_checksums) = match source.digest_in(&|name| response.head.header(name), is_whole) {
            DigestAnswer::Final(digest) => (digest, true),
            DigestAnswer::Unknown => (None, false),
        };
        Ok(Received { response, length: range.len(), digest, has_checksums, term: None })
    }

    /// Sends the request, and resends it after each fault that can be corrected.
    async fn attempt_with_recovery(&mut self, get: &mut Get<'_>) -> Result<Response> {
        loop {
            let error = match self.attempt(get).await {
                Ok(Some(response)) => return Ok(response),
                // The route has changed, so send the request to the new address.
                Ok(None) => continue,
                Err(error) => error,
            };

            let is_bad_request = error.service().is_some_and(|service| service.status == 400);
            let is_corrected = get.recovery.recover(get.session, &error).await;
            if is_corrected {
                self.signed_head = None;
            } else if is_bad_request && get.form.headers != get.source.get_headers(Coverage::Range) {
                // Some stores reject the headers that ask for checksums. Retry with the headers of a ranged GET.
                get.form.headers = get.source.get_headers(Coverage::Range);
            } else {
                // The last correctable fault is a different spelling of the ETag. Any other error is returned here.
                self.recover_etag(get, error).await?;
            }
        }
    }

    fn request_info<'a>(&self, object: &'a Object, range: ByteRange) -> RequestInfo<'a> {
        let (priority, attempt) = self.audit_context;
        RequestInfo { operation: Operation::Get, key: &object.key, range: Some(range), priority, attempt }
    }

    /// Whether the object's digest must be fetched with a separate request, because responses to ranged GETs do not
    /// include it.
    #[must_use]
    pub fn needs_digest_request(&self, object: &Object) -> bool {
        source_of(&self.sources, object)
            .is_ok_and(|located| located.source.http().is_some_and(HttpSource::needs_digest_request))
    }

    /// Returns the tar archive that contains this object, if the object is verified through the archive's digest.
    #[must_use]
    pub fn archive_of(&self, object: &Object) -> Option<Arc<Archive>> {
        source_of(&self.sources, object).ok()?.source.http()?.archive_of(object)
    }

    /// Digest of the whole object, if the source has one.
    pub async fn object_digest(&mut self, object: &Object) -> Result<Option<Digest>> {
        let located = Arc::clone(source_of(&self.sources, object)?);
        let source = match located.source.http() {
            Some(source) if object.digest.is_none() => source,
            _ => return Ok(object.digest.clone()),
        };

        if !source.needs_digest_request() {
            // This source sends the digest with the response to any ranged GET, so request only the first byte.
            return match self.get(object, ByteRange::new(0, 1)).await {
                Err(Error::NoRanges { .. }) => Ok(None),
                body => Ok(body?.object_digest().cloned()),
            };
        }
        // The digest of a multipart upload depends on the sizes of its parts. Ask for the first and the last size only,
        // unless those two do not explain the object's size.
        current_digest(source, object, Ask::FirstAndLast).await
    }

    /// Like [`Self::object_digest`], but asks for the size of every part of a multipart upload, rather than only for
    /// the first and the last part. This may take one request for each part.
    pub async fn exact_digest(&self, object: &Object) -> Result<Option<Digest>> {
        let Some(source) = source_of(&self.sources, object)?.source.http() else {
            return Ok(object.digest.clone());
        };
        current_digest(source, object, Ask::All).await
    }

    /// Handles a failed `If-Match` (status 412), and returns any other `error` unchanged.
    ///
    /// A 412 response does not contain the current ETag, so this function fetches the ETag with a HEAD. There are three
    /// outcomes:
    ///
    /// - The object has changed. The returned error names both versions.
    /// - The ETags differ only in letter case, or in the prefix `W/` of a weak ETag. This function returns `Ok`, and
    ///   the next attempt uses the server's spelling.
    /// - The request already had the server's spelling. `error` is returned.
    async fn recover_etag(&mut self, get: &Get<'_>, error: Error) -> Result<()> {
        let is_etag_mismatch = error.service().is_some_and(|service| service.status == 412);
        if !is_etag_mismatch {
            return Err(error);
        }

        let Ok(current) = get.source.head(get.object, Ask::FirstAndLast).await else { return Err(error) };
        if current.etag != get.object.etag {
            return Err(get.session.changed(get.object, &current));
        }
        // `ETag`s are equal even if their spellings differ, so compare the exact texts now. If the failed request
        // already had the server's spelling, resending it cannot help.
        let sent_other_spelling =
            self.signed_head.as_ref().is_some_and(|sent| sent.etag.as_str() != current.etag.as_str());
        if !sent_other_spelling {
            return Err(error);
        }

        let credentials = get.recovery.last_credentials.clone();
        self.signed_head =
            Some(SignedHead::new(get.session, get.target, &current, credentials, None, get.form)?);
        Ok(())
    }

    /// Sends the request once. Returns `None` if the object's route changed, so that the request must be resent.
    async fn attempt(&mut self, get: &mut Get<'_>) -> Result<Option<Response>> {
        let &mut Get { source, session, object, range, target, .. } = get;
        let route = source.route(object).await?;
        let is_in_storage = route.as_ref().is_some_and(|route| !route.is_at_hub);
        // If the hub has reported a rate limit, wait until the limit ends. The limit does not apply to its storage.
        if !is_in_storage {
            session.pause.wait().await;
        }

        let credentials = session.credentials.get(&session.dialer).await?;
        get.recovery.last_credentials.clone_from(&credentials);
        let is_signed = credentials.is_some() && !is_in_storage;
        let request = self.signed_request_head(get, credentials, route.clone())?;

        let info = self.request_info(object, range);
        let mut response = self.exchange(session, target, &request, info).await?;
        response.observed.on_response(response.head.status, response.head.request_id());

        if (200..300).contains(&response.head.status) {
            return match get.select_range(&mut response, route.as_deref()).await {
                Ok(()) => Ok(Some(response)),
                Err(error) => Err(response.observed.fail(error)),
            };
        }

        let (head, body, mut observed) = self.finish_error_response(response, session.request_timeout).await;
        let mut error = get.parse_error(&head, body, route.as_deref(), is_signed);

        // Only a request that has a route, and so goes to a hub or a registry, follows redirects.
        if let (Some(route), Some(location), 300..400) = (&route, &head.location, head.status) {
            get.follow_redirect(route, location.expose())?;
            // After too many redirects, fall through and report the last redirect as an error.
            if get.redirects <= MAX_REDIRECTS {
                observed.finish();
                return Ok(None);
            }
        } else if let Some(route) = route
            && route.is_from_redirect
            && get.on_redirect_target_error(&route, &mut error)
        {
            // The address may have expired. Record the failure, and let the caller resend the request.
            observed.fail(Error::Service(Box::new(error)));
            return Ok(None);
        }
        Err(observed.fail(Error::Service(Box::new(error))))
    }

    /// Reads the body of an error response or a redirect, and keeps the connection if it can serve another request.
    async fn finish_error_response(
        &mut self,
        mut response: Response,
        timeout: Duration,
    ) -> (ResponseHead, Vec<u8>, ObservedRequest) {
        let body = error_body(&mut response, timeout).await;
        let Response { stream, head, mut observed } = response;
        observed.on_bytes(body.len() as u64);

        let is_complete = head.error_body_length() == Some(body.len() as u64);
        let is_reusable = is_complete && head.keep_alive;
        self.idle = is_reusable.then_some(stream);
        (head, body, observed)
    }

    /// Builds the whole request head.
    ///
    /// The signature of the previous request is reused if possible. A new signature is needed if the previous one is
    /// too old, or if the object, the clock offset or the access key has changed.
    fn signed_request_head(
        &mut self,
        get: &Get<'_>,
        credentials: Option<Arc<Credentials>>,
        route: Option<Arc<Route>>,
    ) -> Result<Zeroizing<String>> {
        let clock_offset = get.session.clock.offset_seconds();
        let signed_head = match self.signed_head.take() {
            Some(last)
                if last.form == get.form
                    && last.is_valid_for(get.object, credentials.as_ref(), clock_offset, route.as_ref()) =>
            {
                last
            }
            _ => SignedHead::new(get.session, get.target, get.object, credentials, route, get.form)?,
        };
        Ok(self.signed_head.insert(signed_head).request(get.range))
    }

    /// Sends the request and receives the response head, on the idle connection or else on a new one.
    async fn exchange(
        &mut self,
        session: &Session,
        target: &str,
        request: &str,
        info: RequestInfo<'_>,
    ) -> Result<Response> {
        let timeout = session.request_timeout;
        let route = self.signed_head.as_ref().and_then(|head| head.route.as_deref());
        let server = route.map_or_else(|| session.endpoint.authority(), |route| &route.server);

        if let Some(mut stream) = self.idle.take()
            && self.server.as_ref() == Some(server)
            && stream.is_reusable().await
        {
            let mut observed = session.dialer.observer.start(info);
            observed.on_connected(stream.local_address(), self.nic.as_ref());
            match round_trip(&mut stream, target, request, timeout).await {
                Ok(head) => return Ok(Response { stream, head, observed }),
                // The connection failed before any byte of a response arrived, so the server has probably closed the
                // idle connection. Continue with a new connection.
                Err(Error::Transport { source: error, .. })
                    if stream.received.is_empty() && error.kind() != io::ErrorKind::TimedOut =>
                {
                    observed.record_error(&error);
                    tracing::debug!(
                        event = "idle_connection_closed",
                        %error,
                        object = target,
                        "the server closed the keep-alive connection; reconnecting"
                    );
                }
                Err(error) => return Err(observed.fail(error)),
            }
        }

        self.server = Some(server.clone());
        let mut observed = session.dialer.observer.start(info);
        // For a connection to a hub's storage, also tell the dialer which hub the storage belongs to.
        let hub = match route {
            Some(route) if !route.is_at_hub => Some(session.endpoint.authority()),
            _ => None,
        };
        let connected = session.dialer.connect(server, hub, self.nic.as_ref()).await;
        let mut stream = connected.map_err(|error| {
            // The object's URL does not reveal the storage's host, which a firewall may block.
            let target =
                if hub.is_some() { &format!("{target} at {}", server.host_header()) } else { target };
            observed.fail(Error::transport(target, "connecting", error))
        })?;
        observed.on_connected(stream.local_address(), self.nic.as_ref());

        match round_trip(&mut stream, target, request, timeout).await {
            Ok(head) => Ok(Response { stream, head, observed }),
            Err(error) => Err(observed.fail(error)),
        }
    }
}

impl Get<'_> {
    /// Parses the error in a response, and removes the secret parts of `route` from it.
    fn parse_error(
        &self,
        head: &ResponseHead,
        mut body: Vec<u8>,
        route: Option<&Route>,
        is_signed: bool,
    ) -> ServiceError {
        let endpoint = &self.session.endpoint;
        let mut server = endpoint.authority();
        if let Some(route) = route {
            // The body of a redirect contains the next address, which may be a secret.
            body = if head.location.is_some() { Vec::new() } else { route.redact(&body) };
            server = &route.server;
        }

        let proxy = server.forward_proxy();
        let response = ErrorResponse::from_headers(
            endpoint.provider,
            head.status,
            |name| head.header(name),
            proxy,
            &body,
        );
        self.session.service_error("GET", self.target, &response, is_signed)
    }

    /// Follows a redirect from the server of `route`: stores `location` as the object's new route.
    fn follow_redirect(&mut self, route: &Route, location: &str) -> Result<()> {
        // A layer of a container image is checked against its digest before it is used. So a layer may even follow a
        // redirect from https to http.
        let next = if self.object.is_layer() {
            self.session.follow_anywhere(location, &route.server)
        } else {
            self.session.follow(location, &route.server)
        };
        let next = next.map_err(|reason| Error::protocol(self.target, reason))?;

        self.session.routes.for_file(&self.object.key).set(next);
        self.redirects += 1;
        Ok(())
    }

    /// Handles an error from the target of a redirect, and returns whether to resend the request.
    ///
    /// The request is resent once if the address may have expired. This function may also amend `error`, for example
    /// with a hint for the user.
    fn on_redirect_target_error(&mut self, route: &Arc<Route>, error: &mut ServiceError) -> bool {
        let is_in_storage = !route.is_at_hub;
        if is_in_storage {
            // The storage has sent this rate limit, not the hub. Clear `retry_after`, because it would pause all
            // requests to the hub.
            error.retry_after = None;
        }

        if is_in_storage && error.status == 400 && self.object.size > MAX_HUB_HTTP_BYTES {
            let advice = "the hub may serve a file of this size only through Xet: unset HF_HUB_DISABLE_XET, and do \
                          not use a mirror";
            error.wrong_settings.push(advice.to_owned());
            return false;
        }
        // Only certain statuses, such as 403, can mean that the address has expired.
        if !error.is_refused_address() {
            return false;
        }

        self.session.routes.for_file(&self.object.key).forget(route);
        if !self.has_renewed_route {
            self.has_renewed_route = true;
            return true;
        }

        // This is the second refusal. The hub has only just issued this address, so the address cannot have expired.
        // The server is therefore at fault, which counts as an outage. There are two exceptions: the refusal may come
        // from a proxy, or the hub may have rejected its token with status 401.
        let is_token_rejected = !is_in_storage && error.status == 401;
        error.is_outage = !is_token_rejected && !error.is_from_proxy();
        false
    }

    /// Checks a successful response, and skips to the start of the range.
    ///
    /// A server that ignores `Range` sends the whole object. Such a response is accepted only if the object is small,
    /// or if the caller has allowed it. This function then reads and discards the bytes before the range. If the object
    /// continues after the range, the connection is not reused, because those bytes remain unread.
    async fn select_range(&self, response: &mut Response, route: Option<&Route>) -> Result<()> {
        let &Self { object, range, target, .. } = self;
        let Response { head, stream, .. } = response;
        head.check_range(target, object, range, route.map(|route| &*route.pin))?;

        let body_length = if head.is_whole() { object.size } else { range.len() };
        if !head.is_chunked() && stream.received.len() as u64 > body_length {
            return Err(Error::protocol(target, "the response is longer than the requested range"));
        }
        // If the body is exactly the range, there is nothing to skip. Otherwise the body is the whole object.
        if body_length == range.len() {
            return Ok(());
        }

        let caller_accepts_whole = self.accepts_whole && range.end() == object.size;
        let is_small = object.size <= MAX_REPEATED_BYTES;
        if !caller_accepts_whole && !is_small {
            return Err(Error::NoRanges { target: target.to_owned() });
        }
        if range.end() != object.size {
            head.keep_alive = false;
        }
        if range.start() > 0 && head.is_chunked() {
            return Err(Error::protocol(
                target,
                "the server sends the whole file in chunks instead of a range",
            ));
        }

        // Read and discard the bytes before the range.
        let mut missing = range.start();
        let mut discarded = vec![0; 64 << 10];
        while missing > 0 {
            let length = usize::try_from(missing).unwrap_or(usize::MAX).min(discarded.len());
            let received = stream.receive(discarded.get_mut(..length).unwrap_or_default());
            match with_timeout(self.session.request_timeout, received).await {
                Ok(0) => return Err(Error::ShortBody { target: target.to_owned(), missing }),
                Ok(count) => missing -= count as u64,
                Err(error) => return Err(Error::transport(target, "receiving", error)),
            }
        }
        Ok(())
    }
}

/// Fetches the object's digest with a HEAD. Fails if the object is no longer the listed version.
async fn current_digest(source: &dyn HttpSource, listed: &Object, ask: Ask) -> Result<Option<Digest>> {
    let current = source.head(listed, ask).await?;
    if current.etag == listed.etag {
        Ok(current.digest)
    } else {
        Err(source.session().changed(listed, &current))
    }
}

/// Reads as much of an error response's body as possible. A read error is only logged, so that it does not hide the
/// error that the server reported.
async fn error_body(Response { head, stream, .. }: &mut Response, timeout: Duration) -> Vec<u8> {
    let mut body = Vec::new();
    let read = async {
        if !head.is_chunked() {
            body.extend_from_slice(&stream.received.split());
            let length = head.error_body_length().unwrap_or(0).min(MAX_ERROR_BODY);
            let missing = length.saturating_sub(body.len() as u64);
            return (&mut stream.io).take(missing).read_to_end(&mut body).await.map(drop);
        }

        // AWS sends its errors in chunks.
        let mut chunks = ChunkedDecoder::default();
        let mut part = vec![0; 4 << 10];
        while (body.len() as u64) < MAX_ERROR_BODY {
            match chunks.receive(stream, &mut part).await? {
                0 => break,
                count => body.extend_from_slice(part.get(..count).unwrap_or_default()),
            }
        }
        Ok(())
    };

    if let Err(error) = with_timeout(timeout, read).await {
        tracing::debug!(event = "error_body_truncated", %error, "cannot read the whole body of an error response");
    }
    body
}

/// Sends a request and receives a response head, all within `timeout`.
async fn round_trip(
    stream: &mut Stream,
    target: &str,
    request: &str,
    timeout: Duration,
) -> Result<ResponseHead> {
    let send_and_receive = async {
        let head = stream.round_trip(request.as_bytes(), MAX_HEAD, response::parse_final).await?;
        head.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    };
    let result = with_timeout(timeout, send_and_receive).await;
    result.map_err(|error| {
        // `InvalidData` after some bytes have arrived means that those bytes are not a valid response head.
        if error.kind() == io::ErrorKind::InvalidData && !stream.received.is_empty() {
            Error::protocol(target, error.to_string())
        } else {
            Error::transport(target, "receiving the response head", error)
        }
    })
}
