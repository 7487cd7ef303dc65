//! Name under which the client sends its requests.

/// `User-Agent` of every request; identifies the agent in the bucket's access log.
pub const AGENT: &str = concat!("ossc-agent/", env!("CARGO_PKG_VERSION"));
