//! Removes the kernel locks that killed agents left behind, once they protect nothing.
//!
//! A [kernel lock](crate::lock) is pinned as a directory in /sys/fs/bpf, so it outlives the agent.
//!
//! Normally the next agent for the same model directory replaces the lock. But if the model directory was removed, no
//! such agent ever starts, and the lock slows down each read(2) on the machine for ever. So every agent cleans up with
//! this module, and so do the commands `hide` and `doctor`.
//!
//! A missing path does not prove that a model directory is gone. The directory may have been renamed, or may be visible
//! only in other containers. So a lock is removed in only two cases:
//! - The lock is *empty*: the eBPF programs saw the deletion of all of the lock's files.
//! - The lock is an *orphan*: a search of the whole machine does not find its model directory. This case covers an
//!   unmounted file system. It also covers the locks of earlier releases, whose programs do not notice deletions.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ossc_sys::kernel_lock::{self, DirectoryId, PinnedLock};

use super::{LockError, shared};

/// Timeout for the search of the machine in [`Leftovers::remove_unneeded`].
const SEARCH_LIMIT: Duration = Duration::from_secs(300);

/// The locks on this machine whose fanotify group is gone, which means that no agent serves their files.
#[derive(Debug, Default)]
pub struct Leftovers {
    /// Paths of the locks that were removed.
    pub removed: Vec<PathBuf>,
    kept: Vec<PinnedLock>,
}

impl Leftovers {
    /// Removes the empty locks, and then the orphans. `marker` is as for [`Self::remove_orphans`].
    ///
    /// # Errors
    /// If the bpf file system cannot be read, or is read-only.
    pub fn remove_unneeded(marker: &str) -> Result<Self, LockError> {
        let mut leftovers = Self::remove_empty()?;
        leftovers.remove_orphans(marker, SEARCH_LIMIT)?;
        Ok(leftovers)
    }

    /// Removes the locks whose files are all gone. Searches no file system.
    ///
    /// # Errors
    /// The bpf file system cannot be read, or is read-only.
    pub fn remove_empty() -> Result<Self, LockError> {
        disable_unpinned()?;

        let mut leftovers = Self::default();
        if locks_without_group()?.is_empty() {
            return Ok(leftovers);
        }

        // A lock that an agent is still creating has neither a group nor files, so it looks like an empty leftover. But
        // the agent holds `exclude_others` during the creation. So take that guard, and list the locks again. If the
        // wait for the guard times out, remove nothing.
        let exclusion = kernel_lock::exclude_others();
        for lock in locks_without_group()? {
            let may_remove = exclusion.is_some() && matches!(shared::has_files(&lock), Ok(false));
            if may_remove {
                remove(&lock)?;
                leftovers.removed.push(lock.path().to_owned());
            } else {
                leftovers.kept.push(lock);
            }
        }
        Ok(leftovers)
    }

    /// Whether [`Self::remove_orphans`] would have to search the machine, because the model directory of a remaining
    /// lock is not at its recorded path.
    #[must_use]
    pub fn needs_search(&self) -> bool {
        self.kept.iter().any(|lock| model_dir(lock).is_none())
    }

    /// Removes the locks whose model directories are nowhere on this machine.
    ///
    /// `marker` is the name of an entry that each model directory contains, such as `.ossc`. A lock is kept if the
    /// search takes longer than `limit`, or if this process cannot see all of the machine's file systems.
    ///
    /// # Errors
    /// The bpf file system is read-only.
    pub fn remove_orphans(&mut self, marker: &str, limit: Duration) -> Result<(), LockError> {
        let deadline = Instant::now() + limit;
        let is_gone = |lock: &PinnedLock| {
            let is_at_recorded_path = model_dir(lock).is_some();
            if is_at_recorded_path {
                return false;
            }

            // A failed search proves nothing, so the lock stays.
            lock.model_dir().is_gone(marker, deadline).unwrap_or_else(|error| {
                let lock = lock.path().display();
                tracing::debug!(event = "kernel_lock_kept", %lock, %error, "cannot search for the directory of a lock");
                false
            })
        };

        for lock in self.kept.extract_if(.., |lock| is_gone(lock)) {
            remove(&lock)?;
            self.removed.push(lock.path().to_owned());
        }
        Ok(())
    }

    /// Returns the path of each lock that stays, with the path of its model directory if that is known.
    pub fn kept(&self) -> impl Iterator<Item = (&Path, Option<PathBuf>)> {
        self.kept.iter().map(|lock| (lock.path(), model_dir(lock)))
    }
}

/// Returns the path that the lock's agent recorded for the model directory, if that path still leads to the same
/// directory.
fn model_dir(lock: &PinnedLock) -> Option<PathBuf> {
    let path = shared::read_note(lock, shared::MODEL_DIR);
    path.filter(|path| DirectoryId::of(path).is_ok_and(|found| found == lock.model_dir()))
}

/// Returns this user's locks that have no fanotify group. Either the group was closed, or the lock's agent never
/// finished creating the lock.
fn locks_without_group() -> Result<Vec<PinnedLock>, LockError> {
    let mut locks = kernel_lock::all().map_err(LockError::List)?;
    locks.retain(|lock| {
        // `None` means that the lock is only half created or half removed.
        lock.is_own() && matches!(lock.is_abandoned(), Ok(Some(true) | None))
    });
    Ok(locks)
}

/// Disables the locks whose directories in /sys/fs/bpf were removed by hand. Such a lock would otherwise keep working,
/// as long as other locks keep the shared programs attached.
fn disable_unpinned() -> Result<(), LockError> {
    let mut seen = HashSet::new();
    for lock in kernel_lock::all().map_err(LockError::List)?.into_iter().filter(PinnedLock::is_own) {
        // Several locks can share the same eBPF programs. They then also share the map `LOCKS`, which lists the ids of
        // the active locks. Examine each such map only once.
        let Ok(map_file) = fs::metadata(lock.entry(shared::LOCKS)) else { continue };
        let is_new_map = seen.insert(map_file.ino());
        if !is_new_map {
            continue;
        }
        let Ok(mut registered) = shared::locks(&lock) else { continue };

        // Read the map first, and the directories afterwards. A new lock gets its directory before its entry in the
        // map. So in this order, a lock that is just being created never appears to lack its directory.
        let ids = registered.keys().collect::<Result<Vec<_>, _>>()?;
        let pinned: HashSet<_> =
            kernel_lock::all().map_err(LockError::List)?.iter().map(PinnedLock::id).collect();
        for id in ids.iter().filter(|id| !pinned.contains(id)) {
            // The error is harmless: the removal fails if the lock's agent has removed the entry meanwhile.
            registered.remove(id).ok();
        }
    }
    Ok(())
}

pub(super) fn remove(lock: &PinnedLock) -> Result<(), LockError> {
    lock.remove().map_err(|source| LockError::Remove { path: lock.path().to_owned(), source })
}
