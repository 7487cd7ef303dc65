//! Names the mount or device behind a file, without accessing a mount that may hang.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use nix::libc;

use super::call::Direction;
use crate::causes::{Blocker, Kind};
use ossc_sys::procfs::{self, Mount};

/// Types of network file systems. Those of FUSE are recognised by their prefix.
const SHARES: [&str; 11] =
    ["nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gpfs", "beegfs", "wekafs", "9p", "virtiofs"];
/// Types of file systems on which reading a symbolic link is known not to wait for a server.
const LOCAL: [&str; 5] = ["ext4", "xfs", "btrfs", "zfs", "tmpfs"];
/// Maximum number of symbolic links in one path, as in the kernel (path_resolution(7)).
const LINKS_MAX: usize = 40;

/// The blocker of a call on an open file, whose path is `target`.
pub(super) fn open_file(tid: u32, descriptor: i32, target: &Path, direction: Direction) -> Option<Blocker> {
    let info = fs::read_to_string(format!("/proc/{tid}/fdinfo/{descriptor}")).ok()?;
    let mount_id: u32 = procfs::field(&info, "mnt_id:")?.parse().ok()?;
    let flags = i32::from_str_radix(procfs::field(&info, "flags:")?, 8).ok()?;

    let table = procfs::mount_table_of(tid).ok()?;
    let mount = procfs::parse_mounts(&table).find(|mount| mount.id == mount_id)?;

    let mut blocker = blocker(&mount, target, direction)?;
    if blocker.kind == Kind::Read && flags & libc::O_DIRECT != 0 {
        blocker.kind = Kind::DirectRead;
    }
    Some(blocker)
}

/// The blocker of a call on an absolute path.
pub(super) fn path(tid: u32, path: &Path, direction: Direction) -> Option<Blocker> {
    let table = procfs::mount_table_of(tid).ok()?;
    let mounts = mounts_by_path(&table);

    let path = follow_local_links(tid, path, &mounts)?;
    blocker(mount_of(&path, &mounts)?, &path, direction)
}

/// The blocker of a page fault. For memory without a file it is of [`Kind::Memory`], which needs further evidence.
pub(super) fn page_fault(tid: u32, address: u64) -> Option<Blocker> {
    if address == 0 {
        return None;
    }
    let Some(path) = procfs::path_mapped_at(tid, address).ok()? else {
        return Some(Blocker::new(Kind::Memory, ""));
    };

    let table = procfs::mount_table_of(tid).ok()?;
    blocker(mount_of(&path, &mounts_by_path(&table))?, &path, Direction::Read)
}

/// The text and the modification time of a regular file of at most `bytes_max` bytes, unless it is on a file system
/// that is not [`LOCAL`].
pub(super) fn read_local_file(tid: u32, path: &Path, bytes_max: u64) -> Option<(String, SystemTime)> {
    let table = procfs::mount_table_of(tid).ok()?;
    let mounts = mounts_by_path(&table);
    let path = follow_local_links(tid, path, &mounts)?;
    if !LOCAL.contains(&mount_of(&path, &mounts)?.file_system) {
        return None;
    }

    // O_PATH opens no device and no pipe, and pins the file between the check and the read.
    let through_thread = Path::new(&format!("/proc/{tid}/root")).join(path.strip_prefix("/").ok()?);
    let flags = libc::O_PATH | libc::O_NOFOLLOW;
    let handle = fs::File::options().read(true).custom_flags(flags).open(through_thread).ok()?;
    let metadata = handle.metadata().ok()?;
    if !metadata.is_file() || metadata.len() > bytes_max {
        return None;
    }

    let mut text = String::new();
    fs::File::open(procfs::fd_path(&handle)).ok()?.take(bytes_max).read_to_string(&mut text).ok()?;
    Some((text, metadata.modified().ok()?))
}

fn blocker(mount: &Mount<'_>, path: &Path, direction: Direction) -> Option<Blocker> {
    let file_system = mount.file_system;
    let is_fuse = file_system == "fuse" || file_system == "fuseblk" || file_system.starts_with("fuse.");

    // A FUSE server reads /dev/fuse when it has nothing to do.
    if path == Path::new("/dev/fuse") {
        return None;
    }
    if file_system == "sysfs" || (path.starts_with("/dev") && !path.starts_with("/dev/shm")) {
        return Some(Blocker::new(Kind::Device, path.to_string_lossy()));
    }
    if matches!(file_system, "proc" | "tmpfs" | "cgroup" | "cgroup2") {
        return None;
    }

    let kind = match direction {
        Direction::Write => Kind::Write,
        Direction::Read if is_fuse || SHARES.contains(&file_system) => Kind::Mount,
        Direction::Read => Kind::Read,
    };
    let mount_point = mount.path();
    let file = path.strip_prefix(&mount_point).unwrap_or(path).to_string_lossy();

    let mut blocker = Blocker::new(kind, format!("{} ({file_system})", mount_point.display()));
    blocker.detail = (!file.is_empty()).then(|| file.into_owned());
    Some(blocker)
}

fn mounts_by_path(table: &str) -> Vec<(PathBuf, Mount<'_>)> {
    procfs::parse_mounts(table).map(|mount| (mount.path(), mount)).collect()
}

/// The mount with the longest mount point that contains the path. Of several at one place, the last is visible.
fn mount_of<'m, 't>(path: &Path, mounts: &'m [(PathBuf, Mount<'t>)]) -> Option<&'m Mount<'t>> {
    let containing = mounts.iter().filter(|(mount_point, _)| path.starts_with(mount_point));
    containing.max_by_key(|(mount_point, _)| mount_point.as_os_str().len()).map(|(_, mount)| mount)
}

/// Resolves the symbolic links of a path in the thread's view, up to the first file system that is not [`LOCAL`].
///
/// A model or a virtual environment is often reached through a link into a share.
fn follow_local_links(tid: u32, path: &Path, mounts: &[(PathBuf, Mount<'_>)]) -> Option<PathBuf> {
    let mut path = path.to_owned();

    'restart: for _ in 0..LINKS_MAX {
        let mut resolved = PathBuf::new();
        let mut components = path.components();

        while let Some(component) = components.next() {
            if component == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(component);

            if !LOCAL.contains(&mount_of(&resolved, mounts)?.file_system) {
                resolved.extend(components);
                return Some(resolved);
            }

            let mut through_thread = PathBuf::from(format!("/proc/{tid}/root")).into_os_string();
            through_thread.push(&resolved);
            if let Ok(target) = fs::read_link(through_thread) {
                resolved.pop();
                path = resolved.join(target).join(components.as_path());
                continue 'restart;
            }
        }
        return Some(resolved);
    }
    None
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_into_a_share_but_not_on_it() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("home")).unwrap();
        fs::create_dir_all(root.join("a share")).unwrap();
        symlink("../a share/blob", root.join("home/model")).unwrap();
        symlink("/elsewhere", root.join("a share/blob")).unwrap();

        let at = root.display();
        let table =
            format!("1 0 8:0 / / rw - ext4 /dev/a rw\n2 1 0:9 / {at}/a\\040share rw - nfs4 host:/ rw\n");
        let mounts = mounts_by_path(&table);
        let path = follow_local_links(std::process::id(), &root.join("home/model"), &mounts).unwrap();
        let found = blocker(mount_of(&path, &mounts).unwrap(), &path, Direction::Read).unwrap();

        assert_eq!((found.kind, found.detail.as_deref()), (Kind::Mount, Some("blob")));
        assert_eq!(found.name, format!("{at}/a share (nfs4)"));
    }
}
