//! Finds out from the node's mount tables which pods use a model.
//!
//! A pod gets a [copy](crate::model_copy) as a volume, which is a mount at the volume's target path:
//!
//! ```text
//! /var/lib/kubelet/pods/POD_ID/volumes/kubernetes.io~csi/VOLUME/mount
//! ```
//!
//! A container can also bypass the driver, and mount the copy by its path on the host. The driver must not delete a
//! copy that is mounted in either way.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use super::Error;
use ossc_sys::procfs::{self, Mount, mount_id_in_table, parse_mounts};

/// A snapshot of mount tables, from which the users of a copy can be found.
pub(super) struct Usage {
    /// The driver's own mount table. It lists the volumes of all pods, and also the mounts of parts of a volume
    /// (`subPath` in a pod's specification).
    own: String,
    /// The mount tables of other mount namespaces. Only these tables show the containers that mount a copy by a host
    /// path.
    others: Vec<String>,
}

/// The users of a copy.
#[derive(Debug, Default)]
pub(super) struct Users {
    /// Number of pods that mount the copy or a part of it. If no volume mounts the copy, this is the number of
    /// containers that mount it by a host path.
    pub(super) pods: usize,
    /// Target paths of the volumes that mount the copy.
    pub(super) volumes: BTreeSet<PathBuf>,
}

impl Usage {
    /// Reads the driver's own mount table, which shows the driver's volumes.
    pub(super) fn from_volume_mounts() -> Result<Self, Error> {
        Ok(Self {
            own: procfs::own_mount_table().map_err(Error::io("read", "the mount table"))?,
            others: Vec::new(),
        })
    }

    /// Reads the mount tables of all processes of the node.
    pub(super) fn from_node_mounts() -> Result<Self, Error> {
        let mut usage = Self::from_volume_mounts()?;
        let mut seen = BTreeSet::new();

        for pid in procfs::process_ids().map_err(Error::io("list", "/proc"))? {
            // Many processes share a mount namespace, so use the namespace's name to read each table only once.
            // Reading the name needs more privileges than reading the table. If the name is not readable, read the
            // table anyway. If the process has exited, both reads fail and it is skipped.
            let name = fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
            let was_seen = name.as_ref().is_some_and(|name| seen.contains(name));
            if !was_seen && let Ok(table) = procfs::mount_table_of(pid) {
                usage.others.push(table);
                if let Some(name) = name {
                    seen.insert(name);
                }
            }
        }
        Ok(usage)
    }

    pub(super) fn is_mount_point(&self, path: &Path) -> bool {
        parse_mounts(&self.own).any(|mount| mount.is_at(path))
    }

    /// Finds the users of the copy in `directory`. A directory that does not exist has no users.
    pub(super) fn users(&self, directory: &Path) -> Result<Users, Error> {
        // Find the id of the mount that contains the directory.
        let id = match File::open(directory).and_then(|directory| mount_id_in_table(directory.as_fd())) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            result => result.map_err(Error::io("find the pods of", directory))?,
        };
        let Some(id) = id else { return Ok(Users::default()) };

        // A mount table writes a space as `\040`.
        Ok(self.find(id, &directory.to_string_lossy().replace(' ', "\\040")))
    }

    /// Finds the users of `directory`. `id` is the mount that contains the directory, and the path is escaped as in a
    /// mount table.
    fn find(&self, id: u32, directory: &str) -> Users {
        let Some(parent_mount) = parse_mounts(&self.own).find(|mount| mount.id == id) else {
            return Users::default();
        };
        let Ok(path_in_mount) = Path::new(directory).strip_prefix(parent_mount.mount_point) else {
            return Users::default();
        };
        // The directory's path within its file system. A bind mount of the directory shows this path as its root.
        let root = Path::new(parent_mount.root).join(path_in_mount);

        // A copy in memory is a tmpfs that is mounted at `directory`. That mount is the copy itself, and not a user. It
        // also appears in other mount namespaces, where a symbolic link may give it another path. So compare only the
        // last component of the mount point.
        let is_itself = |mount: &Mount<'_>| {
            path_in_mount.is_empty() && Path::new(mount.mount_point).ends_with(last_component(directory))
        };
        // A mount uses the copy if it is a bind mount of the directory or of a path below it, or if it is an overlay
        // whose source is in the directory.
        let uses_copy = |mount: &Mount<'_>| {
            let is_bind_mount = mount.device == parent_mount.device
                && Path::new(mount.root).starts_with(&root)
                && !is_itself(mount);
            is_bind_mount
                || (mount.file_system == "overlay" && Path::new(mount.source).starts_with(directory))
        };

        let paths: Vec<_> =
            parse_mounts(&self.own).filter(uses_copy).map(|mount| mount.mount_point).collect();
        let pods: BTreeSet<_> = paths.iter().map(|path| pod_of(path)).collect();
        // The target path of a volume ends in `/mount`. The copy is mounted either there, or at a subfolder named
        // `..data`.
        let targets =
            paths.iter().map(|path| path.trim_end_matches("/..data")).filter(|path| path.ends_with("/mount"));
        let count_containers =
            || self.others.iter().filter(|table| parse_mounts(table).any(|mount| uses_copy(&mount))).count();

        Users {
            pods: if pods.is_empty() { count_containers() } else { pods.len() },
            volumes: targets.map(|path| path.replace("\\040", " ").into()).collect(),
        }
    }
}

fn last_component(directory: &str) -> &str {
    directory.rsplit('/').next().unwrap_or(directory)
}

/// Returns the folder of the pod that a mount belongs to, such as `/var/lib/kubelet/pods/POD_ID`.
fn pod_of(mount_point: &str) -> &str {
    // `/volume` matches both `/volumes` and `/volume-subpaths`, the two folders in which a pod has mounts.
    mount_point.rsplit_once("/volume").map_or(mount_point, |(pod, _)| pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_and_host_paths_count_but_not_the_folder_above() {
        let own = "1 0 8:1 /data/models /models rw - ext4 d rw\n\
                   2 1 0:50 / /models/m.memory rw - tmpfs ossc rw\n\
                   3 0 8:1 /data/models/.copies/a/files /k/pods/p1/volumes/csi/m/mount ro - ext4 d rw\n\
                   4 0 8:1 /data/models/.copies/a/files/x /k/pods/p1/volume-subpaths/m/c/0 ro - ext4 d rw\n\
                   5 0 8:1 /data/models/.copies/a/files /k/pods/p2/volumes/csi/m/mount/..data ro - ext4 d rw\n\
                   6 0 8:1 /data/models/.copies/bb/files /k/pods/p3/volumes/csi/m/mount ro - ext4 d rw\n\
                   11 0 0:51 / /k/pods/p4/volumes/csi/m/mount ro - overlay /models/.copies/a/files ro\n";
        let host = "7 0 8:1 / / rw - ext4 d rw\n8 7 0:50 / /data/models/m.memory rw - tmpfs ossc rw\n";
        let container =
            "9 0 8:1 /data/models/old /model ro - ext4 d rw\n10 0 0:50 / /other ro - tmpfs ossc rw\n";
        let tables = |tables: &[&str]| Usage {
            own: own.to_owned(),
            others: tables.iter().map(|&it| it.to_owned()).collect(),
        };
        let (without, with) = (tables(&[host]), tables(&[host, container]));
        let Users { pods, volumes } = with.find(1, "/models/.copies/a");
        assert_eq!((pods, with.find(1, "/models/.copies/b").pods), (3, 0));
        assert_eq!(volumes, [1, 2, 4].map(|pod| format!("/k/pods/p{pod}/volumes/csi/m/mount").into()).into());
        assert_eq!((without.find(1, "/models/old").pods, with.find(1, "/models/old").pods), (0, 1));
        assert_eq!((without.find(2, "/models/m.memory").pods, with.find(2, "/models/m.memory").pods), (0, 1));
    }
}
