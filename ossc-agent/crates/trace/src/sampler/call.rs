//! Decodes the system call in which a thread sleeps, without doing any I/O.
//!
//! The sampler reads a call's number and six arguments from `/proc/PID/syscall`. This module picks out the argument
//! that names the cause of the wait. For `read(7, ...)`, the result is descriptor 7, which the sampler then follows to
//! a file or a socket. All addresses point into the memory of the sleeping thread.

use nix::libc;
use syscalls::Sysno;

/// The call number that /proc/PID/syscall shows for a thread that sleeps outside of any system call.
const NO_CALL: i64 = -1;

/// A system call, reduced to what it waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    /// Reads from a descriptor, which may be a file, a device, a socket or a pipe.
    Read(i32),
    /// Uses a descriptor in any other way.
    Descriptor(i32),
    /// Copies between two descriptors, either of which may cause the wait.
    Copy([i32; 2]),
    /// Connects a socket to the `struct sockaddr` at `address`.
    Connect { descriptor: i32, address: u64 },
    /// Takes a lock on the file with this descriptor.
    Lock(i32),
    /// Uses the path that is stored at `address`. A relative path starts at the descriptor `directory`.
    Path { directory: i32, address: u64 },
    /// poll(2), with the address and the length of its array.
    Poll { address: u64, count: u64 },
    /// select(2), with the number of descriptors and the addresses of its read set and its write set.
    Select { count: u64, sets: [u64; 2] },
    /// epoll_wait(2) on this descriptor.
    Epoll(i32),
    /// Waits for the child process with this id, or for any child if no child has that id. Waiting for a signal counts
    /// too, because that is how shells wait for their children.
    Child(u32),
    /// Waits at the futex with this address, which other processes may map too.
    SharedFutex(u64),
    /// Waits only for a timer.
    Sleep,
    /// The thread sleeps outside of any call, which happens in a page fault.
    Fault,
    /// Any other call, such as a wait at a private futex.
    Other,
}

impl Call {
    /// Whether the call reads the contents of a file, if its object is a file.
    pub(super) fn reads_data(self) -> bool {
        matches!(self, Self::Read(_) | Self::Fault)
    }
}

/// The name of the call with this number.
pub(super) fn name(number: i64) -> &'static str {
    match usize::try_from(number) {
        Ok(number) => Sysno::new(number).map_or("an unknown call", |call| call.name()),
        Err(_) => "a page fault",
    }
}

/// Decodes a call from its number and arguments.
pub(super) fn decode(number: i64, arguments: [u64; 6]) -> Call {
    let [first, second, third, fourth, fifth, _] = arguments;

    match number {
        NO_CALL => Call::Fault,

        libc::SYS_read
        | libc::SYS_pread64
        | libc::SYS_readv
        | libc::SYS_preadv
        | libc::SYS_preadv2
        | libc::SYS_readahead => Call::Read(as_c_int(first)),
        // The fourth argument of mmap(2) holds the flags, and the fifth is the descriptor of the mapped file.
        libc::SYS_mmap if as_c_int(fourth) & libc::MAP_ANONYMOUS == 0 => Call::Read(as_c_int(fifth)),

        libc::SYS_write
        | libc::SYS_pwrite64
        | libc::SYS_writev
        | libc::SYS_pwritev
        | libc::SYS_pwritev2
        | libc::SYS_fsync
        | libc::SYS_fdatasync
        | libc::SYS_syncfs
        | libc::SYS_fallocate
        | libc::SYS_ftruncate
        | libc::SYS_fchmod
        | libc::SYS_fchown
        | libc::SYS_getdents64
        | libc::SYS_fstat
        | libc::SYS_close
        | libc::SYS_ioctl
        | libc::SYS_accept
        | libc::SYS_accept4
        | libc::SYS_recvfrom
        | libc::SYS_recvmsg
        | libc::SYS_sendto
        | libc::SYS_sendmsg => Call::Descriptor(as_c_int(first)),
        libc::SYS_connect => Call::Connect { descriptor: as_c_int(first), address: second },

        libc::SYS_sendfile => Call::Copy([second, first].map(as_c_int)),
        libc::SYS_copy_file_range | libc::SYS_splice => Call::Copy([first, third].map(as_c_int)),

        libc::SYS_flock => Call::Lock(as_c_int(first)),
        // These two commands of fcntl(2) wait for a lock.
        libc::SYS_fcntl if matches!(as_c_int(second), libc::F_SETLKW | libc::F_OFD_SETLKW) => {
            Call::Lock(as_c_int(first))
        }

        libc::SYS_openat
        | libc::SYS_openat2
        | libc::SYS_newfstatat
        | libc::SYS_statx
        | libc::SYS_faccessat
        | libc::SYS_faccessat2
        | libc::SYS_readlinkat
        | libc::SYS_mkdirat
        | libc::SYS_unlinkat
        | libc::SYS_renameat2
        | libc::SYS_fchmodat
        | libc::SYS_fchownat => Call::Path { directory: as_c_int(first), address: second },
        libc::SYS_execve | libc::SYS_statfs | libc::SYS_chdir | libc::SYS_getxattr => path(first),

        libc::SYS_ppoll => poll(first, second),
        libc::SYS_pselect6 => select(arguments),
        libc::SYS_epoll_pwait | libc::SYS_epoll_pwait2 => Call::Epoll(as_c_int(first)),

        libc::SYS_wait4 => Call::Child(as_c_int(first).cast_unsigned()),
        libc::SYS_waitid => Call::Child(as_c_int(second).cast_unsigned()),
        libc::SYS_rt_sigsuspend | libc::SYS_rt_sigtimedwait => Call::Child(0),
        libc::SYS_futex if as_c_int(second) & libc::FUTEX_PRIVATE_FLAG == 0 => Call::SharedFutex(first),
        libc::SYS_nanosleep | libc::SYS_clock_nanosleep => Call::Sleep,

        _ => decode_legacy(number, arguments),
    }
}

/// Decodes the old calls that x86-64 still has. Newer architectures have only their successors, such as openat(2) for
/// open(2).
#[cfg(target_arch = "x86_64")]
fn decode_legacy(number: i64, arguments: [u64; 6]) -> Call {
    let [first, second, ..] = arguments;

    match number {
        libc::SYS_open
        | libc::SYS_stat
        | libc::SYS_lstat
        | libc::SYS_access
        | libc::SYS_readlink
        | libc::SYS_mkdir
        | libc::SYS_unlink
        | libc::SYS_rename
        | libc::SYS_chmod
        | libc::SYS_chown => path(first),
        libc::SYS_vfork => Call::Child(0),
        libc::SYS_poll => poll(first, second),
        libc::SYS_select => select(arguments),
        libc::SYS_epoll_wait => Call::Epoll(as_c_int(first)),
        _ => Call::Other,
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn decode_legacy(_number: i64, _arguments: [u64; 6]) -> Call {
    Call::Other
}

/// Returns a call on the path at `address`, where a relative path starts at the working directory.
fn path(address: u64) -> Call {
    Call::Path { directory: libc::AT_FDCWD, address }
}

/// Decodes poll(2). Without any descriptors, the call only waits for its timeout.
fn poll(address: u64, count: u64) -> Call {
    if count == 0 { Call::Sleep } else { Call::Poll { address, count } }
}

/// Decodes select(2). Without any descriptors, the call only waits for its timeout. Python before 3.11 sleeps in this
/// way.
fn select([count, read_set, write_set, ..]: [u64; 6]) -> Call {
    if count == 0 { Call::Sleep } else { Call::Select { count, sets: [read_set, write_set] } }
}

/// Converts the value of a register to an argument of the C type `int`.
#[expect(clippy::cast_possible_truncation, reason = "the kernel ignores the upper half, too")]
fn as_c_int(argument: u64) -> i32 {
    argument as i32
}
