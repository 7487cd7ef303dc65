//! Renames data files between their hidden and their visible names. A file that the agent did not make is never lost.
//! Any process that may write in the model directory can replace a file between a check and the rename, so the moved
//! file is checked again afterwards, and moved back if it is not the agent's.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, RenameFlags, renameat, renameat2};
use nix::sys::stat::fstatat;
use nix::unistd::linkat;

use super::dir::{file_names, is_unsupported};
use super::error::Error;
use super::model_dir::{Entry, ModelDir};
use super::object_path::ObjectPath;
use super::placeholder;
use super::ready_file::Identity;
use super::rollback::{Rollback, UndoStep};
use super::state_dir::{StateDir, earlier_name};

/// Longest name of a file, bytes (NAME_MAX, limits.h).
const NAME_MAX: usize = 255;
/// In the name of the backup of an edited file.
const EDITED: &str = ".edited-";

/// The model directory with its state directory.
#[derive(Debug)]
pub(super) struct Directories {
    /// Where files are visible.
    pub(super) model: ModelDir,
    /// Where files are hidden.
    pub(super) state: StateDir,
}

/// The file that has a visible name until a new file is published under it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VisibleFile {
    pub(super) identity: Identity,
    /// Whether it was changed since it was loaded. Then it is kept under a name of its own, not among the earlier
    /// versions.
    pub(super) is_edited: bool,
}

impl Directories {
    /// Locks a model directory for a process that loads nothing.
    pub(super) fn lock(model: ModelDir, timeout: Duration) -> Result<Self, Error> {
        let mut rollback = Rollback::default();
        let state = StateDir::open(&model, timeout, &mut rollback)?;
        rollback.disarm();
        Ok(Self { model, state })
    }

    /// Gives a hidden file its visible name. The file `former`, which may have that name, is kept under another one;
    /// the returned step restores it.
    pub(super) fn publish(
        self: &Arc<Self>,
        name: &ObjectPath,
        former: Option<VisibleFile>,
    ) -> Result<Option<UndoStep>, Error> {
        let parent = self.model.parent_of(name)?;
        let (hidden, path) = (self.state.data_name(name), self.model.path_of(name));
        let incoming = self.state.incoming();
        let rename = |flags| renameat2(incoming, hidden.as_str(), &*parent, name.file_name(), flags);
        let mut renamed = rename(RenameFlags::RENAME_NOREPLACE);
        if renamed == Err(Errno::EEXIST) && placeholder::remove(&parent, name.file_name()) {
            renamed = rename(RenameFlags::RENAME_NOREPLACE);
        }
        match (renamed, former) {
            (Ok(()), _) => return Ok(None),
            // NFS and others only rename without flags, and the backup may have taken the name away.
            (Err(Errno::EINVAL | Errno::EEXIST), Some(former))
                if (!self.model.is_local() || self.model.is_team())
                    && self.is_still_visible(name, former)? =>
            {
                let undo = self.keep_backup(name, &parent, former)?;
                return rename(RenameFlags::empty())
                    .map(|()| Some(undo))
                    .map_err(Error::io("publish", &path));
            }
            (Err(Errno::EINVAL), _) => {
                self.link((incoming, &hidden), (&parent, name.file_name()))
                    .map_err(Error::io("publish", &path))?;
                return self.state.remove_data(&hidden).map(|()| None);
            }
            (Err(Errno::EEXIST), Some(former)) if self.is_still_visible(name, former)? => {
                let undo = self.keep_backup(name, &parent, former)?;
                // The exchange moves the old file to the hidden name, where no other process can replace it before the
                // check.
                rename(RenameFlags::RENAME_EXCHANGE).map_err(Error::io("publish", &path))?;
                if self.state.find_data(name)?.is_some_and(|entry| entry.identity() == former.identity) {
                    return self.state.remove_data(&hidden).map(|()| Some(undo));
                }
                rename(RenameFlags::RENAME_EXCHANGE).map_err(Error::io("move back", &path))?;
            }
            (Err(Errno::EEXIST), _) => {}
            (Err(error), _) => return Err(Error::io("publish", &path)(error)),
        }
        Err(Error::PathOccupied { path, what: "a file that appeared during the start" })
    }

    /// Gives a file a further name that must be free. On a file system without hard links, such as exFAT, it loses the first name.
    fn link(&self, (from_dir, from): (&File, &str), (to_dir, to): (&File, &str)) -> nix::Result<()> {
        match linkat(from_dir, from, to_dir, to, AtFlags::empty()) {
            // Also for the file of another user (`protected_hardlinks`, proc_sys_fs(5)).
            Err(error) if is_unsupported(error) && (!self.model.is_local() || self.model.is_team()) => {
                match fstatat(to_dir, to, AtFlags::AT_SYMLINK_NOFOLLOW) {
                    Err(Errno::ENOENT) => renameat(from_dir, from, to_dir, to),
                    found => found.and(Err(Errno::EEXIST)),
                }
            }
            linked => linked,
        }
    }

    /// Whether `former` still has the visible name.
    fn is_still_visible(&self, name: &ObjectPath, former: VisibleFile) -> Result<bool, Error> {
        Ok(self.model.find(name)?.is_some_and(|entry| entry.identity() == former.identity))
    }

    /// Takes its name from a complete file that is not part of the model, and keeps it as [`Self::keep_backup`] does. The returned step
    /// makes it visible again. Does nothing if `former` has lost the name already.
    pub(super) fn withdraw(
        self: &Arc<Self>,
        name: &ObjectPath,
        former: VisibleFile,
    ) -> Result<Option<UndoStep>, Error> {
        if !self.is_still_visible(name, former)? {
            return Ok(None);
        }
        let (parent, path) = (self.model.parent_of(name)?, self.model.path_of(name));
        if former.is_edited {
            let undo = self.keep_backup(name, &parent, former)?;
            if self.is_still_visible(name, former)? {
                self.model.remove(name)?;
            }
            return Ok(Some(undo));
        }
        let (_closed, leaf) = (self.state.close()?, earlier_name(&name.hash()));
        self.state.remove_data(&leaf)?;
        renameat(&*parent, name.file_name(), self.state.incoming(), leaf.as_str())
            .map_err(Error::io("hide", &path))?;
        let (directories, visible_name) = (Arc::clone(self), name.clone());
        let restore = move || {
            let (incoming, flags) = (directories.state.incoming(), RenameFlags::RENAME_NOREPLACE);
            placeholder::remove(&parent, visible_name.file_name());
            Ok(renameat2(incoming, leaf.as_str(), &*parent, visible_name.file_name(), flags)?)
        };
        // Elsewhere a rename may change the inode number.
        let is_other = |moved: Entry| self.model.is_local() && moved.identity() != former.identity;
        if self.state.find_earlier(name)?.is_some_and(is_other) {
            return restore().map(|()| None).map_err(Error::io::<std::io::Error>("move back", &path));
        }
        Ok(Some(Box::new(restore)))
    }

    /// Links a visible file to a second name: beside it if it was edited, otherwise among the hidden files until the
    /// model is complete. The returned step restores the visible name if that is free.
    fn keep_backup(
        self: &Arc<Self>,
        name: &ObjectPath,
        parent: &Arc<File>,
        former: VisibleFile,
    ) -> Result<UndoStep, Error> {
        let path = self.model.path_of(name);
        let link = |dir: &File, leaf: &str| self.link((parent, name.file_name()), (dir, leaf));
        let (directories, visible_name, visible_parent) =
            (Arc::clone(self), name.clone(), Arc::clone(parent));
        let restore = move |dir: &File, leaf: &str| {
            let flags = RenameFlags::RENAME_NOREPLACE;
            placeholder::remove(&visible_parent, visible_name.file_name());
            Ok(renameat2(dir, leaf, &*visible_parent, visible_name.file_name(), flags)?)
        };
        if !former.is_edited {
            let leaf = earlier_name(&name.hash());
            self.state.remove_data(&leaf)?;
            link(self.state.incoming(), &leaf).map_err(Error::io("make a backup link of", &path))?;
            return Ok(Box::new(move || restore(directories.state.incoming(), &leaf)));
        }
        for number in 1.. {
            let leaf = edited_name(name.file_name(), number);
            match link(parent, &leaf) {
                Ok(()) => {
                    tracing::warn!(
                        event = "edited_file_renamed",
                        file = name.as_str(),
                        kept_as = leaf,
                        "file was changed since it was loaded; it is renamed, and the object is loaded in its place"
                    );
                    let parent = Arc::clone(parent);
                    return Ok(Box::new(move || restore(&parent, &leaf)));
                }
                Err(Errno::EEXIST) => {}
                Err(error) => return Err(Error::io("make a backup link of", &path)(error)),
            }
        }
        Err(Error::PathOccupied { path, what: "an edited file without a free backup name" })
    }

    /// The folder and the name under which [`Self::keep_backup`] has kept this file.
    pub(super) fn find_backup(&self, name: &ObjectPath, identity: Identity) -> Option<(Arc<File>, String)> {
        let is_it = |entry: Option<Entry>| entry.is_some_and(|entry| entry.identity() == identity);
        if is_it(self.state.find_earlier(name).ok()?) {
            return Some((Arc::new(self.state.incoming().try_clone().ok()?), earlier_name(&name.hash())));
        }
        let parent = self.model.parent_of(name).ok()?;
        let is_backup = |leaf: &String| {
            let path = Path::new(name.parent()).join(leaf);
            let beside = ObjectPath::new(&path.to_string_lossy(), self.model.path_len());
            leaf.contains(EDITED) && beside.is_ok_and(|beside| self.model.find(&beside).is_ok_and(is_it))
        };
        let leaf = file_names(&parent).ok()?.into_iter().find(is_backup)?;
        Some((parent, leaf))
    }

    /// Gives a backup its name again. A file that has that name becomes the hidden one.
    pub(super) fn show_backup(&self, name: &ObjectPath, identity: Identity) -> Result<(), Error> {
        let path = self.model.path_of(name);
        let failed = || Error::io::<Errno>("move back", &path);
        let (folder, leaf) = self.find_backup(name, identity).ok_or(Errno::ENOENT).map_err(failed())?;
        let mut created = Rollback::default();
        self.model.remove_empty_folders(name);
        self.model.make_directories(name, false, &mut created)?;
        created.disarm();
        let parent = self.model.parent_of(name)?;
        placeholder::remove(&parent, name.file_name());
        let rename = |to: &File, to_leaf: &str, flags| {
            renameat2(&*folder, leaf.as_str(), to, to_leaf, flags).map_err(failed())
        };
        if self.model.find(name)?.is_none() {
            return rename(&parent, name.file_name(), RenameFlags::empty());
        }
        rename(&parent, name.file_name(), RenameFlags::RENAME_EXCHANGE)?;
        rename(self.state.incoming(), &self.state.data_name(name), RenameFlags::RENAME_NOREPLACE)
    }

    /// Hides the file with inode `ino`, which the caller has open, or whose owner mark it has just seen. Does nothing
    /// if another file has the visible name.
    pub(super) fn hide(&self, name: &ObjectPath, ino: u64) -> Result<(), Error> {
        let is_same =
            |entry: Option<Entry>| entry.is_some_and(|entry| entry.is_ours && entry.stat.ino == ino);
        if !is_same(self.model.find(name)?) {
            return Ok(());
        }
        let _closed = self.state.close()?;
        let parent = self.model.parent_of(name)?;
        let (incoming, hidden, path) =
            (self.state.incoming(), self.state.data_name(name), self.model.path_of(name));
        let flags = RenameFlags::RENAME_NOREPLACE;
        renameat2(&*parent, name.file_name(), incoming, hidden.as_str(), flags)
            .map_err(Error::io("hide", &path))?;
        if is_same(self.state.find_data(name)?) {
            placeholder::create(&self.model, &parent, name);
            return Ok(());
        }
        renameat2(incoming, hidden.as_str(), &*parent, name.file_name(), flags)
            .map_err(Error::io("move back", &path))
    }
}

/// Backup name of an edited file: with the date, and with a number from the second one on. The suffix keeps programs
/// from taking the file for a part of the model.
fn edited_name(leaf: &str, number: u32) -> String {
    let day = Timestamp::now().strftime("%F");
    let suffix = if number == 1 { format!("{EDITED}{day}") } else { format!("{EDITED}{day}-{number}") };
    let max_len = leaf.floor_char_boundary(NAME_MAX - suffix.len());
    format!("{}{suffix}", leaf.get(..max_len).unwrap_or(leaf))
}
