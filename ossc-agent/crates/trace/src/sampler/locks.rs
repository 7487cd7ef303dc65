//! Names the lock for which a thread waits, and finds its holder.
//!
//! The holder is found by its descriptors. /proc/locks would name the process that took the lock, which may have exited,
//! and it does not list a lock that is taken by creating a file. If no process has such a file open, the
//! file may contain the process id of its owner.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::storage;
use crate::causes::{Blocker, Kind};
use crate::live_threads::{Attempt, LiveThread, Snapshot};
use ossc_sys::procfs;

/// How long the result of a search is reused. A search reads the descriptors of all processes.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// Maximum size of a lock file that is searched for a process id, which a host name may follow.
const PID_FILE_BYTES_MAX: u64 = 512;
/// The unit of a process's start time in /proc (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);
/// The error that is allowed when the age of a process is compared with the age of a file.
const AGE_TOLERANCE: Duration = Duration::from_secs(1);

/// Finds the holders of locks.
#[derive(Debug, Default)]
pub(super) struct Locks(HashMap<PathBuf, (Instant, Blocker)>);

/// The result of a search for the holder of a lock.
enum Holder {
    Process(u32),
    /// A file of that name is open, but under another path or in another container.
    Unknown,
    Nobody,
}

impl Locks {
    /// The lock on this file, for which the thread waits in flock(2) or fcntl(2).
    pub(super) fn awaited(&mut self, thread: &LiveThread, path: PathBuf, snapshot: &Snapshot) -> Blocker {
        self.blocker(thread, path, Attempt::Locked, snapshot)
    }

    /// The lock that a sleeping thread is polling, if any.
    pub(super) fn polled(&mut self, thread: &LiveThread, snapshot: &Snapshot) -> Option<Blocker> {
        let (path, attempt) = thread.refused_lock()?;
        let directory = fs::read_link(format!("/proc/{}/cwd", thread.tid)).ok()?;

        let path = directory.join(path).components().collect();
        Some(self.blocker(thread, path, attempt, snapshot))
    }

    fn blocker(
        &mut self,
        thread: &LiveThread,
        path: PathBuf,
        attempt: Attempt,
        snapshot: &Snapshot,
    ) -> Blocker {
        self.0.retain(|_, (searched, _)| searched.elapsed() < CACHE_TIME);
        if let Some((_, blocker)) = self.0.get(&path) {
            return blocker.clone();
        }

        let mut blocker = Blocker::new(Kind::Lock, path.to_string_lossy());
        let holder = match find_holder(thread.pid, &path, attempt) {
            Holder::Nobody if attempt == Attempt::Exists => {
                owner_in_pid_file(thread.tid, &path).map_or(Holder::Nobody, Holder::Process)
            }
            holder => holder,
        };
        match holder {
            Holder::Process(pid) => {
                blocker.detail = procfs::name_of(pid).ok().map(|name| format!("{name} {pid}"));
                blocker.is_indirect = snapshot.threads.iter().any(|thread| thread.pid == pid);
            }
            Holder::Nobody if attempt == Attempt::Exists => blocker.kind = Kind::StaleLock,
            Holder::Nobody | Holder::Unknown => {}
        }

        self.0.insert(path, (Instant::now(), blocker.clone()));
        blocker
    }
}

fn find_holder(waiter: u32, path: &Path, attempt: Attempt) -> Holder {
    let namespace_of = |pid| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let Ok(processes) = procfs::process_ids() else { return Holder::Unknown };
    let mut holder = Holder::Nobody;

    for pid in processes {
        // A process that exits meanwhile holds nothing.
        let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { continue };

        for descriptor in descriptors.flatten() {
            let Ok(target) = fs::read_link(descriptor.path()) else { continue };
            if !ends_alike(&target, path) {
                continue;
            }

            holder = Holder::Unknown;
            let is_same_file = target == path && namespace_of(pid) == namespace_of(waiter);
            if is_same_file && (attempt == Attempt::Exists || holds_lock(pid, &descriptor)) {
                return Holder::Process(pid);
            }
        }
    }
    holder
}

/// The live process whose id is the first word of this lock file.
fn owner_in_pid_file(waiter: u32, path: &Path) -> Option<u32> {
    // In a container, the id would refer to another process than it does here.
    let waiter_namespace = fs::read_link(format!("/proc/{waiter}/ns/pid")).ok()?;
    if waiter_namespace != fs::read_link("/proc/self/ns/pid").ok()? {
        return None;
    }

    let (text, written_at) = storage::read_local_file(waiter, path, PID_FILE_BYTES_MAX)?;
    let pid = text.split_whitespace().next()?.parse().ok()?;

    // A process that is younger than the file has only reused the id of the owner.
    let file_age = written_at.elapsed().unwrap_or_default();
    let is_old_enough = process_age(pid)? + AGE_TOLERANCE >= file_age;
    (is_old_enough && procfs::is_alive(pid)).then_some(pid)
}

/// The time since a process started (proc_uptime(5)).
fn process_age(pid: u32) -> Option<Duration> {
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime = Duration::try_from_secs_f64(uptime.split_whitespace().next()?.parse().ok()?).ok()?;

    let start_ticks = procfs::start_time(pid).ok()?;
    Some(uptime.saturating_sub(TICK.mul_f64(start_ticks as f64)))
}

/// Whether two paths have the same file name, in folders of the same name.
fn ends_alike(first: &Path, second: &Path) -> bool {
    first.components().rev().take(2).eq(second.components().rev().take(2))
}

/// Whether a lock is held through this entry of /proc/PID/fd (proc_pid_fdinfo(5)).
fn holds_lock(pid: u32, descriptor: &fs::DirEntry) -> bool {
    let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", descriptor.file_name().display()));
    info.is_ok_and(|info| procfs::field(&info, "lock:").is_some())
}
