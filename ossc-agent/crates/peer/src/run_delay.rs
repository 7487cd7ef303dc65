//! Measures how long the threads that receive blocks wait for a CPU.
//!
//! Peers seem slow to a node that is short of CPU time, as it may be while its engine starts.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// The scheduler's statistics of each thread (Documentation/scheduler/sched-stats.rst).
#[derive(Default)]
pub(super) struct RunDelay(Vec<File>);

impl RunDelay {
    /// Adds the calling thread. A kernel without `CONFIG_SCHED_INFO` shows no delay.
    pub(super) fn add_this_thread(&mut self) {
        self.0.extend(File::open("/proc/thread-self/schedstat"));
    }

    /// The total time spent waiting for a CPU, averaged over the threads.
    pub(super) fn mean(&self) -> Duration {
        let nanos = |file: &File| {
            // Three numbers of up to 20 digits, of which the second is the wait.
            let mut line = [0; 64];
            let length = file.read_at(&mut line, 0).ok()?;
            str::from_utf8(line.get(..length)?).ok()?.split(' ').nth(1)?.parse::<u64>().ok()
        };
        Duration::from_nanos(self.0.iter().filter_map(nanos).sum::<u64>() / self.0.len().max(1) as u64)
    }
}
