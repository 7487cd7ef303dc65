//! Mounts, resizes and unmounts a tmpfs with huge pages.
//!
//! The agent uses a tmpfs to keep a model in memory. It must tell its own mounts from those of the administrator. So
//! it gives them the device name `ossc`, which the mount table calls the *source*.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount as mount_call, umount2};

use super::numa::Nodes;
use super::pages::{PIECE_SIZE, huge_page_size, page_size};
use super::procfs::{Mount, own_mount_table, parse_mounts};

/// The source of the agent's mounts. A disk's mount has a device such as `/dev/sda1` in this place.
const SOURCE: &str = "ossc";
/// The flags of the mount. They omit `noexec`, because a model may come with code that the inference engine maps.
const FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

/// Mounts a tmpfs of at most `size` bytes, and returns its mount options.
///
/// The mount has the mode and the owner of the folder `at`, so that a private folder stays private.
///
/// If `nodes` is given, the pages are spread evenly over these NUMA nodes.
///
/// An older kernel may reject some options: `noswap` needs Linux 6.4, and huge pages need `CONFIG_TRANSPARENT_HUGEPAGE`
/// (tmpfs(5)). This function then drops the optional options one by one, starting with the last, and retries.
pub fn mount(at: &Path, size: u64, nodes: Option<&Nodes>) -> io::Result<String> {
    // Use huge pages only up to 2 MiB (`PIECE_SIZE`). A tmpfs reports the size of a huge page as `st_blksize`, and
    // programs use that value as the size of their reads. A kernel with 64 KiB pages has huge pages of 512 MiB, so
    // Python would read 512 MiB just to get the header of a file.
    let has_small_huge_pages = huge_page_size(page_size() as u64) <= PIECE_SIZE;
    let mut optional = if has_small_huge_pages { vec!["huge=within_size"] } else { Vec::new() };
    let policy = nodes.map(|nodes| format!("mpol=interleave:{nodes}"));
    if let Some(policy) = &policy {
        optional.push(policy);
    }
    optional.push("noswap");

    let folder = fs::metadata(at)?;
    let required =
        format!("mode={:04o},uid={},gid={},size={size}", folder.mode() & 0o7777, folder.uid(), folder.gid());

    loop {
        let options = optional.iter().fold(required.clone(), |all, option| all + "," + option);
        match mount_call(Some(SOURCE), at, Some("tmpfs"), FLAGS, Some(options.as_str())) {
            Ok(()) => return Ok(options),
            Err(Errno::EINVAL) if !optional.is_empty() => {
                optional.pop();
            }
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Changes the size limit of a tmpfs. The new limit must not be below the size of the contents.
pub fn resize(at: &Path, size: u64) -> io::Result<()> {
    let options = format!("size={size}");
    mount_call(None::<&str>, at, None::<&str>, FLAGS | MsFlags::MS_REMOUNT, Some(options.as_str()))?;
    Ok(())
}

/// Unmounts a tmpfs, which deletes its contents. Fails with `EBUSY` if one of its files is open.
pub fn unmount(at: &Path) -> io::Result<()> {
    Ok(umount2(at, MntFlags::UMOUNT_NOFOLLOW)?)
}

/// Whether this directory is the root of a tmpfs that an agent mounted.
pub fn is_agent_mount(at: &Path) -> io::Result<bool> {
    let at = fs::canonicalize(at)?;
    Ok(visible_mount(&own_mount_table()?, &at).is_some_and(|mount| is_from_agent(&mount)))
}

/// Whether the host sees the mount at this directory. A mount that is made in a container may be visible only there.
pub fn is_visible_to_host(at: &Path) -> io::Result<bool> {
    if fs::read_link("/proc/self/ns/mnt")? == fs::read_link("/proc/1/ns/mnt")? {
        return Ok(true);
    }

    let at = fs::canonicalize(at)?;
    let table = own_mount_table()?;
    let parent_id = visible_mount(&table, &at).map(|mount| mount.parent);
    let Some(parent) = parse_mounts(&table).find(|mount| Some(mount.id) == parent_id) else {
        return Ok(false);
    };

    let has_tag = |prefix: &str| parent.propagation.split(' ').any(|tag| tag.starts_with(prefix));
    // A new mount propagates to the host if its parent mount is shared. The exception is a parent that is also a slave
    // (tag `master:`): a slave receives the mounts of its master, but sends none back.
    Ok(has_tag("shared:") && !has_tag("master:"))
}

/// Returns the mount that programs see at this mount point.
///
/// Several mounts may be stacked at one path. The last one in the table covers the others.
fn visible_mount<'t>(table: &'t str, at: &Path) -> Option<Mount<'t>> {
    parse_mounts(table).rev().find(|mount| mount.is_at(at))
}

fn is_from_agent(mount: &Mount<'_>) -> bool {
    (mount.file_system, mount.source) == ("tmpfs", SOURCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_mounts_are_known_by_their_source() {
        let table = "60 29 0:51 / /srv/a\\040b rw,nosuid shared:7 - tmpfs tmpfs rw,size=1k\n\
                     61 60 0:52 / /srv/a\\040b rw,nosuid shared:7 - tmpfs ossc rw,size=1k\n\
                     62 29 0:53 / /srv/c rw,nosuid shared:7 - tmpfs tmpfs rw,size=1k\n";
        let found = |at: &str| visible_mount(table, Path::new(at)).map(|mount| is_from_agent(&mount));
        assert_eq!((found("/srv/a b"), found("/srv/c"), found("/srv")), (Some(true), Some(false), None));
        assert!(!is_agent_mount(Path::new("/dev/shm")).unwrap());
    }
}
