//! Decides whether a node should also read from the store, because its peers are slow.
//!
//! Normally, a node does not ask the object store for a block that a peer could send.
//!
//! A node that waits for peers cannot tell whether the bottleneck is the peers, or its own link or disk. The node
//! therefore runs a *trial*, in which it reads a small part of the model from the store. The trial succeeds if the
//! total throughput rises, and the store delivers more than the peers.
//!
//! The node then keeps using the store, which is called the *fallback*. It also keeps reading from the peers, because
//! two sources are never slower than one. From time to time, a *recheck* pauses the store to measure the peers alone.
//!
//! ```text
//! Untried  -> Trial
//! Trial    -> Active (the store helps), or Rejected
//! Active   -> Recheck
//! Recheck  -> Trial (the peers alone are slower), or Rejected
//! Rejected -> Untried (after a pause), or Trial (the peers have slowed down)
//! ```
//!
//! This module does no I/O, and is part of [`PeerScheduler`](super::scheduler::PeerScheduler).

#[cfg(test)]
mod tests;

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use super::cluster_state::BlockId;

/// Duration of the shortest measurement.
///
/// A *late* node is one that starts after its peers have loaded the model. If those peers send nothing, the late node
/// waits this long before it starts a trial.
const SHORT_WINDOW: Duration = Duration::from_millis(300);
/// Duration of a measurement that is long enough to show a slowdown of the peers, and not only a busy moment.
const LONG_WINDOW: Duration = Duration::from_secs(2);
/// Maximum duration of a trial. Within this time, even connections to a store with high latency reach their full speed.
/// No trial starts if the peers alone would complete the load in less than this time.
const TRIAL_TIME: Duration = Duration::from_secs(3);
/// Time from a failed trial to the next trial. The next trial comes sooner if the peers slow down.
const TRIAL_INTERVAL: Duration = Duration::from_secs(120);
/// Replaces [`TRIAL_INTERVAL`] if the store sent nothing during the trial.
const TRIAL_INTERVAL_AFTER_SILENCE: Duration = Duration::from_secs(15);
/// The trials of all loading nodes together may read 1/40 of the missing bytes.
const TRIAL_RATIO: u64 = 40;
/// Smallest ratio of two throughputs that counts as a gain. A ratio below this value is noise.
const MIN_GAIN: f64 = 1.1;
/// Fraction of the time that the receiving threads may spend waiting for a CPU (their run delay). At or above this
/// fraction, the node's own CPUs count as the bottleneck.
const MAX_RUN_DELAY: f64 = 0.5;
/// Largest amount that is added to [`MIN_GAIN`] on a node whose CPUs are busy.
///
/// Waiting for a CPU makes the measurements noisy, so a busy node demands a larger gain. The added amount grows with
/// the square of the run delay:
///
/// ```text
/// run delay      0     0.25   0.5 or more
/// required gain  1.1   3.1    9.1
/// ```
const MAX_EXTRA_GAIN: f64 = 8.0;
/// Peers count as slowed down when their throughput falls below this share of its earlier value.
const SLOWDOWN: f64 = 0.75;
/// Factor by which `OriginFallback::recheck_threshold` grows with each recheck, so that rechecks become rare.
const RECHECK_BACKOFF: f64 = 8.0;
/// A threshold that every throughput is below. With it, a trial starts however fast the peers are.
const ANY_RATE: f64 = f64::INFINITY;

/// State of the node at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) at: Instant,
    /// Total bytes received from the store.
    pub(super) origin_bytes: u64,
    /// Total bytes received from peers.
    pub(super) peer_bytes: u64,
    pub(super) missing_bytes: u64,
    /// Total time spent waiting for a CPU.
    pub(super) run_delay: Duration,
    /// Whether the node is waiting for a block from a peer that has the block.
    pub(super) waits_for_holder: bool,
    /// Number of nodes that lack blocks, including this node.
    pub(super) loading_nodes: u64,
    /// Peak throughput from the store, in bytes per second. It is `None` for a late node, which had no reason to read
    /// the store.
    pub(super) origin_peak: Option<f64>,
}

/// Bytes per second from each source.
#[derive(Debug, Clone, Copy)]
struct Rates {
    origin: f64,
    peers: f64,
    /// Share of the time spent waiting for a CPU.
    run_delay: f64,
}

impl Rates {
    fn between(first: &Sample, last: &Sample) -> Self {
        let rate = |from: u64, to: u64| to.saturating_sub(from) as f64 / (last.at - first.at).as_secs_f64();
        Self {
            origin: rate(first.origin_bytes, last.origin_bytes),
            peers: rate(first.peer_bytes, last.peer_bytes),
            run_delay: last.run_delay.saturating_sub(first.run_delay).div_duration_f64(last.at - first.at),
        }
    }

    fn total(self) -> f64 {
        self.origin + self.peers
    }

    /// The factor by which a throughput must exceed these rates so that the difference is more than noise.
    fn min_gain(self) -> f64 {
        MIN_GAIN + MAX_EXTRA_GAIN * (self.run_delay / MAX_RUN_DELAY).min(1.0).powi(2)
    }

    /// Returns the store's rate, divided by the rate at which the node would load without the fallback. A result above
    /// 1 means that the store is faster.
    ///
    /// While several nodes are loading, the rate without the fallback is higher than `self.peers`, because this node
    /// would also read its own share of the blocks from the store. With 4 loading nodes, the peers send 3/4 of the
    /// blocks, so the load would run at `self.peers * 4 / 3`.
    fn origin_speedup(self, loading_nodes: u64) -> f64 {
        // If this node is the only one loading, it has no share of its own, and the correction must be 1/1.
        let other_nodes = loading_nodes.saturating_sub(1).max(1);
        let origin_to_peers = self.origin / self.peers;
        origin_to_peers * other_nodes as f64 / loading_nodes as f64
    }
}

/// The phases of the fallback. Each `baseline` is the throughput before the trial, in bytes per second.
#[derive(Debug, Clone, Copy)]
enum Phase {
    /// The store was not tried recently.
    Untried,
    /// A trial is running, in which the node may request `budget` more bytes from the store. The trial succeeds if the
    /// throughput rises by the factor `gain`.
    Trial { began: Sample, baseline: f64, budget: u64, gain: f64 },
    /// The trial succeeded, so the node reads from the store without a budget.
    Active { began: Sample, baseline: f64 },
    /// The node has paused the store since `at`, and measures the peers alone. `rate` is the earlier throughput of both
    /// sources together.
    ///
    /// The pause is needed on a saturated link. There, the store takes bandwidth away from the peers, and makes them
    /// look slower than they are.
    Recheck { at: Instant, rate: f64 },
    /// The store did not help. The next trial starts at `until`, or earlier if the throughput falls well below
    /// `baseline`.
    Rejected { until: Instant, baseline: f64 },
}

/// The fallback of one node.
pub(super) struct OriginFallback {
    phase: Phase,
    /// The latest samples of this phase, the newest first.
    samples: VecDeque<Sample>,
    /// Blocks that are read from the store, although peers hold them.
    blocks: HashSet<BlockId>,
    block_bytes: u64,
    /// How many seconds the peers must have saved before the next recheck is due.
    ///
    /// While the fallback is active, the bytes that peers deliver shorten the load, compared with using only the store.
    /// A recheck makes the load longer, because it pauses the store. So a routine recheck is due only once the peers
    /// have saved more time than this threshold.
    recheck_threshold: f64,
}

impl OriginFallback {
    pub(super) fn new(block_bytes: u64) -> Self {
        Self {
            phase: Phase::Untried,
            samples: VecDeque::new(),
            blocks: HashSet::new(),
            block_bytes,
            recheck_threshold: SHORT_WINDOW.as_secs_f64(),
        }
    }

    /// Whether the store proved faster than the peers.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Active { .. })
    }

    /// Whether the store is read in addition to the peers, including during a trial.
    pub(super) fn is_reading(&self) -> bool {
        matches!(self.phase, Phase::Active { .. } | Phase::Trial { .. })
    }

    /// Whether the running reads from the store may continue. If not, the node requests their blocks from the peers.
    ///
    /// A recheck starts no new reads, but gives the running reads `TRIAL_TIME` to finish.
    pub(super) fn keeps_reads(&self, now: Instant) -> bool {
        self.is_reading() || matches!(self.phase, Phase::Recheck { at, .. } if now < at + TRIAL_TIME)
    }

    /// Whether another block may be read from the store.
    pub(super) fn has_budget(&self) -> bool {
        // `1..` matches a trial whose budget is not used up.
        matches!(self.phase, Phase::Active { .. } | Phase::Trial { budget: 1.., .. })
    }

    /// Records that a block of `bytes` bytes is read from the store instead of from peers, until [`Self::remove`] is
    /// called. During a trial, the bytes are charged to the trial's budget.
    pub(super) fn insert(&mut self, block: BlockId, bytes: u64) {
        if let Phase::Trial { budget, .. } = &mut self.phase {
            *budget = budget.saturating_sub(bytes);
        }
        self.blocks.insert(block);
    }

    pub(super) fn contains(&self, block: BlockId) -> bool {
        self.blocks.contains(&block)
    }

    pub(super) fn remove(&mut self, block: BlockId) {
        self.blocks.remove(&block);
    }

    /// Whether the node's own CPUs are the bottleneck while it waits for peers.
    pub(super) fn lacks_processors(&self) -> bool {
        self.rates(LONG_WINDOW).is_some_and(|rates| rates.run_delay >= MAX_RUN_DELAY)
    }

    /// Records a sample. Must be called every [`super::origin_limit::MEASURE_INTERVAL`].
    pub(super) fn measure(&mut self, sample: Sample) {
        let restarts_measurement = match self.phase {
            // Measure only while this node waits for a block that a peer has. At other times, a low rate does not mean
            // that the peers are slow.
            Phase::Untried | Phase::Rejected { .. } => !sample.waits_for_holder,
            // Start measuring when the store's first byte arrives. The wait for that byte says nothing about the
            // throughput.
            Phase::Trial { began, .. } => sample.origin_bytes == began.origin_bytes,
            // A recheck measures the peers alone, so the fallback's reads from the store must end first.
            Phase::Recheck { .. } => !self.blocks.is_empty(),
            Phase::Active { .. } => false,
        };

        if restarts_measurement {
            self.samples.clear();
            // During a trial, the last sample before the store's first byte is the start of the measurement.
            if self.is_reading() {
                self.samples.push_front(sample);
            }
        } else {
            self.samples.push_front(sample);
        }
        // Keep only as many samples as are needed to cover the longest window.
        if let Some(oldest) = self.samples.iter().position(|old| sample.at >= old.at + LONG_WINDOW) {
            self.samples.truncate(oldest + 1);
        }

        if let Some(phase) = self.next_phase(sample) {
            tracing::debug!(
                event = "origin_fallback_changed",
                ?phase,
                "changed how this node reads from the store alongside its peers"
            );
            if matches!(phase, Phase::Recheck { .. }) {
                self.recheck_threshold *= RECHECK_BACKOFF;
            }
            self.phase = phase;
            // The new phase measures afresh, starting from the newest sample.
            self.samples.truncate(1);
        }
    }

    /// Returns the phase that follows the current phase, or `None` if the phase stays the same.
    fn next_phase(&self, latest: Sample) -> Option<Phase> {
        match self.phase {
            Phase::Untried => match latest.origin_peak {
                // The node has read from the store before. Start a trial if the throughput is now well below the
                // store's peak.
                Some(peak) => self.trial_if_slower_than(peak * SLOWDOWN, LONG_WINDOW, latest),
                // The node is late. It does not know the store's speed, so it runs a trial however fast the peers are.
                // With fewer than `TRIAL_RATIO` blocks missing, a single block already exceeds the trial's budget. The
                // node then measures the peers for longer before it pays for that block.
                None if latest.missing_bytes < TRIAL_RATIO * self.block_bytes => {
                    self.trial_if_slower_than(ANY_RATE, LONG_WINDOW, latest)
                }
                None => self.trial_if_slower_than(ANY_RATE, SHORT_WINDOW, latest),
            },
            Phase::Trial { began, baseline, budget, gain } => {
                // A fast store can use up the budget before `SHORT_WINDOW` has passed. Then use the rates of the whole
                // trial, but only if no other node is loading. With many nodes, each budget is just a few blocks, which
                // is too little for a reliable measurement.
                let whole_trial = match self.samples.back() {
                    Some(first) if budget == 0 && latest.loading_nodes == 1 => {
                        Some(Rates::between(first, &latest))
                    }
                    _ => None,
                };
                // The trial succeeds if the total throughput has clearly risen, and the store is clearly faster than
                // the peers.
                if let Some(rates) = self.rates(SHORT_WINDOW).or(whole_trial)
                    && rates.total() > baseline * gain
                    && rates.origin_speedup(latest.loading_nodes) > gain
                {
                    return Some(Phase::Active { began: latest, baseline });
                }

                let has_finished_its_reads = budget == 0 && self.blocks.is_empty();
                let is_over = has_finished_its_reads || latest.at >= began.at + TRIAL_TIME;
                if !is_over {
                    return None;
                }

                let store_was_silent = latest.origin_bytes == began.origin_bytes;
                let pause = if store_was_silent { TRIAL_INTERVAL_AFTER_SILENCE } else { TRIAL_INTERVAL };
                // In the phase `Rejected`, a new trial starts early if the throughput falls well below the baseline.
                // The baseline may date from before a slowdown of the peers, and that same slowdown would then start
                // trial after trial. So lower the baseline to the throughput that this trial measured.
                let baseline = baseline.min(Rates::between(&began, &latest).total());
                Some(Phase::Rejected { until: latest.at + pause, baseline })
            }
            Phase::Active { began, baseline } => {
                let recent = self.rates(2 * SHORT_WINDOW)?;
                let rate = Rates::between(&began, &latest).total();
                // To stay active, the fallback must keep the throughput above 1.05 times the baseline (the square root
                // of `MIN_GAIN`). That is deliberately less than the factor of 1.1 or more that the trial required.
                let min_useful_rate = baseline * MIN_GAIN.sqrt();
                let is_useless = recent.origin_speedup(latest.loading_nodes) < 1.0 || rate < min_useful_rate;
                // The time that the peers have saved: how long their bytes would take at the current throughput.
                let saved_seconds = latest.peer_bytes.saturating_sub(began.peer_bytes) as f64 / rate;

                if is_useless || saved_seconds > self.recheck_threshold {
                    Some(Phase::Recheck { at: latest.at, rate })
                } else {
                    None
                }
            }
            Phase::Recheck { rate, .. } => {
                // If the peers alone are clearly slower than both sources were together, the store gets a new trial.
                // Otherwise the store is rejected.
                let rejected = Phase::Rejected {
                    until: latest.at + TRIAL_INTERVAL,
                    baseline: self.settled_rates(SHORT_WINDOW)?.total(),
                };
                let trial = self.trial_if_slower_than(rate / MIN_GAIN, SHORT_WINDOW, latest);
                Some(trial.unwrap_or(rejected))
            }
            Phase::Rejected { until, .. } if latest.at >= until => Some(Phase::Untried),
            Phase::Rejected { baseline, .. } => {
                self.trial_if_slower_than(baseline * SLOWDOWN, LONG_WINDOW, latest)
            }
        }
    }

    /// Returns a trial if the throughput over at least `window` is at most `rate`, and the load is not about to end.
    fn trial_if_slower_than(&self, rate: f64, window: Duration, latest: Sample) -> Option<Phase> {
        let rates = self.settled_rates(window)?;
        let baseline = rates.total();
        let gain = rates.min_gain();
        let budget = latest.missing_bytes.div_ceil(TRIAL_RATIO * latest.loading_nodes);

        let is_recheck = matches!(self.phase, Phase::Recheck { .. });
        // A trial is worthwhile only if the load would outlast it, even at the throughput that the trial must reach.
        // That test is skipped after a recheck.
        let lasts_long_enough =
            is_recheck || latest.missing_bytes as f64 > baseline * gain * TRIAL_TIME.as_secs_f64();
        if baseline <= rate && lasts_long_enough {
            Some(Phase::Trial { began: latest, baseline, budget, gain })
        } else {
            None
        }
    }

    /// Returns the rates over all stored samples, or `None` if the samples cover less time than `window`. On a node
    /// with busy CPUs, the measurements are noisy, so the samples must cover a multiple of `window`.
    fn settled_rates(&self, window: Duration) -> Option<Rates> {
        let rates = Rates::between(self.samples.back()?, self.samples.front()?);
        // `min_gain` already measures the noise. Rounded down, it is 1 on an idle node, and up to 9 on a busy node.
        let noise_factor = rates.min_gain().floor();
        let required_window = window.mul_f64(noise_factor).min(LONG_WINDOW);
        if self.rates(required_window).is_some() { Some(rates) } else { None }
    }

    /// Returns the rates over the most recent period of at least `window`, or `None` if the samples do not reach back
    /// that far.
    fn rates(&self, window: Duration) -> Option<Rates> {
        let last = self.samples.front()?;
        let first = self.samples.iter().find(|first| last.at >= first.at + window)?;
        Some(Rates::between(first, last))
    }
}
