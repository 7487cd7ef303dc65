//! Processes many files on several threads, for steps that wait for the disk.
//!
//! Removing or replacing a file frees disk blocks. A file system that is mounted with `discard` reports each freed
//! block to the disk, and may wait for the answer. On ext4 without a journal in a virtual machine, removing 1024
//! files took 3 s on one thread, and 0.13 s on 16 threads. A sync also waits for the disk, and any change on a
//! network file system waits for the server.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::error::Result;

/// Maximum number of threads, including the caller's thread. More threads gained nothing in the measurement above.
const MAX_THREADS: usize = 16;
/// The number of files for which one more thread is worth starting.
const FILES_PER_THREAD: usize = 32;

/// Runs `step` for every item, in any order. A failure does not stop the other items, and one of the errors is
/// returned.
pub(super) fn for_each<T: Sync>(items: &[T], step: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut result = Ok(());
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            result = result.and(step(item));
        }
        result
    };

    let threads = items.len().div_ceil(FILES_PER_THREAD).min(MAX_THREADS);
    thread::scope(|scope| {
        // If a thread cannot be started, the other threads do its share of the work.
        let workers: Vec<_> =
            (1..threads).filter_map(|_| thread::Builder::new().spawn_scoped(scope, work).ok()).collect();

        let mut result = work();
        for worker in workers {
            result = result.and(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        result
    })
}
