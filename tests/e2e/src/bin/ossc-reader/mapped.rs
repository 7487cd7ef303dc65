//! Reads through mappings.
//!
//! `kind` uses it. It maps only the pages of the range, so that the tests cover mappings that start in the middle of a
//! file. If the kernel refuses a mapping, the read fails with the errno.

use std::fs::File;
use std::num::NonZeroUsize;
use std::ops::Range;

use e2e::content::Target;
use e2e::sys::Mapping;
use nix::errno::Errno;
use nix::sys::mman::MapFlags;

use crate::ReadError;

/// A mapping starts at a multiple of the page size. Kernels for arm64 may have pages of 64 KiB.
const PAGE: u64 = 64 << 10;

/// Length of a mapping before it grows.
const INITIAL_LENGTH: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// How to map the range.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MapMode {
    /// MAP_PRIVATE.
    Private,
    /// MAP_SHARED.
    Shared,
    /// MAP_SHARED | MAP_POPULATE.
    Populate,
    /// MAP_PRIVATE, then MADV_POPULATE_READ.
    AdvisePopulate,
    /// MAP_SHARED of one page, then mremap(2) to the whole range.
    Mremap,
    /// MAP_SHARED, read by a child process.
    Forked,
}

/// Maps the pages of `range` and verifies its bytes.
pub(crate) fn read(target: &Target, range: Range<u64>, mode: MapMode) -> Result<(), ReadError> {
    let file = File::open(target.path())?;
    let start = range.start - range.start % PAGE;
    let skip = usize::try_from(range.start - start).map_err(|_| Errno::EOVERFLOW)?;
    let length = usize::try_from(range.end - start).map_err(|_| Errno::EOVERFLOW)?;
    // An empty file cannot be mapped, and has no bytes to verify.
    let Some(mapped) = NonZeroUsize::new(length) else { return Ok(()) };

    let flags = match mode {
        MapMode::Private | MapMode::AdvisePopulate => MapFlags::MAP_PRIVATE,
        MapMode::Shared | MapMode::Mremap | MapMode::Forked => MapFlags::MAP_SHARED,
        MapMode::Populate => MapFlags::MAP_SHARED | MapFlags::MAP_POPULATE,
    };
    let offset = i64::try_from(start).map_err(|_| Errno::EOVERFLOW)?;
    let first = match mode {
        MapMode::Mremap => mapped.min(INITIAL_LENGTH),
        _ => mapped,
    };

    let mut mapping = Mapping::new(&file, offset, first, flags)?;
    if first < mapped {
        mapping.grow(mapped)?;
    }
    if matches!(mode, MapMode::AdvisePopulate) {
        mapping.populate()?;
    }

    let mut bytes = vec![0; length - skip];
    match mode {
        MapMode::Forked => mapping.copy_in_child(skip, &mut bytes)?,
        _ => mapping.copy(skip, &mut bytes).ok_or(Errno::EFAULT)?,
    }
    Ok(target.check(range.start, &bytes)?)
}
