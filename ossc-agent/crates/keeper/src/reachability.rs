//! Decides whether a program may still open an incomplete file that was hidden.
//!
//! If no agent takes over, the keeper hides the incomplete files. Each then keeps only a name in ossc's state
//! directory.
//!
//! A program can still open a hidden file through a hard link, or through a bind mount of the file itself. Once the
//! group is closed, such a program would read zeros in place of the missing bytes. So the module `files` first checks
//! for both ways, and truncates every file that may be reachable. The other files keep their bytes for a later agent.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::stat::fstat;

use ossc_modeldir::INCOMING_DIR;
use ossc_sys::file::has_hole;
use ossc_sys::procfs;

/// Suffix of the path that /proc/PID/fd shows for a file whose name was removed.
const DELETED_SUFFIX: &str = " (deleted)";
/// Prefix of the names of ossc's own processes, such as `ossc-agent`.
const OWN_PROCESSES: &str = "ossc-";

/// A way in which a program may still reach a file, other than by its hidden name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// The file was deleted. No agent can continue its download, so it can be truncated without checking whether it
    /// is mounted.
    Deleted,
    /// The file has a hard link.
    Linked,
    /// The file is bind-mounted.
    Mounted,
    /// The file may be bind-mounted, because this process cannot see the mounts of its readers.
    Unknown,
}

impl Reach {
    /// A description for the log.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Deleted => "it was deleted",
            Self::Linked => "it has a hard link",
            Self::Mounted => "it is bind-mounted",
            Self::Unknown => "it may be bind-mounted in another container",
        }
    }
}

/// Where the programs that read the model may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readers {
    InThisContainer,
    Anywhere,
}

/// Examines how files can be reached. It reads the mount tables only once, so use a new value for each round of checks.
pub(super) struct Reachability {
    readers: Readers,
    /// The mount tables, which are read on first use. `None` if the mount tables of some readers are not visible.
    mount_tables: OnceCell<Option<BTreeSet<String>>>,
}

impl Reachability {
    pub(super) fn new(readers: Readers) -> Self {
        Self { readers, mount_tables: OnceCell::new() }
    }

    /// Returns a way in which the file might be opened besides its hidden name, or `None` if there is no such way.
    pub(super) fn other_way(&self, file: &OwnedFd) -> io::Result<Option<Reach>> {
        let path = procfs::fd_path(file).read_link()?;
        let is_removed = path.to_string_lossy().ends_with(DELETED_SUFFIX);
        match fstat(file)?.st_nlink {
            0 => return Ok(Some(Reach::Deleted)),
            // The only link is the hidden name. That is not so if the opened name was removed: the remaining link is
            // then somebody's hard link, which the next arm reports.
            1 if !is_removed => {}
            _ => return Ok(Some(Reach::Linked)),
        }

        // Read the mount tables only if they include those of all possible readers.
        let tables = self.mount_tables.get_or_init(|| self.sees_readers().then(mount_tables));
        match tables {
            Some(tables) if is_mounted(&path, tables) => Ok(Some(Reach::Mounted)),
            Some(_) => Ok(None),
            None => Ok(Some(Reach::Unknown)),
        }
    }

    /// Whether /proc shows all processes that may have mounted a file.
    ///
    /// In the host's pid namespace, /proc shows all processes. In another pid namespace, the answer depends on
    /// process 1. If that process belongs to ossc, the container runs only ossc, and the readers are elsewhere. If it
    /// is another program, such as an init system or a shell, the readers are assumed to be in this namespace, unless
    /// readers may be outside of it.
    fn sees_readers(&self) -> bool {
        // If even process 1 is not visible, then the mount option `hidepid=` hides the processes of other users.
        let Ok(init_name) = procfs::name_of(1) else { return false };

        let is_namespace_of_other_program = !init_name.starts_with(OWN_PROCESSES);
        let readers_share_namespace =
            is_namespace_of_other_program && self.readers == Readers::InThisContainer;
        procfs::is_initial_pid_namespace() || readers_share_namespace
    }
}

/// Whether an agent completed the file, but died before it told its keeper.
///
/// Call this function only after the incomplete files have been hidden. It assumes that a file which is still visible
/// in the model directory is complete, unless the file has holes.
pub(super) fn is_complete(file: &OwnedFd) -> io::Result<bool> {
    let path = procfs::fd_path(file).read_link()?;
    let is_removed = path.to_string_lossy().ends_with(DELETED_SUFFIX);
    let is_outside_hidden_folder = path.parent().is_some_and(|folder| !folder.ends_with(INCOMING_DIR));
    let is_visible = !is_removed && is_outside_hidden_folder;

    // Another program may have renamed an incomplete file, which is then still visible. So check for holes too.
    Ok(is_visible && !has_hole(&File::from(file.try_clone()?))?)
}

/// Returns the mount tables of all visible processes, without duplicates.
fn mount_tables() -> BTreeSet<String> {
    let processes = procfs::process_ids().unwrap_or_default().into_iter();
    processes.filter_map(|pid| procfs::mount_table_of(pid).ok()).collect()
}

/// Whether the file is the root of a mount, which means that it is bind-mounted.
///
/// For a bind mount, a mount table shows the path of the mounted file relative to the root of its file system. That
/// path may differ from `path`. But the last three components are the same in every path of the file: the state
/// directory, a folder, and a name derived from the object's name. So only these components are compared. The
/// comparison also matches if the same object is mounted from another model directory. The only harm is that this
/// file is then truncated and downloaded again.
fn is_mounted(path: &Path, tables: &BTreeSet<String>) -> bool {
    let last_components: Vec<_> = path.iter().rev().take(3).collect();
    let mut roots =
        tables.iter().flat_map(|table| procfs::parse_mounts(table)).map(|mount| Path::new(mount.root));
    roots.any(|root| root.iter().rev().take(3).eq(last_components.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn links_and_removed_names_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("f"), dir.path().join("g"));
        let file = OwnedFd::from(File::create(&path).unwrap());
        let way = || Reachability::new(Readers::InThisContainer).other_way(&file).unwrap();
        assert_eq!(way(), None);
        fs::hard_link(&path, &link).unwrap();
        assert_eq!(way(), Some(Reach::Linked));
        fs::remove_file(&link).unwrap();
        assert_eq!(way(), None);
        fs::hard_link(&path, &link).unwrap();
        fs::remove_file(&path).unwrap();
        assert_eq!(way(), Some(Reach::Linked));
        fs::remove_file(&link).unwrap();
        assert_eq!(way(), Some(Reach::Deleted));
    }

    #[test]
    fn only_a_visible_file_without_holes_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (visible, hidden) = (dir.path().join("f"), dir.path().join(INCOMING_DIR).join("f"));
        fs::create_dir(dir.path().join(INCOMING_DIR)).unwrap();
        fs::write(&hidden, "model").unwrap();
        let file = File::options().write(true).open(&hidden).unwrap();
        let check = || is_complete(&file.try_clone().unwrap().into()).unwrap();
        assert!(!check());
        fs::rename(&hidden, &visible).unwrap();
        assert!(check());
        file.set_len(1 << 24).unwrap();
        assert!(!check());
    }

    #[test]
    fn mounts_are_known_by_the_end_of_their_root() {
        let path = Path::new("/srv/model/.ossc/incoming/0badcafe");
        for (root, expected) in [
            ("/model/.ossc/incoming/0badcafe", true),
            ("/.ossc/incoming/0badcafe", true),
            ("/model/.ossc/incoming/0badcaff", false),
            ("/model/.ossc/incoming", false),
            ("/", false),
        ] {
            let line =
                format!("61 29 8:1 / / rw - ext4 /dev/a rw\n62 29 8:1 {root} /mnt/f rw - ext4 /dev/a rw\n");
            assert_eq!(is_mounted(path, &BTreeSet::from([line])), expected, "{root}");
        }
    }
}
