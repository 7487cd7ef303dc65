//! Classifies the order in which a program reads a file as sequential, strided or random.
//!
//! The accesses are divided into *runs*. An access continues the current run if it begins inside the previous access or
//! directly after it. Any other access is a *jump*, and begins a new run. The length of a jump is measured from the
//! start of one run to the start of the next.
//!
//! For example, the reads `0..10`, `10..20`, `100..110` and `200..210` make three runs, with two jumps of length 100.
//! If most jumps have the same length, the pattern is strided.

use std::collections::HashMap;

use serde::Serialize;

use ossc_base::{AccessKind, ByteRange};

/// Maximum number of distinct jump lengths that are counted. Further lengths are ignored, because a reader with so many
/// lengths is not strided.
const JUMPS_MAX: usize = 64;
/// The largest gap between two page faults that still belong to one run. It is the usual size of a huge page, 2 MiB.
///
/// Even a sequential reader leaves gaps. Since Linux 6.18, a fault maps a whole group of pages (a large folio), but
/// reports only 64 KiB (`filemap_map_pages`, mm/filemap.c). The other pages cause no faults, and so look skipped. A
/// folio is at most as large as a huge page.
const MAX_FAULT_GAP: u64 = ossc_sys::pages::PIECE_SIZE;
/// Maximum number of runs per thread that still counts as sequential.
const MAX_SEQUENTIAL_RUNS: u64 = 10;
/// If runs average at least this many bytes, their number does not matter for a sequential pattern. Compared with
/// reading such long runs, the jumps between them take almost no time.
const LONG_RUN: u64 = 64 << 20;
/// Minimum number of equal jumps for a strided pattern. Fewer may be a coincidence.
const STRIDE_JUMPS_MIN: u64 = 3;

/// The order in which a file was accessed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(tag = "order", rename_all = "snake_case")]
pub(super) enum AccessPattern {
    /// Nothing was read or faulted.
    #[default]
    None,
    /// Long runs, each from its start to its end.
    Sequential,
    /// Jumps of mostly one length, from the start of a run to the start of the next.
    Strided {
        /// The length of the jumps in bytes. It is negative if they lead towards the start of the file.
        stride: i128,
    },
    /// Anything else.
    Random,
}

/// Counts the runs and jumps in one file, either of one thread or of several threads together.
#[derive(Debug, Clone, Default)]
pub(super) struct PatternDetector {
    last: Option<LastAccess>,
    accesses: u64,
    bytes: u64,
    runs: u64,
    /// How often each length of jump occurred.
    jumps: HashMap<i128, u64>,
}

#[derive(Debug, Clone, Copy)]
struct LastAccess {
    run_start: u64,
    range: ByteRange,
}

impl PatternDetector {
    /// Records the next access.
    pub(super) fn record(&mut self, kind: AccessKind, range: ByteRange) {
        self.accesses += 1;
        self.bytes = self.bytes.saturating_add(range.len());

        let max_gap = if kind == AccessKind::Fault { MAX_FAULT_GAP } else { 0 };
        let run_start = match self.last {
            Some(last) if is_contiguous(kind, last.range, range, max_gap) => last.run_start,
            _ => {
                self.begin_run(range.start());
                range.start()
            }
        };
        self.last = Some(LastAccess { run_start, range });
    }

    /// Counts a new run at the offset `start`, and the jump that leads to it.
    fn begin_run(&mut self, start: u64) {
        if let Some(last) = self.last {
            let jump = i128::from(start) - i128::from(last.run_start);
            if self.jumps.len() < JUMPS_MAX || self.jumps.contains_key(&jump) {
                *self.jumps.entry(jump).or_default() += 1;
            }
        }
        self.runs += 1;
    }

    /// Adds the counts of another thread's detector. An access that is recorded afterwards begins a new run.
    pub(super) fn merge(&mut self, other: &Self) {
        self.last = None;
        self.accesses += other.accesses;
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.runs += other.runs;
        for (&jump, count) in &other.jumps {
            *self.jumps.entry(jump).or_default() += count;
        }
    }

    /// Number of runs.
    pub(super) fn runs(&self) -> u64 {
        self.runs
    }

    /// Classifies the recorded accesses. `threads` is the number of threads that made them.
    pub(super) fn pattern(&self, threads: u64) -> AccessPattern {
        if self.accesses == 0 {
            return AccessPattern::None;
        }

        // Every run follows a jump, except for the first run of each thread.
        let jumps = self.runs.saturating_sub(threads);
        // Among equally common jumps, choose the shortest.
        let most_common_jump =
            self.jumps.iter().max_by_key(|&(jump, count)| (count, std::cmp::Reverse(jump.abs())));
        // The pattern is a stride if at least four of five jumps have the same length.
        if let Some((&stride, &count)) = most_common_jump
            && count >= STRIDE_JUMPS_MIN
            && count.saturating_mul(5) >= jumps.saturating_mul(4)
        {
            return AccessPattern::Strided { stride };
        }

        // A sequential pattern has either few runs for each thread, or long runs.
        let max_runs = MAX_SEQUENTIAL_RUNS.saturating_mul(threads).max(self.bytes / LONG_RUN);
        // Jumps are rare if at most every tenth access is a jump.
        let jumps_are_rare = jumps.saturating_mul(10) <= self.accesses;
        if jumps == 0 || (jumps_are_rare && self.runs <= max_runs) {
            AccessPattern::Sequential
        } else {
            AccessPattern::Random
        }
    }
}

/// Whether `next` continues `last`: it begins inside `last`, or at most `max_gap` bytes after the end of `last`.
///
/// A page fault also continues `last` if its range contains `last`. A missing page is reported twice: first alone, and
/// then together with the pages around it.
pub(super) fn is_contiguous(kind: AccessKind, last: ByteRange, next: ByteRange, max_gap: u64) -> bool {
    let continues_last = last.start() <= next.start() && next.start() <= last.end().saturating_add(max_gap);
    let covers_last = next.start() <= last.start() && last.end() <= next.end();
    continues_last || (covers_last && kind == AccessKind::Fault)
}

/// The smallest range that contains both ranges.
pub(super) fn hull(first: ByteRange, second: ByteRange) -> ByteRange {
    ByteRange::new(first.start().min(second.start()), first.end().max(second.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn order(kind: AccessKind, length: u64, starts: impl IntoIterator<Item = u64>) -> AccessPattern {
        let mut steps = PatternDetector::default();
        starts.into_iter().for_each(|start| steps.record(kind, ByteRange::new(start, start + length)));
        steps.pattern(1)
    }

    #[test]
    fn tells_the_orders_apart() {
        use AccessKind::{Fault, Read};
        assert_eq!(order(Read, MIB, []), AccessPattern::None);
        assert_eq!(order(Read, MIB, [5 * MIB]), AccessPattern::Sequential);
        assert_eq!(order(Read, MIB, (0..50).map(|n| n * MIB)), AccessPattern::Sequential);
        // A header first, then everything from the begin.
        assert_eq!(
            order(Read, MIB, [70 * MIB].into_iter().chain((0..50).map(|n| n * MIB))),
            AccessPattern::Sequential
        );
        let stride = i128::from(16 * MIB);
        assert_eq!(order(Read, 4096, (0..50).map(|n| n * 16 * MIB)), AccessPattern::Strided { stride });
        assert_eq!(
            order(Read, 4096, (0..50).rev().map(|n| n * 16 * MIB)),
            AccessPattern::Strided { stride: -stride }
        );
        // Each stop of the stride read in four pieces.
        assert_eq!(
            order(Read, MIB, (0..50).map(|n| n / 4 * 16 * MIB + n % 4 * MIB)),
            AccessPattern::Strided { stride }
        );
        let mut random = fastrand::Rng::with_seed(3);
        assert_eq!(order(Read, 4096, (0..50).map(|_| random.u64(0..1 << 40))), AccessPattern::Random);
        // Random blocks of 4 MiB, each read in pieces of 128 KiB.
        let blocks: Vec<_> = (0..50).map(|_| random.u64(0..1000) * 4 * MIB).collect();
        let pieces = (0..1600).map(|n| blocks[n / 32] + n as u64 % 32 * (MIB / 8));
        assert_eq!(order(Read, MIB / 8, pieces), AccessPattern::Random);
        // A fault may skip what the one before has mapped; a read that skips has jumped.
        assert_eq!(order(Fault, 4096, (0..50).map(|n| n * MIB)), AccessPattern::Sequential);
        assert_eq!(order(Read, 4096, (0..50).map(|n| n * 65536)), AccessPattern::Strided { stride: 65536 });
    }

    #[test]
    fn the_steps_of_several_threads_add_up() {
        let mut all = PatternDetector::default();
        for thread in 0..4 {
            let mut steps = PatternDetector::default();
            for n in 0..10 {
                let start = (n * 4 + thread) * 16 * MIB;
                steps.record(AccessKind::Read, ByteRange::new(start, start + MIB));
            }
            all.merge(&steps);
        }
        assert_eq!(
            (all.runs(), all.pattern(4)),
            (40, AccessPattern::Strided { stride: i128::from(64 * MIB) })
        );
    }
}
