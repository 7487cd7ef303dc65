//! Lists and reads a model's files in object stores, model hubs and directories.
//!
//! ossc creates one `Client` for each model. The client lists the model's files, which are called *objects*. Each
//! download thread then obtains its own `Connection`s from the client, and reads byte ranges through them. Before any
//! byte is returned, the client checks that the response matches the request.
//!
//! Choosing the ranges and retrying failed reads is left to the crate `fetch`. Methods such as `Error::is_retryable`
//! help it decide.
//!
//! Each kind of source, such as S3 or Hugging Face, has a module in `sources`. The remaining modules are shared, and
//! reach the kind-specific code through the enum `source::Source`.
//!
//! The client needs a tokio runtime with I/O and timers, but it keeps no handle to a runtime. Several threads can
//! therefore share the client, each with its own current-thread runtime.

mod aws_domains;
mod body;
mod client;
mod clock;
mod config;
mod connection;
mod credentials;
mod directory;
mod endpoint;
mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/origin.rs"]
pub mod fuzzing;
mod http_source;
mod layer;
mod list;
mod located;
mod location;
mod pause;
mod provider;
mod response;
mod route;
mod saved;
mod series;
mod session;
mod settings;
mod sign;
mod source;
mod sources;
mod sparse;
mod unsupported;
mod xet;

#[cfg(test)]
mod tests;

pub use self::body::Body;
pub use self::client::{Client, DISTANT_FROM, EndpointProbe};
pub use self::config::{ClientCache, DEFAULT_REQUEST_TIMEOUT, Hub, Kind, SourceConfig};
pub use self::connection::{Connection, OtherDials};
pub use self::credentials::Credentials;
pub use self::credentials::instance_role::{InstanceRole, MetadataService};
pub use self::credentials::oidc::Oidc;
pub use self::credentials::source::{CredentialSource, SharedProvider};
pub use self::directory::{DirectoryAccess, MAX_PARALLEL_READS};
pub use self::endpoint::AddressingStyle;
pub use self::error::{CredentialsError, Error, ServiceError};
pub use self::http_source::Archive;
pub use self::layer::{LayerEntry, LayerIndexes, PackedLayer};
pub use self::list::choose::summarize_names;
pub use self::list::listed::Listing;
pub use self::list::patterns::{is_default_excluded, is_excluded, matches_any};
pub use self::location::Location;
pub use self::saved::SavedClient;
pub use self::series::Series;
pub use self::settings::{SettingError, Settings, Variables};
pub use self::sources::{AZURE, DIRECTORY, HUGGING_FACE, KINDS, MODELSCOPE, OSS, S3, parse_url};
pub use self::sparse::SparseFile;
pub use self::unsupported::has_signature;
pub use self::xet::Xet;
pub use ossc_http::dial::DialStats;
pub use ossc_http::proxy_variables::ProxyVariables;
pub use ossc_http::request_observer::Observers;
pub use ossc_http::secret::Secret;
pub use ossc_http::tls::TlsError;
pub use ossc_http::uri::without_secrets;
pub use ossc_http::{AuditLog, Sink, export_spans, origin_of};
