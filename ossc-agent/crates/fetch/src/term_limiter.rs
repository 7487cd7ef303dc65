//! Limits how many Xet terms a download fetches at a time.
//!
//! Hugging Face offers a file through plain requests, and as compressed [terms](crate::terms) of Xet.
//!
//! Compression helps only if the network link is the bottleneck, so terms are used only on a full link. This module
//! measures the download, and allows just enough terms to keep the link full.
//!
//! The module `transfer` reports the received bytes, and the module `terms` decides which requests fetch terms. The
//! module `faster_way` compares the two ways. No term may run while plain requests are faster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::connections::Connections;
use super::faster_way::{Change, FasterWay, FetchWay, Progress};
use super::queue::Queue;
use super::sync::Lock;
use ossc_base::FileId;

/// Number of seconds for which the link counts as full after packets were seen to queue on the path.
///
/// A queue is only a hint that the link is full. To prove it, the download would have to open more connections, all
/// with plain requests. Trusting the hint lets terms start earlier.
const QUEUE_TRUST_SECONDS: f64 = 1.0;
/// Age of the load, in seconds, after which a queue on the path no longer counts as a sign of a full link.
const QUEUE_TRUST_UNTIL_SECOND: f64 = 10.0;
/// Bytes in flight on the path for each additional term. For example, 1.2 MB in flight add two terms to `MIN_TERMS`.
/// The additional terms use the link while another term is starting.
const PATH_BYTES_PER_TERM: f64 = 0.6e6;
/// Minimum number of concurrent terms. It is enough for a near store.
const MIN_TERMS: u32 = 2;
/// One term is allowed for every this many bytes that remain to be fetched, even if fewer terms would fill the link. A
/// long load can afford more concurrent terms than a short load.
const MISSING_BYTES_PER_TERM: u64 = 512 << 20;
/// Number of bytes that one measurement of the rate covers. The next two constants limit the measurement's duration.
const WINDOW_BYTES: f64 = 16e6;
const MIN_WINDOW_SECONDS: f64 = 0.5;
const MAX_WINDOW_SECONDS: f64 = 5.0;
/// Share of the best rate below which the link counts as partly idle, so that more terms are allowed. At a higher
/// rate, the limit drops by one term if packets queue on the path.
const MIN_UTILIZATION: f64 = 0.85;
/// Largest factor by which the number of terms grows at once. New connections take some time to reach their speed.
const MAX_GROWTH: f64 = 2.0;

/// Measures a load, and lets only as many terms run at a time as keep the link full.
#[derive(Default)]
pub(super) struct TermLimiter {
    /// About how many bytes have crossed the link.
    bytes: AtomicU64,
    /// How many bytes of files have arrived.
    file_bytes: AtomicU64,
    /// When the first byte arrived.
    began: OnceLock<Instant>,
    /// The file of each running term.
    pub(super) files: Arc<Lock<Vec<FileId>>>,
    state: Lock<Limit>,
    /// The comparison of terms with plain requests. It begins with the first term.
    faster_way: Lock<Option<FasterWay>>,
    /// Whether the last terms of the load have left the link idle. No new terms are started then, and the remaining
    /// blocks are fetched with plain requests.
    pub(super) is_ending: AtomicBool,
    /// Held by the one connection that polls for its turn to start a term. If all waiting connections continued
    /// together, they would take the blocks of a term from each other.
    pub(super) turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Limit {
    /// The start of the current measurement, in seconds and in bytes of the load.
    window_start_seconds: f64,
    window_start_bytes: u64,
    /// The highest rate of any measurement, in bytes per second.
    best_rate: f64,
    /// The rate of the path when packets were last seen to queue on it, in bytes per second.
    queued_rate: f64,
    /// Number of terms that the network path needs: `MIN_TERMS`, plus one for each `PATH_BYTES_PER_TERM` of its
    /// bandwidth-delay product.
    for_path: u32,
    /// Number of terms that turned out to be needed to fill the link.
    needed: u32,
    /// The age of the load, in seconds, when packets were last seen to queue on the path.
    queued_at: Option<f64>,
}

/// The state of a load and of its path.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// Seconds since the first byte of the load.
    seconds: f64,
    bytes: u64,
    /// Number of running terms.
    running: u32,
    /// Bytes that are neither ready nor in flight.
    missing: u64,
    rtt: Duration,
    /// Bytes per second of the path, if packets queue on it.
    queued_rate: Option<f64>,
    is_link_full: bool,
}

impl Limit {
    /// Updates the measurements, and returns the number of terms that may run. Returns `None` if the link is not
    /// full.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversions saturate")]
    fn update(&mut self, sample: Sample) -> Option<u32> {
        let Sample { seconds, bytes, running, missing, rtt, queued_rate, is_link_full } = sample;
        let average_rate = bytes as f64 / seconds;

        // Do not rely on `best_rate` alone, because the first measurement includes TCP's slow start.
        let link_rate = self.best_rate.max(queued_rate.unwrap_or(average_rate));
        self.for_path =
            MIN_TERMS.saturating_add((link_rate * rtt.as_secs_f64() / PATH_BYTES_PER_TERM) as u32);
        let for_load = u32::try_from(missing / MISSING_BYTES_PER_TERM).unwrap_or(u32::MAX);
        let min_terms = self.for_path.max(for_load);

        let elapsed = seconds - self.window_start_seconds;
        let window_seconds = (WINDOW_BYTES / average_rate).clamp(MIN_WINDOW_SECONDS, MAX_WINDOW_SECONDS);
        if elapsed >= window_seconds {
            let rate = bytes.saturating_sub(self.window_start_bytes) as f64 / elapsed;
            self.window_start_seconds = seconds;
            self.window_start_bytes = bytes;
            self.best_rate = self.best_rate.max(rate);

            // If the rate is close to the best rate and packets queue, try one term less. Do so only once the running
            // terms have fallen to `needed`, so that the rate reflects that number.
            //
            // If the rate is low although all allowed terms are running, add terms in proportion to the missing rate.
            if rate >= MIN_UTILIZATION * self.best_rate {
                if queued_rate.is_some() && running <= self.needed {
                    self.needed = self.needed.saturating_sub(1);
                }
            } else if running >= self.needed.max(min_terms) {
                let growth = (self.best_rate / rate).min(MAX_GROWTH);
                self.needed = (f64::from(running) * growth).ceil() as u32;
            }
        }

        if let Some(rate) = queued_rate {
            self.queued_at = Some(seconds);
            self.queued_rate = rate;
        }
        // Early in the load, a recent queue on the path also counts as a full link.
        let trusts_queue = self
            .queued_at
            .is_some_and(|at| seconds < (at + QUEUE_TRUST_SECONDS).min(QUEUE_TRUST_UNTIL_SECOND));
        (is_link_full || trusts_queue).then_some(self.needed.max(min_terms))
    }
}

impl TermLimiter {
    /// Counts written bytes. The bytes of a term are compressed, so about an eighth fewer have crossed the link.
    pub(super) fn on_bytes(&self, bytes: u64, is_term: bool) {
        self.began.get_or_init(Instant::now);
        self.file_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes.fetch_add(if is_term { bytes - bytes / 8 } else { bytes }, Ordering::Relaxed);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn seconds(&self) -> f64 {
        self.began.get().map_or(0.0, |began| began.elapsed().as_secs_f64())
    }

    /// Returns the rate in bytes per second below which the link is partly idle. It is never below the load's average.
    pub(super) fn full_rate(&self) -> f64 {
        let near_best_rate = self.state.with(|limit| limit.best_rate * MIN_UTILIZATION);
        let average_rate = self.bytes() as f64 / self.seconds();
        near_best_rate.max(average_rate)
    }

    fn progress(&self) -> Progress {
        Progress { seconds: self.seconds(), bytes: self.file_bytes.load(Ordering::Relaxed) }
    }

    /// Begins to compare terms with the plain requests so far, unless an earlier term has done so.
    pub(super) fn begin_comparison(&self, missing_bytes: u64) {
        let now = self.progress();
        // The average alone is too low, because it includes TCP's slow start.
        let link_rate = self.state.with(|limit| limit.best_rate.max(limit.queued_rate));
        let plain_rate = link_rate.max(now.bytes as f64 / now.seconds);
        self.faster_way.with(|choice| {
            choice.get_or_insert_with(|| FasterWay::new(plain_rate, now.bytes + missing_bytes, now));
        });
    }

    /// Reports that a request of the way `observed` is running, and returns the way that the load should use.
    pub(super) fn faster_way(&self, observed: FetchWay) -> FetchWay {
        let (way, change) = self.faster_way.with(|choice| match choice {
            Some(choice) => {
                let change = choice.observe(observed, self.progress());
                (choice.way(), change)
            }
            // No term has run yet, so there is nothing to compare. Give Xet a try.
            None => (FetchWay::Xet, None),
        });

        if let Some(change) = change {
            log_change(way, change);
        }
        way
    }

    /// The number of terms that the path needs, however short the load is.
    pub(super) fn for_path(&self) -> u32 {
        self.state.with(|limit| limit.for_path)
    }

    pub(super) fn running(&self) -> u32 {
        u32::try_from(self.files.with(|files| files.len())).unwrap_or(u32::MAX)
    }

    /// The number of terms that may run; `None` if the link is not full.
    pub(super) fn limit(&self, connections: &Connections, queue: &Queue) -> Option<u32> {
        let (is_link_full, queued_rate, rtt, max_terms) = connections.with(|path| {
            (path.is_link_full(), path.queued_rate(), path.rtt().unwrap_or_default(), path.limit())
        });
        let seconds = self.seconds();
        let missing = queue.missing_bytes();
        let sample = Sample {
            seconds,
            bytes: self.bytes(),
            running: self.running(),
            missing,
            rtt,
            queued_rate,
            is_link_full,
        };

        let terms = self.state.with(|limit| limit.update(sample))?;
        Some(terms.min(max_terms))
    }
}

fn log_change(way: FetchWay, change: Change) {
    let rate = format!("{:.1} MB/s", change.rate / 1e6);
    let other_rate = format!("{:.1} MB/s", change.expected_rate / 1e6);
    match way {
        FetchWay::Plain => tracing::info!(
            event = "xet_slower",
            xet = rate,
            plain = other_rate,
            "the load is slower with Xet than it was over plain HTTP; continuing over plain HTTP"
        ),
        FetchWay::Xet => tracing::info!(
            event = "xet_faster",
            xet = other_rate,
            plain = rate,
            "the load is slower over plain HTTP than it was with Xet; returning to Xet"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_terms_run_only_if_those_at_the_limit_leave_the_link_idle() {
        let (mut limit, mut bytes) = (Limit::default(), 0);
        for (second, megabytes, running, missing, expected) in [
            (1.0, 100, 0, 0, 2),
            (2.0, 95, 2, 0, 2),
            (3.0, 10, 1, 0, 2),
            (4.0, 20, 2, 0, 4),
            (5.0, 99, 10, 8 << 30, 16),
        ] {
            bytes += megabytes * 1_000_000;
            let sample =
                Sample { seconds: second, bytes, running, missing, is_link_full: true, ..Sample::default() };
            assert_eq!(limit.update(sample), Some(expected), "second {second}");
        }
    }

    #[test]
    fn a_queue_stands_for_a_full_link_only_at_the_start_and_takes_terms_away() {
        let (mut limit, mut bytes) = (Limit::default(), 0);
        for (seconds, megabytes, running, has_queue, expected) in [
            (1.0, 100, 0, false, None),
            (2.0, 100, 0, true, Some(7)),
            (2.5, 25, 7, false, Some(14)),
            (3.5, 100, 14, true, Some(13)),
            (4.5, 100, 13, false, None),
            (10.5, 600, 13, true, None),
        ] {
            bytes += megabytes * 1_000_000;
            let (rtt, queued_rate) = (Duration::from_millis(31), has_queue.then_some(100e6));
            let sample = Sample { seconds, bytes, running, rtt, queued_rate, ..Sample::default() };
            assert_eq!(limit.update(sample), expected, "second {seconds}");
        }
    }
}
