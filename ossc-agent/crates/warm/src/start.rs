//! Records which files a program reads during startup, and prefetches them next time.
//!
//! These files are the program's own, such as its libraries and Python modules, and not those of its model. What the
//! program read is kept in a [record](ossc_order::StartRecord). At the next start, the module `replay` reads the
//! recorded bytes into the page cache ahead of the program. None of this needs privileges.
//!
//! A record is filled in two ways:
//!
//! - /proc shows which pages of its executables and libraries the program has touched.
//! - The module `import_watcher` finds the files that Python reads. The first MiB of each file is recorded.
//!
//! The program is observed at every start, but its record is replaced only if the new observation improves it. A record
//! may be incomplete. `import_watcher` watches folders, so it misses a read through a link into an unwatched folder.
//! The record may also miss a process whose parent exits immediately.
//!
//! Reading ahead stops when the free memory of the machine or of the cgroup is used up. It never opens FIFOs,
//! devices, or files in /proc and /sys.

mod import_watcher;
mod replay;

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::import_watcher::ImportWatcher;
use self::replay::Replay;
pub use self::replay::StartReport;
use ossc_order::{Error, PlanStore, StartRecord};
use ossc_sys::process_tree::ProcessTree;
use ossc_sys::procfs;

/// How often to check whether the program has exited.
///
/// This process shares the program's standard error. The program's caller may be waiting for that stream to close,
/// which happens only when this process has exited too. So this process must notice the program's exit quickly.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time between two polls of the program's processes while the program is opening files. It applies even if a
/// busy machine makes each poll slow.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Minimum time between two saves of the record. The record is saved repeatedly while the program is still starting,
/// because a container may be killed before a final save.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// [`observe`] reports what was read ahead when the program has opened no new file for this long.
const REPORT_AFTER: Duration = Duration::from_secs(30);
/// The startup counts as over, and the observation ends, when the program has opened no new file for this long.
///
/// An inference engine opens no new file while it loads its weights, and continues its startup afterwards. So this time
/// is longer than [`REPORT_AFTER`].
const END_AFTER: Duration = Duration::from_secs(120);
/// Maximum number of reads with which the inotify queue is emptied. It is about enough for a full queue: the kernel
/// queues 16,384 events, and one read returns about 60.
const MAX_DRAIN_READS: usize = 256;

/// Reads ahead for the process with the id `program` and for its descendants, and records which files they read.
///
/// Returns when the processes have exited, or have opened no new file for `END_AFTER`.
///
/// `last_record` is the previous record of the same command. `report` is called once, when the program exits or has
/// opened no new file for `REPORT_AFTER`.
pub fn observe(
    store: &PlanStore,
    last_record: StartRecord,
    program: u32,
    report: impl FnOnce(StartReport),
) -> Result<(), Error> {
    let replay = Arc::new(Replay::new(last_record));
    let recorder = Arc::clone(&replay);
    let watcher = ImportWatcher::start(Box::new(move |step| recorder.on_access(step)));
    replay.start(&watcher);

    let mut pending_report = Some(report);
    let mut processes = Processes { tree: ProcessTree::new(program), libraries: HashSet::new() };
    let began = Instant::now();
    let mut saved_at = Instant::now();
    loop {
        let polled_at = Instant::now();
        // `is_program_running` refers to the program's own process. Its descendants may outlive it.
        let is_program_running = procfs::is_alive(program);
        let has_live_process = processes.poll(&replay, &watcher);
        let all_have_exited = !has_live_process && !is_program_running;
        let is_over = all_have_exited || replay.quiet_time() >= END_AFTER;
        let next_poll = polled_at + poll_interval(polled_at.elapsed(), replay.quiet_time());

        if !is_program_running {
            drain_events(&watcher);
        }

        let has_program_exited = !is_program_running;
        let is_report_due =
            pending_report.is_some() && (has_program_exited || replay.quiet_time() >= REPORT_AFTER);
        if is_report_due && let Some(report) = pending_report.take() {
            report(replay.report(has_program_exited));
        }

        // Saves become rarer the longer the program runs.
        let save_interval = SAVE_INTERVAL.max(began.elapsed() / 4);
        if is_over || saved_at.elapsed() >= save_interval {
            if let Some(record) = replay.next_record() {
                store.save_start(&record)?;
            }
            saved_at = Instant::now();
        }
        if is_over {
            return Ok(());
        }

        // Sleep until the next poll, but wake up early if the program exits.
        while Instant::now() < next_poll && procfs::is_alive(program) == is_program_running {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }
}

/// Returns the time from one poll to the next.
///
/// The interval is 40 times the duration of a poll, so that polling takes only 2.5 % of the time. That value is capped
/// at [`MAX_PAUSE`].
///
/// `quiet_time` is the time since the program last opened a new file. The interval is at least an eighth of that time,
/// even if this exceeds the cap.
fn poll_interval(poll_duration: Duration, quiet_time: Duration) -> Duration {
    let interval = (poll_duration * 40).min(MAX_PAUSE);
    interval.max(quiet_time / 8).max(EXIT_POLL_INTERVAL)
}

/// Records the file accesses that are still queued in the kernel.
fn drain_events(watcher: &ImportWatcher) {
    for _ in 0..MAX_DRAIN_READS {
        if watcher.next_events().is_none() {
            break;
        }
    }
}

/// A program and its descendants.
struct Processes {
    tree: ProcessTree,
    /// The executables and libraries that were seen so far, each as a process id and a path.
    libraries: HashSet<(u32, String)>,
}

impl Processes {
    /// Records the code pages that the processes touched. Returns whether any process is left.
    fn poll(&mut self, replay: &Replay, watcher: &Arc<ImportWatcher>) -> bool {
        let mut new_libraries = Vec::new();
        let mut has_live_process = false;
        for &pid in self.tree.poll() {
            // Skip processes of other users, which cannot be inspected. Also skip any process that still runs this
            // executable: `ossc-agent run` is the root of the tree, until it replaces itself with the program.
            if executable(pid).is_none() || executable(pid) == executable(std::process::id()) {
                continue;
            }
            has_live_process = true;

            // The touched bytes are reported in grains.
            let Ok(mappings) = procfs::touched_code(pid, StartRecord::GRAIN) else { continue };
            // The mappings are sorted by address, and later libraries are mapped at lower addresses. So going through
            // them backwards gives the order in which they were loaded.
            for (path, grains) in mappings.into_iter().rev() {
                for grain in grains {
                    replay.on_access((path.clone(), grain));
                }
                let is_new = self.libraries.insert((pid, path.clone()));
                if is_new {
                    new_libraries.push((pid, path));
                }
            }
        }

        if !new_libraries.is_empty() {
            watch_in_background(watcher, new_libraries);
        }
        has_live_process
    }
}

/// Returns the path of a process's executable, or `None` if the process cannot be inspected.
fn executable(pid: u32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/exe")).ok()
}

/// Passes newly mapped libraries, each with its process id, to the watcher. This happens on a separate thread, because
/// the watcher may wait for the disk. That wait would otherwise count as part of the poll's duration, and lengthen the
/// interval between polls.
fn watch_in_background(watcher: &Arc<ImportWatcher>, libraries: Vec<(u32, String)>) {
    let watcher = Arc::clone(watcher);
    let watch = move || {
        for (pid, path) in &libraries {
            watcher.enter_library(*pid, path.as_ref());
        }
    };

    // If the thread cannot start, the record only lacks some modules.
    std::thread::Builder::new().spawn(watch).ok();
}
