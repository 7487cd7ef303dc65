//! Stores samples of what a program waits for, and turns them into time spans.
//!
//! The timeline of a trace divides a program's startup into [rows](crate::rows), such as "waiting for the disk" and
//! "idle". To explain these two rows, a sampler regularly looks at the program's sleeping threads. Each *sample* lists
//! the suspects at that moment, each with its blocker.
//!
//! Consecutive equal samples are stored together as a *run*. In the end, a run becomes a *span* of time, which is
//! blamed on one of the run's suspects.

use std::collections::{HashMap, HashSet};

use super::causes::Blocker;
use super::live_threads::Wakeup;
use super::rows::Row;

/// The *reach* of a sample: how long its wait is assumed to last before and after the sample, at most.
///
/// The sampler's longest pause is shorter, so regular samples leave no gaps.
const REACH_NS: u64 = 250_000_000;
/// Maximum number of stored entries, where each run and each suspect counts as one entry.
///
/// That many entries take about 80 MB. Later samples are discarded, so the causes of later waits stay unknown.
const ENTRIES_MAX: usize = 1 << 21;

/// A wait that may be delaying the program.
///
/// In a new sample, `B` is the [`Blocker`] itself. In a stored run, `B` is an index into [`Samples::blockers`], which
/// saves memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Suspect<B = Blocker> {
    /// The waiting process.
    pub(super) pid: u32,
    pub(super) blocker: B,
    /// The wake-up that must happen for this wait to count. `None` for the main thread, whose waits always count.
    ///
    /// The wait of another thread delays the program only if that thread later wakes the main thread.
    pub(super) only_if: Option<Wakeup>,
}

/// What the program as a whole waits for at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sample {
    /// The row of that moment in the timeline: [`Row::Disk`] or [`Row::Idle`].
    pub(super) row: Row,
    /// The waits whose cause was identified. The first suspect that has no `only_if`, or whose `only_if` comes true, is
    /// blamed.
    pub(super) suspects: Vec<Suspect>,
}

/// Consecutive samples of one row that show the same wait.
#[derive(Debug)]
struct Run {
    first_ns: u64,
    last_ns: u64,
    suspects: Vec<Suspect<usize>>,
}

/// A period in which a row's time belongs to one named wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span<'s> {
    pub(super) begin_ns: u64,
    pub(super) end_ns: u64,
    /// The time from the span's first sample to its last sample. The span itself extends further on both sides.
    pub(super) sampled_ns: u64,
    pub(super) pid: u32,
    pub(super) blocker: &'s Blocker,
}

/// All samples of a trace.
#[derive(Debug, Default)]
pub(super) struct Samples {
    runs: HashMap<Row, Vec<Run>>,
    /// The number of runs plus the number of their suspects, which [`ENTRIES_MAX`] limits.
    entries: usize,
    /// Each distinct blocker, stored once.
    blockers: Vec<Blocker>,
    /// The index of each blocker in `blockers`.
    indexes: HashMap<Blocker, usize>,
    /// Why the sampler cannot work on this machine.
    pub(super) why_missing: Option<String>,
    /// Whether the program read files while its cgroup was at its memory limit.
    pub(super) was_memory_full: bool,
    /// Whether the kernel lacked a counter of refaults (evicted pages that are read again) for that cgroup.
    pub(super) lacks_refault_counter: bool,
}

impl Samples {
    /// Adds a sample that is later than all others.
    pub(super) fn add(&mut self, at_ns: u64, sample: Sample) {
        if self.entries >= ENTRIES_MAX {
            return;
        }

        let mut suspects = Vec::with_capacity(sample.suspects.len());
        for Suspect { pid, blocker, only_if } in sample.suspects {
            suspects.push(Suspect { pid, blocker: self.index_of(blocker), only_if });
        }

        let runs = self.runs.entry(sample.row).or_default();
        match runs.last_mut() {
            // Extend the last run if it shows the same waits, and its reach meets the reach of this sample.
            Some(run) if run.suspects == suspects && at_ns.saturating_sub(run.last_ns) <= 2 * REACH_NS => {
                run.last_ns = at_ns;
            }
            _ => {
                self.entries += 1 + suspects.len();
                runs.push(Run { first_ns: at_ns, last_ns: at_ns, suspects });
            }
        }
    }

    fn index_of(&mut self, blocker: Blocker) -> usize {
        *self.indexes.entry(blocker).or_insert_with_key(|blocker| {
            self.blockers.push(blocker.clone());
            self.blockers.len() - 1
        })
    }

    /// Returns the spans of a row whose cause is known, in the order of time.
    ///
    /// `wakeups` are the wake-ups that really happened. Each suspect's `only_if` is checked against them.
    ///
    /// The spans do not overlap, because the time between two runs is divided at its midpoint.
    pub(super) fn spans(&self, row: Row, wakeups: &HashSet<Wakeup>) -> Vec<Span<'_>> {
        let runs = self.runs.get(&row).map(Vec::as_slice).unwrap_or_default();
        let mut spans = Vec::new();

        for (index, run) in runs.iter().enumerate() {
            let is_confirmed =
                |suspect: &&Suspect<usize>| suspect.only_if.is_none_or(|wakeup| wakeups.contains(&wakeup));
            let Some(&Suspect { pid, blocker, .. }) = run.suspects.iter().find(is_confirmed) else {
                continue;
            };

            let mut begin_ns = run.first_ns.saturating_sub(REACH_NS);
            if let Some(previous) = runs[..index].last() {
                begin_ns = begin_ns.max(previous.last_ns.midpoint(run.first_ns));
            }
            let mut end_ns = run.last_ns + REACH_NS;
            if let Some(next) = runs.get(index + 1) {
                end_ns = end_ns.min(run.last_ns.midpoint(next.first_ns));
            }

            let sampled_ns = run.last_ns - run.first_ns;
            spans.push(Span { begin_ns, end_ns, sampled_ns, pid, blocker: &self.blockers[blocker] });
        }
        spans
    }
}
