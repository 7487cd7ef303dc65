//! Decides which node to ask for a block, at first and after a failure.
//!
//! Only a block's owner should read the block from the origin, and its backups step in for the owner. A node becomes
//! known as a holder of the blocks that it announces.
//!
//! A node that needs a block asks a holder, or else the owner. The asked node may redirect it, at most twice. If nobody
//! promises the block, the node asks the backups. Each peer is asked at most once in a *round*, and the node pauses
//! between rounds.
//!
//! The owner reads the block from the origin. But a backup may have fetched the block without announcing it yet. So the
//! owner first asks each backup whose last announcement is stale.
//!
//! Any other node reads the block from the origin in these cases:
//!
//! - The node is a backup, and its turn has come.
//! - The node has waited for peers for a long time. Such reads are limited by a budget (`circuit_breaker`).
//! - The peers are slow, and the fallback (`origin_fallback`) uses the origin in addition to them.
//!
//! This module does no I/O, and is part of [`PeerScheduler`].

use std::time::{Duration, Instant};

use super::cluster_state::{BlockId, NodeIndex};
use super::id::Name;
use super::origin_limit::MEASURE_INTERVAL;
use super::request::{FALLBACK_TIMEOUT, MAX_HOPS, RequestOutcome, Role};
use super::scheduler::PeerScheduler;
use super::stats::PeerBytes;
use ossc_base::Backoff;

/// Longest pause before a new round of requests.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// Pause before a new round of requests. The pause grows with each round.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(50), MAX_PAUSE);
/// Number of busy peers after which a round ends. If all peers are busy, further requests only add to their load.
const MAX_BUSY_PEERS: u32 = 2;
/// Age at which an announcement is stale. A stale announcement no longer proves that the node lacks a block.
const AVAILABILITY_TTL: Duration = Duration::from_secs(1);
/// How long to wait for a block from its owner, as a multiple of the time of one origin read. The multiple is above 1,
/// because the owner may have to finish another read before it starts this read.
const OWNER_READS: u32 = 4;
/// Upper bound for the read time from which timeouts are computed. The measured time can be much longer if the origin
/// has stalled.
const MAX_READ_TIME: Duration = Duration::from_secs(30);
/// Minimum time that a peer gets to send a block, before the fallback reads the block from the origin.
///
/// The minimum does not apply while at least half of this node's allowed origin reads are unused. The fallback then
/// takes blocks sooner, to fill that capacity.
const MIN_PEER_TIME: Duration = Duration::from_secs(1);

/// State of the lookup of one block.
#[derive(Debug)]
pub struct BlockLookup {
    /// The block that is looked up.
    at: BlockId,
    /// Whether a reader is blocked until this block arrives.
    urgent: bool,
    began: Instant,
    /// Nodes that were asked in this round.
    tried: Vec<NodeIndex>,
    /// The node that the last redirect has named, and the number of redirects so far.
    redirect: Option<(NodeIndex, u8)>,
    /// Number of redirects that led to the latest request.
    hops: u8,
    /// Number of earlier rounds of requests.
    rounds: u32,
    /// Whether a node that was asked in this round has indicated that the block exists in the cluster, or is being
    /// fetched. Reading the block from the origin again would then be a waste.
    is_available_soon: bool,
    /// The delay that the last busy peer asked for.
    retry_after: Option<Duration>,
    /// Number of peers that were busy in this round.
    busy_peers: u32,
}

/// Next step of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// Ask a peer.
    Ask {
        /// The peer.
        node: NodeIndex,
        /// What the peer is asked to do.
        role: Role,
        /// Number of redirects so far.
        hop: u8,
    },
    /// Read the block from the origin. Peers may wait for this read from now on.
    Origin,
    /// Wait, because no node can be asked now.
    Wait(Duration),
}

impl BlockLookup {
    /// Starts the lookup of a block that this node has decided to fetch. `urgent` means that a process is blocked until
    /// the block arrives.
    #[must_use]
    pub fn new(at: BlockId, urgent: bool, now: Instant) -> Self {
        Self {
            at,
            urgent,
            began: now,
            tried: Vec::new(),
            redirect: None,
            hops: 0,
            rounds: 0,
            is_available_soon: false,
            retry_after: None,
            busy_peers: 0,
        }
    }

    /// The file and block.
    #[must_use]
    pub fn at(&self) -> BlockId {
        self.at
    }

    /// Whether a reader waits for the block.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.urgent
    }

    /// Ends the round, and begins the next one after a pause.
    fn pause(&mut self) -> NextStep {
        self.tried.clear();
        self.is_available_soon = false;
        self.busy_peers = 0;

        let backoff = PAUSE.max_delay(self.rounds);
        self.rounds += 1;
        match self.retry_after.take() {
            Some(retry_after) => NextStep::Wait(retry_after.max(backoff).min(MAX_PAUSE)),
            None => NextStep::Wait(backoff),
        }
    }

    /// Records the result of a request. `find` looks up a node by its name, for a redirect.
    fn on_outcome(&mut self, outcome: &RequestOutcome, find: impl FnOnce(&Name) -> Option<NodeIndex>) {
        match outcome {
            RequestOutcome::NotYet => self.is_available_soon = true,
            RequestOutcome::Redirected(name) => {
                self.is_available_soon = true;
                let hop = self.hops + 1;
                self.redirect = match find(name) {
                    Some(node) if hop <= MAX_HOPS => Some((node, hop)),
                    _ => None,
                };
            }
            RequestOutcome::Busy(retry_after) => {
                self.is_available_soon = true;
                self.retry_after = Some(*retry_after);
                self.busy_peers += 1;
            }
            _ => {}
        }
    }
}

impl PeerScheduler {
    /// Records the result of a request. Returns true if the result causes the peer to be quarantined (banned) for
    /// sending corrupt blocks.
    pub fn outcome(
        &mut self,
        lookup: &mut BlockLookup,
        node: NodeIndex,
        outcome: &RequestOutcome,
        now: Instant,
    ) -> bool {
        let at = lookup.at();
        let bytes = self.files.len(at);
        self.stats.answered(outcome, bytes);
        lookup.on_outcome(outcome, |name| self.nodes.find(name));
        if *outcome == RequestOutcome::NotHere {
            self.files.set_available(at, node, false);
        }

        // The backups of a straggler take over its blocks. But while the origin throttles requests, every peer is slow.
        // No peer counts as a straggler then, because its backups would only add to the load on the origin.
        let is_backing_off = self.origin_limit.was_throttled_within(FALLBACK_TIMEOUT, now);
        let may_be_slow = *outcome == RequestOutcome::NotYet && !is_backing_off;
        let is_new_straggler = may_be_slow && self.stragglers.on_not_yet(node, bytes, lookup.began, now);
        if is_new_straggler {
            tracing::info!(
                event = "peer_straggles",
                node = %self.name(node),
                "a peer reads from the store far more slowly than this node, or not at all; other nodes read its blocks"
            );
        }

        // The answer may make the peer unusable, so the owners of the blocks must be computed again.
        self.ownership.expire();
        self.nodes[node].on_answer(outcome, bytes, now)
    }

    /// Decides the next step of a lookup.
    ///
    /// After `Ask`, the caller must report the result to [`Self::outcome`]. After `Origin`, the block counts as being
    /// read until [`Self::finish_fetch`] is called.
    pub fn next_step(&mut self, lookup: &mut BlockLookup, now: Instant) -> NextStep {
        let at = lookup.at;
        // The closure passed to `read_origin` selects the statistic that records why the origin was read.
        //
        // `origin_only` holds blocks that are fetched again because their bytes from peers are suspect.
        if self.origin_only.contains(&at) {
            return self.read_origin(at, |bytes| &mut bytes.refetch, now);
        }
        if !self.is_sharing(now) {
            return self.read_origin(at, |bytes| &mut bytes.no_peers, now);
        }
        if self.fall_back_if_overdue(lookup, now) {
            return self.read_origin(at, |bytes| &mut bytes.fallback, now);
        }

        let redirect = lookup.redirect.take().filter(|(node, _)| self.can_ask(lookup, *node, now));
        if let Some((node, hop)) = redirect {
            return self.ask(lookup, node, Role::Owner, hop);
        }
        if lookup.busy_peers >= MAX_BUSY_PEERS && !self.has_timed_out(lookup, now) {
            return lookup.pause();
        }

        lookup.hops = 0;
        // `ranks` lists the block's owner, and then its backups.
        let ranks = self.ranks(at);
        let owner = self.owner(ranks, now);
        let holder = self.pick_holder(at, |node| lookup.tried.contains(&node), now);
        // `taken_over` holds the blocks that peers have asked this node to read from the origin.
        if self.taken_over.contains(&at) || owner == Some(NodeIndex::ME) {
            return self.step_as_owner(lookup, holder, now);
        }
        if let Some(holder) = holder {
            return self.ask(lookup, holder, Role::Holder, 0);
        }
        if let Some(owner) = owner.filter(|owner| self.can_ask(lookup, *owner, now)) {
            return self.ask(lookup, owner, Role::Owner, 0);
        }

        // The backups would read the block from the origin a second time. So ask them only if no node has said that
        // the block is on its way, and the owner is not merely busy.
        let is_owner_busy = || owner.is_some_and(|owner| self.nodes[owner].is_busy(now));
        let may_ask_backups = !lookup.is_available_soon && !is_owner_busy();
        if may_ask_backups {
            for node in ranks.into_iter().flatten() {
                if node == NodeIndex::ME {
                    return self.read_origin(at, |bytes| &mut bytes.backup, now);
                }
                if self.can_ask(lookup, node, now) {
                    return self.ask(lookup, node, Role::Owner, 0);
                }
            }
        }

        let has_timed_out = self.has_timed_out(lookup, now);
        let is_charged_to_budget = has_timed_out && self.budget.try_acquire(self.files.len(at), now);
        if is_charged_to_budget {
            return self.read_origin(at, |bytes| &mut bytes.fallback, now);
        }
        lookup.pause()
    }

    /// Assigns a block to the fallback, if the peers have taken longer than a read from the origin would have. Returns
    /// whether the block is assigned to the fallback, by this call or by an earlier call.
    pub(super) fn fall_back_if_overdue(&mut self, lookup: &BlockLookup, now: Instant) -> bool {
        let at = lookup.at;
        let bytes = self.files.len(at);

        if self.may_fall_back(at) && !self.fallback.contains(at) {
            let read_time = self.origin_limit.read_time(bytes).unwrap_or_default().min(MAX_READ_TIME);
            let is_origin_underused = self.in_flight.origin_count() <= self.max_origin_reads() / 2;
            let timeout = if is_origin_underused {
                // Give the peers only the time of one origin read, but at least `MEASURE_INTERVAL`.
                read_time.max(MEASURE_INTERVAL)
            } else {
                (read_time * OWNER_READS).max(MIN_PEER_TIME)
            };
            if now >= lookup.began + timeout {
                self.fallback.insert(at, bytes);
            }
        }

        self.fallback.contains(at)
    }

    /// The next step for a block that this node must read from the origin, unless a peer holds it.
    fn step_as_owner(
        &mut self,
        lookup: &mut BlockLookup,
        holder: Option<NodeIndex>,
        now: Instant,
    ) -> NextStep {
        let ranks = self.ranks(lookup.at);

        // A backup may have fetched the block since its last announcement, so ask the backups whose announcements are
        // stale. If the owners have just changed, the previous owner may still be reading the block, and no
        // announcement shows that yet. A `ttl` of zero then makes every announcement stale.
        let is_stable = self.ownership.is_stable_for(AVAILABILITY_TTL * 2, now);
        let ttl = if is_stable { AVAILABILITY_TTL } else { Duration::ZERO };
        let may_hold = |node: &NodeIndex| {
            self.can_ask(lookup, *node, now) && self.nodes[*node].is_announcement_stale(ttl, now)
        };
        let likely_holder = holder.or_else(|| ranks.into_iter().flatten().find(may_hold));
        if let Some(node) = likely_holder {
            return self.ask(lookup, node, Role::Holder, 0);
        }

        // A busy peer will send the block soon, so wait for it unless a reader is blocked.
        let is_held_by_busy_peer = lookup.busy_peers > 0 && self.holders(lookup.at, now).next().is_some();
        if is_held_by_busy_peer && !self.is_urgent(lookup) && !self.has_timed_out(lookup, now) {
            return lookup.pause();
        }

        // This node may also be a backup that stands in for the owner. The difference only selects the statistic.
        let is_owner = ranks.first() == Some(&Some(NodeIndex::ME));
        self.read_origin(lookup.at, |bytes| if is_owner { &mut bytes.owner } else { &mut bytes.backup }, now)
    }

    /// Starts reading a block from the origin, and adds its length to the statistic that `counter` selects.
    fn read_origin(
        &mut self,
        at: BlockId,
        counter: impl FnOnce(&mut PeerBytes) -> &mut u64,
        now: Instant,
    ) -> NextStep {
        *counter(&mut self.stats.bytes) += self.files.len(at);
        self.taken_over.remove(&at);
        self.start_origin_read(at, now);
        NextStep::Origin
    }

    /// Records a request to `node`, and returns it as the next step. `hop` is the number of redirects that led to
    /// `node`, so it is 0 for a node that this node chose itself.
    fn ask(&mut self, lookup: &mut BlockLookup, node: NodeIndex, role: Role, hop: u8) -> NextStep {
        lookup.tried.push(node);
        lookup.hops = hop;
        self.in_flight.set_asked_peer(lookup.at, node);
        self.nodes[node].on_asked();
        match role {
            Role::Owner => self.stats.requests.owner += 1,
            Role::Holder => self.stats.requests.holder += 1,
        }
        NextStep::Ask { node, role, hop }
    }

    fn can_ask(&self, lookup: &BlockLookup, node: NodeIndex, now: Instant) -> bool {
        node != NodeIndex::ME && !lookup.tried.contains(&node) && self.nodes.is_usable(node, now)
    }

    /// Whether a reader waits for the block. That includes a reader that arrived after the lookup began.
    fn is_urgent(&self, lookup: &BlockLookup) -> bool {
        lookup.urgent || self.in_flight.is_urgent(lookup.at)
    }

    /// Whether the lookup has waited for peers so long that this node may read the block from the origin itself.
    fn has_timed_out(&self, lookup: &BlockLookup, now: Instant) -> bool {
        let read_time = self.origin_limit.read_time(self.files.len(lookup.at)).unwrap_or_default();
        let time_for_owner = read_time.min(MAX_READ_TIME) * OWNER_READS;
        // On a busy network all blocks take long, so `scale_timeout` stretches the fixed timeout accordingly.
        let timeout = self.in_flight.scale_timeout(FALLBACK_TIMEOUT).max(time_for_owner);
        now.saturating_duration_since(lookup.began) >= timeout
    }

    /// Picks a second node to ask while the first request is still open (hedging). Returns a node only if a reader
    /// waits for the block, and another node holds it. This method already records the request, so the caller must send
    /// it.
    pub(super) fn hedge(&mut self, lookup: &mut BlockLookup, now: Instant) -> Option<NodeIndex> {
        if !self.is_urgent(lookup) {
            return None;
        }

        let node = self.pick_holder(lookup.at, |node| lookup.tried.contains(&node), now)?;
        self.stats.requests.hedged += 1;
        self.ask(lookup, node, Role::Holder, lookup.hops);
        Some(node)
    }

    /// Records that the answer of a node is no longer needed.
    pub(super) fn on_cancelled(&mut self, node: NodeIndex) {
        self.nodes[node].on_request_ended();
    }
}
