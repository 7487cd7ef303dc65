//! Keeps a model file and the record of its progress consistent on the disk.
//!
//! A download may be killed at any moment, and the next run must know which blocks it can trust. So each file has a
//! [ready file](crate::ready_file). Between two writes of the ready file, each new block is appended to a
//! [journal](crate::journal). This module takes a file through these steps:
//!
//! 1. `restore` reads what an earlier run has recorded.
//! 2. `publish` moves the file from the hidden directory `.ossc` to its visible name. If the file is incomplete, the
//!    gate blocks its readers until their bytes have arrived.
//! 3. `persist` updates the ready file.
//! 4. `make_durable` syncs the complete file, so that it survives a power loss.
//! 5. `evict` may later free the file's bytes.
//!
//! An [anonymous](super::anonymous) file has no name, ready file or journal.
//!
//! `ModelFiles` makes one of these calls at a time for each file. If the disk reports that it lost bytes of a file,
//! every block of that file is marked as not ready.

use std::fs;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, RwLock};

use super::{DiskState, File};
use crate::error::{Context, Error, Result};
use crate::journal::JournalKey;
use crate::model_dir::Entry;
use crate::ready_file::{Completion, Identity, ReadyRecord};
use crate::rename::VisibleFile;
use crate::rollback::Rollback;
use crate::state_dir::Flush;
use ossc_base::{BlockIndex, ByteRange, Object, SourceId, ignore_poison, lock};
use ossc_sys::{file, lease};

/// The number of bytes that `write_back` flushes from the page cache to the disk in one step. A slow disk needs a few
/// hundred milliseconds for one step.
pub(crate) const WRITEBACK_STEP: usize = 32 << 20;

/// The work that is still needed to bring a file's state on the disk up to date with its state in memory.
#[derive(Debug)]
pub(super) struct RecordState {
    /// The ready file is out of date.
    is_dirty: AtomicBool,
    /// The file is complete, and its journal or temporary files still exist.
    pub(super) needs_cleanup: AtomicBool,
    /// A mutex that is held while the ready file is written.
    ///
    /// A thread that needs both locks takes `File::disk` first. It may release `File::disk` before it writes.
    writer: Mutex<()>,
}

impl RecordState {
    pub(super) fn outdated() -> Self {
        Self {
            is_dirty: AtomicBool::new(true),
            needs_cleanup: AtomicBool::new(false),
            writer: Mutex::default(),
        }
    }

    /// Sets whether the ready file is out of date, and returns the previous value.
    pub(super) fn set_dirty(&self, is_dirty: bool) -> bool {
        self.is_dirty.swap(is_dirty, Ordering::AcqRel)
    }
}

impl File {
    /// Restores what an earlier run recorded about this inode, unless the disk has lost bytes since.
    pub(crate) fn restore(&self, record: &ReadyRecord) -> Result<()> {
        if let Err(error) = self.check_writeback() {
            tracing::warn!(
                event = "file_bytes_lost",
                file = ?self.path,
                %error,
                "the disk lost bytes of a file from an earlier run; all its blocks are fetched again"
            );
            self.hide_incomplete()?;
            // Empty the journal. The kernel reports a loss only once, so the next run would not learn of the loss, and
            // would trust the journal's entries for the lost blocks.
            self.truncate_journal()?;
            return self.write_record(&self.lock(), Flush::Later);
        }

        for (block, crc) in record.ready_blocks() {
            self.mark_ready(block, crc);
        }
        let is_verified = self.restore_digests(record);

        let mut disk = self.lock();
        disk.completion = record.completion;
        if let Some(completion) = &mut disk.completion {
            completion.verified = is_verified;
            // Set the modification time again if it differs from the object's time. There are two possible causes:
            // the same version was uploaded again at another time, or another program has set the file's time.
            let expected = self.object.modified.into();
            if record.object.modified != self.object.modified || completion.modified != expected {
                completion.modified = self.correct_modified()?.into();
            }
            // A file is durable once it is synced to the disk. The earlier run removed the temporary files before it
            // marked the file as durable, so only a file that is not durable may still have temporary files.
            self.record.needs_cleanup.store(!completion.durable, Ordering::Release);
            self.complete.store(true, Ordering::Release);
        }

        let current = self.to_record(disk.completion);
        let is_up_to_date = current.object == record.object
            && current.loaded_from == record.loaded_from
            && current.completion == record.completion
            && !record.is_unlisted;
        // The ready file is replaced by a plain rename. On ext4, a power loss after such a rename
        // cannot leave the file half written. If the write fails, the next `persist` retries it and reports the error.
        let save = || self.directories.state.write_record_as(&self.name.hash(), &current, Flush::Later);
        if is_up_to_date {
            self.record.set_dirty(false);
        } else {
            let saved = save();
            self.record.set_dirty(saved.is_err());
        }
        Ok(())
    }

    /// Marks a complete file of another program as ossc's own.
    ///
    /// ossc recognizes its own files by the owner mark, `trusted.ossc`.
    pub(crate) fn ensure_owner_mark(&self) -> Result<()> {
        let own_files = self.directories.model.own_files();
        // The file must stay exactly as it is, so remember its inode in memory instead of setting the attribute.
        if self.is_unchangeable {
            own_files.insert(&self.name, Identity::of(&self.stat));
            return Ok(());
        }

        let marked = self.open().and_then(|file| own_files.mark(&file, &self.name));
        marked.context("set the attribute trusted.ossc (needs CAP_SYS_ADMIN) on", &self.path)
    }

    /// Gives the file its visible name, unless it is already visible. A rollback hides the file again, and restores the
    /// file that had the name before.
    pub(crate) fn publish(&self, rollback: &mut Rollback) -> Result<()> {
        let mut disk = self.lock();
        if self.is_visible() || self.is_anonymous() {
            self.visible.store(true, Ordering::Release);
            return Ok(());
        }

        // A link count of 0 means that another process has removed or replaced this file. The hidden name may then
        // refer to that process's incomplete file, which must not be published. A file that cannot be examined counts
        // as displaced too.
        let is_displaced =
            || self.open().and_then(|file| file.metadata()).map_or(true, |metadata| metadata.nlink() == 0);
        if self.directories.model.is_local() && is_displaced() {
            return Err(Error::Displaced { path: self.path.clone() });
        }

        if disk.completion.is_none() {
            self.set_modified()?;
        }

        self.directories.publish(&self.name, disk.former, rollback)?;
        self.visible.store(true, Ordering::Release);
        disk.former = None;
        let ino = self.stat.ino;
        self.directories.add_undo(rollback, &self.name, move |directories, name| directories.hide(name, ino));
        Ok(())
    }

    /// The file of an earlier version that occupies the visible name until this file is published.
    pub(crate) fn former(&self) -> Option<VisibleFile> {
        self.lock().former
    }

    /// Hides the [`Self::former`] file now, instead of at the moment when this file is published.
    pub(crate) fn withdraw_former(&self, rollback: &mut Rollback) -> Result<()> {
        let mut disk = self.lock();
        if let Some(former) = disk.former {
            self.directories.withdraw(&self.name, former, rollback)?;
        }
        disk.former = None;
        Ok(())
    }

    /// Whether a load on another node has removed this hidden file, or has put another file under its visible name.
    ///
    /// See [`ModelFiles::is_overtaken`](crate::ModelFiles::is_overtaken).
    pub(crate) fn is_overtaken(&self) -> bool {
        let former = self.former().map(|former| former.identity);
        let directories = &self.directories;
        let is_unexpected_file = |found: Entry| found.stat.is_file && Some(found.identity()) != former;
        let lost_hidden_file = || matches!(directories.state.find_data(&self.name), Ok(None));
        let shows_other_file =
            || directories.model.find(&self.name).ok().flatten().is_some_and(is_unexpected_file);
        !self.is_visible() && (lost_hidden_file() || shows_other_file())
    }

    /// Hides the file, unless it is complete.
    pub(crate) fn hide_incomplete(&self) -> Result<()> {
        // Check without the lock first, to avoid a long wait. Another thread may hold the lock of a complete file for
        // as long as the disk needs to store that file's ready file.
        if self.is_complete() { Ok(()) } else { self.hide(&self.lock()) }
    }

    /// Moves the file back to its hidden name, unless it is complete or unproven.
    ///
    /// An unproven file is an existing file that is probably complete, but whose checksum is not compared yet.
    fn hide(&self, disk: &DiskState) -> Result<()> {
        if disk.completion.is_some() || self.is_unproven() {
            return Ok(());
        }

        let was_visible = self.visible.swap(false, Ordering::AcqRel);
        if !was_visible {
            return Ok(());
        }
        let hidden = self.directories.hide(&self.name, self.stat.ino);
        // If hiding failed, the file is still visible.
        self.visible.store(hidden.is_err(), Ordering::Release);
        hidden
    }

    /// Whether the file is complete, but not synced to its disk yet.
    #[must_use]
    pub fn is_unsynced(&self) -> bool {
        let completion = self.lock().completion;
        self.is_on_disk() && completion.is_some_and(|completion| !completion.durable)
    }

    /// Like [`Self::is_unsynced`], but never waits for the disk. A file whose sync is being recorded counts as unsynced.
    pub(crate) fn may_be_unsynced(&self) -> bool {
        let is_durable = |disk: &DiskState| disk.completion.is_some_and(|completion| completion.durable);
        self.is_on_disk() && !self.disk.try_lock().is_ok_and(|disk| is_durable(&disk))
    }

    /// Whether [`Self::persist`] has to write the ready file or remove its temporary files.
    pub(crate) fn has_pending_record(&self) -> bool {
        let needs_cleanup = self.is_complete() && self.record.needs_cleanup.load(Ordering::Acquire);
        needs_cleanup || self.record.is_dirty.load(Ordering::Acquire)
    }

    /// Writes the ready file if it is out of date. For a complete file, also removes the journal and temporary files.
    ///
    /// If the disk has lost bytes, marks every block as not ready, and returns the error.
    pub(crate) fn persist(&self) -> Result<()> {
        // There is nothing to record for an existing file whose checksum has not been compared yet.
        if self.is_unproven() {
            return Ok(());
        }

        // Check without the lock, because the check may wait for the disk, and another thread may complete the file
        // meanwhile.
        if let Err(source) = self.check_writeback() {
            return Err(self.mark_lost(&mut self.lock(), source));
        }
        self.flush_record()?;

        let mut disk = self.lock();
        // Another thread may still be writing the ready file, because the file has just become complete. In that
        // case, leave the cleanup below to a later call.
        let Ok(_recording) = self.record.writer.try_lock() else { return Ok(()) };
        let is_recorded = disk.completion.is_some() && !self.record.is_dirty.load(Ordering::Acquire);
        if !is_recorded {
            return Ok(());
        }

        let needed_cleanup = self.record.needs_cleanup.swap(false, Ordering::AcqRel);
        if needed_cleanup {
            if let Err(error) = self.remove_temporaries() {
                self.record.needs_cleanup.store(true, Ordering::Release);
                return Err(error);
            }

            // Set the object's modification time again if the file had another time when it became complete.
            let expected = self.object.modified.into();
            if let Some(completion) = &mut disk.completion
                && completion.modified != expected
            {
                completion.modified = self.correct_modified()?.into();
                self.record.set_dirty(true);
            }
        }
        Ok(())
    }

    /// Writes the ready file if it is out of date.
    ///
    /// The write may wait for a virus scanner, and the scanner may itself be waiting for this file to become
    /// complete. Completing the file needs the lock on `DiskState`. Holding that lock during the write could
    /// therefore deadlock, so the lock is released first.
    pub fn flush_record(&self) -> Result<()> {
        let disk = self.lock();
        let _recording = lock(&self.record.writer);
        let was_dirty = self.record.set_dirty(false);
        if !was_dirty {
            return Ok(());
        }

        let record = self.to_record(disk.completion);
        drop(disk);
        self.write_ready_file(&record, Flush::Later)
    }

    /// Like [`Self::flush_record`], for a file that has just become complete.
    ///
    /// For a file in memory, this also removes the temporary files now, so that their removal does not delay the end
    /// of the load. For a file on a disk, the temporary files stay, because removing them from a busy disk would
    /// delay the next ready file.
    pub fn record_completion(&self) -> Result<()> {
        if self.is_on_disk() { self.flush_record() } else { self.persist() }
    }

    /// Waits until the ready file records that this file is complete. Does not wait for a sync of the file.
    pub fn flush_completion(&self) -> Result<()> {
        // `needs_cleanup` is cleared only after the completion is recorded, so without that flag there is nothing to
        // wait for.
        if self.record.needs_cleanup.load(Ordering::Acquire) { self.flush_record() } else { Ok(()) }
    }

    /// Syncs a complete file to the disk and records that, unless `is_cancelled` becomes true first.
    ///
    /// If the disk lost bytes, the file is hidden and none of its blocks is ready.
    ///
    /// `synced` means that the caller has synced the whole file system since the file became complete. This function
    /// then syncs nothing itself. So the caller must sync the file system once more, to store the updated ready file.
    pub(crate) fn make_durable(&self, synced: bool, is_cancelled: &AtomicBool) -> Result<()> {
        let generation = self.generation();
        if !self.is_complete() {
            return Ok(());
        }

        // Sync without holding the lock, because the sync waits for the disk.
        let opened = self.open().context("open", &self.path)?;
        let outcome = if synced {
            file::check_writeback(&opened)
        } else {
            self.write_back(is_cancelled)
                .and_then(|()| if is_cancelled.load(Ordering::Relaxed) { Ok(()) } else { opened.sync_all() })
        };

        let mut disk = self.lock();
        if let Err(source) = outcome {
            return Err(self.mark_lost(&mut disk, source));
        }
        // If the generation changed during the sync, the file may have newer bytes that the sync did not cover.
        if is_cancelled.load(Ordering::Relaxed) || generation != self.generation() {
            return Ok(());
        }

        let Some(completion) = disk.completion else { return Ok(()) };

        let _recording = lock(&self.record.writer);
        let was_dirty = self.record.set_dirty(true);
        let was_up_to_date = !was_dirty;
        disk.completion = Some(Completion { durable: true, ..completion });

        let record = self.to_record(disk.completion);
        let state = &self.directories.state;
        // If the caller's sync has stored an up-to-date ready file, only the flag `durable` changes. The ready file can
        // then be overwritten in place. Otherwise it is replaced, and synced unless the caller will do that.
        if was_up_to_date && synced {
            state.write_synced_record(&record)?;
        } else {
            state.write_record(&record, if synced { Flush::Later } else { Flush::Now })?;
        }
        self.record.set_dirty(false);
        Ok(())
    }

    /// Flushes the file from the page cache to the disk in steps, and stops early if `is_cancelled` becomes true.
    ///
    /// The steps are small for two reasons: a process cannot exit during a step, and the I/O of other programs has to
    /// wait until the step ends.
    fn write_back(&self, is_cancelled: &AtomicBool) -> io::Result<()> {
        let size = self.size();
        for start in (0..size).step_by(WRITEBACK_STEP) {
            if is_cancelled.load(Ordering::Relaxed) {
                break;
            }
            let step = ByteRange::new(start, size.min(start + WRITEBACK_STEP as u64));
            file::write_back(&*self.open()?, step)?;
        }
        Ok(())
    }

    /// Flushes ready blocks from the page cache to the disk. If the disk lost bytes, no block of the file is ready.
    pub(crate) fn write_back_blocks(&self, range: ByteRange) -> Result<()> {
        // The file may be moving to its visible name. Its final sync covers these blocks, and reports a lasting error.
        let Ok(opened) = self.open() else { return Ok(()) };
        file::write_back(&opened, range).map_err(|source| self.mark_lost(&mut self.lock(), source))
    }

    /// Syncs the written bytes to the disk and drops them from the page cache. If the disk lost bytes, no block of the
    /// file is ready.
    pub fn sync_and_drop_page_cache(&self) -> Result<()> {
        // `kept` is the descriptor that stays open for this file.
        if let Err(source) = self.kept().sync_data() {
            return Err(self.mark_lost(&mut self.lock(), source));
        }
        file::drop_page_cache(self.kept()).context("release the page cache of", &self.path)
    }

    /// Fails if the disk has lost bytes of this file and the kernel has not reported that loss yet.
    fn check_writeback(&self) -> io::Result<()> {
        match self.open() {
            Ok(opened) if self.is_on_disk() => file::check_writeback(&opened),
            // A failure to open the file does not mean that it lost bytes.
            _ => Ok(()),
        }
    }

    /// Handles a file that the disk could not store: marks every block as not ready, and hides the file.
    ///
    /// Returns the error for the caller. A further failure to hide the file or to write the ready file is only logged.
    fn mark_lost(&self, disk: &mut DiskState, source: io::Error) -> Error {
        self.invalidate_locked(disk, /* all blocks */ None);
        if let Err(error) = self.hide(disk) {
            tracing::error!(
                event = "lost_file_hide_failed",
                %error,
                "cannot hide a file whose bytes the disk lost; readers may read wrong bytes until the \
                 agent restarts"
            );
        }
        self.try_write_record(disk);
        Error::Lost { path: self.path.clone(), source }
    }

    /// Writes the ready file. A failure is logged, and the next `persist` retries.
    pub(super) fn try_write_record(&self, disk: &DiskState) {
        if let Err(error) = self.write_record(disk, Flush::Later) {
            tracing::warn!(
                event = "progress_save_failed",
                error = ossc_base::error_chain(&error),
                "cannot write a ready file; the next checkpoint retries"
            );
        }
    }

    /// Writes the ready file if it is out of date. The caller's lock prevents changes during the write.
    pub(super) fn write_record(&self, disk: &DiskState, flush: Flush) -> Result<()> {
        let _recording = lock(&self.record.writer);
        let was_dirty = self.record.set_dirty(false);
        if was_dirty { self.write_ready_file(&self.to_record(disk.completion), flush) } else { Ok(()) }
    }

    fn write_ready_file(&self, record: &ReadyRecord, flush: Flush) -> Result<()> {
        if self.is_anonymous() {
            return Ok(());
        }
        let written = self.directories.state.write_record(record, flush);
        if written.is_err() {
            self.record.set_dirty(true);
        }
        written
    }

    /// The current state as the contents of a ready file.
    ///
    /// A writer stores a block's checksum first and its ready bit second. This function reads them in the opposite
    /// order, so each bit that it finds set has a valid checksum.
    pub(super) fn to_record(&self, completion: Option<Completion>) -> ReadyRecord {
        ReadyRecord {
            // Do not record which source listed the object. A `SourceId` is a position in this load's list of
            // sources, and the next load may list its sources in another order.
            object: Object {
                digest: self.object_digest(),
                source: SourceId::default(),
                ..self.object.clone()
            },
            loaded_from: self.loaded_from.clone(),
            name: self.name.clone(),
            layout: self.layout,
            cache_epoch: self.cache_epoch.to_string(),
            identity: Identity::of(&self.stat),
            completion,
            is_unlisted: false,
            is_wrong: false,
            ignores_md5: self.verification.ignores_md5(),
            is_adopted: self.is_adopted,
            bits: self.blocks.ready.snapshot(),
            crcs: self.blocks.crcs().collect(),
        }
    }

    /// Opens the journal in advance, unless the file has a single block.
    ///
    /// Committing a block must not open a file, because open(2) may wait for a virus scanner, which may be waiting for
    /// this very block.
    pub(crate) fn open_journal(&self) -> Result<()> {
        if self.layout.block_count() > 1 && self.keeps_descriptor() && !self.is_anonymous() {
            let journal = self.directories.state.open_journal(&self.name.hash())?;
            *ignore_poison(self.journal.file.write()) = Some(journal);
        }
        Ok(())
    }

    /// Records a finished block for the next run, in case this process is killed before it writes the ready file.
    pub(super) fn append_to_journal(&self, block: BlockIndex, crc64: u64) {
        let journal = ignore_poison(self.journal.file.read());
        let Some(mut journal) = journal.as_ref() else { return };

        // The key ties each entry to this file and version, so that the entries of another version are not trusted.
        let key = self.journal.key.get_or_init(|| JournalKey::of(&self.to_record(None)));
        // The entry is appended with one write(2), so it is torn only if the kernel crashes.
        if let Err(error) = journal.write_all(&key.encode_entry(block, crc64)) {
            tracing::debug!(
                event = "journal_write_failed",
                file = ?self.path,
                %error,
                "cannot add a block to the journal; the next write of the ready file records it"
            );
        }
    }

    /// Empties the journal, because its blocks are no longer ready. The journal is open afterwards, for the blocks that
    /// will be committed again.
    pub(super) fn truncate_journal(&self) -> Result<()> {
        if let Some(journal) = &*ignore_poison(self.journal.file.read()) {
            return journal.set_len(0).context("truncate the journal of", &self.path);
        }
        self.remove_temporaries()?;
        self.open_journal()
    }

    /// Empties the journal; a failure is only logged.
    pub(super) fn try_truncate_journal(&self) {
        if let Err(error) = self.truncate_journal() {
            tracing::warn!(
                event = "journal_truncate_failed",
                %error,
                "cannot truncate a journal; a restart may treat its invalid blocks as ready"
            );
        }
    }

    /// Removes the journal and the temporary files, which a complete file does not need.
    pub(super) fn remove_temporaries(&self) -> Result<()> {
        drop(ignore_poison(self.journal.file.write()).take());
        if self.is_anonymous() {
            Ok(())
        } else {
            self.directories.state.remove_temporaries(&self.name.hash())
        }
    }

    /// Whether another process has the file open or mapped.
    ///
    /// The check briefly takes a lease on the file (fcntl(2)). If the file is opened meanwhile, the kernel sends
    /// SIGIO to this process, so the process must ignore or handle that signal.
    pub fn is_in_use(&self) -> Result<bool> {
        lease::is_open_elsewhere(self.kept().as_fd()).context("take a lease on", &self.path)
    }

    /// Whether the file has another hard link, for example because another version of the model shares the file.
    #[must_use]
    pub fn has_other_name(&self) -> bool {
        self.open().and_then(|file| file.metadata()).is_ok_and(|metadata| metadata.nlink() > 1)
    }

    /// Whether the file was linked or copied from another directory, instead of being fetched.
    #[must_use]
    pub fn is_reused(&self) -> bool {
        self.is_copied.load(Ordering::Relaxed) || self.has_other_name()
    }

    /// Bytes of the file in memory: in the page cache, or on a file system in memory. `None` if the kernel does not
    /// report them.
    #[must_use]
    pub fn resident_bytes(&self) -> Option<u64> {
        if self.is_on_disk() { file::cached_bytes(self.kept()) } else { self.allocated_bytes().ok() }
    }

    /// Whether the file is on a disk, not only in memory.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.directories.model.is_on_disk() && !self.is_anonymous()
    }

    /// Drops the file from the page cache, if it is complete, synced, and not open elsewhere.
    pub fn drop_page_cache(&self) -> Result<EvictOutcome> {
        let disk = self.lock();
        if !disk.completion.is_some_and(|completion| completion.durable) {
            return Ok(EvictOutcome::NotEvictable);
        }
        if self.is_in_use()? {
            return Ok(EvictOutcome::InUse);
        }

        let before = file::cached_bytes(self.kept());
        file::drop_page_cache(self.kept()).context("release the page cache of", &self.path)?;
        let after = file::cached_bytes(self.kept());
        Ok(EvictOutcome::Freed(before.unwrap_or(0).saturating_sub(after.unwrap_or(0))))
    }

    /// Frees all bytes of a complete file that is not open elsewhere.
    ///
    /// The gate must already be watching the file, and no block of the file may be fetched until this call returns.
    /// After an error, either no block is ready, or all blocks are as before.
    ///
    /// The order of the steps makes it safe for this process to die at any point:
    ///
    /// 1. All blocks are marked as missing, so that the gate blocks each process that opens the file.
    /// 2. The kernel confirms that no process has the file open.
    /// 3. The ready file records that no block is ready.
    /// 4. The bytes are freed.
    pub fn evict(&self) -> Result<EvictOutcome> {
        let mut disk = self.lock();
        // Lock all blocks, because a download request that was given up may still be writing to the file.
        let all_blocks_lock = self.blocks.lock_exclusive();
        let Some(completion) = disk.completion else { return Ok(EvictOutcome::NotEvictable) };
        if self.size() == 0 || self.is_adopted {
            return Ok(EvictOutcome::NotEvictable);
        }

        // Empty the journal. Its entries are tied to the object's version and the inode, and an eviction changes
        // neither. So the next run would otherwise treat the evicted blocks as ready.
        self.truncate_journal()?;
        self.complete.store(false, Ordering::Release);
        all_blocks_lock.invalidate(/* all blocks */ None);

        // A file with another hard link counts as in use. The other link has a ready file of its own, which would
        // still list the evicted blocks as ready.
        let in_use = self.is_in_use().map(|is_open| is_open || self.has_other_name());
        // Give up if the file is in use, and also if the check failed.
        if !matches!(in_use, Ok(false)) {
            self.restore_ready();
            return in_use.map(|_| EvictOutcome::InUse);
        }

        disk.completion = None;
        self.record.set_dirty(true);
        if let Err(error) = self.write_record(&disk, Flush::Now) {
            disk.completion = Some(completion);
            self.restore_ready();
            return Err(error);
        }

        let before = self.allocated_bytes().unwrap_or(0);
        file::punch_hole(self.kept(), self.size()).context("free the space of", &self.path)?;
        self.set_modified()?;
        Ok(EvictOutcome::Freed(before.saturating_sub(self.allocated_bytes().unwrap_or(0))))
    }

    /// Marks every block as ready again, after an eviction that freed nothing. The journal is then no longer needed.
    fn restore_ready(&self) {
        self.record.needs_cleanup.store(true, Ordering::Release);
        for block in self.layout.blocks() {
            self.blocks.ready.set(block);
        }
        self.complete.store(true, Ordering::Release);
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(file::FileStat::of(self.kept())?.allocated)
    }
}

/// The log of the finished blocks, from which the next run recovers them if this process is killed.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The key with which the journal's entries are encoded. It is computed for the first entry.
    key: OnceLock<JournalKey>,
    /// The journal file, while it is needed. See [`File::open_journal`].
    file: RwLock<Option<fs::File>>,
}

/// Result of an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictOutcome {
    /// Number of bytes that were freed on the disk or in memory.
    Freed(u64),
    /// Nothing was freed: a process has the file open or mapped.
    InUse,
    /// Nothing was freed: the file is not complete, not synced to the disk yet, or the user's own.
    NotEvictable,
}
