//! Runs cases side by side, each on a thread of its own.
//!
//! The contract and the matrix use it. Their machines move the thread into new namespaces, so no thread runs two cases.

use std::fmt::Display;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use anyhow::anyhow;

/// Number of cases that run at a time. A case is idle for about half of its time.
const WORKERS: usize = 4;

/// Plays all cases and prints their results. Returns the sorted names of those that have failed.
pub(crate) fn failures<C: Display + Sync>(
    cases: &[C],
    play: impl Fn(&C) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<Vec<String>> {
    let queue = Mutex::new(cases.iter());
    let next_case = || queue.lock().ok()?.next();
    let work = || {
        let mut failed = Vec::new();
        while let Some(case) = next_case() {
            if !passes(case, || play(case)) {
                failed.push(case.to_string());
            }
        }
        failed
    };

    let failed: Result<Vec<Vec<_>>, _> = thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join()).collect()
    });

    let mut failed = failed.map_err(|_| anyhow!("a worker has panicked"))?.concat();
    failed.sort();
    Ok(failed)
}

/// Runs `work` on a new thread, and waits for its result.
pub(crate) fn on_new_thread<T: Send>(work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|_| Err(anyhow!("a panic")))
}

fn passes(case: &impl Display, play: impl FnOnce() -> anyhow::Result<()> + Send) -> bool {
    let began = Instant::now();
    let result = on_new_thread(play);

    match &result {
        Ok(()) => println!("ok in {:.1?}: {case}", began.elapsed()),
        Err(error) => println!("FAILED in {:.1?}: {case}\n{error:#}\n", began.elapsed()),
    }
    result.is_ok()
}
