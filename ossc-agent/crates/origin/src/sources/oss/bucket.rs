//! A bucket of Alibaba Cloud OSS: its signatures, its region and its symbolic links.
//!
//! OSS has two versions of request signatures. V4 needs the bucket's region, while the older V1 does not. If neither
//! the settings nor the endpoint specify the region, the client therefore asks OSS for the region with a request that
//! is signed with V1.

use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use hyper::Method;
use serde::Deserialize;

use super::domain::region_id;
use super::endpoint::{advice_on_setting, resolve};
use crate::config::SourceConfig;
use crate::credentials::Credentials;
use crate::endpoint::Endpoint;
use crate::error::{Result, ServiceError};
use crate::http_source::{Ask, Coverage, HttpSource, crc64_xz};
use crate::list::choose::Selection;
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::session::{AuthRecovery, ControlRequest, Headers, Session, Signer};
use crate::sign::{Header, UnsignedRequest, v1, v4};
use crate::source::Source;
use crate::sources::bucket::head;
use crate::sources::bucket::listing::{self, Bucket};
use crate::sources::bucket::page::Paging;
use ossc_base::{Digest, Object, error_chain};
use ossc_http::authority::Authority;
use ossc_http::request_observer::RequestObserver;
use ossc_http::{uri, with_timeout};

#[derive(Debug, Clone, Copy)]
struct OssSigner {
    /// Whether to sign with V1 even if the region is known.
    is_v1: bool,
    /// Whether requests declare that the requester pays for them, rather than the bucket's owner.
    is_requester_pays: bool,
}

#[derive(Debug)]
struct OssBucket {
    session: Session,
    signer: OssSigner,
}

/// The response to the request `GetBucketLocation`. It contains a region such as `oss-cn-hangzhou`.
#[derive(Debug, Deserialize)]
#[serde(rename = "LocationConstraint")]
struct LocationConstraint {
    #[serde(rename = "$text", default)]
    region: String,
}

pub(super) fn open(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Source> {
    let endpoint = resolve(&config.endpoint, &config.bucket, config.addressing, config.region.as_deref())?;
    let signer = OssSigner { is_v1: config.signature_v1, is_requester_pays: config.request_payer };
    let session = config.session(endpoint, signer, observer)?;
    Ok(Source::Http(Box::new(OssBucket { session, signer })))
}

impl Signer for OssSigner {
    fn headers(&self) -> Headers {
        if self.is_requester_pays { &[("x-oss-request-payer", "requester")] } else { &[] }
    }

    fn sign(
        &self,
        request: &UnsignedRequest<'_>,
        region: Option<&str>,
        credentials: &Credentials,
        now: SystemTime,
    ) -> Result<Vec<Header>> {
        match region {
            Some(region) if !self.is_v1 => v4::sign(&v4::OSS, request, region, credentials, now),
            _ => v1::sign(request, credentials, now),
        }
    }

    /// Returns advice on the settings that may have caused `error`.
    fn wrong_settings(&self, endpoint: &Endpoint, error: &ServiceError, is_signed: bool) -> Vec<String> {
        let was_signed_with_v1 = is_signed && (self.is_v1 || endpoint.region().is_none());
        let is_refused = (400..500).contains(&error.status) && error.status != 404;
        let v1_advice = (was_signed_with_v1 && is_refused).then_some(
            "the request was signed with signature V1, which OSS refuses for new accounts and buckets: set OSS_REGION, such as \
             cn-hangzhou, for V4",
        );
        let endpoint_advice = advice_on_setting(endpoint, &error.code, &error.ec);
        endpoint_advice.into_iter().chain(v1_advice.map(str::to_owned)).collect()
    }
}

#[async_trait]
impl HttpSource for OssBucket {
    fn session(&self) -> &Session {
        &self.session
    }

    async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        listing::list(self, filter).await
    }

    /// Discovers the addressing style and the region, as far as the settings omit them. Returns false if the store is
    /// unreachable, so that the caller tries again later.
    async fn locate(&self) -> bool {
        let session = &self.session;
        discover_style(session).await;

        let needs_region = session.endpoint.region().is_none() && !self.signer.is_v1;
        if !needs_region {
            return true;
        }

        let is_signed = matches!(session.credentials.get(&session.dialer).await, Ok(Some(_)));
        // Only signatures need the region, so anonymous access can do without it.
        !is_signed || discover_region(session).await
    }

    async fn head(&self, object: &Object, _: Ask) -> Result<Object> {
        Ok(self.stat(&object.key).await?.object)
    }

    fn get_headers(&self, _: Coverage) -> Headers {
        // By default, OSS ignores an invalid range and sends the whole object. This header asks for HTTP's standard
        // behavior instead.
        &[("x-oss-range-behavior", "standard")]
    }
}

impl Bucket for OssBucket {
    const PAGING: Paging = Paging::Encoded;

    async fn stat(&self, key: &str) -> Result<ListedObject> {
        let mut found = self.stat_itself(key).await?;
        if found.is_symlink {
            found.object.digest = self.digest_of_target(&found.object).await;
        }
        Ok(found)
    }
}

impl OssBucket {
    /// Fetches an object's metadata with a single HEAD. For a symbolic link, the result has no digest.
    async fn stat_itself(&self, key: &str) -> Result<ListedObject> {
        let response = self.session.request(Method::HEAD, key, &[], &[]).await?;
        let mut found = head::parse(&self.session, key, None, &response)?;
        found.object.digest = crc64_xz(&|name| response.header(name));
        Ok(found)
    }

    /// Fetches the checksum of a symbolic link's target, because a HEAD of the link does not return that checksum.
    ///
    /// Returns `None` if the credentials may read the target only through the link, and not under the target's own key.
    async fn digest_of_target(&self, link: &Object) -> Option<Digest> {
        let response = self.session.request(Method::GET, &link.key, &[("symlink", "")], &[]).await.ok()?;
        let target_key = uri::decode(response.header("x-oss-symlink-target")?)?;
        let target = self.stat_itself(&target_key).await.ok()?.object;

        // Compare the ETags, because somebody may have pointed the link to another target in the meantime.
        if target.etag == link.etag { target.digest } else { None }
    }
}

/// Switches to path style (`ENDPOINT/BUCKET`) if the host name `BUCKET.ENDPOINT` does not exist, but the host name
/// `ENDPOINT` does.
async fn discover_style(session: &Session) {
    if let Some(path_style) = session.endpoint.path_style_candidate()
            && !resolves(session, session.endpoint.authority()).await
            && resolves(session, path_style).await
            // Repeat the first lookup. It may have failed only because the network was not up yet.
            && !resolves(session, session.endpoint.authority()).await
    {
        tracing::info!(
            event = "path_style_selected",
            endpoint = path_style.host,
            bucket = session.endpoint.bucket,
            "the host name BUCKET.ENDPOINT does not exist; falling back to path-style requests; \
             hint: if the endpoint is a domain name bound to the bucket, set --cname"
        );
        session.endpoint.switch_to_path_style();
    }
}

/// Whether the host name of a server can be resolved. If the server is behind a proxy, the proxy's name is resolved
/// instead.
async fn resolves(session: &Session, authority: &Authority) -> bool {
    let lookup = tokio::net::lookup_host(authority.next_hop());
    with_timeout(session.request_timeout, lookup).await.is_ok_and(|mut found| found.next().is_some())
}

/// Asks the store for the bucket's region, and stores the region in the endpoint. Returns `false` if the store is
/// unreachable.
async fn discover_region(session: &Session) -> bool {
    let mut recovery = AuthRecovery::default();
    let request = ControlRequest { query: &[("location", "")], ..Default::default() };
    let outcome = loop {
        // Repeat the request as long as `recover` corrects the cause of its error. The audit log shows each request as
        // attempt 1.
        match session.attempt(&request, 1, &mut recovery).await {
            Err(error) if recovery.recover(session, &error).await => {}
            outcome => break outcome,
        }
    };

    let why = match outcome {
        Ok(response) => {
            let location = quick_xml::de::from_reader(&response.body[..])
                .map(|location: LocationConstraint| location.region);
            match location.ok().as_deref().and_then(region_id) {
                Some(region) => {
                    tracing::info!(event = "region_discovered", region, "OSS returned the bucket's region");
                    session.endpoint.set_region(&region);
                    return true;
                }
                None => "the response contains no region".to_owned(),
            }
        }
        // The store did not respond. Do not log this error, because the listing will fail for the same reason and
        // report it.
        Err(error) if error.service().is_none() => return false,
        Err(error) => error_chain(&error),
    };

    tracing::warn!(
        event = "region_unknown",
        why,
        "cannot detect the bucket's region; falling back to signature V1, which OSS refuses for new \
         accounts and buckets; hint: set OSS_REGION, such as cn-hangzhou"
    );
    true
}
