//! Settings of one source of a model, and the table row that describes its kind.
//!
//! The crate `config` fills in what all kinds share, and [`Kind::configure`] the rest. Secrets are wiped on drop and
//! never printed.

use std::ffi::CStr;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::clock::ServerClock;
use super::credentials::cache::CredentialCache;
use super::credentials::instance_role::InstanceRole;
use super::credentials::source::CredentialSource;
use super::directory::DirectoryAccess;
use super::endpoint::{AddressingStyle, Endpoint};
use super::error::{Error, Result};
use super::location::{Location, Parsed};
use super::provider::Provider;
use super::session::{Session, Signer};
use super::settings::{SettingError, Settings, Variables};
use super::source::Source;
use ossc_base::Nic;
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::proxy::Proxy;
use ossc_http::proxy_variables::ProxyVariables;
use ossc_http::request_observer::RequestObserver;
use ossc_http::secret::Secret;
use ossc_http::{tls, uri};

/// Default of [`Config::request_timeout`] (py SDK v2 `defaults.py`: read timeout 20 s).
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A kind of source. Each has a folder in `sources`, and a row in its table.
pub struct Kind {
    /// Scheme of its usual URLs.
    pub scheme: &'static str,
    /// What messages call a server of this kind.
    pub noun: &'static str,
    /// What messages call a URL of this kind.
    pub url_noun: &'static str,
    /// Environment variables of its own clients, and the keys of the configuration file that they override. Of several
    /// for one key, the last one wins. No other kind sees them, so that keys and endpoints of one cloud never go to
    /// another.
    pub variables: &'static [(&'static str, &'static str)],
    /// Whether to ignore one of those variables for this location.
    pub ignores: fn(variable: &str, &Location, &dyn Variables) -> bool,
    /// Its variables whose values are secret.
    pub secret_variables: &'static [&'static CStr],
    /// Its variables that hold keys or a token themselves. The secret of a pod may set these, so none may name a file
    /// or a program.
    pub key_variables: &'static [&'static str],
    /// Its variables that name the endpoint or the region. The secret of a pod may set these, too.
    pub endpoint_variables: &'static [&'static str],
    /// One account's keys work for the buckets at all endpoints.
    pub has_global_keys: bool,
    /// The cache of its clients, if it is a hub.
    pub hub: Option<ClientCache>,
    /// Completes endpoint and region, and chooses the credentials.
    pub configure: fn(&mut Config, &mut Settings<'_>) -> Result<(), SettingError>,
    /// Suggests what to do about the error of a listing or of a read. Returns `None` if the error already says so.
    pub advice: fn(&Error, &Config, is_listing: bool) -> Option<String>,
    /// Returns `None` if the URL is not of this kind.
    pub(crate) parse_url: fn(&str) -> Option<Parsed>,
    /// The provider at an endpoint.
    pub(crate) provider: fn(endpoint: &str) -> &'static Provider,
    /// Checks the settings, and sends nothing.
    pub(crate) open: fn(&Config, Arc<RequestObserver>) -> Opened,
}

/// A source, or what is wrong with its settings.
type Opened = Result<Source>;

/// A hub, by the layout of its clients' cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hub {
    /// huggingface.co, or a mirror of it.
    HuggingFace,
    /// modelscope.cn.
    ModelScope,
}

/// Where the clients of a hub keep models.
#[derive(Debug, Clone, Copy)]
pub struct ClientCache {
    /// The layout of a repository's folder.
    pub hub: Hub,
    /// The branch of a URL that names none.
    pub default_revision: &'static str,
    /// Variables that forbid the clients any request.
    pub offline_variables: &'static [&'static str],
    /// The folder of a repository.
    pub folder: fn(repository: &str, &dyn Variables, home: Option<&Path>) -> Option<PathBuf>,
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.scheme == other.scheme
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.scheme)
    }
}

/// Settings of one source: one bucket, one prefix.
#[derive(Debug, Clone)]
pub struct Config {
    /// Kind of the source.
    pub kind: &'static Kind,
    /// Branch, tag or commit of a hub's repository, or tag or digest in a registry; None = the default branch.
    pub revision: Option<String>,
    /// Endpoint as the user wrote it, e.g. `oss-cn-hangzhou-internal.aliyuncs.com` or `http://127.0.0.1:9000`. Without
    /// a scheme: https. With S3, "" means AWS in the region of the bucket.
    pub endpoint: String,
    /// Bucket, from `oss://bucket/prefix/` or `s3://bucket/prefix/`; `ORG/NAME` of a hub's repository.
    pub bucket: String,
    /// Prefix, "" or ending in `/`; or the key of a single object; or a directory without its `/`.
    pub prefix: String,
    /// Region; None = taken from the endpoint, else requested from the store.
    pub region: Option<String>,
    /// Metadata service of this machine, which names the region whose storage is near. For ModelScope without `region`.
    pub metadata_service: Option<InstanceRole>,
    /// Files may come from Hugging Face's Xet storage. [`Kind::configure`] chooses this.
    pub uses_xet: bool,
    /// Sign with V1 even if the region is known.
    pub signature_v1: bool,
    /// Where requests name the bucket; None = where the endpoint accepts it.
    pub addressing: Option<AddressingStyle>,
    /// The requester pays: say so with each request.
    pub request_payer: bool,
    /// Parameters of each request to a bucket, which [`Kind::configure`] chooses.
    pub query: Vec<(&'static str, String)>,
    /// Patterns for names below the prefix; only objects that match one of them are listed. Empty = all.
    pub include: Vec<String>,
    /// Patterns for names below the prefix; objects that match one of them are not listed.
    pub exclude: Vec<String>,
    /// HTTP proxy for requests to the endpoint, `http://[user:password@]host:port`; None = no proxy.
    pub proxy: Option<Secret>,
    /// Proxies in the environment, which apply if `proxy` is not set.
    pub proxy_variables: ProxyVariables,
    /// PEM file of trusted root certificates in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Source of the access keys.
    pub credentials: CredentialSource,
    /// The rights with which a directory is read.
    pub access: DirectoryAccess,
    /// Longest silence of the server before a request fails, both before the response head and within the body. A
    /// listing page or metadata response must be complete within 1.5 times this.
    pub request_timeout: Duration,
    /// Addresses or interfaces that small requests (listing, metadata, credentials) are sent from in turn; empty = the
    /// kernel chooses. Each connection gets its own.
    pub nics: Vec<Nic>,
}

impl Config {
    /// URL of the model, such as `oss://bucket/prefix/` or `hf://org/name@revision/`.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = self.provider().scheme;
        let prefix = &self.prefix;
        match self.query.iter().find(|(name, _)| *name == "generation") {
            Some((_, generation)) => format!("{scheme}://{}/{prefix}#{generation}", self.bucket),
            None => format!("{scheme}://{}/{prefix}", self.bucket_with_revision()),
        }
    }

    fn provider(&self) -> &'static Provider {
        (self.kind.provider)(&self.endpoint)
    }

    /// Bucket or repository, as URLs name it.
    fn bucket_with_revision(&self) -> String {
        // A registry has `:TAG` and `@sha256:HEX`.
        let mark = |revision: &str| if self.is_hub() || revision.contains(':') { '@' } else { ':' };
        let revision = self.revision.as_ref().map(|it| format!("{}{it}", mark(it))).unwrap_or_default();
        format!("{}{revision}", self.bucket)
    }

    /// An id of the bucket that is unique across kinds of stores; for OSS the bucket's own name. Nodes with the same id
    /// compute the same checksums of blocks.
    #[must_use]
    pub fn bucket_id(&self) -> String {
        // Nodes mount a share at different paths.
        let bucket = if self.path().is_some() { "" } else { &self.bucket };
        format!("{}{bucket}", self.provider().id_prefix)
    }

    /// Whether the source is a hub, which has repositories with revisions instead of buckets.
    #[must_use]
    pub fn is_hub(&self) -> bool {
        self.kind.hub.is_some()
    }

    /// The endpoint as it is written, of a server that needs no bucket in its requests.
    pub(crate) fn plain_endpoint(&self) -> Result<Endpoint> {
        let (server, base) = uri::split_address(self.endpoint.trim());
        let server =
            Authority::parse(server).map_err(|reason| Error::setting("endpoint", &self.endpoint, reason))?;
        let mut endpoint = Endpoint::new(
            self.provider(),
            server,
            &self.bucket_with_revision(),
            AddressingStyle::Cname,
            self.region.clone(),
        );
        endpoint.base = base.trim_end_matches('/').to_owned();
        Ok(endpoint)
    }

    /// Creates the session for requests to this endpoint. Reads the trust stores if TLS is needed.
    pub(crate) fn session(
        &self,
        endpoint: Endpoint,
        signer: impl Signer + 'static,
        observer: Arc<RequestObserver>,
    ) -> Result<Session> {
        // The error does not quote the address, because it may contain a password.
        let proxy = match &self.proxy {
            Some(address) => {
                let proxy =
                    Proxy::parse(address).map_err(|reason| Error::setting("origin proxy", "***", reason))?;
                Some(Arc::new(proxy))
            }
            None => None,
        };
        let env_proxy = || self.proxy_variables.apply(endpoint.authority().clone()).proxy;
        let first_hop = proxy.clone().or_else(env_proxy);

        // A hub or a registry may redirect to an https address.
        let needs_tls =
            endpoint.authority().tls || self.credentials.needs_tls() || endpoint.provider.is_web_api;
        let tls = if needs_tls { Some(tls::client_config(self.ca_file.as_deref())?) } else { None };
        let mut dialer = Dialer::new(tls, self.nics.clone(), observer);
        dialer.proxies = self.proxy_variables.clone();

        let clock = ServerClock::default();
        Ok(Session {
            endpoint: endpoint.with_proxy(first_hop),
            proxy,
            prefix: self.prefix.clone(),
            query: self.query.clone(),
            signer: Box::new(signer),
            credentials: CredentialCache::new(self.credentials.clone(), clock.clone()),
            clock,
            dialer,
            request_timeout: self.request_timeout,
            routes: Default::default(),
            paused_until: Default::default(),
        })
    }
}
