//! Tracks the nodes of the cluster, and which of them can be asked for blocks.
//!
//! This node polls each peer regularly. The peer answers with an *announcement*, which lists the blocks that it has.
//!
//! If a peer sends too slowly, this node *avoids* it: the peer gets no requests for a while. A node that is about to
//! stop, or that most peers avoid, is *draining*. A draining node still serves its blocks, but owns none.
//!
//! This module does no I/O, and is part of [`crate::scheduler::PeerScheduler`].

use std::collections::HashMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use super::shared_files::{LoadProgress, SharedFiles};
use crate::circuit_breaker::CLOSED_BREAKER;
use crate::id::{Name, NodeIndex, ObjectId};
use crate::origin_limit::OriginReport;
use crate::request::RequestOutcome;
use crate::stats::{PeerState, PeerSummary};
use ossc_flow::CircuitBreaker;

/// Delay before a node that joins a running cluster may own blocks. It lets all nodes learn of the new node first.
pub(super) const JOIN_DELAY: Duration = Duration::from_millis(1500);
/// Maximum number of nodes in the table. Real clusters stay far below it, because each node polls all others.
const MAX_NODES: u16 = 1 << 15;
/// Number of corrupt blocks after which a peer is quarantined, which means that no more blocks are taken from it. The
/// limit is above 1, because a single corrupt block may be the fault of the network.
const MAX_CORRUPT_BLOCKS: u32 = 3;

/// Announcement of a node: its properties and its blocks.
#[derive(Debug, Clone)]
pub struct PeerAnnouncement {
    /// Name of the node.
    pub name: Name,
    /// The node's relative network speed. A node with a higher weight owns more blocks.
    pub weight: f64,
    /// Time since the node began to load the model.
    pub age: Duration,
    /// Whether the node is about to stop, or is a slow sender. It still serves blocks, but must not own any.
    pub draining: bool,
    /// Whether the node avoids the receiver of this announcement, because it considers the receiver a slow sender.
    pub avoids_receiver: bool,
    /// Number of blocks that the node has queued for sending.
    pub queue: u32,
    /// The blocks that the node holds, as one bitmap for each object (file). The lowest bit of the first word stands
    /// for the first block.
    pub haves: Vec<(ObjectId, Vec<u64>)>,
    /// The zone that the node's settings name, if any. Nodes share blocks only within a zone.
    pub zone: Option<Name>,
    /// What the node reads from the origin.
    pub origin: OriginReport,
}

/// The known nodes. Entries are never removed.
pub(crate) struct PeerTable {
    /// The first entry is this node.
    nodes: Vec<Node>,
    by_name: HashMap<Name, NodeIndex>,
    /// Until this time, this node assumes that its peers are fast enough to read its blocks from the origin in its
    /// place. [`Self::check_origin_rate`] sets the time.
    keep_up_until: Option<Instant>,
}

/// What this node knows about one node of the cluster.
///
/// The table also has such a record for this node itself. In that record, only the properties that this node announces
/// are meaningful.
pub(crate) struct Node {
    pub(crate) name: Name,
    /// Relative network speed. A node with a higher weight owns more blocks.
    pub(crate) weight: f64,
    /// When the node began to load the model.
    pub(crate) started: Instant,
    /// Whether the node has announced itself, and has not left since. Always true for this node.
    is_alive: bool,
    pub(crate) is_draining: bool,
    /// Whether this node refuses all blocks from the node (see `MAX_CORRUPT_BLOCKS`).
    is_quarantined: bool,
    corrupt_blocks: u32,
    /// A circuit breaker, which pauses the requests to the node after failures. As with an electrical breaker, "closed"
    /// is the working state, in which requests are allowed.
    breaker: CircuitBreaker,
    /// When the node's last announcement arrived. It is `None` for this node.
    heard: Option<Instant>,
    /// Whether the node did not answer the last poll.
    pub(crate) is_silent: bool,
    /// Until this time, a node that did not answer a poll is presumed to be busy, and not dead.
    pub(crate) busy_until: Option<Instant>,
    /// Until this time, the node receives no requests, because it sent blocks too slowly.
    pub(crate) avoided_until: Option<Instant>,
    /// Whether the node avoids this node, because it considers this node a slow sender.
    avoids_me: bool,
    /// Bytes received from the node, including the bytes of incomplete blocks. The transfers update this counter.
    pub(crate) arrived: Arc<AtomicU64>,
    progress: LoadProgress,
    /// The node's latest report about the origin.
    origin: Option<OriginReport>,
    /// Number of requests to the node that are not completely answered.
    outstanding_requests: u32,
    /// Length of the node's upload queue, as last reported.
    pub(crate) queue: u32,
    /// Number of requests sent to the node.
    asked: u64,
    /// Bytes of complete blocks received from the node.
    received: u64,
    /// Bytes sent to the node.
    pub(crate) served: u64,
}

impl Index<NodeIndex> for PeerTable {
    type Output = Node;

    /// Indexing cannot panic, because only the table creates indexes, and it never removes a node.
    fn index(&self, NodeIndex(index): NodeIndex) -> &Node {
        &self.nodes[usize::from(index)]
    }
}

impl IndexMut<NodeIndex> for PeerTable {
    fn index_mut(&mut self, NodeIndex(index): NodeIndex) -> &mut Node {
        &mut self.nodes[usize::from(index)]
    }
}

impl PeerTable {
    /// Table that contains only this node.
    pub(crate) fn new(me: Name, weight: f64, started: Instant) -> Self {
        let mut table = Self { nodes: Vec::new(), by_name: HashMap::new(), keep_up_until: None };
        table.add(me, weight, started);
        table[NodeIndex::ME].is_alive = true;
        table
    }

    /// Adds a node. The node does not count as alive until the caller says so. Returns `None` if the table is full.
    fn add(&mut self, name: Name, weight: f64, started: Instant) -> Option<NodeIndex> {
        let node = match u16::try_from(self.nodes.len()) {
            Ok(index) if index < MAX_NODES => NodeIndex(index),
            _ => return None,
        };

        self.by_name.insert(name.clone(), node);
        self.nodes.push(Node {
            name,
            weight,
            started,
            is_alive: false,
            is_draining: false,
            is_quarantined: false,
            corrupt_blocks: 0,
            breaker: CLOSED_BREAKER,
            heard: None,
            is_silent: false,
            busy_until: None,
            avoided_until: None,
            avoids_me: false,
            arrived: Arc::default(),
            progress: LoadProgress::default(),
            origin: None,
            outstanding_requests: 0,
            queue: 0,
            asked: 0,
            received: 0,
            served: 0,
        });
        Some(node)
    }

    /// Index of a node, by its name.
    pub(crate) fn find(&self, name: &Name) -> Option<NodeIndex> {
        self.by_name.get(name).copied()
    }

    /// All nodes, and their indexes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeIndex, &Node)> {
        (0..).map(NodeIndex).zip(&self.nodes)
    }

    /// All nodes except this one.
    pub(crate) fn peers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().skip(1)
    }

    /// Updates a peer from its announcement. `zone` is the zone of this node.
    ///
    /// Returns `None` if the announcement is this node's own, or the table is full.
    pub(crate) fn on_announcement(
        &mut self,
        announcement: PeerAnnouncement,
        files: &mut SharedFiles,
        zone: Option<&Name>,
        now: Instant,
    ) -> Option<NodeIndex> {
        let PeerAnnouncement { name, weight, age, draining, queue, haves, origin, .. } = announcement;
        let started = now.checked_sub(age).unwrap_or(now);
        let index = match self.find(&name) {
            Some(NodeIndex::ME) => return None,
            Some(known) => known,
            None => self.add(name, weight, started)?,
        };

        // Record which blocks the peer has, and derive from them how far its load has come.
        let mut progress = files.replace_blocks(index, haves);
        // A peer in another zone is treated as if it had none of this node's files. It is then not asked for blocks,
        // and does not count as an owner.
        progress.has_shared_files &= announcement.zone.as_ref() == zone;

        let node = &mut self[index];
        // Normally keep the known start time, because network delay makes `started` vary slightly between
        // announcements. Replace the time if the node is new or has come back. Also replace it if `started` is more
        // than `JOIN_DELAY` later, which means that the node has restarted.
        if !node.is_alive || node.started + JOIN_DELAY < started {
            node.started = started;
        }
        node.weight = weight;
        node.is_draining = draining;
        node.queue = queue;
        node.progress = progress;
        node.is_alive = true;
        node.is_silent = false;
        node.heard = Some(now);
        node.origin = Some(origin);
        node.avoids_me = announcement.avoids_receiver;
        node.breaker.on_reply();

        Some(index)
    }

    /// Records that a peer left.
    pub(crate) fn on_gone(&mut self, name: &Name) {
        if let Some(node) = self.find(name).filter(|node| *node != NodeIndex::ME) {
            self[node].is_alive = false;
        }
    }

    /// Stops avoiding slow senders. The scheduler calls this when the origin turns out to be slow too.
    pub(crate) fn avoid_none(&mut self) {
        for node in &mut self.nodes {
            node.avoided_until = None;
        }
    }

    /// Whether this node must not own blocks.
    ///
    /// That is the case if this node is about to stop.
    ///
    /// It is also the case if most peers that own blocks and are still loading avoid this node as a slow sender. Those
    /// peers do not take blocks from this node. So any block that this node owned would be read from the origin twice:
    /// by this node, and again by a peer. This second case applies only while those peers read the origin fast enough
    /// to take over this node's blocks (see [`Self::check_origin_rate`]).
    pub(crate) fn is_draining(&self, now: Instant) -> bool {
        if self[NodeIndex::ME].is_draining {
            return true;
        }

        let avoiding = self.loading_owners(now).filter(|node| node.avoids_me).count();
        let is_avoided_by_most = 2 * avoiding > self.loading_owners(now).count();
        is_avoided_by_most && self.keep_up_until.is_some_and(|until| now < until)
    }

    /// Checks whether the peers are fast enough to read this node's blocks from the origin in its place.
    ///
    /// They are fast enough if together they read more than `min_rate` bytes per second. A positive result stays valid
    /// for `time`.
    pub(crate) fn check_origin_rate(&mut self, min_rate: f64, time: Duration, now: Instant) {
        let reports = self.loading_owners(now).filter_map(|node| node.origin);
        let total_rate: f64 = reports.map(|report| report.load.rate).sum();
        if total_rate > min_rate {
            self.keep_up_until = Some(now + time);
        }
    }

    /// Usable peers that can own blocks, and whose own load is not complete.
    fn loading_owners(&self, now: Instant) -> impl Iterator<Item = &Node> {
        self.peers()
            .filter(move |node| node.is_usable(now) && node.is_eligible_owner() && !node.progress.is_complete)
    }

    /// Whether there are peers that share blocks.
    pub(crate) fn is_sharing(&self) -> bool {
        self.peers().any(Node::is_reliable)
    }

    /// Whether a peer that answers still lacks blocks.
    pub(crate) fn has_incomplete_peer(&self, now: Instant) -> bool {
        self.peers().any(|node| node.is_usable(now) && !node.progress.is_complete)
    }

    /// Whether a node is alive, and has run long enough to know the other nodes.
    pub(crate) fn is_settled(&self, name: &Name, now: Instant) -> bool {
        self.find(name).is_some_and(|node| self[node].is_alive && now >= self[node].started + JOIN_DELAY)
    }

    /// Whether a peer has all blocks.
    pub(crate) fn has_complete_peer(&self) -> bool {
        self.peers().any(|node| node.is_sharing() && node.progress.is_complete)
    }

    /// Number of nodes that share blocks and still lack some, including this one.
    pub(crate) fn loading_count(&self) -> u64 {
        1 + self.peers().filter(|node| node.is_sharing() && !node.progress.is_complete).count() as u64
    }

    /// Whether any peer listed one of this node's files in its last announcement.
    pub(crate) fn has_shared_files(&self) -> bool {
        self.peers().any(|node| node.progress.has_shared_files)
    }

    /// Whether all peers that listed one of this node's files have stopped answering polls.
    pub(crate) fn have_all_left(&self, now: Instant) -> bool {
        let has_left = |node: &Node| {
            let is_presumed_busy = node.busy_until.is_some_and(|until| now < until);
            !node.is_alive || (node.is_silent && !is_presumed_busy)
        };
        self.peers().filter(|node| node.progress.has_shared_files).all(has_left)
    }

    /// Whether a node can be asked for a block now. This node always counts as usable.
    pub(crate) fn is_usable(&self, node: NodeIndex, now: Instant) -> bool {
        node == NodeIndex::ME || self[node].is_usable(now)
    }

    /// Number of peers that share blocks, and number of quarantined peers.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let count = |which: fn(&Node) -> bool| self.peers().filter(|node| which(node)).count() as u64;
        (count(Node::is_sharing), count(|node| node.is_quarantined))
    }

    /// Returns this node's share, from 0 to 1, of the cluster's rate limit for the origin.
    ///
    /// The limit is divided by weight among all live nodes that still lack blocks. Nodes that load other models count
    /// too. A draining peer leaves its blocks to other nodes, and so does a straggler. Such a peer does not count while
    /// it receives nothing from the origin.
    pub(crate) fn origin_share(&self, is_straggler: impl Fn(NodeIndex) -> bool) -> f64 {
        let own_weight = self[NodeIndex::ME].weight;
        let is_idle = |index, node: &Node| {
            let reads_nothing = node.origin.is_some_and(|report| report.load.rate <= 0.0);
            (node.is_draining || is_straggler(index)) && reads_nothing
        };
        let peer_weights: f64 = self
            .iter()
            .skip(1)
            .filter(|(index, node)| !is_idle(*index, node) && node.is_alive && !node.progress.is_complete)
            .map(|(_, node)| node.weight)
            .sum();

        let share = own_weight / (own_weight + peer_weights);
        // The share is 0 or NaN only if this node's weight is 0. The node could then read nothing, so give it the whole
        // limit.
        if share > 0.0 { share } else { 1.0 }
    }

    /// Returns how far the most advanced peer has come, as the position of its first missing block in the order of
    /// loading. Returns 0 if no peer shares blocks.
    pub(crate) fn frontier(&self) -> u64 {
        let peers = self.peers().filter(|node| node.is_sharing());
        peers.map(|node| node.progress.frontier).max().unwrap_or(0)
    }
}

impl Node {
    /// Whether the node can send blocks.
    fn is_sharing(&self) -> bool {
        self.is_alive && !self.is_quarantined && self.progress.has_shared_files
    }

    /// Whether the node can send blocks, and has not failed the maximum number of requests in a row.
    fn is_reliable(&self) -> bool {
        self.is_sharing() && !self.breaker.has_reached_max_failures()
    }

    /// Whether the node can be asked for a block now.
    fn is_usable(&self, now: Instant) -> bool {
        self.is_sharing() && !self.is_silent && self.breaker.is_closed(now) && !self.is_avoided(now)
    }

    /// Whether the node cannot be asked now, but is expected to answer soon.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        let is_presumed_busy = self.busy_until.is_some_and(|until| now < until);
        self.is_silent && is_presumed_busy && !self.is_avoided(now)
    }

    pub(crate) fn is_avoided(&self, now: Instant) -> bool {
        self.avoided_until.is_some_and(|until| now < until)
    }

    /// Whether the node can own blocks.
    ///
    /// A peer can own blocks only if it can send them. This node itself is exempt from that test. Its own record lists
    /// no blocks, so it would always fail the test.
    pub(crate) fn is_eligible_owner(&self) -> bool {
        // A record does not store its index. But this node's own record is the only one that is alive without having
        // received an announcement.
        let is_me = self.heard.is_none() && self.is_alive;
        !self.is_draining && (is_me || self.is_reliable())
    }

    /// Weight and latest report of a peer that still lacks blocks.
    pub(crate) fn origin_report(&self) -> Option<(f64, OriginReport)> {
        if self.progress.is_complete {
            return None;
        }
        Some((self.weight, self.origin?))
    }

    /// Stops accepting blocks from the node. Returns true if it was not already quarantined.
    pub(crate) fn quarantine(&mut self) -> bool {
        let was_quarantined = self.is_quarantined;
        self.is_quarantined = true;
        !was_quarantined
    }

    /// Counts a request to the node.
    pub(crate) fn on_asked(&mut self) {
        self.outstanding_requests += 1;
        self.asked += 1;
    }

    /// Records that a request ended, or that its answer is no longer needed.
    pub(crate) fn on_request_ended(&mut self) {
        self.outstanding_requests = self.outstanding_requests.saturating_sub(1);
    }

    /// Records the answer to a request for a block of `bytes` bytes. Returns true if the answer causes the node to be
    /// quarantined.
    pub(crate) fn on_answer(&mut self, outcome: &RequestOutcome, bytes: u64, now: Instant) -> bool {
        self.on_request_ended();

        match outcome {
            RequestOutcome::Got => {
                self.received += bytes;
                self.breaker.on_success();
            }
            RequestOutcome::Failed => self.breaker.on_failure(now),
            RequestOutcome::TooSlow => self.breaker.on_slow(now),
            RequestOutcome::Corrupt => {
                self.corrupt_blocks += 1;
                if self.corrupt_blocks >= MAX_CORRUPT_BLOCKS {
                    return self.quarantine();
                }
                self.breaker.on_failure(now);
            }
            // The peer sent no block, but its answer shows that it is working.
            _ => self.breaker.on_reply(),
        }
        false
    }

    /// Number of blocks that the node still has to send: the length of its upload queue, plus this node's outstanding
    /// requests to it.
    pub(crate) fn load(&self) -> u32 {
        self.outstanding_requests + self.queue
    }

    /// Whether another request may be sent to the node. `max` is the limit on unanswered requests to one node.
    pub(crate) fn has_free_slot(&self, max: u32) -> bool {
        self.outstanding_requests < max
    }

    /// Whether the last announcement is older than `max_age`, or there is none.
    pub(crate) fn is_announcement_stale(&self, max_age: Duration, now: Instant) -> bool {
        self.heard.is_none_or(|heard| now.saturating_duration_since(heard) > max_age)
    }

    /// Summary for users.
    pub(crate) fn summary(&self) -> PeerSummary {
        let state = if self.is_quarantined {
            PeerState::Quarantined
        } else if self.is_sharing() {
            PeerState::There
        } else {
            PeerState::Gone
        };

        PeerSummary {
            name: self.name.to_string(),
            state,
            received_bytes: self.received,
            served_bytes: self.served,
            requests: self.asked,
        }
    }
}
