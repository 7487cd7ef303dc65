//! Builds the signed head of a GET once, and reuses it for many ranges.
//!
//! A download sends many requests for the same object, and they differ only in `Range`. That header is not signed, so
//! one signature serves all of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

use crate::credentials::Credentials;
use crate::error::{Error, Result};
use crate::response::parse_etag;
use crate::route::Route;
use crate::session::{Headers, Session};
use ossc_base::{ByteRange, ETag, Object};
use ossc_http::AGENT;
use ossc_http::proxy::Proxy;

/// How long a signature is reused. This is well below the 15 minutes for which OSS and S3 accept a signature
/// (`RequestTimeTooSkewed`).
const SIGNATURE_TTL: Duration = Duration::from_secs(5 * 60);

/// The form of a GET: whether it has a `Range` header, and which extra headers it carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Form {
    /// Whether the request asks for the whole object, and so has no `Range` header.
    pub(super) is_whole: bool,
    /// The extra headers that the source wants, such as a header that asks for checksums.
    pub(super) headers: Headers,
}

/// A signed request head, without `Range`, for one version of an object.
pub(super) struct SignedHead {
    key: String,
    pub(super) etag: ETag,
    credentials: Option<Arc<Credentials>>,
    /// The offset between the server's clock and the local clock at the time of signing, in seconds.
    clock_offset: i64,
    /// The address of the file, if the source is a hub (such as Hugging Face) or a container registry.
    pub(super) route: Option<Arc<Route>>,
    pub(super) form: Form,
    signed_at: Instant,
    /// The text of the request up to the `Range` header. It is wiped on drop, because it may contain a token.
    text: Zeroizing<String>,
}

impl SignedHead {
    pub(super) fn new(
        session: &Session,
        target: &str,
        object: &Object,
        credentials: Option<Arc<Credentials>>,
        route: Option<Arc<Route>>,
        form: Form,
    ) -> Result<Self> {
        let etag = parse_etag(object.etag.as_str())
            .ok_or_else(|| Error::protocol(target, "the object has no usable ETag"))?;

        let clock_offset = session.clock.offset_seconds();
        // Send credentials only to the source itself. A model hub may redirect to a presigned address on a storage
        // server. That address needs no token, and the hub's token must not reach that server.
        let is_storage_server = route.as_ref().is_some_and(|route| !route.is_at_hub);
        let signing_credentials = if is_storage_server { None } else { credentials.as_deref() };
        let headers = session.signed_headers("GET", &object.key, &[], form.headers, signing_credentials)?;
        let (server, path) = match &route {
            Some(route) => (&route.server, route.target()),
            None => (session.endpoint.authority(), &*session.target(&object.key, &[], signing_credentials)?),
        };

        // `If-Match` makes the server refuse the request if the object has changed. The ETag of the response is checked
        // in any case, so the header can be omitted where it does harm:
        //
        // - For a file of a hub or a registry (which has a `route`). A hub lists another ETag than its storage has, and
        //   caches respond to `If-Match` with the whole file.
        // - For a weak ETag, which never satisfies `If-Match`.
        let if_match =
            if route.is_some() || etag.is_weak() { String::new() } else { format!("if-match: {etag}\r\n") };
        let path = server.request_target(path);
        let host = server.host_header();
        let mut text = Zeroizing::new(format!(
            "GET {path} HTTP/1.1\r\nhost: {host}\r\nuser-agent: {AGENT}\r\naccept-encoding: identity\r\n{if_match}"
        ));

        let headers = headers.iter().map(|(name, value)| (*name, value.as_str()));
        let proxy_authorization = server.forward_proxy().and_then(Proxy::authorization);
        let proxy_authorization = proxy_authorization.map(|value| ("proxy-authorization", value));
        for (name, value) in headers.chain(proxy_authorization) {
            text.push_str(&format!("{name}: {value}\r\n"));
        }

        Ok(Self {
            key: object.key.clone(),
            etag,
            credentials,
            clock_offset,
            route,
            form,
            signed_at: Instant::now(),
            text,
        })
    }

    /// Builds the request for a range. A request for the whole object omits `Range`, because S3 sends checksums only
    /// without that header (docs.aws.amazon.com "Checking object integrity").
    pub(super) fn request(&self, range: ByteRange) -> Zeroizing<String> {
        let text = &*self.text;
        let first = range.start();
        // An HTTP range includes its last byte, whereas `range.end()` is exclusive.
        let last = range.end().saturating_sub(1);
        Zeroizing::new(if self.form.is_whole {
            format!("{text}\r\n")
        } else {
            format!("{text}range: bytes={first}-{last}\r\n\r\n")
        })
    }

    /// Whether this head can be reused. It must be recent, and must have been signed for the same object, credentials,
    /// clock offset and route.
    pub(super) fn is_valid_for(
        &self,
        object: &Object,
        credentials: Option<&Arc<Credentials>>,
        clock_offset: i64,
        route: Option<&Arc<Route>>,
    ) -> bool {
        // Comparing pointers is enough, because renewed credentials and new routes are new allocations.
        let same_credentials = self.credentials.as_ref().map(Arc::as_ptr) == credentials.map(Arc::as_ptr);
        let same_route = self.route.as_ref().map(Arc::as_ptr) == route.map(Arc::as_ptr);
        same_credentials
            && same_route
            && self.key == object.key
            && self.etag == object.etag
            && self.clock_offset == clock_offset
            && self.signed_at.elapsed() < SIGNATURE_TTL
    }
}
