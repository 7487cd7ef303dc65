//! Statistics of the peer exchange during one load.
//!
//! The statistics show how much a node read from the origin, and why. They also show how much came from peers, and how
//! often peers gave each kind of answer.
//!
//! [`super::scheduler::PeerScheduler`] updates the statistics with each decision, and the agent logs them once, at
//! the end of a load. The agent's status uses the same field names.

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
    /// Read because this node owns the blocks.
    pub owner: u64,
    /// Read in place of the owner: either the owner could not be asked, or a peer asked this node to step in.
    pub backup: u64,
    /// Read because peers did not deliver the blocks in time, or because the origin was tried alongside the peers.
    pub fallback: u64,
    /// Read because there were no peers.
    pub no_peers: u64,
    /// Read again because peers had sent wrong blocks.
    pub refetch: u64,
    /// Received from peers.
    pub received: u64,
    /// Sent to peers. Counted by the server.
    pub served: u64,
}

/// Numbers of the requests to peers, and of the answers that did not deliver a block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRequests {
    /// Requests to the owners of blocks.
    pub owner: u64,
    /// Requests to other nodes that have the blocks.
    pub holder: u64,
    /// How many of the `holder` requests duplicated another request, because a process was waiting for the block.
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
    /// The node's name.
    pub name: String,
    /// Whether the node shares blocks now.
    pub state: PeerState,
    /// Bytes of blocks received from the node.
    pub received_bytes: u64,
    /// Bytes of blocks sent to the node.
    pub served_bytes: u64,
    /// Number of requests to the node.
    pub requests: u64,
}

/// Whether another node shares blocks now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// The node is alive and loads the same model.
    There,
    /// The node has left, or loads another model.
    Gone,
    /// No blocks are taken from the node, because it sent wrong bytes.
    Quarantined,
}

impl PeerStats {
    /// Counts a peer's answer to a request for a block of `bytes` bytes.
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
            owner = bytes.owner,
            backup = bytes.backup,
            fallback = bytes.fallback,
            no_peers = bytes.no_peers,
            refetch = bytes.refetch,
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
