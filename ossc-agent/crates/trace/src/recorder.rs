//! Records the accesses that the probes report. It clips each access to its file, counts it, and merges it into a line.
//! The thread of the probes calls [`Recorder::record`], and the event loop takes the lines. The caller provides the
//! lock around the recorder.
//!
//! The number of lines that wait to be taken is limited. Further accesses are left out of the lines and counted, so
//! that a slow reader of the output costs detail, but never memory or the accuracy of the summary.

use std::collections::{BTreeMap, BTreeSet};

use super::coalesce::{CoalescedAccess, Coalescer};
use super::files::TracedFile;
use super::summary::{FileCounts, Summary};
use ossc_base::Access;
use ossc_bpf::Stall;
use ossc_sys::procfs;

/// Lines that wait to be written: some 100 MB, ten seconds of a machine that does nothing but random reads.
const MAX_PENDING: usize = 1 << 20;

/// Counts accesses and merges them into lines.
#[derive(Debug)]
pub(super) struct Recorder {
    /// `CLOCK_MONOTONIC` when the trace began, if it has.
    start_ns: Option<u64>,
    files: Vec<(u64, FileCounts)>,
    threads: Threads,
    /// Threads that were first seen since the last batch.
    new_threads: Vec<Thread>,
    coalescer: Coalescer,
    resolve_thread: fn(u32, u32) -> Thread,
    accesses: u64,
    left_out: u64,
}

/// New threads and finished lines since the last batch.
#[derive(Debug)]
pub(super) struct Batch {
    /// New threads.
    pub(super) threads: Vec<Thread>,
    /// Finished lines, in the order of their first access.
    pub(super) accesses: Vec<CoalescedAccess>,
}

impl Recorder {
    /// Records accesses to these files. `resolve_thread` looks up the names of a process and thread.
    pub(super) fn new(files: &[TracedFile], resolve_thread: fn(u32, u32) -> Thread) -> Self {
        Self {
            start_ns: None,
            files: files.iter().map(|file| (file.size, FileCounts::new(file.size))).collect(),
            threads: Threads::new(),
            new_threads: Vec::new(),
            coalescer: Coalescer::default(),
            resolve_thread,
            accesses: 0,
            left_out: 0,
        }
    }

    /// Records an access that the probes reported.
    pub(super) fn record(&mut self, access: Access) {
        let Some(start_ns) = self.start_ns else { return };
        let Some((size, counts)) = self.files.get_mut(access.file.index()) else { return };
        let at_ns = access.at_ns.saturating_sub(start_ns);
        let access = Access { range: access.range.clip(*size), at_ns, ..access };
        self.accesses += 1;
        counts.record(&access);
        self.threads.entry(access.tid).or_insert_with(|| {
            let thread = (self.resolve_thread)(access.pid, access.tid);
            self.new_threads.push(thread.clone());
            thread
        });
        if self.coalescer.finished_count() < MAX_PENDING {
            self.coalescer.push(&access);
        } else {
            self.left_out += 1;
        }
    }

    /// Records a call that was held.
    pub(super) fn record_stall(&mut self, stall: &Stall) {
        if self.start_ns.is_some_and(|start_ns| stall.at_ns >= start_ns)
            && let Some((_, counts)) = self.files.get_mut(stall.file.index())
        {
            counts.record_stall(stall.duration_ns);
        }
    }

    /// Takes the lines that are finished at this `CLOCK_MONOTONIC` time.
    /// With `u64::MAX`, it takes all.
    pub(super) fn take(&mut self, now_ns: u64) -> Batch {
        let lines = self.coalescer.take_finished(now_ns.saturating_sub(self.start_ns.unwrap_or(now_ns)));
        Batch { threads: std::mem::take(&mut self.new_threads), accesses: lines }
    }

    /// Starts the trace at this `CLOCK_MONOTONIC` time; earlier accesses are ignored.
    pub(super) fn start(&mut self, start_ns: u64) {
        self.start_ns = Some(start_ns);
    }

    /// The counts so far. The caller adds what only the probes know.
    pub(super) fn summary(&self) -> Summary {
        let pids: BTreeSet<_> = self.threads.values().map(|thread| thread.pid).collect();
        Summary {
            duration_ns: 0,
            files: self.files.iter().map(|(_, counts)| counts.summary()).collect(),
            processes: pids.len(),
            threads: self.threads.len(),
            accesses: self.accesses,
            dropped: 0,
            accesses_left_out: self.left_out,
            blind_spots: Vec::new(),
        }
    }
}

/// A thread that was seen.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(super) struct Thread {
    pub(super) pid: u32,
    pub(super) tid: u32,
    /// Name of the process, as ps(1) shows it; empty when it had ended already.
    pub(super) process: String,
    /// Name of the thread itself.
    pub(super) name: String,
}

/// The threads seen, by thread id. If the kernel reuses an id, it stands for the first thread that had it.
pub(super) type Threads = BTreeMap<u32, Thread>;

/// Looks a thread up in /proc.
///
/// It is called at the first access of a thread, which may have ended by the time its name is needed.
pub(super) fn resolve_thread(pid: u32, tid: u32) -> Thread {
    let name = |id| procfs::name_of(id).unwrap_or_default();
    Thread { pid, tid, process: name(pid), name: name(tid) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::{AccessKind, ByteRange, FileId};

    fn nobody(pid: u32, tid: u32) -> Thread {
        Thread { pid, tid, process: String::new(), name: String::new() }
    }

    #[test]
    fn accesses_are_clipped_counted_and_told() {
        let files = [TracedFile { path: "a".into(), size: 100 }];
        let mut recorder = Recorder::new(&files, nobody);
        recorder.start(1000);
        let access = |file, start, end, at_ns| Access {
            file: FileId(file),
            range: ByteRange::new(start, end),
            kind: AccessKind::Read,
            pid: 7,
            tid: 8,
            at_ns,
        };
        recorder.record(access(0, 0, 64, 1010));
        recorder.record(access(0, 64, 128, 1020));
        // At the end of the file, where a reader learns that it is the end.
        recorder.record(access(0, 128, 192, 1030));
        recorder.record(access(9, 0, 1, 1040));
        let batch = recorder.take(u64::MAX);
        let [line] = batch.accesses[..] else { panic!("{batch:?}") };
        assert_eq!((line.range, line.count), (ByteRange::new(0, 100), 3));
        assert_eq!((line.first_ns, line.last_ns), (10, 30));
        assert_eq!(batch.threads, [nobody(7, 8)]);
        let counts = recorder.summary();
        assert_eq!((counts.accesses, counts.processes, counts.threads), (3, 1, 1));
        assert_eq!((counts.files[0].touched, counts.files[0].reads), (100, 3));
        assert_eq!(recorder.take(2000).accesses, []);
    }

    #[test]
    fn a_living_thread_has_names_and_a_dead_one_none() {
        let own = std::process::id();
        let found = resolve_thread(own, own);
        assert!(!found.process.is_empty() && !found.name.is_empty());
        assert_eq!(resolve_thread(u32::MAX, u32::MAX).process, "");
    }
}
