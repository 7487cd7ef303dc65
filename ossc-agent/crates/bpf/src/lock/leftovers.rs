//! Removes the locks that killed agents left, once they protect nothing. No agent replaces the lock of a removed model
//! directory, and each read(2) of the machine pays for it. Used by every agent, `hide` and `doctor`.
//!
//! A path proves nothing: the directory may be renamed, or exist for other containers only. So a lock is removed if the
//! programs saw the deletion of all its files. It is also removed if a search of the machine does not find its
//! directory. That covers an unmount, and the locks of releases whose programs do not track files.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ossc_sys::kernel_lock::{self, DirectoryId, PinnedLock};

use super::{LockError, shared};

/// Timeout for a command's search of the machine.
const SEARCH_LIMIT: Duration = Duration::from_secs(300);

/// The locks of this machine that have no fanotify group.
#[derive(Debug, Default)]
pub struct Leftovers {
    /// Paths of those that were removed.
    pub removed: Vec<PathBuf>,
    kept: Vec<PinnedLock>,
}

impl Leftovers {
    /// [`Self::remove_empty`], then [`Self::remove_orphans`].
    ///
    /// # Errors
    /// As for these two.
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
        if unguarded()?.is_empty() {
            return Ok(leftovers);
        }

        // A lock that an agent is still creating has neither a group nor files.
        let exclusion = kernel_lock::exclude_others();
        for lock in unguarded()? {
            if exclusion.is_some() && shared::has_files(&lock).is_ok_and(|has_files| !has_files) {
                remove(&lock)?;
                leftovers.removed.push(lock.path().to_owned());
            } else {
                leftovers.kept.push(lock);
            }
        }
        Ok(leftovers)
    }

    /// Whether [`Self::remove_orphans`] has something to search for.
    #[must_use]
    pub fn needs_search(&self) -> bool {
        self.kept.iter().any(|lock| model_dir(lock).is_none())
    }

    /// Removes the locks whose model directories are nowhere on this machine. Each model directory contains an entry
    /// `marker`. A lock stays if the search takes longer than `limit`, or if this process cannot see the whole machine.
    ///
    /// # Errors
    /// The bpf file system is read-only.
    pub fn remove_orphans(&mut self, marker: &str, limit: Duration) -> Result<(), LockError> {
        let deadline = Instant::now() + limit;
        let is_gone = |lock: &PinnedLock| {
            let undecided = |error| {
                let lock = lock.path().display();
                tracing::debug!(event = "kernel_lock_kept", %lock, %error, "cannot search for the directory of a lock");
                false
            };
            model_dir(lock).is_none() && lock.model_dir().is_gone(marker, deadline).unwrap_or_else(undecided)
        };

        for lock in self.kept.extract_if(.., |lock| is_gone(lock)) {
            remove(&lock)?;
            self.removed.push(lock.path().to_owned());
        }
        Ok(())
    }

    /// The path of each lock that stays, and that of its model directory if it is known.
    pub fn kept(&self) -> impl Iterator<Item = (&Path, Option<PathBuf>)> {
        self.kept.iter().map(|lock| (lock.path(), model_dir(lock)))
    }
}

/// The model directory of a lock, if it is still where its agent saw it.
fn model_dir(lock: &PinnedLock) -> Option<PathBuf> {
    let path = shared::read_note(lock, shared::MODEL_DIR);
    path.filter(|path| DirectoryId::of(path).is_ok_and(|found| found == lock.model_dir()))
}

/// The locks that are abandoned or unfinished.
fn unguarded() -> Result<Vec<PinnedLock>, LockError> {
    let mut locks = kernel_lock::all().map_err(LockError::List)?;
    locks.retain(|lock| {
        lock.is_own() && lock.is_abandoned().is_ok_and(|is_abandoned| is_abandoned != Some(false))
    });
    Ok(locks)
}

/// Disables the locks whose directories were removed by hand. They would keep working as long as other locks keep
/// their programs attached.
fn disable_unpinned() -> Result<(), LockError> {
    let mut seen = HashSet::new();
    for lock in kernel_lock::all().map_err(LockError::List)?.into_iter().filter(PinnedLock::is_own) {
        let is_new = fs::metadata(lock.entry(shared::LOCKS)).is_ok_and(|map| seen.insert(map.ino()));
        if !is_new {
            continue;
        }
        let Ok(mut known) = shared::locks(&lock) else { continue };

        // Read the map before the directories, because a lock's directory is created before its entry in the map.
        let ids = known.keys().collect::<Result<Vec<_>, _>>()?;
        let pinned: HashSet<_> =
            kernel_lock::all().map_err(LockError::List)?.iter().map(PinnedLock::id).collect();
        for id in ids.iter().filter(|id| !pinned.contains(id)) {
            // This fails if the lock's agent removed the entry meanwhile.
            known.remove(id).ok();
        }
    }
    Ok(())
}

pub(super) fn remove(lock: &PinnedLock) -> Result<(), LockError> {
    lock.remove().map_err(|source| LockError::Remove { path: lock.path().to_owned(), source })
}
