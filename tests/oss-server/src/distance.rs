//! Distance between the server and its clients: how long responses and new connections wait.
//!
//! This module only calculates the delays, and `connection` waits. The delay of a response follows from the number of
//! its request, so each run has the same sequence of delays. `rate` limits the speed of connections and of the link.

use std::time::Duration;

use crate::synthetic::random;

/// Seeds of the two random sequences.
const JITTER_SEED: u64 = 1;
const TAIL_SEED: u64 = 2;

/// Delays of a distant store. The default has none.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Distance {
    /// Least time from a request to the head of its response.
    pub latency: Duration,
    /// Each response waits up to this much longer, evenly distributed.
    pub jitter: Duration,
    /// The responses of the slow tail wait this much longer.
    pub tail: Duration,
    /// Share of the responses that are in the slow tail, from 0 to 1.
    pub tail_share: f64,
    /// Number of latencies from the start of a connection until its first request is read. The default is 2: one for
    /// TCP (RFC 9293, 3.5) and one for TLS 1.3 (RFC 8446, 2), which real stores use. The client's connect(2) returns at
    /// once, but a connection that was opened early enough has nothing left to wait for.
    pub handshakes: u32,
}

impl Default for Distance {
    fn default() -> Self {
        Self::of(Duration::ZERO)
    }
}

impl Distance {
    /// A constant latency.
    #[must_use]
    pub const fn of(latency: Duration) -> Self {
        Self { latency, jitter: Duration::ZERO, tail: Duration::ZERO, tail_share: 0.0, handshakes: 2 }
    }

    /// Delay of a new connection.
    pub(crate) fn connection_delay(&self) -> Duration {
        self.latency.saturating_mul(self.handshakes)
    }

    /// Delay of the response to the request with this number.
    pub(crate) fn response_delay(&self, request: u64) -> Duration {
        let is_slow = uniform(TAIL_SEED, request) < self.tail_share;
        let tail = if is_slow { self.tail } else { Duration::ZERO };
        self.latency + self.jitter.mul_f64(uniform(JITTER_SEED, request)) + tail
    }
}

/// The `index`-th number of a random sequence, at least 0 and less than 1.
fn uniform(seed: u64, index: u64) -> f64 {
    let high = u32::try_from(random(seed, index) >> 32).unwrap_or(u32::MAX);
    f64::from(high) / (f64::from(u32::MAX) + 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_have_the_requested_jitter_and_tail() {
        let ms = Duration::from_millis;
        let distance = Distance { jitter: ms(10), tail: ms(500), tail_share: 0.02, ..Distance::of(ms(30)) };
        let delays: Vec<_> = (0..10_000).map(|request| distance.response_delay(request)).collect();
        let count = |from, to| delays.iter().filter(|delay| (ms(from)..ms(to)).contains(*delay)).count();
        let (early, late, slow) = (count(30, 35), count(35, 40), count(530, 540));
        assert_eq!(early + late + slow, delays.len());
        assert!(early.abs_diff(late) < 400 && (150..250).contains(&slow), "{early} {late} {slow}");
        assert_eq!(distance.connection_delay(), ms(60));
        assert_eq!(Distance::default().response_delay(7), Duration::ZERO);
    }
}
