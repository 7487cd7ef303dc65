//! Tracks the blocks that this node is fetching at the moment (blocks *in flight*).
//!
//! A node takes each block from a peer, or from the origin. A block is *urgent* if a reader on this node is waiting to
//! read it.
//!
//! [`crate::scheduler::PeerScheduler`] uses this table to count its requests, and to adapt its timeouts to the time
//! that blocks take. This module does no I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::{BlockId, NodeIndex};
use ossc_base::FileId;

/// Source of a block in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockSource {
    Origin,
    /// A peer. The request is *speculative* if no peer was known to have the block at the time of the request.
    Peer {
        is_speculative: bool,
    },
}

struct InFlightBlock {
    source: BlockSource,
    /// When this node chose to fetch the block.
    since: Instant,
    /// Whether a reader waits for the block.
    urgent: bool,
    /// Peer that was asked last.
    asked: Option<NodeIndex>,
    /// Whether the block is a *continuation*: it arrives through the same origin request as the preceding block. A
    /// continuation does not count as a request of its own.
    is_continuation: bool,
}

/// Blocks in flight, and how long earlier blocks took.
#[derive(Default)]
pub(crate) struct InFlight {
    blocks: HashMap<BlockId, InFlightBlock>,
    /// Number of blocks in flight from the origin, without continuations.
    origin_reads: u32,
    /// Number of blocks in flight from peers that are known to have the block.
    from_holders: u32,
    /// Number of blocks in flight from peers that are asked speculatively.
    speculative: u32,
    /// Moving average of the time that a block takes, from when it is chosen until its fetch ends.
    average_latency: Duration,
    /// Number of fetches that have ended, including the fetches that were given up.
    pub(crate) completed: u64,
}

/// The place of a block in its request. Only first blocks count toward the limits on concurrent requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestPlace {
    First,
    Continuation,
}

impl InFlight {
    /// Number of requests to the origin.
    pub(crate) fn origin_count(&self) -> u32 {
        self.origin_reads
    }

    /// Number of blocks from peers.
    pub(crate) fn peer_count(&self) -> u32 {
        self.from_holders + self.speculative
    }

    /// Number of blocks requested from peers although no peer was known to hold them.
    pub(crate) fn speculative_count(&self) -> u32 {
        self.speculative
    }

    /// Returns the field that counts the blocks in flight from `source`.
    fn counter(&mut self, source: BlockSource) -> &mut u32 {
        match source {
            BlockSource::Origin => &mut self.origin_reads,
            BlockSource::Peer { is_speculative: false } => &mut self.from_holders,
            BlockSource::Peer { is_speculative: true } => &mut self.speculative,
        }
    }

    /// Source of a block, if it is in flight.
    pub(crate) fn source(&self, at: BlockId) -> Option<BlockSource> {
        self.blocks.get(&at).map(|block| block.source)
    }

    /// Records that the fetch of a block begins, or continues from another source.
    pub(crate) fn start(&mut self, at: BlockId, source: BlockSource, now: Instant) {
        self.insert(at, source, RequestPlace::First, now);
    }

    /// Records a block that is read from the origin as part of the preceding block's request.
    pub(crate) fn start_continuation(&mut self, at: BlockId, now: Instant) {
        self.insert(at, BlockSource::Origin, RequestPlace::Continuation, now);
    }

    fn insert(&mut self, at: BlockId, source: BlockSource, place: RequestPlace, now: Instant) {
        let is_continuation = place == RequestPlace::Continuation;
        let previous = self.remove(at);
        // A block that changes its source keeps its start time and its urgency.
        let since = previous.as_ref().map_or(now, |block| block.since);
        let urgent = previous.is_some_and(|block| block.urgent);

        if !is_continuation {
            *self.counter(source) += 1;
        }
        self.blocks.insert(at, InFlightBlock { source, since, urgent, asked: None, is_continuation });
    }

    fn remove(&mut self, at: BlockId) -> Option<InFlightBlock> {
        let block = self.blocks.remove(&at)?;
        if !block.is_continuation {
            *self.counter(block.source) -= 1;
        }
        Some(block)
    }

    /// Marks the in-flight blocks in this range as urgent, because a reader waits for them.
    pub(crate) fn prioritize(&mut self, file: FileId, blocks: &std::ops::Range<u32>) {
        for ((block_file, index), block) in &mut self.blocks {
            if *block_file == file && blocks.contains(&index.0) {
                block.urgent = true;
            }
        }
    }

    /// Whether a reader waits for a block in flight.
    pub(crate) fn is_urgent(&self, at: BlockId) -> bool {
        self.blocks.get(&at).is_some_and(|block| block.urgent)
    }

    /// Records which peer is asked for a block in flight.
    pub(crate) fn set_asked_peer(&mut self, at: BlockId, node: NodeIndex) {
        if let Some(block) = self.blocks.get_mut(&at) {
            block.asked = Some(node);
        }
    }

    /// Whether this node waits for the answer of `node` about a block.
    pub(crate) fn waits_for(&self, at: BlockId, node: NodeIndex) -> bool {
        self.blocks.get(&at).is_some_and(|block| block.asked == Some(node))
    }

    /// The blocks that were requested from peers, each with the peer that was asked last.
    pub(crate) fn asked_peers(&self) -> impl Iterator<Item = (BlockId, NodeIndex)> {
        self.blocks.iter().filter_map(|(at, block)| Some((*at, block.asked?)))
    }

    /// Removes a block that has arrived or was given up, and adds its duration to the average.
    pub(crate) fn finish(&mut self, at: BlockId, now: Instant) {
        let Some(finished) = self.remove(at) else { return };
        let took = now.saturating_duration_since(finished.since);
        // In this exponential moving average, the latest block has a weight of 1/16.
        self.average_latency =
            if self.average_latency.is_zero() { took } else { self.average_latency * 15 / 16 + took / 16 };
        self.completed += 1;
    }

    /// Returns `timeout`, or eight times the average duration of a block if that is longer. On a busy network all
    /// blocks take long, so a fixed timeout would expire even for transfers that work.
    pub(crate) fn scale_timeout(&self, timeout: Duration) -> Duration {
        timeout.max(self.average_latency * 8)
    }
}

#[cfg(test)]
mod tests {
    use ossc_base::BlockIndex;

    use super::*;

    const AT: BlockId = (FileId(0), BlockIndex(7));
    const PEER: BlockSource = BlockSource::Peer { is_speculative: true };

    #[test]
    fn change_of_source_keeps_the_start_and_the_urgency() {
        let (mut in_flight, begin) = (InFlight::default(), Instant::now());
        in_flight.start(AT, PEER, begin);
        in_flight.prioritize(AT.0, &(7..8));
        assert_eq!((in_flight.origin_count(), in_flight.peer_count()), (0, 1));
        in_flight.start(AT, BlockSource::Origin, begin + Duration::from_secs(1));
        assert_eq!((in_flight.origin_count(), in_flight.peer_count()), (1, 0));
        assert!(in_flight.is_urgent(AT));
        in_flight.finish(AT, begin + Duration::from_secs(3));
        in_flight.finish(AT, begin + Duration::from_secs(9));
        assert_eq!((in_flight.origin_count(), in_flight.completed, in_flight.source(AT)), (0, 1, None));
        assert_eq!(in_flight.scale_timeout(Duration::from_secs(5)), Duration::from_secs(24));
        assert_eq!(in_flight.scale_timeout(Duration::from_secs(50)), Duration::from_secs(50));
    }

    #[test]
    fn a_request_for_several_blocks_is_one_read() {
        let (mut in_flight, now, next) = (InFlight::default(), Instant::now(), (AT.0, BlockIndex(8)));
        in_flight.start(AT, BlockSource::Origin, now);
        in_flight.start_continuation(next, now);
        assert_eq!((in_flight.origin_count(), in_flight.source(next)), (1, Some(BlockSource::Origin)));
        [next, AT].into_iter().for_each(|at| in_flight.finish(at, now));
        assert_eq!(in_flight.origin_count(), 0);
    }

    #[test]
    fn only_the_peer_that_was_asked_last_is_waited_for() {
        let (mut in_flight, now) = (InFlight::default(), Instant::now());
        let nodes = [1, 2].map(NodeIndex);
        in_flight.set_asked_peer(AT, nodes[0]);
        assert!(!in_flight.waits_for(AT, nodes[0]), "the block is not in flight");
        in_flight.start(AT, PEER, now);
        nodes.iter().for_each(|node| in_flight.set_asked_peer(AT, *node));
        assert!(!in_flight.waits_for(AT, nodes[0]) && in_flight.waits_for(AT, nodes[1]));
    }
}
