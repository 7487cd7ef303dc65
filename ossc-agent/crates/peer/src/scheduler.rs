//! Decides where each block of a model comes from when many nodes load it together.
//!
//! Ideally only one node reads a block from the origin, and its peers copy the block from each other. So each block has
//! its ranks, which name the owner and the backups. Each node also has a *weight*, which stands for its network speed.
//!
//! Meanwhile, a reader may be held on a few bytes of a block. To shorten the reader's wait, the node may hedge: it
//! requests just those bytes from the origin, in addition to fetching the whole block.
//!
//! Each node has its own scheduler, which holds the node's view of the cluster. Three other modules decide with this
//! view: `piece_picker` chooses the next block, `block_lookup` chooses the node to ask for the block, and
//! `request_policy` chooses the answer to a peer's request. The scheduler does no I/O, so that the same code can run in
//! a simulation.
//!
//! These rules come from simulations of 50 and 500 nodes:
//! - Read this node's own blocks from the origin first, and get all other blocks from peers.
//! - Prefetch ahead of the node that has progressed furthest, even if this node is behind.
//! - Take a block from any holder, and not only from the owner.
//! - Wait for a node only while that node is reading the origin, so that two nodes never wait for each other.
//! - Never let failures lead to every node reading the whole model from the origin.

use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::circuit_breaker::OriginFallbackBudget;
use super::cluster_state::{
    BlockId, BlockSource, InFlight, NodeIndex, Ownership, PeerAnnouncement, PeerTable, Settings, SharedFiles,
};
use super::id::{Name, ObjectId};
use super::origin_fallback::{OriginFallback, Sample};
use super::origin_limit::{OriginLimit, OriginMeter, OriginReport};
use super::placement::{RANKS, Ranks};
use super::request::{BUSY_TIMEOUT, FALLBACK_TIMEOUT};
use super::slow_sender::{AVOID_TIME, Inflow, SlowSenderDetector, Verdict};
use super::stats::PeerStats;
use super::straggler::{MIN_SPEEDUP, StragglerDetector};
use ossc_base::Layout;

/// Number of extra origin reads that a node may run for blocked readers.
///
/// The cluster limits its concurrent origin reads, and a node's share of that limit may be small. Without the extra
/// reads, a reader would have to wait for another read to end.
const READS_FOR_READERS: u32 = 2;
/// Divisor that limits hedging: all nodes together hedge at most 1/25 of the total size of the model's files.
const HEDGE_RATIO: u64 = 25;
/// Number of bytes that each node may hedge, even if the model is small.
const MIN_HEDGED_BYTES: u64 = 1 << 20;
/// Period after startup in which a node abandons its first origin reads if other nodes turn out to own those blocks.
///
/// Nodes that start without knowing each other all begin with the same blocks, so these reads are duplicates. After
/// this period, the reads have progressed so far that abandoning them is no longer worthwhile.
const EARLY_READ_TIME: Duration = Duration::from_secs(5);

/// Scheduler state of this node. Other modules of the exchange read and update its parts directly.
pub struct PeerScheduler {
    pub(super) settings: Settings,
    rng: fastrand::Rng,
    /// This node and its peers.
    pub(super) nodes: PeerTable,
    /// Which node holds which block.
    pub(super) files: SharedFiles,
    /// Which node reads which block from the origin.
    pub(super) ownership: Ownership,
    /// The blocks that this node is fetching.
    pub(super) in_flight: InFlight,
    /// Blocks that peers asked this node to read from the origin, as their owner or backup.
    pub(super) taken_over: HashSet<BlockId>,
    /// Blocks that are fetched only from the origin.
    pub(super) origin_only: HashSet<BlockId>,
    /// Limits the bytes that this node reads from the origin because peers did not deliver them in time.
    pub(super) budget: OriginFallbackBudget,
    /// Decides whether to use the origin in addition to peers that work, but are slow.
    pub(super) fallback: OriginFallback,
    /// The cluster's limit on concurrent origin reads, and this node's share of the limit.
    pub(super) origin_limit: OriginLimit,
    origin_meter: OriginMeter,
    /// Finds the stragglers.
    pub(super) stragglers: StragglerDetector,
    /// Finds the peers that send blocks too slowly. This node then avoids those peers.
    pub(super) slow_senders: SlowSenderDetector,
    /// Blocks whose origin read must run to its end.
    ///
    /// Normally an origin read is abandoned ("overtaken") when a peer turns out to have the block. A block is listed
    /// here if peers have already failed to deliver it, or if its origin read was abandoned once before.
    not_to_overtake: HashSet<BlockId>,
    /// Blocks in flight that this node requested at startup, before it knew any peer.
    early_reads: HashSet<BlockId>,
    /// Total bytes that this node has hedged so far.
    hedged_bytes: u64,
    pub(super) stats: PeerStats,
}

impl PeerScheduler {
    /// Creates a scheduler without peers. `files` are in the order in which they are loaded; `seed` makes random
    /// choices repeatable.
    #[must_use]
    pub fn new(
        settings: Settings,
        name: Name,
        weight: f64,
        files: Vec<(ObjectId, Layout)>,
        seed: u64,
        now: Instant,
    ) -> Self {
        let files = SharedFiles::new(files);
        let nodes = PeerTable::new(name, weight, now);

        let mut scheduler = Self {
            rng: fastrand::Rng::with_seed(seed),
            ownership: Ownership::new(&files, &nodes[NodeIndex::ME], now),
            nodes,
            in_flight: InFlight::default(),
            taken_over: HashSet::new(),
            origin_only: HashSet::new(),
            budget: OriginFallbackBudget::new(files.total_bytes(), files.max_block_bytes(), now),
            fallback: OriginFallback::new(files.max_block_bytes()),
            origin_limit: OriginLimit::new(now),
            origin_meter: OriginMeter::default(),
            stragglers: StragglerDetector::new(),
            slow_senders: SlowSenderDetector::default(),
            not_to_overtake: HashSet::new(),
            early_reads: HashSet::new(),
            hedged_bytes: 0,
            stats: PeerStats::default(),
            settings,
            files,
        };
        scheduler.refresh(now);
        scheduler
    }

    // Nodes.

    /// Returns this node's fraction of the cluster-wide rate limit for the origin. The limit is divided among the live
    /// nodes that still lack blocks, in proportion to their weights. Nodes that load other models count too.
    #[must_use]
    pub fn origin_share(&self) -> f64 {
        self.nodes.origin_share(|node| self.stragglers.is_straggler(node))
    }

    /// Updates a peer's state from its announcement, and returns the peer's index.
    ///
    /// Nodes poll each other regularly, and an announcement is the answer to such a poll. Returns `None` if the
    /// announcement is from this node itself, or if the table of peers is full.
    pub fn on_announcement(&mut self, announcement: PeerAnnouncement, now: Instant) -> Option<NodeIndex> {
        // The announcement may change who owns which block, so make `refresh` compute the owners again.
        self.ownership.expire();
        let origin_load = announcement.origin.load;
        let peer_avoids_me = announcement.avoids_receiver;
        let was_draining = peer_avoids_me && self.nodes.is_draining(now);

        let node =
            self.nodes.on_announcement(announcement, &mut self.files, self.settings.zone.as_ref(), now)?;
        let relative_weight = self.nodes[node].weight / self.nodes[NodeIndex::ME].weight;
        self.stragglers.on_report(node, origin_load, relative_weight, now);

        // A peer avoids this node if this node sends slowly. If most peers avoid it, this node drains: it stops owning
        // blocks. That helps only if the peers can read those blocks from the origin fast enough. So check that
        // together they reach at least `1 / MIN_SPEEDUP` of this node's peak rate.
        if peer_avoids_me {
            let min_rate = self.slow_senders.peak_rate() / MIN_SPEEDUP;
            let valid_for = FALLBACK_TIMEOUT;
            self.nodes.check_origin_rate(min_rate, valid_for, now);
        }
        if peer_avoids_me && !was_draining && self.nodes.is_draining(now) {
            tracing::warn!(
                event = "node_sends_slowly",
                "most peers avoid this node as a slow sender, so it leaves reading the store to them; \
                 hint: check its network and --peers-serve-rate"
            );
        }

        Some(node)
    }

    /// Marks a peer as gone. Called when the peer has left the cluster's list of members.
    pub fn on_peer_gone(&mut self, name: &Name) {
        self.ownership.expire();
        self.nodes.on_gone(name);
    }

    /// Pauses block requests to a peer that did not answer a poll, until the peer answers a later poll.
    pub fn on_poll_failure(&mut self, name: &Name) {
        if let Some(node) = self.find(name) {
            self.nodes[node].is_silent = true;
            // After a failure, the peer is no longer presumed to be merely busy. So its backups take over.
            self.nodes[node].busy_until = None;
        }
    }

    /// Pauses block requests to a peer whose answer to a poll is late. The peer remains the owner of its blocks for
    /// `BUSY_TIMEOUT`, because it may be alive and merely short of CPU time.
    pub(super) fn on_poll_timeout(&mut self, name: &Name, now: Instant) {
        if let Some(node) = self.find(name)
            && !self.nodes[node].is_silent
        {
            self.nodes[node].is_silent = true;
            self.nodes[node].busy_until = Some(now + BUSY_TIMEOUT);
        }
    }

    /// Stops accepting blocks from a peer. Returns false if the peer was already quarantined.
    pub(super) fn quarantine(&mut self, node: NodeIndex) -> bool {
        self.ownership.expire();
        self.nodes[node].quarantine()
    }

    /// Gives up the ownership of all blocks of this node.
    pub(super) fn drain(&mut self) {
        self.ownership.expire();
        self.nodes[NodeIndex::ME].is_draining = true;
    }

    /// Records the upload queue length that a node reported with a reply.
    pub fn set_queue_len(&mut self, node: NodeIndex, queue: u32) {
        self.nodes[node].queue = queue;
    }

    /// Whether this node currently has any peer with which it can exchange blocks.
    pub fn is_sharing(&mut self, now: Instant) -> bool {
        self.refresh(now);
        self.nodes.is_sharing()
    }

    /// Index of a node, by its name.
    #[must_use]
    pub fn find(&self, name: &Name) -> Option<NodeIndex> {
        self.nodes.find(name)
    }

    /// A node's name.
    #[must_use]
    pub fn name(&self, node: NodeIndex) -> &Name {
        &self.nodes[node].name
    }

    // Reads from the origin.

    /// Sets how many concurrent origin reads suit this node's network. The connection controller in the crate `fetch`
    /// keeps adapting this number.
    pub fn set_origin_slots(&mut self, slots: u32) {
        self.settings.origin_slots = slots;
    }

    /// Maximum number of concurrent origin reads. It is the number that this node's controller allows, but at most
    /// the node's share of the cluster's limit.
    #[must_use]
    pub fn max_origin_reads(&self) -> u32 {
        self.origin_limit.own_reads(self.settings.origin_slots)
    }

    /// [`Self::max_origin_reads`], plus the reads that are reserved for waiting readers.
    pub(super) fn max_origin_reads_with_reserve(&self) -> u32 {
        self.max_origin_reads().saturating_add(READS_FOR_READERS).min(self.settings.origin_slots)
    }

    /// Records the total `bytes` received from the origin. Must be called every
    /// [`super::origin_limit::MEASURE_INTERVAL`].
    pub fn measure_origin(&mut self, bytes: u64, now: Instant) {
        self.refresh(now);
        let load = self.origin_meter.measure(bytes, self.in_flight.origin_count(), now);
        self.stragglers.on_own_load(load);
        self.origin_limit.on_load(load, self.settings.origin_slots, now);
    }

    /// Measures how fast the peers and the origin deliver. The result decides whether to read from the origin in
    /// addition to the peers, and which peers to avoid as slow.
    ///
    /// `bytes` is the total received from the origin. `missing_bytes` is how much of the model this node still lacks.
    /// `run_delay` measures how long the receiving threads have waited for a CPU.
    pub(super) fn measure_senders(
        &mut self,
        bytes: u64,
        missing_bytes: u64,
        run_delay: Duration,
        now: Instant,
    ) {
        let sources = self.inflows(bytes);
        // Entry 0 of `sources` is the origin, so `skip(1)` leaves the peers.
        let peer_bytes = sources.iter().skip(1).map(|source| source.bytes).sum();
        let loading_nodes = self.nodes.loading_count();
        // A node is late if it started after its peers had loaded the model. Such a node has hardly read the origin, so
        // its peak rate says nothing about the origin's speed. Either of two signs shows that this node is late:
        // - No other node is loading.
        // - A peer has all blocks, while this node has received fewer bytes than it still lacks.
        let is_late =
            loading_nodes == 1 || (self.nodes.has_complete_peer() && bytes + peer_bytes < missing_bytes);

        self.fallback.measure(Sample {
            at: now,
            origin_bytes: bytes,
            peer_bytes,
            missing_bytes,
            run_delay,
            waits_for_holder: sources.iter().skip(1).any(|source| source.requests > 0),
            loading_nodes,
            origin_peak: if is_late { None } else { Some(self.slow_senders.peak_rate()) },
        });

        // Discard the measurement of the senders if no other node is loading, or if this node's own CPUs are the
        // bottleneck.
        if loading_nodes == 1 || self.fallback.lacks_processors() {
            self.slow_senders.restart();
        }
        self.avoid_slow_senders(&sources, now);
    }

    /// Returns the bytes received from each source, and the number of open requests to it. The list is ordered by node
    /// index. Index 0 belongs to this node itself, and that entry stands for the origin.
    fn inflows(&self, origin_bytes: u64) -> Vec<Inflow> {
        let origin = Inflow { bytes: origin_bytes, requests: self.in_flight.origin_count().into() };
        let peers = self.nodes.peers().map(|node| Inflow { bytes: node.arrived.load(Relaxed), requests: 0 });
        let mut sources: Vec<_> = std::iter::once(origin).chain(peers).collect();

        // Count a request only if the peer has the block. A peer that is still waiting for the block cannot send it,
        // however fast its link is.
        for (at, node) in self.in_flight.asked_peers() {
            if let Some(source) = sources.get_mut(node.get())
                && self.files.holders(at).any(|holder| holder == node)
            {
                source.requests += 1;
            }
        }
        sources
    }

    /// Stops asking peers that send too slowly, for `AVOID_TIME`. The blocks that such a peer owns are then read from
    /// the origin by a backup node, which passes them on to the other nodes.
    fn avoid_slow_senders(&mut self, sources: &[Inflow], now: Instant) {
        let origin_rate = self.origin_report().load.rate;
        match self.slow_senders.measure(sources, origin_rate, self.ownership.owner_count(), now) {
            Some(Verdict::Slow(nodes)) => {
                // Only `RANKS` nodes may read a given block from the origin, and at least one of them must stay usable.
                // So the number of avoided nodes must stay below `RANKS`. Besides, many slow senders indicate a slow
                // network rather than faulty peers.
                let already_avoided = self.nodes.peers().filter(|node| node.is_avoided(now)).count();
                if nodes.len() + already_avoided >= RANKS {
                    return;
                }

                for node in nodes {
                    self.nodes[node].avoided_until = Some(now + AVOID_TIME);
                    tracing::info!(
                        event = "peer_sends_slowly",
                        node = %self.name(node),
                        "a peer sends blocks far more slowly than the store; taking them from other nodes or the store"
                    );
                }
            }
            // The origin has turned out to be no faster than the avoided peers, so use those peers again.
            Some(Verdict::StoreIsSlow) => self.nodes.avoid_none(),
            None => {}
        }
    }

    /// Records that a block is read from the origin because there is no peer to ask.
    pub(super) fn on_read_without_peers(&mut self, at: BlockId, now: Instant) {
        self.stats.bytes.no_peers += self.files.len(at);
        if self.is_early(now) {
            self.early_reads.insert(at);
        }
    }

    fn is_early(&self, now: Instant) -> bool {
        now < self.nodes[NodeIndex::ME].started + EARLY_READ_TIME
    }

    /// Decides whether to abandon the origin read of a block, and to get the block from a peer instead.
    ///
    /// A read is abandoned if a peer has received the block in the meantime, or has turned out to own the block. The
    /// method records its decision, so that the read of a block is abandoned only once.
    pub(super) fn is_overtaken(&mut self, at: BlockId, now: Instant) -> bool {
        let is_held_by_peer = self.nodes.is_sharing() && self.holders(at, now).next().is_some();
        // When peers are slow, `fallback` deliberately reads blocks from the origin that peers already hold. So
        // `fallback` decides whether such reads continue.
        if self.fallback.is_reading() || self.fallback.contains(at) {
            return is_held_by_peer && !self.fallback.keeps_reads(now);
        }

        // A duplicate is a read that began before any peer was known, of a block for which another node is responsible.
        let is_duplicate = self.is_early(now)
            && self.early_reads.contains(&at)
            && self.is_sharing(now)
            && !self.is_assigned_to_me(at, now);
        let may_abandon = (is_held_by_peer || is_duplicate) && !self.origin_only.contains(&at);
        if !may_abandon {
            return false;
        }

        // The read of a block is abandoned at most once: `insert` returns false if the block is already listed.
        self.not_to_overtake.insert(at)
    }

    /// Records that the origin throttled this node.
    pub fn on_throttled(&mut self, now: Instant) {
        self.refresh(now);
        self.origin_limit.on_throttled(self.settings.origin_slots, now);
    }

    /// What this node announces about the origin.
    #[must_use]
    pub fn origin_report(&self) -> OriginReport {
        self.origin_limit.report()
    }

    /// Decides whether this node may hedge `bytes` of a block. If so, charges the bytes to the budget for hedging.
    ///
    /// A block that a peer holds is not hedged, because the peer delivers the block sooner than the origin would.
    pub(super) fn try_hedge(&mut self, at: BlockId, bytes: u64, now: Instant) -> bool {
        self.refresh(now);

        // This node's part of the cluster's budget, which is divided equally among the nodes that own blocks.
        let budget = self.files.total_bytes() / HEDGE_RATIO / self.ownership.owner_count();
        let fits_budget = self.hedged_bytes + bytes <= budget.max(MIN_HEDGED_BYTES);
        let is_part_of_block = bytes < self.files.len(at);
        let is_allowed = fits_budget && is_part_of_block && self.holders(at, now).next().is_none();

        if is_allowed {
            self.hedged_bytes += bytes;
        }
        is_allowed
    }

    // Nodes that can send a block.

    /// Recomputes the owners of blocks, if they may have changed.
    ///
    /// The owners share the cluster's limit on origin reads, so this method then updates `origin_limit` too.
    pub(super) fn refresh(&mut self, now: Instant) {
        if self.ownership.refresh(&self.nodes, now) {
            let reports = self.ownership.owners().filter_map(|node| self.nodes[node].origin_report());
            self.origin_limit.set_peers(self.nodes[NodeIndex::ME].weight, reports, now);
        }
    }

    /// The nodes responsible for reading a block from the origin, the owner first.
    pub(super) fn ranks(&mut self, at: BlockId) -> Ranks {
        self.ownership.ranks(&self.files, at)
    }

    /// Returns the node that acts as the owner: the first of `ranks` that is usable, or only temporarily busy.
    ///
    /// A straggler is chosen only if no other node qualifies.
    pub(super) fn owner(&self, ranks: Ranks, now: Instant) -> Option<NodeIndex> {
        let may_own = |node: &NodeIndex| self.nodes.is_usable(*node, now) || self.nodes[*node].is_busy(now);
        let usable = || ranks.into_iter().flatten().filter(may_own);
        usable().find(|node| !self.stragglers.is_straggler(*node)).or_else(|| usable().next())
    }

    /// Returns the usable peers that have the block.
    ///
    /// Returns no peers if the setting `any_holder` is off. That mode exists only as a baseline for measurements.
    pub(super) fn holders(&self, at: BlockId, now: Instant) -> impl Iterator<Item = NodeIndex> + '_ {
        self.files
            .holders(at)
            .filter(move |node| self.settings.any_holder && self.nodes.is_usable(*node, now))
    }

    /// Whether this node is responsible for reading the block from the origin. That is the case if no peer holds the
    /// block, this node is among the block's ranks, and all nodes before it in the ranks are unusable or stragglers.
    pub(super) fn is_assigned_to_me(&mut self, at: BlockId, now: Instant) -> bool {
        let ranks = self.ranks(at);
        ranks.contains(&Some(NodeIndex::ME))
            && self.owner(ranks, now) == Some(NodeIndex::ME)
            && self.holders(at, now).next().is_none()
    }

    /// Draws two usable holders at random, and returns the less busy of the two. The same holder may be drawn twice.
    /// Nodes for which `is_excluded` returns true are not drawn.
    pub(super) fn pick_holder(
        &mut self,
        at: BlockId,
        is_excluded: impl Fn(NodeIndex) -> bool,
        now: Instant,
    ) -> Option<NodeIndex> {
        let candidates: Vec<_> = self.holders(at, now).filter(|node| !is_excluded(*node)).collect();
        let choices = [self.rng.choice(&candidates), self.rng.choice(&candidates)];
        choices.into_iter().flatten().copied().min_by_key(|node| self.nodes[*node].load())
    }

    // Requests and blocks in flight.

    /// Returns two counts of blocks that this node is fetching: first from the origin, and then from peers.
    #[must_use]
    pub fn fetches(&self) -> (u32, u32) {
        (self.in_flight.origin_count(), self.in_flight.peer_count())
    }

    /// Records that the read of a block from the origin begins.
    pub fn start_origin_read(&mut self, at: BlockId, now: Instant) {
        // If peers are known to hold the block, they have failed to deliver it. So this read must not be abandoned in
        // their favour.
        if self.files.holders(at).next().is_some() {
            self.not_to_overtake.insert(at);
        }
        self.in_flight.start(at, BlockSource::Origin, now);
    }

    /// Ends the fetch of a block, whether the block has arrived or the fetch was given up.
    pub fn finish_fetch(&mut self, at: BlockId, now: Instant) {
        self.fallback.remove(at);
        self.early_reads.remove(&at);
        self.in_flight.finish(at, now);
    }

    /// Returns the longest time that a block from a peer may take, and whether that time is based on measurements.
    ///
    /// There are no measurements before the first block is complete, so the time is then only a guess. The caller must
    /// not give up on a transfer just because it exceeds the guess, but only if its rate is too low as well.
    pub(super) fn max_transfer_time(&self) -> (Duration, bool) {
        (self.in_flight.scale_timeout(FALLBACK_TIMEOUT), self.in_flight.completed > 0)
    }
}
