//! Locks that tell whether a running program depends on the loaded version.
//!
//! They are read locks on single bytes of the state directory, and belong to an open file description (fcntl(2),
//! `F_OFD_SETLK`). So the kernel releases them with their last process, they are seen across containers, and nobody
//! ever waits for one.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};

use super::dir::state_dir;

/// The byte that programs lock. Each version has a further byte, for a start that waits to replace it.
const IN_USE: libc::off_t = 0;
/// So many hexadecimal digits of a version give the offset of its byte, which must be a positive 64-bit number.
const VERSION_DIGITS: usize = 15;

/// A lock that lasts until it is dropped, and all duplicates of its descriptor are closed.
#[derive(Debug)]
pub struct VersionLock(File);

impl VersionLock {
    /// Marks the loaded version as in use. `None` if the state directory is absent, closed to this user, or on a file
    /// system without locks.
    #[must_use]
    pub fn mark_in_use(model_dir: &Path) -> Option<Self> {
        Self::acquire(model_dir, IN_USE)
    }

    /// Whether a running program depends on the loaded version.
    #[must_use]
    pub fn is_in_use(model_dir: &Path) -> bool {
        is_locked(model_dir, IN_USE)
    }

    /// Asks idle loads of `version` to stop, so that another load can have the directory.
    #[must_use]
    pub fn request_replacement(model_dir: &Path, version: &str) -> Option<Self> {
        Self::acquire(model_dir, offset_of(version))
    }

    /// Whether a start waits for the loads of `version` to stop.
    #[must_use]
    pub fn is_replacement_requested(model_dir: &Path, version: &str) -> bool {
        is_locked(model_dir, offset_of(version))
    }

    fn acquire(model_dir: &Path, offset: libc::off_t) -> Option<Self> {
        let directory = state_dir(model_dir).ok()?;
        fcntl(&directory, FcntlArg::F_OFD_SETLK(&one_byte(libc::F_RDLCK, offset))).ok()?;
        Some(Self(directory))
    }
}

impl AsFd for VersionLock {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn is_locked(model_dir: &Path, offset: libc::off_t) -> bool {
    let Ok(directory) = state_dir(model_dir) else { return false };

    // The kernel replaces the request by a lock that conflicts with it, if there is one.
    let mut lock = one_byte(libc::F_WRLCK, offset);
    let is_answered = fcntl(&directory, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok();
    is_answered && libc::c_int::from(lock.l_type) != libc::F_UNLCK
}

/// `version` is a result of [`ossc_base::version_of`].
fn offset_of(version: &str) -> libc::off_t {
    let digits = version.get(..VERSION_DIGITS).unwrap_or_default();
    IN_USE + 1 + libc::off_t::from_str_radix(digits, 16).unwrap_or(0)
}

#[expect(clippy::cast_possible_truncation, reason = "the types of locks are 0 to 2")]
fn one_byte(kind: libc::c_int, offset: libc::off_t) -> libc::flock {
    libc::flock { l_type: kind as libc::c_short, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 }
}
