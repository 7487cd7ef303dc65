//! Manages the limits, descriptors, signals and priority of this process.
//!
//! The main user is the agent. It needs far more descriptors than the usual limit allows. But it also starts the
//! user's program, which must get the original limits back.
//!
//! If the kernel refuses a new limit, the old limit stays, and the error is returned.

use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::process::{nice, setpriority_process};

/// Returns the path of a program, as execvp(3) finds it. `folders` is the value of `PATH`, and `directory` is the
/// working directory.
pub fn find_program(name: &Path, folders: &std::ffi::OsStr, directory: &Path) -> Option<PathBuf> {
    // A name with a slash is not searched in `PATH`, so use an empty list of folders for it. `split_paths` turns that
    // list into one empty folder, and the name is then resolved relative to `directory`.
    let folders = if name.components().count() > 1 { "".as_ref() } else { folders };
    let mut paths = std::env::split_paths(folders).map(|folder| directory.join(folder).join(name));
    std::path::absolute(paths.find(|path| path.is_file())?).ok()
}

/// Maximum number of descriptors that the agent opens.
///
/// This is the kernel's default limit (`fs.nr_open`). It is also the number of slots in the agent's table of unanswered
/// fanotify events. That table has one slot per descriptor, so the agent must not use a higher descriptor.
pub const MAX_OPEN_FILES: usize = 1 << 20;

/// The number of descriptors for which the kernel's table is grown in advance. It is enough for a download's maximum of
/// 1,280 connections, and for a few thousand files. The table then takes 64 KiB.
const RESERVED_FDS: u16 = 8192;

/// A soft limit that this process changes for itself. The initial value is kept, so that it can be restored for the
/// programs that this process starts.
struct OwnLimit {
    resource: Resource,
    initial: OnceLock<u64>,
}

static OPEN_FILES: OwnLimit = OwnLimit { resource: Resource::RLIMIT_NOFILE, initial: OnceLock::new() };
static CORE_BYTES: OwnLimit = OwnLimit { resource: Resource::RLIMIT_CORE, initial: OnceLock::new() };

impl OwnLimit {
    /// Sets the limit to `wanted`, or to the hard limit if that is lower, and returns it.
    fn set(&self, wanted: u64) -> io::Result<u64> {
        let (soft, hard) = getrlimit(self.resource)?;
        self.initial.get_or_init(|| soft);

        let limit = hard.min(wanted);
        if soft != limit {
            setrlimit(self.resource, limit, hard)?;
        }
        Ok(limit)
    }

    fn restore(&self) -> io::Result<()> {
        if let Some(soft) = self.initial.get() {
            self.set(*soft)?;
        }
        Ok(())
    }
}

/// Raises the soft limit of open descriptors (`RLIMIT_NOFILE`), and returns the new limit.
///
/// The new limit is the hard limit, but at most [`MAX_OPEN_FILES`]. Each blocked reader, file and connection takes one
/// descriptor. The usual soft limit of 1024 exists only for programs that use select(2). The agent does not use that
/// call, so raising the limit is safe.
pub fn raise_nofile_limit() -> io::Result<u64> {
    OPEN_FILES.set(MAX_OPEN_FILES as u64)
}

/// Grows the kernel's table of descriptors to [`RESERVED_FDS`], or to the hard limit. Call it before the first thread
/// starts.
///
/// The table starts with 64 entries, and doubles whenever it is full. In a process with threads, each doubling waits
/// until no CPU uses the old table (an RCU grace period), which takes 10 ms or more. Every thread that opens a file or
/// a socket meanwhile waits too (`expand_fdtable` in Linux's `fs/file.c`). If this function fails, the only cost is
/// that delay.
pub fn reserve_fd_table() {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return };
    let size = hard.min(RESERVED_FDS.into());
    // Change the soft limit for a moment, because it may forbid so high a descriptor.
    if setrlimit(Resource::RLIMIT_NOFILE, size, hard).is_ok() {
        // Opening the highest descriptor makes the kernel grow the table.
        let highest_fd = RawFd::try_from(size).unwrap_or(0) - 1;
        drop(duplicate_fd_from(io::stderr(), highest_fd));
        setrlimit(Resource::RLIMIT_NOFILE, soft, hard).ok();
    }
}

/// Disables core files of this process.
pub(crate) fn disable_core_files() -> io::Result<()> {
    CORE_BYTES.set(0).map(drop)
}

/// Restores the soft limits of open descriptors and core files in a program that is about to start.
///
/// The limit matters to a program that uses select(2), which cannot handle a descriptor of 1024 or above. This function
/// calls only getrlimit(2) and setrlimit(2), so it may run between fork and exec.
pub(crate) fn restore_limits() -> io::Result<()> {
    OPEN_FILES.restore()?;
    CORE_BYTES.restore()
}

/// Lowers the priority of the calling thread.
///
/// On a busy CPU, the thread then receives about a tenth of the time that a normal thread does (nice(2), sched(7)).
pub fn lower_thread_priority() {
    // Best effort: after a failure, the thread keeps its priority.
    nice(10).ok();
}

/// Ignores these signals from now on.
pub fn ignore_signals(signals: &[Signal]) -> io::Result<()> {
    for which in signals {
        // SAFETY: no handler is installed, the signal is only ignored.
        unsafe { signal(*which, SigHandler::SigIgn) }?;
    }
    Ok(())
}

/// Kills this process with a signal, so that its parent sees that signal.
///
/// The function normally does not return. The exception is process 1 of a pid namespace, as in a container, which the
/// kernel protects from such signals (pid_namespaces(7)).
pub fn end_by_signal(number: i32) {
    // SAFETY: no handler is installed.
    unsafe { libc::signal(number, libc::SIG_DFL) };
    // SAFETY: the call takes only a number.
    unsafe { libc::raise(number) };
}

/// A process or thread, as opposed to a later one that gets the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProcessIdentity {
    pid: u32,
    start_time: u64,
}

impl ProcessIdentity {
    /// Identifies the process or thread that has this id now.
    pub fn of(pid: u32) -> io::Result<Self> {
        Ok(Self { pid, start_time: crate::procfs::start_time(pid)? })
    }

    /// The id in the pid namespace of this process.
    #[must_use]
    pub fn pid(self) -> u32 {
        self.pid
    }

    /// Whether the id still belongs to this process.
    #[must_use]
    pub fn exists(self) -> bool {
        Self::of(self.pid).is_ok_and(|current| current == self)
    }

    /// Sends SIGKILL. Fails with ESRCH if the process is gone, even if another one has its id.
    pub fn kill(self) -> io::Result<()> {
        // A descriptor of /proc/PID stays bound to one process (pidfd_send_signal(2)), so open it before the check.
        let process = std::fs::File::open(format!("/proc/{}", self.pid));
        if !self.exists() {
            return Err(Errno::ESRCH.into());
        }
        Ok(rustix::process::pidfd_send_signal(process?, rustix::process::Signal::KILL)?)
    }
}

/// Duplicates a descriptor. The duplicate has the lowest free number that is at least `least`.
pub fn duplicate_fd_from(fd: impl AsFd, least: RawFd) -> io::Result<OwnedFd> {
    let number = fcntl(fd, FcntlArg::F_DUPFD_CLOEXEC(least))?;
    // SAFETY: the call succeeded, so `number` is a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Takes ownership of descriptors that this process inherited, by their numbers.
///
/// # Errors
/// `EBADF` if one of the descriptors is not open.
pub fn take_inherited_fds(numbers: &[RawFd]) -> io::Result<Vec<OwnedFd>> {
    let take = |number: &RawFd| {
        // SAFETY: fcntl only reads the number, and fails if it is not open.
        let flags = unsafe { libc::fcntl(*number, libc::F_GETFD) };
        Errno::result(flags)?;
        // SAFETY: the descriptor is open, the parent passed it to this process (as the environment says), and no other
        // code here uses it.
        Ok(unsafe { OwnedFd::from_raw_fd(*number) })
    };
    numbers.iter().map(take).collect()
}

/// Number of open descriptors of this process.
pub fn count_open_fds() -> io::Result<usize> {
    // Do not count the descriptor that lists the directory.
    Ok(std::fs::read_dir("/proc/self/fd")?.count().saturating_sub(1))
}

/// Re-executes this program in the same process, with the same arguments. Returns only on failure.
///
/// Adds the environment variables in `set`, and removes those in `unset`. Threads and close-on-exec descriptors do not
/// survive, but child processes do.
pub fn reexec<'v>(set: impl IntoIterator<Item = (&'v str, &'v str)>, unset: &[&str]) -> io::Error {
    use std::os::unix::process::CommandExt;
    let mut arguments = std::env::args_os();

    // This path names the running file, even if another file replaced it in the meantime.
    let mut command = std::process::Command::new("/proc/self/exe");
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }

    for name in unset {
        command.env_remove(name);
    }

    command.args(arguments).envs(set).exec()
}

/// `CLOCK_MONOTONIC` in nanoseconds. eBPF programs use the same clock (`bpf_ktime_get_ns`), so file accesses that
/// fanotify reports and file accesses that eBPF programs report can be put in one order.
#[must_use]
pub fn monotonic_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is valid for one timespec, which is all the call writes.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    debug_assert_eq!(status, 0, "the monotonic clock always exists");
    now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned()
}

/// Lowers the CPU priority of this process.
///
/// The caller must meet three conditions:
/// - No other thread has been started yet.
/// - The process has its own session. The scheduler may treat a session as one *autogroup* (sched(7)), and this
///   function lowers the priority of that whole group.
/// - The process has not cleared its `PR_SET_DUMPABLE` flag. Otherwise its files in /proc belong to root, and it cannot
///   write /proc/self/autogroup (proc_pid(5)).
pub fn lower_priority() {
    // Fails only if the priority is already lower.
    setpriority_process(None, 10).ok();
    // Best effort: the kernel may be built without autogroups.
    std::fs::write("/proc/self/autogroup", "10").ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_process_with_the_same_id_is_not_killed() {
        use std::os::unix::process::ExitStatusExt;

        for (age, expected) in [(1, Signal::SIGTERM), (0, Signal::SIGKILL)] {
            let mut child = std::process::Command::new("sleep").arg("infinity").spawn().unwrap();
            let current = ProcessIdentity::of(child.id()).unwrap();
            let target = ProcessIdentity { start_time: current.start_time - age, ..current };

            let result = target.kill();
            let pid = nix::unistd::Pid::from_raw(child.id().cast_signed());
            nix::sys::signal::kill(pid, Signal::SIGTERM).unwrap();

            assert_eq!(child.wait().unwrap().signal(), Some(expected as i32));
            assert_eq!(result.is_ok(), target == current);
        }
    }

    #[test]
    fn open_files_can_reach_the_hard_limit() {
        let limit = raise_nofile_limit().unwrap();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!((soft, limit), (limit, hard.min(MAX_OPEN_FILES as u64)));
        assert!((count_open_fds().unwrap() as u64) < limit);
    }

    #[test]
    fn the_clock_goes_forward() {
        let first = monotonic_ns();
        assert!(first > 0 && monotonic_ns() >= first);
    }
}
