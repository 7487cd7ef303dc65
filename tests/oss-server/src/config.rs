//! Configuration of the server.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::dialect::Dialect;
use crate::distance::Distance;
use crate::hub::HubConfig;

/// Access key id of the default configuration.
pub const ACCESS_KEY_ID: &str = "AKIDTESTSERVER000001";
/// Access key secret of the default configuration.
pub const ACCESS_KEY_SECRET: &str = "SKTESTSERVERSECRET0001";

/// An access key. More keys can be added later with `Server::keys`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessKey {
    /// Access key id.
    pub id: String,
    /// Access key secret.
    pub secret: String,
    /// Security token, if the key is temporary.
    pub token: Option<String>,
}

/// Configuration of the server. The default is a private bucket on a free loopback port, without limits or TLS.
#[derive(Debug, Clone)]
pub struct Config {
    /// Address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Store that the server stands for.
    pub dialect: Dialect,
    /// Name of the bucket.
    pub bucket: String,
    /// Region that V4 signatures must name.
    pub region: String,
    /// Access keys.
    pub access_keys: Vec<AccessKey>,
    /// Whether unsigned reads are allowed.
    pub public: bool,
    /// Whether requesters pay for their requests, and must declare this with each request.
    pub requester_pays: bool,
    /// Rate limit for all connections together, in bytes per second. 0 means no limit.
    pub rate: u64,
    /// Rate limit for each connection, in bytes per second. 0 means no limit.
    pub connection_rate: u64,
    /// Fewest bytes that a limited response sends at once.
    pub min_chunk: u64,
    /// Delays of responses and of new connections.
    pub distance: Distance,
    /// Maximum number of entries in a page of a listing, even if the client requests more.
    pub page_limit: Option<usize>,
    /// Custom domains (CNAME) of the bucket.
    pub custom_domains: Vec<String>,
    /// Whether to use TLS, with the server's own certificate authority.
    pub tls: bool,
    /// Host names in the certificate, in addition to `localhost`, `<bucket>.localhost` and the loopback addresses.
    pub tls_names: Vec<String>,
    /// Whether the server's certificate is that of the authority itself, as `openssl req -x509` makes it.
    pub tls_self_signed: bool,
    /// Path below which the server has its buckets, such as `/s3`. Empty is the root.
    pub base_path: String,
    /// File for the request log, with one JSON line per request.
    pub log_file: Option<PathBuf>,
    /// Whether finished requests stay in memory for `Server::log`. The program does not need them.
    pub keep_log: bool,
    /// Configuration of the services that issue credentials. `None` disables them.
    pub metadata: Option<MetadataConfig>,
    /// Behaviour of a hub. Its repository is `bucket`, such as `org/name`, and its token the secret of an access key.
    pub hub: HubConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            dialect: Dialect::default(),
            bucket: "test-bucket".to_owned(),
            region: "cn-hangzhou".to_owned(),
            access_keys: vec![AccessKey {
                id: ACCESS_KEY_ID.to_owned(),
                secret: ACCESS_KEY_SECRET.to_owned(),
                token: None,
            }],
            public: false,
            requester_pays: false,
            rate: 0,
            connection_rate: 0,
            min_chunk: 0,
            distance: Distance::default(),
            page_limit: None,
            custom_domains: Vec::new(),
            tls: false,
            tls_names: Vec::new(),
            tls_self_signed: false,
            base_path: String::new(),
            log_file: None,
            keep_log: true,
            metadata: None,
            hub: HubConfig::default(),
        }
    }
}

/// Configuration of the emulated services that issue credentials: those of Alibaba Cloud, Google, Azure or AWS. They use
/// the port of the server.
#[derive(Debug, Clone)]
pub struct MetadataConfig {
    /// Name of the instance's role.
    pub role: String,
    /// Whether metadata requests need a session token (IMDSv2).
    pub require_token: bool,
    /// ARN of the role for AssumeRoleWithOIDC and AssumeRoleWithWebIdentity.
    pub role_arn: String,
    /// ARN of the identity provider for AssumeRoleWithOIDC.
    pub oidc_provider_arn: String,
    /// Valid OIDC token, which containers of AWS also send for their credentials.
    pub oidc_token: String,
    /// Validity of issued credentials in seconds.
    pub lifetime: i64,
    /// RSA key with which Google and Azure verify JWTs (PKCS #1, DER).
    pub public_key: Vec<u8>,
}

impl Default for MetadataConfig {
    fn default() -> Self {
        Self {
            role: "test-role".to_owned(),
            require_token: false,
            role_arn: "acs:ram::1000:role/test-role".to_owned(),
            oidc_provider_arn: "acs:ram::1000:oidc-provider/test".to_owned(),
            oidc_token: "test-oidc-token".to_owned(),
            lifetime: 3600,
            public_key: Vec::new(),
        }
    }
}
