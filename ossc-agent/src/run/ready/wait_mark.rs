//! Lets a downloader show that a process is waiting for its model.
//!
//! The [timer](super) tells how much of a program's start went into waiting for the model. For that, it looks for a
//! *mark*, which the downloader sets on each waiting process. That downloader may belong to another `run`.
//!
//! The mark is a read lock on one byte of the folder /proc/PID (fcntl(2), "Open file description locks"). So any
//! downloader can set a mark without a channel to the timer. Setting a mark never blocks. The mark disappears when its
//! descriptor is closed, even if the downloader is killed.

use std::fs::File;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK, c_int, c_short, flock};

/// What a mark says about a process. The variant's number (0 or 1) is the offset of the byte that is locked.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    /// The process waits for bytes of its model.
    Model,
    /// The waiting time cannot be measured, because another `run` is downloading the model. That `run` makes programs
    /// wait at lock files, and cannot tell which program is waiting there.
    Unknown,
}

impl Wait {
    /// Marks the process until the returned file is dropped.
    ///
    /// Returns `None` if the mark cannot be set, for example because the process has exited.
    pub(crate) fn mark(self, pid: u32) -> Option<File> {
        let folder = File::open(format!("/proc/{pid}")).ok()?;
        fcntl(&folder, FcntlArg::F_OFD_SETLK(&self.lock(F_RDLCK)?)).ok()?;
        Some(folder)
    }

    /// Whether any downloader has set this mark on the process. An error counts as no mark.
    pub(super) fn is_marked(self, pid: u32) -> bool {
        let Ok(folder) = File::open(format!("/proc/{pid}")) else { return false };
        let Some(mut lock) = self.lock(F_WRLCK) else { return false };

        // Ask whether a write lock would be possible. If a mark conflicts with it, the kernel describes the mark in
        // `lock`. Otherwise it sets the type to `F_UNLCK`.
        fcntl(&folder, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && c_int::from(lock.l_type) != F_UNLCK
    }

    /// Describes a lock of the type `kind` on the byte of this mark.
    fn lock(self, kind: c_int) -> Option<flock> {
        Some(flock {
            l_type: c_short::try_from(kind).ok()?,
            // 0 is `SEEK_SET`, so `l_start` counts from the beginning.
            l_whence: 0,
            l_start: self as i64,
            l_len: 1,
            // fcntl(2) requires 0 for this kind of lock.
            l_pid: 0,
        })
    }
}
