//! Tests which failures end a load, and that each has its cause.

use super::*;
use crate::buffers::MIN_CHUNK_SIZE;

/// Starts to load one file in the background. Readers would wait for `reader_timeout`.
fn start(size: u64, origin: Arc<Origin>, reader_timeout: Duration) -> Load {
    let dir = TempDir::new().unwrap();
    let retry = RetryPolicy { reader_timeout: Some(reader_timeout), ..FAST_RETRY };
    let mut load = Load::start_on(open_store(dir.path(), &[size]), 1, 1, origin, retry);
    load.dir = Some(dir);
    load.fetcher.start_background();
    load
}

const HOUR: Duration = Duration::from_secs(3600);

/// A source whose bodies always break off at this offset of the object.
fn breaking_at(offset: u64) -> Arc<Origin> {
    Origin::new(1 << 20, move |request| Reply {
        break_after: Some(offset.saturating_sub(request.range.start())),
        ..Reply::default()
    })
}

#[test]
fn a_body_that_always_breaks_at_the_same_byte_ends_the_load() {
    for offset in [0, BLOCK / 2] {
        let mut load = start(BLOCK, breaking_at(offset), HOUR);
        let event = load.event();
        std::assert_matches!(&event, Event::Refused(FileId(0), cause) if cause == "scripted fault", "{event:?}");
        assert_eq!(load.origin.requests().len(), FAST_RETRY.tries as usize);
    }
}

#[test]
fn a_source_that_sends_a_few_bytes_for_each_connection_ends_the_load() {
    let origin = Origin::new(1 << 20, |_| Reply { break_after: Some(100), ..Reply::default() });
    let mut load = start(BLOCK, origin, HOUR);
    std::assert_matches!(load.event(), Event::Refused(..));
}

#[test]
fn a_block_arrives_through_more_broken_connections_than_it_has_tries() {
    let origin = Origin::new(1 << 20, |_| Reply { break_after: Some(MIN_CHUNK_SIZE), ..Reply::default() });
    let mut load = start(BLOCK, origin, HOUR);
    std::assert_matches!(load.event(), Event::Complete(FileId(0)));
    load.check_bytes(0, ByteRange::new(0, BLOCK));
    assert_eq!(load.origin.requests().len() as u64, BLOCK / MIN_CHUNK_SIZE);
}

#[test]
fn an_outage_that_begins_within_a_body_does_not_end_the_load() {
    let origin = Origin::new(1 << 20, |request| match request.number {
        0 => Reply { break_after: Some(100), ..Reply::default() },
        1..8 => Reply { fault: Some(RetryAction::TryAgain), ..Reply::default() },
        _ => Reply::default(),
    });
    let mut load = start(BLOCK, origin, HOUR);
    assert_eq!(load.demand(0, 0, 1).recv().unwrap(), Ok(()));
    std::assert_matches!(load.event(), Event::Complete(FileId(0)));
}

#[test]
fn bytes_that_arrive_again_do_not_keep_a_reader_waiting_slow() {
    // The timeout is longer than the pause between two rounds of tries, each of which fetches half of the block.
    let load = start(BLOCK, breaking_at(BLOCK / 2), Duration::from_secs(3));
    assert_eq!(load.demand(0, 0, BLOCK).recv_timeout(Duration::from_secs(30)), Ok(Err(Failure::Other)));
}
