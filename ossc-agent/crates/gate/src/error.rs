//! Errors that prevent the gate from starting.
//!
//! All of these errors occur before a file becomes visible, so they affect no reader. When the gate fails the call of
//! a single reader, it answers the kernel with an errno, and returns no `Error`.

use std::io;
use std::path::PathBuf;

/// Why the gate cannot block readers.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// `fanotify_init` failed with EPERM.
    #[error(
        "cannot hold readers without the capability CAP_SYS_ADMIN; hint: run as root, or grant it to the service"
    )]
    NotPrivileged,
    /// `fanotify_init` failed with ENOSYS or EINVAL.
    #[error(
        "this kernel cannot hold readers: it needs CONFIG_FANOTIFY and CONFIG_FANOTIFY_ACCESS_PERMISSIONS"
    )]
    UnsupportedKernel(#[source] io::Error),
    /// `fanotify_init` failed with another error, such as EMFILE: this user has too many groups.
    #[error(
        "cannot create a fanotify group, which holds readers; hint: if there are too many groups, raise \
         fs.fanotify.max_user_groups"
    )]
    Group(#[source] io::Error),
    /// The file system supports neither of the two kinds of fanotify events that can block a reader.
    #[error(
        "cannot hold readers in {dir}: its file system accepts neither FAN_PRE_ACCESS nor FAN_OPEN_PERM marks; \
         hint: put the model on ext4, xfs, btrfs or tmpfs"
    )]
    UnsupportedFileSystem { dir: PathBuf, source: io::Error },
    /// The module `mode` tests the kernel's features on a scratch file. That file could not be created or mapped.
    #[error(
        "cannot test how to hold readers: creating or mapping a scratch file (O_TMPFILE) in {dir} failed"
    )]
    Scratch { dir: PathBuf, source: io::Error },
    /// A model file could not be marked with fanotify. The file must not become visible, because nothing would block
    /// its readers.
    #[error("cannot hold readers of {path}: the kernel rejected its fanotify mark")]
    Mark { path: PathBuf, source: io::Error },
    /// Too few descriptors are free. The gate needs one descriptor for each blocked reader.
    #[error(
        "the limit of {limit} open files is too low: {open} files are open already, and each waiting reader \
         needs one more; hint: raise LimitNOFILE or ulimit -n"
    )]
    TooFewDescriptors {
        /// The hard limit of `RLIMIT_NOFILE`.
        limit: u64,
        open: usize,
    },
    /// Starting a thread, creating the eventfd that wakes the gate, or accessing the limits of the process failed.
    #[error("cannot start the gate, which holds readers of incomplete files")]
    Start(#[source] io::Error),
}
