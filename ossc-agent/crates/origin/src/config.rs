//! The settings for downloading a model from one source.
//!
//! A URL such as `s3://bucket/prefix/` or `hf://org/name` names a source. The source's *kind* is the type of server: a
//! bucket store such as S3 or Alibaba Cloud OSS, a container registry, a directory, or a hub.
//!
//! The crate `config` fills in the settings that all kinds share, and [`Kind::configure`] fills in the rest. Secrets
//! are wiped on drop and never printed.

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
use super::series::Series;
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

/// Default of [`SourceConfig::request_timeout`]. It is the read timeout of Alibaba Cloud's OSS Python SDK v2
/// (`defaults.py`).
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A kind of source, such as S3 or Hugging Face. Each kind has a module in `sources`, and an entry in the table
/// `KINDS`.
pub struct Kind {
    /// The scheme that URLs of this kind usually have.
    pub scheme: &'static str,
    /// The term that error messages use for a server of this kind, such as `the hub`.
    pub noun: &'static str,
    /// The term that error messages use for a URL of this kind, such as `a model of a hub`.
    pub url_noun: &'static str,
    /// The environment variables that the store's usual clients read. Each variable is paired with a key of ossc's
    /// configuration file, and overrides that key.
    ///
    /// If several variables override the same key, the last variable in this list wins. The variables apply only to
    /// sources of this kind, so that the credentials and endpoints of one cloud are never used for another cloud.
    pub variables: &'static [(&'static str, &'static str)],
    /// Decides whether a variable from `variables` is ignored for this location. For example, S3 ignores
    /// `AWS_ENDPOINT_URL` if the model's URL already determines the endpoint.
    pub ignores: fn(variable: &str, &Location, &dyn Variables) -> bool,
    /// The environment variables of this kind whose values are secret.
    pub secret_variables: &'static [&'static CStr],
    /// The environment variables whose values are access keys or a token.
    ///
    /// A pod can set these variables through its Kubernetes secret. The list must therefore not contain a variable that
    /// names a file or a program, because the pod could then make ossc read that file or run that program.
    pub key_variables: &'static [&'static str],
    /// The environment variables that name the endpoint or the region. A pod can set these variables through its
    /// Kubernetes secret too.
    pub endpoint_variables: &'static [&'static str],
    /// Whether two sources of this kind may share credentials even if their endpoints differ.
    pub has_global_keys: bool,
    /// Whether the files of such a source may be in layers, which must be unpacked before their names are known.
    pub has_layers: bool,
    /// If this kind is a hub, describes the cache directory of the hub's own clients.
    pub hub: Option<ClientCache>,
    /// Fills in the endpoint and the region if they are missing, and chooses the credentials.
    pub configure: fn(&mut SourceConfig, &mut Settings<'_>) -> Result<(), SettingError>,
    /// Suggests what to do about an error during a listing or a read. Returns `None` if the error already contains
    /// advice.
    pub advice: fn(&Error, &SourceConfig, is_listing: bool) -> Option<String>,
    /// Parses a URL. Returns `None` if the URL is not of this kind.
    pub(crate) parse_url: fn(&str) -> Option<Parsed>,
    /// Returns the provider that operates an endpoint.
    pub(crate) provider: fn(endpoint: &str) -> &'static Provider,
    /// Checks the settings and creates the source, without sending any request.
    pub(crate) open: fn(&SourceConfig, Arc<RequestObserver>) -> Opened,
}

/// A source, or what is wrong with its settings.
type Opened = Result<Source>;

/// Identifies a hub. Each hub's clients use their own cache layout.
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
    /// The hub, which determines the layout of a repository's folder.
    pub hub: Hub,
    /// The branch to use if the URL does not specify a revision.
    pub default_revision: &'static str,
    /// Environment variables that forbid the hub's clients to send any request.
    pub offline_variables: &'static [&'static str],
    /// Returns the folder in which the hub's clients cache a repository.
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

/// The settings of one source of a model. A source is one prefix in one bucket or repository.
#[derive(Debug, Clone)]
pub struct SourceConfig {
    /// Kind of the source.
    pub kind: &'static Kind,
    /// The branch, tag or commit of a hub's repository, or the tag or digest in a registry. `None` means the default
    /// branch.
    pub revision: Option<String>,
    /// The endpoint as the user wrote it, such as `oss-cn-hangzhou-internal.aliyuncs.com` or `http://127.0.0.1:9000`.
    ///
    /// The scheme defaults to https. For S3, an empty string means AWS's endpoint in the bucket's region.
    pub endpoint: String,
    /// The bucket in `oss://bucket/prefix/` or `s3://bucket/prefix/`. For a hub, this is the repository's `ORG/NAME`.
    pub bucket: String,
    /// The path after the bucket. It has one of these forms: empty, a folder with or without its trailing `/`, or the
    /// key of a single object.
    pub prefix: String,
    /// Set if the model is split into a series of files, and the user's URL names one of them. `prefix` is then their
    /// folder, and `include` selects the files.
    pub series: Option<Series>,
    /// The region. If it is `None`, the client takes the region from the endpoint, or else asks the store.
    pub region: Option<String>,
    /// The cloud's metadata service for this machine. If `region` is not set, a ModelScope source asks it for the
    /// machine's region, in order to use nearby storage.
    pub metadata_service: Option<InstanceRole>,
    /// Whether files may be downloaded from Xet, the storage system of Hugging Face. [`Kind::configure`] decides this.
    pub uses_xet: bool,
    /// Whether to sign with OSS's signature V1 even if the region is known.
    pub signature_v1: bool,
    /// Whether requests put the bucket in the host name or in the path. If this is `None`, the style is chosen to suit
    /// the endpoint.
    pub addressing: Option<AddressingStyle>,
    /// Whether each request declares that the requester pays for it.
    pub request_payer: bool,
    /// Query parameters that are added to each request to a bucket. [`Kind::configure`] chooses them.
    pub query: Vec<(&'static str, String)>,
    /// Patterns for the names below the prefix. Only objects that match a pattern are listed. If there are no patterns,
    /// all objects are listed.
    pub include: Vec<String>,
    /// Patterns for names below the prefix; objects that match one of them are not listed.
    pub exclude: Vec<String>,
    /// The HTTP proxy for requests to the endpoint, as `http://[user:password@]host:port`.
    pub proxy: Option<Secret>,
    /// Proxies in the environment, which apply if `proxy` is not set.
    pub proxy_variables: ProxyVariables,
    /// PEM file of trusted root certificates in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Source of the access keys.
    pub credentials: CredentialSource,
    /// For a directory source: as which user it is read, and which paths may be read.
    pub access: DirectoryAccess,
    /// How long the server may stay silent before a request fails, both before the response head and within the body.
    ///
    /// A page of a listing or a metadata response must be complete within 1.5 times this duration.
    pub request_timeout: Duration,
    /// The local addresses or interfaces that small requests (listing, metadata, credentials) use in turn.
    ///
    /// If the list is empty, the kernel chooses the interface. Connections for object data do not use this list: the
    /// caller passes an interface to `Client::connection` for each of them.
    pub nics: Vec<Nic>,
}

impl SourceConfig {
    /// Returns the URL by which the user knows the model.
    ///
    /// For a series, this URL names one file. [`Self::url`] names only the folder, which may hold other models too.
    #[must_use]
    pub fn named_url(&self) -> String {
        let file = self.series.as_ref().map_or("", |series| &series.named_file);
        format!("{}{file}", self.url())
    }

    /// URL of the model, such as `oss://bucket/prefix/` or `hf://org/name@revision/`.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = self.provider().scheme;
        let prefix = &self.prefix;
        // A generation identifies one version of an object in Google Cloud Storage.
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
        let Some(revision) = &self.revision else { return self.bucket.clone() };

        // Registries write a tag as `:TAG` and a digest as `@sha256:HEX`. Hubs always use `@`.
        let is_digest = revision.contains(':');
        let separator = if self.is_hub() || is_digest { '@' } else { ':' };
        format!("{}{separator}{revision}", self.bucket)
    }

    /// An id of the bucket that is unique across all kinds of stores. For OSS, the id is the bucket's name.
    ///
    /// The id begins with a prefix that names the provider. Two nodes with the same id therefore have the same
    /// provider, and so use the same checksum algorithm for blocks.
    #[must_use]
    pub fn bucket_id(&self) -> String {
        // `path` returns a value only for a source that is a directory. The id of a directory omits the path, because
        // nodes may mount the same network share at different paths.
        let bucket = if self.path().is_some() { "" } else { &self.bucket };
        format!("{}{bucket}", self.provider().id_prefix)
    }

    /// Whether the source is a hub, which has repositories with revisions instead of buckets.
    #[must_use]
    pub fn is_hub(&self) -> bool {
        self.kind.hub.is_some()
    }

    /// Parses the endpoint without adding the bucket to its host name or path. This is for hubs and registries, whose
    /// requests contain no bucket.
    pub(crate) fn plain_endpoint(&self) -> Result<Endpoint> {
        let (server, base) = uri::split_address(self.endpoint.trim());
        let server = Authority::parse(server).map_err(|reason| Error::endpoint(&self.endpoint, reason))?;
        let mut endpoint = Endpoint::new(
            self.provider(),
            server,
            &self.bucket_with_revision(),
            // This style puts the bucket neither into the host name nor into the path.
            AddressingStyle::Cname,
            self.region.clone(),
        );
        endpoint.base = base.trim_end_matches('/').to_owned();
        Ok(endpoint)
    }

    /// Creates the session for requests to `endpoint`. Reads the trusted CA certificates if TLS is needed.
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
        // The proxy from the settings takes precedence. Otherwise, look up which proxy the environment variables
        // prescribe for this endpoint.
        let endpoint_proxy = match &proxy {
            Some(proxy) => Some(Arc::clone(proxy)),
            None => self.proxy_variables.apply(endpoint.authority().clone())?.proxy,
        };

        // A web API (a hub or a registry) needs TLS even at an http endpoint, because it may redirect to an https
        // address.
        let needs_tls =
            endpoint.authority().tls || self.credentials.needs_tls() || endpoint.provider.is_web_api;
        let tls = if needs_tls { Some(tls::client_config(self.ca_file.as_deref())?) } else { None };
        let mut dialer = Dialer::new(tls, self.nics.clone(), observer);
        // The dialer also connects to other servers, such as token services, which may need another proxy.
        dialer.proxies = self.proxy_variables.clone();

        let clock = ServerClock::default();
        Ok(Session {
            endpoint: endpoint.with_proxy(endpoint_proxy),
            proxy,
            prefix: self.prefix.clone(),
            query: self.query.clone(),
            signer: Box::new(signer),
            credentials: CredentialCache::new(self.credentials.clone(), clock.clone()),
            clock,
            dialer,
            request_timeout: self.request_timeout,
            routes: Default::default(),
            pause: Default::default(),
        })
    }
}
