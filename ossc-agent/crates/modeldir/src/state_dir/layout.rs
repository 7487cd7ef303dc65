//! Names and modes of the entries of a state directory.
//!
//! A ready file is the per-file record of which blocks are downloaded. A team is a Unix group whose members share a
//! model directory and may replace each other's files.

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

/// The mode of the state directory and its subdirectories. Other users have no access, so that they cannot read the
/// hidden data files, which may be incomplete.
pub(super) const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o700);
/// The mode of the lock file and the ready files while other users have no access.
pub(super) const FILE_MODE: Mode = Mode::from_bits_truncate(0o600);
/// Mode of a model file: every user may read it, none may write it.
pub(crate) const DATA_MODE: Mode = Mode::from_bits_truncate(0o444);
/// Folder of the state directory that holds the hidden files.
pub const INCOMING_DIR: &str = "incoming";
/// The folder of the state directory that holds the ready files.
pub(super) const READY_DIR: &str = "ready";
/// Suffix of a ready file that is being written.
pub(super) const TEMPORARY_SUFFIX: &str = ".tmp";
/// The suffix of a journal, which lists the blocks that were downloaded since the ready file was last written.
pub(super) const JOURNAL_SUFFIX: &str = ".journal";
/// The suffix of the file that stores the checksums that were computed by reading an existing data file. That file
/// stays until the ready file contains the checksums.
pub(super) const COMPARED_SUFFIX: &str = ".compared";
/// Suffix of the data file and the ready file of an earlier complete version. Both files stay until the new version is
/// complete.
pub(super) const EARLIER_SUFFIX: &str = ".old";

/// The size limit for reading a ready file. It is enough for 25 million blocks of 2 MiB, which is an object of 48.8
/// TiB (the limit of Alibaba Cloud OSS).
const MAX_READY_FILE_BYTES: u64 = 256 << 20;

/// The modes of the directories and of their files while other users may read the state directory.
pub(super) const SHARED_DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o755);
pub(super) const SHARED_FILE_MODE: Mode = Mode::from_bits_truncate(0o644);
/// The mode of the lock file and the ready files of a team. The group may write, because any member may overwrite
/// them.
pub(super) const TEAM_FILE_MODE: Mode = Mode::from_bits_truncate(0o664);

/// Name of the lock file in the state directory.
pub(super) const LOCK_FILE: &str = "lock";

/// Suffix of the mark that `verify` leaves for a file with wrong bytes. It ends in `.tmp`, so that releases that do not
/// know such marks skip it as a temporary file.
pub(super) const WRONG_SUFFIX: &str = ".wrong.tmp";

/// Name of the data file or ready file of an earlier version.
pub(crate) fn earlier_name(hash: &str) -> String {
    format!("{hash}{EARLIER_SUFFIX}")
}

/// Whether a file belongs to an earlier version.
pub(crate) fn is_earlier(name: &str) -> bool {
    name.ends_with(EARLIER_SUFFIX)
}

pub(super) fn read_whole(ready: &File, name: &str) -> io::Result<Vec<u8>> {
    let file = open_for_reading(ready, name)?;
    let mut bytes = Vec::new();
    file.take(MAX_READY_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens a directory below `parent`, and creates it if it does not exist.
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
        Err(error) => return Err(Error::io("create directory", path)(error)),
    }

    match open_dir(parent, name) {
        Ok(dir) => Ok(Arc::new(dir)),
        Err(error)
            if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::ENOTDIR | Errno::ELOOP)) =>
        {
            Err(Error::UntrustedStateDir { path: path.to_owned(), problem: "it is not a directory" })
        }
        Err(error) => Err(Error::io("open directory", path)(error)),
    }
}
