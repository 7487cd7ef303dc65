//! Tests of requests that fail after the copy on a disk has delivered their block.

use super::fake::{Origin, Reply};
use super::{BLOCK, Load, hold, plain};
use crate::Event;
use crate::error::RetryAction;
use ossc_base::ByteRange;

/// The hedged block is the last one of its request, or others may follow it.
fn expect_no_retry_after(failure: &Reply) {
    for blocks in [2, 5] {
        load_with_hedge(blocks * BLOCK, failure.clone());
    }
}

/// Loads a file over one connection. Each request that begins in its second block gets `failure`, after the copy has delivered that block.
fn load_with_hedge(size: u64, failure: Reply) {
    let hedged = |range: ByteRange| range.start() / BLOCK == 1;
    let copy = Load::start(1, 1, &[size], Origin::new(1 << 20, plain));
    assert_eq!(copy.demand(0, BLOCK, 2 * BLOCK).recv().unwrap(), Ok(()));
    let (release, held) = hold();
    let failure = Reply { hold: held.hold, ..failure };
    let origin =
        Origin::new(1 << 20, move |it| if hedged(it.range) { failure.clone() } else { Reply::default() });
    let mut load = Load::start(1, 1, &[size, 1], origin);
    assert_eq!(load.demand(0, 0, BLOCK).recv().unwrap(), Ok(()));
    let reader = load.demand(0, 0, size);
    load.origin.await_requests(2);
    load.fetcher.fill_from(&copy.model).unwrap();
    let queue = &load.fetcher.shared.queue;
    // The queue learns of a block after the file, so a demand could return too early.
    while queue.counts().bytes_copied < BLOCK {
        std::thread::yield_now();
    }
    release.send(true).unwrap();
    assert_eq!(reader.recv().unwrap(), Ok(()));
    // The connection is free for another file only after its last try.
    assert_eq!(load.demand(1, 0, 1).recv().unwrap(), Ok(()));
    assert_eq!(load.origin.requests().iter().filter(|it| hedged(it.range)).count(), 1);
    assert_eq!(queue.with_scheduler(|scheduler| scheduler.first_failing()), None);
    assert_eq!(queue.counts().failed_blocks, 0);
    std::assert_matches!(load.event(), Event::Complete(_));
    load.check_bytes(0, ByteRange::new(0, size));
}

#[test]
fn a_broken_request_continues_behind_a_hedged_block() {
    expect_no_retry_after(&Reply { break_after: Some(BLOCK / 2), ..Reply::default() });
}

#[test]
fn a_throttled_request_continues_behind_a_hedged_block() {
    expect_no_retry_after(&Reply { fault: Some(RetryAction::SlowDown), ..Reply::default() });
}

#[test]
fn the_refusal_of_a_hedged_block_fails_no_file() {
    expect_no_retry_after(&Reply { fault: Some(RetryAction::GiveUp), ..Reply::default() });
}
