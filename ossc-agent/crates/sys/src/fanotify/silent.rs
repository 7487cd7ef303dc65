//! Descriptors whose accesses send no fanotify events, for the process that answers the events.
//!
//! Before Linux 6.14, `FAN_ACCESS_PERM` also asks about reads through descriptors that were opened before the mark. An agent
//! that reads its own files would wait for its own answer, and for ever when its gate has ended. The kernel makes silent
//! descriptors only for fanotify events, so `silence` takes its own open(2) as such an event.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::errno::Errno;

use super::{EventBuffer, Group, Mark};

/// Creates descriptors that send no fanotify events.
#[derive(Debug)]
pub struct Silencer {
    group: Group,
    buffer: EventBuffer,
}

impl Silencer {
    /// Creates its fanotify group.
    pub fn new() -> io::Result<Self> {
        let access = libc::O_RDWR | libc::O_LARGEFILE | libc::O_CLOEXEC;
        let flags = libc::FAN_CLASS_NOTIF | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
        Ok(Self { group: Group::with_flags(flags, access)?, buffer: EventBuffer::new() })
    }

    /// Replaces what is behind the descriptor by a silent one of the same file, for reading and writing. To be called before
    /// the file is marked in a group with permission events, because this opens it.
    pub fn silence(&mut self, file: BorrowedFd<'_>) -> io::Result<()> {
        self.group.change_mark(libc::FAN_MARK_ADD, libc::FAN_OPEN, file)?;
        let opened = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let event = self.group.read(Mark::Open, 1, &mut self.buffer).map(|mut batch| batch.next());
        self.group.change_mark(libc::FAN_MARK_REMOVE, libc::FAN_OPEN, file)?;
        opened?;
        let event = event?.ok_or_else(|| io::Error::other("no event"))?.map_err(io::Error::other)?;
        // SAFETY: replaces an open descriptor by another of the same file, in one step, so that its owner still has one.
        let replaced = unsafe { libc::dup3(event.fd.as_fd().as_raw_fd(), file.as_raw_fd(), libc::O_CLOEXEC) };
        Errno::result(replaced)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_silent_descriptor_sends_no_events_and_stays_usable() {
        for root in ["/var/tmp", "/dev/shm"] {
            let file = tempfile::tempfile_in(root).unwrap();
            Silencer::new().unwrap().silence(file.as_fd()).unwrap();
            let group = Group::new().unwrap();
            group.mark(Mark::OpenAndAccess, file.as_fd()).unwrap();
            // These would wait for an answer.
            file.write_all_at(b"abc", 0).unwrap();
            let mut found = [0; 3];
            file.read_exact_at(&mut found, 0).unwrap();
            assert_eq!(&found, b"abc");
            let error = group.read(Mark::Open, 1, &mut EventBuffer::new()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        }
    }
}
