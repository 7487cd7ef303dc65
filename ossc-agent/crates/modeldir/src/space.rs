//! Checks whether a load fits on the file system, before it starts. This module is pure.

use std::path::Path;

use super::error::Error;
use ossc_sys::file::FreeSpace;

/// Space for directories, journals and the log of the file system, besides the data.
const RESERVE_BYTES: u64 = 1 << 20;
/// The same for a load that creates no file. Its first start has used a part of the reserve.
const RESUME_RESERVE_BYTES: u64 = RESERVE_BYTES / 4;
/// A new file takes a page for its ready file, and one for the temporary file that replaces it.
const RECORD_PAGES: u64 = 2;
/// Space for extent trees and checksums, which grow with the data: 1/1024 (btrfs's crc32c of each 4 KiB).
const RESERVE_DIVISOR: u64 = 1024;
/// A new file takes an inode for its data and one for its ready file.
const INODES_PER_FILE: u64 = 2;
/// A temporary ready file exists beside the one that it will replace.
const INODES_RESERVED: u64 = 1;

/// Space and inodes that a load needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SpaceNeeded {
    /// Size of a page. Data in memory occupies whole pages, and blocks of a disk are no larger.
    page_size: u64,
    bytes: u64,
    new_files: u64,
    new_directories: u64,
    reclaimed: u64,
}

impl SpaceNeeded {
    /// Nothing yet, on a kernel with pages of this size.
    pub(super) fn new(page_size: u64) -> Self {
        Self { page_size, bytes: 0, new_files: 0, new_directories: 0, reclaimed: 0 }
    }

    /// Adds a new file of `size` bytes.
    pub(super) fn add_file(&mut self, size: u64) {
        self.new_files += 1;
        self.add_missing(size.saturating_add(RECORD_PAGES * self.page_size));
    }

    /// Adds `missing` bytes of an existing file.
    pub(super) fn add_missing(&mut self, missing: u64) {
        self.bytes =
            self.bytes.saturating_add(missing.div_ceil(self.page_size).saturating_mul(self.page_size));
    }

    /// Adds a directory that may have to be created.
    pub(super) fn add_directory(&mut self) {
        self.new_directories += 1;
    }

    /// Subtracts the bytes of a file that will be removed first.
    pub(super) fn add_reclaimed(&mut self, bytes: u64) {
        self.reclaimed = self.reclaimed.saturating_add(bytes);
    }

    /// Fails if the load does not fit.
    pub(super) fn check(self, space: FreeSpace, path: &Path) -> Result<(), Error> {
        if self.new_files > 0 || self.bytes > 0 {
            let fixed = if self.new_files > 0 { RESERVE_BYTES } else { RESUME_RESERVE_BYTES };
            let reserve = fixed + self.bytes / RESERVE_DIVISOR;
            let need = self.bytes.saturating_add(reserve).saturating_sub(self.reclaimed);
            if let Some(have) = space.bytes.filter(|have| *have < need) {
                let path = path.to_owned();
                return Err(match space.is_memory {
                    true => Error::NoMemory { path, need, have },
                    false => Error::NoSpace { path, need, have },
                });
            }
            let need = self.new_files * INODES_PER_FILE + self.new_directories + INODES_RESERVED;
            if let Some(have) = space.inodes.filter(|have| *have < need) {
                return Err(Error::NoInodes { path: path.to_owned(), need, have });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn refuses_only_what_does_not_fit() {
        let space = |bytes, inodes| FreeSpace { bytes: Some(bytes), inodes: Some(inodes), is_memory: false };
        let mut needed = SpaceNeeded::new(4096);
        needed.add_file(MIB - 8192 - 1);
        needed.add_missing(MIB);
        needed.add_directory();
        // 2 MiB of data and ready files, 1 MiB and 2 KiB in reserve; 2 + 1 + 1 inodes.
        let need = 3 * MIB + 2048;
        let path = Path::new("/m");
        assert!(needed.check(space(need, 4), path).is_ok());
        assert!(needed.check(FreeSpace { bytes: None, inodes: None, is_memory: false }, path).is_ok());
        assert!(matches!(
            needed.check(space(need - 1, 4), path),
            Err(Error::NoSpace { need: n, have, .. }) if n == need && have == need - 1
        ));
        let memory = FreeSpace { is_memory: true, ..space(1, 4) };
        assert!(matches!(needed.check(memory, path), Err(Error::NoMemory { have: 1, .. })));
        assert!(matches!(needed.check(space(need, 3), path), Err(Error::NoInodes { need: 4, have: 3, .. })));
        needed.add_reclaimed(MIB);
        assert!(needed.check(space(2 * MIB + 2048, 4), path).is_ok());
    }

    #[test]
    fn small_files_and_their_ready_files_occupy_whole_pages() {
        let needed = [4, 64].map(|kib| {
            let mut needed = SpaceNeeded::new(kib << 10);
            (0..100).for_each(|_| needed.add_file(1));
            needed.bytes >> 10
        });
        assert_eq!(needed, [3 * 400, 3 * 6400]);
    }

    #[test]
    fn needs_nothing_when_nothing_is_missing() {
        assert!(
            SpaceNeeded::new(4096)
                .check(FreeSpace { bytes: Some(0), inodes: Some(0), is_memory: false }, Path::new("/m"))
                .is_ok()
        );
    }
}
