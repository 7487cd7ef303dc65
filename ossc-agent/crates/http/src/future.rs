//! Futures with a time limit.

use std::io;
use std::time::Duration;

/// The future's result, or `TimedOut` after `limit`.
pub async fn with_timeout<T>(limit: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, future).await.unwrap_or_else(|_| {
        let text = format!("timed out after {} s", limit.as_secs_f32());
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}
