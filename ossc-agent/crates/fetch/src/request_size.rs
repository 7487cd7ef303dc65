//! Chooses the size of requests by the measured speed of their connection.
//!
//! A request normally fetches one or more whole blocks, but a block can also be split into [parts](crate::parts).
//!
//! The `ConnectionController` measures the network path to the store, and sets how long the body of a request should
//! take. This module multiplies that time by the connection's speed: 100 ms at 80 MiB/s give a request of 8 MiB. The
//! module does no I/O and reads no clock.

use std::time::Duration;

use super::buffers::Speed;
use ossc_base::{BlockSize, Layout};
use ossc_flow::ConnectionController;

/// Highest speed that requests are sized for, in bytes per second. It corresponds to 32 MiB in 100 ms. Requests of
/// that size already have little overhead, so larger requests would gain little.
const MAX_SPEED: f64 = (320 << 20) as f64;
/// Lowest speed of a fast connection, in bytes per second. At this speed, a connection fills one of the large buffers
/// of the module `buffers` within 100 ms.
const FAST_SPEED: f64 = (20 << 20) as f64;
/// A request is at most this many times as large as the bodies on which the speed was measured. The measured speed
/// may be too high, because a short body may already be in the kernel's buffer when it is timed.
const MAX_GROWTH: f64 = 16.0;
/// Highest speed that is assumed for a connection before it is measured.
const MAX_FIRST_SPEED: f64 = (80 << 20) as f64;
/// Minimum size of a connection's first request, in blocks, before jitter is applied.
///
/// The jittered size is rounded down to whole blocks. With 1.75, about half of these requests have one block, and the
/// rest have two blocks.
const MIN_FIRST_BLOCKS: f64 = 1.75;
/// Lowest latency at which it matters that a connection is idle between two requests.
const MIN_LATENCY: Duration = Duration::from_millis(5);
/// Minimum time that it should take to fetch one part of a download's last blocks. Tuned in simulated downloads.
const MIN_LAST_PART_TIME: Duration = Duration::from_millis(500);
/// Time that it should take to fetch such a part, as a multiple of the latency. Tuned in simulated downloads.
const LAST_PART_LATENCIES: u32 = 6;

/// Size of the parts into which the last blocks of a load are split. Returns `None` if a block is smaller than two
/// parts.
///
/// Without the split, a load would end with a few connections that need seconds for their blocks, while the other
/// connections are idle.
pub(super) fn last_part_bytes(path: &ConnectionController, block: BlockSize) -> Option<u64> {
    let parts = block.bytes() / part_bytes(path, path.speed()?);
    if parts < 2 {
        return None;
    }

    // Blocks of up to 2 MiB need no split on a path without packet loss. On such a path, a connection is slow only
    // because the link is full. When some connections become idle, the remaining connections take over their bandwidth.
    if block <= BlockSize::MIN_AUTOMATIC && !path.is_lossy() {
        return None;
    }

    // Divide the block into parts of equal size. Round up to whole slices, because a program can read nothing smaller
    // before the rest of the block has arrived.
    Some(block.bytes().div_ceil(parts).next_multiple_of(Layout::SLICE_BYTES))
}

/// Returns the size of a part for a connection of this speed, assuming that no program is waiting for the part.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
pub(super) fn part_bytes(path: &ConnectionController, speed: f64) -> u64 {
    let time = MIN_LAST_PART_TIME.max(path.latency().saturating_mul(LAST_PART_LATENCIES));
    // On a path that loses packets, the speed of a connection falls for seconds after TCP's slow start. So assume
    // half the speed, which is the same as halving the time.
    let time = if path.is_lossy() { time / 2 } else { time };
    ((speed * time.as_secs_f64()) as u64).max(Layout::SLICE_BYTES)
}

/// Moving average of the speed of a connection's bodies.
#[derive(Debug, Default)]
pub(super) struct RequestSizer {
    bytes: f64,
    seconds: f64,
}

impl RequestSizer {
    /// Size of the next request in bytes. `block` is the block size in bytes. The result 0 stands for the smallest
    /// request, which is one block.
    ///
    /// `random` is a number from 0 to 1, which adds jitter to the size. Without jitter, requests of equal size on one
    /// link would end together, and would leave the link idle for one latency.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
    pub(super) fn next_request_bytes(&self, path: &ConnectionController, block: u64, random: f64) -> u64 {
        // A connection is idle between its requests for one latency. These gaps matter only if they are long.
        let has_gaps = path.latency() >= MIN_LATENCY;
        let seconds = path.request_time().as_secs_f64();

        // A measured connection uses its own speed. A new connection uses the controller's estimate if the gaps matter,
        // and otherwise starts with one block.
        let bytes = match self.speed() {
            Some(speed) => (speed.min(MAX_SPEED) * seconds).min(self.bytes * MAX_GROWTH),
            None if has_gaps => {
                let speed = path.new_connection_speed().unwrap_or(0.0).min(MAX_FIRST_SPEED);
                (speed * seconds).max(block as f64 * MIN_FIRST_BLOCKS)
            }
            None => 0.0,
        };

        // The random factor lies between 0.6 and 1.6.
        let jittered = if has_gaps { bytes * (0.6 + random) } else { bytes };
        jittered as u64
    }

    /// Whether a body has arrived on the connection.
    pub(super) fn is_measured(&self) -> bool {
        self.speed().is_some()
    }

    /// Whether the connection is fast enough to deserve a large buffer (see `FAST_SPEED`).
    pub(super) fn chunk_speed(&self) -> Speed {
        if self.speed().is_some_and(|speed| speed >= FAST_SPEED) { Speed::Fast } else { Speed::Slow }
    }

    /// The average speed in bytes per second. `None` before the first body.
    fn speed(&self) -> Option<f64> {
        if self.seconds > 0.0 { Some(self.bytes / self.seconds) } else { None }
    }

    /// Records that a body of `bytes` bytes took `time`. Earlier bodies keep half their weight, so that one outlier
    /// does not dominate.
    pub(super) fn record(&mut self, bytes: u64, time: Duration) {
        self.bytes = self.bytes / 2.0 + bytes as f64;
        self.seconds = self.seconds / 2.0 + time.as_secs_f64();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_measured_speed() {
        let (mut sizer, mut path) = (RequestSizer::default(), ConnectionController::new(8, 1));
        assert_eq!(sizer.next_request_bytes(&path, 1, 0.0), 0);
        sizer.record(4 << 20, Duration::from_millis(200));
        assert_eq!(sizer.next_request_bytes(&path, 1, 0.0), 2 << 20);
        sizer.record(4 << 20, Duration::from_millis(100));
        assert_eq!(sizer.next_request_bytes(&path, 1, 0.0), 3 << 20);
        path.on_response(Duration::from_millis(300), true);
        assert_eq!([0.0, 1.0].map(|random| sizer.next_request_bytes(&path, 1, random) >> 20), [10, 28]);
        let mut sizer = RequestSizer::default();
        sizer.record(64 << 10, Duration::from_micros(1));
        assert_eq!(sizer.next_request_bytes(&path, 1, 0.4), 1 << 20, "a short body proves no speed");
    }
}
