//! Stores samples of what a program waits for, and turns them into time spans.

use std::collections::HashMap;

use super::causes::Blocker;
use super::rows::Row;

/// A sample explains at most this much time before and after it. The sampler's longest pause is shorter.
const REACH_NS: u64 = 250_000_000;
/// Maximum number of runs of each row, which take about 40 MB. Later waits stay unnamed.
const RUNS_MAX: usize = 1 << 20;

/// What the program as a whole waits for at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sample {
    /// The row of that moment in the timeline: [`Row::Disk`] or [`Row::Idle`].
    pub(super) row: Row,
    /// The waiting process and what it waits for, if that has a name.
    pub(super) wait: Option<(u32, Blocker)>,
}

/// Consecutive samples of one row that show the same wait.
#[derive(Debug)]
struct Run {
    first_ns: u64,
    last_ns: u64,
    /// The process id, and an index into [`Samples::blockers`].
    wait: Option<(u32, usize)>,
}

/// A period in which a row's time belongs to one named wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span<'s> {
    pub(super) begin_ns: u64,
    pub(super) end_ns: u64,
    /// The time from its first sample to its last.
    pub(super) sampled_ns: u64,
    pub(super) pid: u32,
    pub(super) blocker: &'s Blocker,
}

/// All samples of a trace.
#[derive(Debug, Default)]
pub(super) struct Samples {
    runs: HashMap<Row, Vec<Run>>,
    blockers: Vec<Blocker>,
    indexes: HashMap<Blocker, usize>,
    /// Why the sampler cannot work on this machine.
    pub(super) why_missing: Option<String>,
    /// Whether the program read files while its cgroup was at its memory limit.
    pub(super) was_memory_full: bool,
    /// Whether the kernel did not count the evicted pages that such a cgroup read again.
    pub(super) lacks_refault_counter: bool,
}

impl Samples {
    /// Adds a sample that is later than all others.
    pub(super) fn add(&mut self, at_ns: u64, sample: Sample) {
        if self.runs.get(&sample.row).is_some_and(|runs| runs.len() >= RUNS_MAX) {
            return;
        }

        let wait = sample.wait.map(|(pid, blocker)| (pid, self.index_of(blocker)));
        let runs = self.runs.entry(sample.row).or_default();
        match runs.last_mut() {
            Some(run) if run.wait == wait && at_ns.saturating_sub(run.last_ns) <= 2 * REACH_NS => {
                run.last_ns = at_ns
            }
            _ => runs.push(Run { first_ns: at_ns, last_ns: at_ns, wait }),
        }
    }

    fn index_of(&mut self, blocker: Blocker) -> usize {
        *self.indexes.entry(blocker).or_insert_with_key(|blocker| {
            self.blockers.push(blocker.clone());
            self.blockers.len() - 1
        })
    }

    /// The named spans of a row, in order. Each moment belongs to the nearest sample, so they do not overlap.
    pub(super) fn spans(&self, row: Row) -> Vec<Span<'_>> {
        let runs = self.runs.get(&row).map(Vec::as_slice).unwrap_or_default();
        let mut spans = Vec::new();

        for (index, run) in runs.iter().enumerate() {
            let Some((pid, blocker)) = run.wait else { continue };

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
