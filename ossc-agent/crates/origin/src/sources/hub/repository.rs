//! Requests to a hub about a repository, and the files in their responses.

use std::sync::Arc;
use std::time::SystemTime;

use hyper::Method;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::config::Config;
use crate::credentials::Credentials;
use crate::endpoint::{AddressingStyle, Endpoint};
use crate::error::Error;
use crate::list::listed::ListedObject;
use crate::response::parse_etag;
use crate::route::{MAX_REDIRECTS, Route};
use crate::session::{AuthRecovery, ControlRequest, Session, Signer};
use crate::sign::{Header, Request};
use ossc_base::{Digest, Object, Polynomial, SourceId};
use ossc_http::address::is_host_name;
use ossc_http::authority::Authority;
use ossc_http::exchange::Response;
use ossc_http::request_observer::RequestObserver;
use ossc_http::uri;

/// How a hub wants its requests.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HubHeaders {
    /// Name of a cookie that has the token once more.
    pub(crate) cookie: Option<&'static str>,
    /// Name of a header with the region of this machine.
    pub(crate) region: Option<&'static str>,
}

/// A repository of a hub.
#[derive(Debug)]
pub(crate) struct Repository {
    pub(crate) session: Session,
    /// `ORG/NAME`.
    pub(crate) name: String,
    /// Branch, tag or commit of the settings, encoded.
    pub(crate) revision: String,
    headers: HubHeaders,
}

impl Signer for HubHeaders {
    fn sign(
        &self,
        _: &Request<'_>,
        _: Option<&str>,
        keys: &Credentials,
        _: SystemTime,
    ) -> Result<Vec<Header>, Error> {
        let token =
            keys.bearer_token().ok_or(Error::Signing { reason: "a hub takes tokens, not access keys" })?;
        let cookie = self.cookie.map(|name| ("cookie", Zeroizing::new(format!("{name}={token}"))));
        Ok([("authorization", Zeroizing::new(format!("Bearer {token}")))].into_iter().chain(cookie).collect())
    }
}

impl Repository {
    pub(crate) fn open(
        config: &Config,
        headers: HubHeaders,
        observer: Arc<RequestObserver>,
    ) -> Result<Self, Error> {
        let Config { endpoint, bucket: name, region, .. } = config;
        let is_part = |part: &str| is_host_name(part) && part.len() <= 96;
        if name.split('/').count() > 2 || !name.split('/').all(is_part) {
            return Err(Error::setting("model", name, "expected ORG/NAME, as on the web page of the model"));
        }
        if let Some(region) = region.as_deref().filter(|region| !is_host_name(region)) {
            return Err(Error::setting("region", region, "write the id of the region, such as cn-hangzhou"));
        }
        let (server, base) = uri::split_address(endpoint.trim());
        let server =
            Authority::parse(server).map_err(|reason| Error::setting("endpoint", endpoint, reason))?;
        let provider = (config.kind.provider)(endpoint);
        let mut endpoint = Endpoint::new(
            provider,
            server,
            &config.bucket_with_revision(),
            AddressingStyle::Path,
            region.clone(),
        );
        base.trim_end_matches('/').clone_into(&mut endpoint.base);
        let revision = config.revision.as_deref().or(config.kind.hub.map(|hub| hub.default_revision));
        let revision = uri::component(revision.unwrap_or_default());
        Ok(Self {
            session: config.session(endpoint, headers, observer)?,
            name: name.clone(),
            revision,
            headers,
        })
    }

    /// Path of the hub on its server, without a `/` at its end.
    pub(crate) fn base(&self) -> &str {
        &self.session.endpoint.base
    }

    pub(crate) fn bad_listing(&self, reason: &str) -> Error {
        self.session.bad_listing("", reason)
    }

    /// Gets a document about the repository. The hub redirects requests for former names, and for other letter cases.
    pub(crate) async fn get_document(&self, mut target: String) -> Result<Response, Error> {
        let hub = self.session.endpoint.authority();
        for _ in 0..=MAX_REDIRECTS {
            let response = self.ask(Method::GET, "", &target).await?;
            if response.status == 200 {
                return Ok(response);
            }
            let route = Route::parse(
                response.header("location").unwrap_or_default(),
                hub,
                hub,
                self.session.clock.now(),
            );
            let route = route.map_err(|reason| {
                self.bad_listing(&format!("the hub redirects to an unusable address: {reason}"))
            })?;
            if !route.is_at_hub {
                let host = &route.server.host;
                return Err(
                    self.bad_listing(&format!("the hub redirects to {host}: set that as its endpoint"))
                );
            }
            target = route.target().to_owned();
        }
        Err(self.bad_listing("too many redirects"))
    }

    /// Sends a request to the hub. `key` names the file in messages. Redirects are responses like any other.
    pub(crate) async fn ask(&self, method: Method, key: &str, target: &str) -> Result<Response, Error> {
        let region = self.headers.region.zip(self.session.endpoint.region());
        let route = Route::at_hub(self.session.endpoint.authority().clone(), target);
        self.session
            .send(&ControlRequest {
                method,
                key,
                query: &[],
                headers: region.as_slice(),
                route: Some(&route),
            })
            .await
    }

    /// Sends a GET once.
    pub(crate) async fn ask_once(&self, target: &str) -> Result<(), Error> {
        let route = Route::at_hub(self.session.endpoint.authority().clone(), target);
        let request =
            ControlRequest { method: Method::GET, key: "", query: &[], headers: &[], route: Some(&route) };
        self.session.attempt(&request, 1, &mut AuthRecovery::default()).await.map(drop)
    }
}

/// The files of a repository at the prefix of the session, which is a folder or a file, in key order.
pub(crate) fn below_prefix(session: &Session, mut files: Vec<Object>) -> Vec<ListedObject> {
    let prefix = session.prefix.as_str();
    let is_folder = prefix.is_empty() || prefix.ends_with('/');
    let is_below = |rest: &str| is_folder || rest.is_empty() || rest.starts_with('/');
    files.retain(|file| file.key.strip_prefix(prefix).is_some_and(is_below));
    files.sort_by(|a, b| a.key.cmp(&b.key));
    files.iter_mut().for_each(|file| file.name = session.name(&file.key).to_owned());
    files.into_iter().map(|object| ListedObject { object, is_symlink: false, is_archived: false }).collect()
}

/// Parses a document of a hub.
pub(crate) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("the response is not that of a hub: {error}"))
}

/// A file of a listing, with its path as key and name, and its id as ETag.
pub(crate) fn file(
    path: String,
    size: u64,
    id: Option<&str>,
    digest: Option<Digest>,
    modified: SystemTime,
) -> Result<Object, String> {
    let Some(etag) = id.and_then(parse_etag).filter(|_| size <= Object::MAX_SIZE) else {
        return Err(format!("{path} has no usable id or size"));
    };
    let (polynomial, source) = (Polynomial::Xz, SourceId::default());
    Ok(Object { name: path.clone(), key: path, size, etag, modified, digest, polynomial, source })
}
