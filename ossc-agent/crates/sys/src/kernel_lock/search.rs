//! Searches the machine for a model directory, by device and inode number.
//!
//! A kernel lock can outlive its directory. Before such a leftover is removed, this search checks that nobody can
//! still reach the files. Otherwise a program could read zeros in place of the missing bytes.
//!
//! The lock records only the device and the inode number of its directory. No system call finds an inode by its number
//! on all file systems. So the search walks all mounts of the device, in the mount namespaces of all processes
//! (proc_pid_root(5)).

use std::collections::{HashSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::sys::stat::{major, makedev};

use crate::procfs;

/// Identifies a directory across all mount namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryId {
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
}

impl DirectoryId {
    /// The directory at a path.
    ///
    /// # Errors
    /// As for stat(2).
    pub fn of(path: &Path) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        Ok(Self { device: metadata.dev(), inode: metadata.ino() })
    }

    /// Whether this directory is gone, so that its kernel lock protects nothing.
    ///
    /// No process may be able to reach the directory. In addition, no process may hold a file open that a kernel lock
    /// still protects on this device.
    ///
    /// Inode numbers are reused, so an unrelated directory may have the same number. A directory therefore counts as
    /// this one only if it also contains an entry named `marker`.
    ///
    /// # Errors
    /// This process cannot see all other processes, or the deadline has passed.
    pub fn is_gone(self, marker: &str, deadline: Instant) -> io::Result<bool> {
        if !procfs::is_initial_pid_namespace() {
            return Err(io::Error::other("this pid namespace hides processes"));
        }

        // The subtrees that were searched, as pairs of a device and the root of a mount. Many namespaces show the same
        // subtree, which is searched only once.
        let mut walked = HashSet::new();
        // Whether any mount of the directory's device was found.
        let mut is_mounted = false;
        for thread in one_thread_of_each_view()? {
            let root = PathBuf::from(format!("/proc/{thread}/root"));
            // A thread that has exited has no mount table, and is skipped.
            let table = procfs::mount_table_of(thread).unwrap_or_default();
            let below_root = |point: &str| root.join(unescape(point.trim_start_matches('/')));
            let mount_points: HashSet<_> =
                procfs::parse_mounts(&table).map(|mount| below_root(mount.mount_point)).collect();

            for mount in procfs::parse_mounts(&table) {
                let is_device = makedev(mount.device.0.into(), mount.device.1.into()) == self.device;
                // Each btrfs subvolume uses its own anonymous device (major number 0), which no mount table shows.
                let may_be_subvolume = mount.file_system == "btrfs" && major(self.device) == 0;
                let subtree = (mount.device, mount.root.to_owned());
                let may_contain_directory = is_device || may_be_subvolume;
                if !may_contain_directory || walked.contains(&subtree) {
                    continue;
                }

                is_mounted |= is_device;
                if self.is_in_mount(below_root(mount.mount_point), &mount_points, marker, deadline)? {
                    return Ok(false);
                }

                // Check that the thread still exists. If it has exited, the paths below its root have vanished, so the
                // search ended early and proves nothing.
                fs::read_link(&root)?;
                walked.insert(subtree);
            }
        }

        Ok(!self.has_refused_open_file(is_mounted)?)
    }

    /// Searches the mount at `top` for this directory, without entering the other mounts at `mount_points`.
    fn is_in_mount(
        self,
        top: PathBuf,
        mount_points: &HashSet<PathBuf>,
        marker: &str,
        deadline: Instant,
    ) -> io::Result<bool> {
        let mut queue = VecDeque::from([top]);
        while let Some(directory) = queue.pop_front() {
            if Instant::now() > deadline {
                return Err(ErrorKind::TimedOut.into());
            }

            let is_same_directory = unless_gone(Self::of(&directory))? == Some(self);
            if is_same_directory && directory.join(marker).try_exists()? {
                return Ok(true);
            }

            for entry in unless_gone(fs::read_dir(&directory))?.into_iter().flatten() {
                let Some(entry) = unless_gone(entry)? else { break };
                let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if is_directory && !mount_points.contains(&entry.path()) {
                    queue.push_back(entry.path());
                }
            }
        }
        Ok(false)
    }

    /// Whether another process holds a protected file of this device open, although the file no longer has a path.
    ///
    /// A file is recognized as protected by reopening it, which a kernel lock refuses with EIO. `is_mounted` says
    /// whether the device is mounted anywhere. If it is not, none of its files has a path.
    fn has_refused_open_file(self, is_mounted: bool) -> io::Result<bool> {
        let is_refused = |descriptor: &Path| -> io::Result<bool> {
            let target = fs::read_link(descriptor)?;
            // The kernel appends ` (deleted)` to the path of an unlinked file. A target that is not an absolute path is
            // a pipe, a socket or the like.
            let has_path = is_mounted && !target.as_os_str().as_encoded_bytes().ends_with(b" (deleted)");
            if has_path || !target.is_absolute() {
                return Ok(false);
            }

            let metadata = fs::metadata(descriptor)?;
            let open = || File::options().read(true).custom_flags(libc::O_NONBLOCK).open(descriptor);
            Ok(metadata.dev() == self.device
                && metadata.is_file()
                && open().is_err_and(|error| error.raw_os_error() == Some(libc::EIO)))
        };

        for pid in procfs::process_ids()?.into_iter().filter(|pid| *pid != std::process::id()) {
            let descriptors = unless_gone(fs::read_dir(format!("/proc/{pid}/fd")))?.into_iter().flatten();
            // A descriptor that cannot be examined, for example because it was just closed, does not count.
            if descriptors.flatten().any(|descriptor| is_refused(&descriptor.path()).unwrap_or(false)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns one thread for each *view* of the file system, in the order in which /proc lists them.
///
/// A view is a mount namespace together with a root directory. Threads with the same view see the same files.
fn one_thread_of_each_view() -> io::Result<Vec<u32>> {
    let mut views = HashSet::new();
    let mut threads = Vec::new();
    for pid in procfs::process_ids()? {
        for thread in procfs::thread_ids(pid).unwrap_or_default() {
            let link = |name| unless_gone(fs::read_link(format!("/proc/{thread}/{name}")));
            let namespace = link("ns/mnt")?;
            let root = link("root")?;
            let Some(view) = namespace.zip(root) else { continue };

            let is_new = views.insert(view);
            if is_new {
                threads.push(thread);
            }
        }
    }

    // If process 1 is missing, the list is incomplete: `ProtectProc=` of systemd and the mount option `hidepid=` hide
    // processes.
    if threads.first() == Some(&1) { Ok(threads) } else { Err(io::Error::other("/proc hides processes")) }
}

/// Turns an error into `None` if the file or process has disappeared. Does the same if the path is too long or is not a
/// directory.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename
            ) || error.raw_os_error() == Some(libc::ESRCH) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Decodes the octal escapes in a path from a mount table (`seq_path_root`, fs/seq_file.c).
///
/// The backslash is decoded last, so that a decoded backslash cannot begin another escape.
fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_directory_is_found_under_any_name_while_it_has_the_marker() {
        let top = tempfile::tempdir().unwrap();
        let (first, second) = (top.path().join("model"), top.path().join("a/b"));
        fs::create_dir_all(first.join("marker")).unwrap();
        fs::create_dir(top.path().join("a")).unwrap();
        let id = DirectoryId::of(&first).unwrap();
        let later = Instant::now() + Duration::from_secs(600);
        let search = |mount_points: &[PathBuf], deadline| {
            id.is_in_mount(top.path().to_owned(), &mount_points.iter().cloned().collect(), "marker", deadline)
        };
        fs::rename(first, &second).unwrap();
        assert!(search(&[], later).unwrap());
        assert!(!search(&[top.path().join("a")], later).unwrap(), "another mount is not entered");
        let earlier = Instant::now().checked_sub(Duration::from_millis(1)).unwrap();
        assert_eq!(search(&[], earlier).unwrap_err().kind(), ErrorKind::TimedOut);
        fs::remove_dir(second.join("marker")).unwrap();
        assert!(!search(&[], later).unwrap());
    }
}
