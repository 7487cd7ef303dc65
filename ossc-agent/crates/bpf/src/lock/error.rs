//! Errors of the kernel lock, which keeps programs from reading incomplete files.
//!
//! The lock matters only if the agent and its keeper are both killed.
//!
//! A download works without the lock, so the agent logs these errors and continues.

use std::io;
use std::path::PathBuf;

use aya::EbpfError;
use aya::maps::MapError;

/// Why a lock cannot be created, changed or removed.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// There is no bpf file system.
    #[error(
        "no bpf file system is mounted at /sys/fs/bpf; hint: run `mount -t bpf bpf /sys/fs/bpf`, or mount the node's /sys/fs/bpf into the container"
    )]
    NoFileSystem,
    /// The kernel's description of its own types (BTF) is missing or incomplete.
    #[error("cannot read the kernel's type information: {0}; hint: use a kernel with CONFIG_DEBUG_INFO_BTF")]
    NoBtf(String),
    /// The kernel's BTF does not describe btrfs. Without that description, the lock cannot tell subvolumes apart, and
    /// would also refuse unrelated files that have the same inode number.
    #[error(
        "the kernel lacks type information for btrfs, so the lock cannot tell subvolumes apart: {0}; hint: use a \
         kernel with CONFIG_DEBUG_INFO_BTF_MODULES (Linux 5.11), or another file system"
    )]
    NoSubvolumes(String),
    /// The kernel cannot attach programs to its functions, because it lacks eBPF trampolines (`ENOTSUPP`).
    #[error(
        "the kernel cannot run eBPF programs at its functions (error 524); hint: on 64-bit Arm, use Linux 6.4 or newer, \
         with CONFIG_DYNAMIC_FTRACE_WITH_DIRECT_CALLS"
    )]
    NoTrampolines,
    /// Kernel lockdown forbids the programs to read kernel memory.
    #[error(
        "the kernel is locked down for confidentiality, which forbids eBPF programs to read its memory (kernel_lockdown(7))"
    )]
    LockedDown,
    /// The kernel refuses eBPF altogether.
    #[error("the kernel refuses eBPF maps; hint: they need root, or CAP_BPF and CAP_PERFMON")]
    Maps(#[source] EbpfError),
    /// The compiled eBPF object and this agent do not match.
    #[error("cannot use the eBPF object: {0}; hint: rebuild it")]
    Object(String),
    /// The kernel refuses a program.
    #[error("the kernel refuses the program {program}{}", explanation(log))]
    Program {
        /// The name of the program.
        program: &'static str,
        /// The reason that the kernel's verifier gave, or an empty string.
        log: String,
        /// Error of the call.
        source: io::Error,
    },
    /// The state of the lock cannot be read or written.
    #[error("cannot use the maps of the lock")]
    State(#[from] MapError),
    /// The locks of a machine share one set of programs, but the lock whose programs were to be reused is being
    /// removed.
    #[error("cannot add another lock to the programs of {}", .0.display())]
    NotShared(PathBuf),
    /// The locks of the machine cannot be examined.
    #[error("cannot examine the locks in /sys/fs/bpf")]
    List(#[source] io::Error),
    /// The programs cannot be told of the end of the fanotify group.
    #[error("cannot take an flock on the fanotify group")]
    Group(#[source] io::Error),
    /// No random id for the lock can be generated.
    #[error("cannot read /dev/urandom")]
    Id(#[source] io::Error),
    /// The model directory cannot be examined.
    #[error("cannot look for the locks of the model directory")]
    ModelDir(#[source] io::Error),
    /// The lock's directory cannot be created.
    #[error(
        "cannot create a directory in /sys/fs/bpf; hint: make it writable, and run a container without AppArmor's default profile"
    )]
    Create(#[source] io::Error),
    /// The programs cannot be pinned.
    #[error("cannot pin a part of the lock at {}", path.display())]
    Pin {
        /// The path in /sys/fs/bpf.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The lock's programs did not answer a request, or refused it.
    #[error("cannot add a file to the lock, which was removed or is full")]
    Request(#[source] io::Error),
    /// The lock cannot tell whether the reads through a descriptor cause fanotify events. Only such reads can be
    /// blocked by the agent.
    #[error("the kernel does not show which descriptors send events")]
    Indistinguishable,
    /// The lock cannot be removed.
    #[error("cannot remove the lock {}, so reads of its files may fail; hint: run `ossc-agent hide` as root with a writable /sys/fs/bpf", path.display())]
    Remove {
        /// The path in /sys/fs/bpf.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
}

fn explanation(log: &str) -> String {
    if log.is_empty() { String::new() } else { format!(": {log}") }
}
