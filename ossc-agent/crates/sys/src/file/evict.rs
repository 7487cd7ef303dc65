//! Measures and frees the memory and disk space of a file. Used by `modeldir`. The caller checks whether a process still
//! uses the file.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};

use crate::pages::page_size;

/// cachestat(2), Linux 6.5. The number is the same on all architectures (include/uapi/asm-generic/unistd.h), but libc
/// defines it for some of them only.
const SYS_CACHESTAT: libc::c_long = 451;

/// At least as large as the blocks and pages of every file system.
const PUNCH_ALIGNMENT: u64 = 1 << 20;

/// `struct cachestat_range` of include/uapi/linux/mman.h; all zeros mean the whole file.
#[repr(C)]
struct CacheStatRange {
    offset: u64,
    length: u64,
}

/// `struct cachestat`, in pages.
#[repr(C)]
#[derive(Default)]
struct CacheStat {
    cached: u64,
    dirty: u64,
    writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Bytes of the file in the page cache; `None` if the kernel does not report them (before 6.5, or in a sandbox).
#[must_use]
pub fn cached_bytes(file: &File) -> Option<u64> {
    cached_bytes_in_range(file.as_fd(), 0, 0)
}

/// Like [`cached_bytes`], for `length` bytes from `offset` on; a length of 0 means to the end of the file.
#[must_use]
pub fn cached_bytes_in_range(file: BorrowedFd<'_>, offset: u64, length: u64) -> Option<u64> {
    let (range, mut found) = (CacheStatRange { offset, length }, CacheStat::default());
    // SAFETY: both structs have the kernel's layout and live through the call, which writes only the second one.
    let outcome =
        unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), &raw const range, &raw mut found, 0) };
    Errno::result(outcome).ok()?;
    Some(found.cached.saturating_mul(page_size() as u64))
}

/// Drops the file from the page cache, except pages that are mapped or not yet on the disk (posix_fadvise(2)).
pub fn drop_page_cache(file: &File) -> io::Result<()> {
    Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Frees all space of the file, on the disk or in memory. The file keeps its size and reads as zeros (fallocate(2),
/// `FALLOC_FL_PUNCH_HOLE`), also through existing descriptors and mappings.
pub fn punch_hole(file: &File, size: u64) -> io::Result<()> {
    // Rounded up beyond the end: the kernel frees whole blocks only, and zeroes those that the range covers in part.
    let size = i64::try_from(size.next_multiple_of(PUNCH_ALIGNMENT)).map_err(|_| Errno::EFBIG)?;
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    if size == 0 {
        return Ok(());
    }
    loop {
        match fallocate(file, flags, 0, size) {
            Err(Errno::EINTR) => {}
            outcome => return Ok(outcome?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    const SIZE: usize = 4 << 20;

    #[test]
    fn punching_and_dropping_free_disk_and_memory() {
        for root in ["/var/tmp", "/dev/shm"] {
            let file = tempfile::tempfile_in(root).unwrap();
            let is_cached = |_| {
                file.write_all_at(&[7; SIZE], 0).unwrap();
                file.sync_all().unwrap();
                cached_bytes(&file) == Some(SIZE as u64)
            };
            // The kernel may evict pages of a disk at any time, such as for DAMON.
            assert!((0..10).any(is_cached), "{root}");
            drop_page_cache(&file).unwrap();
            let left = if root == "/dev/shm" { SIZE as u64 } else { 0 };
            assert_eq!(cached_bytes(&file), Some(left), "{root}");
            file.set_len(SIZE as u64 - 5).unwrap();
            punch_hole(&file, SIZE as u64 - 5).unwrap();
            let about = file.metadata().unwrap();
            assert_eq!((about.len(), about.blocks()), (SIZE as u64 - 5, 0), "{root}");
        }
        punch_hole(&tempfile::tempfile().unwrap(), 0).unwrap();
    }
}
