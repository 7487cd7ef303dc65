//! Keeps the callbacks that wait for blocks, and finds those that are due.
//!
//! A *waiter* is registered for each held reader: the range of bytes, and a callback that releases the reader. ossc
//! also registers waiters for itself, for example to parse a file's header. Only the waiters of readers have
//! `Priority::Demand`.
//!
//! One fetch serves all waiters of a block. A waiter is removed when its last missing block arrives, or when one of its
//! blocks fails. The waiter of a reader can also time out.
//!
//! This module does no I/O. `queue` calls it under the queue's lock, and runs the returned callbacks after releasing
//! that lock.

use std::ops::Range;
use std::time::Instant;

use super::error::FetchError;
use ossc_base::{BlockIndex, ByteRange, FileId, Priority};

/// Called once, when a requested range is ready or has failed. Runs on a worker thread, or at once on the thread that
/// requests the range. Must not block.
pub type FetchCallback = Box<dyn FnOnce(Result<(), FetchError>) + Send>;

/// A callback, and the bytes that it waits for.
struct Waiter {
    range: ByteRange,
    blocks: Range<u32>,
    /// Number of the blocks in `blocks` that are not ready. A waiter is removed when this reaches 0.
    missing: u32,
    priority: Priority,
    /// When the waiter was added.
    since: Instant,
    callback: FetchCallback,
}

/// Waiters of all files.
///
/// All waiters of a file are scanned for each block that arrives. The scan costs little compared to the fetch. An
/// index by block would avoid the scan, but a waiter for a whole file would then need an entry for each of its
/// blocks.
#[derive(Default)]
pub(super) struct Waiters {
    by_file: Vec<Vec<Waiter>>,
}

impl Waiters {
    /// Adds a waiter for a range and its blocks, of which `missing` (at least 1) are not ready.
    pub(super) fn add(
        &mut self,
        file: FileId,
        (range, blocks): (ByteRange, Range<u32>),
        missing: u32,
        priority: Priority,
        callback: FetchCallback,
    ) {
        if self.by_file.len() <= file.index() {
            self.by_file.resize_with(file.index() + 1, Vec::new);
        }

        let since = Instant::now();
        self.by_file[file.index()].push(Waiter { range, blocks, missing, priority, since, callback });
    }

    /// Called when a block is ready. Removes the waiters for which this was the last missing block, and returns their
    /// callbacks.
    pub(super) fn block_ready(&mut self, file: FileId, block: BlockIndex) -> Vec<FetchCallback> {
        self.remove_if(file, |waiter| {
            if !waiter.blocks.contains(&block.0) {
                return false;
            }
            waiter.missing = waiter.missing.saturating_sub(1);
            waiter.missing == 0
        })
    }

    /// Removes the waiters whose bytes have all arrived, and returns their callbacks.
    ///
    /// Called when only a part of a block has arrived. `covers` says whether a range is completely in the file.
    pub(super) fn take_covered(
        &mut self,
        file: FileId,
        covers: impl Fn(ByteRange) -> bool,
    ) -> Vec<FetchCallback> {
        self.remove_if(file, |waiter| covers(waiter.range))
    }

    /// Called when a block has failed. Returns the callbacks of exactly the waiters that need it.
    pub(super) fn fail_block(&mut self, file: FileId, block: BlockIndex) -> Vec<FetchCallback> {
        self.remove_if(file, |waiter| waiter.blocks.contains(&block.0))
    }

    /// Called when a file has failed. Returns the callbacks of all its waiters.
    pub(super) fn fail_file(&mut self, file: FileId) -> Vec<FetchCallback> {
        self.remove_if(file, |_| true)
    }

    /// Removes the blocked readers that have timed out, and returns their callbacks by file.
    ///
    /// `deadline` lies in the past, one timeout ago. A reader has timed out if it was already waiting then, and its
    /// blocks have been stuck ever since. `stuck_since` returns the time since which the given blocks could not be
    /// fetched.
    pub(super) fn expire(
        &mut self,
        deadline: Instant,
        stuck_since: impl Fn(FileId, Range<u32>) -> Instant,
    ) -> Vec<(FileId, Vec<FetchCallback>)> {
        let mut expired = Vec::new();
        for file in (0..).map(FileId).take(self.by_file.len()) {
            let callbacks = self.remove_if(file, |waiter| {
                waiter.priority == Priority::Demand
                    && waiter.since <= deadline
                    && stuck_since(file, waiter.blocks.clone()) <= deadline
            });
            if !callbacks.is_empty() {
                expired.push((file, callbacks));
            }
        }
        expired
    }

    /// Whether a waiter for this block was added after `start_time`.
    pub(super) fn has_newer(&self, file: FileId, block: BlockIndex, start_time: Instant) -> bool {
        let is_newer = |waiter: &Waiter| waiter.since > start_time && waiter.blocks.contains(&block.0);
        self.by_file.get(file.index()).is_some_and(|waiters| waiters.iter().any(is_newer))
    }

    /// Removes all waiters and returns their callbacks.
    pub(super) fn take_all(&mut self) -> Vec<FetchCallback> {
        self.by_file.drain(..).flatten().map(|waiter| waiter.callback).collect()
    }

    /// Blocks and priority of each waiter of a file, in order of arrival.
    pub(super) fn for_file(&self, file: FileId) -> impl Iterator<Item = (Range<u32>, Priority)> {
        self.by_file
            .get(file.index())
            .into_iter()
            .flatten()
            .map(|waiter| (waiter.blocks.clone(), waiter.priority))
    }

    /// The ranges that blocked readers wait for.
    pub(super) fn reads(&self) -> impl Iterator<Item = (FileId, ByteRange)> {
        (0..).map(FileId).zip(&self.by_file).flat_map(|(file, waiters)| {
            let readers = waiters.iter().filter(|waiter| waiter.priority == Priority::Demand);
            readers.map(move |reader| (file, reader.range))
        })
    }

    fn remove_if(&mut self, file: FileId, is_done: impl FnMut(&mut Waiter) -> bool) -> Vec<FetchCallback> {
        let Some(waiters) = self.by_file.get_mut(file.index()) else { return Vec::new() };
        waiters.extract_if(.., is_done).map(|waiter| waiter.callback).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;
    use std::sync::mpsc;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    struct Readers {
        waiters: Waiters,
        sender: mpsc::Sender<u32>,
        notified: mpsc::Receiver<u32>,
    }

    impl Readers {
        fn new() -> Self {
            let (sender, notified) = mpsc::channel();
            Self { waiters: Waiters::default(), sender, notified }
        }

        fn add(&mut self, name: u32, file: u32, blocks: Range<u32>, missing: u32) {
            let sender = self.sender.clone();
            let callback: FetchCallback =
                Box::new(move |_: Result<(), FetchError>| sender.send(name).unwrap());
            let range = ByteRange::new(blocks.start.into(), blocks.end.into());
            self.waiters.add(FileId(file), (range, blocks), missing, Priority::Demand, callback);
        }

        /// Runs the callbacks, and returns the names of the readers that they notify.
        fn notify(&self, callbacks: Vec<FetchCallback>) -> Vec<u32> {
            let callbacks = RefCell::new(callbacks);
            callbacks.take().into_iter().for_each(|callback| callback(Ok(())));
            self.notified.try_iter().collect()
        }
    }

    #[test]
    fn a_waiter_is_done_with_its_last_block() {
        let mut readers = Readers::new();
        readers.add(1, 0, 0..3, 2);
        readers.add(2, 0, 2..3, 1);
        readers.add(3, 1, 2..3, 1);
        for (block, notified) in [(7, vec![]), (2, vec![2]), (1, vec![1]), (1, vec![])] {
            let callbacks = readers.waiters.block_ready(FileId(0), BlockIndex(block));
            assert_eq!(readers.notify(callbacks), notified, "block {block}");
        }
        assert_eq!(readers.waiters.reads().count(), 1);
        let rest = readers.waiters.take_all();
        assert_eq!(readers.notify(rest), [3]);
        assert_eq!(readers.waiters.reads().count(), 0);
    }

    #[test]
    fn failed_block_fails_exactly_its_waiters() {
        let mut readers = Readers::new();
        readers.add(1, 0, 0..4, 4);
        readers.add(2, 0, 4..8, 4);
        readers.add(3, 0, 6..7, 1);
        readers.add(4, 1, 0..8, 8);
        let callbacks = readers.waiters.fail_block(FileId(0), BlockIndex(5));
        assert_eq!(readers.notify(callbacks), [2]);
        let left: Vec<_> = readers.waiters.for_file(FileId(0)).collect();
        assert_eq!(left, [(0..4, Priority::Demand), (6..7, Priority::Demand)]);
        assert_eq!(readers.waiters.for_file(FileId(9)).count(), 0);
        assert_eq!(readers.waiters.reads().count(), 3);
    }

    #[test]
    fn a_reader_expires_only_if_it_and_its_trouble_are_old() {
        let mut readers = Readers::new();
        let before = Instant::now();
        readers.add(1, 0, 0..4, 4);
        readers.add(2, 1, 4..8, 4);
        let after = Instant::now() + Duration::from_secs(1);
        let mut expire = |deadline, stuck: FileId, since| {
            let later = after + Duration::from_secs(1);
            let expired =
                readers.waiters.expire(deadline, |file, _| if file == stuck { since } else { later });
            expired.into_iter().flat_map(|(_, callbacks)| readers.notify(callbacks)).collect::<Vec<_>>()
        };
        assert_eq!(expire(before - Duration::from_secs(1), FileId(0), before), [0; 0], "the reader is new");
        assert_eq!(expire(after, FileId(0), after + Duration::from_secs(1)), [0; 0], "the trouble is new");
        assert_eq!(expire(after, FileId(1), before), [2]);
        assert_eq!(readers.waiters.reads().count(), 1);
    }

    proptest! {
        #[test]
        fn each_waiter_is_told_once_at_its_last_block_or_its_first_loss(
            waiters in prop::collection::vec((0..2_u32, 0..8_u32, 1..5_u32), 1..10),
            events in prop::collection::vec((0..2_u32, 0..12_u32, any::<bool>()), 0..60),
        ) {
            let mut readers = Readers::new();
            let mut waiting: Vec<(u32, u32, BTreeSet<u32>)> = Vec::new();
            for (name, (file, start, len)) in (0..).zip(waiters) {
                readers.add(name, file, start..start + len, len);
                waiting.push((name, file, (start..start + len).collect()));
            }
            let mut ready = BTreeSet::new();
            for (file, block, has_failed) in events {
                // A block arrives once, and cannot fail afterwards.
                if ready.contains(&(file, block)) {
                    continue;
                }
                let mut expected = Vec::new();
                waiting.retain_mut(|(name, of, missing)| {
                    let is_done = *of == file && missing.remove(&block) && (has_failed || missing.is_empty());
                    expected.extend(is_done.then_some(*name));
                    !is_done
                });
                let callbacks = if has_failed {
                    readers.waiters.fail_block(FileId(file), BlockIndex(block))
                } else {
                    ready.insert((file, block));
                    readers.waiters.block_ready(FileId(file), BlockIndex(block))
                };
                prop_assert_eq!(readers.notify(callbacks), expected);
                prop_assert_eq!(readers.waiters.reads().count(), waiting.len());
            }
        }
    }
}
