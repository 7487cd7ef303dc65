//! Lets some opens pass where the gate holds opens, and holds their reads instead.
//!
//! The kernel cannot hold the mappings of a descriptor there, so an open(2) passes only if a lock refuses them
//! (`GatedFile::holds_reads`) and the process is known to read (`GatedFile::lets_open`). `FAN_ACCESS_PERM` events have no
//! range, so it is taken from the system call of the waiting thread. `event_loop` calls this module.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use super::Error;
use super::caller::waiting_call;
use super::gated_file::GatedFile;
use super::mode::{ScratchFile, new_group};
use ossc_base::ByteRange;
use ossc_sys::fanotify::{Mark, PermissionEvent, Silencer};
use ossc_sys::mounts;
use ossc_sys::procfs::WaitingCall;

/// Two descriptors of one file in `dir`: reads of the first are held, as in files of the gate, and those of the second are
/// not. A lock learns from them which reads it must refuse.
pub fn probe_fds(dir: &Path) -> Result<(File, File), Error> {
    let scratch = ScratchFile::create(dir)?;
    let group = new_group()?;
    let open = || -> io::Result<_> {
        let silent = scratch.file().try_clone()?;
        Silencer::new()?.silence(silent.as_fd())?;
        group.mark(Mark::Access, silent.as_fd())?;
        Ok((File::open(format!("/proc/self/fd/{}", silent.as_raw_fd()))?, silent))
    };
    open().map_err(|source| Error::Scratch { dir: dir.to_owned(), source })
}

/// Whether an open(2) continues at once. `pid` is the process of the thread that waits.
pub(super) fn passes(event: &PermissionEvent, pid: u32, file: &dyn GatedFile) -> bool {
    file.holds_reads()
        && file.lets_open(pid)
        // execve(2), swapon(2) and others open a file, too, and then use it without a read. The lock cannot end a
        // reader that bypasses the page cache.
        && waiting_call(event.pid).is_some_and(WaitingCall::is_buffered_open)
        // An overlay opens the files below it, too, and its mappings can neither be held nor refused.
        && mounts::is_in_mount_table(event.fd.as_fd(), pid).unwrap_or(false)
}

/// The bytes that a read needs: the whole file if its system call does not tell them.
pub(super) fn range_of_read(event: &PermissionEvent, file: &dyn GatedFile) -> ByteRange {
    let (size, inode) = (file.layout().size(), file.inode());
    let range = waiting_call(event.pid).and_then(|call| call.read_range(event.pid, (inode.dev, inode.ino)));
    match range {
        Some((offset, length)) => ByteRange::new(offset, offset.saturating_add(length)).clip(size),
        None => ByteRange::new(0, size),
    }
}

/// Whether a read must not wait (`RWF_NOWAIT`).
pub(super) fn is_nowait(event: &PermissionEvent) -> bool {
    !event.is_open && waiting_call(event.pid).is_some_and(WaitingCall::is_nowait)
}
