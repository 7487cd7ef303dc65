//! Lets nodes share the order in which programs read a model.
//!
//! ossc records that order during a load, so that the next load can fetch the bytes in the same order. A new node has
//! no such learned order. So it asks its peers, until one of them supplies a usable order.
//!
//! This module only transfers the orders, as opaque bytes. The caller's `OrderExchange` parses and validates them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::connection_pool::OutgoingRequest;
use super::context::OrderExchange;
use super::protocol::ResponseHead;
use super::{PeerContext, Peers};
use ossc_base::lock;

/// The HTTP request that asks a peer for its learned orders.
const REQUEST_LINE: &str = "GET /v2/order";
/// How often to check for peers that were not asked yet.
const INTERVAL: Duration = Duration::from_millis(250);
/// Number of checks for new peers after which this node stops asking.
///
/// Together, the checks take at least 10 s. A later order would help little, because much of the download is under way
/// by then.
const ROUNDS: u32 = 40;
/// How long a peer may take to read its orders from the disk.
const WAIT: Duration = Duration::from_secs(1);

impl Peers {
    /// Serves this node's learned orders to peers. If this node has no order, also asks the peers for their orders.
    /// Called once.
    pub fn exchange_orders(&self, exchange: Arc<dyn OrderExchange>) {
        *lock(&self.inner.order_exchange) = Some(Arc::clone(&exchange));
        if exchange.needs_order() {
            lock(&self.runtime).spawn(ask_peers(Arc::clone(&self.inner), exchange));
        }
    }
}

impl PeerContext {
    /// The learned orders of this node, for a peer.
    pub(super) async fn order(&self) -> Option<Vec<u8>> {
        let exchange = lock(&self.order_exchange).clone()?;
        spawn_blocking(move || exchange.order()).await.ok().flatten()
    }
}

/// Asks each peer once for its learned orders, including peers that appear meanwhile, until one of them has a usable
/// order.
async fn ask_peers(inner: Arc<PeerContext>, exchange: Arc<dyn OrderExchange>) {
    let mut asked = HashSet::new();
    for _ in 0..ROUNDS {
        let peers: Vec<_> = lock(&inner.addresses).values().copied().collect();
        for peer in peers {
            let is_new = asked.insert(peer);
            if !is_new {
                continue;
            }

            match inner.pool.exchange(OutgoingRequest::get(peer, REQUEST_LINE, WAIT)).await {
                Ok((ResponseHead { status: 200, .. }, text)) => {
                    let exchange = Arc::clone(&exchange);
                    let is_useful = spawn_blocking(move || exchange.add_order(&text)).await.unwrap_or(false);
                    if is_useful {
                        return;
                    }
                }
                // The peer knows no order either.
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(event = "peer_order_failed", %error, address = %peer, "cannot get a peer's order");
                }
            }
        }

        tokio::time::sleep(INTERVAL).await;
    }
}
