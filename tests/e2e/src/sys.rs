//! Unsafe system calls of the test harness. All its `unsafe` code is here: reads of the kinds that the standard library
//! and nix do not offer as safe calls (mappings, preadv2 flags, io_uring), and calls about processes and descriptors.
//!
//! The reader binary uses the reads. Every call returns the plain errno, because the tests compare the errno that a
//! held reader ends with. Nothing here retries or verifies; the reader does.
#![expect(unsafe_code, reason = "system calls without a safe wrapper are gathered in this file")]

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::IoSliceMut;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr::NonNull;

use io_uring::{IoUring, opcode, types};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::mman::{
    MRemapFlags, MapFlags, MmapAdvise, ProtFlags, madvise, mmap, mmap_anonymous, mremap, munmap,
};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Gid, Pid, Uid, chdir, fchdir, mkdir, setgid, setgroups, setuid};

/// A read-only file mapping. Its bytes are only copied out and never borrowed, because another process may write to the
/// file while it is mapped.
#[derive(Debug)]
pub struct Mapping {
    start: NonNull<std::ffi::c_void>,
    length: NonZeroUsize,
}

impl Mapping {
    /// Maps `length` bytes from `offset`, a multiple of the page size, with `flags` (private or shared, populate).
    pub fn new(file: &File, offset: i64, length: NonZeroUsize, flags: MapFlags) -> Result<Self, Errno> {
        // SAFETY: no address is given, so the kernel uses a free address range.
        let start = unsafe { mmap(None, length, ProtFlags::PROT_READ, flags, file, offset) }?;
        Ok(Self { start, length })
    }

    /// Grows the mapping to `length` bytes from the same offset of the file. The kernel may move it.
    pub fn grow(&mut self, length: NonZeroUsize) -> Result<(), Errno> {
        let old = self.length.get();
        let may_move = MRemapFlags::MREMAP_MAYMOVE;
        // SAFETY: the range is exactly the mapping that `self` owns, to which no reference exists.
        self.start = unsafe { mremap(self.start, old, length.get(), may_move, None) }?;
        self.length = length;
        Ok(())
    }

    /// Prefaults all pages with MADV_POPULATE_READ, and reads them if needed.
    pub fn populate(&self) -> Result<(), Errno> {
        // SAFETY: the range is exactly the mapping that `self` owns, and this advice changes no byte of it.
        unsafe { madvise(self.start, self.length.get(), MmapAdvise::MADV_POPULATE_READ) }
    }

    /// Copies the bytes from `at` on into `out`, with ordinary page faults. `None` if they are not all mapped.
    pub fn copy(&self, at: usize, out: &mut [u8]) -> Option<()> {
        if at.checked_add(out.len())? > self.length.get() {
            return None;
        }
        let from = self.start.as_ptr().cast::<u8>().wrapping_add(at);
        // SAFETY: `at + out.len()` was checked to lie within the mapping, and `out` is memory of this process
        // that cannot overlap it.
        unsafe { std::ptr::copy_nonoverlapping(from, out.as_mut_ptr(), out.len()) };
        Some(())
    }

    /// The same in a child process, which inherits the mapping from fork(2). ECHILD if the child was killed.
    pub fn copy_in_child(&self, at: usize, out: &mut [u8]) -> Result<(), Errno> {
        let Some(length) = NonZeroUsize::new(out.len()) else { return Ok(()) };

        let writable = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        let shared = MapFlags::MAP_SHARED;
        // SAFETY: no address is given, so the kernel uses a free address range.
        let start = unsafe { mmap_anonymous(None, length, writable, shared) }?;
        let between = Mapping { start, length };

        // SAFETY: the child only copies bytes and exits. This needs no lock or allocation, which could deadlock after a
        // fork of a process with several threads.
        let child = Errno::result(unsafe { libc::fork() })?;
        if child == 0 {
            // SAFETY: the mapping is writable, of this length, and no other reference to it exists.
            let place = unsafe { std::slice::from_raw_parts_mut(start.as_ptr().cast(), length.get()) };
            let status = i32::from(self.copy(at, place).is_none());
            // SAFETY: only ends the child.
            unsafe { libc::_exit(status) };
        }
        loop {
            match waitpid(Pid::from_raw(child), None) {
                Ok(WaitStatus::Exited(_, 0)) => return between.copy(0, out).ok_or(Errno::EFAULT),
                Ok(_) => return Err(Errno::ECHILD),
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is exactly the mapping that `self` owns, and no reference into it exists.
        let result = unsafe { munmap(self.start, self.length.get()) };
        debug_assert_eq!(result, Ok(()), "munmap of the mapping");
    }
}

/// preadv2(2) with `flags` such as `RWF_NOWAIT`.
pub fn preadv2(file: &File, buffers: &mut [IoSliceMut<'_>], offset: i64, flags: i32) -> Result<usize, Errno> {
    let count = i32::try_from(buffers.len()).map_err(|_| Errno::EINVAL)?;
    // SAFETY: the standard library guarantees that `IoSliceMut` has the layout of `iovec` on Unix. The slice has
    // `count` of them and lives until the call returns.
    let got = unsafe { libc::preadv2(file.as_raw_fd(), buffers.as_ptr().cast(), count, offset, flags) };
    usize::try_from(Errno::result(got)?).map_err(|_| Errno::EINVAL)
}

/// Makes the kernel kill the command's process when the thread that started it exits, so that a killed test leaves no
/// process behind.
pub fn die_with_parent(command: &mut Command) -> &mut Command {
    // SAFETY: between fork and exec the closure makes one system call, prctl(2), and allocates nothing.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) }
}

/// Runs the command as this user and group. Its process keeps root's capabilities until execve(2), which drops them
/// (capabilities(7), `SECBIT_NO_SETUID_FIXUP`). Call it before [`die_with_parent`], because a change of the user clears
/// the parent-death signal.
pub fn change_user(command: &mut Command, id: u32) -> &mut Command {
    let set_securebits = |bits: libc::c_int| {
        // SAFETY: the call takes two integers and touches no memory of this process.
        Errno::result(unsafe { libc::prctl(libc::PR_SET_SECUREBITS, libc::c_long::from(bits)) })
    };
    let change = move || {
        set_securebits(libc::SECBIT_NO_SETUID_FIXUP)?;
        setgroups(&[])?;
        setgid(Gid::from_raw(id))?;
        setuid(Uid::from_raw(id))?;
        set_securebits(0)?;
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes system calls only, and allocates nothing.
    unsafe { command.pre_exec(change) }
}

/// A tmpfs that covers a closed directory, and shows some of the directories below it.
#[derive(Debug)]
pub struct OpenView {
    /// The closed directory.
    pub closed: CString,
    /// Directories to create in the tmpfs, parents first.
    pub directories: Vec<CString>,
    /// Bind mounts: the source, relative to the closed directory, and the mount point.
    pub binds: Vec<(CString, CString)>,
}

/// Runs the command in a new mount namespace with this view.
pub fn mount_view(command: &mut Command, view: OpenView) -> &mut Command {
    const NONE: Option<&CStr> = None;
    let set_up = move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(NONE, c"/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        let working_dir = open(c".", OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;

        // Relative paths still resolve to the files that the tmpfs covers.
        chdir(&*view.closed)?;
        mount(Some(c"tmpfs"), &*view.closed, Some(c"tmpfs"), MsFlags::empty(), Some(c"mode=755"))?;

        let mask = umask(Mode::empty());
        for directory in &view.directories {
            match mkdir(&**directory, Mode::from_bits_truncate(0o755)) {
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        umask(mask);

        for (source, point) in &view.binds {
            mount(Some(&**source), &**point, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
        }
        Ok(fchdir(working_dir)?)
    };
    // SAFETY: between fork and exec the closure makes system calls only, and allocates nothing.
    unsafe { command.pre_exec(set_up) }
}

/// Lowest number of the temporary duplicates in [`pass_fds`], above the numbers that a test uses otherwise.
const FIRST_TEMPORARY_FD: RawFd = 4096;

/// Passes descriptors to the command's process, as 3, 4 and so on, like a service manager (sd_listen_fds(3)).
pub fn pass_fds<'c>(command: &'c mut Command, descriptors: &[impl AsFd]) -> Result<&'c mut Command, Errno> {
    let high = descriptors.iter().map(|fd| {
        let number = fcntl(fd, FcntlArg::F_DUPFD_CLOEXEC(FIRST_TEMPORARY_FD))?;
        // SAFETY: the call succeeded, so this is a new descriptor that nothing else owns.
        Ok(unsafe { OwnedFd::from_raw_fd(number) })
    });
    let high: Vec<OwnedFd> = high.collect::<Result<_, Errno>>()?;

    let place = move || {
        for (fd, number) in high.iter().zip(3..) {
            // SAFETY: dup2(2) takes two integers. A descriptor that it replaces belongs only to this child.
            Errno::result(unsafe { libc::dup2(fd.as_raw_fd(), number) })?;
        }
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes system calls only, and allocates nothing.
    Ok(unsafe { command.pre_exec(place) })
}

/// Takes ownership of a descriptor that was received with a message.
#[must_use]
pub fn own_received_fd(number: RawFd) -> OwnedFd {
    // SAFETY: recvmsg(2) created the descriptor for this process, and nothing else owns it.
    unsafe { OwnedFd::from_raw_fd(number) }
}

/// Whether both are the same open file description (kcmp(2), `KCMP_FILE` = 0).
#[must_use]
pub fn is_same_open_file(one: &impl AsRawFd, other: &impl AsRawFd) -> bool {
    let pid = std::process::id();
    // SAFETY: the system call takes five integers and touches no memory of this process.
    let order = unsafe { libc::syscall(libc::SYS_kcmp, pid, pid, 0, one.as_raw_fd(), other.as_raw_fd()) };
    order == 0
}

/// Opens a descriptor that becomes readable when the process ends (pidfd_open(2)).
pub fn pidfd_open(pid: Pid) -> Result<OwnedFd, Errno> {
    // SAFETY: the system call takes two integers and touches no memory of this process.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0) };
    let fd = i32::try_from(Errno::result(result)?).map_err(|_| Errno::EBADF)?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// How an io_uring read refers to its file.
#[derive(Debug, Clone, Copy)]
pub enum RingFile {
    /// By descriptor.
    Plain(RawFd),
    /// By the index of a registered file.
    Registered(u32),
}

/// One read of a batch. The ring owns the buffer while the kernel may write to it.
#[derive(Debug)]
pub struct RingRead {
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// The buffer. Its length is the number of bytes to read.
    pub buffer: Vec<u8>,
    /// Result of the completion: bytes read, or the errno.
    pub result: Result<usize, Errno>,
}

/// An io_uring instance.
pub struct Ring {
    ring: IoUring,
}

impl Ring {
    /// Creates a ring for up to `entries` concurrent reads.
    pub fn new(entries: u32) -> Result<Self, Errno> {
        Ok(Self { ring: IoUring::new(entries).map_err(|error| errno(&error))? })
    }

    /// Registers one file, as index 0.
    pub fn register(&self, file: &File) -> Result<(), Errno> {
        self.ring.submitter().register_files(&[file.as_raw_fd()]).map_err(|error| errno(&error))
    }

    /// Submits all reads in one system call, and waits until all are complete. If the ring itself fails, the buffers
    /// are leaked, because the kernel may still write to them.
    pub fn read(&mut self, file: RingFile, mut reads: Vec<RingRead>) -> Result<Vec<RingRead>, Errno> {
        for (index, read) in reads.iter_mut().enumerate() {
            let length = u32::try_from(read.buffer.len()).map_err(|_| Errno::EINVAL)?;
            let buffer = read.buffer.as_mut_ptr();
            let entry = match file {
                RingFile::Plain(fd) => {
                    opcode::Read::new(types::Fd(fd), buffer, length).offset(read.offset).build()
                }
                RingFile::Registered(index) => {
                    opcode::Read::new(types::Fixed(index), buffer, length).offset(read.offset).build()
                }
            };
            let entry = entry.user_data(index as u64);
            // SAFETY: the buffer belongs to `reads`, which is neither changed nor freed before the read is complete.
            // After an error it is leaked.
            let pushed = unsafe { self.ring.submission().push(&entry) };
            if pushed.is_err() {
                std::mem::forget(reads);
                return Err(Errno::ENOSPC);
            }
        }

        let mut left = reads.len();
        while left > 0 {
            match self.ring.submit_and_wait(1) {
                Ok(_) => {}
                Err(error) if errno(&error) == Errno::EINTR => {}
                Err(error) => {
                    std::mem::forget(reads);
                    return Err(errno(&error));
                }
            }
            for completion in self.ring.completion() {
                let read =
                    usize::try_from(completion.user_data()).ok().and_then(|index| reads.get_mut(index));
                if let Some(read) = read {
                    let result = completion.result();
                    read.result =
                        usize::try_from(result).map_err(|_| Errno::from_raw(result.saturating_neg()));
                    left -= 1;
                }
            }
        }
        Ok(reads)
    }
}

/// The errno inside an I/O error of a system call.
fn errno(error: &std::io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}
