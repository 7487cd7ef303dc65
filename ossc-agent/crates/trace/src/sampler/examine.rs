//! Finds out from /proc what one sleeping thread waits for.
//!
//! A trace of a program's startup should say why the program was idle. So a sampler regularly passes sleeping threads
//! to this module. The module looks up the thread's current system call, and follows the call's arguments to a cause,
//! such as a mount, a lock or a remote host. That cause is called the *blocker*.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use nix::libc;

use super::call::{self, Call, Direction};
use super::choice::Wait;
use super::locks::Locks;
use super::sockets::Sockets;
use super::storage;
use crate::causes::{Blocker, Kind};
use crate::live_threads::{LiveThread, Snapshot};
use ossc_sys::procfs::{self, ThreadState};

/// Maximum number of descriptors that are examined for one poll. A thread that polls more descriptors is assumed not to
/// wait for any particular one.
const POLLED_MAX: usize = 256;
/// The size of a `struct pollfd`. Its first member is the descriptor.
const POLLFD_BYTES: usize = 8;
/// The maximum length of a path (`PATH_MAX`). `read_path` also uses it as the page size, because no page is smaller.
const PATH_BYTES_MAX: usize = 4096;

/// How a thread sleeps, and what it waits for.
#[derive(Debug)]
pub(super) struct Sleep {
    /// Whether signals cannot wake the thread. The trace counts such a sleep as waiting for the disk.
    pub(super) is_uninterruptible: bool,
    pub(super) wait: Wait,
}

/// Examines threads, and caches the look-ups that are expensive.
#[derive(Debug, Default)]
pub(super) struct Examiner {
    locks: Locks,
    sockets: Sockets,
}

impl Examiner {
    /// Finds out what a thread waits for. Returns `None` if the thread is awake, or wakes during the examination.
    pub(super) fn examine(&mut self, thread: &LiveThread, snapshot: &Snapshot) -> Option<Sleep> {
        let call = current_call(thread.tid)?;
        let is_uninterruptible = is_uninterruptible(thread)?;

        let wait = match self.wait_in(call, thread, snapshot) {
            // The call suggests a wait for a local disk, but such a wait is always uninterruptible. So the thread waits
            // for something else, such as a named pipe that is stored on the disk.
            Some(Wait::Named(blocker))
                if !is_uninterruptible && matches!(blocker.kind, Kind::Read | Kind::Memory) =>
            {
                Wait::Unknown
            }
            wait => wait.unwrap_or(Wait::Unknown),
        };

        // Discard the result if the thread has meanwhile left the call. The descriptor that was examined might then
        // have referred to another file.
        let is_in_same_call = current_call(thread.tid)? == call;
        is_in_same_call.then_some(Sleep { is_uninterruptible, wait })
    }

    /// Returns what a thread that sleeps in `call` waits for, or `None` if that cannot be determined.
    fn wait_in(&mut self, call: Call, thread: &LiveThread, snapshot: &Snapshot) -> Option<Wait> {
        let tid = thread.tid;

        let blocker = match call {
            Call::Descriptor(descriptor, direction) => {
                let target = descriptor_target(tid, descriptor)?;
                // A target that is not a path, such as `socket:[7]`, is not a file on any storage.
                if !target.is_absolute() {
                    return self.wait_for_any(&[descriptor], thread, snapshot);
                }
                storage::open_file(tid, descriptor, &target, direction)?
            }
            Call::Copy(source) => {
                // A call that copies between two files may be waiting for either of them. Name the source as the
                // blocker only if it is on a FUSE mount or a network share.
                let target = descriptor_target(tid, source)?;
                let blocker = storage::open_file(tid, source, &target, Direction::Read)?;
                if blocker.kind != Kind::Mount {
                    return None;
                }
                blocker
            }
            Call::Path { directory, address, direction } => {
                storage::path(tid, &read_path(tid, directory, address)?, direction)?
            }
            Call::Fault => storage::page_fault(tid, thread.fault_address)?,
            Call::Lock(descriptor) => {
                self.locks.awaited(thread, descriptor_target(tid, descriptor)?, snapshot)
            }
            // A thread that sleeps for a fixed time may be pausing between attempts to take a lock.
            Call::Sleep => match self.locks.polled(thread, snapshot) {
                Some(lock) => lock,
                None => Blocker::new(Kind::Sleep, procfs::name_of(thread.pid).ok()?),
            },
            Call::Poll { address, count } => {
                return self.wait_for_any(&read_poll_array(tid, address, count)?, thread, snapshot);
            }
            Call::Select { count, sets } => {
                return self.wait_for_any(&read_select_sets(tid, count, sets)?, thread, snapshot);
            }
            Call::Epoll(descriptor) => {
                return self.wait_for_any(&read_epoll_list(tid, descriptor)?, thread, snapshot);
            }
            Call::Child => return Some(Wait::Children),
            Call::Other => return None,
        };
        Some(Wait::Named(blocker))
    }

    /// Returns what a thread waits for if any of these descriptors (sockets or pipes) could wake it.
    fn wait_for_any(
        &mut self,
        descriptors: &[i32],
        thread: &LiveThread,
        snapshot: &Snapshot,
    ) -> Option<Wait> {
        let targets: Vec<_> =
            descriptors.iter().filter_map(|descriptor| descriptor_target(thread.tid, *descriptor)).collect();

        let is_pipe = |target: &PathBuf| target.as_os_str().as_bytes().starts_with(b"pipe:");
        if !targets.is_empty() && targets.iter().all(is_pipe) {
            return Some(Wait::Pipes(targets));
        }
        self.sockets.awaited(thread, &targets, &snapshot.hosts).map(Wait::Named)
    }
}

/// Returns the system call in which a thread sleeps, or `None` if the thread is awake or has exited.
fn current_call(tid: u32) -> Option<Call> {
    match procfs::thread_state(tid).ok()? {
        ThreadState::Running => None,
        ThreadState::InSyscall(call) => {
            Some(call::decode(call.number(), call.arguments().unwrap_or_default()))
        }
    }
}

/// Whether a thread sleeps uninterruptibly. Returns `None` if the thread is awake or has exited.
fn is_uninterruptible(thread: &LiveThread) -> Option<bool> {
    let stat = fs::read(format!("/proc/{}/task/{}/stat", thread.pid, thread.tid)).ok()?;
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;

    // The state is the letter after the thread's name, which ends with `) ` (proc_pid_stat(5)). `R` means running. `D`
    // and `I` are the uninterruptible kinds of sleep.
    match stat.get(name_end + 2)? {
        b'R' => None,
        state => Some(matches!(state, b'D' | b'I')),
    }
}

/// The path of an open file, or a text such as `socket:[7]`. Reading the link does not access the file.
fn descriptor_target(tid: u32, descriptor: i32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{tid}/fd/{descriptor}")).ok()
}

/// Reads up to `length` bytes of a thread's memory.
fn read_memory(tid: u32, address: u64, length: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    let read = File::open(format!("/proc/{tid}/mem")).ok()?.read_at(&mut bytes, address).ok()?;
    bytes.truncate(read);
    Some(bytes)
}

/// Reads the path argument of a call from the thread's memory at `address`, and makes the path absolute. A relative
/// path starts at the descriptor `directory`, as in openat(2).
fn read_path(tid: u32, directory: i32, address: u64) -> Option<PathBuf> {
    // Read one page at a time, and stop at the path's terminating zero. The kernel has just read the path, so these
    // pages are in memory. The following page might be mapped from a hung mount, and reading it would block.
    let mut bytes = Vec::new();
    while !bytes.contains(&0) && bytes.len() < PATH_BYTES_MAX {
        let next = address.checked_add(bytes.len() as u64)?;
        let rest_of_page = PATH_BYTES_MAX - usize::try_from(next).ok()? % PATH_BYTES_MAX;
        bytes.extend(read_memory(tid, next, rest_of_page).filter(|read| !read.is_empty())?);
    }
    let path = OsStr::from_bytes(bytes.split(|byte| *byte == 0).next()?);

    let base = if bytes.starts_with(b"/") {
        PathBuf::new()
    } else if directory == libc::AT_FDCWD {
        fs::read_link(format!("/proc/{tid}/cwd")).ok()?
    } else {
        descriptor_target(tid, directory)?
    };
    Some(base.join(path))
}

/// Reads the descriptors from the array of `count` entries that a thread has passed to poll(2).
fn read_poll_array(tid: u32, address: u64, count: u64) -> Option<Vec<i32>> {
    let count = usize::try_from(count).ok().filter(|count| *count <= POLLED_MAX)?;
    let array = read_memory(tid, address, count * POLLFD_BYTES)?;

    let (entries, _) = array.as_chunks::<POLLFD_BYTES>();
    entries.iter().map(|entry| entry.first_chunk().copied().map(i32::from_ne_bytes)).collect()
}

/// Returns the descriptors in the bit sets that a thread has passed to select(2). `sets` holds the addresses of the
/// sets, with 0 for an unused set.
///
/// The sets are arrays of words, but can be read byte by byte because all supported architectures are little-endian.
fn read_select_sets(tid: u32, count: u64, sets: [u64; 2]) -> Option<Vec<i32>> {
    let count = usize::try_from(count).ok()?.min(libc::FD_SETSIZE);
    let mut descriptors = Vec::new();

    for address in sets.into_iter().filter(|address| *address != 0) {
        let set = read_memory(tid, address, count.div_ceil(8))?;
        for descriptor in 0..count {
            let byte = set.get(descriptor / 8)?;
            let is_in_set = byte & (1 << (descriptor % 8)) != 0;
            if is_in_set {
                descriptors.push(i32::try_from(descriptor).ok()?);
            }
        }
    }
    Some(descriptors)
}

/// Reads the descriptors of an epoll instance, each from a line `tfd: DESCRIPTOR ...` (proc_pid_fdinfo(5)).
fn read_epoll_list(tid: u32, descriptor: i32) -> Option<Vec<i32>> {
    let info = fs::read_to_string(format!("/proc/{tid}/fdinfo/{descriptor}")).ok()?;
    let parse = |line: &str| line.strip_prefix("tfd:")?.split_whitespace().next()?.parse().ok();

    let descriptors: Vec<_> = info.lines().filter_map(parse).collect();
    (descriptors.len() <= POLLED_MAX).then_some(descriptors)
}
