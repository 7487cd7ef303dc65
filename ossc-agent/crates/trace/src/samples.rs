//! Stores what the sampler has seen of a program's threads and processes.

use std::collections::HashMap;
use std::sync::Arc;

use serde::Serialize;

use super::evidence::Evidence;
use super::rows::Row;

/// Maximum number of waits in all samples together. Later samples are discarded, so later waits have no names.
///
/// The samples then take 16 MB, and at most 500 MB more if no wait lasted from one sample to the next.
const ENTRIES_MAX: usize = 1 << 21;

/// One uninterrupted wait of one thread. All samples that hit the wait share it.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct ThreadWait {
    pub(super) pid: u32,
    pub(super) tid: u32,
    pub(super) process: String,
    /// When the thread entered its state. Together with `tid`, this identifies the wait.
    pub(super) begin_ns: u64,
    /// The row that the thread's state alone stands for: `Model`, `Disk`, `Processor` or `Idle`.
    #[serde(skip)]
    pub(super) state: Row,
    #[serde(flatten)]
    pub(super) evidence: Evidence,
}

/// The waiting threads at one moment.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) at_ns: u64,
    /// In the order in which the threads began.
    pub(super) waits: Vec<Arc<ThreadWait>>,
    /// Whether all threads sleep.
    pub(super) is_idle: bool,
}

/// The kernel's counters of a process (proc_pid_stat(5), proc_pid_io(5)).
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Usage {
    pub(super) user_ns: u64,
    pub(super) system_ns: u64,
    pub(super) page_faults: u64,
    /// The number of calls such as read(2) and write(2).
    pub(super) reads: u64,
    pub(super) writes: u64,
}

/// All samples of a trace.
#[derive(Debug, Default)]
pub(super) struct Samples {
    /// In the order of time.
    pub(super) all: Vec<Sample>,
    /// The number of waits in `all`.
    entries: usize,
    /// The first and the last reading of each process's counters.
    usage: HashMap<u32, [Usage; 2]>,
    /// Why the sampler cannot work on this machine.
    pub(super) why_missing: Option<String>,
    /// Whether the program read files while its cgroup was at its memory limit.
    pub(super) was_memory_full: bool,
}

impl Samples {
    /// Adds a sample that is later than all others, and the counters that were read with it.
    pub(super) fn add(&mut self, sample: Sample, usage: HashMap<u32, Usage>) {
        if self.entries >= ENTRIES_MAX {
            return;
        }

        self.entries += sample.waits.len();
        self.all.push(sample);
        for (pid, usage) in usage {
            self.usage.entry(pid).or_insert([usage; 2])[1] = usage;
        }
    }

    /// How much the counters of a process grew between their first and their last reading.
    pub(super) fn usage_of(&self, pid: u32) -> Option<Usage> {
        let [first, last] = self.usage.get(&pid)?;

        // The counters shrink if another process has taken over the id.
        Some(Usage {
            user_ns: last.user_ns.checked_sub(first.user_ns)?,
            system_ns: last.system_ns.checked_sub(first.system_ns)?,
            page_faults: last.page_faults.checked_sub(first.page_faults)?,
            reads: last.reads.saturating_sub(first.reads),
            writes: last.writes.saturating_sub(first.writes),
        })
    }
}
