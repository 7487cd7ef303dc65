//! Tests of the queue and the workers, with a scripted source and real files.

mod endings;
mod fake;
mod hedging;
mod in_memory;
mod interleaving;
mod parts;
mod queue;
mod reader_timeout;
mod resumed;
mod simulation;
mod streamed;

use std::num::NonZeroU32;
use std::path::Path;
use std::sync::mpsc;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;

use self::fake::{Origin, Reply, Request, content, object};
use super::config::{MAX_CONNECTIONS, RETRY_PAUSE};
use super::error::RetryAction;
use super::*;
use ossc_base::{Backoff, BlockSize, ThrottleBackoff};

const BLOCK: u64 = 2 << 20;

/// As many tries as in production, without the waits.
const FAST_RETRY: RetryPolicy = RetryPolicy {
    tries: 8,
    backoff: Backoff::new(Duration::from_millis(1), Duration::from_millis(2)),
    throttle_backoff: ThrottleBackoff::new(
        Backoff::new(Duration::from_millis(1), Duration::from_millis(2)),
        Duration::from_millis(10),
    ),
    retry_pause: RETRY_PAUSE,
    reader_timeout: None,
    refusal_timeout: Duration::ZERO,
    // Far longer than any test holds a response.
    stall_timeout: Duration::from_secs(3600),
};

/// A fetcher over files in a scratch directory.
struct Load {
    fetcher: Fetcher,
    model: Arc<ModelFiles>,
    origin: Arc<Origin>,
    events: UnboundedReceiver<Event>,
    /// Last field, so that the directory is removed after everything else.
    dir: Option<TempDir>,
}

/// Why a demand has failed.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    /// The object was replaced or deleted.
    Changed,
    Other,
}

impl Load {
    /// Starts `threads` threads with `connections` each, for files of these sizes.
    fn start(threads: u32, connections: u32, sizes: &[u64], origin: Arc<Origin>) -> Self {
        let dir = TempDir::new().unwrap();
        let model = open_store(dir.path(), sizes);
        let mut load = Self::start_on(model, threads, connections, origin, FAST_RETRY);
        load.dir = Some(dir);
        load
    }

    fn start_on(
        model: Arc<ModelFiles>,
        threads: u32,
        connections: u32,
        origin: Arc<Origin>,
        retry: RetryPolicy,
    ) -> Self {
        let config = FetchConfig {
            threads: NonZeroU32::new(threads).unwrap(),
            connections_per_thread: NonZeroU32::new(connections).unwrap(),
            max_connections: NonZeroU32::new(threads * connections).unwrap(),
            // With a copy, no block has parts. Otherwise a busy machine looks like a slow path, and small blocks are hedged.
            has_copy: model.files().iter().all(|file| file.layout().block_size().bytes() == BLOCK),
            follows_stop: model.report().resumed.files > 0,
            ..FetchConfig::default()
        };
        let (sender, events) = unbounded_channel();
        let connect: Connector<fake::FakeConnection> = {
            let origin = Arc::clone(&origin);
            Arc::new(move |_| origin.connect())
        };
        let fetcher =
            Fetcher::start_with(&config, Arc::clone(&model), &connect, retry, None, sender).unwrap();
        Self { fetcher, model, origin, events, dir: None }
    }

    /// Demands a range. The result arrives on the channel.
    fn demand(&self, file: u32, start: u64, end: u64) -> mpsc::Receiver<Result<(), Failure>> {
        let (sender, result) = mpsc::channel();
        let done = Box::new(move |result: Result<(), FetchError>| {
            let kind = |error: FetchError| if error.is_changed() { Failure::Changed } else { Failure::Other };
            // The test may have dropped the receiver.
            sender.send(result.map_err(kind)).ok();
        });
        self.fetcher.demand(FileId(file), ByteRange::new(start, end), done);
        result
    }

    fn event(&mut self) -> Event {
        self.events.blocking_recv().unwrap()
    }

    fn check_bytes(&self, file: u32, range: ByteRange) {
        let file = self.model.file(FileId(file)).unwrap();
        let mut expected = vec![0; usize::try_from(range.len()).unwrap()];
        content(&file.object().key, range.start(), &mut expected);
        let mut found = vec![0; expected.len()];
        let mut at = 0;
        while at < found.len() {
            match file.read_at(range.start() + at as u64, &mut found[at..]).unwrap() {
                0 => panic!("file ends early"),
                read => at += read,
            }
        }
        assert!(found == expected, "wrong bytes in {range} of {}", file.object().key);
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.fetcher.drain(Duration::ZERO);
    }
}

fn open_store(dir: &Path, sizes: &[u64]) -> Arc<ModelFiles> {
    let objects = (0..).zip(sizes).map(|(number, size)| object(&format!("part-{number}"), *size)).collect();
    let config =
        ossc_modeldir::DirConfig { model_dir: dir.join("model"), block_size: Some(BlockSize::MIN_AUTOMATIC) };
    Arc::new(ModelFiles::open(&config, objects).unwrap())
}

/// A held response, and the sender that releases it.
fn hold() -> (watch::Sender<bool>, Reply) {
    let (release, hold) = watch::channel(false);
    (release, Reply { hold: Some(hold), ..Reply::default() })
}

fn plain(_: &Request) -> Reply {
    Reply::default()
}

fn blocks(requests: &[Request]) -> Vec<(u64, u64)> {
    requests
        .iter()
        .map(|request| (request.range.start() / BLOCK, request.range.end().div_ceil(BLOCK)))
        .collect()
}

#[test]
fn sixteen_readers_and_the_background_fetch_each_block_once_slow() {
    let sizes = [9 * BLOCK + 5, 0, 1, 6 * BLOCK];
    let mut load = Load::start(2, 4, &sizes, Origin::new(300_001, plain));
    load.fetcher.plan(FileId(3), ByteRange::new(BLOCK, 2 * BLOCK));
    let mut rng = fastrand::Rng::with_seed(1);
    let demands: Vec<_> = (0..16)
        .map(|reader| {
            let file = [0, 3][reader % 2];
            let size = sizes[file as usize];
            let start = rng.u64(..size);
            let end = if reader < 4 { size } else { start + rng.u64(..3 * BLOCK) };
            (file, ByteRange::new(start, end).clip(size), load.demand(file, start, end))
        })
        .collect();
    load.fetcher.start_background();
    for (file, range, result) in demands {
        assert_eq!(result.recv().unwrap(), Ok(()));
        load.check_bytes(file, range);
    }
    let mut complete: Vec<u32> = Vec::new();
    let expected = load.model.files().iter().filter(|file| !file.is_complete()).count();
    while complete.len() < expected {
        match load.event() {
            Event::Complete(file) => complete.push(file.0),
            Event::Refused(file, why) => panic!("{file:?}: {why}"),
            Event::Failed(file, failure) => panic!("{file:?}: {failure}"),
        }
    }
    for file in load.model.files() {
        assert!(file.is_complete());
        load.check_bytes(file.id().0, ByteRange::new(0, file.object().size));
        let key = &file.object().key;
        let mut ranges: Vec<_> = load
            .origin
            .requests()
            .into_iter()
            .filter(|request| request.key == *key)
            .map(|r| r.range)
            .collect();
        ranges.sort();
        let mut at = 0;
        for range in ranges {
            assert_eq!(range.start(), at, "{key}");
            at = range.end();
        }
        assert_eq!(at, file.object().size);
    }
    let progress = load.fetcher.progress();
    assert_eq!(progress.bytes_ready, progress.bytes_total);
    assert_eq!(progress.counts.bytes_fetched, progress.bytes_total);
    assert_eq!(progress.waiting_readers, 0);
}

#[test]
fn demand_overtakes_plan_and_background() {
    let (release, held) = hold();
    let origin = Origin::new(1 << 20, move |request| match request.number {
        0 => held.clone(),
        _ => Reply::default(),
    });
    let load = Load::start(1, 1, &[8 * BLOCK, 8 * BLOCK], origin);
    load.fetcher.start_background();
    load.origin.await_requests(1);
    load.fetcher.plan(FileId(1), ByteRange::new(0, BLOCK));
    let result = load.demand(1, 8 * BLOCK - 4096, 8 * BLOCK);
    release.send(true).unwrap();
    assert_eq!(result.recv().unwrap(), Ok(()));
    assert_eq!(blocks(&load.origin.await_requests(3))[..3], [(0, 1), (7, 8), (0, 1)]);
}

#[test]
fn broken_body_resumes_at_the_next_missing_byte_on_a_new_connection() {
    // Not a whole block, because a request has one or more blocks, depending on the measured throughput.
    let unsent = 123_457;
    let origin = Origin::new(70_001, move |request| Reply {
        break_after: (request.number == 1).then(|| request.range.len() - unsent),
        ..Reply::default()
    });
    let mut load = Load::start(1, 1, &[5 * BLOCK], origin);
    load.fetcher.start_background();
    std::assert_matches!(load.event(), Event::Complete(FileId(0)));
    load.check_bytes(0, ByteRange::new(0, 5 * BLOCK));
    let requests = load.origin.requests();
    let broken = &requests[1];
    assert_eq!(requests[2].range, ByteRange::new(broken.range.end() - unsent, broken.range.end()));
    assert_ne!(requests[2].connection, broken.connection);
    assert_eq!(load.fetcher.progress().counts.retries, 1);
}

#[test]
fn a_permanent_failure_reaches_exactly_the_readers_of_its_blocks() {
    let (release, held) = hold();
    let (repair, broken) = watch::channel(true);
    let origin = Origin::new(1 << 20, move |request| match request.range.start() / BLOCK {
        _ if request.number == 0 => held.clone(),
        3 if *broken.borrow() => Reply { fault: Some(RetryAction::GiveUp), ..Reply::default() },
        _ => Reply::default(),
    });
    let load = Load::start(1, 1, &[20 * BLOCK, BLOCK], origin);
    let first = load.demand(0, 0, 1);
    load.origin.await_requests(1);
    let failed = load.demand(0, 3 * BLOCK + 7, 3 * BLOCK + 8);
    let around = load.demand(0, 2 * BLOCK, 5 * BLOCK);
    let after = load.demand(0, 4 * BLOCK, 5 * BLOCK);
    let other = load.demand(1, 0, 1);
    release.send(true).unwrap();
    assert_eq!(failed.recv().unwrap(), Err(Failure::Other));
    assert_eq!(around.recv().unwrap(), Err(Failure::Other));
    for result in [first, after, other] {
        assert_eq!(result.recv().unwrap(), Ok(()));
    }
    let before = load.origin.requests().len();
    repair.send(false).unwrap();
    assert_eq!(load.demand(0, 3 * BLOCK, 4 * BLOCK).recv().unwrap(), Ok(()));
    assert_eq!(blocks(&load.origin.requests()[before..]), [(3, 4)]);
    assert_eq!(load.fetcher.progress().counts.failed_blocks, 1);
}

#[test]
fn a_refused_block_does_not_fail_the_earlier_blocks_of_its_request() {
    let origin = Origin::new(1 << 20, |request| {
        let is_refused = request.range.end() > 19 * BLOCK;
        Reply { fault: is_refused.then_some(RetryAction::GiveUp), ..Reply::default() }
    });
    let mut load = Load::start(1, 1, &[20 * BLOCK], origin);
    // A measured speed lets requests grow.
    assert_eq!(load.demand(0, 0, 17 * BLOCK).recv().unwrap(), Ok(()));
    load.fetcher.start_background();
    std::assert_matches!(load.event(), Event::Refused(..));
    let requests = blocks(&load.origin.requests());
    assert!(requests.iter().any(|(start, end)| *start < 19 && *end == 20), "no long request: {requests:?}");
    assert_eq!(load.fetcher.progress().bytes_ready, 19 * BLOCK, "{requests:?}");
}

#[test]
fn tries_are_bounded() {
    for (action, requests) in
        [(RetryAction::TryAgain, 8..=8), (RetryAction::SlowDown, 5..=40), (RetryAction::GiveUp, 1..=1)]
    {
        let origin = Origin::new(1, move |_| Reply { fault: Some(action), ..Reply::default() });
        let load = Load::start(1, 1, &[BLOCK], origin);
        assert_eq!(load.demand(0, 0, 1).recv().unwrap(), Err(Failure::Other));
        let count = load.origin.requests().len();
        assert!(requests.contains(&count), "{action:?}: {count}");
        let counts = load.fetcher.progress().counts;
        assert_eq!(counts.requests, count as u64);
        assert_eq!(counts.retries, count as u64 - 1);
        assert_eq!(counts.throttled, if action == RetryAction::SlowDown { counts.retries } else { 0 });
    }
}

#[test]
fn replaced_object_fails_its_file_and_no_other() {
    let origin = Origin::new(1 << 20, |request| Reply {
        fault: (request.key == "part-0").then_some(RetryAction::GiveUpFile),
        ..Reply::default()
    });
    let mut load = Load::start(1, 2, &[40 * BLOCK, BLOCK], origin);
    let map = load.demand(0, 0, 40 * BLOCK);
    let read = load.demand(0, 39 * BLOCK, 40 * BLOCK);
    assert_eq!(map.recv().unwrap(), Err(Failure::Changed));
    assert_eq!(read.recv().unwrap(), Err(Failure::Changed));
    std::assert_matches!(load.event(), Event::Failed(FileId(0), failure) if failure.is_changed());
    let before = load.origin.requests().len();
    assert_eq!(load.demand(0, 5, 6).recv().unwrap(), Err(Failure::Changed));
    load.fetcher.start_background();
    std::assert_matches!(load.event(), Event::Complete(FileId(1)));
    assert_eq!(load.origin.requests().len(), before + 1);
}

#[test]
fn checksum_mismatch_refetches_once_and_then_fails_the_file() {
    for wrong_loads in [1, 2] {
        let wrong = 3 * wrong_loads;
        let origin = Origin::new(1 << 20, move |request| Reply {
            corrupt: request.number < wrong,
            ..Reply::default()
        });
        let mut load = Load::start(1, 1, &[3 * BLOCK], origin);
        for block in 0..3 {
            // One by one, so that every request has one block.
            load.demand(0, block * BLOCK, block * BLOCK + 1).recv().unwrap().unwrap();
        }
        let event = load.event();
        let result = load.demand(0, 0, 3 * BLOCK).recv().unwrap();
        if wrong_loads == 1 {
            std::assert_matches!(event, Event::Complete(FileId(0)), "{event:?}");
            assert_eq!(result, Ok(()));
            load.check_bytes(0, ByteRange::new(0, 3 * BLOCK));
        } else {
            let Event::Failed(FileId(0), failure) = event else { panic!("{event:?}") };
            assert!(!failure.is_changed());
            assert_eq!(result, Err(Failure::Other));
            assert_eq!(load.fetcher.progress().bytes_ready, 0);
        }
    }
}

/// A small tmpfs, unmounted when dropped.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn new(bytes: u64, huge: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let options = format!("size={bytes},huge={huge}");
        mount(Some("tmpfs"), dir.path(), Some("tmpfs"), MsFlags::empty(), Some(options.as_str())).unwrap();
        Self(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(self.0.path(), MntFlags::MNT_DETACH).unwrap();
    }
}

#[test]
fn a_full_disk_fails_the_reader_and_a_later_read_tries_again() {
    let disk = SmallDisk::new(8 * BLOCK, "never");
    let model = open_store(disk.0.path(), &[BLOCK]);
    let filler = disk.0.path().join("filler");
    let full = std::fs::write(&filler, vec![1; 9 << 21]).unwrap_err();
    assert_eq!(full.raw_os_error(), Some(Errno::ENOSPC as i32));
    let load = Load::start_on(model, 1, 1, Origin::new(1 << 20, plain), FAST_RETRY);
    assert_eq!(load.demand(0, 0, 1).recv().unwrap(), Err(Failure::Other));
    assert_eq!(load.origin.requests().len(), 1);
    std::fs::remove_file(&filler).unwrap();
    assert_eq!(load.demand(0, 0, 1).recv().unwrap(), Ok(()));
    drop(load);
}

#[test]
fn drain_lets_blocks_in_flight_arrive_and_fails_the_rest() {
    let (release, held) = hold();
    let origin = Origin::new(1 << 20, move |_| held.clone());
    let load = Load::start(1, 1, &[4 * BLOCK], origin);
    let in_flight = load.demand(0, 0, 1);
    load.origin.await_requests(1);
    let waiting = load.demand(0, BLOCK, BLOCK + 1);
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| load.fetcher.drain(Duration::from_secs(60)));
        // A new demand fails at once when the drain has begun, and waits before that.
        let is_draining = || load.demand(0, 2 * BLOCK, 3 * BLOCK).try_recv() == Ok(Err(Failure::Other));
        while !is_draining() {
            std::thread::yield_now();
        }
        release.send(true).unwrap();
        drain.join().unwrap();
    });
    assert_eq!(in_flight.recv().unwrap(), Ok(()));
    assert_eq!(waiting.recv().unwrap(), Err(Failure::Other));
    load.check_bytes(0, ByteRange::new(0, BLOCK));
    assert_eq!(load.demand(0, 0, BLOCK).recv().unwrap(), Ok(()));
    assert_eq!(load.origin.requests().len(), 1);
}

#[test]
fn drain_aborts_requests_at_the_deadline() {
    let (_release, held) = hold();
    let load = Load::start(2, 2, &[4 * BLOCK], Origin::new(1, move |_| held.clone()));
    let in_flight = load.demand(0, 0, 4 * BLOCK);
    load.origin.await_requests(4);
    load.fetcher.drain(Duration::ZERO);
    assert_eq!(in_flight.recv().unwrap(), Err(Failure::Other));
}

#[test]
fn full_file_is_finalized_at_start() {
    let dir = TempDir::new().unwrap();
    let model = open_store(dir.path(), &[BLOCK]);
    let file = model.file(FileId(0)).unwrap();
    let mut bytes = vec![0; 2 << 20];
    content("part-0", 0, &mut bytes);
    file.write_at(0, &bytes).unwrap();
    file.commit(ossc_base::BlockIndex(0), crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Xz, &bytes));
    let mut load = Load::start_on(Arc::clone(&model), 1, 1, Origin::new(1, plain), FAST_RETRY);
    std::assert_matches!(load.event(), Event::Complete(FileId(0)));
    assert!(load.origin.requests().is_empty());
}

#[test]
fn an_md5_is_finished_although_no_other_file_arrives_to_share_its_thread() {
    let mut load = Load::start(1, 1, &[BLOCK, 100 * BLOCK], Origin::new(1 << 20, plain));
    let mut bytes = vec![0; 2 << 20];
    content("part-0", 0, &mut bytes);
    let mut md5 = ossc_sys::md5::Md5::default();
    md5.update(&bytes);
    let file = Arc::clone(load.model.file(FileId(0)).unwrap());
    file.set_object_digest(&ossc_base::Digest::new(ossc_base::Algorithm::Md5, &md5.finish()).unwrap());

    load.fetcher.plan(FileId(0), file.range());

    std::assert_matches!(load.event(), Event::Complete(FileId(0)));
    assert!(file.has_matched_md5());
}

#[test]
fn unknown_files_and_empty_ranges_are_answered_at_once() {
    let load = Load::start(1, 1, &[BLOCK], Origin::new(1, plain));
    assert_eq!(load.demand(7, 0, 1).try_recv(), Ok(Err(Failure::Other)));
    assert_eq!(load.demand(0, BLOCK, 2 * BLOCK).try_recv(), Ok(Ok(())));
}

#[test]
fn a_plan_can_be_waited_for() {
    let load = Load::start(1, 1, &[3 * BLOCK], Origin::new(1 << 20, plain));
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result: Result<(), FetchError>| sender.send(result.is_ok()).unwrap());
    load.fetcher.plan_then(FileId(0), ByteRange::new(0, 2 * BLOCK), done);
    assert!(receiver.recv().unwrap());
    load.check_bytes(0, ByteRange::new(0, 2 * BLOCK));
    assert!(!load.model.file(FileId(0)).unwrap().ready().is_full());
}
