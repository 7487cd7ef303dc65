//! Measures how long the threads that receive blocks wait for a CPU.
//!
//! Peers send each other blocks, and watch for slow senders. But a node also receives slowly if it is short of CPU time
//! itself, for example while its inference engine starts. This measurement keeps the node from blaming its peers in
//! that case.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// For each thread, the open file with the kernel scheduler's statistics (Documentation/scheduler/sched-stats.rst).
#[derive(Default)]
pub(super) struct RunDelay(Vec<File>);

impl RunDelay {
    /// Adds the calling thread to the measurement. On a kernel without `CONFIG_SCHED_INFO`, the file does not exist,
    /// and the delay stays zero.
    pub(super) fn add_this_thread(&mut self) {
        if let Ok(schedstat) = File::open("/proc/thread-self/schedstat") {
            self.0.push(schedstat);
        }
    }

    /// Returns the total time that a thread has waited for a CPU so far, averaged over the threads. Without any thread,
    /// the result is zero.
    pub(super) fn mean(&self) -> Duration {
        let total_nanos: u64 = self.0.iter().filter_map(read_wait_nanos).sum();
        Duration::from_nanos(total_nanos / self.0.len().max(1) as u64)
    }
}

fn read_wait_nanos(schedstat: &File) -> Option<u64> {
    // The file holds three numbers of up to 20 digits each, so it fits into 64 bytes. The second number is the wait
    // time in nanoseconds.
    let mut buffer = [0; 64];
    let length = schedstat.read_at(&mut buffer, 0).ok()?;
    let line = str::from_utf8(buffer.get(..length)?).ok()?;
    line.split(' ').nth(1)?.parse().ok()
}
