//! Fault-injection tests: every read returns the right bytes or an error. One table covers every fault of the origin,
//! each before the first byte, in the middle of a block and at the end.
//!
//! Each row loads two small files with an agent of its own. Requests for the byte at the chosen place of the first file
//! meet the fault, either twice and then never again, or always. A reader reads both files at random places throughout.
//! It may never see a wrong byte, and it may see an errno only where the row says so. The rows run in parallel and
//! share one disk. The table is printed at the end (`--nocapture`). Setup errors (mistakes in the configuration,
//! permissions) are covered by `errors`.

mod background_reader;
mod case;
mod rows;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use e2e::origin::{self, from_store};
use e2e::scratch::{FileSystem, Scratch};
use oss_server::Dialect;

use self::case::{ReadCounts, run};
use self::rows::{Row, rows};

/// Number of rows that run at the same time. A row mostly waits for timeouts and pauses.
const PARALLEL_ROWS: usize = 8;
/// Time limit of a row, which holds on a busy machine too.
const DEADLINE: Duration = Duration::from_secs(60);
/// Size of the file system for the rows that run at the same time.
const DISK: u64 = 1 << 30;
/// Environment variable that selects the rows whose line in the table contains its value.
const ROW_FILTER_VARIABLE: &str = "OSSC_FAULT_ROWS";

#[test]
pub(crate) fn origin_faults_never_cause_wrong_bytes_slow() -> anyhow::Result<()> {
    let disk = Scratch::mounted(FileSystem::Ext4, DISK)?;
    let only = std::env::var(ROW_FILTER_VARIABLE).unwrap_or_default();
    let rows: Vec<Row> = rows().into_iter().filter(|row| row.to_string().contains(&only)).collect();
    ensure!(!rows.is_empty(), "no row contains {only:?}");
    let (next, store) = (AtomicUsize::new(0), origin::store());
    let began = Instant::now();
    let mut results: Vec<(usize, Duration, anyhow::Result<ReadCounts>)> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..PARALLEL_ROWS)
            .map(|_| {
                scope.spawn(|| {
                    let mut results = Vec::new();
                    loop {
                        let index = next.fetch_add(1, Ordering::Relaxed);
                        let Some(row) = rows.get(index) else { return results };
                        let began = Instant::now();
                        let result = run_with_deadline(row.clone(), disk.path(), store);
                        results.push((index, began.elapsed(), result));
                    }
                })
            })
            .collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap_or_default()).collect()
    });
    results.sort_by_key(|(index, ..)| *index);
    let mut wrong = Vec::new();
    println!("{:<44} {:<16} {:<36} {:>7} {:>6} {:>6}", "fault", "when", "outcome", "reads", "errnos", "s");
    for (index, took, result) in &results {
        let row = &rows[*index];
        let (reads, errnos, outcome) = match result {
            Ok(report) => (report.reads, report.errnos, row.expect.to_string()),
            Err(_) => (0, 0, "WRONG".to_owned()),
        };
        println!("{row:<61} {outcome:<36} {reads:>7} {errnos:>6} {:>6.1}", took.as_secs_f64());
        if let Err(error) = result {
            wrong.push(format!("{row}: {error:#}"));
        }
    }
    println!("{} rows in {:.1} s, {} wrong", results.len(), began.elapsed().as_secs_f64(), wrong.len());
    ensure!(results.len() == rows.len(), "only {} of {} rows have ended", results.len(), rows.len());
    ensure!(wrong.is_empty(), "{} rows are wrong:\n\n{}", wrong.len(), wrong.join("\n\n"));
    Ok(())
}

/// Runs a row in a new thread. If the row hangs, the test fails and abandons the thread.
fn run_with_deadline(row: Row, disk: &std::path::Path, store: Dialect) -> anyhow::Result<ReadCounts> {
    let (sender, receiver) = mpsc::channel();
    let disk = disk.to_owned();
    std::thread::spawn(move || {
        // The receiver is gone if the row took too long.
        sender.send(from_store(store, || run(&row, &disk))).ok();
    });
    receiver.recv_timeout(DEADLINE).map_err(|error| anyhow!("not finished after {DEADLINE:?}: {error}"))?
}
