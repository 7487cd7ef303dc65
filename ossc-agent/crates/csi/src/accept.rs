//! Accepts connections, and retries after an error.

use std::io;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the next connection. `client` names the other side in the log.
pub(super) async fn next_connection<S, A>(client: &str, accept: impl AsyncFn() -> io::Result<(S, A)>) -> S {
    loop {
        match accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => {
                tracing::warn!(event = "driver_accept_failed", client, %error, "cannot accept a connection; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
