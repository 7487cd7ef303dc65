//! Marks with which `verify` tells the next start that a file has wrong bytes.
//!
//! `verify` has no lock, so it cannot write ready files. A mark is a file beside the ready file, with the identity of the
//! inode. The next start moves it into the ready file, and fetches the object again.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::stat::fchmod;

use super::{FILE_MODE, SHARED_FILE_MODE, StateDir, open_ready, read_whole, remove_if_exists};
use crate::error::Error;
use crate::model_dir::ModelDir;
use crate::ready_file::ReadyRecord;
use ossc_sys::file;

/// Suffix of a mark. Releases that know no marks skip it as a temporary file.
pub(super) const WRONG_SUFFIX: &str = ".wrong.tmp";

/// Marks the file that `record` describes.
pub(crate) fn mark_wrong(model: &ModelDir, record: &ReadyRecord) -> io::Result<()> {
    let (ready, name) = (open_ready(model)?, format!("{}{WRONG_SUFFIX}", record.name.hash()));
    remove_if_exists(&ready, &name)?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
    let mut mark = file::open_beneath(ready.as_fd(), Path::new(&name), flags, FILE_MODE)?;
    mark.write_all(record.identity.to_text().as_bytes())?;
    fchmod(&mark, SHARED_FILE_MODE)?;
    // Root may verify the download of another user.
    fchown(&mark, Some(ready.metadata()?.uid()), None)?;
    mark.sync_all().and_then(|()| ready.sync_all())
}

/// Whether the mark with this name is about the file that `record` describes.
pub(super) fn applies(ready: &File, name: &str, record: &ReadyRecord) -> bool {
    read_whole(ready, name).is_ok_and(|mark| mark == record.identity.to_text().as_bytes())
}

impl StateDir {
    /// Removes the mark of one object, if it has one.
    pub(crate) fn remove_wrong_mark(&self, hash: &str) -> Result<(), Error> {
        self.remove_ready(&format!("{hash}{WRONG_SUFFIX}"))
    }
}
