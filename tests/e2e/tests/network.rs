//! Tests of the path to the store: connections, congestion, NICs, proxies and TLS.

mod congestion;
mod connections;
mod distant;
pub(crate) mod nics;
mod proxy;
pub(crate) mod real_tcp;
mod slow_tail;
mod tls;
