//! Makes `huggingface_hub` wait for the files that ossc is downloading, instead of fetching them too.
//!
//! Before the client fetches a blob, it locks `.locks/models--ORG--NAME/ID.lock` with flock(2). If the blob exists by
//! the time the client obtains the lock, the client uses that blob (`_hf_hub_download_to_cache_dir` in its
//! `file_download.py`).
//!
//! ossc's load holds the same lock until the blob is complete. If this process exits early, the kernel releases the
//! locks, and the client fetches the remaining files. A waiting client polls its lock. By watching these polls, the
//! load learns which files the client needs next (the client's *demands*).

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
use super::{links, partial_files, paths};
use crate::error::{Error, Result};
use ossc_base::Object;
use ossc_spec::HubCache;

/// How long a client counts as waiting after it last polled a lock. The client polls every 50 ms, so this is 40
/// polls.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long after its last poll a client still counts as actively polling. The client polls every 50 ms, so this time
/// is exceeded once it has missed a poll.
const ACTIVE_POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The mode of a lock file, regardless of the umask. The group may write, because all users of a shared cache open the
/// file for writing (the client's `WeakFileLock`).
const LOCK_MODE: u32 = 0o664;

/// The locks of the blobs that are being fetched.
#[derive(Debug)]
pub struct BlobLocks {
    cache: HubCache,
    /// The commit that is loaded. It is empty until the caller sets it.
    pub commit: String,
    /// The held locks, by the name of the lock file.
    held: HashMap<String, Lock>,
    /// The folder of the lock files, or the error from creating it.
    ///
    /// A download also locks this folder itself, to keep a second download of the model out ([`Self::try_reserve`]).
    /// When the next download obtains the folder's lock, the locks of the blobs must already be free. Fields are
    /// dropped in order, so this field must follow `held`.
    folder: io::Result<LockFolder>,
    /// An inotify watch that reports which files a client asks for. A waiting client opens the lock file of its blob
    /// 20 times a second.
    demands: Option<Inotify>,
    /// When a client last polled a lock that is held.
    last_wait: Option<Instant>,
}

/// The lock of one blob, which is held until this value is dropped.
#[derive(Debug)]
struct Lock {
    _file: File,
    /// The name of the model file that the blob stores. `None` once a client has polled this lock.
    ///
    /// [`BlobLocks::new_demands`] then takes the name out, so that it reports each file only once.
    undemanded: Option<String>,
    /// The object whose blob is complete but is not linked into the snapshot yet.
    ///
    /// This is set only for a client that uses no symbolic links. Such a client would copy the blob into the snapshot.
    /// To prevent the copy, the load keeps the lock until the client asks for the file. The load then links the blob
    /// into the snapshot itself.
    unlinked: Option<Object>,
}

impl BlobLocks {
    /// Creates an empty set of locks.
    ///
    /// This succeeds even if the cache is not writable, so that a load can still find that the model is complete. The
    /// error is returned by [`Self::take`] instead.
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

    /// Reserves the model for this process, by locking the folder of the lock files. Returns false if another process
    /// has reserved the model.
    pub fn try_reserve(&self) -> bool {
        // Without the folder, there is nothing to lock. `take` reports that error if a file must be fetched.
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

    /// The name of the lock file of an object's blob, `ID.lock`.
    fn lock_name(&self, object: &Object) -> io::Result<String> {
        Ok(format!("{}.lock", paths::blob_of(&self.cache, object)?))
    }

    /// Takes the lock of one object. Returns whether the load must fetch the object.
    fn take_one(&mut self, object: &Object) -> io::Result<bool> {
        let lock_name = self.lock_name(object)?;
        if self.held.contains_key(&lock_name) {
            return Ok(true);
        }

        let blob = self.cache.folder.join(paths::destination(&self.cache, object)?);
        // An `io::Error` cannot be cloned, so build an equal error.
        let folder = self.folder.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let Some(file) = folder.try_take(&lock_name)? else { return Ok(false) };

        // The client may have completed the blob since the listing.
        let is_downloaded = fs::symlink_metadata(&blob).is_ok_and(|metadata| metadata.is_file());
        if is_downloaded {
            return Ok(false);
        }

        self.held
            .insert(lock_name, Lock { _file: file, undemanded: Some(object.name.clone()), unlinked: None });
        Ok(true)
    }

    /// Lets the client use the blob of this object. The blob must already exist.
    ///
    /// The lock is usually released at once, but see the field `unlinked` of `Lock` for an exception.
    pub fn release(&mut self, object: &Object) {
        // An object without a lock name has no lock. The empty name then matches no entry.
        let name = self.lock_name(object).unwrap_or_default();
        let Some(lock) = self.held.get_mut(&name) else { return };
        // Remove what interrupted downloads of this blob have left behind.
        partial_files::remove_partial_files(&self.cache, object, BlobLock::Held);

        // Keep the lock if three things hold: the client would copy the blob, it has not asked for the file yet, and
        // the inotify watch will report when it does. `new_demands` then links the blob and releases the lock.
        if self.cache.has_no_symlinks && lock.undemanded.is_some() && self.demands.is_some() {
            lock.unlinked = Some(object.clone());
        } else {
            self.held.remove(&name);
        }
    }

    /// Names of the files whose locks a client began to poll since the last call.
    ///
    /// This also releases each lock that [`Self::release`] kept until the client would ask for the file.
    pub fn new_demands(&mut self) -> Vec<String> {
        let next_batch = || self.demands.as_ref()?.read_events().ok();
        let events = std::iter::from_fn(next_batch).flatten();
        let polled_lock_names = events.filter_map(|event| event.name?.into_string().ok());

        let demanded_file = |name| {
            let lock = self.held.get_mut(&name)?;
            self.last_wait = Some(Instant::now());

            if let Some(object) = &lock.unlinked {
                // If the link cannot be created, the client copies the blob, so the error does not matter.
                links::link_snapshot(&self.cache, &self.commit, [object]).ok();
                // Removing the entry closes the lock file, which releases the lock.
                return self.held.remove(&name)?.undemanded.take();
            }
            lock.undemanded.take()
        };

        polled_lock_names.filter_map(demanded_file).collect()
    }

    /// Whether a client waits at a lock, as far as [`Self::new_demands`] has seen.
    pub fn is_awaited(&self) -> bool {
        self.last_wait.is_some_and(|time| time.elapsed() < WAIT_TIMEOUT)
    }

    /// Whether a client is trying to take a lock right now.
    ///
    /// Unlike [`Self::is_awaited`], this becomes false as soon as the client misses a poll.
    pub fn is_tried(&self) -> bool {
        self.last_wait.is_some_and(|time| time.elapsed() < ACTIVE_POLL_TIMEOUT)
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
    /// A descriptor of the folder itself. The process that downloads the model locks this descriptor.
    handle: File,
}

impl LockFolder {
    /// The path of this folder in a cache.
    fn path_in(cache: &HubCache) -> PathBuf {
        cache.folder.with_file_name(".locks").join(cache.folder.file_name().unwrap_or_default())
    }

    /// Creates the folder, and tests that flock(2) works in it.
    ///
    /// Fails on a file system without flock(2). There, versions of huggingface_hub before 1.0 treat a lock as held
    /// whenever its lock file exists, so the lock files of this load would block them.
    fn create(cache: &HubCache) -> io::Result<Self> {
        // `Folder::create` takes its path from a `HubCache`, so pass a copy of the cache with the path of the locks.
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
                // Make the cache's user the owner of the file. If other users may write in the folder, let them read
                // and write the file too (`0o060` is that permission for a group).
                self.folder.give(&file, self.folder.team_bits(0o060)?)?;
                file
            }
            // Another user may have created this entry. Do not follow a symbolic link, and do not block on a FIFO.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => File::options()
                .write(true)
                .custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits())
                .open(path)?,
            Err(error) => return Err(error),
        };

        if try_lock(&file)? { Ok(Some(file)) } else { Ok(None) }
    }
}

/// Locks a file with flock(2) without waiting. Returns false if somebody else holds the lock.
fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
