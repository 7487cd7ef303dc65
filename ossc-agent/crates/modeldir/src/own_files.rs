//! Tells the files that an agent or a download made from all others.
//!
//! An agent marks its files with an attribute that only a process with CAP_SYS_ADMIN can set. A download that lacks this
//! capability cannot, so a file whose ready file describes its very inode counts, too. `model_dir` and `state_dir` ask
//! this for each file that they find.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Mutex;

use nix::errno::Errno;

use super::model_dir::is_unsupported;
use super::object_path::ObjectPath;
use super::ready_file::{Identity, ReadyRecord};
use ossc_base::lock;
use ossc_sys::file::{self, FileStat};

/// The files of one model directory that are known without a mark.
#[derive(Debug, Default)]
pub(super) struct OwnFiles {
    /// Whether files may stay without a mark.
    is_download: bool,
    /// Inodes, by the hash of the name.
    recorded: Mutex<HashMap<String, Vec<Identity>>>,
}

/// The mark of a file. A copy with the same attributes has another inode number, so its mark does not count.
fn owner_mark(name: &ObjectPath, ino: u64) -> Vec<u8> {
    format!("{} {ino}", name.hash()).into_bytes()
}

impl OwnFiles {
    /// Knows no file yet.
    pub(super) fn new(is_download: bool) -> Self {
        Self { is_download, recorded: Mutex::default() }
    }

    /// Adds the inodes that these ready files describe.
    pub(super) fn add_recorded<'a>(&self, records: impl Iterator<Item = &'a ReadyRecord>) {
        for record in records {
            self.insert(&record.name, record.identity);
        }
    }

    /// Adds one inode.
    pub(super) fn insert(&self, name: &ObjectPath, identity: Identity) {
        lock(&self.recorded).entry(name.hash()).or_default().push(identity);
    }

    /// Whether an agent or a download made this file, which has the metadata `stat`. An `O_PATH` descriptor is enough.
    pub(super) fn contains(&self, file: &File, name: &ObjectPath, stat: &FileStat) -> io::Result<bool> {
        if !stat.is_file {
            return Ok(false);
        }
        let identity = Identity::of(stat);
        // Without a birth time, another file may have got the inode number since.
        let is_proof = self.is_download || identity.born.is_some();
        let is_recorded =
            || lock(&self.recorded).get(&name.hash()).is_some_and(|own| own.contains(&identity));
        Ok(file::owner_xattr(file)? == Some(owner_mark(name, stat.ino)) || is_proof && is_recorded())
    }

    /// Marks a file, unless it is marked.
    pub(super) fn mark(&self, file: &File, name: &ObjectPath) -> io::Result<()> {
        let stat = FileStat::of(file)?;
        let mark = owner_mark(name, stat.ino);
        if file::owner_xattr(file)?.as_ref() == Some(&mark) {
            return Ok(());
        }
        match file::set_owner_xattr(file, &mark) {
            Err(error)
                if self.is_download
                    && error.raw_os_error().map(Errno::from_raw).is_some_and(is_unsupported) =>
            {
                self.insert(name, Identity::of(&stat));
                Ok(())
            }
            outcome => outcome,
        }
    }
}
