//! Tests of how long readers wait while requests fail, with a scripted source.

use super::*;

/// A load whose readers wait for this time.
fn start(connections: u32, sizes: &[u64], origin: Arc<Origin>, reader_timeout: Duration) -> Load {
    let dir = TempDir::new().unwrap();
    let retry = RetryPolicy { reader_timeout: Some(reader_timeout), ..FAST_RETRY };
    let mut load = Load::start_on(open_store(dir.path(), sizes), 1, connections, origin, retry);
    load.dir = Some(dir);
    load
}

#[test]
fn readers_wait_longer_than_the_tries_of_a_request_slow() {
    let outage = 2 * FAST_RETRY.tries as usize;
    for action in [RetryAction::TryAgain, RetryAction::SlowDown] {
        let origin = Origin::new(1 << 20, move |request| Reply {
            fault: (request.number < outage).then_some(action),
            ..Reply::default()
        });
        let load = start(1, &[BLOCK], origin, Duration::from_secs(3600));
        assert_eq!(load.demand(0, 0, 1).recv().unwrap(), Ok(()), "{action:?}");
    }
}

#[test]
fn a_reader_of_failing_bytes_gives_up_while_others_load_and_a_new_one_tries_again() {
    let (repair, broken) = watch::channel(true);
    let origin = Origin::new(1 << 20, move |request| Reply {
        fault: (request.key == "part-0" && *broken.borrow()).then_some(RetryAction::TryAgain),
        ..Reply::default()
    });
    let load = start(2, &[BLOCK; 100], origin, Duration::from_secs(1));
    let failing = load.demand(0, 0, 1);
    let outcome = (1..100).find_map(|other| {
        assert_eq!(load.demand(other, 0, 1).recv().unwrap(), Ok(()));
        failing.recv_timeout(Duration::from_millis(100)).ok()
    });
    assert_eq!(outcome, Some(Err(Failure::Other)));
    repair.send(false).unwrap();
    assert_eq!(load.demand(0, 0, 1).recv().unwrap(), Ok(()));
}

#[test]
fn a_reader_waits_for_its_turn_while_bytes_arrive_slow() {
    // One connection, whose requests take a while. The last block comes long after the reader timeout.
    let origin = Origin::new(1 << 20, |_| {
        std::thread::sleep(Duration::from_millis(300));
        Reply::default()
    });
    let load = start(1, &[10 * BLOCK], origin, Duration::from_secs(1));
    let readers: Vec<_> = (0..10).map(|block| load.demand(0, block * BLOCK, block * BLOCK + 1)).collect();
    for reader in readers {
        assert_eq!(reader.recv().unwrap(), Ok(()));
    }
}

#[test]
fn readers_give_up_when_nothing_arrives_at_all() {
    let (_release, held) = hold();
    let load = start(1, &[2 * BLOCK], Origin::new(1, move |_| held.clone()), Duration::from_secs(1));
    // The second one is not even requested.
    let readers = [load.demand(0, 0, 1), load.demand(0, BLOCK, BLOCK + 1)];
    for reader in readers {
        assert_eq!(reader.recv().unwrap(), Err(Failure::Other));
    }
}
