//! Finds, queries and removes the kernel locks of incomplete files.
//!
//! If the agent and its keeper both die, only the kernel lock keeps readers from reading zeros. The crate `ossc-bpf`
//! builds the locks.
//!
//! Each lock has a directory in the bpf file system. Its programs are pinned there, which keeps them loaded. The lock
//! works as long as that directory exists, whatever happens to the processes that created it. The directory's name
//! contains the device and inode number of the model directory.
//!
//! Processes control a lock by sending it *requests*, which are ioctl(2) calls. Every request must carry the lock's id.
//! The names of the directory's entries begin with that id, and only root can read the directory to learn it. All
//! releases of ossc use this layout, so one release can find the locks of another.

mod search;

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

pub use self::search::DirectoryId;
use super::procfs::fd_path;
use super::{bpf, lease};
use nix::errno::Errno;
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};
use ossc_common::{
    LOCK_ANSWER_SLOTS, LOCK_DISABLE, LOCK_DONE, LOCK_EXEMPT, LOCK_IS_ABANDONED, LOCK_IS_GUARD,
};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// The bpf file system, with the locks of all model directories.
const ROOT: &str = "/sys/fs/bpf";
/// The entry of a lock at tracepoints that holds its answers. Other locks lack it.
pub const ANSWERS: &str = "LOCK_ANSWERS";
/// Maximum number of locks per model directory. Two locks exist while an agent replaces an old lock.
const MAX_LOCKS: u32 = 64;
/// How long to wait for another process that is creating a lock. Attaching the programs takes a fraction of this time.
const EXCLUSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times to send a request if no eBPF program answers it. A retry can help, because a kernel with preemption
/// occasionally skips an eBPF program for one system call.
const ATTEMPTS: u32 = 4;
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(2);

/// The shared result of an agent's attempt to install its lock.
///
/// The state is `Some(Ok(()))` if the kernel accepted the lock, and `Some(Err(reason))` if it did not. It is `None`
/// while no file needs a lock.
#[derive(Debug, Clone, Default)]
pub struct LockState(Arc<Mutex<Option<Result<(), String>>>>);

impl LockState {
    /// Replaces the state.
    pub fn set(&self, state: Option<Result<(), String>>) {
        *ossc_base::lock(&self.0) = state;
    }

    /// The current state.
    #[must_use]
    pub fn get(&self) -> Option<Result<(), String>> {
        ossc_base::lock(&self.0).clone()
    }
}

/// Whether a bpf file system, which the locks need, is mounted at `/sys/fs/bpf`.
///
/// # Errors
/// There is no such directory.
pub fn has_file_system() -> io::Result<bool> {
    Ok(statfs(ROOT)?.filesystem_type() == BPF_FS_MAGIC)
}

/// The directory of a lock.
#[derive(Debug, Clone)]
pub struct PinnedLock {
    path: PathBuf,
    /// The lock's id. It is 0 if the directory is empty, because an agent was killed while it created or removed the
    /// lock.
    id: u64,
    model_dir: DirectoryId,
    /// Whether the lock's directory belongs to the user of this process.
    is_own: bool,
    /// The file system of a lock that only this process knows. `path` leads through this descriptor.
    _private_root: Option<Arc<OwnedFd>>,
}

impl PartialEq for PinnedLock {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path && self.id == other.id
    }
}

impl PinnedLock {
    /// Creates the directory of a new lock.
    ///
    /// # Errors
    /// The bpf file system is not writable.
    pub fn create(model_dir: &Path, id: u64) -> io::Result<Self> {
        Self::create_in(Path::new(ROOT), model_dir, id)
    }

    /// Creates the directory of a new lock in a bpf file system that is mounted nowhere, and ends with this value.
    ///
    /// # Errors
    /// This process may not create a file system.
    pub fn create_private(model_dir: &Path, id: u64) -> io::Result<Self> {
        let context = fsopen("bpf", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;

        let lock = Self::create_in(&fd_path(&root), model_dir, id)?;
        Ok(Self { _private_root: Some(Arc::new(root)), ..lock })
    }

    fn create_in(root: &Path, model_dir: &Path, id: u64) -> io::Result<Self> {
        let model_dir = DirectoryId::of(model_dir)?;
        let DirectoryId { device, inode } = model_dir;

        // Use the lowest number whose directory does not exist yet.
        for number in 0..MAX_LOCKS {
            let path = root.join(format!("ossc-{device:x}-{inode:x}-{number}"));
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                result => {
                    return result.map(|()| Self { path, id, model_dir, is_own: true, _private_root: None });
                }
            }
        }
        Err(ErrorKind::AlreadyExists.into())
    }

    /// Opens the lock at a path. Returns `None` if the path is not a lock.
    fn open(path: PathBuf) -> io::Result<Option<Self>> {
        let Some(model_dir) = model_dir_in_name(&path) else { return Ok(None) };
        let metadata = fs::symlink_metadata(&path)?;
        if !metadata.is_dir() {
            return Ok(None);
        }

        // Read the id from the first entry. Any entry will do, because all are named `ID-NAME`, with a hexadecimal id.
        let name = match fs::read_dir(&path)?.next() {
            Some(entry) => entry?.file_name(),
            None => OsString::new(),
        };
        let id = name.to_string_lossy().split('-').next().and_then(|id| u64::from_str_radix(id, 16).ok());

        let is_own = metadata.uid() == nix::unistd::geteuid().as_raw();
        Ok(Some(Self { path, id: id.unwrap_or(0), model_dir, is_own, _private_root: None }))
    }

    /// Whether the lock belongs to the user of this process. The locks of other users may contain anything: by default,
    /// every user may create directories in a bpf file system.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.is_own
    }

    /// The path of the lock's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The id that every request must carry.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The model directory that the lock was created for.
    #[must_use]
    pub fn model_dir(&self) -> DirectoryId {
        self.model_dir
    }

    /// Path of the entry `name` in the lock's directory. An entry is a program, a map, or a link that holds a short
    /// text.
    #[must_use]
    pub fn entry(&self, name: &str) -> PathBuf {
        self.path.join(format!("{:016x}-{name}", self.id))
    }

    /// The names of the entries in the lock's directory, without the id.
    ///
    /// # Errors
    /// The lock was removed.
    pub fn entry_names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let file_name = entry?.file_name();
            if let Some((_id, name)) = file_name.to_str().and_then(|name| name.split_once('-')) {
                names.push(name.to_owned());
            }
        }
        Ok(names)
    }

    /// Whether the lock's programs run at tracepoints, where they cannot change the result of a call.
    #[must_use]
    pub fn uses_tracepoints(&self) -> bool {
        self.entry(ANSWERS).exists()
    }

    /// Sends a request about the file behind `fd`. Needs no privileges, except `CAP_BPF` or `CAP_SYS_ADMIN` for a lock at
    /// tracepoints before Linux 5.19.
    ///
    /// The request is an ioctl(2) on that file, which the lock's eBPF program intercepts.
    ///
    /// # Errors
    /// The lock does not answer (ENOTTY), or did not carry out the request (ENOSPC).
    pub fn request(&self, fd: BorrowedFd<'_>, request: u32) -> io::Result<()> {
        for _ in 0..ATTEMPTS {
            // Even success arrives as an error number. ENOTTY means that no eBPF program answered, so try again.
            match self.send(fd, request)? {
                LOCK_DONE => return Ok(()),
                libc::ENOTTY => thread::sleep(PAUSE),
                errno => return Err(io::Error::from_raw_os_error(errno)),
            }
        }
        Err(Errno::ENOTTY.into())
    }

    /// Sends a request once, and returns the error number that answers it.
    fn send(&self, fd: BorrowedFd<'_>, request: u32) -> io::Result<i32> {
        // Each `RandomState` has other keys. No tag is 0, because an unused slot has that tag.
        let tag = u32::try_from(RandomState::new().hash_one(request) >> 32).unwrap_or_default().max(1);
        let tagged_request = (u64::from(tag) << 32) | u64::from(request);

        // SAFETY: the argument is a number. No file system treats it as an address, because no file system knows this
        // request.
        let result = unsafe { libc::syscall(libc::SYS_ioctl, fd.as_raw_fd(), tagged_request, self.id) };
        let errno = if result == -1 { Errno::last_raw() } else { libc::ENOTTY };
        if !self.uses_tracepoints() {
            return Ok(errno);
        }

        let answer = match bpf::read_pinned_slot(&self.entry(ANSWERS), tag % LOCK_ANSWER_SLOTS) {
            // Another process is removing the lock.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(libc::ENOTTY),
            answer => answer?,
        };
        // Without the tag, the slot yields a number that is too large.
        Ok(i32::try_from(answer ^ (u64::from(tag) << 32)).unwrap_or(libc::ENOTTY))
    }

    /// Whether the lock is abandoned, which means that no fanotify group blocks the readers of its files.
    ///
    /// Returns `None` if the lock does not answer. That happens while a process is creating or removing the lock, or if
    /// the process was killed while doing so. Such a lock covers no files.
    ///
    /// # Errors
    /// The bpf file system cannot be opened.
    pub fn is_abandoned(&self) -> io::Result<Option<bool>> {
        Ok(match self.request(File::open(ROOT)?.as_fd(), LOCK_IS_ABANDONED) {
            Err(error) if is_unanswered(&error) => None,
            // The request succeeds if the lock is abandoned, and fails with another error if it is not.
            answer => Some(answer.is_ok()),
        })
    }

    /// Removes the lock, unless another process already did.
    ///
    /// Afterwards, the kernel no longer refuses access to the lock's files. The eBPF programs are unloaded together
    /// with the last lock that uses them.
    ///
    /// # Errors
    /// The bpf file system is read-only, or the caller is not root.
    pub fn remove(&self) -> io::Result<()> {
        let remove = || {
            // Ignore a failure: a lock that lacks some of its programs does not answer, and covers no files.
            self.request(File::open(&self.path)?.as_fd(), LOCK_DISABLE).ok();

            // Remove only the entries that begin with this lock's id, because a new lock may already use the same
            // directory.
            for name in &self.entry_names()? {
                fs::remove_file(self.entry(name))?;
            }
            fs::remove_dir(&self.path)
        };
        crate::file::ignore_missing(remove())
    }
}

/// Whether [`PinnedLock::request`] failed because no eBPF program answered.
fn is_unanswered(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENOTTY)
}

/// Identifies the model directory from the name of a lock's directory, which is `ossc-DEVICE-INODE-NUMBER`.
fn model_dir_in_name(lock: &Path) -> Option<DirectoryId> {
    let mut numbers = lock.file_name()?.to_str()?.strip_prefix("ossc-")?.split('-');
    let mut next_number = || u64::from_str_radix(numbers.next()?, 16).ok();
    Some(DirectoryId { device: next_number()?, inode: next_number()? })
}

/// Keeps other processes from creating locks and from removing unfinished locks.
///
/// The exclusion is an flock(2) on the root of the bpf file system, and lasts until the returned file is dropped.
/// Returns `None` if waiting for another process times out.
#[must_use]
pub fn exclude_others() -> Option<File> {
    let root = File::open(ROOT).ok()?;
    let deadline = Instant::now() + EXCLUSION_TIMEOUT;

    loop {
        match root.try_lock() {
            Ok(()) => return Some(root),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(PAUSE),
            Err(_) => return None,
        }
    }
}

/// The locks of all model directories. The list is empty if the bpf file system does not exist, or if this process may
/// not read it.
///
/// # Errors
/// The bpf file system cannot be read.
pub fn all() -> io::Result<Vec<PinnedLock>> {
    let Some(entries) = none_if_inaccessible(fs::read_dir(ROOT))? else { return Ok(Vec::new()) };

    let mut locks = Vec::new();
    for entry in entries {
        if let Some(lock) = none_if_inaccessible(PinnedLock::open(entry?.path()))?.flatten() {
            locks.push(lock);
        }
    }
    Ok(locks)
}

/// The locks of this model directory; none if it does not exist.
///
/// # Errors
/// The model directory or the bpf file system cannot be read.
pub fn find(model_dir: &Path) -> io::Result<Vec<PinnedLock>> {
    let Some(model_dir) = none_if_inaccessible(DirectoryId::of(model_dir))? else { return Ok(Vec::new()) };
    Ok(all()?.into_iter().filter(|lock| lock.model_dir == model_dir).collect())
}

/// Turns the errors for a missing or forbidden path into `None`.
fn none_if_inaccessible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(None),
        result => result.map(Some),
    }
}

/// Lets this process open and read the files that earlier agents locked in this model directory.
///
/// Other processes are still refused. A lock that does not answer is removed, because its agent was killed before it
/// locked any file. A failure is only logged, because loading the model may still succeed.
pub fn exempt(model_dir: &Path) {
    if let Err(error) = try_exempt(model_dir) {
        tracing::warn!(
            event = "kernel_lock_left",
            %error,
            "cannot open or remove a kernel lock that was left in {ROOT}; hint: if files of the model cannot be \
             read, run `ossc-agent hide` as root"
        );
    }
}

fn try_exempt(model_dir: &Path) -> io::Result<()> {
    for lock in find(model_dir)? {
        match lock.request(File::open(model_dir)?.as_fd(), LOCK_EXEMPT) {
            Err(error) if is_unanswered(&error) => remove_unfinished(&lock)?,
            result => result?,
        }
    }
    Ok(())
}

/// Removes a lock that did not answer, unless an agent is still creating it.
fn remove_unfinished(lock: &PinnedLock) -> io::Result<()> {
    // A process that creates a lock also calls `exclude_others`. So wait for any such process, and then ask the lock
    // again. If the lock still does not answer (`None`), no process is going to finish it. If the wait times out, the
    // lock is asked all the same.
    let _exclusion = exclude_others();
    match none_if_inaccessible(PinnedLock::open(lock.path.clone()))?.flatten() {
        Some(lock) if lock.is_abandoned()?.is_none() => lock.remove(),
        _ => Ok(()),
    }
}

/// Removes the locks of this model directory that belong to this fanotify group.
///
/// The last process that has the group open calls this function. By then, the incomplete files must be hidden (moved
/// out of the readers' view), and no process may have them open. An agent that has just started has another group, so
/// its lock stays in place.
///
/// # Errors
/// As for [`find`] and [`PinnedLock::remove`].
pub fn remove_guarded_by(model_dir: &Path, group: BorrowedFd<'_>) -> io::Result<()> {
    for lock in find(model_dir)? {
        let is_guarded_by_group = lock.request(group, LOCK_IS_GUARD).is_ok();
        if is_guarded_by_group {
            lock.remove()?;
        }
    }
    Ok(())
}

/// Removes the locks that killed agents left behind, and returns whether all of them are gone.
///
/// The locks stay if a process has one of the incomplete files open, because without a lock that process would read
/// zeros. Call this function after [`exempt`], once the incomplete files are in the directory `hidden`.
///
/// # Errors
/// As for [`find`] and [`PinnedLock::remove`], or a hidden file cannot be opened.
pub fn remove_abandoned(model_dir: &Path, hidden: &Path) -> io::Result<bool> {
    for lock in find(model_dir)? {
        if lock.is_abandoned()? != Some(true) {
            continue;
        }
        if is_any_open(hidden)? {
            return Ok(false);
        }
        lock.remove()?;
    }
    Ok(true)
}

/// Whether another process has a file of this directory open.
fn is_any_open(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let kind = entry.file_type()?;

        let is_open = if kind.is_dir() {
            is_any_open(&path)?
        } else if kind.is_file() {
            // `is_open_elsewhere` needs a descriptor that is open for writing. Nothing is written.
            let file = File::options().read(true).write(true).open(&path)?;
            lease::is_open_elsewhere(file.as_fd())?
        } else {
            false
        };
        if is_open {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_read_from_the_names_that_releases_give() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("ossc-fe00-1a-0");
        fs::create_dir(&path).unwrap();
        let open = || PinnedLock::open(path.clone()).unwrap();
        assert_eq!(open().unwrap().id(), 0, "no program yet");
        File::create(path.join("00000000000000fe-0-lock_open")).unwrap();
        let lock = open().unwrap();
        assert_eq!((lock.id(), lock.model_dir()), (0xfe, DirectoryId { device: 0xfe00, inode: 0x1a }));
        assert_eq!(lock.entry_names().unwrap(), ["0-lock_open"]);

        std::os::unix::fs::chown(&path, Some(12345), None).unwrap();
        assert!(lock.is_own() && !open().unwrap().is_own());
        assert_eq!(PinnedLock::open(root.path().to_owned()).unwrap(), None, "a directory of another program");

        lock.remove().unwrap();
        assert!(!path.exists());
        lock.remove().unwrap();
    }

    #[test]
    fn a_file_in_use_is_found_in_any_folder() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let folder = directory.path().join("incoming");
        fs::create_dir(&folder).unwrap();
        let file = File::create(folder.join("f")).unwrap();
        assert!(is_any_open(directory.path()).unwrap());
        drop(file);
        assert!(!is_any_open(directory.path()).unwrap());
    }
}
