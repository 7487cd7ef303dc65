//! Decides whether other users may read the state directory.
//!
//! The directory has these two folders:
//!
//! ```text
//! .ossc/incoming/   hidden files: data that programs must not see, such as incomplete downloads
//! .ossc/ready/      ready files: for each file of the model, the record of which blocks are downloaded
//! ```
//!
//! While a hidden file exists, other users are locked out. Afterwards the directory is *shared*: other users may read
//! it. Otherwise their `cp -r`, `tar` or `find` on a complete model would fail with a permission error.
//!
//! The ready files name the model's source, so sharing follows the umask, as the model's files do. The directory also
//! contains a lock file and some sockets, but other users still cannot connect to the sockets.
//!
//! A model directory may belong to a [team](crate::model_dir). The members always have access, so that each of them can
//! continue another member's load.

use std::fs::File;
use std::io;

use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, MutexGuard};

use nix::fcntl::AtFlags;

use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, fchownat};

use super::layout::{
    DIRECTORY_MODE, FINISHED_BITS, LOCK_FILE, SHARED_DIRECTORY_MODE, SHARED_FILE_MODE, TEAM_DIRECTORY_MODE,
    TEAM_FILE_MODE,
};
use super::record::is_aside;
use crate::dir::{file_names, ignore_refused_chmod, open_path};
use crate::model_dir::ModelDir;
use ossc_base::lock;
use ossc_sys::file::modes;

/// The state directory and its two subdirectories, whose modes this module changes.
#[derive(Debug)]
pub(super) struct Access {
    dir: Arc<File>,
    incoming: Arc<File>,
    ready: Arc<File>,
    is_team: bool,
    /// The bit of [`FINISHED_BITS`] that is set if the umask leaves none.
    finished_bit: u32,
    /// See [`ModelDir::with_reader`].
    reader: Option<u32>,
    /// Whether chmod is expected to work, so that a refusal is an error.
    ///
    /// This is false on a file system that may not be local, where the mount options may dictate all modes. It is also
    /// false in a team's directory, where another member may own the entries.
    can_change_modes: bool,
    /// Whether other users may read everything. The mutex is held while a file is being hidden.
    is_shared: Mutex<bool>,
}

impl Access {
    /// Creates the value from the state directory, which the caller has locked, and its two subdirectories. If the
    /// model directory belongs to a team, this also gives the team access to all three.
    pub(super) fn new(
        model: &ModelDir,
        dir: Arc<File>,
        incoming: Arc<File>,
        ready: Arc<File>,
    ) -> io::Result<Self> {
        let is_team = model.is_team();
        let can_change_modes = model.is_local() && !is_team;
        // In a team's directory, the group always has access, so only the bits for all other users count.
        let outsider_bits = if is_team { 0o007 } else { 0o077 };
        let is_shared = dir.metadata()?.mode() & (outsider_bits | FINISHED_BITS) != 0;

        // The sticky bit would keep the members of a team from replacing each other's entries.
        let finished_bit = if model.team().is_some() { libc::S_IXOTH } else { libc::S_ISVTX };

        let access = Self {
            dir,
            incoming,
            ready,
            is_team,
            finished_bit,
            reader: model.reader(),
            can_change_modes,
            is_shared: Mutex::new(is_shared),
        };
        if is_team {
            access.set_modes(is_shared)?;
        }
        Ok(access)
    }

    /// The state directory and its two subdirectories.
    pub(super) fn directories(&self) -> [&File; 3] {
        [&self.dir, &self.incoming, &self.ready]
    }

    /// Makes a new ready file readable for all users who have access to the state directory.
    pub(super) fn open_up(&self, file: &File) -> io::Result<()> {
        if self.is_team || self.is_shared() {
            self.set_shared_mode(file, self.file_mode())?;
        }
        Ok(())
    }

    /// Whether other users may read the state directory at present.
    pub(super) fn is_shared(&self) -> bool {
        *lock(&self.is_shared)
    }

    /// Lets other users read everything, unless the directory contains a hidden file.
    ///
    /// An update may keep the files of the earlier version aside in `incoming`. Those files do not prevent sharing,
    /// because they are complete and were visible before.
    pub(super) fn share(&self) -> io::Result<()> {
        let mut is_shared = lock(&self.is_shared);
        if *is_shared {
            return Ok(());
        }
        let has_hidden_file = file_names(&self.incoming)?.iter().any(|name| !is_aside(&self.ready, name));
        if has_hidden_file {
            return Ok(());
        }

        for name in file_names(&self.ready)? {
            self.set_file_mode(&self.ready, &name)?;
        }
        self.set_file_mode(&self.dir, LOCK_FILE)?;

        *is_shared = true;
        self.set_modes(/* is_shared */ true)
    }

    /// Denies other users access to the directories, for at least as long as the caller keeps the guard.
    ///
    /// The subdirectories lose their permissions too, so that a process that already has one of them open cannot open
    /// files in it.
    pub(super) fn unshare(&self) -> io::Result<MutexGuard<'_, bool>> {
        let mut is_shared = lock(&self.is_shared);
        if *is_shared {
            self.set_modes(/* is_shared */ false)?;
            *is_shared = false;
        }
        Ok(is_shared)
    }

    fn file_mode(&self) -> u32 {
        let team_bits = if self.is_team { TEAM_FILE_MODE.bits() } else { 0 };
        modes::masked(SHARED_FILE_MODE) | team_bits
    }

    /// Sets the mode of one file.
    fn set_file_mode(&self, dir: &File, name: &str) -> io::Result<()> {
        // Follow no symbolic link, because a member of a team may have put one there.
        let file = open_path(dir, name)?;
        if file.metadata()?.is_file() { self.set_shared_mode(&file, self.file_mode()) } else { Ok(()) }
    }

    fn set_modes(&self, is_shared: bool) -> io::Result<()> {
        let private_mode = if self.is_team { TEAM_DIRECTORY_MODE } else { DIRECTORY_MODE }.bits();
        if !is_shared {
            let close = |dir| ignore_refused_chmod(modes::set_mode(dir, private_mode), self.can_change_modes);
            return self.directories().into_iter().try_for_each(close);
        }

        let mode = private_mode | modes::masked(SHARED_DIRECTORY_MODE);
        self.set_shared_mode(&self.incoming, mode)?;
        self.set_shared_mode(&self.ready, mode)?;
        let finished_bit = if mode & FINISHED_BITS == 0 { self.finished_bit } else { 0 };
        self.set_shared_mode(&self.dir, mode | finished_bit)
    }

    fn set_shared_mode(&self, entry: &File, mode: u32) -> io::Result<()> {
        let Some(reader) = self.reader else {
            return ignore_refused_chmod(modes::set_mode(entry, mode), self.can_change_modes);
        };
        modes::dismiss_reader(entry, reader)?;
        modes::set_mode(entry, mode)?;
        modes::admit_reader(entry, reader)
    }
}

/// A user and the user's group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// User id.
    pub user: u32,
    /// Group id.
    pub group: u32,
}

impl Owner {
    /// Makes this user the owner of an entry that belongs to root.
    ///
    /// The entry must be a directory, or a file with exactly `link_count` hard links. Any other entry is skipped,
    /// because a file with a further link may be somebody else's file.
    ///
    /// The entry's group changes only if it is root's group. With `is_team`, the group also receives the owner's
    /// permissions. An `O_PATH` descriptor is enough.
    pub(crate) fn chown(self, entry: &File, link_count: u64, is_team: bool) -> io::Result<()> {
        let metadata = entry.metadata()?;
        let is_expected = metadata.is_dir() || (metadata.is_file() && metadata.nlink() == link_count);
        if metadata.uid() != 0 || !is_expected {
            return Ok(());
        }

        modes::dismiss_reader(entry, self.user)?;

        let mode = entry.metadata()?.mode();
        if is_team {
            // With the set-group-ID bit, new entries of a directory inherit the directory's group.
            let set_group_id = if metadata.is_dir() { Mode::S_ISGID.bits() } else { 0 };
            // Shifting by three bits turns the owner's permissions into the group's: 0o600 becomes 0o060.
            let group_rights = (mode & Mode::S_IRWXU.bits()) >> 3;
            modes::set_mode(entry, mode | group_rights | set_group_id)?;
        }

        let group = if metadata.gid() == 0 { Some(Gid::from_raw(self.group)) } else { None };
        fchownat(entry, "", Some(Uid::from_raw(self.user)), group, AtFlags::AT_EMPTY_PATH)?;
        Ok(())
    }
}
