//! Lets root safely open paths that another user may change.
//!
//! Such paths are in home directories. Examples are the cache and the token of a model hub's client, and the files of
//! the AWS CLI. The owner of such a path can replace the file with a FIFO, on which open(2) never returns. The owner
//! can also replace the file with a link to a device, or to a secret of root.
//!
//! So this module resolves the path only once, to an `O_PATH` descriptor, which does not open the file. All checks
//! apply to that descriptor.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::unistd::geteuid;

use crate::file::modes;
use crate::procfs::fd_path;

/// Opens a file for reading.
///
/// A file that another user provides must be a regular file. If a symbolic link of another user redirects the path, the
/// target must belong to that user, be readable by everybody, or [admit](modes::admit_reader) that user.
pub fn open(path: &Path) -> io::Result<File> {
    let found = File::options().read(true).custom_flags(libc::O_PATH).open(path)?;
    let metadata = found.metadata()?;
    let user = redirecting_user(path, &found)?;

    if let Some(user) = user
        && metadata.uid() != user
        && metadata.mode() & libc::S_IROTH == 0
        && !modes::admits_reader(&found, user)
    {
        let reason = format!("a link of user {user} leads to a private file of another user");
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    let has_trusted_owner = metadata.uid() == 0 || metadata.uid() == geteuid().as_raw();
    let is_from_other_user = user.is_some() || !has_trusted_owner;
    if is_from_other_user && !metadata.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"));
    }

    // Reopen the checked descriptor through /proc. Opening `path` again could yield a different file.
    File::open(fd_path(&found))
}

/// The user, other than root, whose symbolic link may have redirected `path` to the file `found`.
///
/// Returns `None` if this process is not root. The kernel then enforces the file permissions, so a link cannot give the
/// process access to a file that it could not read anyway.
pub fn redirecting_user(path: &Path, found: &File) -> io::Result<Option<u32>> {
    if !geteuid().is_root() {
        return Ok(None);
    }

    let path = std::path::absolute(path)?;
    // /proc shows the file's real path. If that equals `path`, no link was involved.
    let real_path = fs::read_link(fd_path(found))?;
    if real_path == path {
        return Ok(None);
    }

    // Find the component closest to `/` that root does not own. All links before that component belong to root.
    let mut topmost = None;
    for ancestor in path.ancestors() {
        let owner = fs::symlink_metadata(ancestor)?.uid();
        if owner != 0 {
            topmost = Some((owner, ancestor));
        }
    }
    let Some((user, entry)) = topmost else { return Ok(None) };

    // Work out where the path leads if only root's links are followed. If `found` is elsewhere, a link of the user
    // redirected the path.
    let parent = entry.parent().unwrap_or(entry);
    let direct = fs::canonicalize(parent)?.join(path.strip_prefix(parent).unwrap_or(&path));
    if real_path == direct { Ok(None) } else { Ok(Some(user)) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};

    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn another_user_provides_only_regular_files_that_this_user_may_read() {
        let scratch = tempfile::tempdir().unwrap();
        let (of_root, home) = (scratch.path().join("secret"), scratch.path().join("home"));
        fs::create_dir(&home).unwrap();
        for private in [&of_root, &home.join("own"), &home.join("made-by-root")] {
            fs::write(private, "text").unwrap();
            fs::set_permissions(private, fs::Permissions::from_mode(0o600)).unwrap();
        }
        nix::unistd::mkfifo(&home.join("fifo"), Mode::S_IRWXU).unwrap();
        for (link, target) in
            [("to-own", "own"), ("to-secret", "../secret"), ("up", ".."), ("device", "/dev/zero")]
        {
            symlink(target, home.join(link)).unwrap();
        }
        for name in ["", "own", "fifo"] {
            lchown(home.join(name), Some(65534), None).unwrap();
        }
        for name in ["own", "to-own", "made-by-root", "/dev/null"] {
            open(&home.join(name)).unwrap();
        }
        for name in ["fifo", "to-secret", "up/secret", "device"] {
            assert!(open(&home.join(name)).is_err(), "{name}");
        }
    }
}
