//! Tests of the block scheduler, with tables of cases and a naive model. They check the order of the priorities, the
//! sizes of extents, and that a block is handed out once.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::error::Cause;
use ossc_base::BlockSize;

const BLOCK: u64 = 2 << 20;
/// Request size that never limits an extent.
const UNLIMITED: u64 = u64::MAX;

fn new_scheduler(connections: u32, files: &[u32]) -> BlockScheduler {
    let mut scheduler = BlockScheduler::new(connections);
    for blocks in files {
        let layout = Layout::new(u64::from(*blocks) * BLOCK, BlockSize::MIN_AUTOMATIC).unwrap();
        scheduler.add_file(layout, |_| false);
    }
    scheduler
}

/// All extents that the scheduler hands out, as `priority file:blocks`.
fn take_all(scheduler: &mut BlockScheduler, request_bytes: u64) -> Vec<String> {
    let now = Instant::now();
    std::iter::from_fn(|| scheduler.next(request_bytes, 0, now))
        .map(|(extent, priority)| {
            format!("{} {}:{}..{}", priority.name(), extent.file.0, extent.blocks.start, extent.blocks.end)
        })
        .collect()
}

#[test]
fn demand_beats_planned_beats_background() {
    let mut scheduler = new_scheduler(1, &[4, 4]);
    scheduler.start_background();
    scheduler.request(FileId(1), 0..2, Priority::Planned);
    scheduler.request(FileId(1), 3..4, Priority::Demand);
    scheduler.request(FileId(0), 1..2, Priority::Demand);
    assert_eq!(
        take_all(&mut scheduler, UNLIMITED),
        [
            "demand 1:3..4",
            "demand 0:1..2",
            "planned 1:0..2",
            "background 0:0..1",
            "background 0:2..4",
            "background 1:2..3"
        ]
    );
}

#[test]
fn a_block_is_queued_with_its_most_urgent_priority() {
    let mut scheduler = new_scheduler(1, &[4, 4]);
    assert_eq!(scheduler.queued(), [0, 0, 0]);
    scheduler.start_background();
    scheduler.request(FileId(1), 0..3, Priority::Planned);
    scheduler.request(FileId(1), 2..4, Priority::Demand);
    scheduler.request(FileId(1), 3..4, Priority::Demand);
    assert_eq!(scheduler.queued(), [2, 2, 4]);
    scheduler.next(UNLIMITED, 0, Instant::now()).unwrap();
    assert_eq!(scheduler.queued(), [0, 2, 4]);
}

#[test]
fn readahead_precedes_planned_ranges_and_is_replaced() {
    let mut scheduler = new_scheduler(1, &[9, 4]);
    scheduler.request(FileId(0), 0..9, Priority::Planned);
    scheduler.plan_readahead([(FileId(1), 0..2), (FileId(0), 7..8)]);
    let now = Instant::now();
    assert_eq!(
        scheduler.next(BLOCK, 0, now).unwrap(),
        (Extent { file: FileId(1), blocks: 0..1 }, Priority::Planned)
    );
    scheduler.plan_readahead([(FileId(9), 0..1), (FileId(1), 3..77), (FileId(0), 5..6)]);
    scheduler.request(FileId(0), 8..9, Priority::Demand);
    assert_eq!(
        take_all(&mut scheduler, UNLIMITED),
        ["demand 0:8..9", "planned 1:3..4", "planned 0:5..6", "planned 0:0..5", "planned 0:6..8"]
    );
}

#[test]
fn requests_that_give_way_in_any_order_regain_the_order_of_the_plan() {
    let mut scheduler = new_scheduler(1, &[2, 2, 2, 2]);
    for file in [2, 0, 3, 1] {
        scheduler.request(FileId(file), 0..2, Priority::Planned);
    }
    let began = Instant::now();
    let requests = [0, 1, 2].map(|_| scheduler.next(UNLIMITED, 0, began).unwrap().0);

    for number in [1, 0, 2] {
        scheduler.give_back(&requests[number]);
        scheduler.plan_again(requests[number].clone(), Some(began + Duration::from_secs(number as u64)));
    }
    assert_eq!(
        take_all(&mut scheduler, UNLIMITED),
        ["planned 2:0..2", "planned 0:0..2", "planned 3:0..2", "planned 1:0..2"]
    );
}

#[test]
fn a_mapping_is_served_from_its_start_and_small_reads_overtake_it() {
    let mut scheduler = new_scheduler(4, &[40, 40, 4]);
    scheduler.request(FileId(0), 0..40, Priority::Demand);
    scheduler.request(FileId(1), 0..40, Priority::Demand);
    let now = Instant::now();
    let mut next = || scheduler.next(8 * BLOCK, 0, now).map(|(extent, _)| (extent.file.0, extent.blocks));
    assert_eq!(next(), Some((0, 0..8)));
    assert_eq!(next(), Some((0, 8..16)));
    scheduler.request(FileId(2), 2..3, Priority::Demand);
    scheduler.request(FileId(1), 39..40, Priority::Demand);
    let mut next = || scheduler.next(8 * BLOCK, 0, now).map(|(extent, _)| (extent.file.0, extent.blocks));
    assert_eq!(next(), Some((2, 2..3)));
    assert_eq!(next(), Some((1, 39..40)));
    // The first mapping continues, and the connections share its remaining blocks.
    assert_eq!(next(), Some((0, 16..22)));
}

#[test]
fn whole_files_follow_in_the_order_in_which_readers_asked() {
    let mut scheduler = new_scheduler(1, &[20, 20, 20, 20, 20]);
    let start = Instant::now();
    // Some threads of a loader start a moment later than others.
    for (file, ms) in [(2, 0), (3, 1), (1, 150), (0, 900), (4, 901)] {
        let (file, now) = (FileId(file), start + Duration::from_millis(ms));
        scheduler.change(file, |file| file.add_reader(0..20, now)).unwrap();
        scheduler.request(file, 0..20, Priority::Demand);
    }
    let order = ["demand 1:0..20", "demand 2:0..20", "demand 3:0..20", "demand 0:0..20", "demand 4:0..20"];
    assert_eq!(take_all(&mut scheduler, UNLIMITED), order);
}

#[test]
fn readers_of_whole_files_do_not_overtake_each_other_piece_by_piece() {
    let mut scheduler = new_scheduler(1, &[40, 40]);
    let start = Instant::now();
    let read = |scheduler: &mut BlockScheduler, file, blocks: Range<u32>| {
        scheduler
            .change(FileId(file), |blocks_of_file| {
                blocks_of_file.add_reader(blocks.clone(), start + Duration::from_secs(file.into()))
            })
            .unwrap();
        scheduler.request(FileId(file), blocks, Priority::Demand);
    };
    read(&mut scheduler, 0, 0..40);
    // A header, and the first piece of a file.
    read(&mut scheduler, 1, 0..1);
    read(&mut scheduler, 1, 1..8);
    read(&mut scheduler, 1, 20..21);
    assert_eq!(
        take_all(&mut scheduler, UNLIMITED),
        ["demand 1:0..1", "demand 1:20..21", "demand 0:0..40", "demand 1:1..8"]
    );
}

#[test]
fn the_file_behind_a_mapped_one_follows_in_the_background() {
    let mut scheduler = new_scheduler(1, &[20, 20, 20, 20]).with_spillover(Arc::default(), 2);
    scheduler.start_background();
    let now = Instant::now();
    let next = |scheduler: &mut BlockScheduler, slot| {
        scheduler.next(BLOCK, slot, now).map(|(extent, priority)| (priority, extent.file.0))
    };
    assert_eq!(
        [next(&mut scheduler, 0), next(&mut scheduler, 1)],
        [0, 1].map(|file| Some((Priority::Background, file)))
    );
    scheduler.request(FileId(2), 0..20, Priority::Demand);
    assert!((0..20).all(|slot| next(&mut scheduler, slot % 2) == Some((Priority::Demand, 2))));
    assert!((0..20).all(|slot| next(&mut scheduler, slot % 2) == Some((Priority::Background, 3))));
    assert_eq!(next(&mut scheduler, 0), Some((Priority::Background, 0)));
}

#[test]
fn extents_follow_the_request_size_and_shrink_towards_the_end() {
    for (connections, blocks, request_bytes, sizes) in [
        (1, 8, 3 * BLOCK, vec![3, 3, 2]),
        (1, 3, 0, vec![1, 1, 1]),
        (2, 8, UNLIMITED, vec![4, 2, 1, 1]),
        (16, 4, UNLIMITED, vec![1, 1, 1, 1]),
    ] {
        let mut scheduler = new_scheduler(connections, &[blocks]);
        scheduler.start_background();
        let now = Instant::now();
        let taken: Vec<usize> = std::iter::from_fn(|| scheduler.next(request_bytes, 0, now))
            .map(|(extent, _)| extent.blocks.len())
            .collect();
        assert_eq!(
            taken, sizes,
            "{connections} connections, {blocks} blocks, requests of {request_bytes} bytes"
        );
    }
}

#[test]
fn background_waits_to_be_started_and_fills_one_file_after_the_other() {
    let mut scheduler = new_scheduler(1, &[0, 3, 0, 2]);
    assert_eq!(take_all(&mut scheduler, UNLIMITED), [""; 0]);
    scheduler.start_background();
    assert_eq!(
        take_all(&mut scheduler, BLOCK * 2),
        ["background 1:0..2", "background 1:2..3", "background 3:0..2"]
    );
}

#[test]
fn operator_requests_precede_planned_ranges_and_follow_demand() {
    let mut scheduler = new_scheduler(1, &[2, 2, 2]);
    scheduler.request(FileId(0), 0..1, Priority::Planned);
    scheduler.plan_first(FileId(2), 0..2);
    scheduler.plan_readahead([(FileId(1), 0..1)]);
    scheduler.request(FileId(1), 1..2, Priority::Demand);
    assert_eq!(
        take_all(&mut scheduler, BLOCK * 2),
        ["demand 1:1..2", "planned 1:0..1", "planned 2:0..2", "planned 0:0..1"]
    );
    scheduler.block_ready(FileId(2), BlockIndex(0), BlockState::Origin);
    let in_flight = |file| [0, 1].map(|block| scheduler.is_in_flight(FileId(file), BlockIndex(block)));
    assert_eq!([in_flight(2), in_flight(0)], [[false, true], [true, false]]);
}

#[test]
fn two_threads_fill_different_files_while_there_are_enough() {
    let mut scheduler = new_scheduler(1, &[2, 4, 2]).with_spillover(Arc::default(), 2);
    scheduler.start_background();
    let now = Instant::now();
    let mut next =
        |slot| scheduler.next(BLOCK, slot, now).map(|(extent, _)| (extent.file.0, extent.blocks.start));
    assert_eq!(
        [next(0), next(1), next(1), next(0)],
        [Some((0, 0)), Some((1, 0)), Some((1, 1)), Some((0, 1))]
    );
    // All blocks of the first file are handed out. The thread continues with a file that the other one does not fill, then with any.
    assert_eq!([next(0), next(0)], [Some((2, 0)), Some((2, 1))]);
    assert_eq!([next(0), next(1), next(0)], [Some((1, 2)), Some((1, 3)), None]);
}

#[test]
fn many_threads_share_the_files_evenly_while_no_reader_waits() {
    let mut scheduler = new_scheduler(1, &[9, 0, 9, 9]).with_spillover(Arc::default(), 64);
    scheduler.start_background();
    let files =
        [0, 2, 3, 6, 7, 8].map(|thread| scheduler.next(BLOCK, thread, Instant::now()).unwrap().0.file.0);
    assert_eq!(files, [0, 2, 3, 3, 2, 0]);
}

/// Takes the first block that it gets, as peers do that have all.
struct FirstBlock;

impl BlockPicker for FirstBlock {
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        blocks.next()
    }

    fn choose(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        blocks.next()
    }
}

#[tokio::test]
async fn requests_spill_over_at_each_priority_while_the_first_file_is_saturated() {
    for (priority, has_peers) in Priority::ALL.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (slots, now) = (Arc::new(WriteSlots::new(6, 6)), Instant::now());
        let mut scheduler = new_scheduler(1, &[40, 40, 42, 1, 30, 99]).with_spillover(Arc::clone(&slots), 6);
        scheduler.start_background();
        scheduler.request(FileId(0), 0..40, priority);
        let expect = |scheduler: &mut BlockScheduler, files: &[u32], why: &str| {
            let next = || {
                if has_peers {
                    scheduler.next_shared(Some(now), &FirstBlock)
                } else {
                    scheduler.next(BLOCK, 0, now)
                }
            };
            let found: Vec<_> = std::iter::from_fn(next).take(files.len()).map(|it| it.0.file.0).collect();
            assert_eq!(found, files, "{why}: {priority:?}, peers: {has_peers}");
        };
        let finish = |scheduler: &mut BlockScheduler, block| {
            scheduler.block_ready(FileId(0), BlockIndex(block), BlockState::Origin)
        };
        expect(&mut scheduler, &[0; 20], "no file is saturated");
        let mut writers = Vec::new();
        for _ in 0..20 {
            writers.push(slots.acquire(FileId(0), false).await);
        }
        finish(&mut scheduler, 0);
        expect(&mut scheduler, &[0], "the window has room");
        expect(&mut scheduler, &[3, 2, 2, 1, 2], "of the next three files the short one, then the longest");
        assert_eq!(
            scheduler.next_shared(Some(now), &OnlyFiles(0..1)),
            None,
            "a saturated file takes no free slot"
        );
        finish(&mut scheduler, 1);
        expect(&mut scheduler, &[1], "the window shrinks with a queue");
        writers.clear();
        finish(&mut scheduler, 2);
        expect(&mut scheduler, &[0, 0, 2], "it grows without one");
        scheduler.request(FileId(0), 30..31, Priority::Demand);
        expect(&mut scheduler, &[0, 1], "a single read does not spill over");
        scheduler.request(FileId(5), 30..31, Priority::Demand);
        assert_eq!(scheduler.next_shared(Some(now), &OnlyFiles(0..1)), None, "nor does it end the spillover");
    }
}

#[tokio::test]
async fn no_request_gives_way_to_a_file_from_which_requests_spill_over() {
    let slots = Arc::new(WriteSlots::new(2, 6));
    let now = Instant::now();
    let mut scheduler = new_scheduler(1, &[40, 40]).with_spillover(Arc::clone(&slots), 6);
    let whole_file = scheduler.layout(FileId(0)).unwrap().range_of_blocks(0..40);
    scheduler.start_background();
    scheduler.request(FileId(0), 0..40, Priority::Demand);
    for _ in 0..20 {
        scheduler.next(BLOCK, 0, now).unwrap();
    }
    assert_eq!(scheduler.awaited_by(FileId(0), whole_file), Some(Extent { file: FileId(0), blocks: 0..40 }));

    let mut writers = Vec::new();
    for _ in 0..20 {
        writers.push(slots.acquire(FileId(0), false).await);
    }
    scheduler.block_ready(FileId(0), BlockIndex(0), BlockState::Origin);

    let (first, _) = scheduler.next(BLOCK, 0, now).unwrap();
    let (second, _) = scheduler.next(BLOCK, 0, now).unwrap();
    assert_eq!(first.file, FileId(0), "the window has room for one more block");
    assert_eq!(second.file, FileId(1), "the next request spills over");
    assert_eq!(scheduler.awaited_by(FileId(0), whole_file), None);
}

/// Peers that have only these files.
struct OnlyFiles(Range<u32>);

impl BlockPicker for OnlyFiles {
    fn claim(&self, blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>) -> Option<(FileId, BlockIndex)> {
        self.choose(blocks)
    }

    fn choose(
        &self,
        mut blocks: &mut dyn Iterator<Item = (FileId, BlockIndex)>,
    ) -> Option<(FileId, BlockIndex)> {
        (&mut blocks).find(|(file, _)| self.0.contains(&file.0))
    }
}

#[tokio::test]
async fn requests_to_peers_spill_over_from_a_later_file() {
    // The first file is complete, or waits for a block that no peer has.
    for missing in [0, 1] {
        let (slots, now) = (Arc::new(WriteSlots::new(3, 6)), Some(Instant::now()));
        let mut scheduler = new_scheduler(1, &[missing, 40, 40]).with_spillover(Arc::clone(&slots), 6);
        scheduler.start_background();
        scheduler.next_shared(now, &OnlyFiles(1..3)).unwrap();
        let mut writers = Vec::new();
        for _ in 0..=MAX_WRITERS {
            writers.push(slots.acquire(FileId(1), false).await);
        }
        scheduler.block_ready(FileId(1), BlockIndex(0), BlockState::Peer);
        let files = [(); 11].map(|()| scheduler.next_shared(now, &OnlyFiles(1..3)).unwrap().0.file.0);
        assert_eq!(files[8..], [1, 2, 2], "{missing}: {files:?}");
    }
}

#[test]
fn blocks_from_an_earlier_run_are_not_fetched() {
    let mut scheduler = new_scheduler(1, &[]);
    scheduler
        .add_file(Layout::new(3 * BLOCK + 1, BlockSize::MIN_AUTOMATIC).unwrap(), |block| block.0 % 2 == 1);
    scheduler.start_background();
    assert_eq!(scheduler.pending(FileId(0), 0..4), 2);
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:0..1", "background 0:2..3"]);
}

#[test]
fn failed_file_backs_off_except_for_demand() {
    let mut scheduler = new_scheduler(1, &[2, 1]);
    scheduler.start_background();
    scheduler.request(FileId(0), 0..1, Priority::Planned);
    let now = Instant::now();
    let (failed, priority) = scheduler.next(UNLIMITED, 0, now).unwrap();
    assert_eq!(priority, Priority::Planned);
    let retry_at = now + Duration::from_secs(30);
    assert!(scheduler.change(failed.file, |file| file.fail(failed.blocks.clone(), retry_at)).unwrap());
    scheduler.request(FileId(0), 1..2, Priority::Planned);
    assert_eq!(scheduler.next_retry_at(now), Some(retry_at));
    assert_eq!(scheduler.next(UNLIMITED, 0, now).unwrap().0, Extent { file: FileId(1), blocks: 0..1 });
    assert_eq!(scheduler.next(UNLIMITED, 0, now), None);
    scheduler.request(FileId(0), 0..1, Priority::Demand);
    assert_eq!(scheduler.next(UNLIMITED, 0, now).unwrap().1, Priority::Demand);
    assert_eq!(scheduler.next(UNLIMITED, 0, now), None);
    assert_eq!(
        scheduler.next(UNLIMITED, 0, retry_at).unwrap(),
        (Extent { file: FileId(0), blocks: 1..2 }, Priority::Planned)
    );
    assert_eq!(scheduler.next_retry_at(now), None);
}

#[test]
fn a_block_that_is_given_back_is_no_failure() {
    let mut scheduler = new_scheduler(1, &[2]);
    scheduler.start_background();
    let now = Instant::now();
    let (failed, _) = scheduler.next(BLOCK, 0, now).unwrap();
    let (given_back, _) = scheduler.next(BLOCK, 0, now).unwrap();
    assert!(
        scheduler
            .change(failed.file, |file| file.fail(failed.blocks.clone(), now + Duration::from_secs(30)))
            .unwrap()
    );
    scheduler.give_back(&given_back);
    assert_eq!(scheduler.next(BLOCK, 0, now), None, "the file still backs off");
    scheduler.request(FileId(0), 0..2, Priority::Demand);
    scheduler.next(BLOCK, 0, now).unwrap();
    scheduler.block_ready(FileId(0), BlockIndex(0), BlockState::Origin);
    let (extent, _) = scheduler.next(BLOCK, 0, now).unwrap();
    assert!(
        scheduler.change(extent.file, |file| file.fail(extent.blocks.clone(), now)).unwrap(),
        "no block had failed before"
    );
}

#[test]
fn a_file_that_cannot_be_fetched_leaves_connections_to_others() {
    let mut scheduler = new_scheduler(1, &[1, 1]);
    let now = Instant::now();
    let (soon, later) = (now + Duration::from_secs(2), now + Duration::from_secs(30));
    scheduler.request(FileId(0), 0..1, Priority::Demand);
    let (failing, _) = scheduler.next(BLOCK, 0, now).unwrap();
    scheduler.change(FileId(0), |file| file.set_failing(0, Some(now))).unwrap();
    scheduler.change(failing.file, |file| file.back_off(failing.blocks.clone(), later, soon)).unwrap();
    scheduler.request(FileId(0), 0..1, Priority::Demand);
    scheduler.request(FileId(1), 0..1, Priority::Demand);
    assert_eq!(scheduler.next(BLOCK, 0, now).unwrap().0.file, FileId(1));
    assert_eq!(scheduler.next(BLOCK, 0, now), None);
    assert_eq!(scheduler.next_retry_at(now), Some(soon));
    assert_eq!(scheduler.next_retry_at(soon), Some(later));
    assert_eq!(scheduler.file(FileId(0)).unwrap().failing_since(0..1), Some(now));
    // A new reader ends the pause.
    scheduler.change(FileId(0), |file| file.add_reader(0..1, now)).unwrap();
    assert_eq!(scheduler.next(BLOCK, 0, now).unwrap().0, failing);
    scheduler.block_ready(FileId(0), BlockIndex(0), BlockState::Origin);
    assert_eq!(scheduler.first_failing(), None);
}

#[test]
fn ready_block_ends_the_backoff() {
    let mut scheduler = new_scheduler(1, &[2]);
    scheduler.start_background();
    let now = Instant::now();
    let (failed, _) = scheduler.next(BLOCK, 0, now).unwrap();
    scheduler
        .change(failed.file, |file| file.fail(failed.blocks.clone(), now + Duration::from_secs(30)))
        .unwrap();
    scheduler.request(FileId(0), 1..2, Priority::Demand);
    assert!(scheduler.next(BLOCK, 0, now).is_some());
    scheduler.block_ready(FileId(0), BlockIndex(1), BlockState::Origin);
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:0..1"]);
}

#[test]
fn failed_file_is_not_scheduled_and_others_are() {
    let mut scheduler = new_scheduler(1, &[4, 2]);
    scheduler.start_background();
    scheduler.request(FileId(0), 3..4, Priority::Demand);
    scheduler.request(FileId(0), 2..3, Priority::Planned);
    let now = Instant::now();
    let (in_flight, _) = scheduler.next(UNLIMITED, 0, now).unwrap();
    scheduler.set_state(FileId(0), FileState::Failed(FetchError::new(Cause::ShuttingDown)));
    scheduler.set_state(FileId(0), FileState::Loading);
    assert!(scheduler.failure(FileId(0)).is_some() && scheduler.failure(FileId(1)).is_none());
    scheduler.give_back(&in_flight);
    scheduler.request(FileId(0), 0..1, Priority::Demand);
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 1:0..2"]);
    assert_eq!(scheduler.next_retry_at(now), None);
}

#[test]
fn invalidated_files_are_refetched() {
    let mut scheduler = new_scheduler(1, &[2, 1]);
    scheduler.start_background();
    assert_eq!(take_all(&mut scheduler, UNLIMITED).len(), 2);
    let arrivals =
        [0, 1, 1].map(|block| scheduler.block_ready(FileId(0), BlockIndex(block), BlockState::Origin));
    assert_eq!(arrivals, [Some(1), Some(0), None]);
    assert_eq!(scheduler.change(FileId(0), |file| file.add_missing(|_| true)).unwrap(), 0);
    assert_eq!(scheduler.change(FileId(0), |file| file.add_missing(|block| block.0 == 0)).unwrap(), 1);
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:1..2"]);
    assert_eq!(
        scheduler.change(FileId(0), |file| file.add_missing(|_| false)).unwrap(),
        1,
        "block 1 is in flight"
    );
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:0..1"]);
}

#[test]
fn a_block_has_the_source_from_which_it_came_last() {
    let mut scheduler = new_scheduler(1, &[]);
    scheduler.add_file(Layout::new(4 * BLOCK, BlockSize::MIN_AUTOMATIC).unwrap(), |block| block.0 == 0);
    scheduler.start_background();
    let states = |scheduler: &BlockScheduler| {
        [0, 1, 2, 3].map(|block| scheduler.file(FileId(0)).unwrap().block_state(BlockIndex(block)))
    };
    use BlockState::{AtStart, Copy, Fetching, Missing, Origin, Peer};
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:1..4"]);
    for (block, source) in [(1, Peer), (2, Copy), (2, Origin)] {
        scheduler.block_ready(FileId(0), BlockIndex(block), source);
    }
    assert_eq!(states(&scheduler), [AtStart, Peer, Copy, Fetching]);
    scheduler.change(FileId(0), |file| file.add_missing(|block| block.0 == 2)).unwrap();
    assert_eq!(states(&scheduler), [Missing, Missing, Copy, Fetching]);
}

#[test]
fn evicted_file_is_refetched_when_requested() {
    let mut scheduler = new_scheduler(1, &[2]);
    scheduler.start_background();
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:0..2"]);
    let arrivals =
        [0, 1].map(|block| scheduler.block_ready(FileId(0), BlockIndex(block), BlockState::Origin));
    assert_eq!((arrivals, scheduler.pending(FileId(0), 0..2)), ([Some(1), Some(0)], 0));
    scheduler.set_state(FileId(0), FileState::Suspended);
    assert_eq!(scheduler.pending(FileId(0), 0..2), 2, "a reader waits until the eviction ends");
    scheduler.reactivate(FileId(0));
    scheduler.change(FileId(0), |file| file.add_missing(|_| false)).unwrap();
    assert_eq!(take_all(&mut scheduler, UNLIMITED), [""; 0]);
    scheduler.set_state(FileId(0), FileState::Evicted);
    assert_eq!(take_all(&mut scheduler, UNLIMITED), [""; 0]);
    assert!(!scheduler.has_missing());
    scheduler.reactivate(FileId(0));
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["background 0:0..2"]);
}

#[test]
fn demands_are_dropped_by_file() {
    let mut scheduler = new_scheduler(1, &[40, 2]);
    scheduler.request(FileId(0), 0..40, Priority::Demand);
    scheduler.request(FileId(0), 1..2, Priority::Demand);
    scheduler.request(FileId(1), 0..1, Priority::Demand);
    scheduler.drop_demands(FileId(0));
    assert_eq!(take_all(&mut scheduler, UNLIMITED), ["demand 1:0..1"]);
}

/// Two connections, and files of 100 blocks.
fn with_files(files: u32) -> BlockScheduler {
    let mut scheduler = BlockScheduler::new(2);
    let layout = Layout::new(100 * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC).unwrap();
    (0..files).for_each(|_| scheduler.add_file(layout, |_| false));
    scheduler
}

fn read(scheduler: &mut BlockScheduler, file: u32, blocks: Range<u32>, now: Instant) {
    scheduler.change(FileId(file), |file| file.add_reader(blocks.clone(), now)).unwrap();
    scheduler.request(FileId(file), blocks, Priority::Demand);
}

/// Has the first 8 MiB of each file read at the same moment, and delivers them.
fn begin_streams(scheduler: &mut BlockScheduler, files: u32, now: Instant) {
    (0..files).for_each(|file| read(scheduler, file, 0..4, now));
    while let Some((extent, _)) = scheduler.next(0, 0, now) {
        scheduler.block_ready(extent.file, BlockIndex(extent.blocks.start), BlockState::Origin);
    }
}

/// The files of the next blocks.
fn next_files(scheduler: &mut BlockScheduler, count: usize, now: Instant) -> Vec<u32> {
    std::iter::from_fn(|| scheduler.next(0, 0, now)).map(|(extent, _)| extent.file.0).take(count).collect()
}

#[test]
fn a_waiting_stream_stays_ahead_of_later_readers_and_more_connections() {
    let (mut scheduler, now) = (with_files(2), Instant::now());
    begin_streams(&mut scheduler, 2, now);
    read(&mut scheduler, 0, 4..8, now);
    assert_eq!(next_files(&mut scheduler, 9, now), [0; 4], "a stream alone does not reach ahead");
    read(&mut scheduler, 1, 4..8, now);
    assert_eq!(next_files(&mut scheduler, 5, now), [0, 0, 0, 0, 1]);
    scheduler.set_connections(3);
    assert_eq!(next_files(&mut scheduler, 3, now), [0, 0, 1]);
}

#[test]
fn streams_that_begin_together_go_in_the_order_of_their_files() {
    let (mut scheduler, begin) = (with_files(4), Instant::now());
    begin_streams(&mut scheduler, 4, begin);
    // Their first reads return at different times.
    for (file, seconds) in [2, 3, 0, 1].into_iter().zip(1..) {
        read(&mut scheduler, file, 4..8, begin + Duration::from_secs(seconds));
    }
    let mut files = next_files(&mut scheduler, 100, begin);
    files.dedup();
    assert_eq!(files, [0, 1, 2, 3]);
}

/// A call of the scheduler, with random arguments.
#[derive(Debug, Clone)]
enum Step {
    Demand(u32, u32, u32),
    Plan(u32, u32, u32),
    Readahead(Vec<(u32, u32, u32)>),
    Background,
    Take(u64),
    /// The n-th extent in flight arrives.
    Arrive(usize),
    /// The n-th extent in flight fails.
    Fail(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let range = || (0..4u32, 0..30u32, 1..30u32);
    let step = prop_oneof![
        2 => range().prop_map(|(file, start, len)| Step::Demand(file, start, len)),
        1 => range().prop_map(|(file, start, len)| Step::Plan(file, start, len)),
        1 => prop::collection::vec(range(), 0..4).prop_map(Step::Readahead),
        1 => Just(Step::Background),
        6 => (0..12u64).prop_map(|blocks| Step::Take(blocks * BLOCK)),
        5 => (0..8usize).prop_map(Step::Arrive),
        1 => (0..8usize).prop_map(Step::Fail),
    ];
    prop::collection::vec(step, 0..120)
}

/// Naive model of the scheduler: sets of (file, block), and the demands that are not answered yet.
#[derive(Default)]
struct Naive {
    demands: Vec<(u32, Range<u32>)>,
    taken: BTreeSet<(u32, u32)>,
    ready: BTreeSet<(u32, u32)>,
}

impl Naive {
    fn has_missing_demand(&self) -> bool {
        let mut blocks =
            self.demands.iter().flat_map(|(file, blocks)| blocks.clone().map(|block| (*file, block)));
        blocks.any(|block| !self.taken.contains(&block) && !self.ready.contains(&block))
    }
}

fn blocks(extent: &Extent) -> impl Iterator<Item = (u32, u32)> + use<> {
    let file = extent.file.0;
    extent.blocks.clone().map(move |block| (file, block))
}

const SIZES: [u32; 4] = [1, 0, 30, 17];

proptest! {
    #[test]
    fn each_block_is_handed_out_once_demand_first_and_all_in_the_end(
        steps in steps(), connections in 1..20u32
    ) {
        let now = Instant::now();
        let mut scheduler = new_scheduler(connections, &SIZES);
        let mut naive = Naive::default();
        let mut in_flight: Vec<Extent> = Vec::new();
        let take = |scheduler: &mut BlockScheduler, naive: &mut Naive, request_bytes| {
            let is_demanded = naive.has_missing_demand();
            let Some((extent, priority)) = scheduler.next(request_bytes, 0, now) else {
                assert!(!is_demanded, "a demanded block was not handed out");
                return None;
            };
            assert_eq!(priority == Priority::Demand, is_demanded);
            assert!(extent.blocks.len() as u64 <= (request_bytes / BLOCK).max(1));
            for block in blocks(&extent) {
                assert!(!naive.ready.contains(&block) && naive.taken.insert(block), "{block:?} twice");
            }
            Some(extent)
        };
        for step in steps {
            match step {
                Step::Demand(file, start, len) | Step::Plan(file, start, len) => {
                    let end = (start + len).min(SIZES[file as usize]);
                    let range = start.min(end)..end;
                    let is_demand = matches!(step, Step::Demand(..));
                    if is_demand {
                        naive.demands.push((file, range.clone()));
                    }
                    let priority = if is_demand { Priority::Demand } else { Priority::Planned };
                    scheduler.request(FileId(file), range, priority);
                }
                Step::Readahead(ranges) => scheduler.plan_readahead(
                    ranges.into_iter().map(|(file, start, len)| (FileId(file), start..start + len)),
                ),
                Step::Background => scheduler.start_background(),
                Step::Take(request_bytes) => {
                    in_flight.extend(take(&mut scheduler, &mut naive, request_bytes));
                }
                Step::Arrive(at) if at < in_flight.len() => {
                    let extent = in_flight.swap_remove(at);
                    for (file, block) in blocks(&extent) {
                        naive.taken.remove(&(file, block));
                        naive.ready.insert((file, block));
                        let pending = scheduler.block_ready(FileId(file), BlockIndex(block), BlockState::Origin);
                        let count = naive.ready.iter().filter(|ready| ready.0 == file).count();
                        prop_assert_eq!(pending.map(|pending| pending as usize + count), Some(SIZES[file as usize] as usize));
                    }
                }
                Step::Fail(at) if at < in_flight.len() => {
                    let extent = in_flight.swap_remove(at);
                    let (file, failed) = (extent.file.0, extent.blocks.start);
                    for block in blocks(&extent) {
                        naive.taken.remove(&block);
                    }
                    // Demands for the first block have failed, and the other demands remain.
                    naive.demands.retain(|demand| demand.0 != file || !demand.1.contains(&failed));
                    scheduler.change(extent.file, |file| file.fail(extent.blocks.clone(), now)).unwrap();
                    scheduler.drop_demands(extent.file);
                    for (_, range) in naive.demands.iter().filter(|demand| demand.0 == file) {
                        scheduler.request(extent.file, range.clone(), Priority::Demand);
                    }
                }
                Step::Arrive(_) | Step::Fail(_) => {}
            }
        }
        scheduler.start_background();
        while take(&mut scheduler, &mut naive, 4 * BLOCK).is_some() {}
        prop_assert_eq!(naive.taken.len() + naive.ready.len(), SIZES.iter().sum::<u32>() as usize);
    }
}
