//! Timeout for I/O futures, which names its limit in the error. This part and `peer` wait for the network, which may never
//! answer. Waits that end in a plain I/O error use this function, with a limit from the caller. (`body` has its own
//! timeouts, which also check the transfer rate.)

use std::future::Future;
use std::io;
use std::time::Duration;

/// The future's result, or `TimedOut` after `limit`.
pub async fn with_timeout<T>(limit: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, future).await.unwrap_or_else(|_| {
        let text = format!("timed out after {} s", limit.as_secs_f32());
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}
