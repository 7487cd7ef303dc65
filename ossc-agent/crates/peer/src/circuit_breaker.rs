//! Limits the harm that a failing peer does to a download.
//!
//! Each peer is responsible for reading some blocks from the origin. The other peers get those blocks from it. If a
//! peer fails, two limits apply:
//! - A [circuit breaker](ossc_flow::CircuitBreaker) pauses the requests to that peer for a while.
//! - A *budget* limits how many of that peer's blocks this node reads from the origin instead. Otherwise all nodes
//!   would turn to the origin at once.
//!
//! This module reads no clock: the caller passes the time.

use std::time::{Duration, Instant};

use ossc_base::Backoff;
use ossc_flow::{CircuitBreaker, TokenBucket, transfer_time};

/// The initial state of a peer's breaker.
///
/// A failure pauses requests to the peer for 1 s. Each further failure doubles the pause, up to 30 s. After 5
/// consecutive failures, which is about 15 s without any success, the peer is no longer made responsible for any
/// blocks.
pub(super) const CLOSED_BREAKER: CircuitBreaker =
    CircuitBreaker::new(Backoff::new(Duration::from_secs(1), Duration::from_secs(30)), 5);

/// Budget of bytes that a node may read from the origin in place of another node.
///
/// The budget is 1 % of the model's size. So even if all N nodes use up their budgets, the extra reads are N % of the
/// model, and not N whole models. The budget refills slowly, so that a load can finish even if no peer delivers
/// anything.
#[derive(Debug)]
pub struct OriginFallbackBudget {
    capacity: u64,
    bucket: TokenBucket,
}

/// How long an empty budget takes to refill.
const REFILL: Duration = Duration::from_secs(60);

impl OriginFallbackBudget {
    /// Creates the budget for a model of `load` bytes. The budget always has room for one block of `block` bytes.
    #[must_use]
    pub fn new(load: u64, block: u64, now: Instant) -> Self {
        Self { capacity: (load / 100).max(block), bucket: TokenBucket::new(REFILL, now) }
    }

    /// Takes `bytes` from the budget, if it has that many.
    pub fn try_acquire(&mut self, bytes: u64, now: Instant) -> bool {
        // The bucket counts time instead of bytes. A full bucket holds `REFILL`, which stands for `capacity` bytes. So
        // the cost of `bytes` is `REFILL * bytes / capacity`, and `transfer_time` performs the division.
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
