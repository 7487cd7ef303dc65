//! Remembers at which address each file of a model hub can be downloaded.
//!
//! A hub either serves a file itself or redirects to a presigned address on another server, the hub's *storage*.
//! Container registries work in the same way. Following the redirect for every range would cost a round trip each time.
//! So the address, called the file's *route*, is shared by all connections until it expires.
//!
//! The user's token is sent only to the hub, and never to its storage.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use tokio::task::JoinHandle;

use super::error::Result;
use ossc_base::{ETag, lock};
use ossc_http::authority::Authority;
use ossc_http::secret::Secret;
use ossc_http::uri;

/// Maximum number of redirects for one request. A renamed repository, for example, causes additional redirects.
pub(crate) const MAX_REDIRECTS: u32 = 5;
/// How long a signed address is used if it does not say when it expires.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// Minimum time for which an address is used.
///
/// If a clock is wrong, every new address may seem to have expired already. Without this minimum, each request would
/// then ask the hub for a new address.
const MIN_LIFETIME: Duration = Duration::from_secs(10);

/// Where to request the bytes of a file.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) server: Authority,
    /// The path and query. They are secret, because a presigned query grants access to the file.
    target: Secret,
    /// Whether the hub serves the bytes itself. Only then does the request carry the hub's token.
    pub(crate) is_at_hub: bool,
    /// Whether the address comes from a redirect. Such an address may be presigned and may expire, even if it is at the
    /// hub.
    pub(crate) is_from_redirect: bool,
    /// When to stop using the address. If this is `None`, the address is used until the server refuses it.
    until: Option<Instant>,
    /// The ETag of the first response, which *pins* the file's version: later responses must have the same ETag.
    ///
    /// The ETag from the hub's list of files cannot serve this purpose, because responses carry a different one.
    pub(crate) pin: Arc<OnceLock<ETag>>,
}

impl Route {
    /// An address at the hub.
    pub(crate) fn at_hub(server: Authority, target: &str) -> Self {
        Self {
            server,
            target: Secret::new(target),
            is_at_hub: true,
            is_from_redirect: false,
            until: None,
            pin: Arc::default(),
        }
    }

    /// Parses the `Location` header of a redirect from the server `from`. `hub` is the hub's own server.
    ///
    /// An error message does not quote the header, because the header may be secret.
    pub(crate) fn parse(
        location: &str,
        from: &Authority,
        hub: &Authority,
        now: SystemTime,
    ) -> Result<Self, &'static str> {
        if location.is_empty() || !location.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("no address");
        }

        // A location that is only a path stays on the same server. A location that begins with `//` is not a path.
        let (server, target) = if location.starts_with('/') && !location.starts_with("//") {
            (from.clone(), location.to_owned())
        } else {
            let (address, target) = uri::split_target(location);
            if !address.contains("://") {
                return Err("it is neither a URL nor an absolute path");
            }
            (Authority { proxy: hub.proxy.clone(), ..Authority::parse(address)? }, target)
        };

        let is_at_hub = server == *hub;
        // An address at the hub is used until the hub refuses it.
        let until = if is_at_hub { None } else { Some(Instant::now() + lifetime(&target, now)) };
        Ok(Self { is_at_hub, is_from_redirect: true, until, ..Self::at_hub(server, &target) })
    }

    /// Marks the server as part of the hub, so that requests carry the token (see [`Routes::hub_origins`]).
    pub(crate) fn with_token(self) -> Self {
        Self { is_at_hub: true, until: None, ..self }
    }

    /// Marks the server as foreign, so that requests do not carry the hub's token.
    pub(crate) fn without_token(self) -> Self {
        Self { is_at_hub: false, ..self }
    }

    /// Path and query.
    pub(crate) fn target(&self) -> &str {
        self.target.expose()
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Removes the address's signature from the body of a response, because messages may quote the body.
    pub(crate) fn redact(&self, body: &[u8]) -> Vec<u8> {
        let query = self.target().split_once('?').map_or("", |(_, query)| query);
        let text = String::from_utf8_lossy(body);
        let redacted = if query.is_empty() {
            text.into_owned()
        } else {
            // The body may quote the query as it is, or escaped for XML.
            text.replace(query, "***").replace(&query.replace('&', "&amp;"), "***")
        };
        redacted.into_bytes()
    }
}

/// The routes of the files of a repository, which all connections share.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// Whether a file may change during the download. This is the case if the server accepts only branches and tags, so
    /// that requests cannot name a commit.
    pub(crate) is_mutable: bool,
    /// Further servers that count as the hub, as `SCHEME://HOST`. If a mirror redirects to one of them, the request
    /// still carries the token.
    pub(crate) hub_origins: &'static [&'static str],
    /// The route of each file, by the file's path.
    files: Mutex<HashMap<String, Arc<FileRoute>>>,
}

/// The current address of one file, and what else the hub has revealed about the file.
#[derive(Debug, Default)]
pub(crate) struct FileRoute {
    current: Mutex<Option<Arc<Route>>>,
    /// The background task that asks the hub for the file's address, if such a task is running. The task continues even
    /// if its caller stops waiting, so that a retry can use the task's result.
    pub(crate) search: tokio::sync::Mutex<Option<JoinHandle<Result<Route>>>>,
    /// The ETag of the first response, if the file may change during the download. All addresses of the file must then
    /// serve that same version.
    pub(crate) pin: Option<Arc<OnceLock<ETag>>>,
    /// The file's id in Xet, the storage system of Hugging Face. It is not set for a file that a mirror serves itself.
    pub(crate) xet_hash: OnceLock<String>,
}

impl Routes {
    /// Returns the route of the file at `path`, and creates an empty route at the first call.
    pub(crate) fn for_file(&self, path: &str) -> Arc<FileRoute> {
        let new_route =
            || Arc::new(FileRoute { pin: self.is_mutable.then(Arc::default), ..FileRoute::default() });
        Arc::clone(lock(&self.files).entry(path.to_owned()).or_insert_with(new_route))
    }
}

impl FileRoute {
    /// Returns the current address, or `None` if the address is unknown or has expired.
    pub(crate) fn get(&self) -> Option<Arc<Route>> {
        lock(&self.current).clone().filter(|route| !route.has_expired())
    }

    /// Makes `route` the file's current address, and returns it.
    pub(crate) fn set(&self, route: Route) -> Arc<Route> {
        // If the file may change, all its addresses share the file's pinned ETag. Otherwise each address starts with an
        // empty pin of its own.
        let route = Route { pin: self.pin.clone().unwrap_or_default(), ..route };
        Arc::clone(lock(&self.current).insert(route.into()))
    }

    /// Discards a refused address, so that the next request asks for a new address. Does nothing if another connection
    /// has already replaced the address.
    pub(crate) fn forget(&self, refused: &Arc<Route>) {
        lock(&self.current).take_if(|current| Arc::ptr_eq(current, refused));
    }
}

/// Returns how long to use a presigned address.
///
/// The result is nine tenths of the time until the expiry, which leaves a safety margin. It is at least `MIN_LIFETIME`,
/// and at most a day.
///
/// CloudFront and OSS state the expiry as a Unix time (`Expires=1767323045`). S3 states a duration in seconds
/// (`X-Amz-Expires=3600`).
fn lifetime(target: &str, now: SystemTime) -> Duration {
    let parameters = target.split(['?', '&']).filter_map(|pair| pair.split_once('='));
    let expiry_parameters = parameters.filter(|(name, _)| name.to_ascii_lowercase().ends_with("expires"));
    let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    // A number above one billion is a Unix time, and a smaller number is a duration.
    let seconds = expiry_parameters.filter_map(|(_, value)| value.parse::<u64>().ok()).map(|expiry| {
        let is_unix_time = expiry > 1_000_000_000;
        if is_unix_time { expiry.saturating_sub(now) } else { expiry }
    });
    let lifetime = seconds.min().map_or(DEFAULT_LIFETIME, Duration::from_secs);
    (lifetime / 10 * 9).clamp(MIN_LIFETIME, Duration::from_secs(24 * 3600))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_to_other_servers_are_secret_and_end() {
        let hub = Authority::parse("https://hub.example").unwrap();
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_000);
        for (location, is_at_hub, host, target) in [
            ("/api/x?a=b", true, "hub.example", "/api/x?a=b"),
            ("https://HUB.example:443/y", true, "hub.example", "/y"),
            ("https://data.example?t=a/b", false, "data.example", "/?t=a/b"),
            ("https://hub.example:8443/y", false, "hub.example", "/y"),
            (
                "https://cdn.example/z?Expires=2000000100&Signature=SIG",
                false,
                "cdn.example",
                "/z?Expires=2000000100&Signature=SIG",
            ),
        ] {
            let route = Route::parse(location, &hub, &hub, now).unwrap();
            let found = (route.is_at_hub, route.server.host.as_str(), route.target());
            assert_eq!(found, (is_at_hub, host, target), "{location}");
            assert_eq!(route.until.is_none(), is_at_hub);
            assert!(!format!("{route:?}").contains("SIG"));
        }
        for wrong in ["", "x", "//a/b", "ftp://a/b", "https:///a", "https://a/b c", "https://a/b\r\nx: y"] {
            assert!(Route::parse(wrong, &hub, &hub, now).is_err(), "{wrong}");
        }
        for (target, seconds) in [
            ("/a?Expires=2000000100&S=1", 90),
            ("/a?X-Amz-Expires=3600&x-id=GetObject", 3240),
            ("/a?Expires=1", 10),
            ("/a?Expires=1999999999", 10),
            ("/a", 540),
        ] {
            assert_eq!(lifetime(target, now).as_secs(), seconds, "{target}");
        }
    }
}
