//! Measures the latency and the speed of one request while it downloads.
//!
//! The [controller](ossc_flow::ConnectionController) chooses the number of connections from these measurements.
//!
//! On a far network path, the meter also takes regular *TCP samples*: it reads the kernel's statistics for the
//! connection. The samples reveal whether the connection is *trickling*, which means that it is far slower than the
//! others. The caller can then replace the connection.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::connection::Body;
use super::connections::Connections;
use super::stragglers::{Pace, TRICKLE, is_straggler};

/// How long a request accumulates its bytes before it reports them, so that the controller's lock is rarely taken.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// Limits for the time between two TCP samples of a waiting connection. Within these limits, the time is a third of
/// the round trip.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A connection that receives this many bytes within one `Comparison` is not trickling. The comparison then ends early.
const TRICKLE_BYTES: u64 = 256 << 10;
/// Minimum duration of a comparison, in round trips.
const TRICKLE_RTTS: u32 = 15;

/// One period during which this connection's bytes are compared with those of all connections.
#[derive(Clone, Copy, Default)]
struct Comparison {
    /// How long the request has waited for bytes. Time spent on rate limits and writes does not count.
    waited: Duration,
    /// Bytes that had arrived for this request when the period began.
    own_before: u64,
    /// Bytes that had arrived for all requests when the period began.
    all_before: u64,
}

/// Measures one request for the controller.
pub(super) struct RequestMeter<'a> {
    connections: &'a Connections,
    /// Whether the connection is established, and is therefore counted in `Connections::busy`.
    is_open: bool,
    /// Bytes that are not reported yet.
    unreported_bytes: Cell<u64>,
    /// When the counting of `unreported_bytes` began. Until the response arrives, this is when the request was sent.
    unreported_since: Cell<Instant>,
    /// Time between two TCP samples. It is `None` on a near path, where TCP is sampled only when the response
    /// arrives.
    sample_interval: Option<Duration>,
    sampled_at: Cell<Instant>,
    /// Bytes that TCP has received for this request, summed over all samples.
    arrived: Cell<u64>,
    comparison: Cell<Comparison>,
}

impl<'a> RequestMeter<'a> {
    /// Starts to measure a request as it is sent. A new connection counts as busy only from [`Self::on_response`] on.
    pub(super) fn start(connections: &'a Connections, is_new_connection: bool) -> Self {
        let count = if is_new_connection { &connections.opening } else { &connections.busy };
        count.fetch_add(1, Ordering::Relaxed);

        let now = Instant::now();
        Self {
            connections,
            is_open: !is_new_connection,
            unreported_bytes: Cell::new(0),
            unreported_since: Cell::new(now),
            sample_interval: None,
            sampled_at: Cell::new(now),
            arrived: Cell::new(0),
            comparison: Cell::default(),
        }
    }

    /// Records that the head of the response has arrived.
    pub(super) fn on_response(&mut self, body: &mut impl Body) {
        let now = Instant::now();
        let sent_at = self.unreported_since.replace(now);
        self.unreported_bytes.set(0);

        let is_new_connection = !self.is_open;
        self.is_open = true;
        if is_new_connection {
            self.connections.busy.fetch_add(1, Ordering::Relaxed);
            self.connections.opening.fetch_sub(1, Ordering::Relaxed);
        }
        self.sample(body, now);
        self.restart_comparison();

        let rtt = self.connections.with(|controller| {
            controller.on_response(now - sent_at, is_new_connection);
            controller.rtt()
        });
        // The controller reports no round trip for a near path, so such a path gets no regular samples.
        self.sample_interval = rtt.map(|rtt| (rtt / 3).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL));
        // Wake the task that waits for new measurements.
        self.connections.measured.notify_one();
    }

    /// Records bytes of the body.
    pub(super) fn on_bytes(&self, bytes: u64, now: Instant) {
        self.unreported_bytes.set(self.unreported_bytes.get() + bytes);
        if now >= self.unreported_since.get() + REPORT_INTERVAL {
            self.report(now);
        }
    }

    /// Runs `receive` to get the next bytes of `body`, and samples TCP meanwhile. Returns `None` after `limit`.
    ///
    /// `receive` may be cancelled and called again.
    pub(super) async fn wait<B: Body, T>(
        &self,
        body: &mut B,
        receive: &mut impl AsyncFnMut(&mut B) -> T,
        limit: Duration,
    ) -> Option<T> {
        let Some(interval) = self.sample_interval else { return timeout(limit, receive(body)).await.ok() };

        let began = Instant::now();
        loop {
            let received = timeout(interval, receive(body)).await.ok();
            let now = Instant::now();
            if now >= self.sampled_at.get() + REPORT_INTERVAL {
                self.sample(body, now);
            }

            if received.is_some() || now - began >= limit {
                let mut comparison = self.comparison.get();
                comparison.waited += (now - began).min(limit);
                self.comparison.set(comparison);
                return received;
            }
        }
    }

    /// Whether the connection is so much slower than the others that a new connection would be faster.
    ///
    /// This is detected only on a far path. A call that finishes a comparison also starts the next comparison.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
    pub(super) fn is_trickling(&self) -> bool {
        let Comparison { waited, own_before, all_before } = self.comparison.get();
        let own_bytes = self.arrived() - own_before;
        if own_bytes >= TRICKLE_BYTES {
            self.restart_comparison();
            return false;
        }
        if waited < TRICKLE.min_time {
            return false;
        }

        let (rtt, speed, limit) = self
            .connections
            .with(|controller| (controller.loaded_rtt(), controller.speed(), controller.limit()));
        if waited < rtt.saturating_mul(TRICKLE_RTTS) {
            return false;
        }
        self.restart_comparison();

        let busy = self.connections.busy.load(Ordering::Relaxed).max(1);
        // The comparison was just restarted, so its `all_before` is the current total of all connections.
        let mean_bytes = (self.comparison.get().all_before - all_before) / u64::from(busy);
        // At the end of a download, too few connections are left to compare with. So if at most half of them are busy,
        // also compare with the bytes that this connection would have received at the speed measured earlier.
        let bytes_at_earlier_speed = match speed {
            Some(speed) if busy <= limit / 2 => (speed * waited.as_secs_f64()) as u64,
            _ => 0,
        };

        // A request that has received nothing is not trickling. The stall detector handles that case. `left` is the
        // number of missing bytes, which is unknown here. But a waiting request lacks at least one.
        own_bytes > 0
            && is_straggler(
                Pace { time: waited, received: own_bytes, left: 1 },
                mean_bytes.max(bytes_at_earlier_speed),
                &TRICKLE,
            )
    }

    fn restart_comparison(&self) {
        let all_before = self.connections.arrived.load(Ordering::Relaxed);
        self.comparison.set(Comparison { waited: Duration::ZERO, own_before: self.arrived(), all_before });
    }

    /// A number that grows while TCP segments arrive on a far path, even if they arrive out of order.
    pub(super) fn arrived(&self) -> u64 {
        self.arrived.get()
    }

    /// Whether TCP is sampled while the body arrives.
    pub(super) fn is_far(&self) -> bool {
        self.sample_interval.is_some()
    }

    /// Passes a TCP sample to the controller, and applies the controller's limit for the receive window.
    fn sample(&self, body: &mut impl Body, now: Instant) {
        self.sampled_at.set(now);
        let Some(sample) = body.tcp_sample() else { return };
        self.arrived.set(self.arrived.get() + sample.bytes);
        self.connections.arrived.fetch_add(sample.bytes, Ordering::Relaxed);

        let busy = self.connections.busy.load(Ordering::Relaxed);
        let window = self.connections.with(|controller| {
            controller.on_tcp_sample(sample, busy, now);
            controller.receive_window(busy)
        });
        body.limit_window(window);
    }

    fn report(&self, now: Instant) {
        let bytes = self.unreported_bytes.take();
        if bytes == 0 {
            return;
        }

        let since = self.unreported_since.replace(now);
        let busy = self.connections.busy.load(Ordering::Relaxed);
        self.connections.with(|controller| controller.on_bytes(bytes, now - since, since, busy, now));
        self.connections.measured.notify_one();
    }
}

impl Drop for RequestMeter<'_> {
    fn drop(&mut self) {
        self.report(Instant::now());
        let count = if self.is_open { &self.connections.busy } else { &self.connections.opening };
        count.fetch_sub(1, Ordering::Relaxed);
    }
}
