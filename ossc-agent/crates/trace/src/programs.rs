//! Groups the short-lived processes of a startup by their program, such as a compiler.
//!
//! `ossc-agent trace` explains where the startup time of a command went. The command may run a compiler hundreds of
//! times. No single run stands out, but all runs together may take most of the time. So the report shows their sum.
//!
//! The [timeline](crate::timeline) divides the startup into intervals, and the time in each interval into the
//! [rows](crate::rows) of the report.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::rows::{Interval, Row, Times, share};
use super::start::{Process, Program, Start};

/// Minimum number of processes in a group.
const RUNS_MIN: usize = 5;

/// Returns the programs that ran at least [`RUNS_MIN`] times, with the busiest first. A run counts only if it took at
/// most a quarter of the startup time.
pub(super) fn group(start: &Start) -> Vec<Program> {
    let mut by_name: BTreeMap<&str, Vec<&Process>> = BTreeMap::new();
    for process in &start.processes {
        if process.duration_ns <= start.duration_ns / 4 {
            by_name.entry(&process.name).or_default().push(process);
        }
    }
    by_name.retain(|_, processes| processes.len() >= RUNS_MIN);

    let all_computing = computing_by_interval(&start.intervals, &start.processes);
    let mut programs = Vec::new();

    for (name, processes) in by_name {
        let mut times = Times::default();
        for process in &processes {
            times.add(&process.times);
        }

        // The times of parallel processes add up to more than the elapsed time. So divide each interval's computing
        // time among the processes, in proportion to how long each of them computed.
        let own_computing = computing_by_interval(&start.intervals, processes.iter().copied());
        let mut share_of_start = Times::default();
        for (index, interval) in start.intervals.iter().enumerate() {
            // These are the two rows for computing: before and after the first access to the model's weights.
            for row in [Row::BeforeWeights, Row::Afterwards] {
                share_of_start[row] += share(interval.times[row], own_computing[index], all_computing[index]);
            }
        }

        let pids = processes.iter().map(|process| process.pid).collect();
        programs.push(Program {
            name: name.to_owned(),
            pids,
            begin_ns: processes[0].begin_ns,
            times,
            share_of_start,
        });
    }

    programs.sort_by_key(|program| Reverse(program.times.computing()));
    programs
}

/// Returns, for each of `intervals`, the sum of the computing times of these processes.
fn computing_by_interval<'p>(
    intervals: &[Interval],
    processes: impl IntoIterator<Item = &'p Process>,
) -> Vec<u64> {
    let mut computing_ns = vec![0; intervals.len()];

    // The intervals of a process are cut wherever an element of `intervals` ends. So each of them lies within a single
    // element.
    for process_interval in processes.into_iter().flat_map(|process| &process.intervals) {
        let index = intervals.partition_point(|interval| interval.end_ns() <= process_interval.begin_ns);
        if let Some(sum) = computing_ns.get_mut(index) {
            *sum += process_interval.times.computing();
        }
    }
    computing_ns
}
