//! Decides whether a node also uses the store for blocks that peers could send.
//!
//! A node that waits for peers cannot see whether the peers are the bottleneck, or its own link or disk is. The node
//! therefore runs a *trial*: it reads a small part of the model from the store while it also reads from the peers. It
//! keeps using the store for as long as that raises the throughput and the store delivers more than the peers. Both
//! sources together are never slower than the store alone.
//!
//! A *late* node is a node that starts after its peers have loaded the model. Names in the code call the store the
//! *origin*.
//!
//! This module does no I/O, and is part of [`PeerScheduler`](super::scheduler::PeerScheduler).

#[cfg(test)]
mod tests;

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use super::cluster_state::BlockId;

/// Duration of the shortest measurement. A late node loses this much time if its peers send nothing.
const SHORT_WINDOW: Duration = Duration::from_millis(300);
/// Duration of a measurement that is long enough to show a slowdown of the peers, and not only a busy moment.
const LONG_WINDOW: Duration = Duration::from_secs(2);
/// Maximum duration of a trial. Connections to a distant store reach their speed within this time. No trial starts if
/// the peers would complete the load sooner than this.
const TRIAL_TIME: Duration = Duration::from_secs(3);
/// Time from a failed trial to the next trial. The next trial comes sooner if the peers slow down.
const TRIAL_INTERVAL: Duration = Duration::from_secs(120);
/// Replaces [`TRIAL_INTERVAL`] if the store sent nothing during the trial.
const TRIAL_INTERVAL_AFTER_SILENCE: Duration = Duration::from_secs(15);
/// Divisor of the missing bytes that gives the budget for trials. The trials of all loading nodes together read 1/40
/// of the missing bytes.
const TRIAL_RATIO: u64 = 40;
/// Smallest ratio of two throughputs that counts as a gain. A ratio below this value is noise.
const MIN_GAIN: f64 = 1.1;
/// Share of the time that a node may wait for a CPU. From this share on, the node is its own bottleneck.
const MAX_RUN_DELAY: f64 = 0.5;
/// Largest amount that is added to [`MIN_GAIN`] on a node whose CPUs are busy.
///
/// Waiting for a CPU makes the measurements noisy, so a busy node demands a larger gain. The added amount grows with
/// the square of the wait: it is 2 at half of [`MAX_RUN_DELAY`], and 8 from `MAX_RUN_DELAY` on.
const MAX_EXTRA_GAIN: f64 = 8.0;
/// Peers count as slowed down when their throughput falls below this share of its earlier value.
const SLOWDOWN: f64 = 0.75;
/// Factor by which the time between two rechecks grows. A recheck measures the peers without the store.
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

    /// How many times as fast the store is as a load with the help of the peers.
    ///
    /// A load with the help of the peers is faster than `self.peers` while several nodes are loading, because this
    /// node also reads its own share of the blocks from the store. With 4 loading nodes, the peers send 3/4 of the
    /// blocks, so the load runs at `self.peers * 4 / 3`. The result is `self.origin` divided by that rate.
    fn origin_speedup(self, loading_nodes: u64) -> f64 {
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
    /// The store may send `budget` more bytes. To pass the trial, it must raise the throughput by the factor `gain`.
    Trial { began: Sample, baseline: f64, budget: u64, gain: f64 },
    /// The store takes as many blocks as it can.
    Active { began: Sample, baseline: f64 },
    /// The peers are measured without the store, and compared with the `rate` of both sources together. This is
    /// necessary because on a full link, the store takes bandwidth away from the peers.
    Recheck { at: Instant, rate: f64 },
    /// The store did not help.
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
    /// Threshold for the next recheck, in seconds.
    ///
    /// Every byte that the peers deliver shortens the load. A recheck slows the load down, so a routine recheck is
    /// due only when the peers have shortened the load by more than this time.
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

    /// Whether the fallback's reads from the store may continue. If not, the node abandons these reads, and requests
    /// their blocks from the peers.
    pub(super) fn keeps_reads(&self, now: Instant) -> bool {
        self.is_reading() || matches!(self.phase, Phase::Recheck { at, .. } if now < at + TRIAL_TIME)
    }

    /// Whether another block may be read from the store.
    pub(super) fn has_budget(&self) -> bool {
        matches!(self.phase, Phase::Active { .. } | Phase::Trial { budget: 1.., .. })
    }

    /// Assigns a block of this length to the store, until [`Self::remove`].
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
            // The peers' speed shows only while this node waits for a block that a peer has.
            Phase::Untried | Phase::Rejected { .. } => !sample.waits_for_holder,
            // The wait for the first response says nothing about the throughput.
            Phase::Trial { began, .. } => sample.origin_bytes == began.origin_bytes,
            // A recheck measures the peers alone, so the fallback's reads from the store must end first.
            Phase::Recheck { .. } => !self.blocks.is_empty(),
            Phase::Active { .. } => false,
        };

        if restarts_measurement {
            self.samples.clear();
        }
        // During a trial, the last sample before the store's first byte is kept as the start of the measurement.
        let keeps_sample = !restarts_measurement || self.is_reading();
        if keeps_sample {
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
            self.samples.truncate(1);
        }
    }

    fn next_phase(&self, now: Sample) -> Option<Phase> {
        match self.phase {
            Phase::Untried => match now.origin_peak {
                Some(peak) => self.trial_if_slower_than(peak * SLOWDOWN, LONG_WINDOW, now),
                // Measure longer before a trial in a small load, because even one block is a large part of such a
                // load.
                None if now.missing_bytes < TRIAL_RATIO * self.block_bytes => {
                    self.trial_if_slower_than(ANY_RATE, LONG_WINDOW, now)
                }
                None => self.trial_if_slower_than(ANY_RATE, SHORT_WINDOW, now),
            },
            Phase::Trial { began, baseline, budget, gain } => {
                // A fast store uses up the budget before a window is complete, so the trial is then judged as a
                // whole. That is done only if no other node is loading. With many nodes, each budget is just a few
                // blocks, which prove nothing.
                let whole_trial = match self.samples.back() {
                    Some(first) if budget == 0 && now.loading_nodes == 1 => Some(Rates::between(first, &now)),
                    _ => None,
                };
                if let Some(rates) = self.rates(SHORT_WINDOW).or(whole_trial)
                    && rates.total() > baseline * gain
                    && rates.origin_speedup(now.loading_nodes) > gain
                {
                    return Some(Phase::Active { began: now, baseline });
                }

                let has_finished_its_reads = budget == 0 && self.blocks.is_empty();
                let is_over = has_finished_its_reads || now.at >= began.at + TRIAL_TIME;
                if !is_over {
                    return None;
                }

                let store_was_silent = now.origin_bytes == began.origin_bytes;
                let pause = if store_was_silent { TRIAL_INTERVAL_AFTER_SILENCE } else { TRIAL_INTERVAL };
                // In the phase `Rejected`, a new trial starts early if the throughput falls well below the baseline.
                // The baseline may date from before a slowdown of the peers, and that same slowdown would then start
                // trial after trial. So lower the baseline to the throughput that this trial measured.
                let baseline = baseline.min(Rates::between(&began, &now).total());
                Some(Phase::Rejected { until: now.at + pause, baseline })
            }
            Phase::Active { began, baseline } => {
                let recent = self.rates(2 * SHORT_WINDOW)?;
                let rate = Rates::between(&began, &now).total();
                // The square root is about 1.05: a lower bar than the 1.1 or more that the store passed in its trial.
                let min_useful_rate = baseline * MIN_GAIN.sqrt();
                let is_useless = recent.origin_speedup(now.loading_nodes) < 1.0 || rate < min_useful_rate;
                // The time that the bytes from the peers take at the current throughput.
                let saved_seconds = now.peer_bytes.saturating_sub(began.peer_bytes) as f64 / rate;

                if is_useless || saved_seconds > self.recheck_threshold {
                    Some(Phase::Recheck { at: now.at, rate })
                } else {
                    None
                }
            }
            Phase::Recheck { rate, .. } => {
                // If the peers alone are clearly slower than both sources were together, the store gets a new trial.
                // Otherwise the store is rejected.
                let rejected = Phase::Rejected {
                    until: now.at + TRIAL_INTERVAL,
                    baseline: self.baseline(SHORT_WINDOW)?.total(),
                };
                self.trial_if_slower_than(rate / MIN_GAIN, SHORT_WINDOW, now).or(Some(rejected))
            }
            Phase::Rejected { until, .. } if now.at >= until => Some(Phase::Untried),
            Phase::Rejected { baseline, .. } => {
                self.trial_if_slower_than(baseline * SLOWDOWN, LONG_WINDOW, now)
            }
        }
    }

    /// Returns a trial if the throughput over at least `window` is at most `rate`, and the load is not about to end.
    fn trial_if_slower_than(&self, rate: f64, window: Duration, now: Sample) -> Option<Phase> {
        let rates = self.baseline(window)?;
        let baseline = rates.total();
        let gain = rates.min_gain();
        let budget = now.missing_bytes.div_ceil(TRIAL_RATIO * now.loading_nodes);

        let is_recheck = matches!(self.phase, Phase::Recheck { .. });
        let lasts_long_enough =
            is_recheck || now.missing_bytes as f64 > baseline * gain * TRIAL_TIME.as_secs_f64();
        if baseline <= rate && lasts_long_enough {
            Some(Phase::Trial { began: now, baseline, budget, gain })
        } else {
            None
        }
    }

    /// The rates over all samples, if the samples cover `window`. Noisy samples must cover a longer time.
    fn baseline(&self, window: Duration) -> Option<Rates> {
        let rates = Rates::between(self.samples.back()?, self.samples.front()?);
        // `min_gain` grows with the noise, so it also serves as the factor: 1 on an idle node, up to 9 on a busy node.
        let noise_factor = rates.min_gain().floor();
        let required_window = window.mul_f64(noise_factor).min(LONG_WINDOW);
        if self.rates(required_window).is_some() { Some(rates) } else { None }
    }

    /// The rates of the latest samples that cover this time.
    fn rates(&self, window: Duration) -> Option<Rates> {
        let last = self.samples.front()?;
        let first = self.samples.iter().find(|first| last.at >= first.at + window)?;
        Some(Rates::between(first, last))
    }
}
