//! Moves a node back to the usual port when an earlier node has released it.
//!
//! An engine that restarts often finds the port still taken by the `run` of its predecessor, and falls back to an
//! alternate port. A firewall may allow only the usual one. So the node also listens there as soon as it can.
//!
//! The port of another job is left alone. That job releases it for a moment when its load ends, and needs it again.

use std::future::pending;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;

use super::poll::poll_member;
use crate::listener::UsualPort;
use crate::{PeerContext, server};

/// How often to try the port. Until the node has it, the node may be reading the store alone.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until this node serves its peers at the `occupied` port too, and returns its new address. Never returns if
/// there is no such port, or if it belongs to another job.
pub(super) async fn reclaim(inner: Arc<PeerContext>, occupied: Option<UsualPort>) -> SocketAddr {
    let Some(port) = occupied else { return pending().await };
    if !is_of_this_job(&inner, &port).await {
        return pending().await;
    }

    let listeners = loop {
        match port.open() {
            Ok(listeners) => break listeners,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    };
    for socket in listeners.sockets {
        // After a failure, the node stays at its alternate port.
        let Ok(socket) = TcpListener::from_std(socket) else { return pending().await };
        tokio::spawn(server::serve(Arc::clone(&inner), socket));
    }

    let address = listeners.address;
    tracing::info!(event = "peer_port_reclaimed", %address, "the usual port has become free; listening there too");
    address
}

/// Whether a node of this job occupies the port, or its owner has exited in the meantime.
async fn is_of_this_job(inner: &PeerContext, port: &UsualPort) -> bool {
    // A node that is exiting or busy may fail one poll.
    const ATTEMPTS: u32 = 3;

    for _ in 0..ATTEMPTS {
        match poll_member(&inner.pool, port.local_address(), None).await {
            Ok(_) => return true,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    false
}
