//! Chooses the next block for a free connection, and the source of that block.
//!
//! The [owner](crate::placement) of a block reads it from the origin. The other nodes then request the block from their
//! peers. If the peers are too slow, the fallback (`origin_fallback`) lets a node read blocks from the origin that it
//! does not own. This module is part of [`PeerScheduler`], and does no I/O.
//!
//! Blocks that readers wait for are fetched first, in the order in which the readers asked for them. Next come the
//! node's own blocks, and then the blocks of other nodes.
//!
//! Two distances limit how far ahead a node works. The *look-ahead* applies to the node's own blocks, and is measured
//! from the position of the most advanced node. The *window* applies to the blocks of other nodes, and is measured from
//! this node's first missing block.
//!
//! The blocks of other nodes are taken in groups, and a group has one block for each node. Every node begins a group
//! at a different block, so that the nodes do not all ask the same peer for the same block. With three nodes, the
//! first node requests blocks 0, 1, 2, the second node 1, 2, 0, and the third node 2, 0, 1.

use std::time::Instant;

use super::cluster_state::{BlockId, BlockSource, NodeIndex};
use super::scheduler::PeerScheduler;

/// Maximum number of wanted blocks that are scanned for one choice: twice the 2 MiB blocks in a window of 4 GiB.
///
/// `choose_block` raises this limit by the number of blocks that the cluster is reading from the origin.
const MAX_SCANNED_BLOCKS: u64 = 4096;

/// How far this node reads its own blocks ahead of the most advanced peer, in bytes. Slow nodes read further ahead.
const LOOK_AHEAD: u64 = 8 << 30;
/// How far ahead of its own first missing block this node requests blocks from peers, in bytes.
const WINDOW: u64 = 4 << 30;
/// Divisor that limits the look-ahead and the window to 1/32 of the load's size. Blocks far ahead take bandwidth from
/// the blocks that a sequential reader needs next.
const MAX_WINDOW_DIVISOR: u64 = 32;
/// In a small load, [`MAX_WINDOW_DIVISOR`] never reduces the look-ahead and the window below this many blocks.
const MIN_WINDOW_BLOCKS: u64 = 32;
/// The look-ahead and the window cover at least this many blocks for each node.
const MIN_BLOCKS_PER_NODE: u64 = 4;
/// Smallest size of the look-ahead and the window, as a multiple of the bytes that all nodes together are reading from
/// the origin at one time.
///
/// A multiple of 1 would be too small, for two reasons. The distance must also cover earlier blocks that are still on
/// their way from their owners to the peers. And the nodes own unequal parts of the blocks within any given distance.
const IN_FLIGHT_MARGIN: u64 = 4;
/// Divisor that gives the initial look-ahead and window: both start at 1/800 of the load's size, and then grow.
///
/// All nodes start at once, and the blocks that they fetch at the same time share the bandwidth, and finish together.
/// With a larger initial distance, the first blocks would therefore arrive late, although readers wait for them. With a
/// smaller distance, a fast connection to the origin would be idle.
///
/// In any case, the initial distance covers the reads that the nodes may have in flight.
const INITIAL_WINDOW_DIVISOR: u64 = 800;
/// Upper bound of the initial distance, in bytes.
const MAX_INITIAL_WINDOW: u64 = 1 << 30;
/// Lower bound of the initial distance, in blocks.
const MIN_INITIAL_WINDOW_BLOCKS: u64 = 5;
/// Largest number of nodes with which the look-ahead starts wide, instead of at the small initial distance. A wide
/// look-ahead covers [`MIN_BLOCKS_PER_NODE`] blocks for each node, and at least twice the bytes in flight.
///
/// Without the wide start, a node that owns few blocks within the look-ahead would leave its connection to the origin
/// idle. In a larger cluster, the wide look-ahead would contain so many blocks that it would delay the first blocks.
const MAX_NODES_FOR_WIDE_START: u64 = 16;
/// Number of blocks by which the initial distance grows with each completed block.
const WINDOW_GROWTH_PER_BLOCK: u64 = 2;

/// Extra look-ahead of a slow node, for each step of its `slowdown_factor`.
///
/// A node at full speed has the factor 0, and keeps the normal look-ahead. A node at half the speed has the factor 1,
/// and looks three times as far ahead.
///
/// A slow node must start its own blocks early, because all other nodes wait for them. Those blocks also have to share
/// the node's slow link with the blocks that the node receives from peers.
const SLOW_NODE_LOOK_AHEAD: u64 = 2;

/// Number of origin reads for each request to a peer, while the fallback reads the origin.
///
/// On a saturated link, the origin can prove to be faster only if it has most of the connections.
const FALLBACK_READS_PER_REQUEST: u32 = 4;
/// Minimum number of concurrent requests to peers that remain allowed while the fallback reads the origin.
const MIN_FALLBACK_REQUESTS: u32 = 2;

/// The positions up to which this node fetches blocks.
#[derive(Clone, Copy)]
struct Limits {
    /// The last position at which this node reads its own blocks from the origin.
    own: u64,
    /// The last position at which this node requests other blocks from peers.
    peer: u64,
}

/// Best block to request from a peer so far.
struct BestBlock {
    /// The number of the block's group.
    group: u64,
    /// The block's place in the order in which this node requests the group. A lower turn is better.
    turn: u64,
    at: BlockId,
    source: BlockSource,
}

/// An ordinary request for a block, as opposed to a speculative request.
const FROM_HOLDER: BlockSource = BlockSource::Peer { is_speculative: false };
/// A request to the block's owner, although no peer is known to have the block yet.
const SPECULATIVE: BlockSource = BlockSource::Peer { is_speculative: true };

impl PeerScheduler {
    /// Registers a block that a reader waits for as being fetched.
    ///
    /// Returns false if the block's source has no free *slot*, that is, if the limit on concurrent requests to that
    /// source is reached.
    pub fn claim(&mut self, at: BlockId, now: Instant) -> bool {
        // Bring the owners of the blocks up to date.
        self.refresh(now);

        let source = if self.should_read_origin(at, now) {
            // A waiting reader may also use the slots that are reserved for readers.
            if self.in_flight.origin_count() >= self.max_origin_reads_with_reserve() {
                return false;
            }
            BlockSource::Origin
        } else if self.nodes.loading_count() == 1 && self.try_fall_back(at) {
            // No other node is still loading, and the fallback has chosen to bypass the peers.
            BlockSource::Origin
        } else if self.has_free_peer_slot() {
            FROM_HOLDER
        } else {
            return false;
        };

        self.in_flight.start(at, source, now);
        true
    }

    /// Picks and claims one of the wanted blocks, which are given in order of priority.
    pub fn pick_block(&mut self, wanted: &mut dyn Iterator<Item = BlockId>, now: Instant) -> Option<BlockId> {
        self.refresh(now);
        let (at, source) = self.choose_block(wanted, now)?;
        self.in_flight.start(at, source, now);
        Some(at)
    }

    /// Chooses a block and its source.
    fn choose_block(
        &mut self,
        wanted: &mut dyn Iterator<Item = BlockId>,
        now: Instant,
    ) -> Option<(BlockId, BlockSource)> {
        let owner_count = self.ownership.owner_count();
        // The place within each group at which this node begins. It differs from node to node.
        let first_place = self.ownership.own_index() % owner_count;
        let has_origin_slot = self.in_flight.origin_count() < self.max_origin_reads();
        let mut looks_for_peer_block = self.has_free_peer_slot()
            && self.nodes.peers().any(|node| node.has_free_slot(self.settings.per_peer));
        // A speculative request asks the owner for a block that no peer is known to have yet.
        let may_speculate = self.in_flight.speculative_count() < self.settings.max_speculative;

        let mut cached_limits = None;
        let mut first_held_by_peer = None;
        let mut best: Option<BestBlock> = None;
        let max_scanned = usize::try_from(MAX_SCANNED_BLOCKS + self.cluster_reads()).unwrap_or(usize::MAX);
        for at in wanted.take(max_scanned) {
            if !looks_for_peer_block && !has_origin_slot {
                break;
            }

            let position = self.files.position(at);
            // The limits are computed only once, from the first wanted block.
            let limits = *cached_limits.get_or_insert_with(|| self.limits(at));
            if position > limits.own.max(limits.peer) {
                // Skip this block, but keep scanning. `wanted` is not sorted by position: it begins with the blocks
                // that readers are predicted to need, which may lie anywhere in the model.
                continue;
            }

            if self.should_read_origin(at, now) {
                if has_origin_slot && position <= limits.own {
                    return Some((at, BlockSource::Origin));
                }
                continue;
            }

            if first_held_by_peer.is_none() && self.files.holders(at).next().is_some() {
                first_held_by_peer = Some(at);
            }
            if !looks_for_peer_block || position > limits.peer {
                continue;
            }

            let block_number = position / self.files.block_bytes(at.0);
            let group = block_number / owner_count;
            let place_in_group = block_number % owner_count;
            // `turn` counts from the place at which this node begins a group, and wraps around at the group's end.
            let turn = (place_in_group + owner_count - first_place) % owner_count;
            match &best {
                // The scan has left the group of the best block. Only a block of that group could be better, so stop
                // looking for blocks from peers.
                Some(best) if group != best.group => looks_for_peer_block = false,
                // This node would request this block later than the best block, so the best block stays.
                Some(best) if turn >= best.turn => {}
                _ => {
                    if let Some(source) = self.free_peer_source(at, may_speculate, now) {
                        best = Some(BestBlock { group, turn, at, source });
                        // No block can be better than the block at turn 0.
                        looks_for_peer_block = turn > 0;
                    }
                }
            }
        }

        // If the fallback may read another block from the origin, that read takes precedence over a request to a
        // peer.
        if let Some(at) = first_held_by_peer
            && self.try_fall_back(at)
        {
            return Some((at, BlockSource::Origin));
        }
        best.map(|best| (best.at, best.source))
    }

    /// Assigns a block to the origin although a peer has it. Returns whether the block was assigned.
    ///
    /// The fallback must allow the read, and the origin must have a free slot.
    fn try_fall_back(&mut self, at: BlockId) -> bool {
        let is_allowed = self.may_fall_back(at) && self.in_flight.origin_count() < self.max_origin_reads();
        if is_allowed {
            self.fallback.insert(at, self.files.len(at));
        }
        is_allowed
    }

    pub(super) fn may_fall_back(&self, at: BlockId) -> bool {
        self.fallback.has_budget() && self.files.holders(at).next().is_some()
    }

    fn has_free_peer_slot(&self) -> bool {
        let mut slots = self.settings.peer_slots;
        // If this is the only loading node, and the fallback is running, leave most connections to the origin.
        if self.fallback.is_reading() && self.nodes.loading_count() == 1 {
            let fallback_slots = self.max_origin_reads() / FALLBACK_READS_PER_REQUEST;
            slots = slots.min(fallback_slots.max(MIN_FALLBACK_REQUESTS));
        }
        self.in_flight.peer_count() < slots
    }

    /// The approximate number of blocks that all nodes read from the origin at a time.
    fn cluster_reads(&self) -> u64 {
        let own_reads_times_owners = u64::from(self.max_origin_reads()) * self.ownership.owner_count();
        let limit = self.origin_limit.cluster_reads(self.settings.origin_slots);
        match limit {
            Some(limit) => own_reads_times_owners.min(limit.into()),
            None => own_reads_times_owners,
        }
    }

    /// Computes how far ahead this node may fetch. `first` is the first missing block of the load.
    fn limits(&self, first: BlockId) -> Limits {
        let position = self.files.position(first);
        let first_bytes = self.files.len(first);
        let load_bytes = self.files.total_bytes();
        let block_bytes = self.files.max_block_bytes();

        let max_distance = (load_bytes / MAX_WINDOW_DIVISOR).max(MIN_WINDOW_BLOCKS * block_bytes);

        // Even with a small model, each node needs some blocks of its own to read, and others to request.
        let bytes_in_flight = self.cluster_reads().saturating_mul(block_bytes).min(load_bytes);
        let bytes_for_all_nodes = MIN_BLOCKS_PER_NODE * self.ownership.owner_count() * first_bytes;
        let min_distance = bytes_for_all_nodes.max(IN_FLIGHT_MARGIN * bytes_in_flight);

        // Both distances start small, and grow with each completed block.
        let initial_distance =
            (load_bytes / INITIAL_WINDOW_DIVISOR).max(MIN_INITIAL_WINDOW_BLOCKS * block_bytes);
        let growth = WINDOW_GROWTH_PER_BLOCK * self.in_flight.completed * first_bytes;
        let grown_distance = initial_distance.min(MAX_INITIAL_WINDOW).max(bytes_in_flight) + growth;

        let is_small_cluster = self.ownership.owner_count() <= MAX_NODES_FOR_WIDE_START;
        let wide_start = if is_small_cluster { bytes_for_all_nodes.max(2 * bytes_in_flight) } else { 0 };
        // Read each chain of `min` and `max` from left to right. The constant is first capped at `max_distance`, and
        // then raised to `min_distance`, which therefore wins if the two conflict. The last `min` keeps the distance
        // small early in the load.
        let look_ahead = LOOK_AHEAD.min(max_distance).max(min_distance).min(grown_distance.max(wide_start));
        let look_ahead = look_ahead * (1 + SLOW_NODE_LOOK_AHEAD * self.ownership.slowdown_factor());
        let window = WINDOW.min(max_distance).max(min_distance).min(grown_distance);

        // The frontier is the position that the most advanced peer has reached.
        Limits { own: self.nodes.frontier().max(position) + look_ahead, peer: position + window }
    }

    /// Whether this node must read the block from the origin. There are three such cases:
    ///
    /// - A peer has asked this node to read the block (`taken_over`).
    /// - The block must not come from peers (`origin_only`).
    /// - This node currently acts as the block's owner.
    fn should_read_origin(&mut self, at: BlockId, now: Instant) -> bool {
        self.taken_over.contains(&at) || self.origin_only.contains(&at) || self.is_assigned_to_me(at, now)
    }

    /// Decides how to request a block from peers: from a peer that has the block, or else speculatively from its owner.
    /// Returns `None` if no suitable peer can take another request now.
    fn free_peer_source(&mut self, at: BlockId, may_speculate: bool, now: Instant) -> Option<BlockSource> {
        // The nodes that may act as the block's owner, in order of preference.
        let ranks = self.ranks(at);
        let is_free = |node: NodeIndex| self.nodes[node].has_free_slot(self.settings.per_peer);
        if self.holders(at, now).next().is_some() {
            return if self.holders(at, now).any(is_free) { Some(FROM_HOLDER) } else { None };
        }

        let owner = self.owner(ranks, now)?;
        if may_speculate && is_free(owner) && !self.nodes[owner].is_busy(now) {
            Some(SPECULATIVE)
        } else {
            None
        }
    }
}
