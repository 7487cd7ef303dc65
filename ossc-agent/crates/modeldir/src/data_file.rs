//! A model file that is filled block by block, while programs may already read it.
//!
//! The file is a copy of an [object](ossc_base::Object). The workers of the crate `fetch` write its bytes from many
//! threads. When a block is fully written, a worker commits it. Once all blocks are ready, `File::finalize` checks the
//! file, which is then complete. This module retries nothing. After a failed write, the block is not ready, and `fetch`
//! retries it or gives up.
//!
//! The file starts out hidden in the state directory `.ossc`. `ModelFiles` publishes it. There are two kinds of load:
//!
//! - A *download* publishes only complete files.
//! - The agent also publishes incomplete files. Its gate blocks each reader until the reader's blocks are ready. The
//!   agent opens its own descriptor before the gate watches the file. Such a descriptor causes no fanotify events, so
//!   the gate never blocks an operation of this module.
//!
//! The submodules share the work:
//!
//! - `blocks` tracks which blocks are ready.
//! - `write` stores the bytes. `parallel_writer` and `overflow` let several threads do so at once.
//! - `huge_pages` makes writes to a file in memory cheaper.
//! - `verification` compares the checksums, and `hash_task` calculates them.
//! - `on_disk` saves the list of ready blocks for the next run, in a ready file.
//! - `anonymous` lets a file in memory stand in for a hidden file.
//! - `streamed` passes the blocks to one reader without storing them.

mod anonymous;
mod blocks;
mod hash_task;
mod huge_pages;
mod on_disk;
mod overflow;
mod parallel_writer;
mod streamed;
mod verification;
mod write;

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::{fs, io};

use self::anonymous::Anonymous;
use self::blocks::Blocks;
use self::huge_pages::HugePages;
use self::on_disk::{Journal, RecordState};
use self::parallel_writer::ParallelWriter;
use self::verification::{PendingComparison, Verification};
use self::write::WriteClock;
use super::error::{Context, Result};
use super::object_path::ObjectPath;
use super::ready_file::{Completion, LoadedFrom};
use super::ready_map::ReadyMap;
use super::rename::{Directories, VisibleFile};
use ossc_base::{BlockIndex, ByteRange, FileId, Layout, Object, lock};
use ossc_sys::file::FileStat;

pub use self::hash_task::HashTask;
pub use self::on_disk::EvictOutcome;
pub(crate) use self::on_disk::WRITEBACK_STEP;
pub use self::streamed::StreamedBlock;
pub(crate) use self::streamed::StreamedBlocks;
pub use self::verification::FinalizeOutcome;
pub use self::write::{CopyError, ReceiveError};

/// Device and inode number, as fstat(2) gives them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Inode {
    /// st_dev.
    pub dev: u64,
    /// st_ino.
    pub ino: u64,
}

/// A change that another program has made to a visible file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExternalChange {
    /// The file's path no longer exists.
    Deleted,
    /// The file's path leads to another file.
    Replaced,
    /// The file's size has changed.
    Resized,
}

/// One model file.
#[derive(Debug)]
pub struct File {
    id: FileId,
    object: Object,
    pub(super) loaded_from: LoadedFrom,
    pub(super) name: ObjectPath,
    path: PathBuf,
    layout: Layout,
    descriptor: Descriptor,
    /// Set if this is an anonymous file: a file in memory that has no path, and stands in for a file on the disk.
    anonymous: Option<Anonymous>,
    /// Whether this process must leave the file exactly as it is, for example because another user owns it. See
    /// [`ModelDir::is_unchangeable`](crate::model_dir::ModelDir::is_unchangeable).
    is_unchangeable: bool,
    /// See [`File::is_adopted`].
    is_adopted: bool,
    /// The metadata from when the file was first opened.
    stat: FileStat,
    blocks: Blocks,
    verification: Verification,
    /// Whether the file is complete. This mirrors `DiskState::completion.is_some()`, and can be read without the
    /// lock.
    complete: AtomicBool,
    /// Used for a file that existed before the load, and has yet to be compared with the object.
    comparison: PendingComparison,
    /// Whether the file has its visible name. The flag changes only while `disk` is locked, and becomes false before
    /// the file is hidden.
    visible: AtomicBool,
    /// Whether this load has copied the bytes from another directory.
    pub(crate) is_copied: AtomicBool,
    /// See [`File::release`].
    is_released: AtomicBool,
    /// See [`File::set_moved`].
    is_moved: AtomicBool,
    /// Whether the ready file has to be written again.
    record: RecordState,
    /// Logs each committed block between two writes of the ready file.
    journal: Journal,
    parallel_writer: ParallelWriter,
    huge_pages: HugePages,
    /// Measures how often the file is written.
    write_clock: WriteClock,
    disk: Mutex<DiskState>,
    directories: Arc<Directories>,
    /// Identifies this boot and this mount. Bytes that are not synced to the disk can be trusted only within one epoch.
    cache_epoch: Arc<str>,
}

/// State that changes rarely, and only together with an operation on the disk.
///
/// The lock `File::disk` is held during that operation. It must be taken before the locks of `Blocks`.
#[derive(Debug)]
struct DiskState {
    /// The file of an earlier version that occupies the visible name until this file is published.
    former: Option<VisibleFile>,
    completion: Option<Completion>,
}

/// Arguments of [`File::new`], which does not access the disk itself.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) id: FileId,
    pub(super) object: Object,
    pub(super) loaded_from: LoadedFrom,
    pub(super) name: ObjectPath,
    pub(super) layout: Layout,
    pub(super) descriptor: Descriptor,
    pub(super) is_unchangeable: bool,
    pub(super) is_adopted: bool,
    pub(super) stat: FileStat,
    pub(super) visible: bool,
    pub(super) former: Option<VisibleFile>,
    pub(super) directories: Arc<Directories>,
    pub(super) cache_epoch: Arc<str>,
}

impl File {
    /// A file without ready blocks.
    pub(super) fn new(parts: Parts) -> Self {
        let Parts {
            id,
            object,
            loaded_from,
            name,
            layout,
            descriptor,
            is_unchangeable,
            stat,
            directories,
            ..
        } = parts;
        let file = Self {
            id,
            path: directories.model.path_of(&name),
            verification: Verification::default(),
            object,
            loaded_from,
            name,
            layout,
            descriptor,
            anonymous: None,
            is_unchangeable,
            is_adopted: parts.is_adopted,
            stat,
            blocks: Blocks::new(layout),
            complete: AtomicBool::new(false),
            comparison: PendingComparison::default(),
            visible: AtomicBool::new(parts.visible),
            is_copied: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            is_moved: AtomicBool::new(false),
            // No ready file is known to describe this state yet.
            record: RecordState::outdated(),
            journal: Journal::default(),
            parallel_writer: ParallelWriter::default(),
            huge_pages: HugePages::default(),
            write_clock: WriteClock::start(),
            disk: Mutex::new(DiskState { former: parts.former, completion: None }),
            directories,
            cache_epoch: parts.cache_epoch,
        };

        if let Some(digest) = &file.object.digest {
            file.set_object_digest(digest);
        }
        file
    }

    /// Index of the file in `ModelFiles::files`.
    #[must_use]
    pub fn id(&self) -> FileId {
        self.id
    }

    /// The object from which the file is filled.
    #[must_use]
    pub fn object(&self) -> &Object {
        &self.object
    }

    /// The path of the file below the model directory.
    pub fn name(&self) -> &String {
        &self.object.name
    }

    /// Whether a load found this file in place, and did not write it. Its bytes are then the user's, and never freed.
    #[must_use]
    pub fn is_adopted(&self) -> bool {
        self.is_adopted
    }

    /// Size of the complete file in bytes.
    pub fn size(&self) -> u64 {
        self.layout.size()
    }

    /// All bytes of the file.
    pub fn range(&self) -> ByteRange {
        ByteRange::new(0, self.size())
    }

    /// The file's division into blocks.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// The absolute visible path. The file is at this path once `ModelFiles::publish` has been called.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file has its visible name. An anonymous file (a file in memory without a path) has no such name,
    /// and counts as visible once programs may open it.
    #[must_use]
    pub fn is_visible(&self) -> bool {
        self.visible.load(Ordering::Acquire)
    }

    /// Lets programs have a descriptor of this complete file, although it stays hidden until it is synced.
    pub fn release(&self) {
        self.is_released.store(true, Ordering::Release);
    }

    /// Whether programs may read the whole file, by its name or through [`Self::open_for_program`].
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.is_visible() || self.is_released.load(Ordering::Acquire)
    }

    /// How another program has changed the file since it became visible. Never waits for a lock.
    #[must_use]
    pub fn external_change(&self) -> Option<ExternalChange> {
        if !self.is_visible() || self.is_anonymous() {
            return None;
        }

        // A moved file is no longer at its path, so it is examined through its descriptor.
        let at_path = fs::symlink_metadata(&self.path);
        let found = if self.is_moved.load(Ordering::Acquire) { self.kept().metadata() } else { at_path };
        match found {
            Ok(meta) if meta.nlink() == 0 => Some(ExternalChange::Deleted),
            Ok(meta) if (meta.dev(), meta.ino()) != (self.stat.dev, self.stat.ino) => {
                Some(ExternalChange::Replaced)
            }
            Ok(meta) if meta.len() != self.layout.size() => Some(ExternalChange::Resized),
            Ok(_) => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(ExternalChange::Deleted),
            // Any other error does not prove a change.
            Err(_) => None,
        }
    }

    /// Records whether the file was moved from the model directory into the cache of a model hub's client library.
    ///
    /// A moved file may be missing from its visible path, and [`Self::external_change`] does not report that as a
    /// deletion.
    pub fn set_moved(&self, is_moved: bool) {
        self.is_moved.store(is_moved, Ordering::Release);
    }

    /// The identity of the inode, which stays the same from the file's creation to its completion.
    #[must_use]
    pub fn inode(&self) -> Inode {
        Inode { dev: self.stat.dev, ino: self.stat.ino }
    }

    /// The agent's own descriptor, which was opened for reading and writing before any fanotify mark existed.
    ///
    /// Do not call this if [`StartOptions::descriptors`](crate::StartOptions::descriptors) is set, because the file may
    /// then have no open descriptor.
    #[must_use]
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.kept().as_fd()
    }

    /// Whether several threads can write to the file at the same time.
    ///
    /// Only a file in memory always allows that. For a file on a disk, see [`Self::write_overflow`].
    #[must_use]
    pub fn has_parallel_writes(&self) -> bool {
        !self.is_on_disk() && self.keeps_descriptor()
    }

    /// The map of ready blocks.
    #[must_use]
    pub fn ready(&self) -> &ReadyMap {
        &self.blocks.ready
    }

    fn mark_ready(&self, block: BlockIndex, crc64: u64) {
        self.blocks.set_ready(block, crc64);
        self.record.set_dirty(true);
    }

    /// The CRC-64 of a ready block. The crate `peer` sends it to other nodes together with the block.
    #[must_use]
    pub fn block_crc64(&self, block: BlockIndex) -> Option<u64> {
        self.blocks.crc64(block)
    }

    /// Reads bytes of ready blocks, as pread(2).
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize> {
        self.open().and_then(|file| file.read_at(buf, offset)).context("read", &self.path)
    }

    /// Whether `finalize` has succeeded, now or in an earlier run.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// Marks every block as not ready, after a checksum mismatch. No block of this file may be downloading.
    pub fn invalidate(&self) {
        let mut disk = self.lock();
        self.invalidate_locked(&mut disk, None);
        self.try_write_record(&disk);
    }

    /// Marks these blocks as not ready, because other nodes may have sent wrong bytes for them. The file must not be
    /// complete, and none of these blocks may be downloading.
    pub fn invalidate_blocks(&self, blocks: &[BlockIndex]) {
        let mut disk = self.lock();
        self.invalidate_locked(&mut disk, Some(blocks));
        self.try_write_record(&disk);
    }

    /// Marks `blocks` as not ready, or all blocks if it is `None`.
    fn invalidate_locked(&self, disk: &mut DiskState, blocks: Option<&[BlockIndex]>) {
        let exclusive = self.blocks.lock_exclusive();
        // Empty the journal, or the next run would take the invalidated blocks for ready.
        self.try_truncate_journal();
        self.complete.store(false, Ordering::Release);
        disk.completion = None;
        exclusive.invalidate(blocks);
        self.record.set_dirty(true);
    }

    /// Sets the file's modification time to that of the object, and returns the time as the file system stores it.
    ///
    /// If the file belongs to another user, this thread may lack the permission. That is not an error, because
    /// [`Self::persist`] sets the time later.
    pub(super) fn set_modified(&self) -> Result<std::time::SystemTime> {
        let set = || {
            let file = self.open()?;
            if !self.is_unchangeable
                && let Err(error) = file.set_modified(self.object.modified)
                && error.kind() != io::ErrorKind::PermissionDenied
            {
                return Err(error);
            }
            file.metadata()?.modified()
        };
        set().context("set the modification time of", &self.path)
    }

    /// Like [`Self::set_modified`], for a complete file. A file with a second hard link keeps its time, because the
    /// ready file of its other name records that time too.
    pub(super) fn correct_modified(&self) -> Result<std::time::SystemTime> {
        let metadata = self.open().and_then(|file| file.metadata()).context("examine", &self.path)?;
        if metadata.nlink() > 1 {
            return metadata.modified().context("examine", &self.path);
        }
        self.set_modified()
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.disk)
    }

    /// Whether the file has a descriptor that stays open. Otherwise the file is opened by its name whenever it is
    /// needed.
    #[must_use]
    pub fn keeps_descriptor(&self) -> bool {
        matches!(self.descriptor, Descriptor::Kept(_))
    }

    /// The descriptor that stays open for this file.
    ///
    /// A file that is opened on demand, or streamed, has no such descriptor, and this function should not be called
    /// for it. If it is called anyway, it returns the model directory's descriptor, so that a read or write fails
    /// instead of panicking.
    fn kept(&self) -> &fs::File {
        match &self.descriptor {
            Descriptor::Kept(file) => file,
            Descriptor::OnDemand(_) | Descriptor::Streamed(_) => self.directories.model.root(),
        }
    }

    /// Returns a descriptor of the file, which the caller should keep only for one operation.
    pub fn open(&self) -> io::Result<Arc<fs::File>> {
        let mut shared = match &self.descriptor {
            Descriptor::Kept(file) => return Ok(Arc::clone(file)),
            Descriptor::OnDemand(shared) => lock(shared),
            Descriptor::Streamed(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        if let Some(file) = shared.upgrade() {
            return Ok(file);
        }

        let model = &self.directories.model;
        let state = &self.directories.state;
        // Only a download (a load without a gate) opens files on demand. A download publishes only complete files, so
        // a visible file needs no write access.
        let opened = if self.is_visible() {
            model.open_read_only(&self.name)
        } else if self.is_unchangeable || self.is_complete() {
            state.open_data_read_only(&self.name)
        } else {
            state.open_data(&self.name)
        };
        let file = Arc::new(opened.map_err(io::Error::other)?);

        // The name may lead to another file by now. Inode numbers are compared only on a local file system.
        if model.is_local() && file.metadata()?.ino() != self.stat.ino {
            return Err(io::Error::other("another process has replaced the file"));
        }
        *shared = Arc::downgrade(&file);
        Ok(file)
    }
}

/// The size of one read when a file is read back for a checksum. It is small enough for the CPU cache.
const READ_SIZE: usize = 128 << 10;

/// How a file is accessed.
///
/// An agent keeps all descriptors open, because its own gate would block a later open(2). A download, which has no
/// gate, may have more files than it can keep open.
#[derive(Debug)]
pub(crate) enum Descriptor {
    Kept(Arc<fs::File>),
    /// The file is opened when needed. Threads share the descriptor for as long as any of them uses it.
    OnDemand(Mutex<Weak<fs::File>>),
    /// The file is never stored. Its blocks only pass through memory.
    Streamed(StreamedBlocks),
}
