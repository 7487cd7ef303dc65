//! Averages the TCP statistics of all connections over a few round trips.
//!
//! Too many connections build up a *queue* of packets on the network path, which shows as a delay. To detect such a
//! queue, each connection takes *samples* of the kernel's TCP statistics. This module averages the samples of one short
//! period, a *round*. The module `congestion` acts on these averages, the *signals*.

use std::time::{Duration, Instant};

use ossc_base::TcpSample;

/// Smallest delay that counts as a queue. Smaller delays cannot be measured reliably, because a receiver uses TCP
/// timestamps, whose resolution is 1 ms (`TCP_TS_HZ`).
const MIN_QUEUE: Duration = Duration::from_millis(4);
/// To count as a queue, a delay must also be at least the round trip divided by this number (4 % of the round trip).
const MIN_QUEUE_DIVISOR: u32 = 25;

/// A round in progress.
#[derive(Debug)]
pub(super) struct Round {
    began: Instant,
    bytes: f64,
    /// Sums from which `signals` computes the averages. Each sample is weighted by its bytes. The field `rate` is
    /// unused.
    sums: Signals,
}

/// Averages over the bytes of a round.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Signals {
    /// Bytes per second of all connections.
    pub(super) rate: f64,
    /// Seconds of a round trip without a queue.
    pub(super) rtt: f64,
    /// Average delay that the queue added, in seconds.
    pub(super) queue: f64,
    /// Share of the bytes, from 0 to 1, that were delayed long enough to count as queued (see `MIN_QUEUE`).
    pub(super) queued: f64,
    /// Share of the bytes that arrived out of order.
    pub(super) out_of_order: f64,
    /// Number of connections with a request.
    pub(super) connections: f64,
}

impl Round {
    pub(super) fn new(began: Instant) -> Self {
        Self { began, bytes: 0.0, sums: Signals::default() }
    }

    /// Adds the sample of one connection. `busy` is the number of connections that have a request at this moment.
    pub(super) fn add(&mut self, sample: TcpSample, busy: u32) {
        let bytes = sample.bytes as f64;
        self.bytes += bytes;

        let sums = &mut self.sums;
        sums.rtt += sample.min_rtt.as_secs_f64() * bytes;
        sums.queue += sample.queueing_delay.as_secs_f64() * bytes;
        if sample.queueing_delay >= MIN_QUEUE.max(sample.min_rtt / MIN_QUEUE_DIVISOR) {
            sums.queued += bytes;
        }
        sums.out_of_order += sample.out_of_order_bytes as f64;
        sums.connections += f64::from(busy) * bytes;
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.began)
    }

    /// The averages of the round. `None` until the round has lasted for `duration` and some bytes have arrived.
    pub(super) fn signals(&self, duration: Duration, now: Instant) -> Option<Signals> {
        let Self { bytes, sums, .. } = *self;
        let elapsed = self.age(now);
        if elapsed < duration || bytes <= 0.0 {
            return None;
        }

        Some(Signals {
            rate: bytes / elapsed.as_secs_f64(),
            rtt: sums.rtt / bytes,
            queue: sums.queue / bytes,
            queued: sums.queued / bytes,
            out_of_order: sums.out_of_order / bytes,
            connections: sums.connections / bytes,
        })
    }
}

/// Returns the median throughput of some rounds, or 0 if there are none.
///
/// For an even number of rounds, it is the lower of the two middle values.
pub(super) fn median_rate(rounds: &[Signals]) -> f64 {
    let mut rates: Vec<f64> = rounds.iter().map(|round| round.rate).collect();
    rates.sort_by(f64::total_cmp);
    let lower_middle = rates.len().saturating_sub(1) / 2;
    rates.get(lower_middle).copied().unwrap_or(0.0)
}
