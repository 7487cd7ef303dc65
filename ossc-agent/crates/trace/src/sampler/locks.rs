//! Names the lock for which a thread waits, and finds its holder.
//!
//! The holder is found by its descriptors. /proc/locks would name the process that took the lock, which may have exited,
//! and it does not list a lock that consists in the existence of a file.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::causes::{Blocker, Kind};
use crate::live_threads::{Attempt, LiveThread, Snapshot};
use ossc_sys::procfs;

/// How long the result of a search is reused. A search reads the descriptors of all processes.
const CACHE_TIME: Duration = Duration::from_secs(1);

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
        match find_holder(thread.pid, &path, attempt) {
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

/// Whether two paths have the same file name, in folders of the same name.
fn ends_alike(first: &Path, second: &Path) -> bool {
    first.components().rev().take(2).eq(second.components().rev().take(2))
}

/// Whether a lock is held through this entry of /proc/PID/fd (proc_pid_fdinfo(5)).
fn holds_lock(pid: u32, descriptor: &fs::DirEntry) -> bool {
    let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", descriptor.file_name().display()));
    info.is_ok_and(|info| procfs::field(&info, "lock:").is_some())
}
