//! Compares a file that another program has filled or changed with its object.
//!
//! The model is visible meanwhile. Until the comparison ends, none of the file's blocks is ready, so that readers wait. It
//! is not an incomplete file: it is neither written, nor hidden, nor truncated, because the bytes may be somebody's only copy.
//! The agent calls [`File::compare`].

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::stat::fchmod;

use super::File;
use crate::compare::{FileToRead, Reading};
use crate::error::Error;
use crate::recover::UnprovenFile;
use crate::state_dir::DATA_MODE;
use ossc_base::BlockIndex;
use ossc_sys::file::FileStat;

/// What a file is compared with.
#[derive(Debug, Default)]
pub(super) struct PendingComparison {
    expected: OnceLock<UnprovenFile>,
    has_matched: AtomicBool,
}

impl PendingComparison {
    /// `None` if the file needs no comparison, or has passed it.
    fn expected(&self) -> Option<&UnprovenFile> {
        self.expected.get().filter(|_| !self.has_matched.load(Ordering::Acquire))
    }
}

impl File {
    /// Says that the file has all its bytes, but perhaps not those of the object.
    pub(crate) fn set_unproven(&self, expected: UnprovenFile) {
        if let Some(record) = &expected.loaded {
            _ = self.restore_digests(record);
        }
        self.comparison.expected.get_or_init(|| expected);
        // Whatever its ready file says stays as it is.
        self.record.set_dirty(false);
    }

    /// Whether the file has to be compared with its object first ([`Self::compare`]).
    #[must_use]
    pub fn is_unproven(&self) -> bool {
        self.comparison.expected().is_some()
    }

    /// Whether bytes are missing, which would read as zeros.
    #[must_use]
    pub fn lacks_bytes(&self) -> bool {
        !self.is_complete() && !self.is_unproven()
    }

    /// Reads the whole file. If it is the listed object, it is complete from now on; otherwise nothing changes, and the
    /// next start knows that without reading it again.
    pub fn compare(&self) -> Result<bool, Error> {
        let Some(expected) = self.comparison.expected() else { return Ok(true) };
        let blocks = || (0..self.layout.block_count()).map(BlockIndex);
        let polynomial = self.object.polynomial;
        let examine = || FileStat::of(self.kept()).map_err(Error::io("examine", &self.path));
        let mut stat = examine()?;
        let sums = loop {
            let file = FileToRead {
                file: self.kept(),
                name: &self.name,
                stat: &stat,
                polynomial,
                layout: self.layout,
                digest: None,
            };
            let read = Reading::resume(&self.directories, &self.cache_epoch, vec![file]).finish().pop();
            let read = read.transpose().map_err(Error::io("read", &self.path))?;
            let before = std::mem::replace(&mut stat, examine()?);
            // Another program may still write to it.
            if stat.size != expected.stat.size {
                return Ok(false);
            }
            if let Some(sums) = read.filter(|_| stat.modified == before.modified) {
                break sums;
            }
        };
        if sums.file_crc64 != expected.crc64 {
            return Ok(false);
        }
        self.ensure_owner_mark()?;
        fchmod(self.kept(), DATA_MODE).map_err(Error::io("set the mode of", &self.path))?;
        blocks().zip(&sums.block_crcs).for_each(|(block, crc64)| self.mark_ready(block, *crc64));
        self.finalize_with(None)?;
        // Last, because from now on the file is recorded, and could be hidden if it were incomplete.
        self.comparison.has_matched.store(true, Ordering::Release);
        self.flush_record()?;
        Ok(true)
    }
}
