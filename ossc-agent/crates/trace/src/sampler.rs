//! Samples what the sleeping threads of a program wait for.
//!
//! `ossc-agent trace` explains why a program is slow to start. Its [probes](ossc_bpf) measure how long threads sleep,
//! but not why. So a separate thread, the sampler, takes a sample about every 10 ms. It reads the current system call
//! of each sleeping thread from /proc, and follows the call's arguments to a file, a socket or a process. There it
//! finds the thread's blocker.
//!
//! A thread that has not woken since the last sample is not examined again. A single short wait may be missed, but
//! frequent short waits are hit in proportion to their total time.
//!
//! The sampler never accesses a FUSE mount or a network share, because either may hang. Even some files in /proc can
//! block for as long as the traced program is blocked. Therefore no other thread waits for the sampler, and the sampler
//! holds no lock while it reads.

mod call;
mod children;
mod choice;
mod examine;
mod locks;
mod memory;
mod sockets;
mod storage;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use self::choice::{Examined, Wait};
use self::examine::{Examiner, Sleep};
use self::memory::MemoryWatch;
use super::live_threads::{LiveThread, Snapshot};
use super::recorder::Recorder;
use super::rows::Row;
use super::samples::{Sample, Suspect};
use ossc_base::lock;
use ossc_bpf::ThreadState;
use ossc_sys::process::monotonic_ns;
use ossc_sys::{privileges, procfs};

/// How many times longer the pause after a sample is than the sample itself. The sampler thus uses 2 % of one CPU,
/// unless the bounds below apply.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Starts the sampler, which runs until the recorder is dropped or the program's startup is over. If the sampler cannot
/// work on this machine, the reason is stored for the summary.
pub(super) fn start(recorder: &Arc<Mutex<Recorder>>) {
    if let Err(reason) = spawn(recorder) {
        lock(recorder).samples.why_missing = Some(reason);
    }
}

fn spawn(recorder: &Arc<Mutex<Recorder>>) -> Result<(), String> {
    if !procfs::is_initial_pid_namespace() {
        return Err("the agent runs in its own pid namespace".into());
    }
    if procfs::ptrace_scope() == Some(procfs::NO_PTRACE) {
        return Err("kernel.yama.ptrace_scope is 3".into());
    }
    if !privileges::has(privileges::Capability::CAP_SYS_PTRACE) {
        return Err("the agent lacks CAP_SYS_PTRACE".into());
    }

    let recorder = Arc::downgrade(recorder);
    let spawned = privileges::spawn("ossc-sampler", privileges::caller_inspection(), move || run(&recorder));
    spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}

fn run(recorder: &Weak<Mutex<Recorder>>) {
    let mut sampler = Sampler::default();

    while let Some(recorder) = recorder.upgrade() {
        let Some(snapshot) = lock(&recorder).live_threads() else { return };

        let began = Instant::now();
        let at_ns = monotonic_ns();
        if let Some(sample) = sampler.sample(&snapshot) {
            let mut recorder = lock(&recorder);
            recorder.record_sample(at_ns, sample);
            recorder.samples.was_memory_full = sampler.memory.was_full;
            recorder.samples.lacks_refault_counter = sampler.memory.lacks_counter;
        }

        // Do not keep the recorder alive during the pause.
        drop(recorder);
        thread::sleep((began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// What is remembered between two samples.
#[derive(Debug, Default)]
struct Sampler {
    examiner: Examiner,
    memory: MemoryWatch,
    /// The result of the last examination of each sleeping thread, with the thread's `changed_ns` at that time. While
    /// `changed_ns` stays the same, the thread is still in the same sleep.
    sleeps: HashMap<u32, (u64, Sleep)>,
}

impl Sampler {
    /// Returns what the program waits for.
    ///
    /// Returns `None` if the program is busy computing. Also returns `None` if the program waits for the model's bytes,
    /// because the probes identify such waits themselves.
    fn sample(&mut self, snapshot: &Snapshot) -> Option<Sample> {
        let threads: Vec<_> = snapshot.threads.iter().filter(|thread| !thread.is_ossc).collect();
        if threads.is_empty() || threads.iter().any(|thread| thread.state == ThreadState::Model) {
            return None;
        }

        self.examine_changed(&threads, snapshot);
        let sleeping: Vec<_> = threads
            .iter()
            .filter_map(|thread| {
                let (_, sleep) = self.sleeps.get(&thread.tid)?;
                Some(Examined { thread, is_uninterruptible: sleep.is_uninterruptible, wait: &sleep.wait })
            })
            .collect();

        // Choose the row of the summary that gets this time. One thread in uninterruptible sleep counts as a wait for
        // the disk. The program counts as idle only if all its threads sleep.
        let (row, suspects) = if sleeping.iter().any(|thread| thread.is_uninterruptible) {
            (Row::Disk, Vec::from_iter(choice::while_blocked(&sleeping)))
        } else if sleeping.len() == threads.len() {
            let child_of = |pid, wait: &Wait| children::awaited(pid, wait, &snapshot.threads);
            (Row::Idle, choice::while_idle(&sleeping, child_of))
        } else {
            return None;
        };

        // Check whether a memory limit is the real cause. That may change a suspect's blocker, or rule the suspect out.
        let reconsider = |Suspect { pid, blocker, only_if }| {
            Some(Suspect { pid, blocker: self.memory.reconsider(pid, blocker)?, only_if })
        };
        Some(Sample { row, suspects: suspects.into_iter().filter_map(reconsider).collect() })
    }

    /// Examines the threads that have changed their state, and forgets those that are awake or have exited.
    fn examine_changed(&mut self, threads: &[&LiveThread], snapshot: &Snapshot) {
        let mut known = std::mem::take(&mut self.sleeps);

        for thread in threads {
            let sleep = match known.remove(&thread.tid) {
                Some((changed_ns, sleep)) if changed_ns == thread.changed_ns => Some(sleep),
                _ => self.examiner.examine(thread, snapshot),
            };
            if let Some(sleep) = sleep {
                self.sleeps.insert(thread.tid, (thread.changed_ns, sleep));
            }
        }
    }
}
