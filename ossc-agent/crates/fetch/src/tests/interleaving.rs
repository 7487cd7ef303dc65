//! Concurrency tests of the queue, its waiters and the ready map, with shuttle. Shuttle runs the very files `queue.rs`,
//! `sync.rs` and `ready_map.rs` with its own locks, atomics and threads, in thousands of random orders of their steps.
//! The tests check that a block is fetched once however many readers want it, that a reader is notified only when its
//! bytes are there, and that no reader waits forever, since shuttle fails when every thread waits. Shuttle cannot look
//! into tokio's `Notify`, so a replacement with the same contract is used.

#![allow(
    dead_code,
    unreachable_pub,
    clippy::duplicate_mod,
    reason = "the test uses only a part of the included files"
)]

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use shuttle::sync::atomic::{self, AtomicBool, AtomicU32, Ordering};
use shuttle::sync::mpsc;
use shuttle::{future, thread};

use self::queue::{Queue, Work};
use self::ready_map::ReadyMap;
// Imports of the files below, which use `super::`.
use crate::{BlockState, FetchCallback, error, progress, scheduler, waiters};
use ossc_base::{BlockIndex, BlockSize, ByteRange, FileId, Layout, Priority};

mod primitives;
#[path = "../queue.rs"]
mod queue;
#[path = "../../../modeldir/src/ready_map.rs"]
mod ready_map;
#[path = "../sync.rs"]
mod sync;

/// Number of random orders for each scenario.
const ORDERS: usize = 3000;
const FILE: FileId = FileId(0);
const BLOCK: u64 = 2 << 20;
const BLOCKS: u32 = 3;

/// Load of one file.
struct Load {
    queue: Queue,
    ready: ReadyMap,
    /// Blocks that the data file has.
    written: [AtomicBool; BLOCKS as usize],
    fetches: [AtomicU32; BLOCKS as usize],
}

impl Load {
    fn new() -> Arc<Self> {
        let layout = Layout::new(u64::from(BLOCKS) * BLOCK, BlockSize::MIN_AUTOMATIC).unwrap();
        let mut scheduler = scheduler::BlockScheduler::new(2);
        scheduler.add_file(layout, |_| false);
        Arc::new(Self {
            queue: Queue::new(scheduler, VecDeque::new(), None),
            ready: ReadyMap::new(layout),
            written: std::array::from_fn(|_| AtomicBool::new(false)),
            fetches: std::array::from_fn(|_| AtomicU32::new(0)),
        })
    }

    /// Does the work of a connection, without files and network. `finalize` is called for a full file.
    fn work(self: Arc<Self>, finalize: impl Fn(&Self)) {
        future::block_on(async {
            loop {
                match self.queue.next(0, 0, true).await {
                    Work::Fetch(extent, _) => self.fetch(extent.blocks),
                    Work::Finalize(_) => finalize(&self),
                    Work::Recheck | Work::Part(_) => {}
                    Work::Shutdown => return,
                }
            }
        });
    }

    fn fetch(&self, blocks: Range<u32>) {
        for block in blocks {
            self.fetches[block as usize].fetch_add(1, Ordering::Relaxed);
            self.written[block as usize].store(true, Ordering::Relaxed);
            self.ready.set(BlockIndex(block));
            self.queue.block_ready(FILE, BlockIndex(block), BlockState::Origin);
        }
    }

    /// Waits for blocks as the gate does for a held reader, then checks that the reader finds their bytes.
    fn read(&self, blocks: Range<u32>) {
        let range = ByteRange::new(u64::from(blocks.start) * BLOCK, u64::from(blocks.end) * BLOCK);
        if !self.ready.covers(range) {
            let (sender, receiver) = mpsc::channel();
            let done: FetchCallback = Box::new(move |result| sender.send(result.is_ok()).unwrap());
            self.queue.request(FILE, range, Priority::Demand, |block| self.ready.is_ready(block), done);
            assert_eq!(receiver.recv(), Ok(true));
        }
        for block in blocks {
            assert!(self.written[block as usize].load(Ordering::Relaxed), "a hole in block {block}");
        }
    }

    fn fetches(&self) -> [u32; BLOCKS as usize] {
        std::array::from_fn(|block| self.fetches[block].load(Ordering::Relaxed))
    }
}

/// Runs readers of these blocks and two workers, until all readers have their bytes.
fn load(readers: &[Range<u32>], finalize: impl Fn(&Load) + Send + Clone + 'static) -> Arc<Load> {
    let load = Load::new();
    let workers = [(); 2].map(|()| {
        let (load, finalize) = (Arc::clone(&load), finalize.clone());
        thread::spawn(move || load.work(finalize))
    });
    let readers: Vec<_> = readers
        .iter()
        .map(|blocks| {
            let (load, blocks) = (Arc::clone(&load), blocks.clone());
            thread::spawn(move || load.read(blocks))
        })
        .collect();
    readers.into_iter().for_each(|reader| reader.join().unwrap());
    load.queue.close();
    workers.into_iter().for_each(|worker| worker.join().unwrap());
    assert_eq!(load.queue.waiting_readers(), 0);
    load
}

#[test]
fn a_block_is_fetched_once_for_all_who_wait_slow() {
    let scenario = || {
        let load = load(&[0..2, 1..3, 1..2], |_| ());
        assert_eq!(load.fetches(), [1; BLOCKS as usize]);
    };
    shuttle::check_random(scenario, ORDERS);
    shuttle::check_pct(scenario, ORDERS, 3);
}

#[test]
fn single_reader_is_notified_slow() {
    shuttle::check_random(
        || {
            let load = load(std::slice::from_ref(&(2..3)), |_| ());
            assert_eq!(load.fetches(), [0, 0, 1]);
        },
        ORDERS,
    );
}

#[test]
fn invalidated_file_is_refetched_and_its_readers_notified_slow() {
    let invalidate_once = |load: &Load| {
        if load.fetches().iter().all(|fetches| *fetches == 1) {
            load.ready.clear();
            load.queue.refetch(FILE, |block| load.ready.is_ready(block));
        }
    };
    let scenario = move || {
        let load = load(&[0..3, 1..2], invalidate_once);
        assert!(load.fetches().iter().all(|fetches| (1..=2).contains(fetches)), "{:?}", load.fetches());
    };
    shuttle::check_random(scenario, ORDERS);
}

#[test]
fn planned_and_background_work_serve_a_reader_too_slow() {
    shuttle::check_random(
        || {
            let load = Load::new();
            let workers = [(); 2].map(|()| {
                let load = Arc::clone(&load);
                thread::spawn(move || load.work(|_| ()))
            });
            let reader = thread::spawn({
                let load = Arc::clone(&load);
                move || load.read(0..2)
            });
            load.queue.plan(FILE, ByteRange::new(0, BLOCK));
            load.queue.start_background();
            reader.join().unwrap();
            // The background fetches the rest, unless the queue is closed first.
            load.queue.close();
            workers.into_iter().for_each(|worker| worker.join().unwrap());
            assert!(load.fetches().iter().all(|fetches| *fetches <= 1), "{:?}", load.fetches());
        },
        ORDERS,
    );
}

/// The limit for active connections falls while one of them fetches an extent, so that it does not return to the queue.
#[test]
fn full_file_is_finalized_when_its_worker_becomes_inactive_slow() {
    shuttle::check_random(
        || {
            let load = Load::new();
            load.queue.start_background();
            let deactivated = thread::spawn({
                let load = Arc::clone(&load);
                move || match future::block_on(load.queue.next(0, 0, true)) {
                    Work::Fetch(extent, _) => load.fetch(extent.blocks),
                    Work::Finalize(_) => load.queue.close(),
                    Work::Recheck | Work::Part(_) | Work::Shutdown => {}
                }
            });
            let active = thread::spawn({
                let load = Arc::clone(&load);
                move || load.work(|load| load.queue.close())
            });
            deactivated.join().unwrap();
            active.join().unwrap();
            assert_eq!(load.fetches(), [1; BLOCKS as usize]);
        },
        ORDERS,
    );
}
