//! The hidden data files in `incoming/` of a state directory.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{OFlag, RenameFlags, renameat2};
use nix::sys::stat::Mode;

use super::{DATA_MODE, EARLIER_SUFFIX, INCOMING_DIR, StateDir, earlier_name, file_names, remove_if_exists};
use crate::error::Error;
use crate::model_dir::{Entry, ModelDir, open_read_write, path_only_flags};
use crate::object_path::{ObjectPath, STATE_DIR};
use crate::rollback::Rollback;
use ossc_sys::file::{self, FileStat};

impl StateDir {
    /// File name of the hidden data file of a name.
    pub(crate) fn data_name(&self, name: &ObjectPath) -> String {
        name.hash() + &self.data_suffix
    }

    /// Gives a hidden data file that has only the hash as its name the name of this cache epoch. Some releases make such files.
    pub(crate) fn claim_data(&self, name: &ObjectPath) -> Result<(), Error> {
        if self.data_suffix.is_empty()
            || self.find_data(name)?.is_some()
            || self.find_hidden(name, &name.hash())?.is_none()
        {
            return Ok(());
        }
        self.rename_data(&name.hash(), &self.data_name(name))
    }

    /// The hidden data file of a name, if there is one.
    pub(crate) fn find_data(&self, name: &ObjectPath) -> Result<Option<Entry>, Error> {
        self.find_hidden(name, &self.data_name(name))
    }

    fn find_hidden(&self, name: &ObjectPath, hash: &str) -> Result<Option<Entry>, Error> {
        Entry::find(&self.incoming, Path::new(hash), name, &self.own_files)
            .map_err(Error::io("examine", &self.data_path(hash)))
    }

    /// The hidden data file of an earlier version.
    pub(crate) fn find_earlier(&self, name: &ObjectPath) -> Result<Option<Entry>, Error> {
        self.find_hidden(name, &earlier_name(&name.hash()))
    }

    /// Renames a hidden data file. The new name must be free.
    pub(crate) fn rename_data(&self, from: &str, to: &str) -> Result<(), Error> {
        let rename = |flags| renameat2(&*self.incoming, from, &*self.incoming, to, flags);
        // NFS and others only rename without flags.
        rename(RenameFlags::RENAME_NOREPLACE)
            .or_else(|error| if error == Errno::EINVAL { rename(RenameFlags::empty()) } else { Err(error) })
            .map_err(Error::io("rename", &self.data_path(from)))
    }

    /// Removes the ready file of an earlier version, if there is one.
    pub(crate) fn remove_earlier_record(&self, hash: &str) -> Result<(), Error> {
        self.remove_ready(&earlier_name(hash))
    }

    /// Removes all earlier versions but those with these hashes, and returns the number of their data files.
    pub(crate) fn remove_all_earlier(&self, kept: &HashSet<String>) -> Result<usize, Error> {
        let list = |dir| file_names(dir).map_err(Error::io("list", &self.path));
        let data = list(&self.incoming)?.into_iter().filter(|name| name.ends_with(EARLIER_SUFFIX)).count();
        for name in list(&self.ready)?.into_iter().chain(list(&self.incoming)?) {
            if let Some(hash) = name.strip_suffix(EARLIER_SUFFIX).filter(|hash| !kept.contains(*hash)) {
                self.remove_data(&name)?;
                self.remove_earlier_record(hash)?;
            }
        }
        Ok(data)
    }

    /// Opens the hidden data file of a name for reading and writing.
    pub(crate) fn open_data(&self, name: &ObjectPath) -> Result<File, Error> {
        let hash = self.data_name(name);
        open_read_write(&self.incoming, Path::new(&hash)).map_err(Error::io("open", &self.data_path(&hash)))
    }

    /// Opens it for reading.
    pub(crate) fn open_data_read_only(&self, name: &ObjectPath) -> Result<File, Error> {
        let (hash, flags) = (self.data_name(name), OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK);
        file::open_beneath(self.incoming.as_fd(), Path::new(&hash), flags, Mode::empty())
            .map_err(Error::io("open", &self.data_path(&hash)))
    }

    /// Creates the hidden data file of a name, which must not exist. The file is empty and read-only for its readers.
    pub(crate) fn create_data(&self, name: &ObjectPath, rollback: &mut Rollback) -> Result<File, Error> {
        let hash = self.data_name(name);
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL;
        let file = file::open_beneath(self.incoming.as_fd(), Path::new(&hash), flags, DATA_MODE)
            .map_err(Error::io("create", &self.data_path(&hash)))?;
        let incoming = Arc::clone(&self.incoming);
        rollback.push(move || remove_if_exists(&incoming, &hash));
        Ok(file)
    }

    /// Removes a hidden data file, if there is one.
    pub(crate) fn remove_data(&self, hash: &str) -> Result<(), Error> {
        remove_if_exists(&self.incoming, hash).map_err(Error::io("remove", &self.data_path(hash)))
    }

    /// Every hidden data file: its file name and the bytes it occupies.
    pub(crate) fn list_data(&self) -> Result<Vec<(String, u64)>, Error> {
        let path = self.path.join(INCOMING_DIR);
        let list = || -> io::Result<Vec<(String, u64)>> {
            let names = file_names(&self.incoming)?;
            let size = |name: &String| {
                let found = file::open_beneath(
                    self.incoming.as_fd(),
                    Path::new(name),
                    path_only_flags(),
                    Mode::empty(),
                )?;
                Ok(FileStat::of(&found)?.allocated)
            };
            let sized = names.into_iter().map(|name| size(&name).map(|bytes| (name, bytes)));
            // The load of another node may have published it meanwhile.
            sized
                .filter(|found| {
                    !found.as_ref().is_err_and(|error: &io::Error| error.kind() == io::ErrorKind::NotFound)
                })
                .collect()
        };
        list().map_err(Error::io("list", &path))
    }

    /// The directory of hidden data files.
    pub(crate) fn incoming(&self) -> &File {
        &self.incoming
    }

    /// The path of a hidden data file, for messages.
    pub(crate) fn data_path(&self, hash: &str) -> PathBuf {
        self.path.join(INCOMING_DIR).join(hash)
    }
}

/// Finds the hidden data file of a name without the lock.
pub(crate) fn find_data_unlocked(model: &ModelDir, name: &ObjectPath) -> Result<Option<Entry>, Error> {
    let relative = hidden_path(model, name);
    Entry::find(model.root(), &relative, name, model.own_files())
        .map_err(Error::io("examine", &model.path().join(relative)))
}

/// Path of the hidden data file of a name, below the model directory.
pub(crate) fn hidden_path(model: &ModelDir, name: &ObjectPath) -> PathBuf {
    Path::new(STATE_DIR).join(INCOMING_DIR).join(name.hash() + model.data_suffix())
}

/// The hash in the name of a hidden data file of any version or cache epoch.
pub(crate) fn hash_of(data_name: &str) -> &str {
    data_name.split('.').next().unwrap_or(data_name)
}
