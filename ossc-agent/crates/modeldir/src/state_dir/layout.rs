//! File names and permissions inside the state directory, where a download keeps its progress.
//!
//! Each file of the model has a data file and a [ready file](crate::ready_file). Below, `HASH` stands for the hash of
//! the model file's name.
//!
//! ```text
//! MODEL_DIR/.ossc/
//!     lock                  reserves the directory for one download
//!     incoming/HASH         a data file that programs must not see yet
//!     ready/HASH            its ready file
//!     ready/HASH.journal    blocks downloaded since the ready file was written
//! ```
//!
//! The state directory is *private* to its owner while `incoming/` contains files, because they may be incomplete.
//! Otherwise it can be [shared](super::access).

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::dir::{open_dir, open_for_reading};
use crate::error::{Error, Result};
use crate::rollback::Rollback;

/// Permissions of a private state directory and its subdirectories.
pub(super) const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o700);
/// Permissions of the lock file and the ready files in a private state directory.
pub(super) const FILE_MODE: Mode = Mode::from_bits_truncate(0o600);
/// Permissions of a complete data file, before the umask: read-only.
pub(crate) const DATA_MODE: Mode = Mode::from_bits_truncate(0o444);

/// Subdirectory for the data files that programs must not see.
pub const INCOMING_DIR: &str = "incoming";
/// Subdirectory for the ready files.
pub(super) const READY_DIR: &str = "ready";

/// Suffix of a ready file that is still being written.
pub(super) const TEMPORARY_SUFFIX: &str = ".tmp";
/// The suffix of a journal, which lists the blocks that were downloaded since the ready file was last written.
pub(super) const JOURNAL_SUFFIX: &str = ".journal";
/// Suffix of a file that temporarily stores the checksums of an existing data file. It is deleted once the checksums
/// are in the ready file.
pub(super) const COMPARED_SUFFIX: &str = ".compared";
/// Suffix of a backup. An update keeps the previous data file and ready file until the new version is complete.
pub(super) const EARLIER_SUFFIX: &str = ".old";

/// The size limit for reading a ready file. It is enough for 25 million blocks of 2 MiB, which is an object of 48.8
/// TiB (the limit of Alibaba Cloud OSS).
const MAX_READY_FILE_BYTES: u64 = 256 << 20;

/// Permissions of a shared state directory and its subdirectories, before the umask.
pub(super) const SHARED_DIRECTORY_MODE: u32 = 0o755;
/// Permissions of the files in a shared state directory, before the umask.
pub(super) const SHARED_FILE_MODE: u32 = 0o644;
/// The mode bits of a state directory that show every user that its load has finished. One of them is enough.
///
/// Normally other users may then enter the directory. If the umask forbids that, the sticky bit is set instead.
pub const FINISHED_BITS: u32 = libc::S_IXOTH | libc::S_ISVTX;
/// Permissions of the lock file and the ready files when a team maintains the model together.
pub(super) const TEAM_FILE_MODE: Mode = Mode::from_bits_truncate(0o660);
/// Permissions of a team's state directory and its subdirectories. The set-group-ID bit makes new entries inherit the
/// group (inode(7)).
pub(super) const TEAM_DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o2770);

/// Name of the lock file in the state directory.
pub(super) const LOCK_FILE: &str = "lock";

/// Suffix of the marker file of a data file that is corrupt, or that was truncated during its load.
///
/// The suffix ends in `.tmp` so that older releases of ossc ignore the marker as a temporary file.
pub(super) const WRONG_SUFFIX: &str = ".wrong.tmp";

/// Returns the name of the previous version's backup: `HASH` becomes `HASH.old`.
pub(crate) fn earlier_name(hash: &str) -> String {
    format!("{hash}{EARLIER_SUFFIX}")
}

/// Whether `name` is the backup of a previous version.
pub(crate) fn is_earlier(name: &str) -> bool {
    name.ends_with(EARLIER_SUFFIX)
}

/// Reads the file `name` in `directory`, up to [`MAX_READY_FILE_BYTES`].
pub(super) fn read_whole(directory: &File, name: &str) -> io::Result<Vec<u8>> {
    let file = open_for_reading(directory, name)?;
    let mut bytes = Vec::new();
    file.take(MAX_READY_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens the subdirectory `name` of `parent`, creating it if necessary.
///
/// If the directory is new, a step that removes it is added to `rollback`. `path` is only used in error messages.
pub(super) fn open_directory(
    parent: &Arc<File>,
    name: &str,
    path: &Path,
    rollback: &mut Rollback,
) -> Result<Arc<File>> {
    match mkdirat(&**parent, name, DIRECTORY_MODE) {
        Ok(()) => {
            let parent = Arc::clone(parent);
            let name = name.to_owned();
            rollback.push(move || Ok(unlinkat(&*parent, name.as_str(), UnlinkatFlags::RemoveDir)?));
        }
        Err(Errno::EEXIST) => {}
        Err(errno) => {
            return Err(Error::Io {
                action: "create directory",
                path: path.to_owned(),
                source: errno.into(),
            });
        }
    }

    match open_dir(parent, name) {
        Ok(dir) => Ok(Arc::new(dir)),
        Err(error)
            if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::ENOTDIR | Errno::ELOOP)) =>
        {
            Err(Error::UntrustedStateDir { path: path.to_owned(), problem: "it is not a directory" })
        }
        Err(source) => Err(Error::Io { action: "open directory", path: path.to_owned(), source }),
    }
}
