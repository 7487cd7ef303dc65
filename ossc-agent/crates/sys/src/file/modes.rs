//! Decides who may read the files and folders that ossc creates.
//!
//! A new entry follows the umask, and an existing entry keeps its mode. So most code needs nothing from here: it
//! creates an entry with the widest mode that makes sense, and never changes that. This module has the other cases:
//!
//! - An entry that was created private is opened up later ([`masked`]).
//! - A group shares a folder, and its members replace each other's files ([`share_with_group`]).
//! - A file replaces another one, and takes over its permissions ([`Permissions`]).
//! - Root loads a private model for a user, who reads the files while they still belong to root ([`admit_reader`]).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::sync::LazyLock;

use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, umask};
use nix::unistd::geteuid;
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};

use super::open_with_flags;
use crate::procfs::fd_path;

/// The extended attribute with the access control list of an entry (acl(5)).
const ACL_XATTR: &str = "system.posix_acl_access";
/// The version and the tags of that attribute (include/uapi/linux/posix_acl_xattr.h and posix_acl.h).
const ACL_VERSION: u32 = 2;
const ACL_USER_OBJ: u32 = 0x01;
const ACL_USER: u32 = 0x02;
const ACL_GROUP_OBJ: u32 = 0x04;
const ACL_MASK: u32 = 0x10;
const ACL_OTHER: u32 = 0x20;
/// The id in an entry of the list that names no user or group.
const ACL_UNDEFINED_ID: u32 = u32::MAX;
/// The rights of a reader. The mask of the list removes the right to execute where the owner lacks it.
const READ_EXECUTE: u32 = 0o5;

/// The umask of this process. A process that changes its umask must do so before it loads a model.
static UMASK: LazyLock<u32> = LazyLock::new(|| {
    // umask(2) reports the mask only by replacing it. What another thread creates meanwhile is private.
    let mask = umask(Mode::S_IRWXG | Mode::S_IRWXO);
    umask(mask);
    mask.bits()
});

/// The mode that a new entry receives if it is created with `mode`.
#[must_use]
pub fn masked(mode: u32) -> u32 {
    mode & !*UMASK
}

/// Creates a folder and its missing parents, and calls `on_created` for each new one.
///
/// Below a folder that a group shares, the new folders are shared too. Those of root are not, because a member could
/// then redirect root's writes.
pub fn create_dirs(path: &Path, mut on_created: impl FnMut(&Path)) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<_> = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect();

    for folder in missing.into_iter().rev() {
        match fs::create_dir(folder) {
            Ok(()) => on_created(folder),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            Err(error) => return Err(error),
        }

        if !geteuid().is_root() && folder.parent().is_some_and(is_shared_by_group) {
            // Do not follow links, because a member may have replaced the new folder with a link.
            share_with_group(&open_with_flags(folder, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW)?)?;
        }
    }
    Ok(())
}

/// Whether a folder is set-group-ID and writable by its group, but not sticky.
fn is_shared_by_group(folder: &Path) -> bool {
    let shared = libc::S_ISGID | libc::S_IWGRP;
    folder.metadata().is_ok_and(|metadata| metadata.mode() & (shared | libc::S_ISVTX) == shared)
}

/// Lets the group of a new folder write in it, unless the umask has closed the folder to that group.
pub fn share_with_group(folder: &File) -> io::Result<()> {
    let mode = folder.metadata()?.mode();
    if mode & libc::S_IRGRP == 0 {
        return Ok(());
    }

    match set_mode(folder, mode | libc::S_IWGRP | libc::S_ISGID) {
        // The mount options of a network file system may dictate all modes.
        Err(error)
            if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) =>
        {
            Ok(())
        }
        shared => shared,
    }
}

/// Sets the mode of an open entry. An `O_PATH` descriptor is enough.
pub fn set_mode(entry: &File, mode: u32) -> io::Result<()> {
    fs::set_permissions(fd_path(entry), fs::Permissions::from_mode(mode & 0o7777))
}

/// Who may read a file.
#[derive(Debug, Clone, Copy)]
pub struct Permissions {
    /// The owner.
    pub user: u32,
    group: u32,
    mode: u32,
    has_acl: bool,
}

impl Permissions {
    /// The permissions of an open file. An `O_PATH` descriptor is enough.
    pub fn of(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self {
            user: metadata.uid(),
            group: metadata.gid(),
            mode: metadata.mode(),
            has_acl: has_acl(file),
        })
    }

    /// Gives the new `file` the same group, and returns the read bits with which it has no further readers.
    #[must_use]
    pub fn pass_on(self, file: &File) -> u32 {
        let read_bits = self.mode & 0o044 | 0o400;

        // With a list, the group's bits stand for all users and groups that the list names.
        let has_same_group = fchown(file, None, Some(self.group)).is_ok() && has_acl(file) == self.has_acl;
        let is_public = read_bits & libc::S_IROTH != 0;
        if has_same_group || is_public { read_bits } else { read_bits & !libc::S_IRGRP }
    }
}

/// Lets one more user read an entry, by an access control list. An `O_PATH` descriptor is enough.
///
/// Does nothing if that user owns the entry, if all users may read it, or if it has a list already.
pub fn admit_reader(entry: &File, user: u32) -> io::Result<()> {
    let metadata = entry.metadata()?;
    let mode = metadata.mode();
    if metadata.uid() == user || mode & libc::S_IROTH != 0 || has_acl(entry) {
        return Ok(());
    }

    let [owner, group, others] = [mode >> 6 & 0o7, mode >> 3 & 0o7, mode & 0o7];
    let entries = [
        (ACL_USER_OBJ, owner, ACL_UNDEFINED_ID),
        (ACL_USER, READ_EXECUTE, user),
        (ACL_GROUP_OBJ, group, ACL_UNDEFINED_ID),
        (ACL_MASK, group | owner & READ_EXECUTE, ACL_UNDEFINED_ID),
        (ACL_OTHER, others, ACL_UNDEFINED_ID),
    ];

    // An entry is a tag and its rights of 16 bits each, and an id of 32 bits, all little-endian.
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
    let list: Vec<u8> = [ACL_VERSION].into_iter().chain(words).flat_map(u32::to_le_bytes).collect();
    Ok(setxattr(fd_path(entry), ACL_XATTR, &list, XattrFlags::empty())?)
}

/// Whether [`admit_reader`] has let this user read an entry, and no later change of the mode has undone that.
#[must_use]
pub fn admits_reader(entry: &File, user: u32) -> bool {
    let mask_allows_reading = entry.metadata().is_ok_and(|metadata| metadata.mode() & libc::S_IRGRP != 0);
    mask_allows_reading && group_rights_beside(entry, user).is_some()
}

/// Undoes [`admit_reader`]. Any other access control list stays.
pub fn dismiss_reader(entry: &File, user: u32) -> io::Result<()> {
    let Some(group_rights) = group_rights_beside(entry, user) else { return Ok(()) };

    // The mode shows the mask in place of the group's own rights. Closing the entry first keeps that group out.
    let mode = entry.metadata()?.mode();
    set_mode(entry, mode & (!0o070 | group_rights << 3))?;
    Ok(removexattr(fd_path(entry), ACL_XATTR)?)
}

/// The rights of the entry's group, if the entry has the list that [`admit_reader`] writes for this user.
fn group_rights_beside(entry: &File, user: u32) -> Option<u32> {
    // A longer list does not fit, and is not ours.
    let mut list = [0; 11 * size_of::<u32>()];
    let length = getxattr(fd_path(entry), ACL_XATTR, &mut list).ok()?;
    let words: Vec<u32> = list.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    let [_version, _owner, _, reader, reader_id, group, ..] = words[..] else { return None };

    let is_ours = length == list.len() && reader == ACL_USER | READ_EXECUTE << 16 && reader_id == user;
    is_ours.then_some(group >> 16 & 0o7)
}

fn has_acl(entry: &File) -> bool {
    // With an empty buffer, the call only reports the length.
    getxattr(fd_path(entry), ACL_XATTR, &mut [0_u8; 0]).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    const READER: u32 = 12345;

    fn can_read(path: &Path, user: u32, group: u32) -> bool {
        Command::new("cat").arg(path).uid(user).gid(group).output().unwrap().status.success()
    }

    #[test]
    fn only_the_admitted_user_reads_a_private_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        set_mode(file.as_file(), 0o400).unwrap();
        let owning_group = file.as_file().metadata().unwrap().gid();

        admit_reader(file.as_file(), READER).unwrap();
        dismiss_reader(file.as_file(), READER + 1).unwrap();
        assert!(can_read(file.path(), READER, READER));
        assert!(admits_reader(file.as_file(), READER) && !admits_reader(file.as_file(), READER + 1));
        assert!(!can_read(file.path(), READER + 1, owning_group));

        dismiss_reader(file.as_file(), READER).unwrap();
        assert!(!can_read(file.path(), READER, READER));
        assert_eq!(file.as_file().metadata().unwrap().mode() & 0o777, 0o400);
    }
}
