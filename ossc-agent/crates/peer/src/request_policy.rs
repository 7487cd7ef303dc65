//! Request policy: decides how to answer a peer that asks for a block. Pure; part of [`PeerScheduler`].
//!
//! A node that has the block sends it, or names another holder if its upload queue is long. A node that is reading
//! the block from the origin lets the peer wait. A node that is itself asking others for the block answers "later" at
//! once: two nodes that wait for each other would wait for ever. The owner and its backups begin to read the block.

use std::time::Instant;

use super::cluster_state::{BlockId, BlockSource, NodeIndex};
use super::id::Name;
use super::request::{BlockRequest, MAX_HOPS, Role};
use super::scheduler::PeerScheduler;
use ossc_base::FileId;

/// Upload queue length, in the requests of so many peers, from which a block is refused, unless a reader waits for it. The nodes that have the block
/// already then pass it on. Otherwise, a block that all nodes want would leave this node copy by copy, while the others
/// have nothing to send. Higher than the share of a peer in `upload_slots`, so that one peer that reads nothing does not keep out the
/// others.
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
    /// The block is on its way from another peer. The asking peer is to try again here, and at no other node instead.
    RetryLater,
    /// Name another node to ask.
    Redirect(Name),
    /// Too many uploads: the peer is to try again, because other nodes will have the block soon.
    Busy,
    /// This node does not have the block, or it does not exist.
    NotHere,
}

impl PeerScheduler {
    /// Decides how to answer a request. `is_ready` tells whether the block is in the file, `queue` is the upload
    /// queue length.
    pub fn decide(
        &mut self,
        request: &BlockRequest,
        is_ready: impl FnOnce(FileId) -> bool,
        queue: u32,
        now: Instant,
    ) -> Decision {
        let Some(file) = self.files.find(request.object) else { return Decision::NotHere };
        let at = (file, request.block);
        if self.files.len(at) == 0 {
            return Decision::NotHere;
        }
        self.refresh(now);
        let asker = self.find(&request.from);
        if is_ready(file) {
            let per_peer = self.settings.per_peer;
            if queue > per_peer
                && request.hop < MAX_HOPS
                && let Some(other) = self.pick_holder(at, |node| Some(node) == asker, now)
                && self.nodes[other].queue <= per_peer
            {
                return Decision::Redirect(self.name(other).clone());
            }
            let is_overloaded = queue >= REJECT_QUEUE_PEERS * per_peer && !request.urgent;
            return if is_overloaded { Decision::Busy } else { Decision::Send(file) };
        }
        let waits_for_asker = asker.is_some_and(|asker| self.in_flight.waits_for(at, asker));
        match self.in_flight.source(at) {
            // Two nodes that both take themselves for the owner ask each other before they read the block.
            Some(BlockSource::Origin) if !waits_for_asker || request.role == Role::Owner => {
                return Decision::WaitForOrigin(file);
            }
            // This node waits for the asking peer, so it has nothing to offer.
            Some(_) if waits_for_asker => return Decision::NotHere,
            Some(_) => return Decision::RetryLater,
            None => {}
        }
        if request.role == Role::Holder || self.nodes.is_draining(now) {
            return Decision::NotHere;
        }
        if !self.ranks(at).contains(&Some(NodeIndex::ME)) {
            return Decision::NotHere;
        }
        self.taken_over.insert(at);
        Decision::StartOrigin(file)
    }

    /// Records that a block was sent to a peer: others can be redirected there from now on, long before it announces
    /// the block.
    pub fn on_block_sent(&mut self, to: &Name, at: BlockId) {
        if let Some(node) = self.find(to).filter(|node| *node != NodeIndex::ME) {
            self.nodes[node].served += self.files.len(at);
            self.files.set_available(at, node, true);
        }
    }
}
