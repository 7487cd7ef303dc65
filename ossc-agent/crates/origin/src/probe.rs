//! Connectivity and clock check of the endpoint, for the doctor. It sends one unsigned request, which needs no
//! permission, and reads the server's time from the response. Loads do not call it.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use hyper::Method;

use super::client::Client;
use super::clock;
use super::error::Error;
use super::http_source::HttpSource;
use ossc_http::exchange::{self, Limits};
use ossc_http::request_observer::{Operation, RequestInfo};

/// Limit for name lookup, connection, TLS and response.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Largest response to an unsigned request, bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Result of the endpoint check.
#[derive(Debug, Clone)]
pub struct EndpointProbe {
    /// From the dial to the end of the response.
    pub round_trip_time: Duration,
    /// Seconds by which the server's clock is ahead of this machine's; None without a `Date` header.
    pub clock_offset_seconds: Option<i64>,
}

/// For the client of one source.
impl Client {
    fn source(&self) -> Result<&dyn HttpSource, Error> {
        let only = self.sources.first().and_then(|located| located.source.http());
        only.ok_or_else(|| Error::NoObject { target: "the model".to_owned() })
    }

    /// Asks a hub for the repository once: a listing waits while the hub limits requests, and this returns the error.
    pub async fn probe_rate_limit(&self) -> Result<(), Error> {
        let Ok(source) = self.source() else { return Ok(()) };
        source.probe_rate_limit().await
    }

    /// Addresses of the endpoint's host name, or of the proxy's if one is set.
    pub async fn resolve_endpoint(&self) -> Result<Vec<SocketAddr>, Error> {
        let authority = self.source()?.session().endpoint.authority();
        let lookup = tokio::net::lookup_host(authority.next_hop()).await;
        let found =
            lookup.map_err(|error| Error::transport(&authority.host_header(), "name lookup", error))?;
        Ok(found.collect())
    }

    /// Region for which requests are signed: the one of the settings, unless the store named another.
    #[must_use]
    pub fn region(&self) -> Option<&str> {
        self.source().ok()?.session().endpoint.region()
    }

    /// Sends one request to the endpoint. Any response counts as success.
    pub async fn probe_endpoint(&self) -> Result<EndpointProbe, Error> {
        let authority = self.source()?.session().endpoint.authority();
        let host = authority.host_header();
        let request = exchange::Request {
            method: Method::HEAD,
            authority,
            target: "/",
            headers: &[],
            body: Bytes::new(),
            info: RequestInfo::control(Operation::Probe, "/", 1),
        };
        let started_at = Instant::now();
        let limits = Limits { timeout: TIMEOUT, max_body_bytes: MAX_RESPONSE_BYTES };
        let response = exchange::send(&self.source()?.session().dialer, request, limits)
            .await
            .map_err(|error| Error::transport(&host, "HEAD /", error))?;
        let date = response.header("date").and_then(|date| httpdate::parse_http_date(date).ok());
        let clock_offset_seconds = date.map(|date| clock::clock_offset_seconds(date, SystemTime::now()));
        Ok(EndpointProbe { round_trip_time: started_at.elapsed(), clock_offset_seconds })
    }
}
