//! Finds the cluster's members by gossip, with the library chitchat.
//!
//! In gossip, nodes regularly tell each other which nodes they know. A node that knows one other node therefore learns
//! of all nodes from the first reply.
//!
//! chitchat normally uses UDP. Here its messages travel as `POST /v2/gossip`, on the HTTP port over which nodes
//! exchange blocks of the model. That way they use the same authentication, and are not limited to a datagram's size.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chitchat::transport::{Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable as _, FailureDetectorConfig,
    Serializable as _, spawn_chitchat,
};
use tokio::sync::{Semaphore, mpsc};

use crate::PeerContext;
use crate::connection_pool::OutgoingRequest;
use ossc_base::lock;

/// Interval between two rounds of gossip.
///
/// The interval is long because each message lists all nodes: in a cluster of 50 nodes, a round costs each node about
/// 40 KB. A long interval does no harm. The nodes also poll each other for their blocks, much more often, and learn of
/// a new member from those polls first.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(10);
/// How long chitchat remembers dead nodes, and the deleted entries of a node's state.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Maximum number of outgoing messages in flight. Further messages are dropped, as datagrams would be.
const MAX_IN_FLIGHT: usize = 32;
/// Maximum number of queued incoming messages. Further messages are dropped.
const MAX_RECEIVED: usize = 256;

/// Starts to gossip with the seeds (the configured peers). `address` is where other nodes reach this node.
pub(super) async fn start(
    context: &Arc<PeerContext>,
    seeds: Vec<String>,
    address: SocketAddr,
) -> anyhow::Result<ChitchatHandle> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // chitchat distinguishes a restarted node from its earlier process by this number. The number must grow with each
    // restart, so the current time is used.
    let generation = ossc_base::millis(now);
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(context.me.as_str(), generation, address),
        cluster_id: context.cluster.to_string(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: address,
        seed_nodes: seeds,
        failure_detector_config: FailureDetectorConfig {
            initial_interval: GOSSIP_INTERVAL,
            max_interval: 3 * GOSSIP_INTERVAL,
            dead_node_grace_period: GRACE_PERIOD,
            ..Default::default()
        },
        marked_for_deletion_grace_period: GRACE_PERIOD,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };

    let transport = HttpTransport { context: Arc::downgrade(context), address };
    spawn_chitchat(config, Vec::new(), &transport).await
}

/// Addresses of the nodes that gossip knows, including this node.
pub(super) struct Members {
    /// All nodes, including the nodes that gossip considers dead. A new node also counts as dead at first, until two of
    /// its heartbeats (periodic signs of life) have arrived.
    pub(super) known: BTreeSet<SocketAddr>,
    pub(super) live: BTreeSet<SocketAddr>,
}

/// Returns chitchat's current view of the cluster.
pub(super) async fn members(gossip: &ChitchatHandle) -> Members {
    let members = |chitchat: &mut chitchat::Chitchat| Members {
        known: chitchat.node_states().keys().map(|node| node.gossip_advertise_addr).collect(),
        live: chitchat.live_nodes().map(|node| node.gossip_advertise_addr).collect(),
    };
    gossip.with_chitchat(members).await
}

/// Parses a gossip message. Returns `None` if it is malformed, or if further bytes follow it.
pub(crate) fn parse(mut bytes: &[u8]) -> Option<ChitchatMessage> {
    let message = ChitchatMessage::deserialize(&mut bytes).ok()?;
    if bytes.is_empty() { Some(message) } else { None }
}

/// Lets chitchat send its messages through the HTTP connections to the peers, in place of UDP.
struct HttpTransport {
    context: Weak<PeerContext>,
    address: SocketAddr,
}

#[async_trait::async_trait]
impl Transport for HttpTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, incoming) = mpsc::channel(MAX_RECEIVED);
        if let Some(context) = self.context.upgrade() {
            // The HTTP server forwards incoming messages to this queue, see `on_gossip_message`.
            *lock(&context.gossip_queue) = Some(sender);
        }

        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        Ok(Box::new(HttpSocket {
            context: Weak::clone(&self.context),
            address: self.address,
            incoming,
            in_flight,
        }))
    }
}

/// The HTTP replacement for chitchat's UDP socket.
struct HttpSocket {
    context: Weak<PeerContext>,
    address: SocketAddr,
    incoming: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
    in_flight: Arc<Semaphore>,
}

#[async_trait::async_trait]
impl Socket for HttpSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let context =
            self.context.upgrade().ok_or_else(|| anyhow::anyhow!("the peer exchange has stopped"))?;
        // If too many messages are in flight, drop this message without an error.
        let Ok(permit) = Arc::clone(&self.in_flight).try_acquire_owned() else { return Ok(()) };

        let body = message.serialize_to_vec();
        let headers = [("x-ossc-address", self.address.to_string())];
        // Send in the background. As with UDP, chitchat does not wait for delivery.
        tokio::spawn(async move {
            let request = OutgoingRequest {
                to,
                line: "POST /v2/gossip",
                headers: &headers,
                body: &body,
                // This is not a long poll: the peer should answer at once.
                wait: Duration::ZERO,
            };
            if let Err(error) = context.pool.exchange(request).await {
                tracing::debug!(event = "gossip_message_failed", %error, %to, "cannot deliver a gossip message");
            }
            drop(permit);
        });
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.incoming.recv().await.ok_or_else(|| anyhow::anyhow!("the peer exchange has stopped"))
    }
}

impl PeerContext {
    /// Remembers the addresses of newly discovered nodes. They join the member list in the next round of polling.
    ///
    /// Does nothing if gossip is disabled, because the cluster then consists of the configured peers only.
    pub(crate) fn add_members(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let is_gossip_enabled = lock(&self.gossip_queue).is_some();
        if is_gossip_enabled {
            lock(&self.discovered_nodes).extend(addresses);
        }
    }

    /// Passes a message from the HTTP server to chitchat. Returns false if it is malformed or cannot be queued.
    pub(crate) fn on_gossip_message(&self, from: SocketAddr, message: &[u8]) -> bool {
        let Some(message) = parse(message) else { return false };
        let Some(queue) = lock(&self.gossip_queue).clone() else { return false };

        // If the queue is full, drop the message, as a UDP socket would.
        queue.try_send((from, message)).is_ok()
    }
}
