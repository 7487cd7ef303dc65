//! Detects peers that send blocks far more slowly than the store would.
//!
//! A node receives blocks from two kinds of source. One is the store, and the others are its peers, the *senders*. A
//! single slow sender can hold up the whole download.
//!
//! One slow block does not prove that its sender is slow, because this node's own link or disk may be the bottleneck.
//! The detector therefore makes two comparisons. It compares a sender with the other sources over the same period. It
//! also compares the node's total throughput with the highest throughput that the store alone has delivered.
//!
//! This module does no I/O. It is part of [`PeerScheduler`], which avoids a slow sender for a while.
//!
//! [`PeerScheduler`]: super::scheduler::PeerScheduler

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::cluster_state::NodeIndex;
use super::request::FALLBACK_TIMEOUT;
use super::straggler::{MIN_SPEEDUP, RECOVERY_RATIO};

/// How long a slow sender is avoided, which means that it is not asked for blocks. The time is long because trying the
/// sender again is expensive. If the sender is still slow, it slows the load down for one whole measurement, which
/// takes [`FALLBACK_TIMEOUT`].
pub(super) const AVOID_TIME: Duration = Duration::from_secs(120);

/// Longest time without any received bytes that a measurement tolerates. A longer silence means that this node or a
/// sender has stalled. The detector does not judge that case, because the timeouts of the requests already handle a
/// stalled sender.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// What a node receives from one source.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Inflow {
    pub(super) bytes: u64,
    /// Number of requests in flight. For a peer, only requests for blocks that the peer holds are counted.
    pub(super) requests: u64,
}

/// Result of a measurement.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The node waited for these peers, and would be faster without them.
    Slow(BTreeSet<NodeIndex>),
    /// Reading from the store has turned out no faster than the slow senders were, so avoiding them does not help.
    StoreIsSlow,
}

/// A measurement in progress.
struct Window {
    began: Instant,
    /// One entry for each source. Here, `bytes` is the source's total at the start of the window.
    ///
    /// `requests` is the sum over all samples so far. For example, 3 samples with 2 requests in flight give 6. The sum
    /// measures how much this node has waited for the source.
    sources: Vec<Inflow>,
    /// The sources that this node has waited for during the whole window: each sample showed a request in flight.
    awaited: BTreeSet<NodeIndex>,
}

#[derive(Default)]
pub(super) struct SlowSenderDetector {
    window: Option<Window>,
    /// The total bytes received from all sources, and the time at which that total last grew.
    progress: Option<(u64, Instant)>,
    /// Highest throughput from the store, in bytes per second. It is reset by the verdict [`Verdict::StoreIsSlow`].
    peak_rate: f64,
    /// Throughput while the node waited for the most recent slow senders, in bytes per second.
    slow_rate: Option<f64>,
}

impl SlowSenderDetector {
    pub(super) fn peak_rate(&self) -> f64 {
        self.peak_rate
    }

    /// Discards the current measurement. Called if this node has delayed its own transfers, for which no peer should be
    /// blamed.
    pub(super) fn restart(&mut self) {
        self.window = None;
    }

    /// Records a sample.
    ///
    /// `sources` holds each node's total bytes and current requests, by node index. This node's own entry, at
    /// `NodeIndex::ME`, stands for the store. `origin_rate` is the current throughput from the store in bytes per
    /// second. `owners` is the number of nodes that read the store.
    ///
    /// Returns a verdict if this sample completes a measurement that shows a problem.
    pub(super) fn measure(
        &mut self,
        sources: &[Inflow],
        origin_rate: f64,
        owners: u64,
        now: Instant,
    ) -> Option<Verdict> {
        self.peak_rate = self.peak_rate.max(origin_rate);
        let mut window = self.window.take().unwrap_or_else(|| Window::new(sources, now));
        window.add(sources);

        let total = sum(sources.iter()).bytes;
        let (previous_total, last_progress) = *self.progress.get_or_insert((total, now));
        if total > previous_total {
            self.progress = Some((total, now));
        }

        // Remove the sources that cannot be judged. The store (`ME`) is compared with the rate of earlier slow senders,
        // so it can be judged only if that rate is known. A peer can be judged only while bytes arrive from some
        // source.
        window.awaited.retain(|node| {
            if *node == NodeIndex::ME { self.slow_rate.is_some() } else { now < last_progress + MAX_SILENCE }
        });
        // The window was taken out of `self` above. Returning without putting it back discards the measurement.
        if window.awaited.is_empty() {
            return None;
        }
        if now < window.began + FALLBACK_TIMEOUT {
            self.window = Some(window);
            return None;
        }

        self.evaluate(window, sources, owners, now)
    }

    /// Draws the conclusion from a complete window.
    fn evaluate(
        &mut self,
        mut window: Window,
        sources: &[Inflow],
        owners: u64,
        now: Instant,
    ) -> Option<Verdict> {
        let received = window.received(sources);
        let seconds = (now - window.began).as_secs_f64();
        let reads_origin = window.awaited.remove(&NodeIndex::ME);
        let mut senders = window.awaited;
        let mut rate = sum(received.iter()).bytes as f64 / seconds;

        // If the store alone was once more than `MIN_SPEEDUP` times as fast as all sources are now, all awaited senders
        // count as slow. Otherwise only the senders that lag behind the other sources count as slow.
        let is_total_acceptable = rate * MIN_SPEEDUP >= self.peak_rate;
        if is_total_acceptable {
            senders.retain(|node| lags(*node, &received, owners));
            // Remember the rate of only the slow senders, not of all sources.
            if !senders.is_empty() {
                rate = sum(senders.iter().filter_map(|node| received.get(node.get()))).bytes as f64 / seconds;
            }
        }
        if !senders.is_empty() {
            self.slow_rate = Some(rate);
            return Some(Verdict::Slow(senders));
        }

        // The node has read from the store in place of the slow senders, but is at most `RECOVERY_RATIO` times as fast
        // as it was with them. So the store no longer reaches its earlier peak, and the current rate replaces the peak.
        if reads_origin && self.slow_rate.is_some_and(|slow_rate| rate <= slow_rate * RECOVERY_RATIO) {
            self.slow_rate = None;
            self.peak_rate = rate;
            return Some(Verdict::StoreIsSlow);
        }
        None
    }
}

impl Window {
    fn new(sources: &[Inflow], began: Instant) -> Self {
        let awaited = (0..)
            .map(NodeIndex)
            .zip(sources)
            .filter(|(_, source)| source.requests > 0)
            .map(|(node, _)| node)
            .collect();
        Self {
            began,
            sources: sources.iter().map(|source| Inflow { requests: 0, ..*source }).collect(),
            awaited,
        }
    }

    /// Adds one sample to the window. A source without a request in flight no longer counts as awaited.
    fn add(&mut self, sources: &[Inflow]) {
        self.sources.resize(sources.len(), Inflow::default());
        for (sum, source) in self.sources.iter_mut().zip(sources) {
            sum.requests += source.requests;
        }
        self.awaited.retain(|node| sources.get(node.get()).is_some_and(|source| source.requests > 0));
    }

    /// Returns, for each source, the bytes received since the window began, and the summed requests. `sources` holds
    /// the current totals.
    fn received(&self, sources: &[Inflow]) -> Vec<Inflow> {
        let during_window = |(recorded, current): (&Inflow, &Inflow)| Inflow {
            bytes: current.bytes.saturating_sub(recorded.bytes),
            requests: recorded.requests,
        };
        self.sources.iter().zip(sources).map(during_window).collect()
    }
}

/// Whether a sender lags behind the other sources.
///
/// Two conditions must both hold. First, the sender delivers far less than one node's fair share of the bytes. Second,
/// it serves each request far more slowly than the store does, or than the other peers do.
///
/// The second condition rules out that this node's own link or disk is the bottleneck. In that case, all requests
/// would be about equally fast.
fn lags(node: NodeIndex, received: &[Inflow], owners: u64) -> bool {
    // The first entry is the store. The remaining entries are the peers.
    let (Some(origin), Some(sender)) = (received.first(), received.get(node.get())) else { return false };
    let others = (0..).map(NodeIndex).zip(received).skip(1).filter(|(other, _)| *other != node);
    let peers = sum(others.map(|(_, peer)| peer));

    // Each node that reads the store (an owner) should supply about the same number of bytes. Estimate that share in
    // two ways, and take the lower estimate. The first estimate is what this node itself has read from the store. The
    // second is the mean of all owners except the sender.
    let other_owners = owners.saturating_sub(1).max(1);
    let mean_of_others = (origin.bytes + peers.bytes) / other_owners;
    let fair_share = origin.bytes.min(mean_of_others);
    // Bytes for each request in flight, which compares sources that had different numbers of requests.
    let bytes_per_request = |source: &Inflow| source.bytes as f64 / source.requests.max(1) as f64;
    let delivers_little = sender.bytes as f64 * MIN_SPEEDUP < fair_share as f64;
    let has_slow_requests =
        bytes_per_request(sender) * RECOVERY_RATIO < bytes_per_request(origin).max(bytes_per_request(&peers));
    delivers_little && has_slow_requests
}

fn sum<'a>(sources: impl Iterator<Item = &'a Inflow>) -> Inflow {
    let mut total = Inflow::default();
    for source in sources {
        total.bytes += source.bytes;
        total.requests += source.requests;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Six seconds. For each of them, the bytes and the requests of the store and of two peers.
    type Phase = fn(u64) -> [(u64, u64); 3];
    const IDLE: (u64, u64) = (0, 0);

    /// The store has had 900 bytes per second.
    fn verdicts(phases: &[Phase]) -> Vec<Verdict> {
        let (mut detector, mut now) = (SlowSenderDetector::default(), Instant::now());
        let (mut sources, mut origin_rate) = ([Inflow::default(); 3], 900.0);
        let measure = |second: [(u64, u64); 3]| {
            now += Duration::from_secs(1);
            for (source, (bytes, requests)) in sources.iter_mut().zip(second) {
                *source = Inflow { bytes: source.bytes + bytes, requests };
            }
            detector.measure(&sources, std::mem::take(&mut origin_rate), 3, now)
        };
        phases.iter().flat_map(|phase| (0..6).map(phase)).filter_map(measure).collect()
    }

    fn slow(node: u16) -> Verdict {
        Verdict::Slow([NodeIndex(node)].into())
    }

    #[test]
    fn a_peer_is_slow_if_the_node_waits_for_it_and_the_store_is_far_faster() {
        assert_eq!(verdicts(&[|second| [IDLE, (100, 1), (0, second % 2)]]), [slow(1)]);
        assert_eq!(verdicts(&[|_| [IDLE, (400, 1), IDLE]]), [], "the store is not three times as fast");
        assert_eq!(verdicts(&[|_| [IDLE, (0, 1), IDLE]]), [], "this node's disk stalls");
        assert_eq!(verdicts(&[|at| [IDLE, (50, at % 2), (50, 1 - at % 2)]]), [], "the peers take turns");
        assert_eq!(verdicts(&[|_| [(0, 1), IDLE, IDLE]]), [], "an outage of the store");
        let then = |store| verdicts(&[|_| [IDLE, (100, 1), IDLE], store, |_| [IDLE, IDLE, (100, 1)]]);
        assert_eq!(then(|_| [(900, 1), IDLE, IDLE]), [slow(1), slow(2)]);
        assert_eq!(
            then(|_| [(150, 1), IDLE, IDLE]),
            [slow(1), Verdict::StoreIsSlow],
            "the disk was the limit"
        );
    }

    #[test]
    fn no_peer_is_slow_while_the_node_holds_back_its_own_transfers() {
        for (is_limited, expected) in [(false, Some(slow(1))), (true, None)] {
            let (mut detector, began) = (SlowSenderDetector::default(), Instant::now());
            let verdict = (0..30).find_map(|second| {
                if is_limited && second % 3 == 0 {
                    detector.restart();
                }
                let sources = [Inflow::default(), Inflow { bytes: 100 * second, requests: 1 }];
                detector.measure(&sources, 900.0, 2, began + Duration::from_secs(second))
            });
            assert_eq!(verdict, expected);
        }
    }

    #[test]
    fn a_peer_is_slow_while_the_node_reads_the_store_if_it_lags_behind_the_other_sources() {
        assert_eq!(verdicts(&[|_| [(900, 8), (100, 4), IDLE]]), [slow(1)]);
        assert_eq!(verdicts(&[|_| [(900, 64), (100, 4), (900, 1)]]), [slow(1)], "a distant store");
        assert_eq!(verdicts(&[|_| [(900, 32), (100, 4), (100, 4)]]), [], "this node's link is full");
        assert_eq!(verdicts(&[|_| [(900, 1), (400, 4), (900, 1)]]), [], "it delivers a third of a share");
        assert_eq!(verdicts(&[|_| [IDLE, (100, 4), (900, 1)]]), [], "both peers have the model");
    }
}
