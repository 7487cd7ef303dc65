//! Identifies a file by the inode and device numbers that eBPF programs see.
//!
//! The probes recognize a file by these two numbers, so with a wrong number they would miss all its accesses.
//!
//! The probes see the device number of the inode's super block (the kernel's record of a mounted file system). That
//! number may differ from the number that fstat(2) returns. For example, btrfs shows user space a separate device for
//! each subvolume. So this module takes the number from the mount table, which prints the number of the super block
//! (`show_mountinfo` in fs/proc_namespace.c).

use std::io;
use std::os::fd::BorrowedFd;

use nix::sys::stat::fstat;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, TMPFS_MAGIC, XFS_SUPER_MAGIC, fstatfs};
use ossc_common::Inode;

use nix::libc;
use ossc_sys::procfs;

/// Bits of the minor number in the kernel's `dev_t` (MINORBITS in include/linux/kdev_t.h).
const MINOR_BITS: u32 = 20;

/// Returns the device and inode numbers of an open file, as the eBPF programs see them.
pub(super) fn of(file: BorrowedFd<'_>) -> io::Result<Inode> {
    let stat = fstat(file)?;
    let stat_device = device_number(libc::major(stat.st_dev), libc::minor(stat.st_dev));
    let file_system = fstatfs(file)?.filesystem_type();

    // On these file systems, fstat(2) returns the number of the super block. Skip the mount table, because reading it
    // would take longer than loading a small file.
    if [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, TMPFS_MAGIC].contains(&file_system)
        && let Some(device) = stat_device
    {
        return Ok(Inode::new(device, stat.st_ino));
    }

    let mount = procfs::mount_id_in_table(file)?
        .ok_or_else(|| io::Error::other("/proc/self/fdinfo shows no mnt_id"))?;
    // The descriptor may be inherited from an earlier ossc process in another mount namespace, because systemd's
    // sandbox creates a new namespace at each start. The mount is then missing from this process's table. In that case,
    // fall back to the number from fstat(2), except on btrfs, where that number is wrong.
    let fallback = if file_system == BTRFS_SUPER_MAGIC { None } else { stat_device };
    let device = device_of(&procfs::own_mount_table()?, mount)
        .or(fallback)
        .ok_or_else(|| io::Error::other(format!("mount {mount} is not in /proc/self/mountinfo")))?;
    Ok(Inode::new(device, stat.st_ino))
}

/// Whether reads of the file are known to go through the kernel's generic page cache functions, which the probes trace.
///
/// The result is false for tmpfs, which has its own functions, and for file systems that have not been tested.
pub(super) fn is_read_through_page_cache(file: BorrowedFd<'_>) -> io::Result<bool> {
    const TESTED: [FsType; 3] = [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC];
    Ok(TESTED.contains(&fstatfs(file)?.filesystem_type()))
}

/// Whether the page cache's tracepoints report all page faults on the file.
///
/// That is not the case on tmpfs, which handles faults with its own functions. There, the tracepoints report only the
/// neighbouring pages that the kernel maps together with an accessed page.
pub(super) fn has_page_cache_faults(file: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(fstatfs(file)?.filesystem_type() != TMPFS_MAGIC)
}

/// The device of a mount's super block, in the kernel's encoding.
fn device_of(table: &str, mount: u32) -> Option<u32> {
    let (major, minor) = procfs::parse_mounts(table).find(|found| found.id == mount)?.device;
    device_number(major, minor)
}

/// Encodes a device number as the kernel does. Returns `None` if the major or the minor number is too large.
pub(super) fn device_number(major: u32, minor: u32) -> Option<u32> {
    let major_bits = u32::BITS - MINOR_BITS;
    let fits = major < (1 << major_bits) && minor < (1 << MINOR_BITS);
    fits.then_some((major << MINOR_BITS) | minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_table_gives_the_super_blocks_device() {
        let table =
            "21 1 254:0 / / rw - ext4 /dev/vda rw\n123 21 0:45 /a /a rw shared:1 - btrfs /dev/loop0 rw\n";
        assert_eq!(device_of(table, 21), Some(254 << 20));
        assert_eq!(device_of(table, 123), Some(45));
        assert_eq!(device_of(table, 12), None);
        assert_eq!(device_number(4096, 0), None, "more bits than the kernel has");
    }
}
