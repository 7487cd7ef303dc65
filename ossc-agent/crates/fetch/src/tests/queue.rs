//! Stress test of the queue with real threads. `interleaving` tests random orders of a few steps.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use crate::FetchError;
use crate::error::Cause;
use crate::queue::{Queue, Work};
use crate::scheduler::BlockScheduler;
use ossc_base::{BlockIndex, BlockSize, ByteRange, Extent, FileId, Layout, Priority};

const BLOCKS: u32 = 2000;
/// Far longer than any answer takes. After a lost wake-up, no answer arrives.
const LOST_WAKEUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes work in four tasks on one thread, and marks each block as ready at once.
fn consume(queue: &Queue, ready: &[AtomicBool]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let task = || async {
        loop {
            match queue.next(0, || 0, true).await {
                Work::Fetch(extent, _) => {
                    for block in extent.blocks {
                        ready[block as usize].store(true, Ordering::Release);
                        queue.block_ready(extent.file, BlockIndex(block));
                    }
                    tokio::task::yield_now().await;
                }
                Work::Finalize(_) | Work::Recheck | Work::Part(_) => {}
                Work::Shutdown => return,
            }
        }
    };
    runtime.block_on(async { tokio::join!(task(), task(), task(), task()) });
}

#[test]
fn no_lost_wakeups_under_contention() {
    let mut scheduler = BlockScheduler::new(NonZeroU32::new(12).unwrap());
    let size = u64::from(BLOCKS) * BlockSize::MIN_AUTOMATIC.bytes();
    scheduler.add_file(Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap(), |_| false);
    let queue = Queue::new(scheduler, VecDeque::new(), None);
    let ready: Vec<_> = (0..BLOCKS).map(|_| AtomicBool::new(false)).collect();
    let is_ready = |block: BlockIndex| ready[block.0 as usize].load(Ordering::Acquire);
    // One reader after the other asks for a few blocks, so that the tasks go idle repeatedly.
    let read = |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..BLOCKS / 2 {
            let start = rng.u64(..size);
            let range = ByteRange::new(start, start + rng.u64(1..5) * BlockSize::MIN_AUTOMATIC.bytes());
            let (sender, receiver) = mpsc::channel();
            let done = Box::new(move |result: Result<(), FetchError>| sender.send(result.is_ok()).unwrap());
            queue.request(FileId(0), range, Priority::Demand, is_ready, done);
            assert_eq!(receiver.recv_timeout(LOST_WAKEUP_TIMEOUT), Ok(true));
        }
    };
    std::thread::scope(|scope| {
        let consumers: Vec<_> = (0..3).map(|_| scope.spawn(|| consume(&queue, &ready))).collect();
        let readers: Vec<_> = (0..4).map(|seed| scope.spawn(move || read(seed))).collect();
        let all_read =
            readers.into_iter().map(std::thread::ScopedJoinHandle::join).all(|ended| ended.is_ok());
        queue.close();
        assert!(all_read, "a reader was not answered");
        consumers.into_iter().for_each(|consumer| consumer.join().unwrap());
    });
    assert_eq!(queue.waiting_readers(), 0);
}

#[test]
fn a_block_that_comes_twice_counts_once_for_its_readers() {
    let mut scheduler = BlockScheduler::new(NonZeroU32::new(1).unwrap());
    let size = 3 * BlockSize::MIN_AUTOMATIC.bytes();
    scheduler.add_file(Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap(), |_| false);
    let queue = Queue::new(scheduler, VecDeque::new(), None);
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result: Result<(), FetchError>| sender.send(result.is_ok()).unwrap());
    queue.request(FileId(0), ByteRange::new(0, size), Priority::Demand, |_| false, done);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let Work::Fetch(extent, _) = runtime.block_on(queue.next(size, || 0, true)) else {
        panic!("nothing to fetch")
    };
    assert_eq!(extent.blocks, 0..3);

    // The copy on a disk delivers blocks that a connection is also fetching. The connection continues, then fails.
    queue.block_copied(FileId(0), BlockIndex(0));
    queue.block_copied(FileId(0), BlockIndex(1));
    queue.block_copied(FileId(0), BlockIndex(1));
    let copied = 2 * BlockSize::MIN_AUTOMATIC.bytes();
    assert_eq!(queue.counts().bytes_copied, copied, "another thread has copied the same block");
    queue.block_ready(FileId(0), BlockIndex(0));
    assert!(receiver.try_recv().is_err(), "one block is missing");
    let failure = FetchError::new(Cause::ShuttingDown);
    let remaining = Extent { file: FileId(0), blocks: 1..3 };
    assert!(!queue.fail_extent(&remaining, &failure, Duration::ZERO), "its first block is ready");
    assert!(receiver.try_recv().is_err(), "no block has failed");

    let again = runtime.block_on(queue.next(size, || 0, true));
    assert!(matches!(again, Work::Fetch(extent, _) if extent.blocks == (2..3)));
    queue.block_ready(FileId(0), BlockIndex(2));
    assert_eq!(receiver.try_recv(), Ok(true));
}

#[test]
fn a_reader_waits_for_the_end_of_an_eviction_and_for_lost_blocks() {
    let size = BlockSize::MIN_AUTOMATIC.bytes();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    for (is_evicting, is_lost) in [(true, false), (true, true), (false, true)] {
        let mut scheduler = BlockScheduler::new(NonZeroU32::new(1).unwrap());
        scheduler.add_file(Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap(), |_| true);
        let queue = Queue::new(scheduler, VecDeque::new(), None);
        if is_evicting {
            queue.begin_eviction(FileId(0));
        }
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |result: Result<(), FetchError>| sender.send(result.is_ok()).unwrap());
        queue.request(FileId(0), ByteRange::new(0, size), Priority::Demand, |_| false, done);
        assert!(receiver.try_recv().is_err());
        if is_evicting {
            queue.end_eviction(FileId(0), |_| !is_lost);
        }
        if is_lost {
            let work = runtime.block_on(queue.next(size, || 0, true));
            assert!(matches!(work, Work::Fetch(_, Priority::Demand)), "{work:?}");
            queue.block_ready(FileId(0), BlockIndex(0));
        }
        assert_eq!(receiver.try_recv(), Ok(true));
    }
}
