//! Tests of the queue: stress with real threads, and the precedence of spare connections.
//! `interleaving` tests random orders of a few steps.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::error::Cause;
use crate::parts::PartPolicy;
use crate::queue::{Queue, Work};
use crate::scheduler::BlockScheduler;
use crate::{BlockState, FetchError};
use ossc_base::{BlockIndex, BlockSize, ByteRange, Extent, FileId, Layout, Priority};

const SLICES: PartPolicy =
    PartPolicy { part_bytes: Layout::SLICE_BYTES, may_hedge: true, max_read_bytes: u64::MAX };

const BLOCKS: u32 = 2000;
/// Far longer than any answer takes. After a lost wake-up, no answer arrives.
const LOST_WAKEUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes work in four tasks on one thread, and marks each block as ready at once.
fn consume(queue: &Queue, ready: &[AtomicBool]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let task = || async {
        loop {
            match queue.next(0, 0, true).await {
                Work::Fetch(extent, _) => {
                    for block in extent.blocks {
                        ready[block as usize].store(true, Ordering::Release);
                        queue.block_ready(extent.file, BlockIndex(block), BlockState::Origin);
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
    let mut scheduler = BlockScheduler::new(12);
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
    let mut scheduler = BlockScheduler::new(1);
    let size = 3 * BlockSize::MIN_AUTOMATIC.bytes();
    scheduler.add_file(Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap(), |_| false);
    let queue = Queue::new(scheduler, VecDeque::new(), None);
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result: Result<(), FetchError>| sender.send(result.is_ok()).unwrap());
    queue.request(FileId(0), ByteRange::new(0, size), Priority::Demand, |_| false, done);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let Work::Fetch(extent, _) = runtime.block_on(queue.next(size, 0, true)) else {
        panic!("nothing to fetch")
    };
    assert_eq!(extent.blocks, 0..3);

    // The copy on a disk delivers blocks that a connection is also fetching. The connection continues, then fails.
    queue.block_copied(FileId(0), BlockIndex(0));
    queue.block_copied(FileId(0), BlockIndex(1));
    queue.block_copied(FileId(0), BlockIndex(1));
    let copied = 2 * BlockSize::MIN_AUTOMATIC.bytes();
    assert_eq!(queue.counts().bytes_copied, copied, "another thread has copied the same block");
    queue.block_ready(FileId(0), BlockIndex(0), BlockState::Origin);
    assert!(receiver.try_recv().is_err(), "one block is missing");
    let failure = FetchError::new(Cause::ShuttingDown);
    let remaining = Extent { file: FileId(0), blocks: 1..3 };
    assert!(!queue.fail_extent(&remaining, &failure, Duration::ZERO), "its first block is ready");
    assert!(receiver.try_recv().is_err(), "no block has failed");

    let again = runtime.block_on(queue.next(size, 0, true));
    std::assert_matches!(again, Work::Fetch(extent, _) if extent.blocks == (2..3));
    queue.block_ready(FileId(0), BlockIndex(2), BlockState::Origin);
    assert_eq!(receiver.try_recv(), Ok(true));
}

#[test]
fn a_reader_waits_for_the_end_of_an_eviction_and_for_lost_blocks() {
    let size = BlockSize::MIN_AUTOMATIC.bytes();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    for (is_evicting, is_lost) in [(true, false), (true, true), (false, true)] {
        let mut scheduler = BlockScheduler::new(1);
        scheduler.add_file(Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap(), |_| true);
        let queue = Queue::new(scheduler, VecDeque::new(), None);
        if is_evicting {
            queue.suspend_file(FileId(0));
        }
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |result: Result<(), FetchError>| sender.send(result.is_ok()).unwrap());
        queue.request(FileId(0), ByteRange::new(0, size), Priority::Demand, |_| false, done);
        assert!(receiver.try_recv().is_err());
        if is_evicting {
            queue.resume_file(FileId(0), |_| !is_lost);
        }
        if is_lost {
            let work = runtime.block_on(queue.next(size, 0, true));
            std::assert_matches!(work, Work::Fetch(_, Priority::Demand), "{work:?}");
            queue.block_ready(FileId(0), BlockIndex(0), BlockState::Origin);
        }
        assert_eq!(receiver.try_recv(), Ok(true));
    }
}

fn queue_of_slices() -> Queue {
    let mut scheduler = BlockScheduler::new(1);
    // Each block is one slice, so it has no other parts.
    let block = BlockSize::new(Layout::SLICE_BYTES).unwrap();
    scheduler.add_file(Layout::new(1 << 30, block).unwrap(), |_| false);
    Queue::new(scheduler, VecDeque::new(), None)
}

/// Counts the wake-ups of a task.
#[derive(Default)]
struct Wakeups(AtomicU32);

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn an_active_connection_takes_an_awaited_part_only_if_no_spare_one_is_open() {
    let queue = queue_of_slices();
    let wakeups = Arc::new(Wakeups::default());
    let waker = Waker::from(Arc::clone(&wakeups));
    let (of_active, of_spare) = (&mut Context::from_waker(&waker), &mut Context::from_waker(Waker::noop()));
    let mut spare = Box::pin(queue.next_awaited_part(true));
    assert!(spare.as_mut().poll(of_spare).is_pending());
    let reads = [500 << 20, 900 << 20].map(|start| ByteRange::new(start, start + Layout::SLICE_BYTES));
    for read in reads {
        queue.request_parts(FileId(0), read, SLICES);
    }
    let mut active = Box::pin(queue.next(0, 0, true));
    assert!(active.as_mut().poll(of_active).is_pending());
    let before = wakeups.0.load(Ordering::Relaxed);
    assert_eq!(spare.as_mut().poll(of_spare).map(|part| part.range), Poll::Ready(reads[0]));
    assert!(wakeups.0.load(Ordering::Relaxed) > before, "the second part is left to the active connection");
    let work = active.as_mut().poll(of_active);
    std::assert_matches!(&work, Poll::Ready(Work::Part(part)) if part.range == reads[1], "{work:?}");
}

#[tokio::test]
async fn a_spare_connection_connects_if_the_thread_of_an_idle_one_is_blocked() {
    let queue = queue_of_slices();
    let mut blocked = Box::pin(queue.next(0, 0, true));
    assert!(blocked.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    let read = ByteRange::new(500 << 20, (500 << 20) + Layout::SLICE_BYTES);
    queue.request_parts(FileId(0), read, SLICES);
    let part = tokio::time::timeout(LOST_WAKEUP_TIMEOUT, queue.next_awaited_part(false)).await;
    assert_eq!(part.unwrap().range, read);
}

#[test]
fn a_block_in_flight_gets_a_part_only_if_the_policy_allows_hedging() {
    let queue = queue_of_slices();
    let context = &mut Context::from_waker(Waker::noop());
    let read = ByteRange::new(500 << 20, (500 << 20) + Layout::SLICE_BYTES);
    queue.request(FileId(0), read, Priority::Demand, |_| false, Box::new(|_| {}));
    let work = Box::pin(queue.next(0, 0, true)).as_mut().poll(context);
    std::assert_matches!(work, Poll::Ready(Work::Fetch(..)), "{work:?}");
    let mut spare = Box::pin(queue.next_awaited_part(true));
    queue.request_parts_of_readers(PartPolicy { may_hedge: false, ..SLICES });
    assert!(spare.as_mut().poll(context).is_pending());
    queue.request_parts_of_readers(SLICES);
    assert_eq!(spare.as_mut().poll(context).map(|part| part.range), Poll::Ready(read));
}
