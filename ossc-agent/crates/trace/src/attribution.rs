//! Works out what a program was waiting for during its startup.
//!
//! `ossc-agent trace` prints a table of where the startup time went. Two kinds of data go into its [rows](crate::rows):
//!
//! - The [timeline](crate::timeline) divides the startup into short intervals. For each interval, it measures exactly
//!   how long the program waited for the disk, and how long it was idle. It does not know why.
//! - [Samples](crate::samples), taken from time to time, name the blocker that the program is waiting for, such as a
//!   lock. They measure no durations. They assign a span of time to each blocker.
//!
//! Where a span overlaps an interval, this module moves time from the rows `Disk` and `Idle` to the blocker's row. The
//! sum of all rows does not change. Time without a known blocker stays in its row. The module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::causes::{Blocker, Cause};
use super::live_threads::Wakeup;
use super::rows::{Interval, Row, Times, share};
use super::samples::{Samples, Span};
use super::start::Start;
use ossc_base::text::escape_control;

/// Maximum number of causes that are listed.
const LISTED_MAX: usize = 20;

/// The spans that explain waits for the disk, and the spans that explain idle time. Each list is sorted by time.
#[derive(Debug, Default)]
struct Spans<'s> {
    disk: Vec<Span<'s>>,
    idle: Vec<Span<'s>>,
}

/// The time that was attributed to one blocker.
#[derive(Debug, Default)]
struct Total {
    waited_ns: u64,
    /// The length of the longest single wait.
    longest_ns: u64,
}

type Totals<'s> = HashMap<&'s Blocker, Total>;

/// Moves the waits with a known blocker to that blocker's row, for the whole program and for each process.
///
/// `start` is the measured startup, whose list `causes` is also filled in. `wakeups` records which helper threads ended
/// a sleep of their main thread.
pub(super) fn name_waits(start: &mut Start, samples: &Samples, wakeups: &HashSet<Wakeup>) {
    let spans = Spans { disk: samples.spans(Row::Disk, wakeups), idle: samples.spans(Row::Idle, wakeups) };

    let totals = attribute(&mut start.intervals, start.begin_ns, start.duration_ns, &spans);
    start.times = Times::sum(&start.intervals, start.duration_ns);
    start.causes = causes(totals);

    let mut by_process: HashMap<u32, Spans<'_>> = HashMap::new();
    for span in &spans.disk {
        by_process.entry(span.pid).or_default().disk.push(*span);
    }
    for span in &spans.idle {
        by_process.entry(span.pid).or_default().idle.push(*span);
    }

    for process in &mut start.processes {
        if let Some(spans) = by_process.get(&process.pid) {
            attribute(&mut process.intervals, process.begin_ns, process.duration_ns, spans);
            process.times = Times::sum(&process.intervals, process.duration_ns);
        }
    }
}

/// Attributes the waits of one process, or of the whole program, to blockers. Returns the total for each blocker.
///
/// This covers both the waits within `intervals` and the idle time in the gaps between them.
fn attribute<'s>(
    intervals: &mut Vec<Interval>,
    begin_ns: u64,
    duration_ns: u64,
    spans: &Spans<'s>,
) -> Totals<'s> {
    add_idle_intervals(intervals, begin_ns, begin_ns + duration_ns, &spans.idle);

    let mut totals = Totals::new();
    for interval in intervals {
        // The loop below changes `interval`, but every share must be computed from the original times.
        let measured = interval.clone();
        let length_ns = measured.times.total();

        for (row, spans) in [(Row::Disk, &spans.disk), (Row::Idle, &spans.idle)] {
            for span in overlapping(spans, measured.begin_ns, measured.end_ns()) {
                // An interval records how much time each row took, but not when. So the span gets a proportional share:
                // if it covers a quarter of the interval, it gets a quarter of the row's time.
                let overlap_ns = span.end_ns.min(measured.end_ns()) - span.begin_ns.max(measured.begin_ns);
                let waited_ns = share(measured.times[row], overlap_ns, length_ns);
                if waited_ns == 0 {
                    continue;
                }

                interval.times[row] -= waited_ns;
                interval.times[span.blocker.kind.row()] += waited_ns;
                // A blocker that took more than half of the interval becomes the interval's label.
                if waited_ns > length_ns / 2 {
                    interval.waited_for = Some(span.blocker.name.clone());
                }

                let total = totals.entry(span.blocker).or_default();
                total.waited_ns += waited_ns;
                // The samples only estimate the length of a wait. Cap the estimate, so that the longest wait never
                // exceeds the blocker's total.
                total.longest_ns = total.longest_ns.max(span.sampled_ns.min(total.waited_ns));
            }
        }
    }
    totals
}

/// Adds an idle interval wherever a span overlaps a gap between the intervals.
///
/// The timeline omits intervals that are entirely idle. They are needed here, because time can be moved to a blocker's
/// row only within an interval.
fn add_idle_intervals(intervals: &mut Vec<Interval>, begin_ns: u64, end_ns: u64, spans: &[Span<'_>]) {
    // A gap lies before the first interval, between any two intervals, and after the last interval.
    let gap_begins = [begin_ns].into_iter().chain(intervals.iter().map(Interval::end_ns));
    let gap_ends = intervals.iter().map(|interval| interval.begin_ns).chain([end_ns]);

    let gaps = gap_begins.zip(gap_ends).filter(|(begin, end)| begin < end);

    let mut added = Vec::new();
    for (gap_begin_ns, gap_end_ns) in gaps {
        for span in overlapping(spans, gap_begin_ns, gap_end_ns) {
            let begin_ns = span.begin_ns.max(gap_begin_ns);
            let mut times = Times::default();
            times[Row::Idle] = span.end_ns.min(gap_end_ns) - begin_ns;
            added.push(Interval::new(begin_ns, times));
        }
    }

    intervals.append(&mut added);
    intervals.sort_by_key(|interval| interval.begin_ns);
}

/// Returns the spans that overlap a period. `spans` must be sorted by time.
fn overlapping<'a, 's>(
    spans: &'a [Span<'s>],
    begin_ns: u64,
    end_ns: u64,
) -> impl Iterator<Item = &'a Span<'s>> {
    let first = spans.partition_point(|span| span.end_ns <= begin_ns);
    spans[first..].iter().take_while(move |span| span.begin_ns < end_ns)
}

/// Combines blockers of the same kind and name into one cause. Such blockers differ only in their detail, for example
/// the file, or the holder of a lock. The cause with the longest total wait comes first.
fn causes(totals: Totals<'_>) -> Vec<Cause> {
    // Sort the blockers by their waiting time, so that each cause takes its detail from its longest blocker.
    let mut totals = Vec::from_iter(totals);
    totals.sort_by_key(|(_, total)| Reverse(total.waited_ns));

    let mut merged = BTreeMap::new();
    for (blocker, total) in totals {
        let cause = merged.entry((blocker.kind, &blocker.name)).or_insert_with(|| Cause {
            row: blocker.kind.row(),
            kind: blocker.kind,
            name: escape_control(&blocker.name),
            detail: blocker.detail.as_deref().map(escape_control),
            details: 0,
            waited_ns: 0,
            longest_ns: 0,
            is_indirect: blocker.is_indirect,
        });
        // Count the different files or lock holders that this cause combines.
        cause.details += usize::from(blocker.detail.is_some());
        cause.waited_ns += total.waited_ns;
        cause.longest_ns = cause.longest_ns.max(total.longest_ns);
    }

    let mut causes = Vec::from_iter(merged.into_values());
    causes.sort_by_key(|cause| Reverse(cause.waited_ns));
    causes.truncate(LISTED_MAX);
    causes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causes::Kind;
    use crate::samples::{Sample, Suspect};

    const MS: u64 = 1_000_000;

    fn interval(begin_ms: u64, rows: &[(Row, u64)]) -> Interval {
        let mut times = Times::default();
        for (row, ms) in rows {
            times[*row] = ms * MS;
        }
        Interval::new(begin_ms * MS, times)
    }

    #[test]
    fn measured_time_goes_to_the_nearest_sample_and_the_rest_stays() {
        let mut samples = Samples::default();
        for (ms, row, kind) in [
            (50, Row::Disk, Some(Kind::Device)),
            (200, Row::Idle, Some(Kind::Lock)),
            (400, Row::Idle, Some(Kind::Lock)),
            (600, Row::Idle, None),
            (2000, Row::Idle, Some(Kind::Sleep)),
            (9000, Row::Idle, Some(Kind::Connect)),
        ] {
            let suspect =
                kind.map(|kind| Suspect { pid: 1, blocker: Blocker::new(kind, "a\n"), only_if: None });
            samples.add(ms * MS, Sample { row, suspects: Vec::from_iter(suspect) });
        }
        let wakeups = HashSet::new();
        let spans =
            Spans { disk: samples.spans(Row::Disk, &wakeups), idle: samples.spans(Row::Idle, &wakeups) };
        let mut intervals =
            vec![interval(0, &[(Row::Disk, 60), (Row::Afterwards, 40)]), interval(1000, &[(Row::Disk, 100)])];

        let causes = causes(attribute(&mut intervals, 0, 3000 * MS, &spans));

        let times = Times::sum(&intervals, 3000 * MS);
        let rows = [Row::Device, Row::Disk, Row::Lock, Row::Sleep, Row::Network, Row::Idle];
        assert_eq!(rows.map(|row| times[row] / MS), [60, 100, 400, 500, 0, 1900]);
        assert_eq!(times.total(), 3000 * MS);
        assert_eq!(Vec::from_iter(causes.iter().map(Cause::label)), ["in a\\n", "a\\n", "a\\n"]);
    }
}
