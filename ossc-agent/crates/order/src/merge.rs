//! Merges the read orders of several program starts into one download order.
//!
//! The plan is made from the [runs](crate::Run) of earlier starts. A block's *rank* in a run is its index in that run.
//!
//! A run misses some reads, because ossc stops observing a file once the file is complete. But the merge needs a rank
//! for every block in every run. So each run is first filled up with the blocks that only other runs contain. A missing
//! block goes after the block that precedes it in the other runs. For example, the run `A C` becomes `A B C` if another
//! run is `A B`.
//!
//! The plan sorts the blocks by the weighted median of their ranks. Recent runs weigh more. So if a program changes its
//! read order, the plan follows after two runs with the new order. But a single run with a different order does not
//! change the plan if the two runs before it agree.

use std::collections::{HashMap, HashSet};

use super::recorder::AccessStep;
use ossc_base::{BlockIndex, ByteRange, FileId, Layout};

/// Ranges in the order in which readers are likely to need them.
pub type Plan = Vec<(FileId, ByteRange)>;

/// Weights of the runs, newest first. They are chosen to have three properties:
/// - The newest run outweighs any single older run (10 > 7).
/// - The second and third run together outweigh the newest run (12 > 10).
/// - The two newest runs together outweigh all other runs (17 > 10).
const WEIGHTS: [u32; MAX_RUNS] = [10, 7, 5, 3, 2];
/// Maximum number of runs that are stored for each command, that is, for each program that reads the model.
pub(super) const MAX_RUNS: usize = 5;

/// A block, identified by its file and its index in that file.
pub(super) type Block = (FileId, u32);

/// Merges `runs`, which are given newest first, into one plan. `layouts` has the size and the blocks of each file.
///
/// Ranges outside of the files are ignored, and no block is in the plan twice.
#[must_use]
pub fn merge(layouts: &[Layout], runs: &[&[AccessStep]]) -> Plan {
    let runs: Vec<Vec<Block>> = runs.iter().take(MAX_RUNS).map(|run| touched_blocks(layouts, run)).collect();
    // Combine the runs into one list of all blocks, going from the oldest run to the newest. Each run keeps its own
    // order, and gains the blocks that only older runs have.
    let all_blocks = runs.iter().rev().cloned().reduce(|older, newer| insert_missing(newer, &older));
    let Some(all_blocks) = all_blocks else { return Plan::new() };

    // For each block, its rank in each run, together with the weight of that run.
    let mut ranks: HashMap<Block, Vec<(usize, u32)>> = HashMap::new();
    for (run, weight) in runs.into_iter().zip(WEIGHTS) {
        for (rank, block) in insert_missing(run, &all_blocks).into_iter().enumerate() {
            ranks.entry(block).or_default().push((rank, weight));
        }
    }

    let mut order: Vec<(usize, Block)> =
        ranks.into_iter().map(|(block, ranks)| (weighted_median(ranks), block)).collect();
    order.sort_unstable();
    coalesce(layouts, order.into_iter().map(|(_, block)| block))
}

/// Converts blocks to byte ranges, in the same order. If a block directly follows the previous block in the same file,
/// the two are joined into one range.
pub(super) fn coalesce(layouts: &[Layout], order: impl IntoIterator<Item = Block>) -> Plan {
    let mut plan = Plan::new();
    for (file, block) in order {
        let Some(layout) = layouts.get(file.index()) else { continue };
        let range = layout.range_of(BlockIndex(block));

        match plan.last_mut() {
            Some((last_file, last)) if *last_file == file && last.end() == range.start() => {
                *last = ByteRange::new(last.start(), range.end());
            }
            _ => plan.push((file, range)),
        }
    }
    plan
}

/// The blocks of a run, in order of first access.
fn touched_blocks(layouts: &[Layout], run: &[AccessStep]) -> Vec<Block> {
    let mut seen = HashSet::new();
    let mut blocks = Vec::new();
    for step in run {
        let Some(layout) = layouts.get(step.file.index()) else { continue };
        for index in layout.blocks_of(step.range) {
            let block = (step.file, index);
            let is_new = seen.insert(block);
            if is_new {
                blocks.push(block);
            }
        }
    }
    blocks
}

/// Returns `run`, extended by the blocks that only `other` has.
///
/// Each added block goes after its predecessor. The predecessor is the nearest earlier block in `other` that both lists
/// have.
fn insert_missing(run: Vec<Block>, other: &[Block]) -> Vec<Block> {
    let present: HashSet<Block> = run.iter().copied().collect();

    // The missing blocks, grouped by their predecessor. The key `None` collects the blocks without a predecessor, which
    // go to the front.
    let mut missing_after: HashMap<Option<Block>, Vec<Block>> = HashMap::new();
    let mut predecessor = None;
    for &block in other {
        if present.contains(&block) {
            predecessor = Some(block);
        } else {
            missing_after.entry(predecessor).or_default().push(block);
        }
    }

    let mut merged = missing_after.remove(&None).unwrap_or_default();
    for block in run {
        merged.push(block);
        merged.extend(missing_after.remove(&Some(block)).unwrap_or_default());
    }
    merged
}

/// Returns the lowest rank at which the cumulative weight reaches half of the total. Each entry is a rank and its
/// weight.
fn weighted_median(mut ranks: Vec<(usize, u32)>) -> usize {
    ranks.sort_unstable();
    let total: u32 = ranks.iter().map(|(_, weight)| weight).sum();

    let mut cumulative = 0;
    for (rank, weight) in ranks {
        cumulative += weight;
        if 2 * cumulative >= total {
            return rank;
        }
    }
    // Reached only if `ranks` is empty.
    0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use ossc_base::BlockSize;

    const B: u64 = 2 << 20;

    fn layouts() -> Vec<Layout> {
        [12 * B, 0, 9 * B + 5].map(|size| Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap()).to_vec()
    }

    /// A run with one step for each of these blocks of file 0.
    fn run(blocks: &[u64]) -> Vec<AccessStep> {
        let step = |&block: &u64| AccessStep {
            file: FileId(0),
            range: ByteRange::new(block * B, (block + 1) * B),
            at_ms: 0,
        };
        blocks.iter().map(step).collect()
    }

    fn merged(runs: &[&[u64]]) -> Vec<u64> {
        let runs: Vec<_> = runs.iter().map(|blocks| run(blocks)).collect();
        let runs: Vec<&[AccessStep]> = runs.iter().map(Vec::as_slice).collect();
        let plan = merge(&layouts(), &runs);
        plan.iter().flat_map(|(_, range)| range.start() / B..range.end().div_ceil(B)).collect()
    }

    #[test]
    fn recent_runs_count_more_and_one_odd_run_is_outvoted() {
        let (usual, odd): (&[u64], &[u64]) = (&[5, 3, 1, 4], &[1, 4, 3, 5]);
        for (name, runs, expected) in [
            ("none", &[][..], &[][..]),
            ("one", &[usual], usual),
            ("the newer of two", &[odd, usual], odd),
            ("two that agree", &[odd, usual, usual], usual),
            ("a new habit after two runs", &[odd, odd, usual, usual, usual], odd),
            ("no more than the runs kept", &[usual, odd, usual, odd, usual, odd, odd, odd, odd], usual),
        ] {
            assert_eq!(merged(runs), expected, "{name}");
        }
    }

    #[test]
    fn blocks_missing_from_a_run_stay_behind_their_neighbour() {
        assert_eq!(merged(&[&[0, 2, 6], &[0, 1, 2, 3, 6]]), [0, 1, 2, 3, 6]);
        assert_eq!(merged(&[&[6, 0, 2], &[9, 0, 1, 2, 3, 6]]), [9, 6, 0, 1, 2, 3]);
        assert_eq!(merged(&[&[1], &[2], &[3]]), [3, 2, 1]);
    }

    #[test]
    fn adjacent_blocks_become_one_range() {
        let range = |start, end| (FileId(0), ByteRange::new(start * B, end * B));
        assert_eq!(merge(&layouts(), &[&run(&[4, 5, 6, 2, 3, 7])]), [range(4, 7), range(2, 4), range(7, 8)]);
    }

    /// Arbitrary steps, as a forged plan file may have them.
    fn any_run() -> impl Strategy<Value = Vec<AccessStep>> {
        let step = (0..4u32, 0..14 * B, 0..4 * B).prop_map(|(file, start, len)| AccessStep {
            file: FileId(file),
            range: ByteRange::new(start, start + len),
            at_ms: 0,
        });
        prop::collection::vec(step, 0..30)
    }

    fn blocks_of(plan: &Plan) -> Vec<Block> {
        let layouts = layouts();
        let blocks = plan.iter().flat_map(|&(file, range)| {
            assert!(!range.is_empty() && range.end() <= layouts[file.index()].size(), "{file:?} {range}");
            layouts[file.index()].blocks_of(range).map(move |block| (file, block))
        });
        blocks.collect()
    }

    proptest! {
        #[test]
        fn a_plan_has_each_touched_block_once_and_nothing_else(
            runs in prop::collection::vec(any_run(), 0..MAX_RUNS)
        ) {
            let runs: Vec<&[AccessStep]> = runs.iter().map(Vec::as_slice).collect();
            let mut found = blocks_of(&merge(&layouts(), &runs));
            let mut expected: Vec<_> = runs.iter().flat_map(|run| touched_blocks(&layouts(), run)).collect();
            expected.sort_unstable();
            expected.dedup();
            found.sort_unstable();
            prop_assert_eq!(found, expected);
        }

        #[test]
        fn the_same_run_again_changes_nothing(run in any_run(), times in 1..=MAX_RUNS) {
            let once = touched_blocks(&layouts(), &run);
            prop_assert_eq!(blocks_of(&merge(&layouts(), &vec![run.as_slice(); times])), once);
        }
    }
}
