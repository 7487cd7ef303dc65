//! Writes log lines to standard error, without waiting for a stalled reader.
//!
//! A write blocks if no program reads the pipe, or if the terminal was paused with Ctrl-S. A blocked write would stop
//! the agent in the middle of a download, and with it all processes that wait for the model's bytes. So a line that
//! cannot be written for a second is dropped and counted.

use std::fs;
use std::io::{self, Write as _, stderr};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::stat::fstat;

use crate::procfs;
use crate::wait::uninterrupted;

/// How long a write waits for the reader of standard error. After a timeout, later writes do not wait until the reader
/// has caught up.
const WRITE_TIMEOUT_MS: u16 = 1000;

static IS_STALLED: AtomicBool = AtomicBool::new(false);
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Whether standard error accepts a line of up to 4 KiB without blocking (pipe(7), `PIPE_BUF`).
pub fn is_writable() -> bool {
    let timeout = if IS_STALLED.load(Ordering::Relaxed) { 0 } else { WRITE_TIMEOUT_MS };
    let stderr = stderr();
    let mut fds = [PollFd::new(stderr.as_fd(), PollFlags::POLLOUT)];
    let ready = uninterrupted(|| poll(&mut fds, timeout));

    // Only a timeout means that the reader has stalled. If poll(2) itself fails, the write is attempted anyway.
    let timed_out = ready == Ok(0);
    IS_STALLED.store(timed_out, Ordering::Relaxed);
    !timed_out
}

/// Whether standard error is the stream that `id` names in the form `DEVICE:INODE`. systemd sets `JOURNAL_STREAM` in
/// that form for a service whose output goes to the journal (systemd.exec(5)).
#[must_use]
pub fn is_stream(id: &str) -> bool {
    fstat(stderr()).is_ok_and(|stat| id == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Redirects standard error to /dev/null, so that its reader sees the end of the file.
pub fn close() {
    if let Ok(null) = fs::File::options().write(true).open("/dev/null") {
        // There is nowhere to report a failure.
        nix::unistd::dup2_stderr(null).ok();
    }
}

/// Whether the process is alive, and has this process's standard error as its output or its standard error.
///
/// Also true if the process's descriptors are hidden, as those of another user are.
#[must_use]
pub fn may_be_output_of(pid: u32) -> bool {
    let own_stream = target(std::process::id(), 2).ok();
    let may_be_same = |fd| match target(pid, fd) {
        Ok(stream) => Some(stream) == own_stream,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    };
    procfs::is_alive(pid) && (may_be_same(2) || may_be_same(1))
}

/// What a descriptor of a process refers to.
fn target(pid: u32, fd: u8) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{pid}/fd/{fd}"))
}

/// Whether standard error is a pipe or socket that no other program uses as its output.
///
/// If so, the reader of the stream sees its end only once this process closes it. Processes with the same name as this
/// process do not count as other programs.
#[must_use]
pub fn is_last_writer() -> bool {
    let own_stream = target(std::process::id(), 2).ok();
    let own_name = procfs::name_of(std::process::id()).ok();
    let is_other_writer = |pid| {
        (target(pid, 1).ok() == own_stream || target(pid, 2).ok() == own_stream)
            && procfs::name_of(pid).ok() != own_name
    };

    // The links of pipes and sockets look like relative paths: `pipe:[INODE]` and `socket:[INODE]` (proc_pid_fd(5)).
    let is_pipe_or_socket = own_stream.as_ref().is_some_and(|link| link.is_relative());
    if !is_pipe_or_socket {
        return false;
    }

    let has_other_writer = procfs::process_ids().into_iter().flatten().any(is_other_writer);
    !has_other_writer
}

/// Writes a line, or drops it.
///
/// # Errors
/// Returns the errors of write(2).
pub fn write(line: &[u8]) -> io::Result<usize> {
    if is_writable() {
        return stderr().write(line);
    }
    // Report the dropped line as written, so that the caller does not try again.
    DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    Ok(line.len())
}

/// Returns the number of dropped lines, and resets the count. Returns 0 while standard error is still not writable.
pub fn take_dropped_lines() -> u64 {
    let has_dropped = DROPPED_LINES.load(Ordering::Relaxed) > 0;
    if has_dropped && is_writable() { DROPPED_LINES.swap(0, Ordering::Relaxed) } else { 0 }
}
