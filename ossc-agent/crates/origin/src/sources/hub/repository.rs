//! Sends requests about a repository on a model hub or in a container registry.
//!
//! A hub serves a model as a repository of files. Each hub and registry has its own API, but they share the steps in
//! this file: send the user's token, follow redirects, and select the model's files from the list of all files.

use std::time::SystemTime;

use hyper::Method;
use serde::de::DeserializeOwned;

use super::formats::split_off_copies;
use crate::credentials::Credentials;
use crate::error::{Error, Result};
use crate::list::choose::{Selection, select_some};
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::response::parse_etag;
use crate::route::{MAX_REDIRECTS, Route};
use crate::session::{AuthRecovery, ControlRequest, Session, Signer};
use crate::sign::{Header, UnsignedRequest};
use ossc_base::{Digest, Object, Polynomial, SourceId};
use ossc_http::exchange::Response;

/// The extra headers that a hub expects.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HubHeaders {
    /// The name of a cookie that must also carry the token, in addition to the `Authorization` header.
    pub(crate) cookie: Option<&'static str>,
    /// The name of the header that tells the hub in which cloud region this machine is.
    pub(crate) region: Option<&'static str>,
}

/// A repository of a hub or a registry.
#[derive(Debug)]
pub(crate) struct Repository {
    pub(crate) session: Session,
    /// The repository's name: `ORG/NAME` on a hub, or `HOST/NAME` in a registry.
    pub(crate) name: String,
    /// The configured branch, tag or commit, percent-encoded.
    pub(crate) revision: String,
    pub(super) headers: HubHeaders,
    /// True for a model hub, and false for a container registry.
    pub(super) is_hub: bool,
}

impl Signer for HubHeaders {
    fn sign(
        &self,
        _: &UnsignedRequest<'_>,
        _: Option<&str>,
        keys: &Credentials,
        _: SystemTime,
    ) -> Result<Vec<Header>> {
        let token = keys.access_key_secret.expose();
        let cookie = self.cookie.map(|name| ("cookie", format!("{name}={token}").into()));
        Ok([keys.authorization()].into_iter().chain(cookie).collect())
    }
}

impl Repository {
    /// Returns the path prefix of the hub on its server, without a trailing `/`. It is empty unless the endpoint has a
    /// path.
    pub(crate) fn base(&self) -> &str {
        &self.session.endpoint.base
    }

    /// Builds the error for a list of files that cannot be used.
    pub(crate) fn bad_listing(&self, reason: &str) -> Error {
        self.session.bad_listing("", reason)
    }

    /// The address at the hub with this path and query.
    pub(crate) fn at_hub(&self, target: &str) -> Route {
        Route::at_hub(self.session.endpoint.authority().clone(), target)
    }

    /// Sends a GET and follows redirects, which come for example from a mirror, or after a repository was renamed. Only
    /// the hub's own servers receive the token.
    pub(crate) async fn get(&self, target: &str, headers: &[(&'static str, &str)]) -> Result<Response> {
        let mut route = self.at_hub(target);
        for _ in 0..=MAX_REDIRECTS {
            // The key is empty, because the request is not about a single file.
            let response = match self.ask(Method::GET, "", &route, headers).await {
                // A server outside of the hub has refused the request, perhaps because it received no token.
                Err(Error::Service(mut refusal)) if self.is_hub && !route.is_at_hub => {
                    let server = route.server.origin();
                    let advice = format!(
                        "the hub redirects to {server}, which gets no token: set that as the endpoint"
                    );
                    refusal.wrong_settings.push(advice);
                    return Err(Error::Service(refusal));
                }
                response => response?,
            };
            let is_redirect = response.status >= 300;
            if !is_redirect {
                return Ok(response);
            }

            let next = self.session.follow(response.header("location").unwrap_or_default(), &route.server);
            route = next.map_err(|reason| self.bad_listing(&reason))?;
        }
        Err(self.bad_listing("too many redirects"))
    }

    /// Sends a request, and retries it after a failure. A redirect is not followed, but returned to the caller.
    ///
    /// `key` names the requested file in error messages.
    pub(crate) async fn ask(
        &self,
        method: Method,
        key: &str,
        route: &Route,
        headers: &[(&'static str, &str)],
    ) -> Result<Response> {
        // Add the header with this machine's region, if the hub has such a header and the region is known.
        let region = self.headers.region.zip(self.session.endpoint.region());
        let headers = &[headers, region.as_slice()].concat();
        self.session.send(&ControlRequest { method, key, query: &[], headers, route: Some(route) }).await
    }

    /// Sends a GET without retries.
    pub(crate) async fn ask_once(&self, target: &str) -> Result<()> {
        let request = ControlRequest { route: Some(&self.at_hub(target)), ..Default::default() };
        let attempt = 1;
        self.session.attempt(&request, attempt, &mut AuthRecovery::default()).await.map(drop)
    }

    /// Selects the model's files from all files of the repository. Also returns the files that were left out.
    ///
    /// The source's URL may continue with a path inside the repository, the *prefix*, which names a folder or a single
    /// file. A selected file lies at or below the prefix, and passes `filter`.
    ///
    /// A repository on a hub may contain the same weights in several formats. Only one format is then selected, unless
    /// the user gave patterns.
    pub(crate) fn select(&self, mut files: Vec<Object>, filter: &ObjectFilter) -> Result<Selection> {
        let prefix = self.session.prefix.as_str();
        let is_folder = prefix.is_empty() || prefix.ends_with('/');
        // `rest` is the part of a key after the prefix. The prefix `a` selects `a` and `a/b`, but not `ab`.
        let is_below = |rest: &str| is_folder || rest.is_empty() || rest.starts_with('/');

        files.retain(|file| file.key.strip_prefix(prefix).is_some_and(is_below));
        files.sort_by(|a, b| a.key.cmp(&b.key));
        for file in &mut files {
            file.name = self.session.name(&file.key).to_owned();
        }

        let listed = files
            .into_iter()
            .map(|object| ListedObject { object, is_symlink: false, is_archived: false })
            .collect();
        // `copies` are the weights in the redundant formats.
        let (listed, copies) =
            if self.is_hub && filter.is_empty() { split_off_copies(listed) } else { (listed, Vec::new()) };
        let (chosen, excluded) = select_some(listed, filter, &self.session.object_url(prefix))?;
        Ok((chosen, [excluded, copies].concat()))
    }
}

/// Parses a document of a hub.
pub(crate) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("the response is not that of a hub: {error}"))
}

/// Builds the object for a listed file. The file's path becomes the object's key and name, and the file's id (a hash or
/// a commit) becomes its ETag.
pub(crate) fn file(
    path: String,
    size: u64,
    id: Option<&str>,
    digest: Option<Digest>,
    modified: SystemTime,
) -> Result<Object, String> {
    let etag = match id.and_then(parse_etag) {
        Some(etag) if size <= Object::MAX_SIZE => etag,
        _ => return Err(format!("{path} has no usable id or size")),
    };

    Ok(Object {
        name: path.clone(),
        key: path,
        size,
        etag,
        modified,
        digest,
        // The variant of CRC-64 for the checksums of the file's blocks.
        polynomial: Polynomial::Xz,
        source: SourceId::default(),
    })
}
