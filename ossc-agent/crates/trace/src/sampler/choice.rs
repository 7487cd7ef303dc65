//! Chooses which of many sleeping threads is delaying the program.
//!
//! Most threads of an inference engine sleep throughout its startup, for example heartbeats, thread pools and readers
//! of sockets. Their waits delay nothing, so it would be wrong to report them. Therefore each process is represented by
//! its main thread. The wait of another thread counts only if that thread later wakes the main thread. If no wait
//! qualifies, the time is reported as idle.
//!
//! A wait that may be to blame for the delay is a *suspect*. The module does no I/O.

use std::path::PathBuf;

use crate::causes::{Blocker, Kind};
use crate::live_threads::{LiveThread, Wakeup};
use crate::rows::Row;
use crate::samples::Suspect;

/// What one thread waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Wait {
    /// Something that was identified, such as a file, a lock or a host.
    Named(Blocker),
    /// The exit of a child process.
    Children,
    /// Data in one of these pipes.
    Pipes(Vec<PathBuf>),
    /// Anything else, such as another thread or a GPU.
    Unknown,
}

/// A sleeping thread.
#[derive(Debug)]
pub(super) struct Examined<'s> {
    pub(super) thread: &'s LiveThread,
    pub(super) is_uninterruptible: bool,
    pub(super) wait: &'s Wait,
}

impl Examined<'_> {
    fn is_main(&self) -> bool {
        self.thread.tid == self.thread.pid
    }

    /// Returns this thread's wait as a suspect, if the cause of the wait was identified. The suspect has no `only_if`
    /// condition.
    fn suspect(&self) -> Option<Suspect> {
        match self.wait {
            Wait::Named(blocker) => {
                Some(Suspect { pid: self.thread.pid, blocker: blocker.clone(), only_if: None })
            }
            _ => None,
        }
    }
}

/// Returns the wait to blame at a moment when at least one thread sleeps uninterruptibly.
pub(super) fn while_blocked(threads: &[Examined<'_>]) -> Option<Suspect> {
    let blocked = threads.iter().filter(|thread| thread.is_uninterruptible);
    blocked.filter_map(Examined::suspect).min_by_key(|suspect| rank(&suspect.blocker))
}

/// Returns the waits that may be to blame at a moment when all threads sleep, with the most likely wait first.
///
/// Some suspects have a condition, `only_if`: they count only if their thread later wakes the main thread. The list
/// ends at the first suspect without a condition, because later suspects could never be chosen.
///
/// `child_of` identifies the child process for which a process waits.
pub(super) fn while_idle(
    threads: &[Examined<'_>],
    child_of: impl Fn(u32, &Wait) -> Option<Blocker>,
) -> Vec<Suspect> {
    // A wait for storage counts in any thread, not only in a main thread. A thread that has nothing to do does not wait
    // for storage.
    let named = threads.iter().filter_map(Examined::suspect);
    let mut suspects: Vec<_> = named.filter(|suspect| suspect.blocker.kind.row() == Row::Disk).collect();

    // Put the newest process first, so that it wins among suspects of equal rank. Its ancestors are probably only
    // waiting for it.
    let mut main_threads: Vec<_> = threads.iter().filter(|thread| thread.is_main()).collect();
    main_threads.sort_by_key(|main| std::cmp::Reverse(main.thread.begin_ns));

    for main in &main_threads {
        let pid = main.thread.pid;
        match main.wait {
            Wait::Named(_) => suspects.extend(main.suspect()),
            Wait::Children | Wait::Pipes(_) => {
                let child = child_of(pid, main.wait);
                suspects.extend(child.map(|blocker| Suspect { pid, blocker, only_if: None }));
            }
            Wait::Unknown => suspects.extend(waits_of_helpers(main, threads)),
        }
    }

    // If a main thread waits for something unidentified, that is probably the real cause. Do not blame a timed sleep
    // then, because the sleep may belong to a poll, a heartbeat or a background job.
    if main_threads.iter().any(|main| *main.wait == Wait::Unknown) {
        suspects.retain(|suspect| suspect.blocker.kind != Kind::Sleep);
    }

    suspects.sort_by_key(|suspect| rank(&suspect.blocker));
    if let Some(first_unconditional) = suspects.iter().position(|suspect| suspect.only_if.is_none()) {
        suspects.truncate(first_unconditional + 1);
    }
    suspects
}

/// Returns the waits of the threads that may be working for a main thread, such as a pool of download threads.
///
/// Each wait counts only if its thread later wakes the main thread from the current sleep.
fn waits_of_helpers(main: &Examined<'_>, threads: &[Examined<'_>]) -> Vec<Suspect> {
    let helpers = threads.iter().filter(|other| other.thread.pid == main.thread.pid);

    let suspects = helpers.filter_map(|helper| {
        let wakeup = Wakeup { helper_tid: helper.thread.tid, slept_ns: main.thread.changed_ns };
        Some(Suspect { only_if: Some(wakeup), ..helper.suspect()? })
    });
    suspects.collect()
}

/// Returns the priority of a blocker. The blocker with the lowest number is blamed.
///
/// Waits for something outside the program come first, because they explain why other parts of the program wait for
/// each other.
fn rank(blocker: &Blocker) -> u8 {
    match blocker.kind {
        Kind::Mount => 0,
        Kind::Read | Kind::DirectRead | Kind::Write | Kind::Memory => 1,
        Kind::Model => 2,
        // The program itself holds the lock, or the connection leads to this machine. Such a wait may merely result
        // from another wait, so it ranks low.
        Kind::Lock | Kind::Transfer if blocker.is_indirect => 7,
        Kind::Connect | Kind::Resolve => 3,
        Kind::Lock | Kind::StaleLock => 4,
        Kind::Transfer | Kind::Device => 5,
        Kind::Sleep => 6,
        Kind::Child => 8,
    }
}

#[cfg(test)]
mod tests {
    use ossc_bpf::{Step, ThreadEvent, ThreadState};

    use super::*;
    use crate::live_threads::LiveThreads;

    fn named(kind: Kind) -> Wait {
        Wait::Named(Blocker::new(kind, "name"))
    }

    fn blamed(waits: &[(u32, u64, Wait)]) -> Option<Kind> {
        blamed_after(&[], waits)
    }

    /// Each thread has an id, whose last digit is its process, the second at which it fell asleep, and its wait.
    /// After the sample, the threads `woken` run at these seconds.
    fn blamed_after(woken: &[(u32, u64)], waits: &[(u32, u64, Wait)]) -> Option<Kind> {
        let mut live = LiveThreads::default();
        for (tid, second, _) in waits {
            let step = Step::State(ThreadState::Asleep, [0; 16]);
            live.record(
                &ThreadEvent { pid: tid % 10, tid: *tid, at_ns: 0, step },
                second * 1_000_000_000,
                false,
            );
        }

        let threads = live.snapshot().threads;
        let examined: Vec<_> = threads
            .iter()
            .zip(waits)
            .map(|(thread, (.., wait))| Examined { thread, is_uninterruptible: false, wait })
            .collect();
        let suspects = while_idle(&examined, |_, _| Some(Blocker::new(Kind::Child, "child")));

        for (tid, second) in woken {
            let step = Step::State(ThreadState::Running, [0; 16]);
            live.record(
                &ThreadEvent { pid: tid % 10, tid: *tid, at_ns: 0, step },
                second * 1_000_000_000,
                false,
            );
        }
        let mut samples = crate::samples::Samples::default();
        samples.add(0, crate::samples::Sample { row: Row::Idle, suspects });
        samples.spans(Row::Idle, &live.wakeups).first().map(|span| span.blocker.kind)
    }

    #[test]
    fn background_threads_are_not_blamed() {
        assert_eq!(blamed(&[(1, 5, named(Kind::Sleep)), (11, 6, named(Kind::Connect))]), Some(Kind::Sleep));
        assert_eq!(blamed(&[(1, 5, Wait::Unknown), (11, 6, named(Kind::Sleep))]), None);
        assert_eq!(blamed(&[(1, 5, Wait::Unknown), (11, 1, named(Kind::Transfer))]), None);
        assert_eq!(blamed(&[(1, 5, Wait::Unknown), (2, 6, named(Kind::Sleep))]), None);
    }

    #[test]
    fn the_wait_of_a_helper_or_a_child_is_that_of_the_program() {
        let waits = [(1, 5, Wait::Unknown), (11, 5, named(Kind::Transfer)), (21, 5, named(Kind::Sleep))];
        assert_eq!(blamed_after(&[(11, 9), (1, 9)], &waits), Some(Kind::Transfer));
        assert_eq!(blamed_after(&[(21, 9), (1, 9)], &waits), None);
        assert_eq!(blamed(&[(1, 5, named(Kind::Sleep)), (11, 1, named(Kind::Mount))]), Some(Kind::Mount));
        assert_eq!(blamed(&[(1, 5, Wait::Children), (2, 6, named(Kind::Sleep))]), Some(Kind::Sleep));
        assert_eq!(blamed(&[(1, 5, Wait::Children), (2, 6, Wait::Unknown)]), Some(Kind::Child));
    }
}
