//! Decides which node downloads each block of a model for the whole cluster.
//!
//! When several nodes load the same model, only one of them should read each block from the origin. That node is the
//! block's *owner*, and the other nodes fetch the block from their peers. Two *backups* step in if the owner fails.
//!
//! The nodes are ranked for each block by weighted rendezvous hashing. Every node computes the same ranks from the same
//! list of nodes, so the nodes need not negotiate. When a node joins or leaves, only the blocks that it gains or loses
//! change their owner.
//!
//! A node's score for a block is `-weight / ln(u)`, where `u` is a hash of the node and the block, mapped to (0, 1].
//! The highest score wins. With this formula, a node's chance to win is proportional to its weight, so a node of
//! twice the weight owns twice as many blocks (Schindelhauer and Schomaker, "Weighted distributed hash tables", SPAA
//! 2005).
//!
//! With a small model, one node would by chance own far more blocks than the others, and all nodes would wait for it.
//! For a small model, the number of blocks that a node may own is therefore *bounded* by its *share*, which is
//! proportional to its weight. Once a node owns its share, further blocks go to the next node in rank (Mirrokni, Thorup
//! and Zadimoghaddam, "Consistent hashing with bounded loads", SODA 2018).

use std::collections::BTreeMap;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::id::{Name, NodeIndex, ObjectId};
use ossc_base::BlockIndex;

/// Number of ranks for each block: the owner and two backups.
pub(super) const RANKS: usize = 3;

/// Largest average number of blocks per node for which ownership is bounded by shares.
///
/// With more blocks, the random differences even out: a node rarely exceeds its share by more than an eighth.
const MAX_BOUNDED_SHARE: usize = 256;
/// Largest number of nodes for which ownership is bounded by shares.
///
/// The bound has a cost: a node that joins or leaves changes all shares, so blocks also move between the other nodes.
/// Until all nodes know of the change, they disagree about the owners of those blocks, and read them twice. That period
/// is longer in a larger cluster.
const MAX_BOUNDED_NODES: usize = 16;

/// The nodes responsible for reading a block from the origin, the owner first. With fewer nodes, the last ranks are
/// `None`.
pub(super) type Ranks = [Option<NodeIndex>; RANKS];

/// Node that can own blocks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Candidate {
    /// Hash of the node's name, the same on every node.
    pub(super) key: u64,
    /// Network speed, in any unit that all nodes share. A node with weight 0 owns nothing.
    pub(super) weight: f64,
    pub(super) node: NodeIndex,
}

impl Candidate {
    pub(super) fn new(name: &Name, weight: f64, node: NodeIndex) -> Self {
        Self { key: xxh3_64(name.as_str().as_bytes()), weight, node }
    }

    fn score(&self, block: &[u8]) -> f64 {
        let hash = xxh3_64_with_seed(block, self.key);
        // Map the hash to (0, 1]. The shift keeps 53 bits, which is the precision of an f64. Adding 1 excludes 0, whose
        // logarithm is not finite.
        #[expect(clippy::cast_precision_loss, reason = "a number below 2^53 is exact")]
        let uniform = ((hash >> 11) + 1) as f64 / (1u64 << 53) as f64;
        -self.weight / uniform.ln()
    }
}

/// Returns the [`RANKS`] candidates with the highest scores for a block, the highest first.
pub(super) fn ranks(candidates: &[Candidate], object: ObjectId, block: BlockIndex) -> Ranks {
    let id = [&object.bytes()[..], &block.0.to_le_bytes()].concat();

    let mut best = [None; RANKS];
    for candidate in candidates.iter().filter(|candidate| candidate.weight > 0.0) {
        // The tuples are compared by score first. Equal scores are all but impossible. If they occur, the key decides,
        // which gives the same result on every node.
        let mut next = Some((candidate.score(&id), candidate.key, candidate.node));
        // Insert the candidate into the sorted array. Each entry that it displaces moves down by one rank. An empty
        // slot is `None`, which compares as less than any candidate.
        for slot in &mut best {
            if next > *slot {
                std::mem::swap(&mut next, slot);
            }
        }
    }
    best.map(|slot| slot.map(|(.., node)| node))
}

/// An object whose blocks are placed on nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlacedObject {
    pub(super) object: ObjectId,
    /// Number of its blocks.
    pub(super) blocks: u32,
}

/// Computes the ranks of all blocks of a model, such that no node owns more than its share.
///
/// The result is indexed by file, and then by block.
/// Returns `None` if the model or the cluster is too large for the bound to apply.
pub(super) fn bounded_ranks(candidates: &[Candidate], files: &[PlacedObject]) -> Option<Vec<Vec<Ranks>>> {
    let blocks = files.iter().map(|file| file.blocks as usize).fold(0, usize::saturating_add);
    if blocks > MAX_BOUNDED_SHARE * candidates.len() || candidates.len() > MAX_BOUNDED_NODES {
        return None;
    }

    // Sort by key, so that every node adds the weights in the same order. A floating-point sum depends on that order.
    let mut with_room = candidates.to_vec();
    with_room.sort_by_key(|candidate| candidate.key);
    let total_weight: f64 = with_room.iter().map(|candidate| candidate.weight).sum();
    // `room` is how many more blocks each node may own. `with_room` lists the nodes that are not full yet.
    let mut room: BTreeMap<NodeIndex, f64> = with_room
        .iter()
        .map(|candidate| (candidate.node, blocks as f64 * candidate.weight / total_weight))
        .collect();

    // Computes the ranks of one block, and subtracts the block from its owner's room.
    let mut place = |object, block| {
        let mut best = ranks(candidates, object, block);
        let has_room = |node: &NodeIndex| room.get(node).is_some_and(|room| *room > 0.0);
        // The owner is the highest of the block's three ranked nodes that still has room. If all three are full, rank
        // only the nodes that have room, and take the first.
        let ranked_with_room = best.into_iter().flatten().find(has_room);
        let owner = ranked_with_room.or_else(|| ranks(&with_room, object, block)[0]);

        // Move the owner to the front. The nodes that ranked above the owner become its backups: with the owner `C`,
        // the ranks `A B C` become `C A B`. An owner from outside of the ranks displaces the last node.
        let owner_rank = best.iter().position(|node| *node == owner).unwrap_or(RANKS - 1);
        if let Some(node) = owner
            && let Some(room) = room.get_mut(&node)
            && let Some(moved) = best.get_mut(..=owner_rank)
        {
            moved.rotate_right(1);
            best[0] = owner;
            *room -= 1.0;
            with_room.retain(|candidate| candidate.node != node || *room > 0.0);
        }
        best
    };

    let place_file = |&PlacedObject { object, blocks }| {
        (0..blocks).map(|block| place(object, BlockIndex(block))).collect()
    };
    Some(files.iter().map(place_file).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(weights: &[f64]) -> Vec<Candidate> {
        let candidate = |(number, weight): (u16, &f64)| {
            Candidate::new(&format!("node-{number}").parse().unwrap(), *weight, NodeIndex(number))
        };
        (0..).zip(weights).map(candidate).collect()
    }

    #[test]
    fn blocks_are_shared_by_weight() {
        let nodes = nodes(&[1.0, 1.0, 2.0, 0.0]);
        let object = ObjectId::from_bytes([7; 16]);
        let owners: Vec<_> = (0..8000).map(|block| ranks(&nodes, object, BlockIndex(block))[0]).collect();
        for (node, expected) in [(0, 2000), (1, 2000), (2, 4000), (3, 0)] {
            let count = owners.iter().filter(|owner| **owner == Some(NodeIndex(node))).count();
            assert!(count.abs_diff(expected) <= expected * 15 / 100, "node {node}: {count}");
        }
        assert_eq!(ranks(&[], object, BlockIndex(0)), [None; RANKS]);
    }

    #[test]
    fn no_node_owns_more_than_its_share_of_a_small_model() {
        let mut nodes = nodes(&[1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 2.0, 0.0]);
        let files =
            [1, 2, 3, 4].map(|id| PlacedObject { object: ObjectId::from_bytes([id; 16]), blocks: 38 });
        let bounded = bounded_ranks(&nodes, &files).unwrap();
        let owned = |node| bounded.iter().flatten().filter(|ranks| ranks[0] == Some(NodeIndex(node))).count();
        assert_eq!((0..8).map(owned).collect::<Vec<_>>(), [19, 19, 19, 19, 19, 19, 38, 0]);
        let plain = files
            .iter()
            .flat_map(|file| (0..file.blocks).map(|block| ranks(&nodes, file.object, BlockIndex(block))));
        let mut moved = 0;
        for (bounded, plain) in bounded.iter().flatten().zip(plain) {
            assert!(bounded.contains(&plain[0]) && bounded[1..].iter().all(|backup| *backup != bounded[0]));
            moved += usize::from(*bounded != plain);
        }
        assert!((1..30).contains(&moved), "{moved} blocks have moved");
        nodes.reverse();
        assert_eq!(bounded_ranks(&nodes, &files), Some(bounded));
        assert_eq!(bounded_ranks(&nodes, &[PlacedObject { blocks: 4000, ..files[0] }]), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn only_the_blocks_of_a_removed_node_move(count in 2usize..60, gone in 0usize..60, seed in any::<u8>()) {
            let gone = gone % count;
            let all = nodes(&vec![1.0; count]);
            let mut rest = all.clone();
            rest.remove(gone);
            let object = ObjectId::from_bytes([seed; 16]);
            let mut moved = 0;
            for block in (0..3200).map(BlockIndex) {
                let (before, after) = (ranks(&all, object, block), ranks(&rest, object, block));
                if before[0] == Some(all[gone].node) {
                    moved += 1;
                    // The first backup becomes the owner.
                    prop_assert_eq!(after[0], before[1]);
                } else {
                    prop_assert_eq!(after[0], before[0]);
                }
            }
            // About 1/n of the blocks. By Bernstein's inequality, an even hash exceeds this with a probability below e^-21.
            let share = 3200.0 / f64::from(u32::try_from(count).unwrap());
            let limit = share + 7.0 + (49.0 + 42.0 * share).sqrt();
            prop_assert!(f64::from(moved) < limit, "{} of 3200 moved, n = {}", moved, count);
        }

        #[test]
        fn ranks_do_not_depend_on_the_order_of_members(count in 1usize..20, turn in 0usize..20) {
            let all = nodes(&vec![3.0; count]);
            let mut turned = all.clone();
            turned.rotate_left(turn % count);
            for block in (0..50).map(BlockIndex) {
                let object = ObjectId::from_bytes([1; 16]);
                prop_assert_eq!(ranks(&all, object, block), ranks(&turned, object, block));
            }
        }
    }
}
