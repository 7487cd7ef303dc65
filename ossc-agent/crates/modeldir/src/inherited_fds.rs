//! Descriptors of data files that a keeper held after an agent died. Their inodes already have fanotify marks, so
//! opening them again would trigger the gate; these descriptors were opened before.

use std::fs::File;
use std::os::fd::OwnedFd;

use super::error::Error;
use super::model_dir::ModelDir;
use super::object_path::ObjectPath;
use ossc_sys::file::FileStat;

/// Descriptors on the file system of the model directory, with their inode numbers, until they are taken.
#[derive(Debug)]
pub(super) struct InheritedFds(Vec<(u64, File)>);

impl InheritedFds {
    /// Selects the regular files on the file system of `model`.
    pub(super) fn new(descriptors: Vec<OwnedFd>, model: &ModelDir) -> Result<Self, Error> {
        let failed = || Error::io("examine", model.path());
        let root = FileStat::of(model.root()).map_err(failed())?;
        let mut files = Vec::with_capacity(descriptors.len());
        for file in descriptors.into_iter().map(File::from) {
            let stat = FileStat::of(&file).map_err(failed())?;
            if stat.dev == root.dev && stat.is_file {
                files.push((stat.ino, file));
            }
        }
        Ok(Self(files))
    }

    /// Whether there is a descriptor for this inode number.
    pub(super) fn contains(&self, ino: u64) -> bool {
        self.0.iter().any(|(known, _)| *known == ino)
    }

    /// Opens the visible file `name` with this inode number for reading, without waiting for a gate.
    pub(super) fn open_read_only(
        &self,
        model: &ModelDir,
        name: &ObjectPath,
        ino: u64,
    ) -> Result<File, Error> {
        match self.0.iter().find(|(known, _)| *known == ino) {
            Some((_, file)) => file.try_clone().map_err(Error::io("open", &model.path_of(name))),
            None => model.open_read_only(name),
        }
    }

    /// Removes and returns the descriptor for this inode number.
    pub(super) fn take(&mut self, ino: u64) -> Option<File> {
        let at = self.0.iter().position(|(known, _)| *known == ino)?;
        Some(self.0.swap_remove(at).1)
    }
}
