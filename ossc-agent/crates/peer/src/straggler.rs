//! Detects nodes that read the store far more slowly than this node.
//!
//! The store is the server that the model comes from, and a node that reads it far more slowly is called a *straggler*.
//! Each block has an owner, which reads the block from the store, and backup nodes. [`PeerScheduler`] assigns a
//! straggler's blocks to their backup nodes.
//!
//! Each node regularly reports its *load*: its number of concurrent reads from the store, and its throughput. A
//! straggler is not told that it counts as one. It keeps reading those of its blocks that no peer holds yet, so its
//! reports show when it recovers. This module does no I/O.
//!
//! [`PeerScheduler`]: super::scheduler::PeerScheduler

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::cluster_state::NodeIndex;
use super::origin_limit::OriginLoad;
use super::request::FALLBACK_TIMEOUT;

/// Factor by which this node must be faster than a peer for that peer to be a straggler. The factor is large because
/// even with two equal nodes, one can be 1.5 times as fast as the other for a while.
pub(super) const MIN_SPEEDUP: f64 = 3.0;
/// Factor that decides when a straggler has recovered. A peer remains a straggler while this node's latest throughput
/// is more than this many times the peer's.
///
/// Recovery is judged by throughput, and not by the speed of single reads. The reason is that a straggler runs fewer
/// reads once backups take its blocks. Each remaining read then becomes faster, even if the straggler's network path is
/// as slow as before.
pub(super) const RECOVERY_RATIO: f64 = 2.0;

/// Compares the reports of peers with this node's own measurements.
pub(super) struct StragglerDetector {
    /// This node's highest throughput, in bytes per second.
    peak_rate: f64,
    /// This node's latest throughput with a read in flight, in bytes per second.
    latest_rate: f64,
    /// The recent speed of one read of this node, in bytes per second: the throughput divided by the number of reads.
    /// It is infinite before the first measurement, or if the reads were so fast that none was seen in flight.
    speed_per_read: f64,
    /// For each peer whose latest report was slow, the time since which all its reports have been slow. An idle peer's
    /// reports count as slow, too.
    slow_since: BTreeMap<NodeIndex, Instant>,
    stragglers: BTreeSet<NodeIndex>,
}

impl StragglerDetector {
    pub(super) fn new() -> Self {
        Self {
            peak_rate: 0.0,
            latest_rate: 0.0,
            speed_per_read: f64::INFINITY,
            slow_since: BTreeMap::new(),
            stragglers: BTreeSet::new(),
        }
    }

    pub(super) fn is_straggler(&self, node: NodeIndex) -> bool {
        self.stragglers.contains(&node)
    }

    /// Records the load of this node.
    pub(super) fn on_own_load(&mut self, OriginLoad { reads, rate }: OriginLoad) {
        self.peak_rate = self.peak_rate.max(rate);
        if reads >= 1.0 {
            self.latest_rate = rate;
        }
        if reads > 0.0 || rate > 0.0 {
            self.speed_per_read = rate / reads;
        }
    }

    /// Records the load that a peer has reported. `relative_weight` is the peer's nominal network speed, as a multiple
    /// of this node's.
    ///
    /// A peer counts as slow only if it has both a low throughput and slow reads, because either alone has a harmless
    /// explanation. A low throughput may mean that the peer has a small share of a shared path. Slow reads may mean
    /// that the peer runs so many reads that they saturate its own path.
    pub(super) fn on_report(
        &mut self,
        node: NodeIndex,
        load: Option<OriginLoad>,
        relative_weight: f64,
        now: Instant,
    ) {
        let is_slow = |load: OriginLoad| {
            // Multiply the peer's rate by `MIN_SPEEDUP`, and check whether it would still be behind this node.
            let scaled_rate = load.rate * MIN_SPEEDUP;
            let has_low_throughput = scaled_rate <= self.peak_rate * relative_weight;
            let has_slow_reads = scaled_rate / load.reads.max(1.0) < self.speed_per_read;
            let still_straggles =
                self.is_straggler(node) && load.rate * RECOVERY_RATIO < self.latest_rate * relative_weight;
            (has_low_throughput && has_slow_reads) || still_straggles
        };

        if load.is_some_and(is_slow) {
            self.slow_since.entry(node).or_insert(now);
        } else {
            self.slow_since.remove(&node);
            self.stragglers.remove(&node);
        }
    }

    /// Records that a peer has answered that it does not have a block yet. The block has `bytes` bytes, and this node
    /// has wanted it since `began`.
    ///
    /// Returns true if the peer now becomes a straggler. That happens once this node has waited for the slow peer for
    /// as long as it would need to read the block itself, but at least for `FALLBACK_TIMEOUT`.
    pub(super) fn on_not_yet(&mut self, node: NodeIndex, bytes: u64, began: Instant, now: Instant) -> bool {
        let Some(&slow_since) = self.slow_since.get(&node) else { return false };

        let own_time =
            Duration::try_from_secs_f64(bytes as f64 / self.speed_per_read).unwrap_or(Duration::MAX);
        let waited = now.saturating_duration_since(began.max(slow_since));
        if waited < own_time.max(FALLBACK_TIMEOUT) {
            return false;
        }

        // `insert` returns false if the peer was a straggler already.
        self.stragglers.insert(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeIndex = NodeIndex(1);

    fn load((reads, megabytes): (f64, f64)) -> OriginLoad {
        OriginLoad { reads, rate: megabytes * 1e6 }
    }

    #[test]
    fn only_a_peer_that_is_slower_in_both_ways_is_a_straggler_until_it_recovers() {
        for (case, own, peer, weight, expected) in [
            ("no path", (8.0, 8.0), (8.0, 0.0), 1.0, true),
            ("full disk", (8.0, 8.0), (0.0, 0.0), 1.0, true),
            ("slow path", (8.0, 8.0), (8.0, 2.0), 1.0, true),
            ("own reads too short to be measured", (0.0, 0.0), (8.0, 0.0), 1.0, true),
            ("slow path that the peer announces", (8.0, 8.0), (8.0, 2.0), 0.25, false),
            ("small part of a shared path", (8.0, 8.0), (2.0, 2.0), 1.0, false),
            ("many reads on an equal path", (2.0, 8.0), (32.0, 8.0), 1.0, false),
            ("outage for all", (8.0, 0.0), (8.0, 0.0), 1.0, false),
        ] {
            let (mut detector, began) = (StragglerDetector::new(), Instant::now());
            detector.on_own_load(load(own));
            detector.on_own_load(OriginLoad::default());
            detector.on_report(PEER, Some(load(peer)), weight, began);
            assert!(!detector.on_not_yet(PEER, 1 << 20, began, began + FALLBACK_TIMEOUT / 2), "{case}");
            let later = began + FALLBACK_TIMEOUT;
            assert!(!detector.on_not_yet(PEER, 1 << 20, later, later), "{case}: the peer had no work");
            detector.on_not_yet(PEER, 1 << 20, began, later);
            assert_eq!(detector.is_straggler(PEER), expected, "{case}");
            detector.on_report(PEER, Some(load((1.0, peer.1))), weight, later);
            assert_eq!(detector.is_straggler(PEER), expected, "{case}, with one read");
            detector.on_report(PEER, Some(load((8.0, 8.0))), weight, later);
            assert!(!detector.is_straggler(PEER), "{case}");
        }
    }
}
