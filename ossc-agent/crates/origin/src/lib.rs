//! Client of object storage and model hubs: lists objects, and reads them with ranged GETs.
//!
//! It speaks OSS, S3 and the protocols of two hubs; `Dialect`, `provider` and `hub` say what differs. The agent makes one
//! `Client` per model; each fetch worker has its own `Connection`s from it. The client checks every response against its
//! request before it hands out a byte. Errors classify themselves (`Error::is_retryable` and its like). `fetch` chooses the
//! ranges and retries failed reads.
//!
//! The client needs a tokio runtime with I/O and time, but keeps no handle of one: several threads may share it, each
//! with its own current-thread runtime.

mod address;
pub mod aliyun_endpoint;
mod audit;
mod authority;
mod body;
mod buffer_pool;
mod chunked;
mod client;
mod clock;
mod config;
mod connection;
mod credentials;
mod dial;
mod dialect;
mod endpoint;
mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/origin.rs"]
pub mod fuzzing;
mod http;
mod hub;
mod list;
mod locate;
mod object_headers;
mod piece_buffer;
mod probe;
mod provider;
mod proxy;
mod request_observer;
mod response;
mod retry;
mod secret;
mod sign;
mod sink;
mod stream;
mod timeout;
mod tls;
mod tls_stream;
mod uri;
mod user_agent;

#[cfg(test)]
mod tests;

pub use self::audit::{AuditLog, PeerRequest};
pub use self::body::Body;
pub use self::client::Client;
pub use self::config::{Config, DEFAULT_REQUEST_TIMEOUT};
pub use self::connection::Connection;
pub use self::credentials::{
    AwsProfile, ContainerRole, CredentialSource, Credentials, ECS_URL, InstanceRole, Oidc, instance_role,
};
pub use self::dial::Stream;
pub use self::dialect::Dialect;
pub use self::endpoint::{AddressingStyle, check_bucket};
pub use self::error::{CredentialsError, Error, ServiceError};
pub use self::list::Listing;
pub use self::piece_buffer::PieceBuffer;
pub use self::probe::EndpointProbe;
pub use self::request_observer::Observers;
pub use self::secret::Secret;
pub use self::sink::Sink;
pub use self::stream::MaybeTlsStream;
pub use self::timeout::with_timeout;
pub use self::tls_stream::TlsStream;
