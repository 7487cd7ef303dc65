//! Locks that tell whether a running program depends on the loaded version of a model.
//!
//! A new version of a model must not replace the files that a running program is reading. So each program marks its
//! model as in use. In turn, a process that wants to load a new version can ask the loaders of the old version to stop.
//!
//! Both signals are read locks on single bytes of the model directory, which outlasts a takeover of `.ossc`. Other
//! processes only test for the locks, and never wait for them. The locks are visible across containers. They belong to
//! an open file description (fcntl(2), `F_OFD_SETLK`), so the kernel releases a lock when the last process with its
//! descriptor exits.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use sha2::{Digest, Sha256};

/// The size of each of the two ranges of lockable bytes.
///
/// The bytes need not exist, because each offset only serves as the name of a lock.
///
/// In the first range, the hash of a model's URL selects a byte. Each program that uses the model locks that byte. In
/// the second range, the hash of a version selects a byte. A load locks that byte while it waits to replace the
/// version.
const RANGE_SIZE: libc::off_t = 1 << 32;
/// Where the first range begins. The byte before it belongs to [`UsageLock`](crate::UsageLock).
const FIRST_BYTE: libc::off_t = 1;

/// A lock that lasts until this value is dropped and all duplicates of its descriptor are closed.
#[derive(Debug)]
pub struct VersionLock(File);

impl VersionLock {
    /// Marks the loaded version of the model from `url` as in use. Returns `None` if this user cannot read the
    /// directory, or if its file system has no locks.
    #[must_use]
    pub fn mark_in_use(model_dir: &Path, url: &str) -> Option<Self> {
        Self::acquire(model_dir, offset_of(url))
    }

    /// Whether a running program depends on the loaded version of the model from `url`.
    #[must_use]
    pub fn is_in_use(model_dir: &Path, url: &str) -> bool {
        is_locked(model_dir, offset_of(url), 1)
    }

    /// Whether a running program depends on any model in the directory.
    #[must_use]
    pub fn is_any_in_use(model_dir: &Path) -> bool {
        is_locked(model_dir, 0, RANGE_SIZE)
    }

    /// Asks the processes that load `version` to stop if they are idle, so that the caller can load another version.
    ///
    /// The request lasts as long as the returned lock.
    #[must_use]
    pub fn request_replacement(model_dir: &Path, version: &str) -> Option<Self> {
        Self::acquire(model_dir, RANGE_SIZE + offset_of(version))
    }

    /// Whether another load is waiting for the loads of `version` to stop.
    #[must_use]
    pub fn is_replacement_requested(model_dir: &Path, version: &str) -> bool {
        is_locked(model_dir, RANGE_SIZE + offset_of(version), 1)
    }

    fn acquire(model_dir: &Path, offset: libc::off_t) -> Option<Self> {
        let directory = File::open(model_dir).ok()?;
        fcntl(&directory, FcntlArg::F_OFD_SETLK(&range(libc::F_RDLCK, offset, 1))).ok()?;
        Some(Self(directory))
    }
}

impl AsFd for VersionLock {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Whether any process holds a lock on one of the `length` bytes from `offset`.
fn is_locked(model_dir: &Path, offset: libc::off_t, length: libc::off_t) -> bool {
    let Ok(directory) = File::open(model_dir) else { return false };

    // Ask whether a write lock would be possible. The kernel overwrites `lock` with a conflicting lock, or sets its
    // type to `F_UNLCK` if there is none.
    let mut lock = range(libc::F_WRLCK, offset, length);
    let is_answered = fcntl(&directory, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok();
    is_answered && libc::c_int::from(lock.l_type) != libc::F_UNLCK
}

/// Maps a URL or a version to a number below [`RANGE_SIZE`]. A final slash is ignored.
fn offset_of(name: &str) -> libc::off_t {
    let [a, b, c, d, ..] = <[u8; 32]>::from(Sha256::digest(name.trim_end_matches('/')));
    u32::from_le_bytes([a, b, c, d]).into()
}

/// Describes a lock on `length` bytes. `l_whence: 0` is `SEEK_SET`, and `F_OFD_` commands require `l_pid` to be 0.
#[expect(clippy::cast_possible_truncation, reason = "the types of locks are 0 to 2")]
fn range(kind: libc::c_int, offset: libc::off_t, length: libc::off_t) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: 0,
        l_start: FIRST_BYTE + offset,
        l_len: length,
        l_pid: 0,
    }
}
