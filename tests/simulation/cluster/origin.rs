//! Simulated path from the origin, with fair sharing of its bandwidth. All blocks that are on the path at the same
//! time get equal shares, as connections do, and none is faster than a connection. Since all blocks have the same
//! length, they end in the order in which they began. Part of [`super::Simulation`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Links;

/// Transfer of a block from the origin.
pub(super) struct OriginTransfer {
    pub(super) to: usize,
    pub(super) lookup: u64,
    /// Earliest time at which the link of the receiver can have taken in the block.
    pub(super) taken_in: Instant,
    /// Value of `Origin::sent` at which the transfer ends.
    pub(super) end: f64,
}

pub(super) struct Origin {
    blocks: VecDeque<OriginTransfer>,
    /// Blocks that one transfer since the start of the run would have sent, and the time of this value.
    sent: f64,
    at: Instant,
    /// Number of changes of the transfers.
    pub(super) change: u64,
}

impl Origin {
    pub(super) fn new(begin: Instant) -> Self {
        Self { blocks: VecDeque::new(), sent: 0.0, at: begin, change: 0 }
    }

    /// Time that one block takes with the current number of transfers.
    fn each(&self, links: &Links) -> Duration {
        let all = u32::try_from(self.blocks.len()).unwrap_or(u32::MAX);
        (links.origin * all).max(links.connection)
    }

    /// Number of blocks on the path.
    pub(super) fn transfers(&self) -> usize {
        self.blocks.len()
    }

    /// Blocks that one transfer since the start of the run would have sent by now.
    pub(super) fn progress(&self, links: &Links, now: Instant) -> f64 {
        let more = (now - self.at).div_duration_f64(self.each(links));
        self.sent + if self.blocks.is_empty() { 0.0 } else { more }
    }

    fn settle(&mut self, links: &Links, now: Instant) {
        (self.sent, self.at) = (self.progress(links, now), now);
    }

    pub(super) fn begin(&mut self, block: OriginTransfer, links: &Links, now: Instant) {
        self.settle(links, now);
        self.blocks.push_back(OriginTransfer { end: self.sent + 1.0, ..block });
        self.change += 1;
    }

    /// Time at which the next transfer ends.
    pub(super) fn next(&self, links: &Links) -> Option<Instant> {
        let left = (self.blocks.front()?.end - self.sent).max(0.0);
        Some(self.at + self.each(links).mul_f64(left))
    }

    /// Removes the transfers that have ended.
    pub(super) fn end(&mut self, links: &Links, now: Instant) -> Vec<OriginTransfer> {
        self.settle(links, now);
        self.change += 1;
        // Times are rounded to nanoseconds.
        let ended = self.blocks.iter().take_while(|block| block.end <= self.sent + 1e-6).count();
        self.blocks.drain(..ended).collect()
    }
}
