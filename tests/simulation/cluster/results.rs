//! Results of a simulation run. They are used by the tests and for the table of `cargo xtask cluster --simulate`.
//! Part of [`Simulation`].

use std::time::Duration;

use super::{SimulatedNode, Simulation};

impl Simulation {
    /// Number of nodes that have all blocks.
    pub(crate) fn finished(&self) -> usize {
        self.nodes.iter().filter(|node| node.finished.is_some()).count()
    }

    /// Number of blocks read from the origin.
    pub(crate) fn origin_reads(&self) -> u32 {
        self.origin_reads
    }

    /// Most blocks that the origin has sent at a time.
    pub(crate) fn peak_transfers(&self) -> usize {
        self.peak_transfers
    }

    /// Number of requests that the origin has throttled.
    #[cfg(test)]
    pub(crate) fn throttled(&self) -> u32 {
        self.throttled
    }

    /// Duration of the load on each node, without dead and slow nodes.
    pub(crate) fn took(&self) -> Vec<Duration> {
        let took = |node: &SimulatedNode| Some(node.finished? - node.began?);
        self.ordinary_nodes().filter_map(took).collect()
    }

    /// Time until a reader has read the first `blocks` blocks in order, as fast as a node takes blocks in.
    pub(crate) fn read_until(&self, blocks: u32) -> Vec<Duration> {
        let read = |node: &SimulatedNode| {
            let began = node.began?;
            let mut at = began;
            for received_at in node.received_at.iter().take(blocks as usize) {
                at = (at + self.config.links.down)
                    .max(self.begin + Duration::from_micros((*received_at).into()));
            }
            Some(at - began)
        };
        self.ordinary_nodes().filter_map(read).collect()
    }

    /// The nodes that are neither dead nor slow.
    fn ordinary_nodes(&self) -> impl Iterator<Item = &SimulatedNode> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter(|(number, node)| !self.is_slow(*number) && node.died.is_none()).map(|(_, node)| node)
    }
}
