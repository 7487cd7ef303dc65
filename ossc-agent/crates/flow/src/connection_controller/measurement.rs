//! Measures the latency of requests, and the speed of their response bodies.
//!
//! The controller in `connection_controller` chooses the number of connections to the store. It measures for a while
//! with one number of connections (a `Window`), and gets a `Sample`. Comparing two samples shows whether more
//! connections helped.
//!
//! This file also defines, for all crates, when a store counts as near or distant.

use std::time::{Duration, Instant};

/// A store is near if any response arrives faster than this. A store on the same machine or switch answers within a
/// millisecond.
pub(super) const NEAR: Duration = Duration::from_millis(5);
/// A store is distant if no response arrives faster than this. From about this latency on, the controller asks for
/// longer requests than it does for a near store.
const DISTANT: Duration = Duration::from_millis(20);
/// A store is presumed distant if the first response, or the listing of the model's files, takes longer than this.
/// The value covers three round trips to a store in the same data center: one each for TCP, TLS and the request.
pub(super) const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(25);
/// Number of responses that are needed to tell whether the store is distant, or to measure the latency within a
/// [`Window`]. Only responses on connections that were already open count.
const MIN_RESPONSES: u32 = 8;
/// Number of round trips that the first request of a connection takes: TCP, TLS 1.3 and the request itself.
const FIRST_ROUND_TRIPS: u32 = 3;
/// The bytes per connection with which a [`Window`] has enough data. One response per connection is also enough.
///
/// A connection reports its bytes in amounts of at least this size.
const MIN_BYTES: u64 = 128 << 10;

/// Time from a request to its response.
#[derive(Debug, Default)]
pub(super) struct Latency {
    average: Option<Duration>,
    min: Option<Duration>,
    /// Number of responses on open connections.
    responses: u32,
}

impl Latency {
    /// Records a response, and returns the latency that enters the average. That latency is capped at about four
    /// times the average, because a rare slow response says nothing about the path.
    pub(super) fn record(&mut self, latency: Duration, is_new_connection: bool) -> Duration {
        self.min = Some(self.min.map_or(latency, |min| min.min(latency)));
        if is_new_connection {
            // This latency includes the handshakes. It is used only as a first estimate, if there is no average yet.
            return *self.average.get_or_insert(latency / FIRST_ROUND_TRIPS);
        }

        let average = self.average.unwrap_or(latency);
        // Adding `NEAR` keeps the cap above 5 ms, even if the average is tiny.
        let counted = latency.min(average.saturating_mul(4).saturating_add(NEAR));

        self.responses = self.responses.saturating_add(1);
        // The new latency has the weight 1/`weight`. The result is the plain average of the first `MIN_RESPONSES`
        // responses, and a moving average from then on.
        let weight = self.responses.min(MIN_RESPONSES);
        self.average = Some(average - average / weight + counted / weight);
        counted
    }

    pub(super) fn average(&self) -> Duration {
        self.average.unwrap_or_default()
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.average.is_none()
    }

    pub(super) fn is_near(&self) -> bool {
        self.min.is_some_and(|min| min < NEAR)
    }

    /// Whether no response has been faster than `DISTANT` so far.
    pub(super) fn may_be_distant(&self) -> bool {
        self.min.is_none_or(|min| min >= DISTANT)
    }

    /// Whether the store is known to be distant.
    ///
    /// The result is false until enough responses have arrived. It is also false if the shortest latency is less than
    /// a quarter of the average. Such a wide spread suggests that the latencies are long because this machine is
    /// busy, and not because of the distance.
    pub(super) fn is_distant(&self) -> bool {
        self.responses >= MIN_RESPONSES && self.min.is_some_and(|min| min >= DISTANT.max(self.average() / 4))
    }
}

/// A measurement in progress, during which the number of connections stays the same.
#[derive(Debug)]
pub(super) struct Window {
    began: Instant,
    bytes: u64,
    /// Total time that the bodies took for `bytes`.
    body_time: Duration,
    responses: u32,
    /// Total time that these responses took.
    response_time: Duration,
}

impl Window {
    pub(super) fn new(began: Instant) -> Self {
        Self { began, bytes: 0, body_time: Duration::ZERO, responses: 0, response_time: Duration::ZERO }
    }

    pub(super) fn add_response(&mut self, latency: Duration) {
        self.responses = self.responses.saturating_add(1);
        self.response_time = self.response_time.saturating_add(latency);
    }

    /// Adds `bytes` whose transfer started at `began` and took `time`.
    ///
    /// A transfer that started before this window is ignored, because it partly ran with the previous number of
    /// connections.
    pub(super) fn add_bytes(&mut self, bytes: u64, time: Duration, began: Instant) {
        if began >= self.began {
            self.bytes = self.bytes.saturating_add(bytes);
            self.body_time = self.body_time.saturating_add(time);
        }
    }

    /// Returns the result of the measurement, once the window has lasted for `duration` and contains enough data for
    /// this number of `connections` (see `MIN_BYTES`).
    pub(super) fn sample(&self, duration: Duration, connections: u32, now: Instant) -> Option<Sample> {
        let has_enough_data =
            self.bytes >= u64::from(connections) * MIN_BYTES || self.responses >= connections;
        let is_complete = now >= self.began + duration && has_enough_data && self.bytes > 0;
        if !is_complete || self.body_time.is_zero() {
            return None;
        }

        let speed = self.bytes as f64 / self.body_time.as_secs_f64();
        let latency =
            if self.responses >= MIN_RESPONSES { Some(self.response_time / self.responses) } else { None };
        Some(Sample { connections: f64::from(connections), speed, latency })
    }
}

/// Result of a measurement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) connections: f64,
    /// Bytes per second of one connection while it receives a response body.
    pub(super) speed: f64,
    /// Average latency of the responses. It is `None` if too few responses arrived.
    latency: Option<Duration>,
}

impl Sample {
    /// Bytes per second of all connections, if their requests have this size and latency.
    pub(super) fn throughput(self, request_bytes: f64, latency: Duration) -> f64 {
        let transfer_seconds_per_byte = 1.0 / self.speed;
        let waiting_seconds_per_byte = latency.as_secs_f64() / request_bytes.max(1.0);
        self.connections / (transfer_seconds_per_byte + waiting_seconds_per_byte)
    }

    /// Ratio of this sample's throughput to the throughput of `other`, for requests of the same size. If both samples
    /// have measured a latency, each uses its own. Otherwise both use `latency`.
    pub(super) fn gain_over(self, other: Self, request_bytes: f64, latency: Duration) -> f64 {
        let (own_latency, other_latency) = match (self.latency, other.latency) {
            (Some(own_latency), Some(other_latency)) => (own_latency, other_latency),
            _ => (latency, latency),
        };
        self.throughput(request_bytes, own_latency) / other.throughput(request_bytes, other_latency)
    }
}

/// Rounds a number of connections up.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
pub(super) fn count(connections: f64) -> u32 {
    connections.ceil() as u32
}
