//! Merges consecutive file accesses into lines of the trace's output.
//!
//! A program reads a model in thousands of small steps, and one line for each step would be unreadable. So one *line*
//! stands for a sequential run of accesses of the same kind, by the same thread, to the same file. Each access must
//! follow the previous one within [`MAX_PAUSE_NS`]. A line is *open* while further accesses may still extend it.
//!
//! Lines are returned in the order of their first accesses. So a finished line is held back while an earlier line is
//! still open, which lasts at most [`MAX_DURATION_NS`].
//!
//! The module reads no clock: all times are passed in.

use std::collections::{BTreeMap, HashMap};

use super::access_pattern::{hull, is_contiguous};
use ossc_base::{Access, AccessKind, ByteRange, FileId};

/// Longest pause within a line, in nanoseconds. People would perceive a longer pause as two separate accesses.
const MAX_PAUSE_NS: u64 = 100_000_000;
/// The longest duration of a line, in nanoseconds. A long read is split into several lines, so that it shows up while
/// it is still running, and so that a plot shows how its speed changes.
const MAX_DURATION_NS: u64 = 500_000_000;

/// Merged accesses. Times are nanoseconds since the start of the trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CoalescedAccess {
    pub(super) file: FileId,
    pub(super) kind: AccessKind,
    pub(super) pid: u32,
    pub(super) tid: u32,
    /// The range that the accesses cover together. It has no gaps, because each access overlaps the previous access or
    /// begins directly after it.
    pub(super) range: ByteRange,
    /// When the first access began.
    pub(super) first_ns: u64,
    /// When the last access began.
    pub(super) last_ns: u64,
    /// The number of accesses that were merged.
    pub(super) count: u64,
    /// The bytes from the lowest to the highest that the accesses [needed](crate::tensors::needed).
    pub(super) needed: Option<ByteRange>,
    /// The last access's range.
    last: ByteRange,
}

/// Thread, file and kind of a line.
type Key = (u32, FileId, AccessKind);

/// Merges accesses into lines, and holds the lines until they are taken.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    open: HashMap<Key, CoalescedAccess>,
    /// The finished lines. The key is the time of the line's first access, and a serial number that keeps the keys of
    /// simultaneous lines distinct.
    done: BTreeMap<(u64, u64), CoalescedAccess>,
    /// The number for the next key of `done`.
    next_number: u64,
}

impl Coalescer {
    /// Adds an access. Its `at_ns` must count from the beginning of the trace.
    pub(super) fn push(&mut self, access: &Access, needed: Option<ByteRange>) {
        let Access { file, range, kind, pid, tid, at_ns } = *access;
        let line = CoalescedAccess {
            file,
            kind,
            pid,
            tid,
            range,
            first_ns: at_ns,
            last_ns: at_ns,
            count: 1,
            needed,
            last: range,
        };
        let key = (tid, file, kind);

        match self.open.get_mut(&key) {
            Some(open) if open.can_extend(access) => {
                open.range = hull(open.range, range);
                open.needed = open.needed.into_iter().chain(needed).reduce(hull);
                open.last_ns = open.last_ns.max(at_ns);
                open.count += 1;
                open.last = range;
            }
            Some(open) => {
                let done = std::mem::replace(open, line);
                self.push_finished(done);
            }
            None => {
                self.open.insert(key, line);
            }
        }
    }

    /// Removes and returns the lines that can be printed at `now_ns`.
    ///
    /// First finishes the open lines that have expired. A finished line can be printed if it began before every open
    /// line.
    pub(super) fn take_finished(&mut self, now_ns: u64) -> Vec<CoalescedAccess> {
        let mut closed: Vec<_> =
            self.open.extract_if(|_, line| line.is_expired(now_ns)).map(|(_, line)| line).collect();
        // Sort the lines, so that the output does not depend on the hash map's random order.
        closed.sort_by_key(|line| (line.first_ns, line.tid, line.file));
        for line in closed {
            self.push_finished(line);
        }

        let oldest_open_ns = self.open.values().map(|line| line.first_ns).min().unwrap_or(u64::MAX);
        // Serial numbers start at 0, so `later` also gets the lines that began exactly at `oldest_open_ns`.
        let later = self.done.split_off(&(oldest_open_ns, 0));
        let earlier = std::mem::replace(&mut self.done, later);
        earlier.into_values().collect()
    }

    fn push_finished(&mut self, line: CoalescedAccess) {
        self.done.insert((line.first_ns, self.next_number), line);
        self.next_number += 1;
    }

    /// Number of finished lines that were not taken yet.
    pub(super) fn finished_count(&self) -> usize {
        self.done.len()
    }
}

impl CoalescedAccess {
    /// Whether `access` can be added to this line. It must follow the line's last access without a gap, and in time.
    fn can_extend(&self, access: &Access) -> bool {
        let max_gap = 0;
        is_contiguous(self.kind, self.last, access.range, max_gap) && !self.is_expired(access.at_ns)
    }

    fn is_expired(&self, now_ns: u64) -> bool {
        now_ns.saturating_sub(self.last_ns) > MAX_PAUSE_NS
            || now_ns.saturating_sub(self.first_ns) > MAX_DURATION_NS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn access(at_ms: u64, tid: u32, kind: AccessKind, start: u64, end: u64) -> Access {
        Access { file: FileId(0), range: ByteRange::new(start, end), kind, pid: 1, tid, at_ns: at_ms * MS }
    }

    /// Thread, range and count of a line.
    type Short = (u32, u64, u64, u64);

    fn lines(accesses: &[Access]) -> Vec<Short> {
        let mut coalescer = Coalescer::default();
        accesses.iter().for_each(|access| coalescer.push(access, None));
        let lines = coalescer.take_finished(u64::MAX);
        assert!(lines.is_sorted_by_key(|line| line.first_ns));
        lines.iter().map(|line| (line.tid, line.range.start(), line.range.end(), line.count)).collect()
    }

    #[test]
    fn contiguous_accesses_are_merged() {
        use AccessKind::{Fault, Map, Open, Read};
        let read = |at, start, end| access(at, 1, Read, start, end);
        let cases: [(&str, Vec<Access>, Vec<Short>); 8] = [
            ("adjacent", vec![read(0, 0, 10), read(1, 10, 20), read(2, 20, 30)], vec![(1, 0, 30, 3)]),
            ("again", vec![read(0, 0, 10), read(1, 0, 10)], vec![(1, 0, 10, 2)]),
            ("overlapping", vec![read(0, 0, 10), read(1, 5, 20)], vec![(1, 0, 20, 2)]),
            ("a gap", vec![read(0, 0, 10), read(1, 11, 20)], vec![(1, 0, 10, 1), (1, 11, 20, 1)]),
            ("backwards", vec![read(0, 10, 20), read(1, 0, 10)], vec![(1, 10, 20, 1), (1, 0, 10, 1)]),
            (
                // Inside the line's range but not going on from the last access.
                "back inside",
                vec![read(0, 0, 10), read(1, 10, 20), read(2, 3, 5)],
                vec![(1, 0, 20, 2), (1, 3, 5, 1)],
            ),
            (
                "threads and kinds apart",
                vec![
                    access(0, 1, Open, 0, 0),
                    access(1, 1, Map, 0, 99),
                    access(2, 1, Fault, 0, 10),
                    access(3, 2, Fault, 10, 20),
                    access(4, 1, Fault, 10, 20),
                ],
                vec![(1, 0, 0, 1), (1, 0, 99, 1), (1, 0, 20, 2), (2, 10, 20, 1)],
            ),
            ("a pause", vec![read(0, 0, 10), read(101, 10, 20)], vec![(1, 0, 10, 1), (1, 10, 20, 1)]),
        ];
        for (name, accesses, expected) in cases {
            assert_eq!(lines(&accesses), expected, "{name}");
        }
    }

    #[test]
    fn lines_are_told_in_the_order_of_their_first_access() {
        let mut coalescer = Coalescer::default();
        coalescer.push(&access(0, 1, AccessKind::Read, 0, 10), None);
        coalescer.push(&access(1, 2, AccessKind::Read, 0, 10), None);
        coalescer.push(&access(2, 2, AccessKind::Read, 50, 60), None);
        assert_eq!(coalescer.take_finished(3 * MS), [], "thread 1 began first and may go on");
        coalescer.push(&access(80, 1, AccessKind::Read, 10, 20), None);
        let told = coalescer.take_finished(110 * MS);
        assert_eq!(told, [], "thread 1 goes on; what thread 2 did later waits");
        let told = coalescer.take_finished(200 * MS);
        let order: Vec<_> = told.iter().map(|line| (line.tid, line.range.start(), line.count)).collect();
        assert_eq!(order, [(1, 0, 2), (2, 0, 1), (2, 50, 1)]);
        assert_eq!(coalescer.finished_count(), 0);
    }

    #[test]
    fn a_long_read_shows_while_it_runs() {
        let accesses: Vec<_> =
            (0..100).map(|n| access(n * 10, 1, AccessKind::Read, n * 10, n * 10 + 10)).collect();
        let ranges: Vec<_> = lines(&accesses).iter().map(|line| (line.1, line.2)).collect();
        assert_eq!(ranges, [(0, 510), (510, 1000)]);
    }
}
