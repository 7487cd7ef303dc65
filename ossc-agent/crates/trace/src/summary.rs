//! Computes the access statistics of each traced file.
//!
//! A trace shows how a program reads its model. The [probes](ossc_bpf) report each access to a file: an open, a read, a
//! change of a mapping, or a page fault. There can be millions of accesses, so the trace ends with a summary for each
//! file. The summary tells how much of the file was accessed, by which calls, by how many threads, in which order, and
//! when.
//!
//! Every reported access counts here, even if the trace's detailed output has left it out. The module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::access_pattern::{AccessPattern, PatternDetector, hull, is_contiguous};
use super::range_set::RangeSet;
use super::start::Start;
use ossc_base::{Access, AccessKind, ByteRange};

/// Maximum length of [`FileSummary::needed`].
const NEEDED_MAX: usize = 1024;

/// Counts the accesses of one file.
#[derive(Debug, Clone, Default)]
pub(super) struct FileCounts {
    /// The plain counters. [`Self::summary`] computes the remaining fields from the data below.
    counts: FileSummary,
    /// The ranges that were read, or accessed by a page fault.
    touched: RangeSet,
    mapped: RangeSet,
    pids: BTreeSet<u32>,
    tids: BTreeSet<u32>,
    /// The access pattern of each thread, by thread id.
    by_thread: BTreeMap<u32, PatternDetector>,
    /// The access pattern of all threads together, as if one thread had made all accesses.
    all_threads: PatternDetector,
    /// The range of the last read or page fault.
    last: Option<ByteRange>,
}

/// Summary of one file. Its fields are those of a `file_summary` record (docs/reference/trace.md).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct FileSummary {
    /// The size of the file in bytes.
    pub(super) size: u64,
    /// The number of distinct bytes that were read, or accessed by a page fault.
    pub(super) touched: u64,
    /// The precision of `touched` in bytes. Its ranges were rounded outwards to multiples of this number, so 1 means
    /// that `touched` is exact.
    pub(super) touched_grain: u64,
    /// The number of distinct bytes that were mapped.
    pub(super) mapped: u64,
    pub(super) opens: u64,
    pub(super) maps: u64,
    pub(super) remaps: u64,
    pub(super) unmaps: u64,
    pub(super) reads: u64,
    /// The number of bytes that read calls requested. A byte that was requested twice counts twice.
    pub(super) read_bytes: u64,
    pub(super) faults: u64,
    /// The number of bytes that page faults made accessible in the readers' mappings.
    pub(super) fault_bytes: u64,
    /// The number of calls that had to wait for a gate.
    pub(super) stalls: u64,
    /// How long those calls waited in total.
    pub(super) stalled_ns: u64,
    #[serde(flatten)]
    pub(super) order: AccessPattern,
    /// Whether `order` describes all threads together instead of each thread. That is the case if each thread's own
    /// accesses look random, but their combined accesses do not.
    pub(super) across_threads: bool,
    /// The number of runs. A run is a series of reads or page faults without a jump between them.
    pub(super) runs: u64,
    pub(super) processes: usize,
    pub(super) threads: usize,
    /// The time of the first access, in nanoseconds since the trace began. `None` if the file was not accessed.
    pub(super) first_ns: Option<u64>,
    pub(super) last_ns: Option<u64>,
    /// The [needed](crate::tensors::needed) bytes of the earliest runs of accesses, followed by those of the latest.
    #[serde(skip)]
    pub(super) needed: Vec<ByteRange>,
}

impl FileCounts {
    pub(super) fn new(size: u64) -> Self {
        Self { counts: FileSummary { size, ..FileSummary::default() }, ..Self::default() }
    }

    /// Counts an access whose range lies in the file.
    pub(super) fn record(&mut self, access: &Access, needed: Option<ByteRange>) {
        let counts = &mut self.counts;
        let bytes = access.range.len();

        match access.kind {
            AccessKind::Open => counts.opens += 1,
            AccessKind::Map => counts.maps += 1,
            AccessKind::Remap => counts.remaps += 1,
            AccessKind::Unmap => counts.unmaps += 1,
            AccessKind::Read => {
                counts.reads += 1;
                counts.read_bytes = counts.read_bytes.saturating_add(bytes);
            }
            AccessKind::Fault => {
                counts.faults += 1;
                counts.fault_bytes = counts.fault_bytes.saturating_add(bytes);
            }
        }

        match access.kind {
            AccessKind::Map | AccessKind::Remap => self.mapped.insert(access.range),
            AccessKind::Read | AccessKind::Fault => {
                self.touched.insert(access.range);
                self.by_thread.entry(access.tid).or_default().record(access.kind, access.range);
                self.all_threads.record(access.kind, access.range);
            }
            AccessKind::Open | AccessKind::Unmap => {}
        }

        counts.first_ns.get_or_insert(access.at_ns);
        counts.last_ns = counts.last_ns.max(Some(access.at_ns));
        self.pids.insert(access.pid);
        self.tids.insert(access.tid);
        if let Some(needed) = needed {
            self.record_needed(access, needed);
        }
    }

    fn record_needed(&mut self, access: &Access, needed: ByteRange) {
        let last = self.last.replace(access.range);
        let continues = last.is_some_and(|last| is_contiguous(access.kind, last, access.range, 0));

        match self.counts.needed.last_mut() {
            Some(run) if continues => *run = hull(*run, needed),
            _ => {
                // If the list is full, drop its last entry to make room for the newest run.
                self.counts.needed.truncate(NEEDED_MAX - 1);
                self.counts.needed.push(needed);
            }
        }
    }

    /// Counts a call that waited `duration_ns` for a gate.
    pub(super) fn record_stall(&mut self, duration_ns: u64) {
        self.counts.stalls += 1;
        self.counts.stalled_ns = self.counts.stalled_ns.saturating_add(duration_ns);
    }

    pub(super) fn summary(&self) -> FileSummary {
        let mut thread_totals = PatternDetector::default();
        for thread in self.by_thread.values() {
            thread_totals.merge(thread);
        }
        let per_thread = thread_totals.pattern(self.by_thread.len() as u64);
        // The argument is the number of threads. `all_threads` treats all accesses as those of a single thread.
        let together = self.all_threads.pattern(1);

        // If threads take their pieces from a common queue, each thread seems to jump at random, although together they
        // read sequentially.
        let across_threads = per_thread == AccessPattern::Random && together != AccessPattern::Random;

        FileSummary {
            // The ranges may have been rounded outwards, so their total can exceed the file's size.
            touched: self.touched.total().min(self.counts.size),
            touched_grain: self.touched.granularity(),
            mapped: self.mapped.total().min(self.counts.size),
            order: if across_threads { together } else { per_thread },
            across_threads,
            runs: if across_threads { self.all_threads.runs() } else { thread_totals.runs() },
            processes: self.pids.len(),
            threads: self.tids.len(),
            ..self.counts.clone()
        }
    }
}

/// Summary of a whole trace. Its fields are those of a `summary` record (docs/reference/trace.md).
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Summary {
    /// How long the trace ran.
    pub(super) duration_ns: u64,
    /// The summary of each file, in the order of the traced files.
    #[serde(skip)]
    pub(super) files: Vec<FileSummary>,
    /// Processes with any access.
    pub(super) processes: usize,
    /// Threads with any access.
    pub(super) threads: usize,
    /// Recorded accesses.
    pub(super) accesses: u64,
    /// Accesses that were lost because the kernel's ring buffer was full.
    pub(super) dropped: u64,
    /// Accesses that were counted but left out of the detailed output, because the output could not be written fast
    /// enough.
    pub(super) accesses_left_out: u64,
    /// One sentence for each thing that cannot be observed on this kernel.
    pub(super) blind_spots: Vec<String>,
    /// Where the program's startup time went. `None` if no particular process or cgroup was traced, or if no traced
    /// thread was seen.
    #[serde(skip)]
    pub(super) start: Option<Start>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::FileId;

    fn access(tid: u32, kind: AccessKind, start: u64, end: u64, at_ns: u64) -> Access {
        Access { file: FileId(0), range: ByteRange::new(start, end), kind, pid: tid / 10, tid, at_ns }
    }

    #[test]
    fn counts_what_a_file_went_through() {
        use AccessKind::{Fault, Map, Open, Read, Remap, Unmap};
        let mut counts = FileCounts::new(1000);
        for access in [
            access(10, Open, 0, 0, 5),
            access(10, Map, 0, 1000, 6),
            access(10, Read, 0, 100, 7),
            access(10, Read, 0, 100, 8),
            access(10, Read, 100, 200, 8),
            access(11, Fault, 150, 300, 9),
            access(11, Remap, 0, 1000, 10),
            access(11, Unmap, 0, 1000, 11),
            access(21, Open, 0, 0, 40),
        ] {
            counts.record(&access, None);
        }
        [3, 4].iter().for_each(|&ns| counts.record_stall(ns));
        let summary = counts.summary();
        assert_eq!(
            summary,
            FileSummary {
                size: 1000,
                touched: 300,
                touched_grain: 1,
                mapped: 1000,
                opens: 2,
                maps: 1,
                remaps: 1,
                unmaps: 1,
                reads: 3,
                read_bytes: 300,
                faults: 1,
                fault_bytes: 150,
                stalls: 2,
                stalled_ns: 7,
                order: AccessPattern::Sequential,
                across_threads: false,
                runs: 2,
                processes: 2,
                threads: 3,
                first_ns: Some(5),
                last_ns: Some(40),
                needed: Vec::new(),
            }
        );
    }

    #[test]
    fn a_file_nobody_touched_has_no_times() {
        let summary = FileCounts::new(7).summary();
        assert_eq!((summary.first_ns, summary.last_ns, summary.order), (None, None, AccessPattern::None));
    }

    #[test]
    fn a_common_queue_of_pieces_is_sequential_across_threads() {
        let mut counts = FileCounts::new(1 << 40);
        let mut random = fastrand::Rng::with_seed(5);
        for piece in 0..400_u64 {
            counts.record(
                &access(random.u32(10..14), AccessKind::Read, piece << 20, (piece + 1) << 20, piece),
                None,
            );
        }
        let summary = counts.summary();
        assert_eq!(
            (summary.order, summary.across_threads, summary.runs),
            (AccessPattern::Sequential, true, 1)
        );
    }
}
