//! Checks whether a file is open elsewhere, by requesting a lease (fcntl(2), `F_SETLEASE`).
//!
//! The crate `modeldir` runs this check before it empties a file. The keeper runs the check when no agent is left.
//!
//! The kernel grants a write lease only while no other open file description of the inode exists
//! (`check_conflicting_open`, fs/locks.c). A memory mapping keeps its description open, so mappings count too.
//! Descriptors opened with `O_PATH` do not count. This module releases the lease at once.
//!
//! A caller that must not miss any reader first starts to watch the file with fanotify, and then runs this check. Each
//! reader then either is found by the check, or opens the file later and raises fanotify events.
//!
//! A reader that is still inside open(2) cannot slip between the two. The kernel counts the file as open before it
//! decides whether fanotify watches the new descriptor (`do_dentry_open`, fs/open.c).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;

use crate::file::FileSystem;

/// The command of fcntl(2) that chooses the signal for a broken lease (include/uapi/asm-generic/fcntl.h).
const F_SETSIG: libc::c_int = 10;

/// Whether the inode has open descriptions besides that of `file`.
///
/// # Errors
/// If the file belongs to another user, or its file system cannot tell.
pub fn is_open_elsewhere(file: BorrowedFd<'_>) -> io::Result<bool> {
    // A process that opens the file during the check raises a signal here. Unlike SIGIO, this one is ignored by default.
    control(file, F_SETSIG, libc::SIGURG)?;

    match control(file, libc::F_SETLEASE, libc::F_WRLCK) {
        Ok(()) => {
            control(file, libc::F_SETLEASE, libc::F_UNLCK)?;
            Ok(false)
        }
        // These also refuse a lease that their server has not delegated (`nfs4_add_lease`, `cifs_setlease`).
        Err(Errno::EAGAIN) if matches!(FileSystem::of(file)?.name(), "nfs" | "smb" | "cifs") => {
            Err(io::ErrorKind::Unsupported.into())
        }
        Err(Errno::EAGAIN) => Ok(true),
        Err(errno) => Err(errno.into()),
    }
}

fn control(file: BorrowedFd<'_>, command: libc::c_int, value: libc::c_int) -> Result<(), Errno> {
    // SAFETY: the call takes an open descriptor and two numbers, and touches no memory of ours.
    Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;
    use crate::fanotify::{EventBuffer, Group, Mark};

    #[test]
    fn open_and_mapped_files_are_in_use() {
        for root in ["/var/tmp", "/dev/shm"] {
            let dir = tempfile::tempdir_in(root).unwrap();
            let path = dir.path().join("f");
            let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
            file.set_len(8192).unwrap();
            let elsewhere = || is_open_elsewhere(file.as_fd()).unwrap();
            let second = file.try_clone().unwrap();
            assert!(!elsewhere(), "a duplicate is the same description");
            let reader = File::open(&path).unwrap();
            assert!(elsewhere());
            std::fs::remove_file(&path).unwrap();
            assert!(elsewhere(), "also without a name");
            drop((reader, second));
            assert!(!elsewhere());
        }
    }

    #[test]
    fn files_of_other_users_are_checked_after_privileges_are_dropped() {
        for kept in [crate::privileges::AGENT, crate::privileges::KEEPER] {
            let file = tempfile::tempfile_in("/var/tmp").unwrap();
            std::os::unix::fs::fchown(&file, Some(12345), Some(12345)).unwrap();
            let is_open = std::thread::spawn(move || {
                crate::privileges::retain_capabilities(kept);
                is_open_elsewhere(file.as_fd())
            });
            assert!(!is_open.join().unwrap().unwrap());
        }
    }

    #[test]
    fn a_process_blocked_in_open_counts_as_an_opener() {
        for root in ["/var/tmp", "/dev/shm"] {
            let dir = tempfile::tempdir_in(root).unwrap();
            let path = dir.path().join("f");
            let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
            let group = Group::new().unwrap();
            group.mark(Mark::Open, file.as_fd()).unwrap();
            std::thread::scope(|scope| {
                let reader = scope.spawn(|| File::open(&path).map(drop));
                let mut buffer = EventBuffer::new();
                let event = loop {
                    match group.read(Mark::Open, 1, &mut buffer) {
                        Ok(mut batch) => break batch.next().unwrap().unwrap(),
                        Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
                    }
                    std::thread::yield_now();
                };
                // The event's own descriptor would count as well.
                let number = event.fd.as_raw_fd();
                drop(event);
                let is_open = is_open_elsewhere(file.as_fd());
                group.deny_fd(number, Errno::EIO).unwrap();
                assert!(reader.join().unwrap().is_err());
                assert!(is_open.unwrap(), "{root}");
            });
            assert!(!is_open_elsewhere(file.as_fd()).unwrap());
        }
    }
}
