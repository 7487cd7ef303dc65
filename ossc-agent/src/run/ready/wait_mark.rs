//! Lets a downloader tell the timer that a process waits for the model.
//!
//! The timer is the helper of `run` that reports how long the program took to become ready.
//!
//! The mark is a read lock on one byte of the folder /proc/PID (fcntl(2), "Open file description locks"). The mark
//! needs no channel between a downloader and the timer, so any downloader can set it. It never blocks, and it
//! disappears when its descriptor is closed, also after a kill.

use std::fs::File;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK, c_int, c_short, flock};

/// What a mark says about a process. Each variant locks another byte, whose offset is the variant's number.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    /// The process waits for bytes of its model.
    Model,
    /// The process uses the download of another `run`. That download cannot tell which program waits at its lock
    /// files, so the waiting time is unknown.
    Unknown,
}

impl Wait {
    /// Marks the process until the result is dropped.
    pub(crate) fn mark(self, pid: u32) -> Option<File> {
        let folder = File::open(format!("/proc/{pid}")).ok()?;
        fcntl(&folder, FcntlArg::F_OFD_SETLK(&self.lock(F_RDLCK)?)).ok()?;
        Some(folder)
    }

    pub(super) fn is_marked(self, pid: u32) -> bool {
        let Ok(folder) = File::open(format!("/proc/{pid}")) else { return false };
        let Some(mut lock) = self.lock(F_WRLCK) else { return false };

        // Ask whether a write lock would be possible. If a mark conflicts with it, the kernel describes the mark in
        // `lock`. Otherwise it sets the type to `F_UNLCK`.
        fcntl(&folder, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && c_int::from(lock.l_type) != F_UNLCK
    }

    fn lock(self, kind: c_int) -> Option<flock> {
        Some(flock {
            l_type: c_short::try_from(kind).ok()?,
            l_whence: 0,
            l_start: self as i64,
            l_len: 1,
            l_pid: 0,
        })
    }
}
