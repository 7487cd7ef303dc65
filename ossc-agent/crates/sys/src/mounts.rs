//! Finds the mount through which a file was opened.
//!
//! The gate must treat a file specially if the file was opened through an overlay file system. An overlay opens the
//! files of its layers through private mounts, which are in no mount table (`clone_private_mount`, fs/namespace.c). So
//! a mount that no table lists reveals an overlay.
//!
//! This module reads the tables from /proc, because that needs neither a privilege nor a system call that containers
//! forbid. The alternative, listing the mount namespaces with ioctl_nsfs(2), works only in the initial pid namespace.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, StatxFlags, statx};

use super::procfs;

/// `STATX_MNT_ID_UNIQUE` (Linux 6.8): an id that is never reused. rustix has no name for it.
const MNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// Id of the mount through which a file was opened. The kernel never reuses it.
pub fn unique_mount_id(file: BorrowedFd<'_>) -> io::Result<u64> {
    let status = statx(file, c"", AtFlags::EMPTY_PATH, MNT_ID_UNIQUE)?;

    if status.stx_mask & MNT_ID_UNIQUE.bits() == 0 {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(status.stx_mnt_id)
}

/// Whether the mount of a file is in the mount table of process `pid` or of this process.
///
/// The kernel reuses the id of a removed mount. That cannot cause a wrong match here, because the open file keeps its
/// mount alive.
pub fn is_in_mount_table(file: BorrowedFd<'_>, pid: u32) -> io::Result<bool> {
    let mount = procfs::mount_id_in_table(file)?;
    let lists_mount = |table: &str| procfs::parse_mounts(table).any(|known| Some(known.id) == mount);
    // Also check this process's table, because the table of a process in a chroot lacks the mount that contains its
    // root.
    Ok(lists_mount(&procfs::mount_table_of(pid)?) || lists_mount(&procfs::own_mount_table()?))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn ordinary_mounts_are_in_a_table() {
        for path in ["/", "/proc", "/dev/shm"] {
            let file = File::open(path).unwrap();
            assert!(is_in_mount_table(file.as_fd(), std::process::id()).unwrap(), "{path}");
            assert_ne!(unique_mount_id(file.as_fd()).unwrap(), 0);
        }
        // The kernel mounts the file system of pipes for itself.
        let (hidden, _) = io::pipe().unwrap();
        assert!(!is_in_mount_table(hidden.as_fd(), std::process::id()).unwrap());
    }
}
