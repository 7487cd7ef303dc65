//! Stores the model files in `MODEL_DIR` and tracks which blocks are ready. The map of ready blocks is kept in memory
//! and on disk.
//!
//! `ModelFiles::open` creates the objects as hidden files of full size, or resumes the files of an earlier run. The agent
//! has the gate mark the files and then publishes them. Workers write and commit blocks, the gate queries the ready
//! map, and a complete file is finalized: its checksum is compared with that of the object. `persist`, called from time
//! to time, and `close`, called at the end, save to disk what the next run needs. Between these calls a journal records
//! each committed block, so that an agent that is killed loses only the blocks in flight. The state is in
//! `MODEL_DIR/.ossc`: `incoming/` has the hidden files, `ready/` the ready files and journals.
//!
//! Invariants: a ready bit is set only after the bytes are in the file. A visible file is complete, or was published
//! behind a gate that has held its readers ever since. The agent changes files only inside the model directory, and
//! only those that an agent made or that have the bytes of the object. A complete file is removed only when the new
//! version of the model is complete and on the disk, or needs the space.
//!
//! Other modules hold readers (`gate`), choose what to fetch (`fetch`), and decide when to persist and how to handle a
//! lost file (`agent`).

mod apply_plan;
mod compare;
mod config;
mod control_socket;
mod crc_combine;
mod data_file;
mod error;
mod file_role;
mod foreign_files;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/store.rs"]
pub mod fuzzing;
mod inherited_fds;
mod inspect;
mod journal;
mod loaded;
mod model_dir;
pub mod model_link;
pub mod modelscope_index;
mod name_conflicts;
mod object_path;
mod open;
mod own_files;
mod owner;
mod placeholder;
mod previous_version;
mod publish;
mod ready_file;
mod ready_map;
mod reclaim;
mod recover;
mod rename;
mod report;
mod reuse;
mod rollback;
mod space;
mod staging;
mod start_plan;
mod state_dir;
#[cfg(test)]
mod tests;
mod update_readers;
mod usage_lock;
mod verifier;

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{self, AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

pub use config::Config;
pub use control_socket::{ConnectOutcome, ControlSocket, unauthorized_uid};
pub use data_file::{EvictOutcome, ExternalChange, File, FinalizeOutcome, Inode, ReceiveError};
pub use error::Error;
pub use file_role::{FileRole, extension_of, is_weights, series_of, unsharded_name};
pub use foreign_files::all_files;
pub use inspect::{Completeness, CorruptBlock, InspectedFile, Inspection, InvalidReason, Scrub, inspect};
pub use loaded::{LoadedFile, Location, compare_read_only, loaded_files};
pub use model_dir::check_mount;
pub use object_path::STATE_DIR;
pub use open::{StartOptions, check_unlocked, hide_incomplete, hide_incomplete_with, recorded_objects};
pub use owner::Owner;
pub use placeholder::enable_placeholders;
pub use previous_version::{NewFiles, roll_back_update};
pub use ready_map::ReadyMap;
pub use report::{FileCount, OpenReport};
pub use staging::{Condition, FileRecord, Staging, file_records};
pub use start_plan::objects_needing_checksum;
pub use state_dir::INCOMING_DIR;
pub use update_readers::reader_of_update;
pub use usage_lock::UsageLock;
pub use verifier::{Hasher, digest_of};

use publish::PendingStart;
use rename::Directories;

use ossc_base::{ByteSize, FileId, Object, natural_order};

/// How long a starting agent waits for the lock of an agent that has ended; for [`hide_incomplete`].
pub const LOCK_TIMEOUT: Duration = state_dir::LOCK_TIMEOUT;
/// Up to this number, complete files are synced one by one, which costs the disk two cache flushes each; 10 000 small
/// files took 100 s that way. More files are synced together, with their whole file system.
const MAX_SINGLE_SYNCS: usize = 64;

/// Opens the state directory of a model directory, for modules that have a socket there.
///
/// # Errors
/// Those of open(2); `NotFound` if no agent has used the model directory yet.
pub fn state_dir(model_dir: &Path) -> io::Result<fs::File> {
    let root = fs::File::options().read(true).custom_flags(libc::O_DIRECTORY).open(model_dir)?;
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    ossc_sys::file::open_beneath(root.as_fd(), Path::new(STATE_DIR), flags, Mode::empty())
}

/// Whether a process has locked a model directory whose state this user can read.
#[must_use]
pub fn is_locked(model_dir: &Path) -> bool {
    state_dir(model_dir).is_ok_and(|dir| state_dir::is_locked(&dir))
}

/// All files of one load. Keeps the model directory locked.
#[derive(Debug)]
pub struct ModelFiles {
    files: Vec<Arc<File>>,
    report: OpenReport,
    /// Holds the lock, even if the load has no files.
    directories: Arc<Directories>,
    /// Steps that remain until the model is visible.
    pending: Mutex<PendingStart>,
    /// Whether files of earlier versions may exist.
    has_earlier: AtomicBool,
    /// Hashes of names outside of the load whose earlier version is still the visible one.
    kept_earlier: HashSet<String>,
    is_sync_cancelled: AtomicBool,
    /// See [`Self::require_sync`].
    needs_sync: AtomicBool,
    owner: Option<Owner>,
}

impl ModelFiles {
    /// Checks names and space, then creates hidden files or resumes those of an earlier run. Complete files of an
    /// earlier run are ready at once, under their visible names. Blocks, for long if files must be compared by
    /// checksum. A failure is rolled back.
    pub fn open(config: &Config, objects: Vec<Object>) -> Result<Self, Error> {
        Self::open_with(config, objects, StartOptions::default())
    }

    /// `open` with options.
    pub fn open_with(config: &Config, objects: Vec<Object>, start: StartOptions) -> Result<Self, Error> {
        let boot_id =
            ossc_sys::file::boot_id().map_err(Error::io("read", Path::new(ossc_sys::file::BOOT_ID)))?;
        open::open(config, objects, start, &boot_id)
    }

    /// `open` with a given boot id, so that tests can simulate a reboot.
    #[cfg(test)]
    fn open_in_boot(config: &Config, objects: Vec<Object>, boot_id: &str) -> Result<Self, Error> {
        open::open(config, objects, StartOptions::default(), boot_id)
    }

    /// The absolute path of the model directory.
    #[must_use]
    pub fn model_dir(&self) -> &Path {
        self.directories.model.path()
    }

    /// What `open` found and did.
    #[must_use]
    pub fn report(&self) -> &OpenReport {
        &self.report
    }

    /// The files, indexed by `FileId`, in natural order of their names.
    #[must_use]
    pub fn files(&self) -> &[Arc<File>] {
        &self.files
    }

    /// One file.
    #[must_use]
    pub fn file(&self, id: FileId) -> Option<&Arc<File>> {
        self.files.get(id.index())
    }

    /// The file of the object with this name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&Arc<File>> {
        let at = self.files.binary_search_by(|file| natural_order(&file.object().name, name)).ok()?;
        self.files.get(at)
    }

    /// Names of files in the model directory that are not part of the model; at most 100.
    #[must_use]
    pub fn foreign_files(&self) -> Vec<String> {
        let OpenReport { edited, excluded, .. } = &self.report;
        foreign_files::find_foreign(self.directories.model.path(), |name| {
            self.find(name).is_some() || edited.iter().chain(excluded).any(|known| known == name)
        })
    }

    /// Writes the ready files that changed. They survive a restart of the agent, but not yet a power loss. Continues
    /// after a failure and returns the first error.
    pub fn flush_records(&self) -> Result<(), Error> {
        for_each_file(&self.files, File::persist)
    }

    /// `flush_records`, and syncs complete files so that they survive a power loss. Blocks for as long as the disk
    /// needs; call it off the data path.
    pub fn persist(&self) -> Result<(), Error> {
        self.flush_records().and(self.make_durable(&self.is_sync_cancelled))?;
        self.remove_earlier()
    }

    /// Ends a sync that runs, and has later calls of [`Self::persist`] sync nothing. Complete files that the kernel has not
    /// written to the disk yet are valid until the next boot; then they are compared by their checksums.
    pub fn cancel_sync(&self) {
        self.is_sync_cancelled.store(true, Ordering::Relaxed);
    }

    /// Has [`Self::persist`] sync the model when it is complete, also after [`Self::cancel_sync`], because it replaces another version.
    pub fn require_sync(&self) {
        self.needs_sync.store(true, Ordering::Relaxed);
    }

    /// Waits until the disk has stored the complete files, all ready files and all names, if the model replaces another version.
    pub fn sync_update(&self) -> Result<(), Error> {
        if !self.needs_sync.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.flush_records()?;
        self.make_durable(&AtomicBool::new(false))?;
        self.directories.model.sync()
    }

    fn make_durable(&self, is_cancelled: &AtomicBool) -> Result<(), Error> {
        if is_cancelled.load(Ordering::Relaxed) {
            return Ok(());
        }
        let pending: Vec<_> = self.files.iter().filter(|file| file.is_unsynced()).cloned().collect();
        let sync_all = || self.directories.model.sync();
        // A failed sync of the file system does not say which file lost bytes; a sync of each file does.
        if pending.len() > MAX_SINGLE_SYNCS && sync_all().is_ok() {
            for_each_file(&pending, |file| file.make_durable(true, is_cancelled)).and(sync_all())
        } else {
            for_each_file(&pending, |file| file.make_durable(false, is_cancelled))
        }
    }

    /// Creates the link of the model directory ([`model_link`]). All files must be visible.
    pub fn create_link(&self) {
        model_link::create_for(self.directories.model.root());
    }

    /// Hides every incomplete file. The calling thread needs CAP_SYS_ADMIN to recognize the files.
    pub fn hide_incomplete(&self) -> Result<(), Error> {
        if self.files.iter().any(|file| !file.is_complete()) {
            model_link::remove_for(self.directories.model.root());
        }
        for_each_file(&self.files, File::hide_incomplete)
    }

    /// Hides every incomplete file, calls `on_hidden`, then persists. The last call of a run.
    pub fn close(&self, on_hidden: impl FnOnce()) -> Result<(), Error> {
        let outcome = self.hide_incomplete();
        on_hidden();
        let unsynced = self.files.iter().filter(|file| file.is_unsynced());
        let (files, bytes) =
            unsynced.fold((0, 0), |(files, bytes), file| (files + 1, bytes + file.layout().size()));
        if files > 0 {
            let bytes = ByteSize(bytes);
            tracing::info!(event = "final_sync_started", files, %bytes, "waiting for the disk to store complete files");
        }
        outcome.and(self.persist())
    }
}

/// Runs `step` for every file, also after a failure, and returns the first error.
fn for_each_file(files: &[Arc<File>], step: impl Fn(&File) -> Result<(), Error>) -> Result<(), Error> {
    files.iter().map(|file| step(file)).fold(Ok(()), Result::and)
}
