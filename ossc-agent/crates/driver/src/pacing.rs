//! Limits how often the nodes of a Kubernetes cluster write to the API server.
//!
//! The driver of each node publishes its state by patching the labels and annotations of its Node object. For example,
//! it announces each download there, so that other nodes can fetch blocks from this node.
//!
//! For each patch, the API server stores the whole Node object again, and wakes all watchers of nodes. To limit that
//! load, time is divided into periods, and each node writes at most once per period. Each node has its own moment in
//! the period, its *slot*. The period grows with the number of nodes, so the total rate stays the same.

use std::time::Duration;

/// How much each node adds to the period. The object of a node with GPUs has about 30 KB. One such write every 120 ms
/// makes 15 MB a minute, whatever the size of the cluster.
const PERIOD_PER_NODE: Duration = Duration::from_millis(120);
/// The period in a small cluster, of up to 50 nodes. In a small cluster, a node also writes urgent changes between its
/// slots.
const SHORTEST_PERIOD: Duration = Duration::from_secs(6);
/// The longest delay of an announcement is the period divided by this number. With 1,000 nodes, the period is 120 s, so
/// the delay is at most 2 s.
const ANNOUNCEMENT_DELAY_DIVISOR: u32 = 60;

/// Decides when this node may write.
pub(super) struct Pacing {
    period: Duration,
    /// Position of this node's slot in the period, from 0 to 1.
    phase: f64,
    /// Unix time of the last call of [`Self::allows`].
    asked: Option<Duration>,
}

impl Pacing {
    pub(super) fn new(node: &str) -> Self {
        // Derive the position from a hash of the node's name, which spreads the nodes evenly over the period.
        let [first, second, ..] = *blake3::hash(node.as_bytes()).as_bytes();
        let phase = f64::from(u16::from_le_bytes([first, second])) / f64::from(u16::MAX);
        Self { period: SHORTEST_PERIOD, phase, asked: None }
    }

    pub(super) fn set_nodes(&mut self, nodes: u32) {
        self.period = SHORTEST_PERIOD.max(PERIOD_PER_NODE * nodes);
    }

    /// Whether the node may write at the Unix time `now`.
    ///
    /// A write is allowed if the node's slot has begun since the last call. In a small cluster, an urgent change (of
    /// labels or announcements) is always allowed.
    pub(super) fn allows(&mut self, now: Duration, is_urgent: bool) -> bool {
        let period = self.period;
        let offset = period.mul_f64(self.phase);
        // `slot` returns how many times this node's slot has begun up to a given time. If the result differs for two
        // times, a slot has begun between them.
        let slot = |time: Duration| (time + offset).as_millis() / period.as_millis();

        let last_asked = self.asked.replace(now);
        let is_due = last_asked.is_some_and(|asked| slot(asked) != slot(now));
        let is_small_cluster = period == SHORTEST_PERIOD;
        is_due || (is_urgent && is_small_cluster)
    }

    /// How long this node waits for the announcements of other nodes, before it announces its own download.
    ///
    /// The delay differs between nodes. So the first nodes announce themselves, and later nodes find enough
    /// announcements to need no write. Returns `None` in a small cluster, where each node announces itself at once.
    pub(super) fn announcement_delay(&self) -> Option<Duration> {
        if self.period <= SHORTEST_PERIOD {
            return None;
        }
        let longest_delay = self.period / ANNOUNCEMENT_DELAY_DIVISOR;
        Some(longest_delay.mul_f64(self.phase))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes in each of ten minutes, of nodes that have an urgent change every two seconds.
    fn writes(nodes: u32) -> Vec<usize> {
        let mut all: Vec<_> = (0..nodes).map(|number| Pacing::new(&format!("node{number}"))).collect();
        all.iter_mut().for_each(|pacing| pacing.set_nodes(nodes));
        let mut at = |tick: u64| {
            all.iter_mut()
                .map(|it| usize::from(it.allows(Duration::from_secs(2 * tick), true)))
                .sum::<usize>()
        };
        (0..10).map(|minute| (30 * minute..30 * (minute + 1)).map(&mut at).sum()).collect()
    }

    #[test]
    fn large_clusters_write_less_than_20_megabytes_a_minute_and_small_ones_at_once() {
        for nodes in [200, 1000, 5000] {
            assert!(writes(nodes).iter().all(|count| (12_000..18_000).contains(&(count * 30))), "{nodes}");
        }
        assert_eq!(writes(50), [50 * 30; 10]);
    }
}
