//! Reads the system call and the pending signals of a waiting thread from /proc.
//!
//! The gate receives one fanotify event for each access. But an event does not always tell which bytes the thread
//! needs:
//!
//! - A `FAN_ACCESS_PERM` event contains no range, so this module takes the range from the system call's arguments.
//! - A pre-content event (Linux 6.14 and newer) contains a range, but does not say whether a read or mmap(2) caused it.
//!   The range gives no hint either, because the kernel rounds it to pages for both calls.
//!
//! The difference matters because a mapping can later grow with mremap(2), for which the kernel sends no event. So
//! mmap(2) must wait for the whole file, whereas a read waits only for its own bytes.
//!
//! If /proc hides the system call, the thread waits for the whole file. This case is rare, because the module `opener`
//! already makes such a program wait in open(2). It arises only if the program has received its descriptor from another
//! program.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::sys::signal::Signal;

use super::Error;
use super::gated_file::GatedFile;
use super::mode::{new_group, scratch_file};
use ossc_base::ByteRange;
use ossc_sys::fanotify::{Mark, PermissionEvent, Silencer};
use ossc_sys::mounts;
use ossc_sys::process::ProcessIdentity;
use ossc_sys::procfs::{self, SignalMasks, ThreadState, WaitingCall};

/// The numbers of the system calls that map a file.
///
/// Besides the native mmap(2), the list has two calls of 32-bit programs: the old mmap of x86 (90), and mmap2(2) of x86
/// and ARM (192). In 64-bit programs, 90 and 192 are other calls, but those never send an event.
const MMAP_SYSCALLS: [i64; 3] = [libc::SYS_mmap, 90, 192];
/// How long to wait for a reader's thread to block in the kernel. /proc shows a thread's system call only while the
/// thread is blocked. That normally happens a few microseconds after the thread has sent its event. A thread that is
/// still running after this timeout is most likely exiting.
const SLEEP_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of threads whose process ids are cached.
const MAX_CACHED_THREADS: usize = 4096;

/// Finds the processes of threads. Thread ids are reused, so each key has the start time of its thread.
#[derive(Default)]
pub(super) struct ProcessCache(HashMap<ProcessIdentity, ProcessIdentity>);

impl ProcessCache {
    /// The process of a thread. `None` if the thread has exited, or is outside of the agent's pid namespace.
    pub(super) fn process_of(&mut self, tid: u32) -> Option<ProcessIdentity> {
        let thread = ProcessIdentity::of(tid).ok()?;
        if let Some(process) = self.0.get(&thread) {
            return Some(*process);
        }

        if self.0.len() >= MAX_CACHED_THREADS {
            self.0.clear();
        }
        let process = procfs::process_id_of(tid).and_then(ProcessIdentity::of).ok()?;
        self.0.insert(thread, process);
        Some(process)
    }
}

/// The bytes that must be loaded before a thread's call continues: the whole file for mmap(2), otherwise `range`.
pub(super) fn widen_for_mmap(tid: u32, range: ByteRange, file: &dyn GatedFile) -> ByteRange {
    let whole = ByteRange::new(0, file.layout().size());
    if range == whole || range.is_empty() {
        return range;
    }

    match waiting_call(tid) {
        Some(call) if MMAP_SYSCALLS.contains(&call.number()) => whole,
        Some(_) => range,
        // If the thread or its call is unknown, the call could be mmap(2).
        None => whole,
    }
}

/// Returns the system call in which a thread waits. Returns `None` if the agent may not see the call, or if the thread
/// does not wait.
fn waiting_call(tid: u32) -> Option<WaitingCall> {
    let since = Instant::now();
    loop {
        match procfs::thread_state(tid).ok()? {
            ThreadState::InSyscall(call) => return Some(call),
            ThreadState::Running if since.elapsed() < SLEEP_TIMEOUT => thread::yield_now(),
            ThreadState::Running => return None,
        }
    }
}

/// Opens two descriptors of one scratch file in `dir`.
///
/// Reads through the first descriptor send fanotify events, like the reads of an incomplete model file. The second
/// descriptor is *silent*: its reads send no events.
///
/// The kernel lock must tell these two kinds of descriptors apart. It takes the pair as samples.
pub fn probe_fds(dir: &Path) -> Result<(File, File), Error> {
    let silent = scratch_file(dir)?;
    let group = new_group()?;

    let open_both = || -> io::Result<_> {
        // Silencing reopens the file, so it must happen before the file is marked for permission events.
        Silencer::new()?.silence(silent.as_fd())?;
        group.mark(Mark::Access, silent.as_fd())?;
        let gated = File::open(procfs::fd_path(&silent))?;
        Ok((gated, silent))
    };
    open_both().map_err(|source| Error::Scratch { dir: dir.to_owned(), source })
}

/// Whether an open(2) of an incomplete file may continue at once.
///
/// In `Mode::Open`, the gate cannot block mmap(2) once a file is open, and a mapping would show the missing bytes as
/// zeros. So the kernel lock must refuse mappings of the file (`GatedFile::holds_reads`). A refused mapping would make
/// the program fail, so the process must also be known to use reads only (`GatedFile::lets_open`).
///
/// `pid` is the waiting process. Despite its name, `event.pid` is the id of the waiting thread.
pub(super) fn open_may_pass(event: &PermissionEvent, pid: u32, file: &dyn GatedFile) -> bool {
    file.holds_reads()
        && file.lets_open(pid)
        // execve(2), swapon(2) and other calls also open a file, and then use it without a read. The kernel lock also
        // cannot stop a reader that bypasses the page cache. So only a plain, buffered open may continue.
        && waiting_call(event.pid).is_some_and(WaitingCall::is_buffered_open)
        // An overlay file system also opens the files of its lower directories, through a private mount. Mappings
        // through an overlay can be neither blocked nor refused.
        && mounts::is_in_mount_table(event.fd.as_fd(), pid).unwrap_or(false)
}

/// Returns the bytes that a read asks for, or the whole file if its system call does not reveal the range.
pub(super) fn range_of_read(event: &PermissionEvent, file: &dyn GatedFile) -> ByteRange {
    let size = file.layout().size();
    let inode = file.inode();

    let range = waiting_call(event.pid).and_then(|call| call.read_range(event.pid, (inode.dev, inode.ino)));
    match range {
        Some((offset, length)) => ByteRange::at(offset, length).clip(size),
        None => ByteRange::new(0, size),
    }
}

/// Whether the reader has passed `RWF_NOWAIT`, which asks the kernel to fail the read instead of blocking it.
pub(super) fn is_nowait(event: &PermissionEvent) -> bool {
    !event.is_open && waiting_call(event.pid).is_some_and(WaitingCall::is_nowait)
}

/// Signals that ask a program to exit. Other signals, such as SIGCHLD and SIGALRM, arrive all the time, and must not
/// fail a read.
const TERMINATION_SIGNALS: [Signal; 4] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];

/// Whether the process has a handler for a pending termination signal, and one of its threads can receive that signal.
///
/// Only fatal signals interrupt a reader that waits for a permission event. A program that handles SIGINT or SIGTERM,
/// as Python does, would not run its handler until its bytes are loaded. So the gate fails the call, and the kernel
/// runs the handler when the call returns.
pub(super) fn has_pending_termination(pid: u32) -> bool {
    let pending = procfs::signal_masks(pid).map_or(0, pending_handled_signals);
    if pending == 0 {
        return false;
    }

    let can_receive = |tid| {
        let Ok(masks) = procfs::signal_masks(tid) else { return false };
        let unblocked = pending & !masks.blocked;
        unblocked != 0
    };
    procfs::thread_ids(pid).unwrap_or_default().into_iter().any(can_receive)
}

/// Returns the mask of the termination signals that are pending, and for which the process has a handler.
fn pending_handled_signals(masks: SignalMasks) -> u64 {
    // In a signal mask, the signal with the number N is bit N - 1.
    let mut termination: u64 = 0;
    for signal in TERMINATION_SIGNALS {
        termination |= 1 << (signal as u32 - 1);
    }
    termination & masks.pending & masks.handled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signals_to_end_that_are_handled_count() {
        let count = |pending, handled| pending_handled_signals(SignalMasks { pending, blocked: 0, handled });
        let bit = |signal: Signal| 1 << (signal as u32 - 1);
        let (int, child) = (bit(Signal::SIGINT), bit(Signal::SIGCHLD));
        assert_eq!(count(int | child, int | child), int);
        assert_eq!(count(int, child), 0);
        assert_eq!(count(child, int | child), 0);
        assert_eq!(count(0, int), 0);
        assert!(!has_pending_termination(std::process::id()));
    }
}
