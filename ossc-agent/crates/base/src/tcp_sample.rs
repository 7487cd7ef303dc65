//! The receiver's view of a TCP connection. `sys` takes it from the kernel, and `flow` decides by it.

use std::time::Duration;

/// What has arrived on a connection since its last sample.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TcpSample {
    /// Shortest round-trip time of the connection.
    pub min_rtt: Duration,
    /// How much longer a round trip takes at present. Pauses of the sender add to it.
    pub queueing_delay: Duration,
    /// Bytes behind a lost segment count when they arrive. Their number is an estimate.
    pub bytes: u64,
    /// Those of `bytes` that arrived behind a missing segment.
    pub out_of_order_bytes: u64,
}
