//! Prefetches the files that a program read during its previous startup, and records this startup.
//!
//! An inference engine reads thousands of its own files at startup, such as libraries and Python modules. On a cold
//! disk, it waits for each file in turn. So ossc saves a [record](ossc_order::StartRecord) of these reads. At the next
//! startup, ossc *replays* the record: several threads read the same bytes into the page cache ahead of the program.
//!
//! The record may no longer match the program, so the program's progress limits the replay. The first 1,000 steps (the
//! *window*) are read without waiting. After that, each recorded step that the program accesses allows four more steps
//! to be read. An outdated record therefore wastes little more than the window.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};

use super::import_watcher::ImportWatcher;
use crate::budget::{MemoryBudget, MemoryUse};
use ossc_base::{ByteSize, ignore_poison, lock};
use ossc_order::{StartRecord, StartStep};

/// Number of concurrent reads.
///
/// This many reads saturate a cloud disk. Together they cover only 2 MiB, so the program's own reads do not queue
/// behind them for long.
const THREADS: usize = 16;
/// Number of steps that may be read before the program has accessed any recorded step.
const WINDOW: usize = 1000;
/// Number of further steps that may be read for each recorded step that the program accesses.
const CREDIT_PER_STEP: usize = 4;
/// Minimum number of steps for which a record is saved. A program that reads fewer steps waits less than a second in
/// total, even on a cloud disk, so reading ahead would gain little.
const MIN_STEPS: usize = 500;
/// Number of inodes that a thread reads in one batch. Consecutive files are mostly in one folder, whose inodes share a
/// few disk blocks, so one thread can read them quickly.
const INODE_BATCH: usize = 64;
const GRAIN: u64 = StartRecord::GRAIN;

/// What was read ahead while a program started.
#[derive(Debug)]
pub struct StartReport {
    /// Two numbers for each path: the bytes that were read ahead or already cached, and how many of these bytes the
    /// program used.
    pub files: BTreeMap<String, [u64; 2]>,
    /// The totals as a sentence.
    pub summary: String,
    /// Whether the page cache was cold, which means that more than a tenth of the bytes had to be read from a disk.
    pub is_cold: bool,
    /// Whether the program has exited.
    pub has_ended: bool,
}

/// The state of reading ahead and recording, while one program starts.
pub(super) struct Replay {
    /// The record that the previous start of the program left.
    last: StartRecord,
    /// All steps of `last`, as a set. This includes `last.earlier`, the steps of an older startup that the last startup
    /// did not reach.
    known: HashSet<StartStep>,
    state: Mutex<State>,
    /// Wakes the threads when there may be more to read.
    resumed: Condvar,
    /// Bytes that this process read from disks before the replay began.
    disk_bytes_at_start: u64,
}

#[derive(Default)]
struct State {
    /// Index of the next step to read.
    next: usize,
    /// Number of steps that may be read beyond the initial window.
    credit: usize,
    /// Files that the program only checks with stat(2), and does not read. The workers read the inodes of these files
    /// into the cache before they continue with the steps.
    inodes: VecDeque<PathBuf>,
    /// Each step that was read ahead, with its length in bytes.
    read: Vec<(StartStep, u64)>,
    /// Sum of the lengths in `read`.
    bytes: u64,
    /// The steps that the program accessed, in order.
    observed: Vec<StartStep>,
    /// The steps of `observed`, as a set.
    seen: HashSet<StartStep>,
    /// Length of `observed` when this startup's record was last saved.
    saved: usize,
    /// When the program last accessed a new file.
    last_new_file: Option<Instant>,
}

/// Bytes that this process has read from disks. `ru_inblock` counts sectors of 512 bytes (kernel/sys.c).
fn disk_bytes() -> u64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.block_reads().unsigned_abs() * 512)
}

impl Replay {
    pub(super) fn new(last: StartRecord) -> Self {
        let known = last.steps.iter().chain(&last.earlier).cloned().collect();
        Self {
            last,
            known,
            state: Mutex::default(),
            resumed: Condvar::new(),
            disk_bytes_at_start: disk_bytes(),
        }
    }

    /// Starts the threads that read ahead.
    pub(super) fn start(self: &Arc<Self>, watcher: &Arc<ImportWatcher>) {
        let budget = Arc::new(Mutex::new(MemoryBudget::new(MemoryUse::default())));

        for _ in 0..THREADS.min(self.known.len()) {
            let replay = Arc::clone(self);
            let watcher = Arc::clone(watcher);
            let budget = Arc::clone(&budget);

            let thread = std::thread::Builder::new().name("ossc-replay".to_owned());
            // If a thread cannot start, the readahead is only slower.
            thread.spawn(move || replay.run_worker(&watcher, &budget)).ok();
        }
    }

    /// Reads inodes and steps, until the record ends or memory runs out.
    fn run_worker(&self, watcher: &ImportWatcher, budget: &Mutex<MemoryBudget>) {
        let must_wait = |state: &mut State| state.next >= WINDOW + state.credit && state.inodes.is_empty();

        loop {
            let mut state = ignore_poison(self.resumed.wait_while(lock(&self.state), must_wait));

            if !state.inodes.is_empty() {
                let count = state.inodes.len().min(INODE_BATCH);
                let paths: Vec<_> = state.inodes.drain(..count).collect();
                drop(state);

                for path in paths {
                    // The call only serves to cache the inode, so its result does not matter.
                    std::fs::symlink_metadata(path).ok();
                }
                continue;
            }

            let Some(step) = self.last.steps.iter().chain(&self.last.earlier).nth(state.next) else { return };
            // This step must fit into memory together with everything that was read ahead so far. Otherwise the kernel
            // would evict the first bytes before the program uses them.
            let has_memory = lock(budget).reserve(GRAIN, Some(state.bytes));
            if !has_memory {
                return;
            }
            state.next += 1;
            drop(state);

            self.read_step(step, watcher);
        }
    }

    /// Reads one step into the page cache, and counts it.
    fn read_step(&self, step: &StartStep, watcher: &ImportWatcher) {
        let (path, grain) = step;
        // If the file is a Python module, also watch its package, and cache the inode of its source file.
        watcher.enter_module(path.as_ref());
        let bytes = ossc_sys::page_cache::read_ahead(path.as_ref(), u64::from(*grain) * GRAIN, GRAIN);

        // An installed Python distribution lists its files in a file named `RECORD`, and Python checks that each of
        // these files exists. If the page cache is cold, those checks would wait for the disk, so the inodes of the
        // listed files are read ahead too.
        let is_file_list = path.ends_with("/RECORD") && *grain == 0;
        let listed = if is_file_list && self.is_cold() { watcher.listed_files(path.as_ref()) } else { None };

        let mut state = lock(&self.state);
        if let Some(listed) = listed {
            state.inodes.extend(listed);
            self.resumed.notify_all();
        }
        match bytes {
            Some(bytes) => {
                state.read.push((step.clone(), bytes));
                state.bytes += bytes;
            }
            // The file no longer exists, so nothing was read. Allow one more step in its place.
            None => state.credit += 1,
        }
    }

    /// Records an access of the program.
    pub(super) fn on_access(&self, step: StartStep) {
        let (max_steps, max_path_len) = StartRecord::LIMITS;
        let (path, grain) = &step;

        let mut state = lock(&self.state);
        if state.observed.len() >= max_steps || path.len() > max_path_len {
            return;
        }
        let is_new = state.seen.insert(step.clone());
        if !is_new {
            return;
        }

        if self.known.contains(&step) {
            state.credit += CREDIT_PER_STEP;
        }
        // An access to the first grain counts as the access to a new file.
        if *grain == 0 {
            state.last_new_file = Some(Instant::now());
        }
        state.observed.push(step);
        self.resumed.notify_one();
    }

    /// Time since the program last accessed a new file.
    ///
    /// The time is zero until the first access, because `ossc-agent run` may download for a long time before it starts
    /// the program.
    pub(super) fn quiet_time(&self) -> Duration {
        lock(&self.state).last_new_file.map_or(Duration::ZERO, |time| time.elapsed())
    }

    /// Whether more than a tenth of the bytes that were read ahead came from a disk.
    fn is_cold(&self) -> bool {
        let bytes = lock(&self.state).bytes;
        if bytes == 0 {
            return false;
        }

        let bytes_from_disk = disk_bytes() - self.disk_bytes_at_start;
        bytes_from_disk > bytes / 10
    }

    /// Summarizes what was read ahead so far. `has_ended` is whether the program has exited.
    pub(super) fn report(&self, has_ended: bool) -> StartReport {
        let is_cold = self.is_cold();
        let state = lock(&self.state);

        let mut files = BTreeMap::new();
        for (step, bytes) in &state.read {
            let (path, _) = step;
            let [read_ahead, used] = files.entry(path.clone()).or_insert([0; 2]);
            *read_ahead += bytes;
            if state.seen.contains(step) {
                *used += bytes;
            }
        }

        let size = ByteSize(state.bytes);
        let count = files.len();
        let disk = ByteSize(disk_bytes() - self.disk_bytes_at_start);
        let used_bytes: u64 = files.values().map(|[_, used]| used).sum();
        // The percentage of the bytes read ahead that the program has accessed.
        let used = used_bytes * 100 / state.bytes.max(1);
        let summary =
            format!("read ahead {size} in {count} files of the program, {disk} from disk; {used} % used");

        StartReport { files, summary, is_cold, has_ended }
    }

    /// Returns the record that should replace the saved record, or `None` if the saved record should stay.
    pub(super) fn next_record(&self) -> Option<StartRecord> {
        let is_cold = self.is_cold();
        let mut state = lock(&self.state);
        let mut record = self.last.clone();
        let last_steps = &self.last.steps;

        // If a file is already cached, the kernel maps large groups of its pages at once, including pages that the
        // program never touches. The observed steps then overstate what the program needs. So unless the cache was
        // cold, ignore new steps in the files that the record already contains. Steps in new files are always kept.
        let known_files: HashSet<_> = self.known.iter().map(|(path, _)| path).collect();
        let is_kept =
            |step: &StartStep| is_cold || self.known.contains(step) || !known_files.contains(&step.0);
        record.steps = state.observed.iter().filter(|step| is_kept(step)).cloned().collect();

        // The program may have failed before it reached all steps of the previous record. So keep the steps that it did
        // not reach in `earlier`. If it reached at least nine tenths of the steps, the startup counts as complete, and
        // the other steps are dropped.
        record.earlier = last_steps.iter().filter(|step| !state.seen.contains(*step)).cloned().collect();
        let accessed_nearly_all = record.earlier.len() * 10 <= last_steps.len();
        if accessed_nearly_all {
            record.earlier.clear();
        }

        // Replace the record only if the new record is better: either it adds more than 2 % of new steps, or it comes
        // from a complete startup with a cold cache. A program that fails early or only prints its help meets neither
        // condition.
        let new_steps = record.steps.iter().filter(|step| !self.known.contains(*step)).count();
        let adds_over_two_percent = new_steps * 50 > last_steps.len();
        let is_better = adds_over_two_percent || (is_cold && accessed_nearly_all);
        let observed = state.observed.len();
        if !is_better || observed < MIN_STEPS {
            return None;
        }

        // Do not save again if the program has accessed nothing new since the last save.
        let already_saved = std::mem::replace(&mut state.saved, observed);
        if observed > already_saved { Some(record) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(files: std::ops::Range<u32>, grain: u32) -> Vec<StartStep> {
        files.map(|file| (format!("/{file}"), grain)).collect()
    }

    /// The steps and the earlier ones after a warm start with a record of 1,000 files.
    fn next(observed: Vec<StartStep>) -> Option<(Vec<StartStep>, Vec<StartStep>)> {
        let mut last = StartRecord::default();
        last.steps = steps(0..1000, 0);
        let replay = Replay::new(last);
        observed.into_iter().for_each(|step| replay.on_access(step));
        let record = replay.next_record();
        assert_eq!(replay.next_record(), None, "nothing is new since");
        record.map(|record| (record.steps, record.earlier))
    }

    #[test]
    fn a_warm_start_replaces_the_record_only_for_new_files_and_keeps_the_old_ones() {
        assert_eq!(next(steps(0..1010, 0)), None, "the same files");
        assert_eq!(next(steps(0..600, 0)), None, "an early end");
        let with_folios = |files| [steps(files, 0), steps(0..1000, 1)].concat();
        assert_eq!(next(with_folios(0..1000)), None);
        assert_eq!(next(with_folios(10..1500)), Some((steps(10..1500, 0), Vec::new())), "an upgrade");
        assert_eq!(
            next(steps(900..1500, 0)),
            Some((steps(900..1500, 0), steps(0..900, 0))),
            "perhaps a failure"
        );
    }
}
