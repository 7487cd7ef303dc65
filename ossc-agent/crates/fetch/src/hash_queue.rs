//! Decides which downloaded bytes are hashed together, and when.
//!
//! A file is verified against the digest that its store reports. A composite digest needs one hash for each part of the
//! upload. A [task](ossc_modeldir::HashTask) is in this queue while its next bytes are downloaded and no thread is
//! working on it.
//!
//! Vector instructions can calculate 16 MD5s at once, one in each lane. The tasks that a thread runs together are a
//! *batch*. A full batch takes only about twice as long as one task. But the parts of a file arrive one after the
//! other, so the early tasks have to wait until a batch is full, or until the load is about to end. Other algorithms
//! gain nothing from batches.
//!
//! This module does no I/O and reads no clock. The threads of the module `hashers` call it under a lock.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use ossc_base::{Algorithm, Digest};
use ossc_sys::md5::LANES;

/// The size of the largest part or file that waits for a full batch. Among the common upload tools, s5cmd has the
/// largest parts by default, with 50 MiB.
///
/// A batch of such parts takes about 0.2 s, so waiting delays the end of a load by at most that time.
pub(super) const MAX_WAITING_BYTES: u64 = 64 << 20;
/// The longest time for which a part waits for a full batch.
///
/// The time is short, so that the part's bytes should still be in the page cache, even if memory is scarce. If no batch
/// fills in this time, the download is slow, and there is enough CPU time for smaller batches.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(1);
/// Up to this many waiting MD5 tasks, the longest ones run first.
///
/// All tasks then end at about the same time. In the order of their arrival, a few tasks would be left over at the end
/// of a load, and would take as long as a full batch. A longer queue keeps its order, so that its bytes are hashed
/// before they leave the page cache.
const MAX_SORTED_TASKS: usize = 2 * LANES;

/// How a task shares a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The MD5 of a short file or part, which waits for a full batch.
    ShortMd5,
    /// The MD5 of a long file or part, which never waits for a full batch.
    ///
    /// It finishes sooner alone, so it joins a batch only if there are more MD5 tasks than threads.
    LongMd5,
    /// Any other algorithm. The task runs alone.
    Other,
}

impl Kind {
    /// Classifies a task by the file's expected digest, and by the number of bytes that the task has yet to hash.
    pub(super) fn of(expected: &Digest, missing_bytes: u64) -> Self {
        if expected.algorithm() != Algorithm::Md5 {
            Self::Other
        } else if missing_bytes <= MAX_WAITING_BYTES {
            Self::ShortMd5
        } else {
            Self::LongMd5
        }
    }
}

/// A task with its place in the queue.
#[derive(Debug)]
pub(super) struct Entry<T> {
    pub(super) task: T,
    pub(super) kind: Kind,
    /// The bytes that the task has yet to hash, including those that are not downloaded yet.
    pub(super) missing_bytes: u64,
    /// Since when the task has had bytes to hash.
    pub(super) since: Instant,
}

/// Which tasks form a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// One MD5 task for each lane.
    Full,
    /// All waiting MD5 tasks, which are too few to fill the lanes.
    Partial,
    /// The MD5 at this index.
    SingleMd5(usize),
    /// The first task of another algorithm.
    Other,
}

/// The tasks that wait for a thread.
#[derive(Debug)]
pub(super) struct HashQueue<T> {
    threads: usize,
    md5s: VecDeque<Entry<T>>,
    others: VecDeque<Entry<T>>,
    /// Number of MD5s that threads have taken.
    running_md5s: usize,
    /// Whether a thread runs a partial batch. Further tasks then join that batch, instead of starting a second one.
    has_partial_batch: bool,
}

impl<T> HashQueue<T> {
    pub(super) fn new(threads: usize) -> Self {
        Self {
            threads,
            md5s: VecDeque::new(),
            others: VecDeque::new(),
            running_md5s: 0,
            has_partial_batch: false,
        }
    }

    /// Adds a new task.
    pub(super) fn push(&mut self, entry: Entry<T>) {
        self.queue_of(entry.kind).push_back(entry);
    }

    /// Chooses the next batch, if one should run now. A task for which `is_urgent` is true does not wait.
    pub(super) fn choose(&self, now: Instant, is_urgent: impl Fn(&T) -> bool) -> Option<Choice> {
        let has_thread_for_each_md5 = self.md5s.len() + self.running_md5s <= self.threads;
        if has_thread_for_each_md5
            && let Some(index) = self.md5s.iter().position(|entry| entry.kind == Kind::LongMd5)
        {
            return Some(Choice::SingleMd5(index));
        }
        if self.md5s.len() >= LANES {
            return Some(Choice::Full);
        }

        let is_due = |entry: &Entry<T>| {
            entry.kind == Kind::LongMd5
                || now.duration_since(entry.since) >= MAX_WAIT
                || is_urgent(&entry.task)
        };
        if !self.has_partial_batch && self.md5s.iter().any(is_due) {
            return Some(Choice::Partial);
        }

        if self.others.is_empty() { None } else { Some(Choice::Other) }
    }

    /// Takes the tasks that [`Self::choose`] has just chosen. The caller must call [`Self::end`] later.
    pub(super) fn take(&mut self, choice: Choice) -> Vec<Entry<T>> {
        if choice == Choice::Full && self.md5s.len() <= MAX_SORTED_TASKS {
            self.md5s.make_contiguous().sort_by_key(|entry| Reverse(entry.missing_bytes));
        }

        let batch: Vec<_> = match choice {
            Choice::Full | Choice::Partial => self.md5s.drain(..LANES.min(self.md5s.len())).collect(),
            Choice::SingleMd5(index) => self.md5s.remove(index).into_iter().collect(),
            Choice::Other => return self.others.pop_front().into_iter().collect(),
        };

        self.running_md5s += batch.len();
        if choice == Choice::Partial {
            self.has_partial_batch = true;
        }
        batch
    }

    /// Records the end of a batch of `count` tasks.
    ///
    /// `resumed` are the tasks that have more bytes to hash. They go to the front, so that files finish in order.
    pub(super) fn end(&mut self, choice: Choice, count: usize, resumed: Vec<Entry<T>>) {
        if choice != Choice::Other {
            self.running_md5s -= count;
        }
        if choice == Choice::Partial {
            self.has_partial_batch = false;
        }

        for entry in resumed.into_iter().rev() {
            self.queue_of(entry.kind).push_front(entry);
        }
    }

    fn queue_of(&mut self, kind: Kind) -> &mut VecDeque<Entry<T>> {
        if kind == Kind::Other { &mut self.others } else { &mut self.md5s }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(kind: Kind, tasks: usize, since: Instant) -> HashQueue<usize> {
        let mut queue = HashQueue::new(2);
        (0..tasks).for_each(|task| queue.push(Entry { task, kind, missing_bytes: 1, since }));
        queue
    }

    #[test]
    fn short_parts_wait_for_a_full_batch_unless_they_are_old_or_urgent() {
        let start = Instant::now();
        for (kind, tasks, waited, is_urgent, expected) in [
            (Kind::ShortMd5, LANES - 1, Duration::ZERO, false, vec![]),
            (Kind::ShortMd5, LANES - 1, MAX_WAIT, false, vec![LANES - 1]),
            (Kind::ShortMd5, 2, Duration::ZERO, true, vec![2]),
            (Kind::ShortMd5, 2 * LANES + 3, Duration::ZERO, false, vec![LANES, LANES]),
            (Kind::ShortMd5, LANES + 3, Duration::ZERO, true, vec![LANES, 3]),
            (Kind::LongMd5, 2, Duration::ZERO, false, vec![1, 1]),
            (Kind::LongMd5, 8, Duration::ZERO, false, vec![8]),
            (Kind::Other, 3, Duration::ZERO, false, vec![1, 1, 1]),
        ] {
            let mut queue = queue(kind, tasks, start);
            let mut batches = Vec::new();
            while let Some(choice) = queue.choose(start + waited, |_| is_urgent) {
                batches.push(queue.take(choice).len());
            }
            assert_eq!(batches, expected, "{tasks} of {kind:?} after {waited:?}");
        }
    }

    #[test]
    fn the_longest_tasks_run_first_unless_many_are_waiting() {
        let since = Instant::now();
        for (tasks, expected_first) in [(MAX_SORTED_TASKS, MAX_SORTED_TASKS - 1), (MAX_SORTED_TASKS + 1, 0)] {
            let mut queue = HashQueue::new(2);
            for task in 0..tasks {
                queue.push(Entry { task, kind: Kind::ShortMd5, missing_bytes: task as u64, since });
            }
            assert_eq!(queue.take(Choice::Full)[0].task, expected_first, "{tasks} tasks");
        }
    }

    #[test]
    fn a_new_task_joins_the_partial_batch_that_is_running() {
        let now = Instant::now();
        let mut queue = queue(Kind::ShortMd5, 3, now);
        let batch = queue.take(Choice::Partial);

        queue.push(Entry { task: 3, kind: Kind::ShortMd5, missing_bytes: 1, since: now });
        assert_eq!(queue.choose(now, |_| true), None);

        queue.end(Choice::Partial, 3, batch);
        let choice = queue.choose(now, |_| true).unwrap();
        assert_eq!(queue.take(choice).iter().map(|entry| entry.task).collect::<Vec<_>>(), [0, 1, 2, 3]);
    }
}
