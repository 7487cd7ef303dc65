//! Reserves a model's state directory for one process, with a lock file.
//!
//! The state directory holds the progress of a download, so two processes must not change it at once. The lock is
//! flock(2). What a second process does depends on the holder:
//!
//! - A running load writes its pid into the lock file. The second process fails at once, and names that pid in its
//!   message.
//! - Any other holder releases the lock soon, so the second process waits. One such holder is a process that checks or
//!   cleans the directory after the agent was killed. Another is a child of the killed agent, which has the agent's
//!   descriptor between fork and exec.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::fcntl::{AtFlags, FcntlArg, OFlag, fcntl, openat};
use nix::sys::stat::{Mode, fchmod, fstatat, major, minor};

use super::layout::{FILE_MODE, LOCK_FILE, TEAM_FILE_MODE};
use crate::dir::{create_in, ignore_refused_chmod, open_for_reading, remove_if_exists, state_dir};
use crate::error::{Error, Result};
use crate::object_path::STATE_DIR;
use crate::rollback::Rollback;
use ossc_sys::file::FileStat;

/// The kernel's table of all file locks, with the processes that hold them.
const LOCK_TABLE: &str = "/proc/locks";
/// How long a starting agent waits for the lock of an agent that has exited.
///
/// A child of that agent may keep the lock between its fork and its exec. That normally takes a thousandth of this
/// timeout.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The value in the lock file while its holder is not loading a model.
///
/// The file must not stay empty, because an empty file counts as left by a creator that was killed.
const NO_PID: u32 = 0;
/// Bytes that are read from the lock file, which contains a pid and a newline.
const MAX_PID_BYTES: usize = 16;

/// The locked file. It is unlocked explicitly on drop. Closing it would not be enough, because the lock lasts while
/// any copy of the descriptor is open, and a child between fork and exec has such a copy.
#[derive(Debug)]
pub(super) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        if let Err(error) = self.0.unlock() {
            tracing::warn!(
                event = "state_dir_unlock_failed",
                %error,
                "cannot unlock the state directory; the lock is released when this process exits"
            );
        }
    }
}

impl Lock {
    /// Locks the state directory at `path`, and writes [`NO_PID`] into the lock file.
    ///
    /// `has_other_users` means that several users share the directory on purpose. Without such sharing, another user
    /// must not be able to keep this process out. If another user holds the lock then, the lock file is replaced by a
    /// new file.
    pub(super) fn acquire(
        dir: &Arc<File>,
        path: &Path,
        has_other_users: bool,
        rollback: &mut Rollback,
    ) -> Result<Arc<Self>> {
        let failed = |error: io::Error| Error::io("lock", &path.join(LOCK_FILE))(error);
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_NOFOLLOW;
        let open_once = || create_in(dir, LOCK_FILE, flags, FILE_MODE);
        let is_empty =
            || fstatat(&**dir, LOCK_FILE, AtFlags::AT_SYMLINK_NOFOLLOW).is_ok_and(|stat| stat.st_size == 0);
        let open = || {
            let lock = match open_once() {
                // A new lock file is made accessible to the other users before anything is written to it. So if the
                // file is empty and inaccessible, its creator was killed in between. Replace the file.
                Err(error)
                    if has_other_users && error.kind() == io::ErrorKind::PermissionDenied && is_empty() =>
                {
                    remove_if_exists(dir, LOCK_FILE).and_then(|()| open_once())
                }
                opened => opened,
            };
            let lock = lock.map_err(failed)?;
            if has_other_users {
                // Let the other users open the file. A refusal is ignored, because another user may own the file.
                ignore_refused_chmod(fchmod(&lock, TEAM_FILE_MODE), /* is_required */ false)
                    .map_err(failed)?;
            }
            Ok::<_, Error>(lock)
        };

        let stat = |file: &File| FileStat::of(file).map_err(failed);
        let mut lock = open()?;
        loop {
            match lock.try_lock() {
                Ok(()) => {}
                Err(fs::TryLockError::WouldBlock) if !has_other_users && is_locked_by_other_user(&lock) => {
                    remove_if_exists(dir, LOCK_FILE).map_err(failed)?;
                    lock = open()?;
                    continue;
                }
                Err(fs::TryLockError::WouldBlock) => return Err(busy(&lock, path)),
                Err(fs::TryLockError::Error(error)) => return Err(failed(error)),
            }

            // An agent whose start failed may have removed the file after this process opened it. A lock on a removed
            // file keeps nobody out, so check that the name still leads to the locked file, and otherwise retry.
            let current = open()?;
            if stat(&current)?.ino == stat(&lock)?.ino {
                break;
            }
            lock = current;
        }

        let is_new = stat(&lock)?.size == 0;
        let lock = Arc::new(Self(lock));
        // If the caller's start fails, `rollback` runs this closure, which removes a newly created lock file. The
        // closure owns a reference to the lock, so that no other agent starts during the rollback.
        let dir = Arc::clone(dir);
        let held = Arc::clone(&lock);
        rollback.push(move || {
            let _held = held;
            if is_new { remove_if_exists(&dir, LOCK_FILE) } else { Ok(()) }
        });

        lock.write_pid(NO_PID).map_err(failed)?;
        Ok(lock)
    }

    /// Replaces the pid in the file.
    pub(super) fn write_pid(&self, pid: u32) -> io::Result<()> {
        self.0.set_len(0)?;
        self.0.write_all_at(format!("{pid}\n").as_bytes(), 0)
    }
}

/// Builds the error for a lock that another process holds. `path` is the state directory.
///
/// The error includes the holder's pid only if the holder is a running load.
pub(super) fn busy(lock: &File, path: &Path) -> Error {
    let pid = owner_pid(lock).filter(|pid| *pid != NO_PID && has_open(*pid, lock));
    Error::Busy { path: path.parent().unwrap_or(path).to_owned(), pid }
}

/// Calls `acquire`, and retries for up to `timeout` while the lock is taken. Does not retry if a running load holds
/// the lock.
pub(super) fn retry<T>(timeout: Duration, mut acquire: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + timeout;
    let mut is_logged = false;

    loop {
        match acquire() {
            Err(Error::Busy { path, pid: None }) if Instant::now() < deadline => {
                if !is_logged {
                    is_logged = true;
                    tracing::info!(
                        event = "state_dir_lock_wait_started",
                        lock = %path.join(STATE_DIR).join(LOCK_FILE).display(),
                        patience = ?timeout,
                        "waiting for a lock held by an agent that has exited, or by a process that is \
                         cleaning the model directory"
                    );
                }
                thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Whether a process holds the lock of this model directory. Returns false if this user cannot open the lock file.
#[must_use]
pub fn is_locked(model_dir: &Path) -> bool {
    let lock = state_dir(model_dir).and_then(|dir| open_for_reading(&dir, LOCK_FILE));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

/// Whether a process of another user holds the lock. That is possible because flock(2) needs only read access, which
/// other users may have (see the module `access`).
fn is_locked_by_other_user(lock: &File) -> bool {
    let (Ok(own), Ok(locks)) = (lock.metadata(), fs::read_to_string(LOCK_TABLE)) else { return false };
    let holder = holder_in(&locks, own.dev(), own.ino(), |pid| has_open(pid, lock));

    // Read the user from the status file. The owner of /proc/PID is not reliable, because it may be root even for a
    // process of another user.
    let status = holder.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/status")).ok());
    let uids = status.as_deref().and_then(|text| text.lines().find_map(|line| line.strip_prefix("Uid:")));
    let real_uid: Option<u32> = uids.and_then(|uids| uids.split_whitespace().next()?.parse().ok());
    real_uid.is_some_and(|uid| uid != own.uid())
}

/// Finds the process that locked a file, in lines such as `1: FLOCK  ADVISORY  WRITE 4711 fd:01:1234 0 EOF`
/// (proc_locks(5)).
///
/// The device should match too, because files on other file systems may have the same inode number. But on btrfs,
/// stat(2) reports a different device than these lines do. So if no line has the right device, this function picks a
/// line with the right inode number whose process has the file open (`has_open`).
fn holder_in(locks: &str, device: u64, ino: u64, has_open: impl Fn(u32) -> bool) -> Option<u32> {
    let device = format!("{:02x}:{:02x}", major(device), minor(device));

    let holders = locks.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        // Counted from 0, field 1 is the kind of lock, field 4 is the pid, and field 5 is `MAJOR:MINOR:INODE`.
        let (lock_device, lock_ino) = fields.get(5)?.rsplit_once(':')?;
        if fields.get(1) != Some(&"FLOCK") || lock_ino.parse() != Ok(ino) {
            return None;
        }
        let pid: u32 = fields.get(4)?.parse().ok()?;
        let is_on_device = lock_device == device;
        Some((pid, is_on_device))
    });

    let exact = holders.clone().find(|(_, is_on_device)| *is_on_device);
    let (pid, _) = exact.or_else(|| holders.clone().find(|(pid, _)| has_open(*pid)))?;
    Some(pid)
}

/// The pid in the lock file. Returns `None` if the holder has not written it yet.
fn owner_pid(lock: &File) -> Option<u32> {
    let mut bytes = [0; MAX_PID_BYTES];
    let length = lock.read_at(&mut bytes, 0).ok()?;
    str::from_utf8(bytes.get(..length)?).ok()?.trim().parse().ok()
}

/// Whether the process `pid` has this lock file open.
///
/// The pid in the file may be left from an agent that has exited. An unrelated process may have that pid by now. In a
/// container, where pids repeat, even this process may have it.
///
/// If the check itself is impossible, the answer is true, unless the process does not exist.
fn has_open(pid: u32, lock: &File) -> bool {
    let Ok(ours) = lock.metadata() else { return true };
    // If `pid` is this process, do not count the descriptor `lock` itself.
    let own_descriptors = usize::from(pid == std::process::id());
    match fs::read_dir(format!("/proc/{pid}/fd")) {
        Ok(descriptors) => {
            // Skip a descriptor that cannot be examined, because the process may have closed it meanwhile.
            let files = descriptors.flatten().filter_map(|descriptor| fs::metadata(descriptor.path()).ok());
            let same_file = files.filter(|theirs| (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()));
            same_file.count() > own_descriptors
        }
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

const DIRECTORY_FLAGS: OFlag = OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

/// A read lock on the model directory, which shows every user that a process of ossc manages the directory.
///
/// The lock file cannot serve this purpose, because other users have no access to the state directory during a load.
///
/// No process can block this lock. A conflicting write lock needs a descriptor that is open for writing (fcntl(2)),
/// and a directory cannot be opened that way. The lock lasts until it is dropped or its process exits.
#[derive(Debug)]
pub struct UsageLock {
    _directory: File,
}

impl UsageLock {
    /// Locks an open model directory. Returns `None` if its file system has no locks. No agent blocks readers on such a
    /// file system anyway.
    pub fn acquire(model_dir: impl AsFd) -> Option<Self> {
        let directory = File::from(openat(model_dir, ".", DIRECTORY_FLAGS, Mode::empty()).ok()?);
        fcntl(&directory, FcntlArg::F_OFD_SETLK(&first_byte(libc::F_RDLCK))).ok()?;
        Some(Self { _directory: directory })
    }

    /// Whether any process holds the lock.
    #[must_use]
    pub fn is_held(model_dir: &Path) -> bool {
        // Ask which lock would block a write lock. The kernel sets the type to `F_UNLCK` if there is none.
        let mut conflict = first_byte(libc::F_WRLCK);
        nix::fcntl::open(model_dir, DIRECTORY_FLAGS, Mode::empty())
            .and_then(|directory| fcntl(directory, FcntlArg::F_OFD_GETLK(&mut conflict)))
            .is_ok_and(|_| libc::c_int::from(conflict.l_type) != libc::F_UNLCK)
    }
}

/// Describes a lock of this kind on the first byte. The further bytes belong to [`VersionLock`](crate::VersionLock).
#[expect(clippy::cast_possible_truncation, reason = "the types of locks are 0 to 2")]
fn first_byte(kind: libc::c_int) -> libc::flock {
    libc::flock { l_type: kind as libc::c_short, l_whence: 0, l_start: 0, l_len: 1, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Child, Command, Stdio};
    use std::sync::Mutex;

    use tracing::{Event, Subscriber};
    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::{Context, SubscriberExt};

    use super::*;

    #[test]
    fn a_lock_of_the_same_inode_number_on_another_device_has_no_say() {
        let locks =
            "1: FLOCK  ADVISORY  WRITE 11 07:01:15 0 EOF\n2: FLOCK  ADVISORY  WRITE 22 07:0a:15 0 EOF\n";
        let device = nix::sys::stat::makedev;
        assert_eq!(holder_in(locks, device(7, 10), 15, |_| true), Some(22));
        assert_eq!(holder_in(locks, device(0, 50), 15, |pid| pid == 22), Some(22));
        assert_eq!(holder_in(locks, device(7, 10), 16, |_| true), None);
    }

    /// Kills the process that has the lock when the wait is logged, and counts these log lines.
    struct KillLockHolder(Arc<Mutex<(Child, usize)>>);

    impl<S: Subscriber> Layer<S> for KillLockHolder {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            if event.metadata().target().ends_with("lock") {
                let mut state = self.0.lock().unwrap();
                state.1 += 1;
                state.0.kill().unwrap();
                state.0.wait().unwrap();
            }
        }
    }

    /// A state directory whose lock file has the pid `owner`, and is locked by a child process.
    fn held_by(owner: u32) -> (tempfile::TempDir, Arc<File>, Child) {
        let scratch = tempfile::tempdir().unwrap();
        let lock = File::create(scratch.path().join(LOCK_FILE)).unwrap();
        lock.lock().unwrap();
        lock.write_all_at(format!("{owner}\n").as_bytes(), 0).unwrap();
        // Closed here, so that only the child has it, as after an agent is killed between fork and exec. The child ends
        // with this process.
        let child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::from(lock)).spawn().unwrap();
        let dir = Arc::new(File::open(scratch.path()).unwrap());
        (scratch, dir, child)
    }

    /// A pid that no process has.
    fn dead_pid() -> u32 {
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        child.id()
    }

    #[test]
    fn a_lock_that_outlives_its_agent_is_waited_for() {
        // The second one is alive, and has no lock: as in a container, where each agent has the same pid.
        for owner in [dead_pid(), std::process::id(), NO_PID] {
            let (scratch, dir, child) = held_by(owner);
            let mut rollback = Rollback::default();
            let busy = Lock::acquire(&dir, scratch.path(), false, &mut rollback).unwrap_err();
            std::assert_matches!(busy, Error::Busy { pid: None, .. }, "{busy}");
            let state = Arc::new(Mutex::new((child, 0)));
            let subscriber = tracing_subscriber::registry().with(KillLockHolder(Arc::clone(&state)));
            let taken = tracing::subscriber::with_default(subscriber, || {
                retry(Duration::from_secs(60), || Lock::acquire(&dir, scratch.path(), false, &mut rollback))
            });
            let lock = taken.unwrap();
            assert_eq!(state.lock().unwrap().1, 1, "the wait is logged once");
            assert_eq!(owner_of(&scratch), Some(NO_PID));
            rollback.disarm();
            drop(lock);
        }
    }

    #[test]
    fn the_lock_of_a_living_agent_is_not_waited_for() {
        let (scratch, dir, mut child) = held_by(0);
        fs::write(scratch.path().join(LOCK_FILE), format!("{}\n", child.id())).unwrap();
        // With a timeout that is longer than the whole test may take.
        let busy = retry(Duration::from_hours(24), || {
            Lock::acquire(&dir, scratch.path(), false, &mut Rollback::default())
        });
        child.kill().unwrap();
        child.wait().unwrap();
        std::assert_matches!(busy, Err(Error::Busy { pid, .. }) if pid == Some(child.id()), "{busy:?}");
    }

    #[test]
    fn the_lock_of_another_user_is_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        fs::set_permissions(scratch.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let path = scratch.path().join(LOCK_FILE);
        File::create(&path).unwrap();
        let mut stranger = Command::new("setpriv");
        stranger.args(["--reuid=65534", "--regid=65534", "--clear-groups", "flock"]).arg(&path).arg("cat");
        let mut stranger = stranger.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // An answer of the program proves that the file is locked.
        stranger.stdin.as_mut().unwrap().write_all(b"?").unwrap();
        stranger.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let dir = Arc::new(File::open(scratch.path()).unwrap());
        let lock = Lock::acquire(&dir, scratch.path(), false, &mut Rollback::default());
        drop(stranger.stdin.take());
        stranger.wait().unwrap();
        lock.unwrap();
    }

    fn owner_of(scratch: &tempfile::TempDir) -> Option<u32> {
        owner_pid(&File::open(scratch.path().join(LOCK_FILE)).unwrap())
    }
}

#[cfg(test)]
mod usage_lock_tests {
    use super::*;

    #[test]
    fn the_lock_is_held_until_its_last_holder_drops_it() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = File::open(scratch.path()).unwrap();
        // Any reader can take this kind of lock.
        directory.lock().unwrap();
        let mut locks =
            vec![UsageLock::acquire(&directory).unwrap(), UsageLock::acquire(&directory).unwrap()];
        while !locks.is_empty() {
            assert!(UsageLock::is_held(scratch.path()));
            locks.pop();
        }
        assert!(!UsageLock::is_held(scratch.path()));
    }
}
