//! Holds huggingface_hub's lock of each blob until a load completes that blob.
//!
//! A blob is the file in the cache that stores the contents of one model file. The client (huggingface_hub) locks
//! `.locks/models--ORG--NAME/ID.lock` with flock(2) before it fetches a blob. If the blob exists by the time the client
//! obtains the lock, the client uses it (`_hf_hub_download_to_cache_dir` in its `file_download.py`).
//!
//! If this process exits before the load is complete, the kernel releases the locks, and the client fetches the
//! remaining files. By watching which locks the client polls, the load learns which files the client needs next.

use std::collections::HashMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use super::folder::Folder;
use super::partial_files::BlobLock;
use super::{links, partial_files, paths, placement};
use crate::error::{Error, Result};
use ossc_base::Object;
use ossc_spec::HubCache;

/// How long a client counts as waiting after it last polled a lock. The client polls every 50 ms, so this is 40
/// polls.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time between two polls of a client that polls without a pause. This is two of its poll intervals.
const TRY_TIMEOUT: Duration = Duration::from_millis(100);
/// The mode of a lock file, regardless of the umask. The group may write, because all users of a shared cache open the
/// file for writing (the client's `WeakFileLock`).
const LOCK_MODE: u32 = 0o664;

/// The locks of the blobs that are being fetched.
#[derive(Debug)]
pub struct BlobLocks {
    cache: HubCache,
    /// The commit that is loaded.
    pub commit: String,
    /// The held locks, by the name of the lock file.
    held: HashMap<String, Lock>,
    /// The folder of the lock files, or the error from creating it. This field is dropped after `held`, so that the
    /// locks of the blobs are free by the time the next download reserves the folder.
    folder: io::Result<LockFolder>,
    /// An inotify watch that reports which files a client asks for. A waiting client opens the lock file of its blob
    /// 20 times a second.
    demands: Option<Inotify>,
    /// When a client last polled a lock that is held.
    last_wait: Option<Instant>,
}

#[derive(Debug)]
struct Lock {
    _file: File,
    /// The name of the model's file, as long as no client has asked for it. `None` afterwards.
    undemanded: Option<String>,
    /// The object, if its blob is complete but the lock is kept until the client asks for the file.
    ///
    /// When the client asks, the blob is first linked into the snapshot. A client that uses no symbolic links would
    /// otherwise copy the blob.
    unlinked: Option<Object>,
}

impl BlobLocks {
    /// Creates an empty set of locks. If the cache is not writable, only [`Self::take`] fails, so that a load can still
    /// detect whether the model is complete.
    pub fn new(cache: &HubCache) -> Self {
        Self {
            cache: cache.clone(),
            commit: String::new(),
            held: HashMap::new(),
            folder: LockFolder::create(cache),
            demands: None,
            last_wait: None,
        }
    }

    /// Reserves the model for this process. Returns false if another process reserved it.
    pub fn try_reserve(&self) -> bool {
        let Ok(folder) = &self.folder else { return true };
        // Some file systems cannot lock folders, so an error counts as a successful reservation.
        try_lock(&folder.handle).unwrap_or(true)
    }

    /// Takes the locks of these objects, and returns the objects that the load must fetch.
    ///
    /// An object is left out if a client holds its lock, or has already completed its blob.
    ///
    /// # Errors
    /// If the cache is read-only, or does not support flock(2).
    pub fn take(&mut self, objects: impl IntoIterator<Item = Object>) -> Result<Vec<Object>> {
        let mut taken = Vec::new();
        for object in objects {
            let is_taken = self
                .take_one(&object)
                .map_err(|source| Error::Folder { path: LockFolder::path_in(&self.cache), source })?;
            if is_taken {
                taken.push(object);
            }
        }

        // If inotify is not available, the load cannot tell what the client needs next, and keeps its usual order.
        self.demands = self.folder.as_ref().ok().and_then(LockFolder::watch);
        Ok(taken)
    }

    fn lock_name(&self, object: &Object) -> io::Result<String> {
        Ok(format!("{}.lock", paths::blob_of(&self.cache, object)?))
    }

    fn take_one(&mut self, object: &Object) -> io::Result<bool> {
        let name = self.lock_name(object)?;
        if self.held.contains_key(&name) {
            return Ok(true);
        }

        let blob = self.cache.folder.join(paths::destination(&self.cache, object)?);
        let folder = self.folder.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let Some(file) = folder.try_take(&name)? else { return Ok(false) };

        // The client may have completed the blob since the listing.
        let is_downloaded = fs::symlink_metadata(&blob).is_ok_and(|metadata| metadata.is_file());
        if is_downloaded {
            return Ok(false);
        }

        self.held.insert(name, Lock { _file: file, undemanded: Some(object.name.clone()), unlinked: None });
        Ok(true)
    }

    /// Lets the client use the blob of this object. The blob must already exist.
    pub fn release(&mut self, object: &Object) {
        let name = self.lock_name(object).unwrap_or_default();
        let Some(lock) = self.held.get_mut(&name) else { return };
        partial_files::remove_partial_files(&self.cache, object, BlobLock::Held);

        if self.cache.has_no_symlinks && lock.undemanded.is_some() && self.demands.is_some() {
            lock.unlinked = Some(object.clone());
        } else {
            self.held.remove(&name);
        }
    }

    /// Turns a complete, visible file of an agent into a blob, and releases its lock. The lock is released even after
    /// an error, so that the client then fetches the file itself.
    pub fn release_file(&mut self, file: &ossc_modeldir::File) -> Result<()> {
        let shown = placement::show_complete(&self.cache, file);
        self.release(file.object());
        shown
    }

    /// Names of the files whose locks a client began to poll since the last call.
    pub fn new_demands(&mut self) -> Vec<String> {
        let next_batch = || self.demands.as_ref()?.read_events().ok();
        let events = std::iter::from_fn(next_batch).flatten();
        let names = events.filter_map(|event| event.name?.into_string().ok());

        let demanded_file = |name| {
            let lock = self.held.get_mut(&name)?;
            self.last_wait = Some(Instant::now());

            if let Some(object) = &lock.unlinked {
                // If the link cannot be created, the client copies the blob, so the error does not matter.
                links::link_snapshot(&self.cache, &self.commit, [object]).ok();
                return self.held.remove(&name)?.undemanded.take();
            }
            lock.undemanded.take()
        };

        names.filter_map(demanded_file).collect()
    }

    /// Whether a client waits at a lock, as far as [`Self::new_demands`] has seen.
    pub fn is_awaited(&self) -> bool {
        self.last_wait.is_some_and(|time| time.elapsed() < WAIT_TIMEOUT)
    }

    /// Like [`Self::is_awaited`], but false as soon as the client misses a poll.
    pub fn is_tried(&self) -> bool {
        self.last_wait.is_some_and(|time| time.elapsed() < TRY_TIMEOUT)
    }

    /// Whether no lock of a blob is held.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }
}

/// `.locks/models--ORG--NAME` of a cache.
#[derive(Debug)]
struct LockFolder {
    folder: Folder,
    /// Locked by the process that downloads the model.
    handle: File,
}

impl LockFolder {
    /// The path of this folder in a cache.
    fn path_in(cache: &HubCache) -> PathBuf {
        cache.folder.with_file_name(".locks").join(cache.folder.file_name().unwrap_or_default())
    }

    /// Creates the folder. Fails on a file system without flock(2), where clients before 1.0 treat the mere existence
    /// of the file as the lock.
    fn create(cache: &HubCache) -> io::Result<Self> {
        let folder = Folder::create(&HubCache { folder: Self::path_in(cache), ..cache.clone() })?;

        let (test_file, path) = folder.new_file()?;
        let locked = try_lock(&test_file);
        drop(test_file);
        fs::remove_file(path)?;
        locked.map_err(|error| io::Error::new(error.kind(), format!("flock(2) fails there: {error}")))?;

        Ok(Self { handle: File::open(folder.path())?, folder })
    }

    /// Starts to watch for clients that poll a lock.
    fn watch(&self) -> Option<Inotify> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok()?;
        inotify.add_watch(&self.folder.path(), AddWatchFlags::IN_OPEN).ok()?;
        Some(inotify)
    }

    /// Locks the file with this name. Returns `None` if a client holds the lock.
    fn try_take(&self, name: &str) -> io::Result<Option<File>> {
        let path = self.folder.path().join(name);
        let file = match File::create_new(&path) {
            Ok(file) => {
                // Some file systems do not support modes.
                file.set_permissions(Permissions::from_mode(LOCK_MODE)).ok();
                self.folder.give(&file, self.folder.team_bits(0o060)?)?;
                file
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => File::options()
                .write(true)
                .custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits())
                .open(path)?,
            Err(error) => return Err(error),
        };

        if try_lock(&file)? { Ok(Some(file)) } else { Ok(None) }
    }
}

fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
