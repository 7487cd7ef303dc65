//! The lock files of huggingface_hub for the blobs of a model.
//!
//! They get the owner and the mode that the client would give them. `blob_locks` decides when to hold them.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use nix::fcntl::OFlag;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use super::folder::Folder;
use ossc_config::HubCache;

/// Mode of a lock file, whatever the umask: all users of a team's cache open it for writing (`WeakFileLock` of the client).
const LOCK_MODE: u32 = 0o664;

/// `.locks/models--ORG--NAME` of a cache.
pub(crate) struct LockFolder {
    folder: Folder,
    /// Locked by the process that downloads the model.
    handle: File,
}

impl LockFolder {
    /// The path of this folder in a cache.
    pub(crate) fn path_in(cache: &HubCache) -> PathBuf {
        cache.folder.with_file_name(".locks").join(cache.folder.file_name().unwrap_or_default())
    }

    /// Creates the folder. Fails on a file system without flock(2), where clients before 1.0 take the mere file for the lock.
    pub(crate) fn create(cache: &HubCache) -> io::Result<Self> {
        let folder = Folder::create(&HubCache { folder: Self::path_in(cache), ..cache.clone() })?;
        let (probe, path) = folder.new_file()?;
        let locked = try_lock(&probe);
        drop(probe);
        fs::remove_file(path)?;
        locked.map_err(|error| io::Error::new(error.kind(), format!("flock(2) fails there: {error}")))?;
        Ok(Self { handle: File::open(folder.path())?, folder })
    }

    /// Its path as long as it is open.
    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path()
    }

    /// Reserves the model for this process, unless another one has it. Some file systems lock no folders.
    pub(crate) fn try_reserve(&self) -> bool {
        try_lock(&self.handle).unwrap_or(true)
    }

    /// Begins to watch for the clients that try a lock.
    pub(crate) fn watch(&self) -> Option<LockWatch> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok()?;
        inotify.add_watch(&self.path(), AddWatchFlags::IN_OPEN).ok().map(|_| LockWatch(inotify))
    }

    /// Takes the lock file with this name. `None`: a client has it.
    pub(crate) fn try_take(&self, name: &str) -> io::Result<Option<File>> {
        let path = self.path().join(name);
        let file = match File::create_new(&path) {
            Ok(file) => {
                // Some file systems have no modes.
                file.set_permissions(Permissions::from_mode(LOCK_MODE)).ok();
                self.folder.give(&file, 0).map(|()| file)?
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => File::options()
                .write(true)
                .custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits())
                .open(path)?,
            Err(error) => return Err(error),
        };
        Ok(try_lock(&file)?.then_some(file))
    }
}

/// A watch of the lock files. A waiting client opens its lock file 20 times a second.
pub(crate) struct LockWatch(Inotify);

impl LockWatch {
    /// Names of the lock files that were opened since the last call.
    pub(crate) fn opened(&self) -> impl Iterator<Item = String> {
        let events = std::iter::from_fn(|| self.0.read_events().ok()).flatten();
        events.filter_map(|event| event.name?.into_string().ok())
    }
}

fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
