//! Requests huge pages for a file in memory that would get small ones.
//!
//! Filling and mapping small pages takes several times the CPU time of huge pages. A tmpfs has small pages unless it is
//! mounted with the option `huge`, and anonymous files usually have them too. But any user may request huge pages for a
//! range of such a file, which the kernel calls *collapsing* (`MADV_COLLAPSE`). The module `write` does that before the
//! first bytes of each block.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::errno::Errno;

use super::File;
use ossc_base::{ByteRange, lock};
use ossc_sys::anonymous_file;
use ossc_sys::pages::{PIECE_SIZE, has_address_limit};

/// The requests of one file.
#[derive(Debug, Default)]
pub(super) struct HugePages {
    collapses: AtomicBool,
    /// The ranges for which huge pages were already requested, each as the file's generation and the range's offset.
    collapsed: Mutex<HashSet<(u32, u64)>>,
}

impl File {
    /// Lets the blocks of this file get huge pages, if it is in memory and the kernel does not choose them by itself.
    ///
    /// A block then has zeros instead of a hole while it arrives. So do not call this for a file that becomes visible
    /// before it is complete: if its agent dies, only the holes may tell that bytes are missing.
    pub(crate) fn prefer_huge_pages(&self) {
        // `write_size` is the size of a huge page if the kernel uses huge pages for this file by itself.
        let has_small_pages = self.has_parallel_writes() && self.stat.write_size < PIECE_SIZE;
        let can_gain = has_small_pages && self.size() >= PIECE_SIZE;

        // The request needs a mapping of the file, which may not fit under `ulimit -v`.
        let collapses = can_gain && !has_address_limit() && anonymous_file::can_collapse();
        self.huge_pages.collapses.store(collapses, Ordering::Relaxed);
    }

    /// Whether huge pages must be requested explicitly for this file.
    pub(super) fn collapses(&self) -> bool {
        self.huge_pages.collapses.load(Ordering::Relaxed)
    }

    /// Requests huge pages for the block that contains `offset`.
    ///
    /// Each request interrupts all CPUs, so requests are kept rare: a single request covers the whole block.
    pub(super) fn collapse_at(&self, offset: u64) {
        if !self.collapses() {
            return;
        }

        let length = self.layout.block_size().bytes().max(PIECE_SIZE);
        let range = ByteRange::at(offset - offset % length, length).clip(self.size());
        let is_first = lock(&self.huge_pages.collapsed).insert((self.generation(), range.start()));
        if !is_first {
            return;
        }

        let Some(mapping) = self.parallel_writer.mapping(self.kept(), self.size()) else { return };
        let result = mapping.collapse(range);
        // `EAGAIN` is temporary. After any other error, stop requesting huge pages for this file.
        let is_lasting_failure =
            result.is_err_and(|error| error.raw_os_error() != Some(Errno::EAGAIN as i32));
        if is_lasting_failure {
            self.huge_pages.collapses.store(false, Ordering::Relaxed);
        }
    }
}
