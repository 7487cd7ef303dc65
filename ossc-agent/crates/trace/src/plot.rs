//! Downsamples a trace for its plot of offset against time.
//!
//! A trace records which bytes of which files a program accesses. Its HTML report plots these accesses as *marks*, each
//! of which covers a range of a file. This module keeps the number of marks small enough for one page, however long the
//! trace is. It does no I/O.
//!
//! At first, every [line](crate::coalesce) of the trace is one mark. When there are too many marks, the time axis and
//! each file's offset axis are divided into equal parts, called *bins*. Two marks of the same thread, kind of access
//! and file are then merged if they share a time bin and are at most one offset bin apart.
//!
//! The bins are enlarged until few enough marks remain. The initial bins are smaller than a pixel, so the first merge
//! loses only details that would be visible after zooming in.

use super::access_pattern::hull;
use super::coalesce::CoalescedAccess;

/// Maximum number of marks on a page. With about 40 bytes each, a page stays near a megabyte.
const MARKS_MAX: usize = 30_000;
/// Initial number of time bins: more than the width of any screen in pixels.
const TIME_BINS: u64 = 4096;
/// Initial number of offset bins in a file: more than the height of its plot in pixels.
const OFFSET_BINS: u64 = 1024;

/// A range of a file that a thread accessed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PlotMark {
    /// The accesses of one line, or of several merged lines. Unless the mark is a sweep, parts of its range may not
    /// have been accessed.
    pub(super) access: CoalescedAccess,
    /// Whether the range was accessed in order from its start to its end, which the plot shows as a diagonal. Otherwise
    /// the accesses are scattered within the range.
    pub(super) is_sweep: bool,
}

/// The marks of a trace.
#[derive(Debug)]
pub(super) struct Plot {
    /// Sizes of the files.
    pub(super) sizes: Vec<u64>,
    marks: Vec<PlotMark>,
    /// The number of marks above which marks are merged.
    limit: usize,
    /// The length of a time bin in nanoseconds, or 0 if no marks had to be merged yet.
    bin_ns: u64,
    /// The number of bins into which each file is divided. At 0, marks are merged however far apart their offsets are.
    offset_bins: u64,
}

impl Plot {
    pub(super) fn new(sizes: Vec<u64>) -> Self {
        Self { sizes, marks: Vec::new(), limit: MARKS_MAX, bin_ns: 0, offset_bins: OFFSET_BINS }
    }

    pub(super) fn add(&mut self, line: &CoalescedAccess) {
        self.marks.push(PlotMark { access: *line, is_sweep: true });
        while self.marks.len() > self.limit {
            self.coarsen();
        }
    }

    /// Returns the marks, sorted by file and then by the time of their first access.
    pub(super) fn marks(&mut self) -> &[PlotMark] {
        self.marks.sort_by_key(|mark| (mark.access.file, mark.access.first_ns));
        &self.marks
    }

    /// Returns the length of a time bin in nanoseconds, or 0 if every line is still a mark of its own.
    pub(super) fn bin_ns(&self) -> u64 {
        self.bin_ns
    }

    /// Enlarges the bins and merges marks, until at most half of the limit is used.
    fn coarsen(&mut self) {
        let latest_ns = self.marks.iter().map(|mark| mark.access.last_ns).max().unwrap_or(0);
        // Use about `TIME_BINS` bins, but never shrink them. A bin lasts at least 1 ns, because `merge` divides by it.
        self.bin_ns = self.bin_ns.max(latest_ns / TIME_BINS).max(1);
        self.merge();

        // Aim for half of the limit, so that the next few lines do not exceed the limit again.
        while self.marks.len() > self.limit / 2 {
            let time_bins = latest_ns / self.bin_ns;
            if time_bins == 0 && self.offset_bins == 0 {
                // A single bin covers all times and all offsets. Only one mark is left for each combination of thread,
                // kind and file, so nothing more can be merged. Raise the limit instead.
                self.limit = self.limit.max(self.marks.len().saturating_mul(2));
                return;
            }

            // Halve the number of bins on one axis. Initially there are four times as many time bins as offset bins. To
            // stay near that ratio, choose the time axis if it has more than twice as many bins as the offset axis.
            let is_time_finer = time_bins > self.offset_bins.saturating_mul(TIME_BINS / OFFSET_BINS / 2);
            if is_time_finer {
                self.bin_ns = self.bin_ns.saturating_mul(2);
            } else {
                self.offset_bins /= 2;
            }
            self.merge();
        }
    }

    /// Merges all marks that can be merged with the current bins.
    fn merge(&mut self) {
        let bin_ns = self.bin_ns;
        // This order makes the marks that can be merged adjacent.
        self.marks.sort_by_key(|PlotMark { access: line, .. }| {
            (line.file, line.tid, line.kind as u8, line.first_ns / bin_ns, line.range.start())
        });

        // `dedup_by` removes each mark that the closure has merged into the mark before it.
        self.marks.dedup_by(|mark, before| {
            let size = self.sizes.get(mark.access.file.index()).copied().unwrap_or(0);
            // The gap may be as long as one offset bin. With 0 bins, it may span the whole file.
            let max_gap = size.checked_div(self.offset_bins).unwrap_or(size);
            let can_merge = before.can_merge(mark, bin_ns, max_gap);
            if can_merge {
                before.merge_with(mark);
            }
            can_merge
        });
    }
}

impl PlotMark {
    /// Whether `next` can be merged into this mark. `next` must not start at a lower offset.
    ///
    /// Both marks must have the same thread, kind and file, and lie entirely within the same time bin. The gap between
    /// their ranges must not exceed `max_gap` bytes.
    fn can_merge(&self, next: &Self, bin_ns: u64, max_gap: u64) -> bool {
        let key = |mark: &Self| {
            (mark.access.file, mark.access.tid, mark.access.kind, mark.access.first_ns / bin_ns)
        };
        let in_one_bin = |mark: &Self| mark.access.first_ns / bin_ns == mark.access.last_ns / bin_ns;

        key(self) == key(next)
            && in_one_bin(self)
            && in_one_bin(next)
            && next.access.range.start() <= self.access.range.end().saturating_add(max_gap)
    }

    fn merge_with(&mut self, next: &Self) {
        let merged = &mut self.access;
        let added = &next.access;

        // The result is a sweep only if `next` follows this mark both in time and, without a gap, in the file.
        let continues = merged.last_ns <= added.first_ns && merged.range.end() == added.range.start();
        self.is_sweep &= next.is_sweep && continues;

        merged.first_ns = merged.first_ns.min(added.first_ns);
        merged.last_ns = merged.last_ns.max(added.last_ns);
        merged.range = hull(merged.range, added.range);
        merged.count = merged.count.saturating_add(added.count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coalesce::Coalescer;
    use ossc_base::ByteRange;
    use ossc_base::{Access, AccessKind, FileId};

    const GIB: u64 = 1 << 30;
    const FILE: u64 = 44 * GIB;

    /// Feeds accesses, a millisecond apart, through a coalescer into a plot of 15 files.
    fn plot(accesses: impl Iterator<Item = (u32, u32, u64, u64)>) -> Plot {
        let (mut coalescer, mut plot) = (Coalescer::default(), Plot::new(vec![FILE; 15]));
        for (at, (file, tid, start, length)) in accesses.enumerate() {
            let at_ns = at as u64 * 1_000_000;
            let range = ByteRange::new(start, start + length);
            coalescer.push(
                &Access { file: FileId(file), range, kind: AccessKind::Read, pid: 1, tid, at_ns },
                None,
            );
            coalescer.take_finished(at_ns).iter().for_each(|line| plot.add(line));
        }
        coalescer.take_finished(u64::MAX).iter().for_each(|line| plot.add(line));
        plot
    }

    #[test]
    fn a_small_trace_keeps_every_line() {
        let mut plot = plot((0..1000_u32).map(|n| (n % 15, 1, u64::from(n) << 24, 4096)));
        assert_eq!((plot.marks().len(), plot.bin_ns()), (1000, 0));
    }

    #[test]
    fn a_large_model_read_in_order_stays_a_sweep_through_each_file() {
        // Each file from start to end, 4 threads taking 8 MiB each in turn: no two lines of a thread touch.
        let piece = 8 << 20;
        let per_file = FILE / piece;
        let mut plot = plot((0..15 * per_file).map(|n| {
            let (file, piece_number) = (u32::try_from(n / per_file).unwrap(), n % per_file);
            (file, u32::try_from(n % 4).unwrap(), piece_number * piece, piece)
        }));
        assert!(plot.bin_ns() > 0);
        let marks = plot.marks();
        assert!((1000..=MARKS_MAX).contains(&marks.len()), "{}", marks.len());
        assert_eq!(marks.iter().map(|mark| mark.access.count).sum::<u64>(), 15 * per_file);
        for mark in marks {
            // A mark shows where the thread was: it is no larger than its part of the screen.
            assert!(mark.access.range.len() <= FILE / 64, "{mark:?}");
        }
    }

    #[test]
    fn random_touches_of_everything_are_bounded_too() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut plot = plot(
            (0..200_000).map(|_| (random.u32(0..15), random.u32(0..64), random.u64(0..FILE - 4096), 4096)),
        );
        let marks = plot.marks();
        assert!((1000..=MARKS_MAX).contains(&marks.len()), "{}", marks.len());
        assert_eq!(marks.iter().map(|mark| mark.access.count).sum::<u64>(), 200_000);
        assert!(marks.is_sorted_by_key(|mark| (mark.access.file, mark.access.first_ns)));
    }

    #[test]
    fn more_threads_and_files_than_marks_end_with_one_each() {
        let mut plot = Plot { limit: 10, ..Plot::new(vec![FILE; 15]) };
        for n in 0..3000_u32 {
            plot.add(&{
                let mut coalescer = Coalescer::default();
                let range = ByteRange::new(u64::from(n), u64::from(n) + 1);
                let (file, kind) = (FileId(n % 15), AccessKind::Read);
                coalescer.push(&Access { file, range, kind, pid: 1, tid: n % 4, at_ns: n.into() }, None);
                coalescer.take_finished(u64::MAX)[0]
            });
        }
        assert!(plot.marks().len() <= 60 * 4, "{}", plot.marks().len());
    }
}
