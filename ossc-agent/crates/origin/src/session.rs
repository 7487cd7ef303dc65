//! Signs, sends and retries the requests for listings and metadata.
//!
//! All connections to one source, such as a bucket, share a `Session`. Before a request counts as failed,
//! `AuthRecovery` tries to remove the cause: it corrects a wrong clock or a wrong region, and renews rejected
//! credentials. The requests for object data (module `connection`) use `AuthRecovery` too.
//!
//! A hub may redirect the request for a file to its [storage](crate::route).

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::Method;
use zeroize::Zeroizing;

use super::clock::ServerClock;
use super::credentials::Credentials;
use super::credentials::cache::CredentialCache;
use super::endpoint::Endpoint;
use super::error::{Error, ErrorResponse, Result, ServiceError, SizeAndTime, sanitize_for_log};
use super::pause::Pause;
use super::provider::Reaction;
use super::response::is_same_second;
use super::route::{Route, Routes};
use super::sign::{self, Header};
use ossc_base::{Backoff, ByteSize, Object, ThrottleBackoff, error_chain, millis};
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::exchange::{self, Limits, Response};
use ossc_http::proxy::Proxy;
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::uri;

/// Maximum size of a response body in bytes. A listing page with 1000 percent-encoded keys of 1024 bytes, and with
/// their metadata, is smaller than 5 MiB.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Maximum number of times that one request is paused and resent because it has hit a hub's rate limit.
const MAX_WAITS: u32 = 3;

/// Headers with fixed values.
pub(crate) type Headers = &'static [(&'static str, &'static str)];

/// Authenticates the requests of one kind of source.
pub(crate) trait Signer: Debug + Send + Sync {
    /// Headers that are added to every request, even to an anonymous request.
    fn headers(&self) -> Headers {
        &[]
    }

    /// The headers that sign a request.
    fn sign(
        &self,
        request: &sign::UnsignedRequest<'_>,
        region: Option<&str>,
        credentials: &Credentials,
        now: SystemTime,
    ) -> Result<Vec<Header>>;

    /// Returns the path and query to send. A signer that puts its signature into the URL adds it here.
    fn sign_target(&self, target: &str, _: Option<&Credentials>, _now: SystemTime) -> Result<String> {
        Ok(target.to_owned())
    }

    /// Returns hints for this error. Each hint names a setting that is probably wrong, and says how to correct it.
    fn wrong_settings(&self, _: &Endpoint, _: &ServiceError, _is_signed: bool) -> Vec<String> {
        Vec::new()
    }
}

/// Everything that a request to one source needs.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) endpoint: Endpoint,
    /// The proxy from the settings, as opposed to a proxy from the environment variables.
    pub(crate) proxy: Option<Arc<Proxy>>,
    /// The part of the source's URL that selects its objects: a common prefix of their keys, or the key of one object.
    pub(crate) prefix: String,
    /// Query parameters that are added to every request.
    pub(crate) query: Vec<(&'static str, String)>,
    pub(crate) signer: Box<dyn Signer>,
    /// The server's time, which is used for signatures because the local clock may be wrong.
    pub(crate) clock: ServerClock,
    pub(crate) credentials: CredentialCache,
    pub(crate) dialer: Dialer,
    /// The download address of each file of a hub or registry.
    pub(crate) routes: Routes,
    /// How long the server may stay silent before a request fails.
    pub(crate) request_timeout: Duration,
    /// Delays all requests after the server has rejected one because of its rate limit.
    pub(crate) pause: Pause,
}

impl Session {
    /// Returns the URL of an object for use in messages, such as `oss://bucket/key`.
    pub(crate) fn object_url(&self, key: &str) -> String {
        let Endpoint { provider, bucket, .. } = &self.endpoint;
        format!("{}://{bucket}/{}", provider.scheme, sanitize_for_log(key))
    }

    /// The error for a listing below `prefix` that cannot be used.
    pub(crate) fn bad_listing(&self, prefix: &str, reason: &str) -> Error {
        Error::Listing { target: self.object_url(prefix), reason: sanitize_for_log(reason) }
    }

    /// Sends an unsigned HEAD, which needs no permission.
    pub(crate) async fn probe(&self, target: &str, timeout: Duration) -> io::Result<Response> {
        let authority = self.endpoint.authority();
        let info = RequestInfo::control(Operation::Probe, "/", 1);
        let request = exchange::Request {
            method: Method::HEAD,
            authority,
            hub: None,
            target,
            headers: &[],
            body: Bytes::new(),
            info,
        };
        exchange::send(&self.dialer, request, Limits { timeout, max_body_bytes: MAX_RESPONSE_BYTES }).await
    }

    /// Combines `query` with the parameters that are added to every request.
    fn whole_query<'a>(&'a self, query: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        self.query.iter().map(|(name, value)| (*name, value.as_str())).chain(query.iter().copied()).collect()
    }

    /// Builds the path and query of a request for a bucket or for an object in it. The result may contain a signature.
    pub(crate) fn target(
        &self,
        key: &str,
        query: &[(&str, &str)],
        credentials: Option<&Credentials>,
    ) -> Result<String> {
        let target = format!("{}?{}", self.endpoint.path(key), uri::query(&self.whole_query(query)));
        self.signer.sign_target(target.trim_end_matches('?'), credentials, self.clock.now())
    }

    /// Returns all headers of a request: `headers`, the signer's fixed headers, and the headers with the signature.
    pub(crate) fn signed_headers(
        &self,
        method: &str,
        key: &str,
        query: &[(&str, &str)],
        headers: &[(&'static str, &str)],
        credentials: Option<&Credentials>,
    ) -> Result<Vec<Header>> {
        let headers = &[headers, self.signer.headers()].concat();
        let mut all_headers: Vec<Header> =
            headers.iter().map(|(name, value)| (*name, Zeroizing::new((*value).to_owned()))).collect();

        if let Some(credentials) = credentials {
            let endpoint = &self.endpoint;
            let query = &self.whole_query(query);
            let bucket = &endpoint.bucket;
            let host = &endpoint.authority().host_header();
            let path = &endpoint.path(key);
            let request = sign::UnsignedRequest { method, bucket, key, host, path, query, headers };
            all_headers.extend(self.signer.sign(
                &request,
                endpoint.region(),
                credentials,
                self.clock.now(),
            )?);
        }
        Ok(all_headers)
    }

    /// Parses the error in a response, and adds hints about the settings that probably cause it.
    pub(crate) fn service_error(
        &self,
        operation: &'static str,
        target: &str,
        response: &ErrorResponse<'_>,
        is_signed: bool,
    ) -> ServiceError {
        let mut error = ServiceError::new(operation, target, response);
        error.wrong_settings = self.signer.wrong_settings(&self.endpoint, &error, is_signed);

        // Azure also uses status 409 and `ResourceNotFound` to refuse an anonymous request.
        let is_access_denied = matches!(error.status, 401 | 403 | 409) || error.code == "ResourceNotFound";
        // Choose a hint about the credentials. An error from the proxy says nothing about them, and gets no hint.
        let advice = match self.endpoint.provider.keys {
            _ if error.is_from_proxy() => return error,
            // `keys` is a text that names the settings for this provider's credentials.
            Some(keys) if !is_signed && is_access_denied => format!("the request was anonymous: set {keys}"),
            _ if is_signed && (error.is_about_keys() || error.status == 401) => {
                format!("the credentials come from {}", self.credentials.source.name())
            }
            _ => return error,
        };
        error.wrong_settings.push(advice);
        error
    }

    /// Builds the error for an object whose ETag changed.
    pub(crate) fn changed(&self, listed: &Object, current: &Object) -> Error {
        // If the size and the modification time are unchanged, the ETag is the only sign that the object has changed.
        // `looks_same` passes this fact on to the error.
        let looks_same = listed.size == current.size && is_same_second(listed.modified, current.modified);
        Error::changed(
            &self.object_url(&listed.key),
            &listed.etag,
            &current.etag,
            SizeAndTime::same_if(looks_same),
        )
    }

    /// Returns the name of an object relative to the prefix. If the prefix is the object's own key, returns the last
    /// component of the key.
    ///
    /// For example, the key `m/a/b.bin` has the name `a/b.bin` under the prefix `m` or `m/`, and the name `b.bin` under
    /// the prefix `m/a/b.bin`.
    pub(crate) fn name<'a>(&self, key: &'a str) -> &'a str {
        let prefix = self.prefix.as_str();
        let after_prefix = key.strip_prefix(prefix);
        let is_directory = prefix.is_empty() || prefix.ends_with('/');
        let name =
            if is_directory { after_prefix } else { after_prefix.and_then(|rest| rest.strip_prefix('/')) };
        name.unwrap_or_else(|| key.rsplit('/').next().unwrap_or(key))
    }

    /// Parses the address to which the server `from` redirects. Fails with a reason if the address is invalid, or if it
    /// leads from https to http.
    pub(crate) fn follow(&self, location: &str, from: &Authority) -> Result<Route, String> {
        let route = self.follow_anywhere(location, from)?;
        if from.tls && !route.server.tls {
            return Err("it redirects to an unusable address: it leads from https to http".to_owned());
        }
        Ok(route)
    }

    /// Like [`Self::follow`], but also follows a redirect from https to http.
    ///
    /// Following such a redirect is safe only if the digest of the bytes is checked before the bytes are used. The
    /// hub's token is not sent to the http address.
    pub(crate) fn follow_anywhere(&self, location: &str, from: &Authority) -> Result<Route, String> {
        let unusable = |reason| format!("it redirects to an unusable address: {reason}");
        let mut route =
            Route::parse(location, from, self.endpoint.authority(), self.clock.now()).map_err(unusable)?;
        // A proxy from the settings applies to every server. Without such a proxy, the environment variables decide
        // separately for each host. The storage may then need another proxy than the hub.
        if self.proxy.is_none() && !route.is_at_hub {
            route.server =
                self.dialer.proxies.apply(route.server).map_err(|unusable| unusable.to_string())?;
        }
        // A mirror may redirect to the hub itself, which may receive the token.
        if self.routes.hub_origins.contains(&route.server.origin().as_str()) {
            route = route.with_token();
        }
        Ok(route)
    }

    /// Calls [`Self::send`] with a request for a bucket or for an object in it.
    pub(crate) async fn request(
        &self,
        method: Method,
        key: &str,
        query: &[(&str, &str)],
        headers: &[(&'static str, &str)],
    ) -> Result<Response> {
        self.send(&ControlRequest { method, key, query, headers, route: None }).await
    }

    /// Sends a request until it succeeds (200), or until a retry cannot help.
    pub(crate) async fn send(&self, request: &ControlRequest<'_>) -> Result<Response> {
        let mut recovery = AuthRecovery::default();
        let mut retry = RetryState::default();
        let mut attempt = 0;
        loop {
            attempt += 1;
            let error = match self.attempt(request, attempt, &mut recovery).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };

            let is_corrected = recovery.recover(self, &error).await;
            if is_corrected {
                continue;
            }

            let Some(wait) = retry.next_delay(&error, fastrand::f64()) else { return Err(error) };
            tracing::warn!(
                event = "control_request_failed",
                error = error_chain(&error),
                wait_ms = millis(wait),
                "a listing or metadata request failed; retrying"
            );
            tokio::time::sleep(wait).await;
            // Allow the next attempt to make each correction again. For example, the session may have taken its time
            // from a server whose own clock is wrong. Without a second correction, all later attempts could fail.
            recovery = AuthRecovery::default();
        }
    }

    /// Sends a request once. `attempt` is the number of this attempt for the audit log, counted from 1.
    pub(crate) async fn attempt(
        &self,
        request: &ControlRequest<'_>,
        attempt: u32,
        recovery: &mut AuthRecovery,
    ) -> Result<Response> {
        self.pause.wait().await;

        let credentials = self.credentials.get(&self.dialer).await?;
        recovery.last_credentials.clone_from(&credentials);
        // The storage behind a hub must not receive the hub's token.
        let credentials = if request.storage_route().is_some() { None } else { credentials };

        let mut response = self.exchange(request, attempt, credentials.as_deref()).await?;

        // A redirect from a hub or registry is no error, because the caller follows it.
        let is_redirect = request.route.is_some() && (300..400).contains(&response.status);
        // Status 206 is the success status for a range of an object.
        if matches!(response.status, 200 | 206) || is_redirect {
            return Ok(response);
        }

        if let Some(route) = request.storage_route() {
            *response.body = route.redact(&response.body);
        }
        let error = self.parse_error(request, &response, credentials.is_some());
        Err(response.observed.fail(Error::Service(Box::new(error))))
    }

    /// Signs and sends a request, and receives its response, whatever the status.
    async fn exchange(
        &self,
        request: &ControlRequest<'_>,
        attempt: u32,
        credentials: Option<&Credentials>,
    ) -> Result<Response> {
        let &ControlRequest { ref method, key, query, headers, route } = request;
        let operation = request.operation();

        let headers = self.signed_headers(operation, key, query, headers, credentials)?;
        let headers: Vec<(&str, &str)> =
            headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let target = match route {
            Some(route) => route.target().to_owned(),
            None => self.target(key, query, credentials)?,
        };

        // The kind of request for metrics and the audit log. A request without a key is a listing.
        let kind = if key.is_empty() { Operation::List } else { Operation::Head };
        let http_request = exchange::Request {
            method: method.clone(),
            authority: route.map_or_else(|| self.endpoint.authority(), |route| &route.server),
            hub: if request.storage_route().is_some() { Some(self.endpoint.authority()) } else { None },
            target: &target,
            headers: &headers,
            body: Bytes::new(),
            info: RequestInfo::control(kind, request.subject(), attempt),
        };

        // One and a half times the usual timeout is generous: stores respond within milliseconds, and a page of 1000
        // keys is a megabyte at most.
        let limits = Limits { timeout: self.request_timeout * 3 / 2, max_body_bytes: MAX_RESPONSE_BYTES };
        exchange::send(&self.dialer, http_request, limits)
            .await
            .map_err(|error| exchange_error(&self.object_url(request.subject()), operation, error))
    }

    /// Parses the error in the response to `request`.
    fn parse_error(
        &self,
        request: &ControlRequest<'_>,
        response: &Response,
        is_signed: bool,
    ) -> ServiceError {
        let provider = self.endpoint.provider;
        let proxy = self.endpoint.authority().forward_proxy();
        let error_response = ErrorResponse::from_headers(
            provider,
            response.status,
            |name| response.header(name),
            proxy,
            &response.body,
        );
        let url = self.object_url(request.subject());
        let mut error = self.service_error(request.operation(), &url, &error_response, is_signed);

        let location_is_https =
            response.header("location").is_some_and(|location| location.starts_with("https://"));
        if location_is_https && (300..400).contains(&response.status) && !self.endpoint.authority().tls {
            "the server redirects to https".clone_into(&mut error.message);
            error.wrong_settings.push("write https:// instead of http:// in the endpoint".to_owned());
        }
        error
    }
}

/// Builds the error for a request that received no usable response.
///
/// A response that exceeds the size limit becomes an error that is not retried, because a retry would receive the same
/// response.
fn exchange_error(target: &str, operation: &'static str, error: io::Error) -> Error {
    if error.kind() == io::ErrorKind::FileTooLarge {
        Error::ResponseTooLarge { target: target.to_owned(), limit: ByteSize(MAX_RESPONSE_BYTES as u64) }
    } else {
        Error::transport(target, operation, error)
    }
}

/// A small request: for a listing, for metadata, or for the address of a file.
#[derive(Debug, Default)]
pub(crate) struct ControlRequest<'a> {
    pub(crate) method: Method,
    /// The key of the object, or an empty string for a request to the bucket itself.
    pub(crate) key: &'a str,
    pub(crate) query: &'a [(&'a str, &'a str)],
    pub(crate) headers: &'a [(&'static str, &'a str)],
    /// The address of a request to a hub or a registry, or `None` for a request to a bucket. If an address is set, a
    /// redirect does not count as an error, and is returned to the caller.
    pub(crate) route: Option<&'a Route>,
}

impl ControlRequest<'_> {
    /// The name of the HTTP method.
    fn operation(&self) -> &'static str {
        if self.method == Method::HEAD { "HEAD" } else { "GET" }
    }

    /// The subject of the request in messages and in the audit log: the prefix of a listing, or else the key.
    fn subject(&self) -> &str {
        match self.query.iter().find(|(name, _)| *name == "prefix") {
            Some((_, prefix)) => prefix,
            None => self.key,
        }
    }

    /// The route, if it leads to the storage behind a hub or registry.
    fn storage_route(&self) -> Option<&Route> {
        self.route.filter(|route| !route.is_at_hub)
    }
}

/// Corrects clock skew and a wrong region, and renews rejected credentials.
///
/// One value of this type makes each correction at most once. A caller that retries after a delay starts with a new
/// value.
#[derive(Debug, Default)]
pub(crate) struct AuthRecovery {
    /// Credentials of the last attempt.
    pub(crate) last_credentials: Option<Arc<Credentials>>,
    /// How often the request has already waited for a hub's rate limit.
    waits: u32,
    has_corrected_clock: bool,
    has_corrected_region: bool,
    has_renewed_credentials: bool,
}

impl AuthRecovery {
    /// Tries to correct the cause of `error`. Returns true if the request should be signed and sent again.
    pub(crate) async fn recover(&mut self, session: &Session, error: &Error) -> bool {
        let Some(service) = error.service() else { return false };

        // A hub or registry has hit its rate limit, and says how long to wait. The next attempt waits for the pause to
        // end.
        if session.endpoint.provider.is_web_api
            && let Some(wait) = service.retry_after
            && self.waits < MAX_WAITS
        {
            self.waits += 1;
            session.pause.begin(wait);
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

        // The response to a HEAD has no body with an error code, so infer clock skew from its `Date` header.
        let date_shows_skew = || {
            service.operation == "HEAD"
                && service.status == 403
                && service.date.as_deref().is_some_and(|date| session.clock.is_skewed_from(date))
        };
        if !self.has_corrected_clock && (error.reaction() == Reaction::SetClock || date_shows_skew()) {
            self.has_corrected_clock = true;
            return service.date.as_deref().is_some_and(|date| session.clock.sync_to_date_header(date));
        }

        if error.reaction() == Reaction::SetRegion && !self.has_corrected_region {
            self.has_corrected_region = true;
            let Some(region) = service.region.as_deref() else { return false };
            tracing::info!(
                event = "region_corrected",
                region,
                "signing requests for the region that the store names"
            );
            return session.endpoint.set_region(region);
        }

        if error.is_expired_credentials() && !self.has_renewed_credentials {
            self.has_renewed_credentials = true;
            let Some(rejected) = &self.last_credentials else { return false };
            return session.credentials.renew_rejected(rejected, &session.dialer).await;
        }
        false
    }
}

/// The delays after transport errors and 5xx statuses.
///
/// Each delay is a random time between zero and a limit, as in version 2 of the SDKs for Alibaba Cloud OSS. The limit
/// starts at 0.2 s, and doubles with each retry until it reaches 20 s.
const TRANSIENT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(20));
/// Maximum number of retries after transport errors and 5xx statuses. The OSS SDKs retry only twice. This limit is
/// higher, because a failed listing fails the whole download.
const MAX_TRANSIENT_RETRIES: u32 = 4;

/// Retries of one request so far.
///
/// Transient failures get short delays, and "too many requests" gets long delays. The OSS file system ossfs2 makes the
/// same distinction (PhotonLibOS `ecosystem/oss.cpp`). The crate `fetch` has its own rules for retrying object data.
#[derive(Debug, Default)]
pub(super) struct RetryState {
    transient_retries: u32,
    throttle_backoff: ThrottleBackoff,
}

impl RetryState {
    /// Returns the delay before the next attempt after `error`, or `None` to give up. `jitter` must be in `0.0..1.0`.
    pub(super) fn next_delay(&mut self, error: &Error, jitter: f64) -> Option<Duration> {
        if error.is_throttled() {
            return self.throttle_backoff.next_delay(jitter);
        }
        if !error.is_retryable() || self.transient_retries >= MAX_TRANSIENT_RETRIES {
            return None;
        }

        let wait = TRANSIENT_BACKOFF.delay(self.transient_retries, jitter);
        self.transient_retries += 1;
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{ErrorResponse, ServiceError};

    fn service(status: u16, code: &str) -> Error {
        let body = format!("<Error><Code>{code}</Code></Error>");
        let facts = ErrorResponse {
            status,
            body: body.as_bytes(),
            ..ErrorResponse::new(&crate::sources::oss::codes::PROVIDER, 0)
        };
        Error::Service(Box::new(ServiceError::new("GET", "oss://b/", &facts)))
    }

    #[test]
    fn a_refusal_is_no_outage_even_if_it_is_retried() {
        for (status, code) in
            [(503, "SlowDown"), (500, "InternalError"), (429, "Other"), (400, "RequestTimeout")]
        {
            assert!(service(status, code).is_outage(), "{code}");
        }
        for (status, code) in
            [(401, "Other"), (403, "AccessDenied"), (403, "RequestTimeTooSkewed"), (404, "NoSuchBucket")]
        {
            assert!(!service(status, code).is_outage(), "{code}");
        }
    }

    #[test]
    fn transient_and_throttled_errors_have_separate_backoff() {
        let waits = |error: &Error| {
            let mut retry = RetryState::default();
            std::iter::from_fn(|| retry.next_delay(error, 0.5).map(|wait| wait.as_millis()))
                .collect::<Vec<_>>()
        };
        assert_eq!(waits(&service(500, "InternalError")), [100, 200, 400, 800]);
        assert_eq!(
            waits(&service(503, "TotalQpsLimitExceeded")),
            [750, 1500, 3000, 6000, 12_000, 24_000, 12_750]
        );
        assert_eq!(waits(&service(403, "AccessDenied")), [] as [u128; 0]);
    }
}
