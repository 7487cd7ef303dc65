//! Asks whether a file shares disk blocks with a clone or a snapshot.
//!
//! The layouts and numbers are those of `FS_IOC_FIEMAP` (linux/fiemap.h, linux/fs.h).

use std::fs::File;
use std::os::fd::AsRawFd;

const FS_IOC_FIEMAP: u32 = 0xc020_660b;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
/// Extents that one call returns.
const BATCH: usize = 64;

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [Extent; BATCH],
}

/// Whether another file has one of its extents, too. False on a file system that does not tell.
#[must_use]
pub fn has_shared_extents(file: &File) -> bool {
    let mut start = 0;
    loop {
        let mut map = Fiemap {
            start,
            length: u64::MAX - start,
            flags: 0,
            mapped_extents: 0,
            extent_count: u32::try_from(BATCH).unwrap_or(0),
            reserved: 0,
            extents: [Extent::default(); BATCH],
        };
        // SAFETY: `map` has the kernel's layout and room for `extent_count` extents, and outlives the call.
        let outcome = unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as libc::Ioctl, &raw mut map) };
        let extents =
            map.extents.get(..map.mapped_extents as usize).filter(|_| outcome == 0).unwrap_or_default();
        if extents.iter().any(|extent| extent.flags & FIEMAP_EXTENT_SHARED != 0) {
            return true;
        }
        match extents.last().map(|last| last.logical.saturating_add(last.length)) {
            Some(end) if end > start => start = end,
            _ => return false,
        }
    }
}
