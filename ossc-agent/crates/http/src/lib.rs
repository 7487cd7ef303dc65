//! Transport of HTTP clients: dialing, TLS, proxies, and the record of each request.
//!
//! `origin` builds its client of stores on it, `peer` uses its streams, and `csi` its client of an API server. It knows no protocol
//! above HTTP, and signs no request.

pub mod address;
mod api_client;
pub mod audit;
pub mod authority;
pub mod buffer_pool;
pub mod chunked;
mod collector;
pub mod dial;
pub mod exchange;
pub mod piece_buffer;
pub mod proxy;
pub mod proxy_variables;
pub mod request_observer;
pub mod secret;
pub mod stream;
pub mod tls;
mod tls_stream;
pub mod uri;

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

pub use self::api_client::{ApiClient, origin_of};
pub use self::audit::{AuditLog, PeerRequest};
pub use self::collector::export_spans;
pub use self::dial::{Sink, Stream};
pub use self::piece_buffer::PieceBuffer;
pub use self::stream::MaybeTlsStream;
pub use self::tls_stream::TlsStream;

/// A future on the heap.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// `User-Agent` of every request; identifies the agent in the bucket's access log.
pub const AGENT: &str = concat!("ossc-agent/", env!("CARGO_PKG_VERSION"));

/// The future's result, or `TimedOut` after `limit`.
pub async fn with_timeout<T>(limit: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, future).await.unwrap_or_else(|_| {
        let text = format!("timed out after {} s", limit.as_secs_f32());
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}
