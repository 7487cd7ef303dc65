//! Tells a full link from a lossy path by queueing delay and packet loss.
//!
//! The signals of each round give one of three results:
//!
//! - **The link is full**: there is a queue, and either loss or a queue longer than the round trip. The advice is to
//!   shed the connections that only fill the queue, as TCP Vegas does with its window.
//! - **Loss limits each connection**: there is loss, but no queue. The advice is to add connections.
//! - **The store limits each connection**: there is neither. There is no advice, and the controller's probes decide.
//!
//! Pauses of a sender, jitter and other traffic look like a queue, and a policer looks like loss. So each change is
//! checked against the throughput: shed connections return if it falls, and added ones remain only if it rises.

use std::time::{Duration, Instant};

use super::measurement::{NEAR, count};
use super::receive_window::ReceiveWindow;
use super::round::{Round, Signals, median_rate};
use ossc_base::TcpSample;

/// Duration of a round in round trips.
const ROUND_RTTS: u32 = 2;
/// Shortest duration of a round.
const MIN_ROUND: Duration = Duration::from_millis(150);
/// Rounds of which the median counts. BBR pauses for one or two of them every 10 s (`bbr_min_rtt_win_sec`).
const MEDIAN_ROUNDS: usize = 5;
/// For this many rounds, the detector waits for a queue that comes and goes, as it does after the losses of slow start.
const START_ROUNDS: u32 = 10;
/// Rounds in which the initial connections fill a slow link.
const DEFERRED_ROUNDS: u32 = 2;
/// Replaces `DEFERRED_ROUNDS` if there is a queue, which may only be the time that the store takes for a response.
const DEFERRED_ROUNDS_WITH_QUEUE: u32 = 3;
/// With fewer connections, a few random losses look like a round of heavy loss.
const FEW_CONNECTIONS: u32 = 16;
/// Rounds of heavy loss that neither a slow start nor a pause of the senders explains.
const OVERLOAD_ROUNDS: usize = 3;
/// Round trips in which a new connection on a full link receives its first blocks.
const SLOW_START_RTTS: u32 = 20;
/// How long the result of a check holds, in rounds.
const HOLD_ROUNDS: u32 = 40;
/// Share of the limit that must have a request for a round to measure the throughput of that limit.
const BUSY: f64 = 0.8;

/// Share of the bytes that a standing queue delays.
const STANDING_QUEUE: f64 = 0.8;
/// Under heavy loss this share is enough for a standing queue, because the queue empties whenever the senders recover.
const STANDING_QUEUE_UNDER_HEAVY_LOSS: f64 = 0.6;
/// With a smaller share of delayed bytes, the link has room.
const EMPTY_QUEUE: f64 = 0.25;
/// A queue that is longer than this and than the round trip counts even without loss (bufferbloat).
const LONG_QUEUE: Duration = Duration::from_millis(50);

/// Share of the bytes that arrive out of order on a path with loss.
const LOSS: f64 = 0.04;
/// Share of out-of-order bytes if loss limits a connection. Reno's window is 1.22/√p segments (Mathis et al., 1997), so
/// this is p = 0.4 %.
const STEADY_LOSS: f64 = 0.08;
/// Share of out-of-order bytes if most responses lose a segment in their last round trips.
const SLOW_TAILS: f64 = 0.15;
/// Share of out-of-order bytes under overload, where each connection loses a segment in each round trip. BBR does not
/// yield to such loss, so the queue understates the excess.
const HEAVY_LOSS: f64 = 0.6;

/// Largest share of the connections that remains after a round with a queue.
const MAX_KEPT: f64 = 0.8;
/// Largest share of the connections that remains after a round with a queue and heavy loss.
const MAX_KEPT_UNDER_OVERLOAD: f64 = 0.5;
/// Bytes in flight for which one connection is kept.
///
/// A sender buffers two round trips while it retransmits a lost segment, and Linux allows it about 2.5 MB by default
/// (`tcp_wmem`, 4 MiB with its overhead). So it could not take over the share of a connection that pauses.
const BYTES_IN_FLIGHT: f64 = 1e6;
/// Most connections that are kept for `BYTES_IN_FLIGHT`. More add loss and hardly any throughput (`bench --tcp`).
const MAX_FOR_BYTES_IN_FLIGHT: u32 = 12;
/// Connections that are kept for each one that the link is known to need.
const HEADROOM: f64 = 1.1;
/// An earlier throughput left room on the link if the link is at least this many times as fast.
const MIN_ROOM: f64 = 1.12;

/// Ratio of the throughputs of two rounds while connections are in slow start.
const SLOW_START_GAIN: f64 = 1.2;
/// Below this share of the best throughput, a queue is not caused by the load's own connections.
const MIN_UTILIZATION: f64 = 0.85;
/// Below this share of the best throughput, connections are added if there is no queue.
const TARGET_UTILIZATION: f64 = 0.95;
/// Smallest step of growth. The gain of a smaller step is lost in noise.
const MIN_STEP: f64 = 1.5;
/// Largest step of growth.
const MAX_STEP: f64 = 3.0;
/// Share of their possible gain that added connections must bring to remain.
const GAIN_TO_KEEP: f64 = 0.1;
/// Share of their possible gain that added connections must bring to be followed by more.
const GAIN_TO_CONTINUE: f64 = 0.55;

/// What the controller should do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advice {
    /// The link is full. Keep this many connections.
    Shed(u32),
    /// Use this many connections.
    Use(u32),
    /// A measurement of the throughput would be invalid.
    Wait,
}

/// The state before connections were added.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    limit: u32,
    /// Bytes per second of all connections.
    rate: f64,
    /// Bytes per second of one connection.
    connection_rate: f64,
    /// Hardly any segment was lost, so the store limited each connection, and none can take over another's share.
    is_store_limited: bool,
    /// The round up to which the baseline holds.
    until: u32,
}

/// A run of rounds with the same limit.
#[derive(Debug, Default)]
struct LimitStreak {
    limit: u32,
    /// For how many rounds in a row the connections of this limit have been busy.
    busy_rounds: usize,
}

/// State of the path of one load.
#[derive(Debug, Default)]
pub(super) struct CongestionDetector {
    /// Shortest round trip of all connections.
    min_rtt: Option<Duration>,
    /// Longest queueing delay of all rounds in which the link was full.
    longest_queue: Duration,
    round: Option<Round>,
    /// The most recent rounds, oldest first.
    history: Vec<Signals>,
    /// Number of all rounds, by which the holds are timed.
    rounds: u32,
    streak: LimitStreak,
    /// Best throughput, in bytes per second.
    capacity: f64,
    pub(super) window: ReceiveWindow,
    baseline: Option<Baseline>,
    /// Added connections are not judged yet.
    is_on_trial: bool,
    /// The last round found the link full.
    is_full: bool,
    /// The bottleneck has shown its queue. So later queues count without loss, and the link has room without one.
    was_full: bool,
    /// Added connections gained little without a standing queue, as with a policer or a small buffer.
    has_plateau: bool,
    /// There was loss without a queue.
    is_lossy: bool,
    /// The round up to which queues are ignored.
    ignores_queue_until: u32,
    /// The round up to which no connections are added.
    no_growth_until: u32,
}

impl CongestionDetector {
    /// The round trip, if it is long enough for the signals to be read. `None` for a near store or proxy.
    pub(super) fn rtt(&self) -> Option<Duration> {
        self.min_rtt.filter(|rtt| *rtt >= NEAR)
    }

    /// The queueing delay of the last round.
    pub(super) fn queue(&self) -> Duration {
        self.history.last().and_then(|last| Duration::try_from_secs_f64(last.queue).ok()).unwrap_or_default()
    }

    /// Bytes per second, if the last round had a standing queue of the load's connections.
    pub(super) fn congested_rate(&self) -> Option<f64> {
        if self.is_full { self.last_rate() } else { None }
    }

    /// Bytes per second of the last round, if the path has a queue.
    pub(super) fn queued_rate(&self) -> Option<f64> {
        if self.has_queue() { self.last_rate() } else { None }
    }

    /// Bytes per second of the last round.
    fn last_rate(&self) -> Option<f64> {
        self.history.last().map(|last| last.rate)
    }

    /// Whether the last round had no queue, or only a delay that has never come with loss.
    pub(super) fn has_room(&self) -> bool {
        let Some(last) = self.history.last() else { return false };

        let is_harmless = !self.was_full && last.out_of_order < LOSS;
        last.queued < EMPTY_QUEUE || is_harmless
    }

    /// Whether a link that was full carries the `remaining` bytes at its current rate before a new connection is up to
    /// speed. The load would then wait for the new connection.
    pub(super) fn is_ending(&self, remaining: f64) -> bool {
        let slow_start = self.rtt().unwrap_or_default() * SLOW_START_RTTS;
        let bytes_during_slow_start = self.last_rate().unwrap_or(0.0) * slow_start.as_secs_f64();
        self.was_full && remaining < bytes_during_slow_start
    }

    /// Whether the path is near, or the first rounds are over in which a slow link would be saturated.
    pub(super) fn has_room_at_start(&self) -> bool {
        if self.rtt().is_none() {
            return true;
        }
        let Some(last) = self.history.last() else { return false };

        if last.queued < EMPTY_QUEUE {
            last.out_of_order >= LOSS || self.rounds >= DEFERRED_ROUNDS
        } else {
            self.rounds >= DEFERRED_ROUNDS_WITH_QUEUE
        }
    }

    /// Whether the last round had a queue that jitter cannot explain: a long one, a deep one with loss, or one with
    /// heavy loss.
    pub(super) fn is_saturated(&self) -> bool {
        self.window.per_connection(1).is_some()
            || self.is_overloaded(1)
            || (self.is_full && self.history.last().is_some_and(|last| has_long_queue(*last)))
    }

    pub(super) fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    /// Whether one of the last rounds had loss.
    pub(super) fn has_loss(&self) -> bool {
        self.history.iter().any(|round| round.out_of_order >= LOSS)
    }

    /// Whether responses take further round trips for their last segments.
    pub(super) fn has_slow_tails(&self) -> bool {
        self.history.last().is_some_and(|last| last.out_of_order >= SLOW_TAILS)
    }

    /// Records a sample. `busy` connections have a request. Returns `None` to let the controller's probes decide.
    pub(super) fn record(
        &mut self,
        sample: TcpSample,
        busy: u32,
        limit: u32,
        now: Instant,
    ) -> Option<Advice> {
        self.min_rtt = Some(self.min_rtt.map_or(sample.min_rtt, |rtt| rtt.min(sample.min_rtt)));
        let rtt = self.rtt()?;
        let duration = (rtt * ROUND_RTTS + self.queue()).max(MIN_ROUND);

        // A connection that is opened while the queue stands never sees the round trip without it.
        let min_rtt = sample.min_rtt.saturating_sub(self.longest_queue).max(rtt);
        let queueing_delay = sample.queueing_delay + sample.min_rtt.saturating_sub(min_rtt);
        let sample = TcpSample { min_rtt, queueing_delay, ..sample };

        let round = self.round.get_or_insert_with(|| Round::new(now));
        round.add(sample, busy);
        let Some(signals) = round.signals(duration, now) else {
            let is_unsettled = self.is_on_trial || self.steady_rounds().is_none() || self.may_be_filling();
            return if is_unsettled { Some(Advice::Wait) } else { None };
        };

        self.round = Some(Round::new(now));
        self.add_round(signals, limit);
        let advice = self.advise(signals, limit);
        tracing::debug!(event = "path_measured", ?signals, limit, ?advice, "the path was measured");
        advice
    }

    /// Forgets the best throughput and any trial, because the connections that they need are not available.
    pub(super) fn on_limited(&mut self) {
        self.capacity = 0.0;
        self.baseline = None;
        self.is_on_trial = false;
    }

    fn add_round(&mut self, signals: Signals, limit: u32) {
        if limit > self.streak.limit
            && let Some(baseline) = self.measure_baseline()
        {
            self.baseline = Some(baseline);
            self.is_on_trial = true;
        }

        self.rounds = self.rounds.saturating_add(1);
        self.history.drain(..self.history.len().saturating_sub(MEDIAN_ROUNDS - 1));
        self.history.push(signals);

        let is_busy = signals.connections >= BUSY * f64::from(limit);
        let busy_rounds = if !is_busy {
            0
        } else if self.streak.limit == limit {
            self.streak.busy_rounds.saturating_add(1)
        } else {
            1
        };
        self.streak = LimitStreak { limit, busy_rounds };

        self.classify_path(signals);
    }

    /// Summarizes the steady rounds of the current streak, for comparison with a higher limit.
    fn measure_baseline(&self) -> Option<Baseline> {
        let rounds = self.steady_rounds()?;
        let [.., before, last] = rounds else { return None };

        let is_store_limited = before.out_of_order.max(last.out_of_order) < SLOW_TAILS;
        let hold_rounds = if is_store_limited { 5 * HOLD_ROUNDS } else { HOLD_ROUNDS };
        let rate = median_rate(rounds).min(last.rate);

        Some(Baseline {
            limit: self.streak.limit,
            rate,
            connection_rate: rate / last.connections.max(1.0),
            is_store_limited,
            until: self.rounds.saturating_add(hold_rounds),
        })
    }

    /// Decides whether the link is full and whether the path is lossy, after `signals` was added to the history.
    fn classify_path(&mut self, signals: Signals) {
        // Overload at the best throughput is the load's own: a pause of BBR was mistaken for a queue of other traffic.
        if self.has_heavy_loss(OVERLOAD_ROUNDS) && signals.rate >= self.capacity * TARGET_UTILIZATION {
            self.ignores_queue_until = 0;
        }

        // This takes two rounds of heavy loss, because one such round also ends the slow start on a lossy path.
        let standing = if self.has_heavy_loss(2) { STANDING_QUEUE_UNDER_HEAVY_LOSS } else { STANDING_QUEUE };
        let has_loss = signals.out_of_order >= LOSS;
        self.is_full = signals.queued >= standing
            && self.rounds >= self.ignores_queue_until
            && (has_loss || has_long_queue(signals) || self.was_full);
        if self.is_full {
            self.was_full = true;
            self.longest_queue = self.longest_queue.max(self.queue());
        }

        if self.has_steady_loss() && signals.queued < EMPTY_QUEUE && !self.was_full {
            self.is_lossy = true;
        }
    }

    /// Whether each of the last three rounds had loss, and not only the one in which slow start ended.
    fn has_steady_loss(&self) -> bool {
        self.history
            .last_chunk::<3>()
            .is_some_and(|rounds| rounds.iter().all(|round| round.out_of_order >= STEADY_LOSS))
    }

    /// Whether the last round had a queue, or the last three on average.
    fn has_queue(&self) -> bool {
        let last = self.history.last().map_or(0.0, |round| round.queued);
        let average = self.history.iter().rev().take(3).map(|round| round.queued).sum::<f64>() / 3.0;
        average.max(last) >= EMPTY_QUEUE
    }

    /// Whether a queue comes and goes with the losses of slow start, so that the next rounds may show a full link.
    fn may_be_filling(&self) -> bool {
        self.rounds < START_ROUNDS && self.has_queue() && self.has_slow_tails()
    }

    /// The rounds of the current limit, if there are at least three and slow start is over.
    fn steady_rounds(&self) -> Option<&[Signals]> {
        let rounds = self.history.get(self.history.len().saturating_sub(self.streak.busy_rounds)..)?;
        let [.., _, before, last] = rounds else { return None };

        let is_slow_start_over = last.rate < before.rate * SLOW_START_GAIN;
        if is_slow_start_over { Some(rounds) } else { None }
    }

    /// Whether the queue stands and this many rounds had heavy loss.
    pub(super) fn is_overloaded(&self, rounds: usize) -> bool {
        self.is_full && self.has_heavy_loss(rounds)
    }

    fn has_heavy_loss(&self, rounds: usize) -> bool {
        self.history.iter().rev().take(rounds).all(|round| round.out_of_order >= HEAVY_LOSS)
    }

    /// Updates the capacity and the receive window after the round `last`, and advises the controller.
    fn advise(&mut self, last: Signals, limit: u32) -> Option<Advice> {
        // After lasting overload the best throughput is forgotten, because the link may have become slower.
        let best = if self.is_overloaded(MEDIAN_ROUNDS) { 0.0 } else { self.capacity };
        self.capacity = median_rate(&self.history).max(best);

        let steady_rate = self.steady_rounds().map(median_rate);
        let is_utilized = steady_rate.unwrap_or(0.0).max(last.rate) >= self.capacity * MIN_UTILIZATION;

        let is_queue_empty = self.history.iter().all(|round| round.queued < EMPTY_QUEUE);
        let is_underused = !is_utilized && (steady_rate.is_some() || self.is_full);
        if is_queue_empty || is_underused {
            self.window.lift(self.is_full);
        } else {
            let overflows = self.is_full && last.out_of_order >= LOSS;
            self.window.on_round(last, overflows, self.capacity);
        }

        if self.is_full && is_utilized {
            return self.shed(last, limit);
        }
        let Some(rate) = steady_rate else { return Some(Advice::Wait) };
        if let Some(earlier_limit) = self.judge_trial(rate, limit) {
            return Some(Advice::Use(earlier_limit));
        }

        self.grow(last, rate, is_utilized, limit)
    }

    /// Advises more connections if the link has room for them. `rate` is the median throughput of the steady rounds.
    fn grow(&mut self, last: Signals, rate: f64, is_utilized: bool, limit: u32) -> Option<Advice> {
        let to_capacity = (self.capacity / rate).clamp(MIN_STEP, MAX_STEP);

        let step = if self.is_full && !self.is_overloaded(1) {
            // The throughput is below `MIN_UTILIZATION` here, so other traffic causes the queue.
            self.ignores_queue_until = self.rounds.saturating_add(HOLD_ROUNDS);
            self.was_full = false;
            to_capacity
        } else if self.has_queue() {
            return if self.may_be_filling() { Some(Advice::Wait) } else { None };
        } else if !is_utilized && (self.was_full || self.has_plateau) {
            to_capacity
        } else if self.rounds < self.no_growth_until {
            return None;
        } else if self.was_full && rate.max(last.rate) < self.capacity * TARGET_UTILIZATION {
            MIN_STEP
        } else if self.has_steady_loss() && !self.was_full && !self.has_plateau {
            MAX_STEP
        } else {
            return None;
        };

        // Shed connections may still be busy, and a step below their number would add none.
        Some(Advice::Use(count(f64::from(limit).max(last.connections) * step)))
    }

    /// Ends the trial of added connections. Returns the earlier limit if they gained too little.
    fn judge_trial(&mut self, rate: f64, limit: u32) -> Option<u32> {
        let before = self.baseline?;
        let was_on_trial = std::mem::take(&mut self.is_on_trial);
        if !was_on_trial || before.limit >= limit {
            return None;
        }

        let actual_gain = rate / before.rate - 1.0;
        let possible_gain = f64::from(limit) / f64::from(before.limit) - 1.0;
        let gain = actual_gain / possible_gain;
        if gain < GAIN_TO_CONTINUE {
            self.has_plateau = true;
        }
        if gain >= GAIN_TO_KEEP {
            return None;
        }

        self.on_limited();
        self.no_growth_until = self.rounds.saturating_add(HOLD_ROUNDS);
        self.ignores_queue_until = 0;
        Some(before.limit)
    }

    /// Keeps the share of the connections whose bytes are on the wire, and not in the queue. If fewer connections left
    /// room earlier, it keeps as many as fill the link at their speed.
    fn shed(&mut self, last: Signals, limit: u32) -> Option<Advice> {
        let has_loss = last.out_of_order >= LOSS;
        if self.streak.busy_rounds == 0 && !has_loss && !has_long_queue(last) {
            // Added connections may still raise the throughput, if the queue is only the pauses of a sender.
            return Some(Advice::Wait);
        }
        self.is_on_trial = false;

        // On a lossy path, the slow start of added connections is enough for one round of heavy loss.
        let is_doubtful = self.is_lossy || limit < FEW_CONNECTIONS;
        let is_overloaded = self.is_overloaded(if is_doubtful { OVERLOAD_ROUNDS } else { 1 });

        let link_rate = self.capacity.max(last.rate);
        let floor = self.floor_from_baseline(link_rate, is_overloaded);
        let for_buffers = count(link_rate * last.rtt / BYTES_IN_FLIGHT).min(MAX_FOR_BYTES_IN_FLIGHT);

        let max_kept = if is_overloaded { MAX_KEPT_UNDER_OVERLOAD } else { MAX_KEPT };
        let kept_share = (last.rtt / (last.rtt + last.queue)).min(max_kept);
        // The share applies to the busy connections, because those above the limit still finish their requests.
        let needed = count(last.connections * kept_share).max(floor).max(for_buffers);

        if floor < limit || has_loss { Some(Advice::Shed(needed.min(limit))) } else { None }
    }

    /// How many connections fill the link at the speed that each had in the baseline, or 0 if no baseline applies.
    fn floor_from_baseline(&self, link_rate: f64, is_overloaded: bool) -> u32 {
        let Some(before) = self.baseline else { return 0 };

        let is_current = self.rounds < before.until;
        let left_room = link_rate >= before.rate * MIN_ROOM;
        if is_current && left_room && (before.is_store_limited || !is_overloaded) {
            count(link_rate / before.connection_rate * HEADROOM)
        } else {
            0
        }
    }
}

fn has_long_queue(round: Signals) -> bool {
    round.queue >= round.rtt.max(LONG_QUEUE.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rounds of Linux 7.3 with CUBIC, over 200 Mbit/s with a round trip of 150 ms and 1 % loss.
    #[test]
    fn the_end_of_slow_start_on_a_lossy_path_is_not_a_full_link() {
        let (mut detector, mut advice) = (CongestionDetector::default(), Vec::new());
        for (rate, queue, queued, out_of_order) in [
            (4.1e6, 0.004, 0.28, 0.11),
            (13.4e6, 0.008, 0.54, 0.33),
            (19.8e6, 0.012, 0.66, 0.66),
            (14.7e6, 0.003, 0.24, 0.58),
            (9.1e6, 0.0, 0.0, 0.5),
            (8.5e6, 0.0, 0.0, 0.3),
        ] {
            let signals = Signals { rate, rtt: 0.15, queue, queued, out_of_order, connections: 32.0 };
            detector.add_round(signals, 32);
            advice.extend(detector.advise(signals, 32).filter(|advice| *advice != Advice::Wait));
        }
        assert_eq!(advice, [Advice::Use(96)]);
    }

    /// The advice after each round: its MB/s, milliseconds in the queue, and share of bytes out of order.
    fn advice(
        detector: &mut CongestionDetector,
        rtt: f64,
        busy: u32,
        rounds: &[(f64, f64, f64)],
    ) -> Vec<Option<Advice>> {
        let advise = |&(rate, queue, out_of_order): &(f64, f64, f64)| {
            let (rate, queue, connections) = (rate * 1e6, queue / 1e3, busy.into());
            let signals = Signals { rate, rtt, queue, queued: 1.0, out_of_order, connections };
            detector.add_round(signals, 32);
            detector.advise(signals, 32)
        };
        rounds.iter().map(advise).collect()
    }

    #[test]
    fn a_long_queue_sheds_connections_before_loss_although_few_are_busy() {
        let advice = advice(&mut CongestionDetector::default(), 0.04, 12, &[(1.2, 130.0, 0.0)]);
        assert_eq!(advice, [Some(Advice::Shed(3))]);
    }

    #[test]
    fn a_long_fat_path_keeps_the_connections_whose_send_buffers_fill_it() {
        for (rtt, rate, kept) in [(0.1, 7.5, 6), (0.03, 125.0, 6), (0.08, 124.0, 10), (0.3, 125.0, 12)] {
            let rounds = [(rate, 18.0, 0.9); OVERLOAD_ROUNDS];
            let advice = advice(&mut CongestionDetector::default(), rtt, 12, &rounds);
            assert_eq!(advice.last(), Some(&Some(Advice::Shed(kept))), "{rate} MB/s and {rtt} s");
        }
    }

    /// Rounds of Linux 7.3 with BBR, over 1 Gbit/s with a round trip of 100 ms and a queue of 20 ms.
    #[test]
    fn no_probe_begins_between_the_rounds_in_which_a_link_fills() {
        let (mut detector, now) = (CongestionDetector::default(), Instant::now());
        let min_rtt = Duration::from_millis(100);
        let sample = TcpSample { min_rtt, queueing_delay: Duration::ZERO, bytes: 1, out_of_order_bytes: 0 };
        let mut after_round = |rate, queued, out_of_order| {
            let signals =
                Signals { rate, rtt: 0.1, queue: queued / 80.0, queued, out_of_order, connections: 32.0 };
            detector.add_round(signals, 32);
            detector.record(sample, 32, 32, now)
        };
        after_round(85e6, 0.1, 0.0);
        after_round(120e6, 0.7, 0.62);
        assert_eq!(after_round(108e6, 0.5, 0.39), Some(Advice::Wait));
        assert_eq!(after_round(110e6, 0.0, 0.0), None);
    }

    #[test]
    fn a_load_at_half_of_the_link_is_not_ending_as_soon() {
        let mut detector =
            CongestionDetector { min_rtt: Some(Duration::from_millis(100)), ..Default::default() };
        advice(&mut detector, 0.1, 32, &[(125.0, 18.0, 0.3); 3]);
        assert!(detector.is_ending(200e6));
        advice(&mut detector, 0.1, 32, &[(60.0, 0.0, 0.0)]);
        assert!(!detector.is_ending(200e6) && detector.is_ending(100e6));
    }

    #[test]
    fn overload_at_the_best_throughput_is_not_the_queue_of_others() {
        let mut detector =
            CongestionDetector { capacity: 125e6, ignores_queue_until: HOLD_ROUNDS, ..Default::default() };
        advice(&mut detector, 0.1, 32, &[(125.0, 18.0, 0.3)]);
        let advice = advice(&mut detector, 0.1, 32, &[(125.0, 18.0, 0.9); OVERLOAD_ROUNDS]);
        assert_eq!(
            advice.iter().position(|advice| *advice == Some(Advice::Shed(16))),
            Some(OVERLOAD_ROUNDS - 1)
        );
    }
}
