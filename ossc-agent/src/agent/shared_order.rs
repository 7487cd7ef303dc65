//! Fetches the read orders that other nodes learned.
//!
//! A download in the order in which a program reads the model lets the program start sooner. But most downloads are
//! the first of their model on the node, so the node has no order of its own.
//!
//! Other nodes provide their orders in two ways: in an object beside the model in the bucket, or directly as
//! [peers](ossc_peer). The module `learn` validates and uses the orders. The download does not wait for them.

use std::sync::Arc;
use std::time::Duration;

use super::learn::{AccessLearner, Waiting};
use ossc_base::{ByteRange, Object, error_chain};
use ossc_order::ORDER_OBJECT;
use ossc_peer::{OrderExchange, Peers};

/// Maximum size of the learned orders that nodes share, in bytes. The orders of a 664 GB model take less than 1 MB.
const MAX_BYTES: usize = 8 << 20;
/// The timeout for reading the object with the orders. It is read while the agent creates the files of the model.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes that are taken from the response at once.
const CHUNK: usize = 256 << 10;

/// Downloads the object with learned orders, if there is one. `beside_model` lists the source's objects that are not a
/// part of the model.
pub(crate) async fn download(client: &ossc_origin::Client, beside_model: &[Object]) -> Option<Vec<u8>> {
    let object = beside_model.iter().find(|object| object.name == ORDER_OBJECT && object.size > 0)?;
    let problem = if object.size > MAX_BYTES as u64 {
        format!("it is larger than {MAX_BYTES} bytes")
    } else {
        match tokio::time::timeout(TIMEOUT, read(client, object)).await {
            Ok(Ok(text)) => return Some(text),
            Ok(Err(error)) => error_chain(&error),
            Err(_) => format!("the request timed out after {TIMEOUT:?}"),
        }
    };

    tracing::warn!(
        event = "shared_order_unreadable",
        object = object.key,
        problem,
        "cannot use the learned order in the source; the load continues without it"
    );
    None
}

async fn read(client: &ossc_origin::Client, object: &Object) -> Result<Vec<u8>, ossc_origin::Error> {
    // `None` leaves the choice of the network interface to the kernel.
    let mut connection = client.connection(None);
    let mut body = connection.get(object, ByteRange::new(0, object.size)).await?;
    let mut text = Vec::new();
    while let Some(bytes) = body.next(CHUNK).await? {
        text.extend_from_slice(bytes);
    }
    Ok(text)
}

/// Offers the learned orders to peers. Also asks peers for their orders, if this node knows no order for the user's
/// command.
pub(crate) fn exchange(peers: &Peers, learner: &Arc<AccessLearner>, waiting: Waiting) {
    peers.exchange_orders(Arc::new(Exchange { learner: Arc::clone(learner), waiting }));
}

/// Connects the peers' exchange of orders to this node's `AccessLearner`.
struct Exchange {
    learner: Arc<AccessLearner>,
    waiting: Waiting,
}

impl OrderExchange for Exchange {
    fn order(&self) -> Option<Vec<u8>> {
        let text = self.learner.recorded()?.encode();
        if text.len() <= MAX_BYTES { Some(text) } else { None }
    }

    fn needs_order(&self) -> bool {
        !self.learner.knows_command()
    }

    fn add_order(&self, text: &[u8]) -> bool {
        self.learner.add_peer_order(text, self.waiting)
    }
}
