//! Records the files that a program reads while it starts, and reads them ahead.
//!
//! This needs no privileges. /proc shows the touched pages of libraries, `import_watcher` finds the modules of Python,
//! and `replay` reads what the last record lists. Every start is observed, but the record is replaced only by a start
//! that adds to it.
//!
//! A record lists the touched pages of programs and libraries, and the first MiB of each file that Python reads. It
//! misses links to single files, and may miss a process whose parent exits immediately. The readahead stops at the
//! limit of the free memory or of the cgroup, and never opens FIFOs, devices, or files in /proc and /sys.

mod import_watcher;
mod replay;

use std::collections::HashSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::import_watcher::ImportWatcher;
use self::replay::Replay;
pub use self::replay::StartReport;
use ossc_order::{Error, PlanStore, StartRecord};
use ossc_sys::process_tree::ProcessTree;
use ossc_sys::procfs;

/// How often to check whether the program has exited. The program's caller may be waiting for standard error to close,
/// which this process keeps open, too.
const TICK: Duration = Duration::from_millis(20);
/// Maximum time between two polls during the start, even if a busy machine makes polling slow.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Minimum time between two saves. The record is saved during the start, because a container may exit without warning.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a new file after which the report is due.
const REPORT_AFTER: Duration = Duration::from_secs(30);
/// Time without a new file after which the start is over. It is longer than [`REPORT_AFTER`], because an engine opens
/// no new file while it loads its weights.
const END_AFTER: Duration = Duration::from_secs(120);

/// Reads ahead for the process `program` and its descendants, and records their start. Returns when the start is over.
///
/// `last` is the previous record of their command. Calls `report` once.
pub fn observe(
    store: &PlanStore,
    last: StartRecord,
    program: u32,
    report: impl FnOnce(StartReport),
) -> Result<(), Error> {
    let replay = Arc::new(Replay::new(last));
    let recorder = Arc::clone(&replay);
    let (watcher, mut report) =
        (ImportWatcher::start(Box::new(move |step| recorder.on_access(step))), Some(report));
    replay.start(&watcher);
    let mut processes = Processes { tree: ProcessTree::new(program), libraries: HashSet::new() };
    let (began, mut saved_at) = (Instant::now(), Instant::now());
    loop {
        let (polled_at, has_program) = (Instant::now(), procfs::is_alive(program));
        let is_over = !processes.poll(&replay, &watcher) && !has_program || replay.quiet_time() >= END_AFTER;
        // The polls take a fortieth of the time, and become rare after the start.
        let next_poll =
            polled_at + (polled_at.elapsed() * 40).min(MAX_PAUSE).max(replay.quiet_time() / 8).max(TICK);
        // The kernel queues 16,384 events, and a call takes some 60.
        (0..if has_program { 0 } else { 256 }).map_while(|_| watcher.next_events()).for_each(drop);
        if let Some(report) = report.take_if(|_| !has_program || replay.quiet_time() >= REPORT_AFTER) {
            report(replay.report(!has_program));
        }
        if is_over || saved_at.elapsed() >= SAVE_INTERVAL.max(began.elapsed() / 4) {
            replay.next_record().map_or(Ok(()), |record| store.save_start(&record))?;
            saved_at = Instant::now();
        }
        if is_over {
            return Ok(());
        }
        while Instant::now() < next_poll && procfs::is_alive(program) == has_program {
            std::thread::sleep(TICK);
        }
    }
}

/// A program and its descendants.
struct Processes {
    tree: ProcessTree,
    /// The programs and libraries that were seen in each process.
    libraries: HashSet<(u32, String)>,
}

impl Processes {
    /// Records the code pages that the processes touched. Returns whether any process is left.
    fn poll(&mut self, replay: &Replay, watcher: &Arc<ImportWatcher>) -> bool {
        let mut new = Vec::new();
        // `run` itself is the first member, until it becomes the program. The processes of other users are closed.
        let (exe, mut is_left) = (|pid: u32| fs::read_link(format!("/proc/{pid}/exe")).ok(), false);
        for &pid in self
            .tree
            .poll()
            .iter()
            .filter(|pid| exe(**pid).is_some() && exe(**pid) != exe(std::process::id()))
        {
            is_left = true;
            // Later libraries have lower addresses.
            for (path, grains) in procfs::touched_code(pid, StartRecord::GRAIN).into_iter().flatten().rev() {
                grains.into_iter().for_each(|grain| replay.on_access((path.clone(), grain)));
                new.extend(self.libraries.insert((pid, path.clone())).then_some((pid, path)));
            }
        }
        if !new.is_empty() {
            // This may wait for the disk, which must not count as the cost of a poll.
            let watcher = Arc::clone(watcher);
            let enter = move || {
                new.iter().filter_map(|(pid, path)| watcher.enter_library(*pid, path.as_ref())).count()
            };
            std::thread::Builder::new().spawn(enter).ok();
        }
        is_left
    }
}
