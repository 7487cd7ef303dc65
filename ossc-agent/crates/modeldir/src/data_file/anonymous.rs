//! A file in memory that stands in for a model's file on a slow disk.
//!
//! If the disk is slower than the network, ossc downloads each file into *anonymous* memory, which has no path. ossc's
//! `LD_PRELOAD` library gives programs a descriptor of that memory, from [`File::open_for_program`]. An anonymous file
//! may also stand in for a complete file that would be slow to read from its disk.
//!
//! An anonymous file is fetched and verified like any other file, but it does not survive the process. So its bytes are
//! also copied to the disk, into a hidden file in the state directory `.ossc`. [`File::save_blocks`] copies blocks
//! during the download, and [`File::write_behind`] copies the rest afterwards. The hidden file is then published.

use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::on_disk::WRITEBACK_STEP;
use super::{CopyError, Descriptor, File, FinalizeOutcome, Parts, READ_SIZE};
use crate::error::{Context, Error, Result};
use crate::rollback::Rollback;

use ossc_base::{BlockIndex, ByteRange};
use ossc_sys::file::{self, AlignedBuffer, FileStat, modes};
use ossc_sys::{anonymous_file, procfs};

/// The number of bytes at the end of a file that are copied to the hidden file only after verification.
///
/// Until then, the hidden file has a hole, on which the `LD_PRELOAD` library relies. The library would mistake a file
/// without holes for a finished file on the disk, and would not ask for the file in memory.
const UNSAVED_TAIL: u64 = 1 << 20;

/// The state that is specific to an anonymous file.
#[derive(Debug, Default)]
pub(super) struct Anonymous {
    /// Whether a program has opened the file since the last call of [`File::take_use`].
    was_opened: AtomicBool,
    /// Whether this file's descriptor has been redirected to the published file on the disk, which frees the memory.
    is_stored: AtomicBool,
    /// Whether the visible file on the disk is damaged, and is being overwritten with the bytes of this file.
    repairs_copy: AtomicBool,
}

impl File {
    /// Creates an anonymous file for the same object, which stands in for this file.
    pub(crate) fn stand_in(&self) -> Result<Self> {
        let create = || -> io::Result<_> {
            let handle = anonymous_file::create(self.name.as_str(), self.size())?;
            modes::set_mode(&handle, self.stat.mode & !libc::S_IWUSR)?;
            handle.set_modified(self.object.modified)?;
            Ok((FileStat::of(&handle)?, handle))
        };
        let (stat, handle) = create().context("create a file in memory for", &self.path)?;

        let mut file = Self::new(Parts {
            id: self.id,
            object: self.object.clone(),
            loaded_from: self.loaded_from.clone(),
            name: self.name.clone(),
            layout: self.layout,
            descriptor: Descriptor::Kept(Arc::new(handle)),
            is_unchangeable: false,
            is_adopted: false,
            stat,
            visible: false,
            former: None,
            directories: Arc::clone(&self.directories),
            cache_epoch: Arc::clone(&self.cache_epoch),
        });

        file.anonymous = Some(Anonymous::default());
        file.prefer_huge_pages();
        file.copy_digests(self);
        Ok(file)
    }

    /// Whether this is a file in anonymous memory, which stands in for a file on the disk.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.anonymous.is_some()
    }

    /// Whether [`Self::write_behind`] has begun to repair the visible copy on the disk, and has not finished.
    #[must_use]
    pub fn repairs_copy(&self) -> bool {
        self.anonymous.as_ref().is_some_and(|anonymous| anonymous.repairs_copy.load(Ordering::Acquire))
    }

    fn set_repairs_copy(&self, repairs_copy: bool) {
        if let Some(anonymous) = &self.anonymous {
            anonymous.repairs_copy.store(repairs_copy, Ordering::Release);
        }
    }

    /// Whether the file is anonymous, and [`Self::write_behind`] has not stored it on the disk yet.
    #[must_use]
    pub fn is_only_in_memory(&self) -> bool {
        self.anonymous.as_ref().is_some_and(|anonymous| !anonymous.is_stored.load(Ordering::Relaxed))
    }

    /// Opens the file read-only for a program.
    ///
    /// The caller must open the file first, and check only afterwards that its bytes are ready. An open file cannot
    /// be evicted, so the result of the check then stays true.
    pub fn open_for_program(&self) -> io::Result<fs::File> {
        if let Some(anonymous) = &self.anonymous {
            anonymous.was_opened.store(true, Ordering::Relaxed);
        }
        let file = self.open()?;
        fs::File::open(procfs::fd_path(&*file))
    }

    /// Whether a program has opened this anonymous file since the last call, or still has it open.
    #[must_use]
    pub fn take_use(&self) -> bool {
        let was_opened = self
            .anonymous
            .as_ref()
            .is_some_and(|anonymous| anonymous.was_opened.swap(false, Ordering::Relaxed));
        // If the check fails, assume that the file is in use, so that it is not evicted.
        was_opened || self.is_in_use().unwrap_or(true)
    }

    /// Copies some ready blocks that `hidden` lacks, and waits until the disk has stored them.
    ///
    /// Returns the number of bytes copied, which is 0 if there was nothing to copy.
    pub(crate) fn save_blocks(&self, hidden: &Self, buffer: &mut AlignedBuffer) -> Result<u64> {
        let is_unsaved = |block: &BlockIndex| {
            self.ready().is_ready(*block)
                && !hidden.ready().is_ready(*block)
                && self.layout.range_of(*block).end() + UNSAVED_TAIL <= self.size()
        };

        let mut bytes = 0;
        for block in self.layout.blocks().filter(is_unsaved) {
            // Skip the block if a checksum mismatch has invalidated it since the filter ran.
            let Some(crc64) = self.block_crc64(block) else { continue };
            match hidden.copy_block(self.kept(), block, Some(crc64), buffer) {
                Ok(()) => bytes += self.layout.range_of(block).len(),
                Err(CopyError::Write(error)) => return Err(error),
                // The block was unreadable or did not match its checksum. It stays unsaved, and can be copied later.
                Err(_) => {}
            }
            if bytes >= WRITEBACK_STEP as u64 {
                break;
            }
        }

        if bytes > 0
            && let Err(error) = file::write_back(hidden.kept(), self.range())
        {
            // Invalidate the blocks now. The kernel reports a failed write to the disk only once, so no later check
            // would notice the loss.
            hidden.invalidate();
            return Err(Error::io("write", &self.path)(error));
        }
        Ok(bytes)
    }

    /// Invalidates the blocks of `hidden` that may be wrong, after this file has failed its checksum.
    ///
    /// A saved block may be wrong if this file no longer has the block, or now has it with another checksum.
    pub(crate) fn revoke_saved_blocks(&self, hidden: &Self) {
        if self.generation() == 0 {
            // No block was ever invalidated, so the saved blocks are still right.
            return;
        }

        let is_doubtful = |block: &BlockIndex| {
            hidden.ready().is_ready(*block) && hidden.block_crc64(*block) != self.block_crc64(*block)
        };
        let doubtful: Vec<_> = self.layout.blocks().filter(is_doubtful).collect();
        if !doubtful.is_empty() {
            hidden.invalidate_blocks(&doubtful);
        }
    }

    /// Copies this complete file into `stored`, which is its counterpart on the disk, and publishes `stored`.
    ///
    /// If `stored` is already complete, `stored` is read into the page cache instead. The memory of this file is freed
    /// when the last program closes it. After an error, the disk space of `stored` is freed.
    pub(crate) fn write_behind(&self, stored: &Self, is_cancelled: &AtomicBool) -> Result<()> {
        self.set_repairs_copy(stored.is_visible() && !stored.is_complete());

        if stored.is_complete() {
            stored.read_ahead(is_cancelled);
        } else if let Err(error) = self.copy_to(stored, is_cancelled) {
            stored.invalidate();
            // `stored` may be visible, because a damaged file is repaired under its visible name.
            stored.hide_incomplete()?;
            // Ignore a failure to free the space, because the error of the copy is the one to report.
            file::punch_hole(stored.kept(), stored.size()).ok();
            return Err(error);
        }

        // `stored` is still incomplete if the copy was cancelled.
        if stored.is_complete() {
            self.set_repairs_copy(false);
            if stored.is_unsynced() {
                stored.persist()?;
                let never_cancelled = AtomicBool::new(false);
                stored.make_durable(/* synced */ false, &never_cancelled)?;
            }
            stored.publish_unless_edited()?;
            if let Some(anonymous) = &self.anonymous {
                anonymous.is_stored.store(true, Ordering::Relaxed);
            }
            anonymous_file::replace(self.kept(), stored.kept()).context("free the memory of", &self.path)?;
        }
        Ok(())
    }

    /// Publishes this file, whose bytes programs may have read already.
    ///
    /// Until now, a symbolic link has held the file's name. A program may have replaced that link with its own file, as
    /// `sed -i` does. The program's file then stays, and this file is discarded.
    pub(crate) fn publish_unless_edited(&self) -> Result<()> {
        let mut rollback = Rollback::default();
        match self.publish(&mut rollback) {
            Err(Error::PathOccupied { .. }) => {
                let state = &self.directories.state;
                state.remove_data(&state.data_name(&self.name))?;
                // Count the file as published, as if the program had replaced it only afterwards.
                self.visible.store(true, Ordering::Release);
            }
            published => published?,
        }
        // Keep the changes. Dropping `rollback` would otherwise undo them.
        rollback.disarm();
        Ok(())
    }

    /// Reads the file into the page cache, so that a later program finds it cached, as it would after a download.
    /// Read errors are ignored, because that program will encounter and report them itself.
    fn read_ahead(&self, is_cancelled: &AtomicBool) {
        let mut buffer = vec![0; READ_SIZE];
        let mut offset = 0;
        // Stop when cancelled, at the end of the file, or after an error.
        while !is_cancelled.load(Ordering::Relaxed) {
            match self.read_at(offset, &mut buffer) {
                Ok(0) | Err(_) => break,
                Ok(count) => offset += count as u64,
            }
        }
    }

    /// Copies the blocks that `hidden` lacks or has with other contents, and verifies `hidden`.
    ///
    /// If the copy is cancelled, the result is `Ok`, and `hidden` stays incomplete.
    fn copy_to(&self, hidden: &Self, is_cancelled: &AtomicBool) -> Result<()> {
        let differs = |block: &_| hidden.block_crc64(*block) != self.block_crc64(*block);
        let missing: Vec<_> = self.layout.blocks().filter(differs).collect();
        hidden.invalidate_blocks(&missing);

        let mut buffer = AlignedBuffer::default();
        let mut flushed = 0;
        for block in missing {
            if is_cancelled.load(Ordering::Relaxed) {
                return Ok(());
            }
            hidden.copy_block(self.kept(), block, self.block_crc64(block), &mut buffer).map_err(|error| {
                match error {
                    CopyError::Write(error) => error,
                    error => Error::io("copy", &self.path)(io::Error::other(error)),
                }
            })?;
            // Flush in steps. Unflushed pages would otherwise pile up in memory, and would slow down the writes of
            // other programs.
            let end = self.layout.range_of(block).end();
            if end - flushed >= WRITEBACK_STEP as u64 || end == self.size() {
                file::write_back(hidden.kept(), ByteRange::new(flushed, end)).context("write", &self.path)?;
                flushed = end;
            }
        }

        hidden.copy_digests(self);
        match hidden.finalize()? {
            FinalizeOutcome::Verified | FinalizeOutcome::Unverified => hidden.flush_record(),
            _ => Err(Error::io("copy", &self.path)(io::Error::other("the copy has a different checksum"))),
        }
    }
}
