//! Leaves the files of a load by root to the user who asked for it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use nix::fcntl::AtFlags;
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, fchownat};

use super::ModelFiles;
use super::error::Error;
use super::model_dir::path_only_flags;
use super::object_path::ObjectPath;
use ossc_sys::file;

/// A user and the user's group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// User id.
    pub user: u32,
    /// Group id.
    pub group: u32,
}

impl Owner {
    /// Becomes the owner of a directory of root, or of such a file with one name. An inherited group stays, and a team gets the
    /// owner's rights. An `O_PATH` descriptor is enough.
    pub(super) fn take(self, entry: &File, is_team: bool) -> io::Result<()> {
        let about = entry.metadata()?;
        if about.uid() == 0 && (about.is_dir() || about.is_file() && about.nlink() == 1) {
            if is_team {
                let inherited = if about.is_dir() { Mode::S_ISGID.bits() } else { 0 };
                let mode = about.mode() | (about.mode() & Mode::S_IRWXU.bits()) >> 3 | inherited;
                fs::set_permissions(
                    format!("/proc/self/fd/{}", entry.as_raw_fd()),
                    Permissions::from_mode(mode),
                )?;
            }
            let group = (about.gid() == 0).then_some(Gid::from_raw(self.group));
            fchownat(entry, "", Some(Uid::from_raw(self.user)), group, AtFlags::AT_EMPTY_PATH)?;
        }
        Ok(())
    }
}

impl ModelFiles {
    /// Gives the files, their directories and the state to [`StartOptions::owner`](crate::StartOptions::owner), if the model directory
    /// is this user's. No reader may be waiting any more. The next agent takes the state over again.
    pub fn give_to_owner(&self) -> Result<(), Error> {
        let (model, state) = (&self.directories.model, &self.directories.state);
        let has_directory = |owner: &Owner| model.root().metadata().is_ok_and(|it| it.uid() == owner.user);
        let Some(owner) = self.owner.filter(has_directory) else { return Ok(()) };
        let team = model.team();
        let (owner, is_team) = (Owner { group: team.unwrap_or(owner.group), ..owner }, team.is_some());
        for file in &self.files {
            let give = || {
                let name =
                    ObjectPath::new(&file.object().name, model.path_len()).map_err(io::Error::other)?;
                for directory in name.ancestors() {
                    let (root, flags) = (model.root().as_fd(), path_only_flags());
                    // The user may have removed it.
                    if let Ok(entry) = file::open_beneath(root, Path::new(directory), flags, Mode::empty())
                        && entry.metadata()?.is_dir()
                    {
                        owner.take(&entry, is_team)?;
                    }
                }
                // Programs may still have an incomplete file open.
                if file.is_complete() { owner.take(&*file.open()?, is_team) } else { Ok(()) }
            };
            give().map_err(Error::io("change the owner of", file.path()))?;
        }
        state.give_to(owner, is_team)
    }
}
