//! Read-only view of a load: the state of each block and of the connections. `status` reads it. Nothing here affects
//! the load.

use ossc_base::BlockIndex;

/// State of a block, and the source of a ready one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockState {
    /// Missing, and not being fetched yet.
    Missing,
    /// Being fetched.
    Fetching,
    /// Ready since the start of the agent.
    AtStart,
    /// Fetched from the object store.
    Origin,
    /// Fetched from a peer.
    Peer,
    /// Read from the copy on a disk.
    Copy,
}

/// Sources of the ready blocks of a file.
#[derive(Debug, Default)]
pub(super) struct BlockSources {
    /// One bit per block, as in `ReadyMap::snapshot`.
    at_start: Vec<u64>,
    from_peers: Vec<u64>,
    from_copy: Vec<u64>,
}

impl BlockSources {
    /// Sources of a file with these blocks ready at start.
    pub(super) fn new(at_start: Vec<u64>) -> Self {
        let none = vec![0; at_start.len()];
        Self { at_start, from_peers: none.clone(), from_copy: none }
    }

    /// Records that a peer sent this block.
    pub(super) fn set_from_peer(&mut self, block: BlockIndex) {
        if let Some(word) = self.from_peers.get_mut(word_of(block)) {
            *word |= bit_of(block);
        }
    }

    /// Records that this block came from the copy on a disk.
    pub(super) fn set_from_copy(&mut self, block: BlockIndex) {
        if let Some(word) = self.from_copy.get_mut(word_of(block)) {
            *word |= bit_of(block);
        }
    }

    /// Clears the source of a block, which is missing again.
    pub(super) fn clear(&mut self, block: BlockIndex) {
        for words in [&mut self.at_start, &mut self.from_peers, &mut self.from_copy] {
            if let Some(word) = words.get_mut(word_of(block)) {
                *word &= !bit_of(block);
            }
        }
    }

    /// Clears the sources of all blocks, which are missing again.
    pub(super) fn clear_all(&mut self) {
        self.at_start.fill(0);
        self.from_peers.fill(0);
        self.from_copy.fill(0);
    }

    /// Source of a ready block.
    pub(super) fn source_of(&self, block: BlockIndex) -> BlockState {
        let has = |words: &[u64]| words.get(word_of(block)).is_some_and(|word| word & bit_of(block) != 0);
        if has(&self.at_start) {
            BlockState::AtStart
        } else if has(&self.from_peers) {
            BlockState::Peer
        } else if has(&self.from_copy) {
            BlockState::Copy
        } else {
            BlockState::Origin
        }
    }
}

fn word_of(block: BlockIndex) -> usize {
    (block.0 / u64::BITS) as usize
}

fn bit_of(block: BlockIndex) -> u64 {
    1 << (block.0 % u64::BITS)
}

/// Connections to the object store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnectionStats {
    /// Current limit for active connections.
    pub active: u32,
    /// Maximum of that limit.
    pub max: u32,
    /// State of each NIC, in the order of the configuration. If none is configured, one entry for the NICs that the
    /// routing table chooses.
    pub nics: Vec<NicStats>,
}

/// State of one NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NicStats {
    /// Active connections through this NIC.
    pub connections: u32,
    /// False while the NIC is not used, because requests through it failed.
    pub is_up: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_remember_where_they_came_from() {
        let mut sources = BlockSources::new(vec![1, 0]);
        sources.set_from_peer(BlockIndex(64));
        sources.set_from_copy(BlockIndex(65));
        let of = |sources: &BlockSources| [0, 1, 64, 65].map(|block| sources.source_of(BlockIndex(block)));
        use BlockState::{AtStart, Copy, Origin, Peer};
        assert_eq!(of(&sources), [AtStart, Origin, Peer, Copy]);
        sources.clear(BlockIndex(64));
        assert_eq!(of(&sources), [AtStart, Origin, Origin, Copy]);
        sources.clear_all();
        assert_eq!(of(&sources), [Origin; 4]);
    }
}
