//! Writes log lines to standard error, without waiting for a stalled reader.
//!
//! A pipe that no program reads, or a terminal after Ctrl-S, would otherwise stop the agent in the middle of a load,
//! and with it the readers of the model. Lines that cannot be written for a second are dropped and counted.

use std::io::{self, Write as _, stderr};
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::stat::fstat;

use crate::wait::uninterrupted;

/// How long a line waits, unless an earlier one could not be written.
const WRITE_TIMEOUT_MS: u16 = 1000;

static IS_STALLED: AtomicBool = AtomicBool::new(false);
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Whether standard error takes a line of up to 4 KiB at once (pipe(7), `PIPE_BUF`).
pub fn is_writable() -> bool {
    let timeout = if IS_STALLED.load(Ordering::Relaxed) { 0 } else { WRITE_TIMEOUT_MS };
    let stderr = stderr();
    let mut fds = [PollFd::new(stderr.as_fd(), PollFlags::POLLOUT)];
    let ready = uninterrupted(|| poll(&mut fds, timeout));
    let is_writable = ready != Ok(0);
    IS_STALLED.store(!is_writable, Ordering::Relaxed);
    is_writable
}

/// Whether standard error is this stream, given as `DEVICE:INODE`. systemd sets `JOURNAL_STREAM` so for a service whose
/// output goes to the journal (systemd.exec(5)).
#[must_use]
pub fn is_stream(id: &str) -> bool {
    fstat(stderr()).is_ok_and(|stat| id == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Writes a line, or drops it.
///
/// # Errors
/// Those of write(2).
pub fn write(line: &[u8]) -> io::Result<usize> {
    if is_writable() {
        return stderr().write(line);
    }
    DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    Ok(line.len())
}

/// Number of dropped lines since the last call, once lines can be written again.
pub fn take_dropped_lines() -> u64 {
    let has_dropped = DROPPED_LINES.load(Ordering::Relaxed) > 0;
    if has_dropped && is_writable() { DROPPED_LINES.swap(0, Ordering::Relaxed) } else { 0 }
}
