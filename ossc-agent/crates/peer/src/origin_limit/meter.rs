//! Measures this node's reads and throughput from the origin, over a sliding window. Pure.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::OriginLoad;

/// Shortest and longest duration of the window.
pub(super) const WINDOW: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(3));
/// Bytes that the window needs of each read: `fetch` counts them in steps of up to this size.
pub(super) const MIN_BYTES: u64 = 256 << 10;

/// State of the node at one moment.
#[derive(Clone, Copy)]
struct Point {
    at: Instant,
    /// Bytes from the origin so far.
    bytes: u64,
    /// Reads in flight.
    reads: u32,
}

/// The latest states, the newest first.
#[derive(Default)]
pub(crate) struct OriginMeter(VecDeque<Point>);

impl OriginMeter {
    /// Records that `bytes` have arrived so far and `reads` are in flight. Returns the load, which is zero until a window is full.
    pub(crate) fn measure(&mut self, bytes: u64, reads: u32, now: Instant) -> OriginLoad {
        // The time in which the first connections are opened says nothing about the path.
        if bytes > 0 {
            self.0.push_front(Point { at: now, bytes, reads });
        }
        if let Some(oldest) = self.0.iter().position(|point| now >= point.at + WINDOW.1) {
            self.0.truncate(oldest + 1);
        }
        let mut read_seconds = 0.0;
        for (later, start) in self.0.iter().zip(self.0.iter().skip(1)) {
            read_seconds +=
                (f64::from(later.reads) + f64::from(start.reads)) / 2.0 * (later.at - start.at).as_secs_f64();
            let (time, arrived) = (now - start.at, bytes.saturating_sub(start.bytes) as f64);
            let load =
                OriginLoad { reads: read_seconds / time.as_secs_f64(), rate: arrived / time.as_secs_f64() };
            if time >= WINDOW.1 || time >= WINDOW.0 && arrived >= load.reads * MIN_BYTES as f64 {
                return load;
            }
        }
        OriginLoad::default()
    }
}
