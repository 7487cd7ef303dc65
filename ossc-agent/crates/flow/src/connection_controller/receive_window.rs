//! Slows senders down through TCP's receive window when they overflow a link's queue.
//!
//! A network link has a queue for the packets that it cannot send yet, and drops packets when the queue is full. The
//! congestion control algorithm BBR does not slow down for such loss. Whenever one connection pauses between two
//! requests, the other connections speed up and then overestimate their share of the link. Even four connections
//! therefore keep the queue full.
//!
//! A sender may have no more bytes in flight than the receiver's window allows. So a smaller window slows the sender
//! down, as in rLEDBAT (RFC 9840).
//!
//! The limit is updated after each [round](super::round). It is set only if the queue is *deep*, which means that the
//! queue delays packets by 0.75 to 4 round trips.

use super::measurement::count;
use super::round::Signals;

/// Bytes in flight that all connections may have together, as a multiple of the bandwidth-delay product.
///
/// The product (throughput times round-trip time) is just enough to fill the link. The additional bytes keep the link
/// full while one connection waits for a response.
const GAIN: f64 = 1.5;
/// Shortest queue for which the windows are limited, in round trips. The surplus that `GAIN` allows must fit into the
/// queue.
const MIN_QUEUE: f64 = 0.75;
/// Longest queue for which the windows are limited, in round trips.
///
/// BBR keeps about two bandwidth-delay products in flight, so it cannot overflow a deeper queue. If such a queue does
/// overflow, the sender uses another algorithm, which slows down for loss by itself. A limit would then gain little. It
/// would also cause short TCP segments, which cost 0.7 % of the throughput of a slow link.
const MAX_QUEUE: f64 = 4.0;
/// Smallest window of a connection, in bytes. It holds a few segments of the largest size.
const MIN_WINDOW: f64 = 32_768.0;
/// Number of rounds without a limit after other traffic has taken over the link.
const PAUSE_ROUNDS: u32 = 200;

#[derive(Debug, Default)]
pub(super) struct ReceiveWindow {
    /// Bytes in flight that all connections of a download may have together. `None` while there is no limit.
    total: Option<f64>,
    /// Number of remaining rounds in which no limit is set.
    pause: u32,
}

impl ReceiveWindow {
    /// Updates the limit with the measurements of the `last` round.
    ///
    /// `overflows` means that the link is full and loses packets. `capacity` is the link's best throughput, in bytes
    /// per second.
    pub(super) fn on_round(&mut self, last: Signals, overflows: bool, capacity: f64) {
        self.pause = self.pause.saturating_sub(1);

        let is_deep = (last.rtt * MIN_QUEUE..=last.rtt * MAX_QUEUE).contains(&last.queue);
        let starts_limit = self.pause == 0 && overflows && is_deep;
        if self.total.is_some() || starts_limit {
            self.total = Some(capacity.max(last.rate) * last.rtt * GAIN);
        }
    }

    /// Removes the limit, because the load does not fill the link.
    ///
    /// If there is a queue nevertheless (`has_queue`), other traffic causes the queue. No limit is set for a while in
    /// that case, because a limit would only leave more of the link to that traffic.
    pub(super) fn lift(&mut self, has_queue: bool) {
        let was_limited = self.total.take().is_some();
        if was_limited && has_queue {
            self.pause = PAUSE_ROUNDS;
        }
    }

    /// The window of one connection in bytes, if `connections` share the limit. `None` without a limit.
    pub(super) fn per_connection(&self, connections: u32) -> Option<u32> {
        let share = self.total? / f64::from(connections.max(1));
        // `count` rounds up to a whole number.
        Some(count(share.max(MIN_WINDOW)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deep_queue_that_overflows_is_limited_and_not_that_of_others() {
        let round = |queue| Signals { rate: 8e6, rtt: 0.125, queue, ..Signals::default() };
        let mut window = ReceiveWindow::default();
        window.on_round(round(0.05), true, 8e6);
        window.on_round(round(0.2), false, 8e6);
        window.on_round(round(0.6), true, 8e6);
        assert_eq!(window.per_connection(4), None);
        window.on_round(round(0.2), true, 8e6);
        assert_eq!([4, 1000].map(|count| window.per_connection(count)), [Some(375_000), Some(32_768)]);
        window.lift(true);
        let is_limited = |_: &u32| {
            window.on_round(round(0.2), true, 8e6);
            window.per_connection(4).is_some()
        };
        assert_eq!((1..1000).find(is_limited), Some(PAUSE_ROUNDS));
    }
}
