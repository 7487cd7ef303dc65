//! Client: resolved settings, shared credentials and clock, and requests for listings and metadata. Those requests
//! are retried here, on the schedules of `retry`. `AuthRecovery` corrects clock skew and renews rejected credentials,
//! and signs for the right region, once per request, for these requests and for the data path.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use tokio::sync::OnceCell;
use zeroize::Zeroizing;

use super::clock::ServerClock;
use super::config::Config;
use super::credentials::{CredentialCache, Credentials, InstanceRole};
use super::dial::Dialer;
use super::dialect::Dialect;
use super::endpoint::Endpoint;
use super::error::{Error, ErrorResponse, ServiceError, sanitize_for_log};
use super::http::{self, Limits, Response};
use super::hub::{Hub, MAX_REDIRECTS, Route};
use super::list::{ListedObject, ObjectFilter};
use super::object_headers::{EC_HEADERS, REGION_HEADER, RETRY_HEADERS};
use super::proxy::Proxy;
use super::request_observer::{Observers, Operation, RequestInfo, RequestObserver};
use super::retry::RetryState;
use super::sign::{self, Header};
use super::{object_headers, tls, uri};
use ossc_base::{ETag, Object, Polynomial, error_chain, millis};
use ossc_telemetry::metrics;

/// Largest response body, bytes: 1000 keys of 1024 bytes, percent-encoded, with their metadata, are under 5 MiB.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Header that asks S3 for the checksums of an object. Some stores refuse it (github.com/ClickHouse/ClickHouse/pull/107318).
pub(super) const CHECKSUM_MODE: (&str, &str) = ("x-amz-checksum-mode", "ENABLED");
/// How often a request is sent again because a hub had reached its limit.
const MAX_WAITS: u32 = 3;
/// Replaces the proxy's address in messages, because it may contain a password.
const REDACTED: &str = "***";

/// Lists objects, reads their metadata and makes connections. Cheap to clone; shared by all workers.
#[derive(Debug, Clone)]
pub struct Client {
    /// The first source of the model.
    pub(super) inner: Arc<ClientInner>,
    /// The others.
    pub(super) more: Arc<[Arc<ClientInner>]>,
}

/// One source of a model. All clones and connections of a client share it.
#[derive(Debug)]
pub(super) struct ClientInner {
    pub(super) endpoint: Endpoint,
    /// The repository, if the source is a hub.
    pub(super) hub: Option<Arc<Hub>>,
    /// Bucket or repository, as in URLs.
    pub(super) bucket: String,
    pub(super) prefix: String,
    /// Selects the objects to list.
    pub(super) filter: ObjectFilter,
    /// The requester pays for what the bucket sends.
    is_requester_pays: bool,
    /// Sign with V1 even if the region is known.
    pub(super) is_signature_v1: bool,
    /// Whether a HEAD, and a GET of a whole object, ask for its checksums.
    pub(super) asks_for_checksum: AtomicBool,
    pub(super) clock: ServerClock,
    pub(super) credentials: CredentialCache,
    pub(super) dialer: Dialer,
    /// Silence of the server after which a request fails.
    pub(super) request_timeout: Duration,
    /// Names the region of this machine.
    pub(super) metadata_service: Option<InstanceRole>,
    /// Set once region and addressing style have been discovered.
    pub(super) discovery: OnceCell<()>,
}

impl Client {
    /// Resolves the settings. Sends nothing; reads the trust stores if TLS is needed.
    pub fn new(config: Config) -> Result<Self, Error> {
        Self::with_observers(config, Observers::default())
    }

    /// Like [`Client::new`]; `observers` record each request.
    pub fn with_observers(config: Config, observers: Observers) -> Result<Self, Error> {
        let observer = RequestObserver::new(observers, &config.sources);
        Ok(Self { inner: Arc::new(ClientInner::new(config, observer)?), more: Arc::default() })
    }

    /// Adds sources, whose objects belong to the same model.
    pub fn with_sources(mut self, configs: &[Config]) -> Result<Self, Error> {
        let observer = &self.inner.dialer.observer;
        let source = |config: &Config| ClientInner::new(config.clone(), Arc::clone(observer)).map(Arc::new);
        self.more = configs.iter().map(source).collect::<Result<_, _>>()?;
        Ok(self)
    }

    /// Metrics of the requests of this client and its connections.
    #[must_use]
    pub fn metrics(&self) -> metrics::RequestMetrics {
        self.inner.dialer.observer.metrics.clone()
    }

    /// Current metadata of a listed object, with its checksum if the store has one.
    pub async fn head(&self, object: &Object) -> Result<Object, Error> {
        let source = self.source_of(object);
        if source.hub.is_some() {
            // Files of a hub are listed with the ids of their versions.
            return Ok(object.clone());
        }
        let current = source.head(&object.key).await?;
        Ok(Object { source: object.source, ..current })
    }

    /// The source of an object that this client has listed.
    pub(super) fn source_of(&self, object: &Object) -> &Arc<ClientInner> {
        let index = usize::from(object.source.0).checked_sub(1);
        index.and_then(|index| self.more.get(index)).unwrap_or(&self.inner)
    }
}

impl ClientInner {
    fn new(config: Config, observer: Arc<RequestObserver>) -> Result<Self, Error> {
        let endpoint = Endpoint::from_config(&config)?;
        let proxy = config.proxy.as_ref().map(Proxy::parse).transpose();
        let proxy = proxy.map_err(|reason| Error::setting("origin proxy", REDACTED, reason))?;
        let endpoint = endpoint.with_proxy(proxy.map(Arc::new));
        let base = uri::split_address(config.endpoint.trim()).1.trim_end_matches('/');
        let hub = Hub::from_config(&config, base).map(Arc::new);
        // A hub may redirect to an https address.
        let tls = if endpoint.authority().tls || config.credentials.needs_tls() || hub.is_some() {
            Some(tls::client_config(config.ca_file.as_deref())?)
        } else {
            None
        };
        let filter = ObjectFilter::new(&config.include, &config.exclude)?;
        let provider = endpoint.provider;
        let asks_for_checksum = provider.dialect == Dialect::S3 && provider.polynomial == Polynomial::Nvme;
        let clock = ServerClock::default();
        let bucket = config.bucket_with_revision();
        let credentials = CredentialCache::new(config.credentials, clock.clone());
        let Config { prefix, sources, request_timeout, metadata_service, .. } = config;
        let dialer = Dialer::new(tls, sources, observer);
        Ok(Self {
            endpoint,
            hub,
            bucket,
            prefix,
            filter,
            is_requester_pays: config.request_payer,
            is_signature_v1: config.signature_v1,
            asks_for_checksum: asks_for_checksum.into(),
            clock,
            credentials,
            dialer,
            request_timeout,
            metadata_service,
            discovery: OnceCell::new(),
        })
    }

    /// `oss://bucket/key`, for messages.
    pub(super) fn object_url(&self, key: &str) -> String {
        format!("{}://{}/{}", self.endpoint.provider.scheme, self.bucket, sanitize_for_log(key))
    }

    /// The region to sign for; None = it is unknown, or the signature needs none.
    fn signing_region(&self) -> Option<&str> {
        self.endpoint.region().filter(|_| !self.is_signature_v1)
    }

    /// `headers`, that of a requester who pays, and those that sign the request.
    pub(super) fn signed_headers(
        &self,
        method: &str,
        key: &str,
        query: &[(&str, &str)],
        headers: &[(&'static str, &str)],
        credentials: Option<&Credentials>,
    ) -> Result<Vec<Header>, Error> {
        let dialect = self.endpoint.provider.dialect;
        let mut headers = headers.to_vec();
        if self.is_requester_pays {
            let name = match dialect {
                Dialect::Oss => "x-oss-request-payer",
                _ => "x-amz-request-payer",
            };
            headers.push((name, "requester"));
        }
        let mut signed: Vec<Header> =
            headers.iter().map(|(name, value)| (*name, Zeroizing::new((*value).to_owned()))).collect();
        if let Some(credentials) = credentials {
            let (host, path) =
                (self.endpoint.authority().host_header(), self.endpoint.path(&self.bucket, key));
            let (bucket, host, path, headers) =
                (self.bucket.as_str(), host.as_str(), path.as_str(), &headers);
            let request = sign::Request { method, bucket, key, host, path, query, headers };
            signed.extend(sign::sign(
                dialect,
                self.signing_region(),
                &request,
                credentials,
                self.clock.now(),
            )?);
        }
        Ok(signed)
    }

    /// The error for an object that has another ETag now.
    pub(super) fn changed(&self, object: &Object, found: &ETag) -> Error {
        let (expected, found) = (object.etag.to_string(), found.to_string());
        Error::Changed { target: self.object_url(&object.key), expected, found }
    }

    /// Name of an object below the prefix. If the prefix is the key of the object itself: the last part of the key.
    pub(super) fn name<'a>(&self, key: &'a str) -> &'a str {
        let prefix = self.prefix.as_str();
        let below = key.strip_prefix(prefix);
        let is_directory = prefix.is_empty() || prefix.ends_with('/');
        let name = if is_directory { below } else { below.and_then(|rest| rest.strip_prefix('/')) };
        name.unwrap_or_else(|| key.rsplit('/').next().unwrap_or(key))
    }

    /// Metadata of one object.
    pub(super) async fn head(&self, key: &str) -> Result<Object, Error> {
        Ok(self.head_with_attributes(key).await?.object)
    }

    /// Metadata of one object, with the attributes that a listing has. For a symbolic link: those of its target.
    pub(super) async fn head_with_attributes(&self, key: &str) -> Result<ListedObject, Error> {
        let asks_for_checksum = self.asks_for_checksum.load(Ordering::Relaxed);
        let headers: &[_] = if asks_for_checksum { &[CHECKSUM_MODE] } else { &[] };
        let mut response = self.request(Method::HEAD, key, &[], headers).await;
        let is_refused = |error: &Error| error.service().is_some_and(|service| service.status == 400);
        if asks_for_checksum && response.as_ref().is_err_and(is_refused) {
            response = self.request(Method::HEAD, key, &[], &[]).await;
            self.asks_for_checksum.fetch_and(response.is_err(), Ordering::Relaxed);
        }
        let response = response?;
        let polynomial = self.endpoint.provider.polynomial;
        let mut object = object_headers::from_head(key, self.name(key), &response, polynomial)
            .map_err(|reason| Error::protocol(&self.object_url(key), reason))?;
        let is_symlink = object_headers::is_symlink(&response);
        if is_symlink {
            object.digest = self.symlink_target_crc64(&object).await.map(|crc64| object.digest_of(crc64));
        }
        let class = response.any_header(&["x-oss-storage-class", "x-amz-storage-class"]).unwrap_or_default();
        let restore = response.any_header(&["x-oss-restore", "x-amz-restore"]);
        // The response does not say whether a link's target is restored.
        let is_archived = !is_symlink && object_headers::is_archived(class, restore);
        Ok(ListedObject { object, is_symlink, is_archived })
    }

    /// Checksum of a symbolic link's target, which a HEAD of the link does not return. None if the credentials may not
    /// read the target by its own key.
    async fn symlink_target_crc64(&self, link: &Object) -> Option<u64> {
        let response = self.request(Method::GET, &link.key, &[("symlink", "")], &[]).await.ok()?;
        let key = uri::decode(response.header("x-oss-symlink-target")?)?;
        let response = self.request(Method::HEAD, &key, &[], &[]).await.ok()?;
        let target = object_headers::from_head(&key, &key, &response, link.polynomial).ok()?;
        // The link may have another target by now.
        target.crc64().filter(|_| target.etag == link.etag)
    }

    /// [`Self::send`] for a bucket or its object.
    pub(super) async fn request(
        &self,
        method: Method,
        key: &str,
        query: &[(&str, &str)],
        headers: &[(&'static str, &str)],
    ) -> Result<Response, Error> {
        self.send(&ControlRequest { method, key, query, headers, hub_target: None }).await
    }

    /// Sends a request until it succeeds (200), or until a retry cannot help.
    pub(super) async fn send(&self, request: &ControlRequest<'_>) -> Result<Response, Error> {
        let mut recovery = AuthRecovery::default();
        let mut retry = RetryState::default();
        let mut attempt = 0;
        loop {
            attempt += 1;
            let error = match self.attempt(request, attempt, &mut recovery).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if recovery.recover(self, &error).await {
                continue;
            }
            let Some(wait) = retry.next_delay(&error, fastrand::f64()) else { return Err(error) };
            tracing::warn!(
                event = "control_request_failed",
                error = error_chain(&error),
                wait_ms = millis(wait),
                "a listing or metadata request failed; trying again"
            );
            tokio::time::sleep(wait).await;
            // A later attempt may recover again: one server with a wrong clock must not fail all attempts that follow.
            recovery = AuthRecovery::default();
        }
    }

    /// Sends a request once.
    pub(super) async fn attempt(
        &self,
        request: &ControlRequest<'_>,
        attempt: u32,
        recovery: &mut AuthRecovery,
    ) -> Result<Response, Error> {
        let &ControlRequest { ref method, key, query, headers, hub_target } = request;
        self.wait_for_hub().await;
        let credentials = self.credentials.get(&self.dialer).await?;
        recovery.last_credentials.clone_from(&credentials);
        let operation = if *method == Method::HEAD { "HEAD" } else { "GET" };
        let headers = self.signed_headers(operation, key, query, headers, credentials.as_deref())?;
        let headers: Vec<(&str, &str)> =
            headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let path = || self.endpoint.path(&self.bucket, key);
        let target = match hub_target {
            Some(target) => target.to_owned(),
            None if query.is_empty() => path(),
            None => format!("{}?{}", path(), uri::query(query)),
        };
        let prefix = query.iter().find(|(name, _)| *name == "prefix").map_or(key, |(_, prefix)| prefix);
        let kind = if key.is_empty() { Operation::List } else { Operation::Head };
        let request = http::Request {
            method: method.clone(),
            authority: self.endpoint.authority(),
            target: &target,
            headers: &headers,
            body: Bytes::new(),
            info: RequestInfo::control(kind, prefix, attempt),
        };
        let url = self.object_url(prefix);
        // Stores answer in milliseconds, and a page of 1000 keys is a megabyte at most.
        let limits = Limits { timeout: self.request_timeout * 3 / 2, max_body_bytes: MAX_RESPONSE_BYTES };
        let mut response = http::exchange(&self.dialer, request, limits)
            .await
            .map_err(|error| Error::transport(&url, operation, error))?;
        let is_redirect = hub_target.is_some() && (300..400).contains(&response.status);
        if response.status == 200 || is_redirect {
            return Ok(response);
        }
        let error_response = ErrorResponse {
            provider: self.endpoint.provider,
            status: response.status,
            request_id: response.request_id(),
            ec: response.any_header(&EC_HEADERS),
            retry_after: response.any_header(&RETRY_HEADERS),
            err: response.header("x-oss-err"),
            date: response.header("date"),
            region: response.header(REGION_HEADER),
            proxy: self.endpoint.authority().forward_proxy(),
            body: &response.body,
        };
        let mut error = ServiceError::new(operation, &url, &error_response);
        let is_oss = self.endpoint.provider.dialect == Dialect::Oss;
        error.is_signed_v1 = is_oss && credentials.is_some() && self.signing_region().is_none();
        error.wrong_setting = self.endpoint.advice_on_setting(&self.bucket, &error.code, &error.ec);
        Err(response.observed.fail(Error::Service(Box::new(error))))
    }
}

/// A small request: for a listing, for metadata, or for the address of a file.
#[derive(Debug)]
pub(super) struct ControlRequest<'a> {
    pub(super) method: Method,
    /// Key of the object; "" for the bucket.
    pub(super) key: &'a str,
    pub(super) query: &'a [(&'a str, &'a str)],
    pub(super) headers: &'a [(&'static str, &'a str)],
    /// Path and query of a request to a hub, whose redirects are no errors; None for a bucket.
    pub(super) hub_target: Option<&'a str>,
}

/// Corrects clock skew and region and renews rejected credentials and addresses, each once per attempt of a request.
#[derive(Debug, Default)]
pub(super) struct AuthRecovery {
    /// Credentials of the last attempt.
    pub(super) last_credentials: Option<Arc<Credentials>>,
    /// Signed address of the last attempt; None if it went to the hub or to a bucket.
    pub(super) signed_route: Option<Arc<Route>>,
    has_renewed_route: bool,
    /// Number of redirects by a hub that the data path has followed.
    pub(super) redirects: u32,
    /// The last response was such a redirect.
    pub(super) is_redirected: bool,
    /// Number of responses of a hub that had reached its limit.
    waits: u32,
    has_corrected_clock: bool,
    has_corrected_region: bool,
    has_renewed_credentials: bool,
}

impl AuthRecovery {
    /// Whether the cause of `error` was corrected, so that the request should be signed and sent again.
    pub(super) async fn recover(&mut self, client: &ClientInner, error: &Error) -> bool {
        let Some(service) = error.service() else { return false };
        if std::mem::take(&mut self.is_redirected) {
            self.redirects += 1;
            return self.redirects <= MAX_REDIRECTS;
        }
        if let (Some(hub), Some(wait)) = (&client.hub, service.retry_after)
            && self.signed_route.is_none()
            && self.waits < MAX_WAITS
        {
            self.waits += 1;
            hub.pause(wait);
            return true;
        }
        if service.is_refused_address()
            && !self.has_renewed_route
            && let Some(route) = self.signed_route.take()
        {
            self.has_renewed_route = true;
            client.forget_route(&route);
            return true;
        }
        if let Some(text) = service.string_to_sign() {
            tracing::debug!(
                event = "signature_mismatched",
                string_to_sign = text,
                object = service.target,
                "the signature does not match; string_to_sign is the text that the store signed"
            );
        }
        // The response to a HEAD does not say why.
        let is_clock_wrong = || {
            service.is_unexplained_refusal()
                && service.date.as_deref().is_some_and(|date| client.clock.is_skewed_from(date))
        };
        if !self.has_corrected_clock && (service.is_clock_skewed() || is_clock_wrong()) {
            self.has_corrected_clock = true;
            return service.date.as_deref().is_some_and(|date| client.clock.sync_to_date_header(date));
        }
        if service.is_wrong_region() && !self.has_corrected_region {
            self.has_corrected_region = true;
            let Some(region) = service.region.as_deref() else { return false };
            tracing::info!(
                event = "region_corrected",
                region,
                "signing requests for the region that the store names"
            );
            return client.endpoint.set_region(&client.bucket, region);
        }
        if error.is_expired_credentials() && !self.has_renewed_credentials {
            self.has_renewed_credentials = true;
            let Some(used) = &self.last_credentials else { return false };
            return client.credentials.renew_rejected(used, &client.dialer).await;
        }
        false
    }
}
