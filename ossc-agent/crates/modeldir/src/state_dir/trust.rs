//! Decides whether a state directory is used as it is, taken over, or refused.
//!
//! A user who can write the [ready files](crate::ready_file) could pass off missing bytes as downloaded. So the agent
//! trusts only a state directory that no other user can write.
//!
//! An unprivileged download must also work in two places where no such directory can exist:
//!
//! - The model directory of a [team](crate::model_dir).
//! - A file system that gives all files a fixed owner or mode, such as NFS with `root_squash`, SMB or exFAT.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{Mode, fchmod, fstatat};
use nix::unistd::{UnlinkatFlags, geteuid, unlinkat};

use super::adopt;
use super::layout::{
    DIRECTORY_MODE, FILE_MODE, JOURNAL_SUFFIX, TEAM_DIRECTORY_MODE, TEMPORARY_SUFFIX, WRONG_SUFFIX,
    open_directory,
};
use crate::dir::{create_in, file_names, ignore_refused_chmod, remove_if_exists};
use crate::error::{Context, Error, Result};
use crate::model_dir::ModelDir;
use crate::rollback::Rollback;

/// Returns the state directory to use, which is `dir` or a new directory that replaces it. Also returns whether other
/// users may lock that directory for their own loads.
pub(super) fn establish(model: &ModelDir, dir: Arc<File>, path: &Path) -> Result<(Arc<File>, bool)> {
    let failed = || Error::io("examine", path);
    let metadata = dir.metadata().map_err(failed())?;
    let is_own = metadata.uid() == geteuid().as_raw();
    let has_team_group =
        model.is_team() && metadata.gid() == model.root().metadata().map_err(failed())?.gid();

    // Outsiders are all users except the owner and, in a team's directory, the team's members.
    let other_writers = if has_team_group { Mode::S_IWOTH } else { Mode::S_IWGRP | Mode::S_IWOTH };
    let excludes_outsiders = metadata.mode() & other_writers.bits() == 0;
    // A "closed" lock file is not writable for the group, so the team could not use the directory.
    let is_open_to_team =
        has_team_group && metadata.mode() & Mode::S_IWGRP.bits() != 0 && !adopt::has_closed_lock(&dir);
    let lacks_group = model.is_team() && !has_team_group;

    // A lock file of root would keep an unprivileged owner from locking the directory.
    let is_usable_by_owner = || is_own && !lacks_group && !adopt::has_files_of_root(&dir);
    if excludes_outsiders && (is_open_to_team || is_usable_by_owner()) {
        return Ok((dir, has_team_group));
    }

    // Accept the directory if the file system forces an owner or a mode on all files, because a new directory would
    // look the same. Only a download can get here, since no agent loads into such a file system.
    //
    // To find out, create a test file with a private mode. The file system forces modes if that file has a wider mode
    // than was requested, and it forces owners if the file does not belong to this user. The directory must have the
    // same owner as the test file. If the file system does not force modes, the directory must also deny writing to
    // outsiders.
    if !model.is_local()
        && let Ok(test_file) = probe(model)
    {
        let forces_modes = test_file.mode() & 0o777 & !FILE_MODE.bits() != 0;
        let forces_owners = test_file.uid() != geteuid().as_raw();
        let has_same_owner = test_file.uid() == metadata.uid();
        if has_same_owner && (forces_modes || (forces_owners && excludes_outsiders)) {
            return Ok((dir, true));
        }
    }

    // The directory cannot be trusted as it is. Replace it with a new one if this user has the right to do so.
    if adopt::is_allowed(model, &dir).map_err(failed())? {
        return Ok((adopt::take_over(model, &dir, path)?, model.is_team()));
    }

    let path = path.to_owned();
    Err(match (is_own, has_team_group) {
        (true, _) => Error::UntrustedStateDir { path, problem: "other users may write in it" },
        (false, false) => Error::UntrustedStateDir { path, problem: "it belongs to another user" },
        (false, true) => Error::StateDirNotShared { path, owner: metadata.uid() },
    })
}

/// Opens or creates the state directory of a team, or one of its subdirectories.
///
/// A new directory is private at first, and is made accessible to the team while it is still empty. If its creator is
/// killed in between, another member cannot open the directory. But since the directory is empty, that member can
/// remove it and create it again.
pub(super) fn open_team_directory(
    model: &ModelDir,
    parent: &Arc<File>,
    name: &str,
    path: &Path,
    rollback: &mut Rollback,
) -> Result<Arc<File>> {
    // If the directory cannot be opened, remove it and try again. The removal fails unless the directory is empty, and
    // the original error is then returned.
    let dir = open_directory(parent, name, path, rollback).or_else(|error| {
        unlinkat(&**parent, name, UnlinkatFlags::RemoveDir).map_err(|_| error)?;
        open_directory(parent, name, path, rollback)
    })?;

    // If the directory still has its private mode, give it the team's group, and open it to that group only.
    if dir.metadata().is_ok_and(|metadata| metadata.mode() & 0o777 == DIRECTORY_MODE.bits()) {
        let opened_up = model.pass_group_on(&dir).and(fchmod(&*dir, TEAM_DIRECTORY_MODE));
        ignore_refused_chmod(opened_up, /* is_required */ false).context("set the mode of", path)?;
    }
    Ok(dir)
}

/// Removes the journals and temporary ready files of other members of the team. Only the owner of such a file can
/// write to it, so this load could not continue it.
pub(super) fn remove_work_of_others(ready: &File) -> io::Result<()> {
    // A marker of a corrupt file (`WRONG_SUFFIX`) also ends in `.tmp`, but must stay.
    let is_temporary = |name: &String| {
        name.ends_with(JOURNAL_SUFFIX) || (name.ends_with(TEMPORARY_SUFFIX) && !name.ends_with(WRONG_SUFFIX))
    };
    for name in file_names(ready)?.into_iter().filter(is_temporary) {
        if fstatat(ready, name.as_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?.st_uid != geteuid().as_raw() {
            remove_if_exists(ready, &name)?;
        }
    }
    Ok(())
}

/// Creates a private test file, and returns the metadata that the file system gave it.
///
/// The test uses a file and not a directory, because creating a file returns its descriptor. No other process can
/// then substitute another entry before it is examined.
fn probe(model: &ModelDir) -> io::Result<std::fs::Metadata> {
    // `RandomState` has a random seed, so the hash is a random number.
    let name = format!(".ossc-probe-{:016x}", RandomState::new().hash_one(std::process::id()));
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
    let metadata = create_in(model.root(), &name, flags, FILE_MODE)?.metadata();
    remove_if_exists(model.root(), &name).and(metadata)
}
