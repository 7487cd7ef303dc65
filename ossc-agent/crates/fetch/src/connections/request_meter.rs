//! Measures one request for the controller: its latency, its bytes, and TCP's signals.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::Connections;
use crate::connection::Body;

/// How long a request counts its bytes by itself, so that the lock of the controller is taken rarely.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// Limits of the time between two samples of a connection that waits, which is a third of the round trip.
const SAMPLE_INTERVAL: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(100));

/// Measures one request for the controller.
pub(crate) struct RequestMeter<'a> {
    connections: &'a Connections,
    is_open: bool,
    /// Bytes that are not reported yet, and since when they have arrived.
    unreported: Cell<(u64, Instant)>,
    /// `None` on a near path, where only the response is sampled.
    sample_interval: Option<Duration>,
    sampled_at: Cell<Instant>,
    /// The sum of the bytes of all samples.
    arrived: Cell<u64>,
}

impl<'a> RequestMeter<'a> {
    /// For a request that is sent now.
    pub(crate) fn start(connections: &'a Connections, is_new_connection: bool) -> Self {
        connections.busy.fetch_add(u32::from(!is_new_connection), Ordering::Relaxed);
        let now = Instant::now();
        Self {
            connections,
            is_open: !is_new_connection,
            unreported: Cell::new((0, now)),
            sample_interval: None,
            sampled_at: Cell::new(now),
            arrived: Cell::new(0),
        }
    }

    /// Records that the head of the response has arrived.
    pub(crate) fn on_response(&mut self, body: &mut impl Body) {
        let now = Instant::now();
        let (_, sent_at) = self.unreported.replace((0, now));
        let is_new_connection = !std::mem::replace(&mut self.is_open, true);
        self.connections.busy.fetch_add(u32::from(is_new_connection), Ordering::Relaxed);
        self.sample(body, now);
        let rtt = self.connections.with(|controller| {
            controller.on_response(now - sent_at, is_new_connection);
            controller.rtt()
        });
        self.sample_interval = rtt.map(|rtt| (rtt / 3).clamp(SAMPLE_INTERVAL.0, SAMPLE_INTERVAL.1));
        self.connections.measured.notify_one();
    }

    /// Records bytes of the body.
    pub(crate) fn on_bytes(&self, bytes: u64, now: Instant) {
        let (before, since) = self.unreported.get();
        self.unreported.set((before + bytes, since));
        if now >= since + REPORT_INTERVAL {
            self.report(now);
        }
    }

    /// Waits up to `limit` until `receive` has taken bytes of a body, and samples TCP meanwhile. `receive` may be called again.
    pub(crate) async fn wait<B: Body, T>(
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
                return received;
            }
        }
    }

    /// A number that grows while segments arrive on a far path, in order or not.
    pub(crate) fn arrived(&self) -> u64 {
        self.arrived.get()
    }

    /// Whether TCP is sampled while the body arrives.
    pub(crate) fn is_far(&self) -> bool {
        self.sample_interval.is_some()
    }

    fn sample(&self, body: &mut impl Body, now: Instant) {
        self.sampled_at.set(now);
        let Some(sample) = body.tcp_sample() else { return };
        self.arrived.set(self.arrived.get() + sample.bytes);
        let busy = self.connections.busy.load(Ordering::Relaxed);
        body.limit_window(self.connections.with(|controller| {
            controller.on_tcp_sample(sample, busy, now);
            controller.receive_window(busy)
        }));
    }

    fn report(&self, now: Instant) {
        let (bytes, since) = self.unreported.get();
        if bytes > 0 {
            self.unreported.set((0, now));
            let busy = self.connections.busy.load(Ordering::Relaxed);
            self.connections.with(|controller| controller.on_bytes(bytes, now - since, since, busy, now));
            self.connections.measured.notify_one();
        }
    }
}

impl Drop for RequestMeter<'_> {
    fn drop(&mut self) {
        self.report(Instant::now());
        self.connections.busy.fetch_sub(u32::from(self.is_open), Ordering::Relaxed);
    }
}
