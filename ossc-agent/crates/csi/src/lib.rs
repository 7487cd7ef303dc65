//! The protocols that a CSI node driver speaks with Kubernetes.
//!
//! [`serve`] and [`readiness`] answer the kubelet, [`Api`] reads and labels nodes, and [`metrics`] answers Prometheus. The agent's module
//! `driver` decides what a volume gets. All of this runs on one thread, in a `LocalSet`.

mod api;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/csi.rs"]
pub mod fuzzing;
mod grpc;
pub mod metrics;
mod node_service;
pub mod readiness;

use std::io;
use std::time::Duration;

pub use api::{Api, ApiError, Metadata, Node};
pub use grpc::{Code, Status};
pub use node_service::{NodeService, Plugin, PublishRequest, serve};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the next connection. `client` names the other side in the log.
async fn next_connection<S, A>(client: &str, accept: impl AsyncFn() -> io::Result<(S, A)>) -> S {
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
