//! Reads a model from a bucket of Amazon S3 or a compatible store.
//!
//! The code for HTTP requests is shared with other kinds of stores. This file adds what is special about S3: how to
//! sign a request, how to find the bucket's region, and how to get an object's digest.
//!
//! Stores report checksums in one of two ways. Some send a CRC-64/XZ with every response. The others follow S3: they
//! send a checksum only on request, and it is usable only in a response about the whole object. The second kind has
//! `Polynomial::Nvme` in its provider settings, after S3's CRC-64/NVME.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use async_trait::async_trait;
use hyper::Method;

use super::checksums::{Offered, offered};
use super::endpoint::resolve;
use super::parts::{self, PartRequests};
use super::stores::DEFAULT_REGION;
use crate::config::SourceConfig;
use crate::credentials::Credentials;
use crate::endpoint::Endpoint;
use crate::error::{Error, REGION_HEADER, Result};
use crate::http_source::{Ask, Coverage, DigestAnswer, HeaderLookup, HttpSource, crc64_xz};
use crate::list::choose::Selection;
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::session::{Headers, Session, Signer};
use crate::sign::{Header, UnsignedRequest, v4};
use crate::source::Source;
use crate::sources::bucket::head;
use crate::sources::bucket::listing::{self, Bucket};
use crate::sources::bucket::page::Paging;
use ossc_base::{Digest, Object, Polynomial};
use ossc_http::address::is_host_name;
use ossc_http::request_observer::RequestObserver;

/// The header that asks the store to send an object's checksums. Some stores reject it
/// (github.com/ClickHouse/ClickHouse/pull/107318).
const CHECKSUM_MODE: Headers = &[("x-amz-checksum-mode", "ENABLED")];

#[derive(Debug)]
struct S3Signer {
    /// Whether requests declare that the requester pays for them, rather than the bucket's owner.
    is_requester_pays: bool,
}

#[derive(Debug)]
struct S3Bucket {
    session: Arc<Session>,
    /// Whether requests send `CHECKSUM_MODE`. This is cleared once the store has rejected that header.
    asks_for_checksum: AtomicBool,
    /// Finds the sizes of the parts of a multipart upload, which are needed to verify its checksum.
    parts: PartRequests,
}

pub(super) fn open(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Source> {
    let endpoint = resolve(&config.endpoint, &config.bucket, config.addressing, config.region.as_deref())?;
    at(endpoint, config, observer)
}

/// Opens the bucket at a resolved endpoint.
pub(crate) fn at(
    endpoint: Endpoint,
    config: &SourceConfig,
    observer: Arc<RequestObserver>,
) -> Result<Source> {
    // Only a store with S3's kind of checksums must be asked to send them.
    let asks_for_checksum = AtomicBool::new(endpoint.provider.polynomial == Polynomial::Nvme);
    let session = config.session(endpoint, S3Signer { is_requester_pays: config.request_payer }, observer)?;
    let session = Arc::new(session);
    Ok(Source::Http(Box::new(S3Bucket {
        parts: PartRequests::new(Arc::clone(&session)),
        session,
        asks_for_checksum,
    })))
}

impl Signer for S3Signer {
    fn headers(&self) -> Headers {
        if self.is_requester_pays { &[("x-amz-request-payer", "requester")] } else { &[] }
    }

    fn sign(
        &self,
        request: &UnsignedRequest<'_>,
        region: Option<&str>,
        credentials: &Credentials,
        now: SystemTime,
    ) -> Result<Vec<Header>> {
        // A bearer token, such as Google's, is sent as it is. An access key signs the request.
        match credentials.bearer_token() {
            Some(_) => Ok(vec![credentials.authorization()]),
            None => v4::sign(&v4::S3, request, region.unwrap_or(DEFAULT_REGION), credentials, now),
        }
    }
}

#[async_trait]
impl HttpSource for S3Bucket {
    fn session(&self) -> &Session {
        &self.session
    }

    async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        listing::list(self, filter).await
    }

    /// Discovers the bucket's region if it is not known yet. Returns false if the discovery must be retried.
    async fn locate(&self) -> bool {
        self.session.endpoint.region().is_some() || discover_region(&self.session).await
    }

    async fn head(&self, object: &Object, ask: Ask) -> Result<Object> {
        Ok(self.describe(&object.key, Some(object.size), ask).await?.object)
    }

    fn get_headers(&self, coverage: Coverage) -> Headers {
        let is_whole = coverage == Coverage::Whole;
        if is_whole && self.asks_for_checksum.load(Ordering::Relaxed) { CHECKSUM_MODE } else { &[] }
    }

    fn on_refused_headers(&self) {
        self.asks_for_checksum.store(false, Ordering::Relaxed);
    }

    /// Whether getting the digest takes a request of its own, as it does with S3's kind of checksums.
    ///
    /// The response to a ranged GET may contain such a checksum too, but it might cover only one part of the object.
    fn needs_digest_request(&self) -> bool {
        self.session.endpoint.provider.polynomial == Polynomial::Nvme
    }

    fn digest_in(&self, header: HeaderLookup<'_>, is_whole: bool) -> DigestAnswer {
        if !self.needs_digest_request() {
            return DigestAnswer::Final(crc64_xz(header));
        }
        if !is_whole {
            return DigestAnswer::Unknown;
        }

        match offered(header).into_iter().next() {
            Some(Offered::Whole(digest)) => DigestAnswer::Final(Some(digest)),
            // A composite checksum is computed from the checksums of the parts of a multipart upload. It is usable only
            // with the sizes of the parts, and finding those sizes takes further requests.
            Some(Offered::Composite(..)) => DigestAnswer::Unknown,
            None => DigestAnswer::Final(None),
        }
    }
}

impl Bucket for S3Bucket {
    const PAGING: Paging = Paging::Plain;

    async fn stat(&self, key: &str) -> Result<ListedObject> {
        self.describe(key, None, Ask::FirstAndLast).await
    }

    async fn first_stat(&self, key: &str) -> Result<ListedObject> {
        let found = self.stat(key).await;
        if !has_status(&found, &[400, 403]) {
            return found;
        }

        // The cause may be a wrong clock or region, but the response to a HEAD carries no error code that would say so.
        // Request a listing and ignore its result: its error response has a code, from which the session corrects the
        // clock or the region. Then repeat the HEAD.
        listing::list_one(self, key).await;
        self.stat(key).await
    }
}

impl S3Bucket {
    /// Fetches an object's metadata with a HEAD. If the object has a composite checksum, which is computed from the
    /// checksums of its parts, this function sends further HEADs to find the sizes of the parts.
    async fn describe(&self, key: &str, listed_size: Option<u64>, ask: Ask) -> Result<ListedObject> {
        let headers = self.get_headers(Coverage::Whole);
        let mut response = self.session.request(Method::HEAD, key, &[], headers).await;
        // Status 400 may mean that the store rejects the header that asks for checksums. Try again without it.
        if !headers.is_empty() && has_status(&response, &[400]) {
            response = self.session.request(Method::HEAD, key, &[], &[]).await;
            // If the request succeeded without the header, stop sending the header.
            if response.is_ok() {
                self.asks_for_checksum.store(false, Ordering::Relaxed);
            }
        }
        let response = response?;

        let mut found = head::parse(&self.session, key, listed_size, &response)?;
        found.object.digest = if self.needs_digest_request() {
            let checksums = offered(&|name| response.header(name));
            self.first_usable(&checksums, &found.object, ask).await
        } else {
            crc64_xz(&|name| response.header(name))
        };
        Ok(found)
    }

    /// Chooses the checksum that verifies `object`. A composite one is usable only with the sizes of its parts.
    async fn first_usable(&self, checksums: &[Offered], object: &Object, ask: Ask) -> Option<Digest> {
        // All composite checksums of an object have the same parts, so the store is asked only once.
        if let Some(Offered::Composite(digest, count)) = checksums.first()
            && let Some(digest) = self.parts.ask(object, digest, *count, ask).await
        {
            return Some(digest);
        }

        let whole = |checksum: &Offered| match checksum {
            Offered::Whole(digest) => Some(digest.clone()),
            Offered::Composite(..) => None,
        };
        let guessed = |checksum: &Offered| match checksum {
            Offered::Whole(_) => None,
            Offered::Composite(digest, count) => parts::guess(digest.clone(), object.size, *count),
        };
        checksums.iter().find_map(whole).or_else(|| checksums.iter().find_map(guessed))
    }
}

fn has_status<T>(result: &Result<T>, statuses: &[u16]) -> bool {
    result.as_ref().err().and_then(Error::service).is_some_and(|error| statuses.contains(&error.status))
}

/// Asks for the bucket's region with an unsigned HEAD.
///
/// The store states the region even if it refuses access. Returns whether a region was set. The result is `false` if
/// the store is unreachable, or answers with a server error and no region.
async fn discover_region(session: &Session) -> bool {
    let Ok(response) = session.probe(&session.endpoint.path(""), session.request_timeout).await else {
        return false;
    };
    let region = response.header(REGION_HEADER).filter(|region| is_host_name(region));
    tracing::debug!(event = "region_discovered", region, "the store returned the bucket's region");

    match region {
        Some(region) => session.endpoint.set_region(region),
        None if response.status < 500 => session.endpoint.set_region(DEFAULT_REGION),
        // A server error says nothing about the region.
        None => false,
    }
}
