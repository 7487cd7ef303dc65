//! Decides how to answer a peer that asks for a block.
//!
//! A request has a role. The role `Owner` asks this node to read the block from the origin if necessary. The role
//! `Holder` asks only for a block that this node gets anyway.
//!
//! This module is a part of [`PeerScheduler`], and does no I/O. The answer depends on the state of the block on this
//! node:
//!
//! - If the node has the block, it sends the block. But if its upload queue is long, it names another holder.
//!
//! - If the node is reading the block from the origin, it lets the peer wait for the block.
//!
//! - If the node is itself asking other nodes for the block, it answers "later" at once. It must not let the peer wait,
//!   because two nodes that wait for each other would wait forever.
//!
//! - If the node is not fetching the block, it begins to read the block from the origin. Only the block's owner or a
//!   backup does so.

use std::time::Instant;

use super::cluster_state::{BlockId, BlockSource, NodeIndex};
use super::id::Name;
use super::request::{BlockRequest, MAX_HOPS, Role};
use super::scheduler::PeerScheduler;
use ossc_base::FileId;

/// The length of the upload queue at which requests are refused, in units of `per_peer`. That setting is the number of
/// requests that one peer sends at a time.
///
/// A refused peer gets the block from other nodes that have received it meanwhile. Without refusals, this node would
/// send every copy of a popular block itself, while the uplinks of the other nodes stay idle. An urgent request is
/// never refused here, because a process on the peer is blocked until the block arrives.
///
/// The module `upload_slots` lets one peer queue at most `2 * per_peer` requests. This limit is higher, so that a peer
/// that never reads its responses cannot fill the queue alone and lock out the other peers.
pub(super) const REJECT_QUEUE_PEERS: u32 = 3;

/// Decision about a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Send the block.
    Send(FileId),
    /// Let the peer wait until the block has come from the origin.
    WaitForOrigin(FileId),
    /// Begin to read the block from the origin, and let the peer wait.
    StartOrigin(FileId),
    /// This node is fetching the block from another peer. The requester should ask this node again later.
    RetryLater,
    /// Name another node to ask.
    Redirect(Name),
    /// There are too many uploads. The requester should retry, because other nodes will soon hold the block.
    Busy,
    /// This node does not have the block, or the block does not exist.
    NotHere,
}

impl PeerScheduler {
    /// Decides how to answer a request. `is_ready` tells whether the requested block of the given file is already
    /// downloaded. `queue` is the number of blocks that this node is sending or has yet to send.
    pub fn decide(
        &mut self,
        request: &BlockRequest,
        is_ready: impl FnOnce(FileId) -> bool,
        queue: u32,
        now: Instant,
    ) -> Decision {
        let Some(file) = self.files.find(request.object) else { return Decision::NotHere };
        let at = (file, request.block);
        // A length of 0 means that the file has no such block.
        if self.files.len(at) == 0 {
            return Decision::NotHere;
        }

        // Bring the owners of the blocks up to date.
        self.refresh(now);
        let asker = self.find(&request.from);

        if is_ready(file) {
            let per_peer = self.settings.per_peer;
            // If this node's queue is long, redirect the peer to another holder whose queue is short. `hop` counts how
            // often the request was redirected already.
            if queue > per_peer
                && request.hop < MAX_HOPS
                && let Some(other) = self.pick_holder(at, |node| Some(node) == asker, now)
                && self.nodes[other].queue <= per_peer
            {
                return Decision::Redirect(self.name(other).clone());
            }

            let is_queue_full = queue >= REJECT_QUEUE_PEERS * per_peer;
            return if is_queue_full && !request.urgent { Decision::Busy } else { Decision::Send(file) };
        }

        let waits_for_asker = asker.is_some_and(|asker| self.in_flight.waits_for(at, asker));
        match self.in_flight.source(at) {
            // This node is reading the block from the origin, so the peer can normally wait for it.
            //
            // But two nodes may both consider themselves the owner. Before reading, each asks the other whether it
            // already holds the block. If each let the other wait, neither would ever read the block. So a peer whose
            // answer this node awaits may wait only with the role `Owner`.
            Some(BlockSource::Origin) if !waits_for_asker || request.role == Role::Owner => {
                return Decision::WaitForOrigin(file);
            }
            // This node waits for the asking peer, so it has nothing to offer.
            Some(_) if waits_for_asker => return Decision::NotHere,
            Some(_) => return Decision::RetryLater,
            None => {}
        }

        // This node is not fetching the block. It starts no read if the peer did not ask for one. Neither does it while
        // it is draining, and so handing its blocks to other owners.
        if request.role == Role::Holder || self.nodes.is_draining(now) {
            return Decision::NotHere;
        }
        // `ranks` lists the block's owner and its backups.
        if !self.ranks(at).contains(&Some(NodeIndex::ME)) {
            return Decision::NotHere;
        }

        // Remember that this node reads the block at a peer's request.
        self.taken_over.insert(at);
        Decision::StartOrigin(file)
    }

    /// Records that a block was sent to a peer, which therefore holds the block now. Other nodes can then be redirected
    /// to that peer at once, long before the peer itself announces the block.
    pub fn on_block_sent(&mut self, to: &Name, at: BlockId) {
        if let Some(node) = self.find(to).filter(|node| *node != NodeIndex::ME) {
            self.nodes[node].served += self.files.len(at);
            self.files.set_available(at, node, true);
        }
    }
}
