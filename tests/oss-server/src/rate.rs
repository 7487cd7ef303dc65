//! Rate limiter for response bodies. It has one limit for all connections together, one for each connection, and one
//! for a single response.
//!
//! A sender reserves a time slot for one small chunk at a time. Slots are assigned in the order of the requests, so
//! connections share a limit evenly. A chunk contains the data of about 5 ms, so the flow is smooth, and of up to
//! 100 ms among hundreds of responses. [`TokenBucket`] calculates the slots without a clock. [`RateLimiter`] makes senders
//! wait. A new limit takes effect at once, also for senders that are waiting already.

use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::sync::{lock, wait_until};

/// Maximum size of a chunk. It is large enough to keep the overhead of system calls small.
const MAX_CHUNK: u64 = 1 << 20;

/// Number of chunks per second at the full rate.
const CHUNKS_PER_SECOND: u64 = 200;

/// Number of chunks per second of all responses together, from which chunks grow. Each chunk wakes a thread of the server
/// and one of the client, and both share the processors.
const ALL_CHUNKS_PER_SECOND: u64 = 5000;

/// Least number of chunks per second of one response among many.
const MIN_CHUNKS_PER_SECOND: u64 = 10;

/// How long unused time can still be used during a response. This makes up for late wake-ups on a busy machine, so that
/// the mean rate is exact. Time between responses expires at once.
const MAX_BURST: Duration = Duration::from_millis(100);

/// Start of the next time slot of a limit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TokenBucket {
    next: Option<Instant>,
}

impl TokenBucket {
    /// Reserves a slot for `bytes` at `rate` bytes per second. Returns the time from which they may be sent.
    fn reserve(&mut self, rate: u64, bytes: u64, now: Instant) -> Instant {
        if rate == 0 {
            self.next = None;
            return now;
        }
        let earliest = now.checked_sub(MAX_BURST).unwrap_or(now);
        let start = self.next.map_or(now, |next| next.max(earliest));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate);
        self.next = Some(start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX / 4)));
        start
    }

    /// Discards unused time, so that the next slot does not start in the past.
    fn skip_idle(&mut self, now: Instant) {
        self.next = self.next.map(|next| next.max(now));
    }
}

/// Limits of a single connection, and of its current response.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ConnectionLimits {
    connection: TokenBucket,
    reply: TokenBucket,
    /// Limit of the response in bytes per second. 0 means no limit.
    reply_rate: u64,
}

#[derive(Debug, Default)]
struct State {
    shared_rate: u64,
    connection_rate: u64,
    shared: TokenBucket,
    /// Number of running responses.
    replies: u64,
    /// Number of changes. A waiting sender compares it to detect that its slot is invalid.
    generation: u64,
    closed: bool,
}

impl State {
    /// Size of the chunks of a response with this limit of its own. `None` if no limit applies.
    fn chunk(&self, reply_rate: u64) -> Option<u64> {
        let per_second = ALL_CHUNKS_PER_SECOND / self.replies.max(1);
        let (sharers, per_second) = match per_second {
            CHUNKS_PER_SECOND.. => (1, CHUNKS_PER_SECOND),
            fewer => (self.replies, fewer.max(MIN_CHUNKS_PER_SECOND)),
        };
        let rates = [self.shared_rate.div_ceil(sharers), self.connection_rate, reply_rate];
        let slowest = rates.into_iter().filter(|&rate| rate > 0).min()?;
        Some((slowest / per_second).clamp(1, MAX_CHUNK))
    }
}

/// The rate limiter of a server.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    state: Mutex<State>,
    changed: Condvar,
    min_chunk: u64,
}

impl RateLimiter {
    /// Creates a limiter with these limits in bytes per second. 0 means no limit.
    pub(crate) fn new(shared_rate: u64, connection_rate: u64) -> Self {
        Self {
            state: Mutex::new(State { shared_rate, connection_rate, ..State::default() }),
            ..Self::default()
        }
    }

    pub(crate) fn with_min_chunk(self, min_chunk: u64) -> Self {
        Self { min_chunk, ..self }
    }

    /// Changes the limit of all connections together.
    pub(crate) fn set_shared(&self, rate: u64) {
        self.change(|state| state.shared_rate = rate);
    }

    /// Changes the limit of each connection.
    pub(crate) fn set_connection(&self, rate: u64) {
        self.change(|state| state.connection_rate = rate);
    }

    /// Disables all limits for good, and wakes all waiting senders.
    pub(crate) fn close(&self) {
        self.change(|state| state.closed = true);
    }

    /// Starts a response with its own limit in bytes per second. 0 means no limit.
    pub(crate) fn begin_reply(&self, own: &mut ConnectionLimits, rate: u64) {
        let now = Instant::now();
        own.connection.skip_idle(now);
        own.reply = TokenBucket::default();
        own.reply_rate = rate;
        let mut state = lock(&self.state);
        if state.replies == 0 {
            state.shared.skip_idle(now);
        }
        state.replies += 1;
    }

    /// Ends a response.
    pub(crate) fn end_reply(&self) {
        lock(&self.state).replies -= 1;
    }

    /// Waits until some of the `wanted` bytes may be sent. Returns their number, which is at least 1 unless `wanted` is
    /// 0.
    pub(crate) fn acquire(&self, own: &mut ConnectionLimits, wanted: u64) -> u64 {
        let mut state = lock(&self.state);
        loop {
            let limited = state.chunk(own.reply_rate);
            let chunk = limited.unwrap_or(MAX_CHUNK).max(self.min_chunk).min(wanted);
            if state.closed || limited.is_none() {
                return chunk;
            }
            let (now, shared_rate) = (Instant::now(), state.shared_rate);
            let slots = [
                own.connection.reserve(state.connection_rate, chunk, now),
                own.reply.reserve(own.reply_rate, chunk, now),
                state.shared.reserve(shared_rate, chunk, now),
            ];
            let start = slots.into_iter().max().unwrap_or(now);
            let generation = state.generation;
            state = wait_until(&self.changed, state, start, |state| state.generation != generation);
            if state.generation == generation {
                return chunk;
            }
            own.connection = TokenBucket::default();
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        state.shared = TokenBucket::default();
        state.generation += 1;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_bucket_keeps_its_mean_rate_after_late_wakeups() {
        let start = Instant::now();
        let mut bucket = TokenBucket::default();
        assert_eq!(bucket.reserve(1000, 100, start), start);
        assert_eq!(bucket.reserve(1000, 100, start), start + Duration::from_millis(100));
        // The request is 5 ms late, but its slot starts at the regular time, so the next slot is not delayed.
        assert_eq!(
            bucket.reserve(1000, 100, start + Duration::from_millis(205)),
            start + Duration::from_millis(200)
        );
        // The request is a second late, so the slot starts `MAX_BURST` in the past.
        let late = start + Duration::from_millis(1300);
        assert_eq!(bucket.reserve(1000, 100, late), late - MAX_BURST);
        assert_eq!(bucket.reserve(0, 1 << 40, late), late);
    }

    #[test]
    fn many_responses_get_regular_chunks_with_few_wakeups() {
        for (shared_rate, connection_rate, replies, chunk) in [
            (600_000_000, 60_000_000, 8, 300_000),
            (600_000_000, 60_000_000, 100, 120_000),
            (600_000_000, 60_000_000, 1000, 60_000),
            (0, 500_000, 1000, 50_000),
        ] {
            let state = State { shared_rate, connection_rate, replies, ..State::default() };
            assert_eq!(state.chunk(0), Some(chunk), "{state:?}");
        }
    }

    #[test]
    fn rate_limiter_grants_small_chunks_and_wakes_on_changes() {
        let limiter = RateLimiter::new(0, 0);
        let mut own = ConnectionLimits::default();
        assert_eq!(limiter.acquire(&mut own, u64::MAX), MAX_CHUNK);
        limiter.set_shared(200 * 4096);
        assert_eq!(limiter.acquire(&mut own, u64::MAX), 4096);
        limiter.begin_reply(&mut own, 200);
        assert_eq!(limiter.acquire(&mut own, u64::MAX), 1);

        // The next byte would have to wait for a day. It is granted only because the limiter closes.
        let limiter = RateLimiter::new(0, 0);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                let mut own = ConnectionLimits { reply_rate: 1, ..ConnectionLimits::default() };
                own.reply.next = Some(Instant::now() + Duration::from_secs(86_400));
                limiter.acquire(&mut own, 2)
            });
            limiter.close();
            assert_eq!(waiting.join().unwrap(), 1);
        });
    }
}
