//! Takes over a state directory that other users own or can write.
//!
//! The state directory contains a lock file, the incomplete data files, and the [ready files](crate::ready_file).
//!
//! A user who can write there could replace a file with a hard link, and so redirect root's writes to another file. So
//! this module moves the files into a new directory, which belongs to this process's user.
//!
//! The moved ready files are trusted afterwards, although the other users may have forged them. The takeover is
//! therefore allowed only if those users can already replace every file of the model. A forged ready file then gives
//! them no additional control over what programs read.

use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, RenameFlags, renameat, renameat2};
use nix::unistd::{UnlinkatFlags, fchownat, geteuid, unlinkat};

use super::layout::{FILE_MODE, INCOMING_DIR, LOCK_FILE, READY_DIR, open_directory, read_whole};
use super::lock::busy;
use crate::dir::{create_in, file_names, open_dir, open_for_reading, open_path, remove_if_exists};
use crate::error::{Context, Error, Result};
use crate::marker;
use crate::model_dir::ModelDir;
use crate::object_path::STATE_DIR;
use crate::rollback::Rollback;

/// The name of the new state directory, until it replaces the old directory.
const NEW_STATE_DIR: &str = ".ossc.new";
/// Mode bit of a directory in which users can replace only their own files.
const STICKY: u32 = 0o1000;
/// The write bits for the group and for all other users.
const WRITABLE_BY_GROUP_OR_OTHERS: u32 = 0o022;
/// Mode bit of a directory that its group may change.
const WRITABLE_BY_GROUP: u32 = 0o020;

/// Whether this process may take over the directory `state`.
///
/// Two conditions must hold. First, this process must be able to empty the state directory. Second, every user who
/// can write in the state directory must also be able to replace every file of the model directory.
pub(super) fn is_allowed(model: &ModelDir, state: &File) -> io::Result<bool> {
    let model = model.root().metadata()?;
    let state = state.metadata()?;

    // In a sticky directory, the right to write does not include the right to replace the files of other users.
    let is_sticky = model.mode() & STICKY != 0;
    let replace_bits = if is_sticky { 0 } else { model.mode() & WRITABLE_BY_GROUP_OR_OTHERS };
    let non_owners_may_replace = replace_bits != 0;
    let group_may_replace = replace_bits & WRITABLE_BY_GROUP != 0;

    Ok(match state.mode() & WRITABLE_BY_GROUP_OR_OTHERS {
        // Only this user can write in the state directory.
        0 if state.uid() == geteuid().as_raw() => true,
        // Another user owns the state directory, and is its only writer. Emptying the directory then takes root. The
        // owner must also be able to replace the model's files.
        0 => geteuid().is_root() && (model.uid() == state.uid() || non_owners_may_replace),
        // Its group can write in it, so the same group must be able to replace the model's files.
        WRITABLE_BY_GROUP => group_may_replace && model.gid() == state.gid(),
        // Every user can write in it.
        _ => false,
    })
}

/// Whether the lock file belongs to root, so that this unprivileged user cannot lock the state directory.
///
/// Release 0.1.0 leaves such a lock file. It gave the directories to the user, but not the files in them.
pub(super) fn has_files_of_root(state: &File) -> bool {
    let lock = open_path(state, LOCK_FILE);
    if geteuid().is_root() {
        return false;
    }
    lock.and_then(|lock| lock.metadata()).is_ok_and(|lock| lock.uid() == 0)
}

/// Whether the lock file is closed to its group, which means that the group may not write it.
///
/// The ready files are then closed too, so the members of the group cannot share the download. Earlier releases leave
/// such files. So does root when it downloads into the cache of a model hub such as Hugging Face.
///
/// An empty lock file does not count. Its creator has not set the mode yet, or was killed before doing so.
pub(super) fn has_closed_lock(state: &File) -> bool {
    let lock = open_path(state, LOCK_FILE);
    lock.and_then(|lock| lock.metadata())
        .is_ok_and(|lock| lock.len() > 0 && lock.mode() & WRITABLE_BY_GROUP == 0)
}

/// Moves the files of the state directory `old` into a new directory, which then takes the old name. Returns the new
/// directory.
pub(super) fn take_over(model: &ModelDir, old: &File, path: &Path) -> Result<Arc<File>> {
    let failed = || Error::io("take over", path);

    // Lock the old directory until `lock_file` is closed. Only a lock that another process holds stops the takeover. If
    // the file cannot be opened or locked for any other reason, continue without the lock.
    let lock_file = open_for_reading(old, LOCK_FILE).ok();
    if let Some(lock) = &lock_file {
        let attempt = lock.try_lock();
        if matches!(attempt, Err(TryLockError::WouldBlock)) {
            return Err(busy(lock, path));
        }
    }

    let belonged_to_other_user = old.metadata().map_err(failed())?.uid() != geteuid().as_raw();
    let mut rollback = Rollback::default();
    let new = open_directory(model.root(), NEW_STATE_DIR, &model.path().join(NEW_STATE_DIR), &mut rollback)?;
    if new.metadata().map_err(failed())?.uid() != geteuid().as_raw() {
        return Err(Error::UntrustedStateDir {
            path: model.path().join(NEW_STATE_DIR),
            problem: "it belongs to another user",
        });
    }

    // Give the new directories the group of the model directory, here and in the loop. A failure is ignored, because
    // this user owns the new directories and can use them with any group.
    model.pass_group_on(&new).ok();

    for name in [READY_DIR, INCOMING_DIR] {
        let to = open_directory(&new, name, &path.join(name), &mut rollback)?;
        model.pass_group_on(&to).ok();
        let Ok(from) = open_dir(old, name) else {
            continue;
        };
        move_files(&from, &to).map_err(failed())?;
        if name == INCOMING_DIR {
            take_over_data_files(&to).map_err(failed())?;
        } else {
            take_over_ready_files(&to).map_err(failed())?;
        }

        // If this fails, the removal of the old state directory below fails too, and reports it.
        unlinkat(old, name, UnlinkatFlags::RemoveDir).ok();
    }

    // Markers are small text files with hints for a later run. Keep them.
    marker::copy_all(old, &new);

    // The files are now in the new directory, so a failure must no longer remove that directory. If this process is
    // interrupted from here on, the next run continues with the new directory.
    rollback.disarm();

    let root = &**model.root();

    let exchanged = renameat2(root, NEW_STATE_DIR, root, STATE_DIR, RenameFlags::RENAME_EXCHANGE);
    if exchanged == Err(Errno::EINVAL) {
        // NFS and some other file systems cannot exchange names. Empty the old directory, and rename the new directory
        // over it.
        drop(lock_file);
        empty_old(old, &new).map_err(failed())?;
        renameat(root, NEW_STATE_DIR, root, STATE_DIR).context("take over", path)?;
    } else {
        exchanged.context("take over", path)?;
        empty_old(old, &new).map_err(failed())?;
        if let Err(error) = unlinkat(root, NEW_STATE_DIR, UnlinkatFlags::RemoveDir) {
            tracing::warn!(
                event = "old_state_dir_kept",
                %error,
                "cannot remove the replaced state directory, which was renamed to {NEW_STATE_DIR}"
            );
        }
    }

    if belonged_to_other_user {
        tracing::info!(
            event = "download_taken_over",
            "taking over the files that another user has downloaded"
        );
    }
    Ok(new)
}

/// Empties the `old` state directory, and moves this user's sockets to the `new` directory.
///
/// A keeper may still be listening on these sockets.
fn empty_old(old: &File, new: &File) -> io::Result<()> {
    for name in file_names(old)? {
        let metadata = open_path(old, &name).and_then(|found| found.metadata());
        let is_own_socket =
            metadata.is_ok_and(|entry| entry.file_type().is_socket() && entry.uid() == geteuid().as_raw());
        if is_own_socket {
            let moved = renameat(old, name.as_str(), new, name.as_str());
            if moved.is_ok() {
                continue;
            }
        }

        // If an entry remains, the caller cannot remove the directory, and reports that.
        remove_if_exists(old, &name).ok();
    }
    Ok(())
}

/// Moves the entries of one directory into another.
///
/// An entry that is not a regular file, or that has other hard links, is removed, because it could redirect a write.
fn move_files(from: &File, to: &File) -> io::Result<()> {
    for name in file_names(from)? {
        renameat(from, name.as_str(), to, name.as_str())?;
        let moved = open_path(to, &name)?;
        let metadata = moved.metadata()?;
        if !metadata.is_file() || metadata.nlink() != 1 {
            remove_if_exists(to, &name)?;
        }
    }
    Ok(())
}

/// Makes this user the owner of all ready files.
///
/// Even root must own the files, because the download threads drop the capabilities that override file permissions. If
/// the owner of a file cannot be changed, the file is replaced by a copy. If the file cannot be read either, it is
/// removed.
fn take_over_ready_files(ready: &File) -> io::Result<()> {
    for name in file_names(ready)? {
        let owner = open_path(ready, &name)?.metadata()?.uid();
        if owner == geteuid().as_raw() {
            continue;
        }

        let chowned = fchownat(ready, name.as_str(), Some(geteuid()), None, AtFlags::AT_SYMLINK_NOFOLLOW);
        if chowned.is_ok() {
            continue;
        }

        let bytes = read_whole(ready, &name);
        remove_if_exists(ready, &name)?;
        if let Ok(bytes) = bytes {
            create_in(ready, &name, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL, FILE_MODE)?
                .write_all(&bytes)?;
        }
    }
    Ok(())
}

/// Makes this user the owner of the incomplete data files.
///
/// The download sets a file's modification time, and only the file's owner may do that. If this process may not change
/// a file's owner, the file is removed and later fetched again.
fn take_over_data_files(incoming: &File) -> io::Result<()> {
    for name in file_names(incoming)? {
        let flags = AtFlags::AT_SYMLINK_NOFOLLOW;
        let chowned = fchownat(incoming, name.as_str(), Some(geteuid()), None, flags);
        if chowned.is_err() {
            remove_if_exists(incoming, &name)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, chown};
    use std::time::{Duration, Instant};

    use super::super::{LOCK_TIMEOUT, StateDir};
    use super::*;

    const USER: u32 = 65534;

    /// A model directory with the state directory of a user.
    fn downloaded(mode: u32, owner: u32) -> (tempfile::TempDir, ModelDir) {
        let scratch = tempfile::tempdir().unwrap();
        let state = scratch.path().join(STATE_DIR);
        fs::create_dir_all(state.join(READY_DIR)).unwrap();
        chown(&state, Some(USER), None).unwrap();
        chown(scratch.path(), Some(owner), None).unwrap();
        fs::set_permissions(scratch.path(), fs::Permissions::from_mode(mode)).unwrap();
        let model = ModelDir::open_existing(scratch.path()).unwrap();
        (scratch, model)
    }

    #[test]
    fn only_who_may_replace_every_file_is_trusted() {
        for (mode, owner, is_trusted) in
            [(0o755, USER, true), (0o777, 0, true), (0o1777, 0, false), (0o755, 0, false)]
        {
            let (scratch, model) = downloaded(mode, owner);
            let opened = StateDir::open(&model, LOCK_TIMEOUT, &mut Rollback::default());
            assert_eq!(opened.is_ok(), is_trusted, "{mode:o} {owner}");
            let now = fs::metadata(scratch.path().join(STATE_DIR)).unwrap().uid();
            assert_eq!(now == 0, is_trusted);
        }
    }

    #[test]
    fn a_takeover_waits_for_a_cleanup_but_not_for_a_load() {
        let (scratch, model) = downloaded(0o755, USER);
        let open = |timeout| StateDir::open(&model, timeout, &mut Rollback::default()).map(drop);
        let mut rollback = Rollback::default();
        let holder = StateDir::open(&model, Duration::ZERO, &mut rollback).unwrap();
        rollback.disarm();
        // As a keeper does, which returns the cache to its user before it ends.
        chown(scratch.path().join(STATE_DIR), Some(USER), None).unwrap();
        let (began, timeout) = (Instant::now(), Duration::from_millis(50));
        std::assert_matches!(open(timeout), Err(Error::Busy { pid: None, .. }));
        assert!(began.elapsed() >= timeout);
        holder.record_load().unwrap();
        std::assert_matches!(open(Duration::from_hours(24)), Err(Error::Busy { pid: Some(_), .. }));
        drop(holder);
        open(Duration::ZERO).unwrap();
    }

    #[test]
    fn no_file_outside_is_taken_over() {
        let (scratch, model) = downloaded(0o755, USER);
        let (state, other) = (scratch.path().join(STATE_DIR), scratch.path().join("other"));
        fs::write(&other, "not a ready file").unwrap();
        for planted in [LOCK_FILE, "ready/planted"] {
            fs::hard_link(&other, state.join(planted)).unwrap();
        }
        fs::write(state.join("ready/own"), "").unwrap();
        let opened = StateDir::open(&model, LOCK_TIMEOUT, &mut Rollback::default()).unwrap();
        assert_eq!(file_names(&opened.ready).unwrap(), ["own"]);
        assert_eq!(
            (fs::read(&other).unwrap(), fs::metadata(&other).unwrap().nlink()),
            (b"not a ready file".into(), 1)
        );
        assert!(!scratch.path().join(NEW_STATE_DIR).exists());
    }
}
