//! Tracks which other nodes have which blocks of the model's files.
//!
//! Peers announce their downloaded blocks to each other. A peer that has a block is a *holder* of the block, and this
//! node can fetch the block from it. Peers identify a file by its `ObjectId`, whereas a `FileId` is the file's index on
//! this node.
//!
//! To compare the progress of two nodes, imagine all files concatenated in the order in which they are loaded. A byte
//! offset in that sequence is a *position*.
//!
//! This module does no I/O, and is part of [`crate::scheduler::PeerScheduler`].

use std::collections::{BTreeSet, HashMap};

use super::{BlockId, NodeIndex};
use crate::id::ObjectId;
use ossc_base::{BlockIndex, FileId, Layout};

/// Files of the load.
pub(crate) struct SharedFiles {
    files: Vec<SharedFile>,
    by_object: HashMap<ObjectId, FileId>,
    /// A counter that is incremented whenever a peer is added to or removed from the `sharers` of any file. Other
    /// modules use it to notice such a change.
    pub(crate) generation: u64,
}

/// A file that is shared with peers.
struct SharedFile {
    object: ObjectId,
    layout: Layout,
    /// The position of the file's first byte, which is the total size of all earlier files.
    start: u64,
    /// A bit matrix of which peer has which block, with one row for each block and one bit for each node. The bits of
    /// one block are adjacent, so finding the block's holders reads only one place in memory.
    holders: Vec<u64>,
    /// Number of 64-bit words in a row of `holders`.
    words_per_row: usize,
    /// Peers that load or have this version of the file.
    sharers: BTreeSet<NodeIndex>,
}

/// The progress of a node's load.
#[derive(Default)]
pub(crate) struct LoadProgress {
    /// Whether the node loads any of this node's files.
    pub(crate) has_shared_files: bool,
    /// Whether every file that the node announces is complete there. A node that also announces files which this node
    /// does not load never counts as complete.
    pub(crate) is_complete: bool,
    /// Position of the first block that the node lacks, among the files that both nodes load. If it lacks none, this is
    /// the end of the last such file.
    pub(crate) frontier: u64,
}

impl SharedFiles {
    /// `files` are in the order in which they are loaded.
    pub(crate) fn new(files: Vec<(ObjectId, Layout)>) -> Self {
        let by_object = (0..).zip(&files).map(|(number, (object, _))| (*object, FileId(number))).collect();

        let mut start = 0;
        let next_file = |(object, layout): (ObjectId, Layout)| {
            // Rows start with one word, which is enough for 64 nodes. `set_available` widens them when needed.
            let holders = vec![0; layout.block_count() as usize];
            let file =
                SharedFile { object, layout, start, holders, words_per_row: 1, sharers: BTreeSet::new() };
            start += layout.size();
            file
        };
        Self { files: files.into_iter().map(next_file).collect(), by_object, generation: 0 }
    }

    /// Number of blocks of each file.
    pub(crate) fn block_counts(&self) -> impl Iterator<Item = u32> + '_ {
        self.files.iter().map(|file| file.layout.block_count())
    }

    /// Bytes of all files.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.files.last().map_or(0, |file| file.start + file.layout.size())
    }

    /// Largest block size of any file, in bytes.
    pub(crate) fn max_block_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.layout.block_size().bytes()).max().unwrap_or(0)
    }

    /// Returns the local id of the file that peers know as `object`.
    pub(crate) fn find(&self, object: ObjectId) -> Option<FileId> {
        self.by_object.get(&object).copied()
    }

    /// Returns the id by which peers know `file`.
    pub(crate) fn object(&self, file: FileId) -> Option<ObjectId> {
        self.files.get(file.index()).map(|file| file.object)
    }

    /// Position of a block, which is the number of bytes before the block in all files.
    pub(crate) fn position(&self, (file, block): BlockId) -> u64 {
        self.files.get(file.index()).map_or(0, |file| file.position(block))
    }

    /// Block size of a file, in bytes. For an unknown file it is 1, so that callers can divide by it.
    pub(crate) fn block_bytes(&self, file: FileId) -> u64 {
        self.files.get(file.index()).map_or(1, |file| file.layout.block_size().bytes())
    }

    /// Length of a block in bytes, or 0 if the block does not exist.
    pub(crate) fn len(&self, (file, block): BlockId) -> u64 {
        self.files.get(file.index()).map_or(0, |file| file.layout.range_of(block).len())
    }

    /// Returns all peers that have the block. That includes peers that cannot be asked at the moment, for example
    /// because they have left.
    pub(crate) fn holders(&self, (file, block): BlockId) -> impl Iterator<Item = NodeIndex> + '_ {
        let file = self.files.get(file.index());
        let row = file.and_then(|file| file.holders.chunks(file.words_per_row).nth(block.0 as usize));
        // Pair each word with the index of the node that its lowest bit stands for: 0, 64, 128 and so on. Each set bit
        // is then an offset from that index.
        let words = (0..).step_by(64).zip(row.unwrap_or_default());
        words.flat_map(|(first, word)| set_bits(*word).map(move |bit| NodeIndex(first + bit)))
    }

    /// Whether a node loads or has this version of a file. Only such a node can read the file's blocks from the store
    /// for other nodes.
    pub(crate) fn is_shared_with(&self, file: FileId, node: NodeIndex) -> bool {
        node == NodeIndex::ME || self.files.get(file.index()).is_some_and(|file| file.sharers.contains(&node))
    }

    /// Records whether a node has a block.
    pub(crate) fn set_available(&mut self, (file, block): BlockId, node: NodeIndex, has_block: bool) {
        if let Some(file) = self.files.get_mut(file.index()) {
            file.set_available(block, node, has_block);
        }
    }

    /// Replaces the record of which blocks a node has, and returns the node's progress. `announced` has one bitmap of
    /// blocks for each of the node's files.
    pub(crate) fn replace_blocks(
        &mut self,
        node: NodeIndex,
        announced: Vec<(ObjectId, Vec<u64>)>,
    ) -> LoadProgress {
        let announced: HashMap<_, _> = announced.into_iter().collect();
        let mut complete_files = 0;
        let mut first_missing = None;
        // The end position of the last file that both nodes load.
        let mut shared_end = None;

        for file in &mut self.files {
            let words = announced.get(&file.object);
            let has_changed =
                if words.is_some() { file.sharers.insert(node) } else { file.sharers.remove(&node) };
            if has_changed {
                self.generation += 1;
            }

            // The node no longer announces this file, so forget its blocks.
            let Some(words) = words else {
                for block in file.layout.blocks() {
                    file.set_available(block, node, false);
                }
                continue;
            };

            let missing = file.apply_bitmap(node, words);
            if missing.is_none() {
                complete_files += 1;
            }
            first_missing = first_missing.or(missing);
            shared_end = Some(file.start + file.layout.size());
        }

        LoadProgress {
            has_shared_files: shared_end.is_some(),
            is_complete: complete_files > 0 && complete_files == announced.len(),
            frontier: first_missing.or(shared_end).unwrap_or(0),
        }
    }
}

impl SharedFile {
    fn position(&self, block: BlockIndex) -> u64 {
        self.start + u64::from(block.0) * self.layout.block_size().bytes()
    }

    /// Records which blocks a node holds. `words` has one bit per block.
    ///
    /// Returns the position of the first block that the node lacks, or `None` if it has the whole file.
    fn apply_bitmap(&mut self, node: NodeIndex, words: &[u64]) -> Option<u64> {
        let mut first_missing = None;
        for block in self.layout.blocks() {
            let word = words.get(block.0 as usize / 64);
            let mask = 1_u64 << (block.0 % 64);
            let has_block = word.is_some_and(|word| *word & mask != 0);
            self.set_available(block, node, has_block);
            if !has_block && first_missing.is_none() {
                first_missing = Some(self.position(block));
            }
        }
        first_missing
    }

    fn set_available(&mut self, block: BlockIndex, NodeIndex(node): NodeIndex, has_block: bool) {
        let word = usize::from(node / 64);
        let bit = 1 << (node % 64);

        // Widen all rows if they have no word for this node yet.
        if word >= self.words_per_row {
            let padding = vec![0; word + 1 - self.words_per_row];
            self.holders =
                self.holders.chunks(self.words_per_row).flat_map(|row| [row, &padding].concat()).collect();
            self.words_per_row = word + 1;
        }

        if let Some(word) = self.holders.get_mut(block.0 as usize * self.words_per_row + word) {
            *word = if has_block { *word | bit } else { *word & !bit };
        }
    }
}

/// The indexes of the set bits, the lowest first.
fn set_bits(mut word: u64) -> impl Iterator<Item = u16> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }
        let bit = u16::try_from(word.trailing_zeros()).ok()?;
        // This clears the lowest set bit.
        word &= word - 1;
        Some(bit)
    })
}

#[cfg(test)]
mod tests {
    use ossc_base::BlockSize;

    use super::*;

    /// Two files, of 3 blocks and of 2.5 blocks, and the block size.
    fn files() -> (SharedFiles, u64) {
        let layout = |size| Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap();
        let size = BlockSize::MIN_AUTOMATIC.bytes();
        (SharedFiles::new(vec![(object(1), layout(3 * size)), (object(2), layout(5 * size / 2))]), size)
    }

    fn object(id: u8) -> ObjectId {
        ObjectId::from_bytes([id; 16])
    }

    #[test]
    fn positions_continue_over_all_files() {
        let (files, size) = files();
        let last = (FileId(1), BlockIndex(2));
        assert_eq!((files.position(last), files.len(last)), (5 * size, size / 2));
        assert_eq!((files.total_bytes(), files.max_block_bytes()), (11 * size / 2, size));
        assert_eq!(files.find(object(2)), Some(FileId(1)));
        assert_eq!((files.object(FileId(2)), files.len((FileId(2), BlockIndex(0)))), (None, 0));
    }

    #[test]
    fn files_that_a_node_does_not_load_are_not_missing() {
        let (mut files, size) = files();
        let other = (object(3), vec![u64::MAX]);
        for (announced, frontier, is_complete) in [
            (vec![(object(1), vec![7])], 3 * size, true),
            (vec![(object(2), vec![1])], 4 * size, false),
            // Surplus bits do not count.
            (vec![(object(1), vec![u64::MAX; 2]), (object(2), vec![7])], 11 * size / 2, true),
            (vec![(object(1), vec![7]), other.clone()], 3 * size, false),
            (vec![other], 0, false),
        ] {
            let progress = files.replace_blocks(NodeIndex(1), announced);
            assert_eq!((progress.frontier, progress.is_complete), (frontier, is_complete));
        }
    }

    #[test]
    fn announced_blocks_replace_the_earlier_ones() {
        let (mut files, _) = files();
        let (first, last) = ((FileId(0), BlockIndex(0)), (FileId(0), BlockIndex(2)));
        let nodes = [1, 63, 64, 300].map(NodeIndex);
        for node in nodes {
            files.replace_blocks(node, vec![(object(1), vec![1])]);
        }
        assert!(files.holders(first).eq(nodes) && files.holders(last).next().is_none());
        files.replace_blocks(nodes[1], vec![(object(1), vec![4])]);
        files.replace_blocks(nodes[3], vec![]);
        assert!(files.holders(first).eq([nodes[0], nodes[2]]) && files.holders(last).eq([nodes[1]]));
        files.set_available(last, nodes[3], true);
        files.set_available((FileId(0), BlockIndex(3)), nodes[3], true);
        assert!(files.holders(last).eq([nodes[1], nodes[3]]));
    }
}
