//! Measures how long the threads that receive blocks wait for a CPU.
//!
//! Peers seem slow to a node that is short of CPU time. That can happen while the node's inference engine starts.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// For each thread, the open file with the kernel scheduler's statistics (Documentation/scheduler/sched-stats.rst).
#[derive(Default)]
pub(super) struct RunDelay(Vec<File>);

impl RunDelay {
    /// Adds the calling thread. A kernel without `CONFIG_SCHED_INFO` shows no delay.
    pub(super) fn add_this_thread(&mut self) {
        if let Ok(schedstat) = File::open("/proc/thread-self/schedstat") {
            self.0.push(schedstat);
        }
    }

    /// The total time spent waiting for a CPU, averaged over the threads.
    pub(super) fn mean(&self) -> Duration {
        let total_nanos: u64 = self.0.iter().filter_map(read_wait_nanos).sum();
        Duration::from_nanos(total_nanos / self.0.len().max(1) as u64)
    }
}

fn read_wait_nanos(schedstat: &File) -> Option<u64> {
    // The file holds three numbers of up to 20 digits. The second is the wait time.
    let mut buffer = [0; 64];
    let length = schedstat.read_at(&mut buffer, 0).ok()?;
    let line = str::from_utf8(buffer.get(..length)?).ok()?;
    line.split(' ').nth(1)?.parse().ok()
}
