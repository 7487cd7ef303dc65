//! Client of object storage, model hubs and directories: lists objects, and reads their ranges.
//!
//! `sources` has a folder for each kind of source, behind the enum in `source`; the rest is shared. The agent makes one
//! `Client` per model; each fetch worker has its own `Connection`s from it. The client checks every response against its
//! request before it hands out a byte. Errors classify themselves (`Error::is_retryable` and its like). `fetch` chooses the
//! ranges and retries failed reads.
//!
//! The client needs a tokio runtime with I/O and time, but keeps no handle of one: several threads may share it, each
//! with its own current-thread runtime.

mod address;
mod api_client;
mod audit;
mod authority;
mod aws_domains;
mod body;
mod buffer_pool;
mod chunked;
mod client;
mod clock;
mod config;
mod connection;
mod credentials;
mod dial;
mod endpoint;
mod error;
mod future;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/origin.rs"]
pub mod fuzzing;
mod headers;
mod http;
mod http_source;
mod list;
mod located;
mod location;
mod piece_buffer;
mod probe;
mod provider;
mod proxy;
mod proxy_variables;
mod request_observer;
mod response;
mod retry;
mod route;
mod secret;
mod session;
mod settings;
mod sign;
mod sink;
mod source;
mod sources;
mod stream;
mod timeout;
mod tls;
mod tls_stream;
mod uri;
mod user_agent;

#[cfg(test)]
mod tests;

pub use self::api_client::{ApiClient, origin_of};
pub use self::audit::{AuditLog, PeerRequest};
pub use self::body::Body;
pub use self::client::{Client, DISTANT_FROM};
pub use self::config::{ClientCache, Config, DEFAULT_REQUEST_TIMEOUT, Kind};
pub use self::connection::Connection;
pub use self::credentials::instance_role::{InstanceRole, MetadataService};
pub use self::credentials::keys::Credentials;
pub use self::credentials::oidc::Oidc;
pub use self::credentials::source::{CredentialSource, SharedProvider};
pub use self::dial::{PendingDials, Stream};
pub use self::endpoint::AddressingStyle;
pub use self::error::{CredentialsError, Error, ServiceError};
pub use self::list::listed::Listing;
pub use self::list::patterns::{is_default_excluded, is_excluded};
pub use self::location::Location;
pub use self::piece_buffer::PieceBuffer;
pub use self::probe::EndpointProbe;
pub use self::proxy_variables::ProxyVariables;
pub use self::request_observer::Observers;
pub use self::secret::Secret;
pub use self::settings::{SettingError, Settings, Variables};
pub use self::sink::Sink;
pub use self::sources::{
    DIRECTORY, DirectoryAccess, HUGGING_FACE, KINDS, MAX_PARALLEL_READS, MODELSCOPE, OSS, S3, parse_url,
};
pub use self::stream::MaybeTlsStream;
pub use self::timeout::with_timeout;
pub use self::tls_stream::TlsStream;
