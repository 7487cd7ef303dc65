//! Statistics of the peer exchange during one load.
//!
//! They show how much a node read from the origin and why, how much came from peers, and how often peers gave each kind
//! of answer. [`super::scheduler::PeerScheduler`] updates them with each decision, and the agent logs them once, at the
//! end of a load. The status uses the same field names.

use serde::{Deserialize, Serialize};

use super::request::RequestOutcome;

/// Statistics of one load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerStats {
    /// Bytes of blocks, by source.
    pub bytes: PeerBytes,
    /// Requests to peers, and their answers.
    pub requests: PeerRequests,
}

/// Bytes of blocks. The first five fields count blocks that this node read from the origin, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerBytes {
    /// This node owns the blocks.
    pub owner: u64,
    /// The owner cannot be asked, or a peer asked this node instead.
    pub backup: u64,
    /// Peers did not deliver the blocks in time, or the origin was tried beside them.
    pub fallback: u64,
    /// There were no peers.
    pub no_peers: u64,
    /// Peers sent wrong blocks.
    pub refetch: u64,
    /// Received from peers.
    pub received: u64,
    /// Sent to peers. Counted by the server.
    pub served: u64,
}

/// Requests to peers, and their answers other than the block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRequests {
    /// Requests to the owners of blocks.
    pub owner: u64,
    /// Requests to other nodes that have the blocks.
    pub holder: u64,
    /// Of these, second requests for a block that a reader waits for.
    pub hedged: u64,
    /// Answer: another node has the block.
    pub redirected: u64,
    /// Answer: the peer is still reading the block.
    pub not_yet: u64,
    /// Answer: the peer does not have the block.
    pub not_here: u64,
    /// Answer: the peer has too many requests.
    pub busy: u64,
    /// No valid answer, or a block that was too slow.
    pub failed: u64,
    /// A block with a wrong checksum.
    pub corrupt: u64,
}

/// Another node, and the exchange with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSummary {
    /// Its name.
    pub name: String,
    /// Whether it shares blocks now.
    pub state: PeerState,
    /// Bytes of blocks received from it.
    pub received_bytes: u64,
    /// Bytes of blocks sent to it.
    pub served_bytes: u64,
    /// Requests to it.
    pub requests: u64,
}

/// Whether another node shares blocks now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// It is alive and loads the same model.
    There,
    /// It left, or loads another model.
    Gone,
    /// No blocks are taken from it, because it sent wrong bytes.
    Quarantined,
}

impl PeerStats {
    pub(super) fn answered(&mut self, outcome: &RequestOutcome, bytes: u64) {
        match outcome {
            RequestOutcome::Got => self.bytes.received += bytes,
            RequestOutcome::NotHere => self.requests.not_here += 1,
            RequestOutcome::NotYet => self.requests.not_yet += 1,
            RequestOutcome::Redirected(_) => self.requests.redirected += 1,
            RequestOutcome::Busy(_) => self.requests.busy += 1,
            RequestOutcome::Failed | RequestOutcome::TooSlow => self.requests.failed += 1,
            RequestOutcome::Corrupt => self.requests.corrupt += 1,
        }
    }
}

/// Result of the exchange at the end of a load.
#[derive(Debug)]
pub struct PeerReport {
    pub(super) stats: PeerStats,
    /// Why no blocks came from peers, if none did.
    pub(super) why_nothing: Option<String>,
}

impl PeerReport {
    /// Logs the report.
    pub fn log(&self) {
        if let Some(reason) = &self.why_nothing {
            tracing::warn!(
                event = "peers_gave_nothing",
                reason,
                "peers are set, but the model came from the store"
            );
        }

        let PeerStats { bytes, requests } = self.stats;
        tracing::info!(
            event = "peer_stats_reported",
            own = bytes.owner,
            stand_in = bytes.backup,
            escape = bytes.fallback,
            alone = bytes.no_peers,
            again = bytes.refetch,
            peers = bytes.received,
            served = bytes.served,
            asked_owner = requests.owner,
            asked_holder = requests.holder,
            hedged = requests.hedged,
            redirected = requests.redirected,
            not_yet = requests.not_yet,
            not_here = requests.not_here,
            busy = requests.busy,
            failed = requests.failed,
            corrupt = requests.corrupt,
            "bytes loaded by source"
        );
    }
}
