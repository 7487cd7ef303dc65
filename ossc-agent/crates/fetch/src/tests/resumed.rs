//! Tests of the first requests of a load that continues an interrupted one.

use std::collections::HashSet;

use super::*;

const SLICE: u64 = ossc_base::Layout::SLICE_BYTES;
const CONNECTIONS: u32 = 8;
/// A block of which each connection has one slice.
const SMALL: u64 = CONNECTIONS as u64 * SLICE;

fn open(dir: &Path, block_bytes: u64, blocks: u64) -> Arc<ModelFiles> {
    let config =
        ossc_modeldir::DirConfig { model_dir: dir.join("model"), block_size: BlockSize::new(block_bytes) };
    Arc::new(ModelFiles::open(&config, vec![object("part-0", blocks * block_bytes)]).unwrap())
}

/// Starts a load whose responses are held. The first sender releases the first response of each connection, and the
/// second sender all later ones.
fn start_briefly(model: Arc<ModelFiles>) -> (Load, watch::Sender<bool>, watch::Sender<bool>) {
    let (release, first) = hold();
    let (never, later) = hold();
    let origin = Origin::new(70_001, move |request| {
        if request.number < CONNECTIONS as usize { first.clone() } else { later.clone() }
    });

    let load = Load::start_on(model, 1, CONNECTIONS, origin, FAST_RETRY);
    load.fetcher.start_background();
    (load, release, never)
}

/// The bytes of the first request of each connection.
fn first_bytes(load: &Load) -> u64 {
    let requests = load.origin.await_requests(CONNECTIONS as usize);
    requests.iter().map(|request| request.range.len()).sum()
}

#[test]
fn each_start_after_an_interruption_keeps_the_first_slice_of_each_connection() {
    let dir = TempDir::new().unwrap();
    let (first, _release, _never) = start_briefly(open(dir.path(), SMALL, 16));
    assert!(first_bytes(&first) >= u64::from(CONNECTIONS) * SMALL, "a first load requests whole blocks");
    drop(first);

    for kept_blocks in 0..3 {
        let model = open(dir.path(), SMALL, 16);
        assert_eq!(model.report().resumed.bytes, kept_blocks * SMALL);
        let (load, release, _never) = start_briefly(model);
        assert_eq!(first_bytes(&load), SMALL);

        let kept = ByteRange::new(0, (kept_blocks + 1) * SMALL);
        let (sender, arrived) = mpsc::channel();
        load.fetcher.plan_then(FileId(0), kept, Box::new(move |result| sender.send(result.is_ok()).unwrap()));
        release.send(true).unwrap();
        assert!(arrived.recv().unwrap());
        load.check_bytes(0, kept);
    }
}

#[test]
fn a_resumed_load_into_memory_begins_with_one_block_too() {
    let dir = TempDir::new().unwrap();
    drop(open(dir.path(), BLOCK, 16));

    let stored = open(dir.path(), BLOCK, 16);
    let in_memory = stored.stand_in(&HashSet::new()).unwrap().unwrap();
    let (load, _release, _never) = start_briefly(Arc::new(in_memory));
    assert_eq!(blocks(&load.origin.await_requests(CONNECTIONS as usize)), [(0, 1); CONNECTIONS as usize]);
}

#[test]
fn a_long_read_of_a_resumed_load_begins_with_one_block_too() {
    // With blocks of this size, a first load would fetch the reader's bytes in parts at once.
    const LARGE: u64 = 2 * BLOCK;
    let dir = TempDir::new().unwrap();
    drop(open(dir.path(), LARGE, 2));

    let (_release, held) = hold();
    let origin = Origin::new(1 << 20, move |_| held.clone());
    let load = Load::start_on(open(dir.path(), LARGE, 2), 1, CONNECTIONS, origin, FAST_RETRY);
    let _reader = load.demand(0, 0, 2 * LARGE);
    assert_eq!(first_bytes(&load), SMALL);
}

#[test]
fn a_resumed_load_fetches_no_byte_twice_and_survives_a_failed_part() {
    for fault in [None, Some(RetryAction::TryAgain)] {
        let dir = TempDir::new().unwrap();
        drop(open(dir.path(), BLOCK, 4));

        let origin = Origin::new(1 << 20, move |request| Reply {
            fault: fault.filter(|_| request.number == 1),
            ..plain(request)
        });
        let mut load = Load::start_on(open(dir.path(), BLOCK, 4), 2, CONNECTIONS / 2, origin, FAST_RETRY);
        load.fetcher.start_background();
        std::assert_matches!(load.event(), Event::Complete(FileId(0)));
        load.check_bytes(0, ByteRange::new(0, 4 * BLOCK));

        let requested: u64 = load.origin.requests().iter().map(|request| request.range.len()).sum();
        assert!(fault.is_some() || requested == 4 * BLOCK, "{requested}");
    }
}
