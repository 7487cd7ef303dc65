//! Detects peers that send blocks far more slowly than the store would.
//!
//! Pure; part of [`PeerScheduler`], which avoids such a peer for a while. The speed of one block proves nothing, because this node's own
//! link or disk may be the limit. So the detector compares all that the node receives with its best throughput from the store.
//!
//! [`PeerScheduler`]: super::scheduler::PeerScheduler

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::cluster_state::NodeIndex;
use super::scheduler::FALLBACK_TIMEOUT;
use super::straggler::{MIN_SPEEDUP, RECOVERY_RATIO};

/// How long a slow sender is avoided. Trying it again costs [`FALLBACK_TIMEOUT`].
pub(super) const AVOID_TIME: Duration = Duration::from_secs(120);

/// A longer time without any byte is a stall of this node, or of a sender that its timeouts deal with.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// What a node is fetching at one moment.
#[derive(Debug, Clone)]
pub(super) struct Inflow {
    /// Bytes so far, from all sources.
    pub(super) bytes: u64,
    /// Peers that were asked for a block which they have.
    pub(super) senders: BTreeSet<NodeIndex>,
    pub(super) reads_origin: bool,
}

/// Result of a measurement.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The node has waited for these peers, and would be faster without them.
    Slow(BTreeSet<NodeIndex>),
    /// The store is no faster than the slow senders were.
    StoreIsSlow,
}

#[derive(Default)]
pub(super) struct SlowSenderDetector {
    /// Start of the measurement, the bytes up to then, and the sources that have been awaited ever since.
    window: Option<(Instant, Inflow)>,
    /// The bytes so far, and when they last grew.
    progress: Option<(u64, Instant)>,
    /// Best bytes per second from the store, since it last proved slow.
    peak_rate: f64,
    /// Bytes per second while the node waited for the last slow senders.
    slow_rate: Option<f64>,
}

impl SlowSenderDetector {
    /// Records the present inflow. `origin_rate` is the present throughput from the store, in bytes per second.
    pub(super) fn measure(&mut self, inflow: &Inflow, origin_rate: f64, now: Instant) -> Option<Verdict> {
        self.peak_rate = self.peak_rate.max(origin_rate);
        let (began, mut window) = self.window.take().unwrap_or_else(|| (now, inflow.clone()));
        let (bytes, since) = *self.progress.get_or_insert((inflow.bytes, now));
        if inflow.bytes > bytes {
            self.progress = Some((inflow.bytes, now));
        }
        window.senders.retain(|node| inflow.senders.contains(node) && now < since + MAX_SILENCE);
        window.reads_origin &= inflow.reads_origin && self.slow_rate.is_some();
        if window.senders.is_empty() && !window.reads_origin {
            return None;
        }
        if now < began + FALLBACK_TIMEOUT {
            self.window = Some((began, window));
            return None;
        }
        let rate = inflow.bytes.saturating_sub(window.bytes) as f64 / (now - began).as_secs_f64();
        if !window.senders.is_empty() && rate * MIN_SPEEDUP < self.peak_rate {
            self.slow_rate = Some(rate);
            return Some(Verdict::Slow(window.senders));
        }
        let is_no_faster = |slow: &mut f64| window.reads_origin && rate <= *slow * RECOVERY_RATIO;
        self.slow_rate.take_if(is_no_faster)?;
        self.peak_rate = rate;
        Some(Verdict::StoreIsSlow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Six seconds: bytes per second, the awaited peers by second, and whether the store is read.
    type Phase = (u64, fn(u16) -> Vec<u16>, bool);

    /// The store has had 900 bytes per second.
    fn verdicts(phases: &[Phase]) -> Vec<Verdict> {
        let (mut detector, mut now, mut bytes) = (SlowSenderDetector::default(), Instant::now(), 0);
        let seconds = phases.iter().flat_map(|phase| (0..6).map(move |second| (phase, second)));
        let measure = |(&(rate, senders, reads_origin), second): (&Phase, u16)| {
            let origin_rate = if bytes == 0 { 900.0 } else { 0.0 };
            (now, bytes) = (now + Duration::from_secs(1), bytes + rate);
            let senders = senders(second).into_iter().map(NodeIndex).collect();
            detector.measure(&Inflow { bytes, senders, reads_origin }, origin_rate, now)
        };
        seconds.filter_map(measure).collect()
    }

    #[test]
    fn a_peer_is_slow_if_the_node_waits_for_it_and_the_store_is_far_faster() {
        let slow = || Verdict::Slow([NodeIndex(1)].into());
        assert_eq!(verdicts(&[(100, |second| vec![1, 2 + second], false)]), [slow()]);
        assert_eq!(verdicts(&[(400, |_| vec![1], false)]), [], "the store is not three times as fast");
        assert_eq!(verdicts(&[(0, |_| vec![1], false)]), [], "this node's disk stalls");
        assert_eq!(verdicts(&[(100, |second| vec![1 + second % 2], false)]), [], "the peers take turns");
        assert_eq!(verdicts(&[(0, |_| vec![], true)]), [], "an outage of the store");
        let then_store = |rate| {
            verdicts(&[(100, |_| vec![1], false), (rate, |_| vec![], true), (100, |_| vec![2], false)])
        };
        assert_eq!(then_store(900), [slow(), Verdict::Slow([NodeIndex(2)].into())]);
        assert_eq!(then_store(150), [slow(), Verdict::StoreIsSlow], "the disk was the limit");
    }
}
