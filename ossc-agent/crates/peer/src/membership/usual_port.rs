//! Moves a node back to the usual port once that port is free.
//!
//! The nodes of a job send each other blocks, normally all on the same port. When an inference engine restarts, the
//! `ossc-agent run` of the previous engine often still holds that port. The new node then falls back to an alternate
//! port, which a firewall may block. So the node also listens on the usual port as soon as it can.
//!
//! If the port belongs to another job, it is left alone. That job releases the port for a moment when its load ends,
//! but then needs it again.

use std::future::pending;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;

use super::poll::poll_member;
use crate::listener::UsualPort;
use crate::{PeerContext, server};

/// How often to try the port. The interval is short, because peers may be unable to reach this node meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until this node also serves its peers at the `occupied` port, and returns the new address.
///
/// The future never completes if the node stays where it is: if `occupied` is `None`, or belongs to another job.
pub(super) async fn reclaim(context: Arc<PeerContext>, occupied: Option<UsualPort>) -> SocketAddr {
    let Some(port) = occupied else { return pending().await };
    if !is_of_this_job(&context, &port).await {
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
        tokio::spawn(server::serve(Arc::clone(&context), socket));
    }

    let address = listeners.address;
    tracing::info!(event = "peer_port_reclaimed", %address, "the usual port has become free; listening there too");
    address
}

/// Whether a node of this job occupies the port, or its owner has exited in the meantime.
async fn is_of_this_job(context: &PeerContext, port: &UsualPort) -> bool {
    // A node that is exiting or busy may fail one poll.
    const ATTEMPTS: u32 = 3;

    for _ in 0..ATTEMPTS {
        match poll_member(&context.pool, port.local_address(), None).await {
            Ok(_) => return true,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    false
}
