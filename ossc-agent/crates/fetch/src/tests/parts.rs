//! Tests of large blocks that are fetched in parts.

use super::*;
use crate::parts::PartEnd;

const LARGE: u64 = 4 << 20;
const SLICE: u64 = ossc_base::Layout::SLICE_BYTES;

/// A load of one file of large blocks, with 8 active connections and spare ones if `connections` allows.
fn start(connections: u32, blocks: u64, origin: Arc<Origin>) -> Load {
    let dir = TempDir::new().unwrap();
    let config =
        ossc_modeldir::DirConfig { model_dir: dir.path().join("model"), block_size: BlockSize::new(LARGE) };
    let model = ModelFiles::open(&config, vec![object("part-0", blocks * LARGE - 5)]).unwrap();
    let mut load = Load::start_on(Arc::new(model), 1, connections, origin, FAST_RETRY);
    load.dir = Some(dir);
    load
}

/// Checks that the file becomes complete with the right bytes.
fn complete(mut load: Load, blocks: u64) -> Vec<Request> {
    load.fetcher.start_background();
    std::assert_matches!(load.event(), Event::Complete(FileId(0)));
    load.check_bytes(0, ByteRange::new(0, blocks * LARGE - 5));
    load.origin.requests()
}

#[test]
fn a_reader_gets_its_slices_before_the_rest_and_no_byte_comes_twice() {
    let (release, held) = hold();
    let wanted = ByteRange::new(LARGE - SLICE, LARGE + SLICE);
    let origin = Origin::new(70_001, move |request| {
        let is_wanted = wanted.start() <= request.range.start() && request.range.end() <= wanted.end();
        if is_wanted { Reply::default() } else { held.clone() }
    });
    let load = start(2, 2, origin);
    assert_eq!(load.demand(0, LARGE - 9, LARGE + 9).recv().unwrap(), Ok(()));
    load.check_bytes(0, wanted);
    let ready = load.model.files()[0].ready();
    assert!(ready.covers(wanted) && !ready.covers(ByteRange::new(LARGE, wanted.end() + 1)));
    assert_eq!(ready.count(), 0);
    release.send(true).unwrap();
    let requested: u64 = complete(load, 2).iter().map(|request| request.range.len()).sum();
    assert_eq!(requested, 2 * LARGE - 5);
}

#[test]
fn a_long_read_is_spread_over_idle_connections() {
    let (release, held) = hold();
    let load = start(8, 1, Origin::new(1 << 20, move |_| held.clone()));
    let reader = load.demand(0, 0, LARGE);
    let requests = load.origin.await_requests(8);
    assert!(requests.iter().all(|request| request.range.len() <= LARGE / 8), "{requests:?}");
    release.send(true).unwrap();
    assert_eq!(reader.recv().unwrap(), Ok(()));
    assert_eq!(complete(load, 1).len(), 8);
}

#[test]
fn bytes_of_a_running_request_are_hedged_and_a_wrong_hedge_does_not_stay() {
    for corrupt in [false, true] {
        let (release, held) = hold();
        let origin = Origin::new(1 << 20, move |request| match request.range.len() {
            SLICE => Reply { corrupt, ..Reply::default() },
            _ => held.clone(),
        });
        let load = start(64, 2, origin);
        load.fetcher.start_background();
        load.origin.await_requests(2);
        assert_eq!(load.demand(0, LARGE - 9, LARGE).recv().unwrap(), Ok(()));
        release.send(true).unwrap();
        assert_eq!(complete(load, 2).len(), 3);
    }
}

#[test]
fn the_progress_counts_hedged_bytes_once() {
    let (release, held) = hold();
    let origin = Origin::new(1 << 20, move |request| match request.range.len() {
        LARGE => held.clone(),
        _ => Reply::default(),
    });
    let load = start(64, 2, origin);
    load.fetcher.start_background();
    load.origin.await_requests(2);
    assert_eq!(load.demand(0, LARGE - 2 * SLICE, LARGE).recv().unwrap(), Ok(()));
    let fetcher = load.fetcher.clone();
    assert!(fetcher.progress().bytes_in_flight >= SLICE);
    release.send(true).unwrap();
    complete(load, 2);
    assert_eq!(fetcher.progress().bytes_in_flight, 0);
}

#[test]
fn a_wait_for_a_whole_small_file_is_not_hedged() {
    let (release, held) = hold();
    let origin = Origin::new(1 << 20, move |request| match request.number {
        0 => held.clone(),
        _ => Reply::default(),
    });
    let load = start(64, 1, origin);
    load.fetcher.start_background();
    load.origin.await_requests(1);
    let reader = load.demand(0, 0, LARGE - 5);
    // Hedges go out in order, so that of this later read would follow those of the file.
    assert_eq!(load.demand(0, LARGE - 9, LARGE - 5).recv().unwrap(), Ok(()));
    release.send(true).unwrap();
    assert_eq!(reader.recv().unwrap(), Ok(()));
    assert_eq!(complete(load, 1).len(), 2);
}

#[test]
fn a_spare_connection_serves_a_reader_while_all_others_are_busy() {
    let (_release, held) = hold();
    let origin = Origin::new(1 << 20, move |request| match request.range.len() {
        SLICE => Reply::default(),
        _ => held.clone(),
    });
    // No response comes, so the load goes to 32 connections.
    let load = start(64, 40, origin);
    load.fetcher.start_background();
    load.origin.await_requests(32);
    assert_eq!(load.demand(0, 39 * LARGE, 39 * LARGE + 9).recv().unwrap(), Ok(()));
    load.check_bytes(0, ByteRange::new(39 * LARGE, 39 * LARGE + 9));
}

#[test]
fn a_reader_is_served_while_the_thread_of_the_load_is_blocked() {
    let barrier = Arc::new(std::sync::Barrier::new(2));
    let blocked = Arc::clone(&barrier);
    let origin = Origin::new(1 << 20, move |request| {
        // As a write that the kernel throttles, this blocks all connections of the thread.
        if request.number == 0 {
            blocked.wait();
            blocked.wait();
        }
        Reply::default()
    });
    let load = start(MAX_CONNECTIONS, 8, origin);
    load.fetcher.start_background();
    barrier.wait();
    let reader = load.demand(0, 7 * LARGE, 7 * LARGE + 9).recv_timeout(Duration::from_secs(60));
    barrier.wait();
    assert_eq!(reader, Ok(Ok(())));
    complete(load, 8);
}

#[test]
fn after_a_failed_part_the_whole_block_is_fetched() {
    for (fault, result) in [(None, Ok(())), (Some(RetryAction::GiveUp), Err(Failure::Other))] {
        let origin = Origin::new(1 << 20, move |request| Reply {
            fault: if request.number == 0 { Some(RetryAction::TryAgain) } else { fault },
            ..Reply::default()
        });
        let load = start(1, 2, origin);
        assert_eq!(load.demand(0, SLICE, SLICE + 1).recv().unwrap(), result);
        let ranges: Vec<_> = load.origin.requests().iter().map(|request| request.range).collect();
        assert_eq!(ranges, [ByteRange::new(SLICE, 2 * SLICE), ByteRange::new(0, LARGE)]);
    }
}

#[test]
fn hedging_has_a_budget_that_ready_blocks_refill() {
    let layout = ossc_base::Layout::new(1 << 40, BlockSize::MAX).unwrap();
    let mut parts = crate::parts::Parts::default();
    let hedge = |parts: &mut crate::parts::Parts, block: u32, bytes: u64| {
        let (block, start) = (BlockIndex(block), u64::from(block) << 24);
        parts.request((FileId(0), block, layout), ByteRange::new(start, start + bytes), u64::MAX, false);
        parts.next_awaited().or_else(|| parts.next_rest(0, |_, _| true)).is_some()
    };
    assert!(!hedge(&mut parts, 0, 5 << 20), "a long read");
    assert_eq!((1..999).take_while(|block| hedge(&mut parts, *block, 1)).count(), 125);
    parts.block_ready(FileId(0), BlockIndex(1), 16 << 20);
    assert!(hedge(&mut parts, 1000, 1) && !hedge(&mut parts, 1001, 1));
}

#[test]
fn the_last_blocks_are_split_until_a_part_fails() {
    let mut scheduler = crate::scheduler::BlockScheduler::new(3);
    scheduler.add_file(ossc_base::Layout::new(4 * LARGE, BlockSize::new(LARGE).unwrap()).unwrap(), |_| false);
    scheduler.start_background();
    let mut parts = crate::parts::Parts::default();
    let mut next = |parts: &mut crate::parts::Parts| {
        let (extent, _) = scheduler.next(0, 0, std::time::Instant::now()).unwrap();
        parts.split_last(&scheduler, &extent, LARGE / 2)
    };
    assert_eq!(next(&mut parts), None, "each connection finds a block");
    let halves = [next(&mut parts).unwrap(), parts.next_rest(u64::MAX, |_, _| true).unwrap()];
    let ranges = [ByteRange::new(LARGE, LARGE / 2 * 3), ByteRange::new(LARGE / 2 * 3, 2 * LARGE)];
    assert_eq!(halves.each_ref().map(|half| half.range), ranges);
    assert!(!parts.end(&halves[0], PartEnd::Failed) && parts.end(&halves[1], PartEnd::Arrived));
    assert_eq!(next(&mut parts), None);
}

#[test]
fn only_its_own_request_ends_the_stream_of_a_server_without_ranges() {
    let mut scheduler = crate::scheduler::BlockScheduler::new(1);
    scheduler.add_file(ossc_base::Layout::new(4 * BLOCK, BlockSize::MIN_AUTOMATIC).unwrap(), |_| false);
    let file = FileId(0);
    assert_eq!(scheduler.change(file, |file| file.claim_stream()).unwrap(), Some(0..4));
    scheduler.give_back(&ossc_base::Extent { file, blocks: 2..4 });
    assert!(
        !scheduler.has_missing() && scheduler.change(file, |file| file.claim_stream()).unwrap().is_none()
    );
    scheduler.block_ready(file, BlockIndex(0), BlockState::Origin);
    scheduler.give_back(&ossc_base::Extent { file, blocks: 1..4 });
    assert_eq!(scheduler.change(file, |file| file.claim_stream()).unwrap(), Some(1..4));
}

#[test]
fn the_oldest_stream_gets_all_connections_while_its_reader_keeps_up() {
    let mut scheduler = crate::scheduler::BlockScheduler::new(4);
    let now = std::time::Instant::now();
    for _ in 0..2 {
        let layout = ossc_base::Layout::new(100 * BLOCK, BlockSize::MIN_AUTOMATIC).unwrap();
        scheduler.add_file(layout, |block| block.0 < 10);
    }
    for file in [0, 1, 0].map(FileId) {
        scheduler.change(file, |file| file.add_reader(10..11, now)).unwrap();
        scheduler.request(file, 10..11, Priority::Demand);
    }
    let files: Vec<_> =
        std::iter::from_fn(|| scheduler.next(0, 0, now)).map(|(extent, _)| extent.file.0).collect();
    assert_eq!(files, [0, 0, 0, 0, 0, 0, 0, 0, 0, 1], "two requests ahead for each connection");
}
