//! Detects *stragglers*: peers that download far more slowly than this node.
//!
//! The nodes of a cluster share the work of downloading a model from the object store. Each block of the model is
//! assigned to one node, and the other nodes copy it from there. One slow node would therefore delay them all, so
//! [`PeerScheduler`] reassigns a straggler's blocks to other nodes.
//!
//! Every node regularly reports its load on the store ([`OriginLoad`]), averaged over a short time window:
//!
//! - `rate` is its throughput in bytes per second.
//! - `reads` is the average number of requests in flight. For example, 0.5 means one request for half of the time.
//!
//! A peer becomes a straggler when its reports are slow *and* it keeps this node waiting for a block. The peer is not
//! told about this. It continues to download, so its reports show when it has recovered.
//!
//! [`PeerScheduler`]: super::scheduler::PeerScheduler

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::cluster_state::NodeIndex;
use super::origin_limit::OriginLoad;
use super::request::FALLBACK_TIMEOUT;

/// A peer is slow if this node is at least this many times faster. The margin is wide because even among identical
/// nodes, one can be 1.5 times faster than another for a while.
pub(super) const MIN_SPEEDUP: f64 = 3.0;
/// A straggler has not recovered while this node's throughput is more than this many times higher.
///
/// Recovery ignores the speed of individual reads. Once its blocks are reassigned, a straggler runs fewer reads at a
/// time, so each read gets faster even though its network is as slow as before.
pub(super) const RECOVERY_RATIO: f64 = 2.0;

/// Compares the reports of peers with this node's own measurements.
pub(super) struct StragglerDetector {
    /// This node's highest throughput, in bytes per second.
    peak_rate: f64,
    /// This node's latest throughput with a read in flight, in bytes per second.
    latest_rate: f64,
    /// This node's throughput divided by its number of reads in flight, in bytes per second.
    ///
    /// Starts out infinite. Reads in flight are counted by sampling, so it is also infinite if every read finished
    /// between two samples.
    speed_per_read: f64,
    /// When each currently slow peer started to send slow reports.
    ///
    /// This includes idle peers, whose throughput is zero. That is harmless: a peer only becomes a straggler if it also
    /// keeps this node waiting for a block.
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
    pub(super) fn on_own_load(&mut self, load: OriginLoad) {
        let OriginLoad { reads, rate } = load;
        self.peak_rate = self.peak_rate.max(rate);

        // With less than one read on average, the node was partly idle, and `rate` understates its speed.
        let was_busy = reads >= 1.0;
        if was_busy {
            self.latest_rate = rate;
        }

        // The speed per read is meaningful after any activity, however brief.
        let was_active = reads > 0.0 || rate > 0.0;
        if was_active {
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
        load: OriginLoad,
        relative_weight: f64,
        now: Instant,
    ) {
        // The peer's link may be slower by design, so adjust our expectation by its weight.
        let expected_rate = self.peak_rate * relative_weight;
        let has_low_throughput = load.rate * MIN_SPEEDUP <= expected_rate;

        // Count at least one read, so that an idle peer does not cause a division by zero. This comparison is per
        // read, whereas the weight describes the whole link.
        let peer_reads = load.reads.max(1.0);
        let has_slow_reads = load.rate * MIN_SPEEDUP / peer_reads < self.speed_per_read;

        let still_straggles =
            self.is_straggler(node) && load.rate * RECOVERY_RATIO < self.latest_rate * relative_weight;
        if (has_low_throughput && has_slow_reads) || still_straggles {
            self.slow_since.entry(node).or_insert(now);
        } else {
            self.slow_since.remove(&node);
            self.stragglers.remove(&node);
        }
    }

    /// Handles a peer's reply that a requested block is not downloaded yet. `bytes` is the size of the block, and
    /// `began` is when this node started waiting for it.
    ///
    /// A slow peer becomes a straggler once we have waited long enough to have downloaded the block ourselves. We
    /// always wait for at least [`FALLBACK_TIMEOUT`]. Returns true if this call made the peer a straggler.
    pub(super) fn on_not_yet(&mut self, node: NodeIndex, bytes: u64, began: Instant, now: Instant) -> bool {
        let Some(&slow_since) = self.slow_since.get(&node) else { return false };

        let own_download_time =
            Duration::try_from_secs_f64(bytes as f64 / self.speed_per_read).unwrap_or(Duration::MAX);
        let waited = now.saturating_duration_since(began.max(slow_since));
        if waited < own_download_time.max(FALLBACK_TIMEOUT) {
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
            detector.on_report(PEER, load(peer), weight, began);
            assert!(!detector.on_not_yet(PEER, 1 << 20, began, began + FALLBACK_TIMEOUT / 2), "{case}");
            let later = began + FALLBACK_TIMEOUT;
            assert!(!detector.on_not_yet(PEER, 1 << 20, later, later), "{case}: the peer had no work");
            detector.on_not_yet(PEER, 1 << 20, began, later);
            assert_eq!(detector.is_straggler(PEER), expected, "{case}");
            detector.on_report(PEER, load((1.0, peer.1)), weight, later);
            assert_eq!(detector.is_straggler(PEER), expected, "{case}, with one read");
            detector.on_report(PEER, load((8.0, 8.0)), weight, later);
            assert!(!detector.is_straggler(PEER), "{case}");
        }
    }
}
