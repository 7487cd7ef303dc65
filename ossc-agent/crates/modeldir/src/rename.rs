//! Renames a model's files between their hidden and their visible names.
//!
//! Programs must not read an incomplete file unprotected. So the agent creates each file hidden, in the folder
//! `incoming` of the state directory `.ossc`. Publishing moves the file to its visible name in the model directory. The
//! [former](crate::start_plan) file may still have that name. The former file is then kept as a backup.
//!
//! When the agent hides a file again, it leaves a [placeholder](crate::placeholder) at the visible name.
//!
//! These renames never destroy a file that the agent did not create. The agent recognizes its files by the
//! [owner mark](crate::model_dir). But another process can replace a file between that check and the rename. So the
//! moved file is checked again afterwards, and is moved back if it is not the agent's.
//!
//! A `Rollback` collects the steps that undo these changes if the load cannot start.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, RenameFlags, renameat, renameat2};
use nix::sys::stat::fstatat;
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};

use super::dir::{file_names, is_placeholder, is_unsupported, open_path};
use super::error::{Context, Error, Result};
use super::model_dir::{Entry, ModelDir};
use super::object_path::ObjectPath;
use super::placeholder;
use super::ready_file::{Identity, ReadyRecord};
use super::rollback::Rollback;
use super::state_dir::{StateDir, earlier_name, is_earlier};

/// Longest name of a file, bytes (NAME_MAX, limits.h).
const NAME_MAX: usize = 255;
/// The text that the backup of an edited file has in its name, before the date.
const EDITED: &str = ".edited-";

/// A folder, and a name in it.
type Place<'a> = (&'a File, &'a str);

/// The model directory with its state directory.
#[derive(Debug)]
pub(super) struct Directories {
    /// Where files are visible.
    pub(super) model: ModelDir,
    /// Where files are hidden.
    pub(super) state: StateDir,
}

/// A former file: the file that has a visible name until a new file is published under that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VisibleFile {
    pub(super) identity: Identity,
    /// Whether the file is edited or adopted, so that no load has written its bytes. When such a file is replaced, it
    /// is kept under a backup name in its own folder. Any other replaced file becomes a hidden file, and is deleted
    /// when the update is complete.
    pub(super) belongs_to_user: bool,
}

impl VisibleFile {
    /// A file that is still as its ready file describes it.
    pub(super) fn unchanged(entry: &Entry, record: &ReadyRecord) -> Self {
        Self { identity: entry.identity(), belongs_to_user: record.is_adopted }
    }
}

impl Directories {
    /// Locks a model directory for a process that loads nothing.
    pub(super) fn lock(model: ModelDir, timeout: Duration) -> Result<Self> {
        let mut rollback = Rollback::default();
        let state = StateDir::open(&model, timeout, &mut rollback)?;
        // Keep whatever `open` has created.
        rollback.disarm();
        Ok(Self { model, state })
    }

    /// Adds `step` to `rollback`. The step undoes a change of the file `name`, and is called with that name.
    pub(super) fn add_undo(
        self: &Arc<Self>,
        rollback: &mut Rollback,
        name: &ObjectPath,
        step: impl FnOnce(&Self, &ObjectPath) -> Result<()> + Send + 'static,
    ) {
        let directories = Arc::clone(self);
        let name = name.clone();
        rollback.push(move || step(&directories, &name).map_err(io::Error::other));
    }

    /// Gives a hidden file its visible name. If the file `former` has that name, it is kept under a backup name.
    pub(super) fn publish(
        self: &Arc<Self>,
        name: &ObjectPath,
        former: Option<VisibleFile>,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let parent = self.model.parent_of(name)?;
        let incoming = self.state.incoming();
        let hidden = self.state.data_name(name);
        let path = self.model.path_of(name);

        let rename = |flags| {
            renameat2(incoming, hidden.as_str(), &*parent, name.file_name(), flags).context("publish", &path)
        };
        let moved = self.move_to((incoming, &hidden), (&parent, name.file_name()));
        match (moved, former) {
            // The former file has the name, as expected.
            (Err(Errno::EEXIST), Some(former)) if self.model.identity_of(name) == Some(former.identity) => {
                self.keep_backup(name, former, rollback)?;
                // The exchange below is not always possible. NFS and some other file systems accept no rename flags.
                // Also, in a directory that a group shares (`is_team`), `keep_backup` may have moved the old file
                // instead of linking it. Use a plain rename in both cases.
                if !self.model.is_local() || self.model.is_team() {
                    return rename(RenameFlags::empty());
                }
                // Exchange the two names, and then check that the replaced file was really `former`. The old file now
                // has the hidden name, where no other process can replace it before the check.
                rename(RenameFlags::RENAME_EXCHANGE)?;
                if self.state.find_data(name)?.is_some_and(|entry| entry.identity() == former.identity) {
                    return self.state.remove_data(&hidden);
                }
                // Another process had put its own file there, so exchange the names back.
                rename(RenameFlags::RENAME_EXCHANGE)?;
            }
            // An unknown file has the name, and must not be replaced.
            (Err(Errno::EEXIST), _) => {}
            (moved, _) => return moved.context("publish", &path),
        }
        Err(Error::PathOccupied { path, what: "a file that appeared during the start" })
    }

    /// Renames a file. The new name must be free, or hold a placeholder.
    fn move_to(&self, from: Place<'_>, to: Place<'_>) -> nix::Result<()> {
        let (from_dir, from_name) = from;
        let (to_dir, to_name) = to;

        match renameat2(from_dir, from_name, to_dir, to_name, RenameFlags::RENAME_NOREPLACE) {
            // Replace the placeholder in one step, so that a running program never finds the name missing.
            Err(Errno::EEXIST) if is_placeholder(to_dir, to_name) => {
                renameat(from_dir, from_name, to_dir, to_name)
            }
            // NFS and some other file systems accept no rename flags, so link and unlink instead.
            Err(Errno::EINVAL) => {
                self.link(from, to)?;
                match unlinkat(from_dir, from_name, UnlinkatFlags::NoRemoveDir) {
                    Err(Errno::ENOENT) => Ok(()),
                    removed => removed,
                }
            }
            moved => moved,
        }
    }

    /// Gives a file a further name by a hard link. The new name must be free. Falls back to a rename on a file system
    /// without hard links, such as exFAT.
    fn link(&self, (from_dir, from): Place<'_>, (to_dir, to): Place<'_>) -> nix::Result<()> {
        match linkat(from_dir, from, to_dir, to, AtFlags::empty()) {
            // Linking also fails for the file of another user (`protected_hardlinks`, proc_sys_fs(5)), which a
            // directory that a group shares may contain.
            Err(error) if is_unsupported(error) && (!self.model.is_local() || self.model.is_team()) => {
                match fstatat(to_dir, to, AtFlags::AT_SYMLINK_NOFOLLOW) {
                    Err(Errno::ENOENT) => renameat(from_dir, from, to_dir, to),
                    Err(error) => Err(error),
                    Ok(_) => Err(Errno::EEXIST),
                }
            }
            linked => linked,
        }
    }

    /// Removes a complete file that is not part of the model from its visible name, and keeps it as a backup.
    ///
    /// The backup has the same place as in [`Self::keep_backup`]. Does nothing if `former` no longer has the name.
    pub(super) fn withdraw(
        self: &Arc<Self>,
        name: &ObjectPath,
        former: VisibleFile,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let is_visible = || self.model.identity_of(name) == Some(former.identity);
        if !is_visible() {
            return Ok(());
        }

        if former.belongs_to_user {
            self.keep_backup(name, former, rollback)?;
            // The backup is normally a hard link, so the visible name remains to be removed.
            return if is_visible() { self.model.remove(name) } else { Ok(()) };
        }

        let backup_name = earlier_name(&name.hash());
        // Free the name, which an older backup may have.
        self.state.remove_data(&backup_name)?;
        let was_moved = self.move_aside(name, &backup_name, |entry| entry.identity() == former.identity)?;
        if was_moved {
            self.add_undo(rollback, name, move |directories, name| {
                directories.show_backup(name, &backup_name, /* may_replace */ false)
            });
        }
        Ok(())
    }

    /// Keeps a backup of a visible file, as a hard link.
    ///
    /// The backup of an edited file stays in the same folder. Any other backup is a hidden file, which is kept until
    /// the new model is complete.
    fn keep_backup(
        self: &Arc<Self>,
        name: &ObjectPath,
        former: VisibleFile,
        rollback: &mut Rollback,
    ) -> Result<()> {
        let parent = self.model.parent_of(name)?;
        let mut backup_name = earlier_name(&name.hash());
        let link = |dir: &File, leaf: &str| {
            self.link((&parent, name.file_name()), (dir, leaf))
                .context("make a backup link of", &self.model.path_of(name))
        };

        if former.belongs_to_user {
            let is_free = |leaf: &String| open_path(&parent, leaf).is_err();
            let mut candidates = (1..).map(|number| edited_name(name.file_name(), number));
            backup_name = candidates.find(is_free).unwrap_or(backup_name);
            link(&parent, &backup_name)?;
            tracing::warn!(
                event = "edited_file_renamed",
                file = name.as_str(),
                kept_as = backup_name,
                "file was edited, or was not written by ossc; renaming it instead of deleting it"
            );
        } else {
            self.state.remove_data(&backup_name)?;
            link(self.state.incoming(), &backup_name)?;
        }
        self.add_undo(rollback, name, move |directories, name| {
            directories.show_backup(name, &backup_name, /* may_replace */ false)
        });
        Ok(())
    }

    /// The file name of the backup that [`Self::keep_backup`] made of the inode `identity`, if that backup still
    /// exists.
    pub(super) fn find_backup(&self, name: &ObjectPath, identity: Identity) -> Option<String> {
        if self.state.find_earlier(name).ok()?.is_some_and(|entry| entry.identity() == identity) {
            return Some(earlier_name(&name.hash()));
        }

        let is_backup = |leaf: &String| {
            let path = Path::new(name.parent()).join(leaf);
            let sibling = self.model.parse_name(&path.to_string_lossy());
            leaf.contains(EDITED)
                && sibling.is_some_and(|sibling| self.model.identity_of(&sibling) == Some(identity))
        };
        file_names(&*self.model.parent_of(name).ok()?).ok()?.into_iter().find(is_backup)
    }

    /// Moves the backup with the file name `backup_name` back to the visible `name`.
    ///
    /// If `may_replace` is true and another file has that name, the other file becomes the hidden file of `name`.
    pub(super) fn show_backup(&self, name: &ObjectPath, backup_name: &str, may_replace: bool) -> Result<()> {
        // The newer version may have put a folder at this name, or removed the file's parent folders. Restore the place
        // for the file. `disarm` keeps the created folders.
        let mut created = Rollback::default();
        self.model.remove_empty_folders(name);
        self.model.make_directories(name, /* includes_name */ false, &mut created)?;
        created.disarm();

        let parent = self.model.parent_of(name)?;
        let incoming = self.state.incoming();
        // The backup of an earlier version is hidden, whereas the backup of an edited file is in the file's own folder.
        let folder = if is_earlier(backup_name) { incoming } else { &parent };
        let shown = match self.move_to((folder, backup_name), (&parent, name.file_name())) {
            Err(Errno::EEXIST) if may_replace => {
                renameat2(folder, backup_name, &*parent, name.file_name(), RenameFlags::RENAME_EXCHANGE)
                    .and_then(|()| {
                        self.move_to((folder, backup_name), (incoming, &self.state.data_name(name)))
                    })
            }
            moved => moved,
        };
        shown.context("move back", &self.model.path_of(name))
    }

    /// Hides the file with inode `ino`. Does nothing if another file has the visible name.
    ///
    /// The caller must have that file open, or must have just seen its owner mark, because an inode number alone may
    /// have been reused.
    pub(super) fn hide(&self, name: &ObjectPath, ino: u64) -> Result<()> {
        let is_expected = |entry: Entry| entry.is_ours && entry.stat.ino == ino;
        let is_visible = self.model.find(name)?.is_some_and(is_expected);
        if !is_visible {
            return Ok(());
        }

        let was_moved = self.move_aside(name, &self.state.data_name(name), is_expected)?;
        if was_moved {
            placeholder::create(&self.model, &*self.model.parent_of(name)?, name);
        }
        Ok(())
    }

    /// Moves a visible file to the free name `hidden_name` among the hidden files. Returns whether the moved file was
    /// the expected file. If it was not, the file is moved back.
    fn move_aside(
        &self,
        name: &ObjectPath,
        hidden_name: &str,
        is_expected: impl Fn(Entry) -> bool,
    ) -> Result<bool> {
        // Deny other users access to the state directory before the file arrives there. The guard keeps other threads
        // from restoring the access meanwhile.
        let _unshared = self.state.unshare()?;
        let parent = self.model.parent_of(name)?;
        let incoming = self.state.incoming();
        let path = self.model.path_of(name);
        let is_local = self.model.is_local();

        // On a file system that is not known to be local, a rename may accept no flags. It may also change the inode
        // number, so the check after the rename is skipped there.
        let flags = if is_local { RenameFlags::RENAME_NOREPLACE } else { RenameFlags::empty() };
        renameat2(&*parent, name.file_name(), incoming, hidden_name, flags).context("hide", &path)?;

        if !is_local || self.state.find_hidden(name, hidden_name)?.is_some_and(is_expected) {
            return Ok(true);
        }
        self.move_to((incoming, hidden_name), (&parent, name.file_name())).context("move back", &path)?;
        Ok(false)
    }
}

/// The backup name of an edited file, such as `config.json.edited-2026-01-31`.
///
/// `number` is appended if it is above 1. The suffix hides the file's extension, so that programs do not mistake the
/// file for a part of the model.
#[must_use]
pub fn edited_name(leaf: &str, number: u32) -> String {
    let day = Timestamp::now().strftime("%F");
    let suffix = if number == 1 { format!("{EDITED}{day}") } else { format!("{EDITED}{day}-{number}") };
    let kept_length = leaf.floor_char_boundary(NAME_MAX - suffix.len());
    format!("{}{suffix}", &leaf[..kept_length])
}
