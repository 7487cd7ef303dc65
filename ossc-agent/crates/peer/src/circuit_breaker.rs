//! A circuit breaker for each peer, and a budget for extra origin reads.
//!
//! The breaker decides whether a peer is worth asking. The budget limits how much a node reads from the origin in place
//! of another node. Pure: the caller passes the time.

use std::time::{Duration, Instant};

use ossc_base::Backoff;
use ossc_flow::{CircuitBreaker, TokenBucket, transfer_time};

/// The initial state of a peer's breaker. A failure pauses requests for 1 s, and each further one for twice as long, up
/// to 30 s. After 5 consecutive failures, about 15 s without any success, the peer no longer owns blocks.
pub(super) const CLOSED_BREAKER: CircuitBreaker =
    CircuitBreaker::new(Backoff::new(Duration::from_secs(1), Duration::from_secs(30)), 5);

/// Budget of bytes that a node may read from the origin in place of another node: 1 % of the load, so that failures
/// among N nodes cost N % of the model and not N models. It refills slowly, so that a load always ends.
#[derive(Debug)]
pub struct OriginFallbackBudget {
    capacity: u64,
    bucket: TokenBucket,
}

/// How long an empty budget takes to refill.
const REFILL: Duration = Duration::from_secs(60);

impl OriginFallbackBudget {
    /// Budget for a load of this size, enough for one block at least.
    #[must_use]
    pub fn new(load: u64, block: u64, now: Instant) -> Self {
        Self { capacity: (load / 100).max(block), bucket: TokenBucket::new(REFILL, now) }
    }

    /// Takes `bytes` from the budget, if it has that many.
    pub fn try_acquire(&mut self, bytes: u64, now: Instant) -> bool {
        self.bucket.try_acquire(transfer_time(bytes * REFILL.as_secs(), self.capacity), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_one_percent_and_comes_back_slowly() {
        let start = Instant::now();
        let mut budget = OriginFallbackBudget::new(1000, 4, start);
        assert!(
            budget.try_acquire(4, start) && budget.try_acquire(6, start) && !budget.try_acquire(1, start)
        );
        assert!(!budget.try_acquire(6, start + REFILL / 2) && budget.try_acquire(5, start + REFILL / 2));
        assert!(!budget.try_acquire(11, start + REFILL * 10));
        assert!(OriginFallbackBudget::new(10, 4, start).try_acquire(4, start));
    }
}
