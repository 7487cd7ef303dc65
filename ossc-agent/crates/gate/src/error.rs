//! Errors of starting the gate. All of them occur before a file becomes visible, so they affect no reader. If a single
//! reader fails, that is an answer to the kernel and not an `Error`.

use std::io;
use std::path::PathBuf;

/// Why readers cannot be held.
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
    /// The file system rejects both kinds of marks.
    #[error(
        "cannot hold readers in {dir}: its file system accepts neither FAN_PRE_ACCESS nor FAN_OPEN_PERM marks; \
         hint: put the model on ext4, xfs, btrfs or tmpfs"
    )]
    UnsupportedFileSystem { dir: PathBuf, source: io::Error },
    /// The scratch file of the probe could not be created or mapped.
    #[error(
        "cannot test how to hold readers: creating or mapping a scratch file (O_TMPFILE) in {dir} failed"
    )]
    Scratch { dir: PathBuf, source: io::Error },
    /// A model file could not be marked; it must not become visible.
    #[error("cannot hold readers of {path}: the kernel rejected its fanotify mark")]
    Mark { path: PathBuf, source: io::Error },
    /// Too few free descriptors: each held reader needs one.
    #[error(
        "the limit of {limit} open files leaves too few for held readers ({open} are open); hint: raise LimitNOFILE \
         or ulimit -n"
    )]
    TooFewDescriptors {
        /// `RLIMIT_NOFILE`, hard.
        limit: u64,
        open: usize,
    },
    /// The thread, its eventfd or the process limits failed.
    #[error("cannot start the gate, which holds readers of incomplete files")]
    Start(#[source] io::Error),
}
