//! The transport layer of HTTP clients: connecting, TLS, proxies, and recording each request.
//!
//! This crate knows no protocol above HTTP, and signs no requests. Three other crates build on it:
//!
//! - `origin` downloads from object stores such as S3.
//! - `peer` exchanges data with other nodes over this crate's TCP and TLS streams.
//! - `csi`, the Kubernetes volume driver, uses `ApiClient`.

pub mod address;
mod api_client;
pub mod audit;
pub mod authority;
pub mod buffer_pool;
pub mod chunked;
mod collector;
pub mod dial;
pub mod exchange;
mod future;
pub mod piece_buffer;
pub mod proxy;
pub mod proxy_variables;
pub mod request_observer;
pub mod secret;
pub mod stream;
pub mod tls;
mod tls_stream;
pub mod uri;

pub use self::api_client::{ApiClient, origin_of};
pub use self::audit::{AuditLog, PeerRequest};
pub use self::collector::export_spans;
pub use self::dial::{Sink, Stream};
pub use self::future::with_timeout;
pub use self::piece_buffer::PieceBuffer;
pub use self::proxy::AGENT;
pub use self::stream::MaybeTlsStream;
pub use self::tls_stream::{TlsFailure, TlsStream};
