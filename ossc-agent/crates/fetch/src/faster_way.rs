//! Compares Xet with plain requests during a load, and chooses the faster way.
//!
//! A file on Hugging Face can be fetched in two *ways*. A plain request gets a range of the file's bytes. A request to
//! Xet gets a compressed [term](crate::terms). Both ways share the network link, so they cannot be measured at the same
//! time. They take *turns* instead.
//!
//! During a turn, the rule adds up how much longer the bytes take than at the rate of the other way's last turn. When
//! this *loss* exceeds an allowance, the other way takes over. A much slower way is thus left at once, a slightly
//! slower way late, and an equal way never. If the link itself has slowed down, the other way turns out no better, and
//! the same rule leads back.
//!
//! This module reads no clock. `term_limiter` supplies the progress of the load, and `terms` follows the choice.

/// Share of the load's duration that a way may lose in one turn.
const ALLOWED_SHARE: f64 = 0.03;
/// Smallest allowance. A healthy Xet loses up to 0.5 s at first, while its new connections gain speed.
const MIN_ALLOWED_SECONDS: f64 = 0.75;
/// Largest allowance, so that readers of a long load do not wait for minutes behind a way that has collapsed.
const MAX_ALLOWED_SECONDS: f64 = 15.0;
/// Longest gap between two observations of Xet that still counts as download time. Running terms report far more often.
/// After a longer gap, either no term was running or the process was stopped.
const MAX_GAP_SECONDS: f64 = 0.25;

/// How the bytes of a file are requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchWay {
    Plain,
    Xet,
}

/// A duration, and the bytes of files that arrived in it. Compressed bytes count with their unpacked size.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    pub(super) seconds: f64,
    pub(super) bytes: u64,
}

/// The rates that have led to a change of the way, in bytes per second.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    /// The rate of the turn that has ended.
    pub(super) rate: f64,
    /// The last rate of the way that takes over.
    pub(super) expected_rate: f64,
}

/// The comparison for one load, from its first term on.
#[derive(Debug)]
pub(super) struct FasterWay {
    way: FetchWay,
    /// Bytes per second of the other way, in its last turn.
    other_rate: f64,
    /// The allowance: the loss at which a turn ends.
    allowed_seconds: f64,
    /// Time that this turn has lost. A gain is negative, and is limited to `allowed_seconds`.
    lost_seconds: f64,
    /// The progress that was observed in this turn.
    turn: Progress,
    /// The progress of the load at the last observation.
    last: Progress,
}

impl FasterWay {
    /// Begins Xet's first turn in a load of `size` bytes, for which plain requests have reached `plain_rate`.
    pub(super) fn new(plain_rate: f64, size: u64, now: Progress) -> Self {
        let allowed_seconds = ALLOWED_SHARE * size as f64 / plain_rate;
        Self {
            way: FetchWay::Xet,
            other_rate: plain_rate,
            allowed_seconds: allowed_seconds.clamp(MIN_ALLOWED_SECONDS, MAX_ALLOWED_SECONDS),
            lost_seconds: 0.0,
            turn: Progress::default(),
            last: now,
        }
    }

    pub(super) fn way(&self) -> FetchWay {
        self.way
    }

    /// Records the progress of the load. Returns `Some` if the current turn ends.
    ///
    /// `observed` is the way of the request that reports the progress. The report is ignored unless it is that way's
    /// turn.
    pub(super) fn observe(&mut self, observed: FetchWay, now: Progress) -> Option<Change> {
        if observed != self.way {
            return None;
        }

        let seconds = now.seconds - self.last.seconds;
        let bytes = now.bytes.saturating_sub(self.last.bytes);
        self.last = now;
        if self.way == FetchWay::Xet && seconds > MAX_GAP_SECONDS {
            return None;
        }

        self.turn.seconds += seconds;
        self.turn.bytes += bytes;
        let other_seconds = bytes as f64 / self.other_rate;
        self.lost_seconds = (self.lost_seconds + seconds - other_seconds).max(-self.allowed_seconds);
        // Keep this way while its loss is within the allowance, or if the other way delivered nothing in its turn.
        if self.lost_seconds <= self.allowed_seconds || self.other_rate <= 0.0 {
            return None;
        }

        let change =
            Change { rate: self.turn.bytes as f64 / self.turn.seconds, expected_rate: self.other_rate };
        self.way = if self.way == FetchWay::Xet { FetchWay::Plain } else { FetchWay::Xet };
        self.other_rate = change.rate;
        self.lost_seconds = 0.0;
        self.turn = Progress::default();
        Some(change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN_RATE: f64 = 10e6;
    /// Xet's speed relative to plain requests, if the link is the limit.
    const HEALTHY: f64 = 1.15;

    /// Simulates a load that takes `plain_seconds` at `PLAIN_RATE`. `speed` gives a way's share of that rate at each
    /// time. Returns the duration relative to `plain_seconds`, and the number of changes.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversions saturate")]
    fn simulate(plain_seconds: f64, speed: impl Fn(FetchWay, f64) -> f64) -> (f64, u32) {
        let size = (plain_seconds * PLAIN_RATE) as u64;
        let mut now = Progress::default();
        let mut choice = FasterWay::new(PLAIN_RATE, size, now);
        let mut changes = 0;
        while now.bytes < size {
            now.bytes += (speed(choice.way(), now.seconds) * PLAIN_RATE * 0.05) as u64;
            now.seconds += 0.05;
            changes += u32::from(choice.observe(choice.way(), now).is_some());
        }
        (now.seconds / plain_seconds, changes)
    }

    fn speed_of(way: FetchWay, xet: f64) -> f64 {
        if way == FetchWay::Xet { xet } else { 1.0 }
    }

    #[test]
    fn a_slower_xet_is_left_once_and_costs_less_than_a_tenth() {
        for plain_seconds in [10.0, 100.0, 3000.0] {
            for xet in [0.0, 0.06, 0.5, 0.85] {
                let (time, changes) = simulate(plain_seconds, |way, _| speed_of(way, xet));
                assert!(time < 1.1 && changes == 1, "{plain_seconds} s, {xet}: {time}, {changes} changes");
            }
        }
    }

    #[test]
    fn a_xet_that_collapses_late_is_left_too() {
        let speed = |way, second| speed_of(way, if second < 50.0 { HEALTHY } else { 0.01 });
        let (time, changes) = simulate(100.0, speed);
        assert!(time < 1.05 && changes <= 3, "{time}, {changes} changes");
    }

    #[test]
    fn a_slow_start_and_noise_change_nothing() {
        for xet in [1.0, HEALTHY] {
            let link = |second: f64| if second < 0.5 { 0.0 } else { 1.0 + (second * 5.0).sin() / 2.0 };
            let (_, changes) = simulate(10.0, |way, second| link(second) * speed_of(way, xet));
            assert_eq!(changes, 0, "{xet}");
        }
    }

    #[test]
    fn a_load_returns_to_xet_if_the_link_itself_has_slowed_down() {
        let speed = |way, second| speed_of(way, HEALTHY) * if second < 20.0 { 1.0 } else { 0.5 };
        let (time, changes) = simulate(100.0, speed);
        let only_xet = (20.0 + (100.0 - 20.0 * HEALTHY) / (0.5 * HEALTHY)) / 100.0;
        assert!(time < 1.02 * only_xet && changes == 2, "{time}, {changes} changes");
    }

    #[test]
    fn time_without_terms_does_not_count_against_xet() {
        let mut choice = FasterWay::new(PLAIN_RATE, 0, Progress::default());
        for tenths in 1..100 {
            choice.observe(FetchWay::Plain, Progress { seconds: f64::from(tenths) / 10.0, bytes: 0 });
        }
        choice.observe(FetchWay::Xet, Progress { seconds: 10.0, bytes: 0 });
        assert_eq!(choice.way(), FetchWay::Xet);
    }
}
