//! A read lock that shows every user that a process looks after a model directory.
//!
//! The state directory and its lock are closed to other users during a load. Agents, downloads and keepers therefore also lock the
//! model directory itself. No process can block them, because a write lock needs a descriptor that is open for writing (fcntl(2)).

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use nix::fcntl::{FcntlArg, OFlag, fcntl, open, openat};
use nix::sys::stat::Mode;

const FLAGS: OFlag = OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

/// The lock, which lasts until it is dropped or its process ends.
#[derive(Debug)]
pub struct UsageLock {
    _directory: File,
}

impl UsageLock {
    /// Locks an open model directory. `None` if its file system has no locks; such a one holds no readers either.
    pub fn acquire(model_dir: impl AsFd) -> Option<Self> {
        let directory = File::from(openat(model_dir, ".", FLAGS, Mode::empty()).ok()?);
        fcntl(&directory, FcntlArg::F_OFD_SETLK(&whole_file(libc::F_RDLCK))).ok()?;
        Some(Self { _directory: directory })
    }

    /// Whether any process has the lock.
    #[must_use]
    pub fn is_held(model_dir: &Path) -> bool {
        let mut conflict = whole_file(libc::F_WRLCK);
        open(model_dir, FLAGS, Mode::empty())
            .and_then(|directory| fcntl(directory, FcntlArg::F_OFD_GETLK(&mut conflict)))
            .is_ok_and(|_| libc::c_int::from(conflict.l_type) != libc::F_UNLCK)
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the types of locks are 0 to 2")]
fn whole_file(kind: libc::c_int) -> libc::flock {
    libc::flock { l_type: kind as libc::c_short, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_held_until_its_last_holder_drops_it() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = File::open(scratch.path()).unwrap();
        // Any reader can take this kind of lock.
        directory.lock().unwrap();
        let mut locks =
            vec![UsageLock::acquire(&directory).unwrap(), UsageLock::acquire(&directory).unwrap()];
        while !locks.is_empty() {
            assert!(UsageLock::is_held(scratch.path()));
            locks.pop();
        }
        assert!(!UsageLock::is_held(scratch.path()));
    }
}
