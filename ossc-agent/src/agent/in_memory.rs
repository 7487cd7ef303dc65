//! Mounts a tmpfs at the model directory, for a model in memory.
//!
//! A tmpfs that is mounted there already is used as it is. Otherwise the agent mounts one, and unmounts it when the
//! model is no longer needed and no process has a file of it open.
//!
//! The size of the tmpfs is the memory that is available when the agent starts. The load's usual check for free space
//! then also checks that the model fits into memory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::Error;
use super::dependents::{self, END_TIMEOUT};
use ossc_base::ByteSize;
use ossc_modeldir::model_link;
use ossc_sys::file::{FileSystem, create_public_dirs};
use ossc_sys::procfs::fd_path;
use ossc_sys::{memory, tmpfs};

/// One twentieth (5 %) of the total memory stays free for other programs.
const RESERVE_DIVISOR: u64 = 20;
/// The minimum size of the tmpfs in bytes. The size must not be 0, which tmpfs takes to mean no limit.
const MIN_SIZE: u64 = 1 << 20;
/// How long the unmount is retried. It can fail at first, because the keeper (the process that keeps readers blocked
/// while the agent restarts) has files open until it exits.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(3);
const UNMOUNT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A model directory on a tmpfs.
#[derive(Debug)]
pub(super) struct TmpfsModelDir {
    model_dir: PathBuf,
    /// Whether this agent or an earlier agent mounted the tmpfs, as opposed to the user.
    is_agent_mount: bool,
    /// Whether this agent mounted the tmpfs.
    pub(super) is_new_mount: bool,
    /// Whether this agent created the directory.
    is_new_directory: bool,
}

impl TmpfsModelDir {
    /// Mounts a tmpfs at the model directory, unless it is already on one.
    ///
    /// Another user may be able to redirect the path, for example with a symbolic link. In that case the caller passes
    /// the open `directory`, which is then used instead of the path.
    pub(super) fn mount_if_needed(
        model_dir: &Path,
        directory: Option<File>,
        numa_nodes: Option<&str>,
    ) -> Result<Self, Error> {
        // `failed(action)` returns a function for `map_err`, which adds the action and the path to an I/O error.
        let failed = |action| move |source| Error::InMemory { action, path: model_dir.to_owned(), source };
        let is_new_directory = !model_dir.exists();
        let directory = match directory {
            Some(directory) => directory,
            None => {
                create_public_dirs(model_dir, |_| ()).map_err(failed("create"))?;
                File::open(model_dir).map_err(failed("create"))?
            }
        };

        // The link /proc/self/fd/N leads to the open directory, whatever happens to its path. Its target is the
        // canonical path, which errors name from here on.
        let fd_link = fd_path(&directory);
        let model_dir = fs::read_link(&fd_link).map_err(failed("find"))?;
        let failed = |action| {
            let path = model_dir.clone();
            move |source| Error::InMemory { action, path, source }
        };

        let file_system = FileSystem::of(&directory).map_err(failed("examine"))?;
        let is_old_mount = tmpfs::is_agent_mount(&model_dir).map_err(failed("examine"))?;
        if is_old_mount {
            let (used, size) = used_and_size(&model_dir).map_err(failed("examine"))?;
            tracing::info!(
                event = "tmpfs_found",
                model_dir = %model_dir.display(),
                used = %ByteSize(used),
                "reusing the tmpfs that an earlier agent mounted at the model directory"
            );

            // Never shrink the tmpfs, because another agent may be loading into it.
            if let Err(error) = tmpfs::resize(&model_dir, tmpfs_size(used).max(size)) {
                tracing::warn!(
                    event = "tmpfs_resize_failed",
                    model_dir = %model_dir.display(),
                    %error,
                    "cannot resize the tmpfs of the model directory; it keeps its size"
                );
            }
        } else if file_system == FileSystem::Tmpfs {
            tracing::info!(
                event = "tmpfs_found",
                model_dir = %model_dir.display(),
                "the model directory is already on a tmpfs; using it unchanged"
            );
        } else {
            // A mount would hide the directory's files, so refuse a directory that is not empty.
            let has_entries = fs::read_dir(&fd_link).map_err(failed("list"))?.next().is_some();
            if has_entries {
                return Err(Error::DirectoryNotEmpty { path: model_dir });
            }

            let size = tmpfs_size(0);
            let nodes = ossc_sys::numa::Nodes::for_model(numa_nodes);
            let options = tmpfs::mount(&fd_link, size, nodes.as_ref()).map_err(failed("mount a tmpfs at"))?;
            tracing::info!(
                event = "tmpfs_mounted",
                model_dir = %model_dir.display(),
                options,
                "tmpfs mounted at the model directory"
            );

            if !tmpfs::is_visible_to_host(&model_dir).unwrap_or(true) {
                tracing::warn!(
                    event = "tmpfs_invisible",
                    model_dir = %model_dir.display(),
                    "only programs in the agent's mount namespace can see the model; hint: mount a tmpfs at the \
                     model directory before the agent starts"
                );
            }
        }

        let is_new_mount = !is_old_mount && file_system != FileSystem::Tmpfs;
        Ok(Self { model_dir, is_agent_mount: is_old_mount || is_new_mount, is_new_mount, is_new_directory })
    }

    /// The canonical path of the model directory, which leads into the tmpfs.
    pub(super) fn model_dir(&self) -> &Path {
        &self.model_dir
    }

    /// Undoes the mount after a failed start, unless another agent loaded a model into it meanwhile.
    pub(super) fn roll_back(self) {
        if self.is_new_mount
            && ossc_modeldir::recorded_objects(&self.model_dir).is_ok_and(|objects| objects.is_empty())
        {
            let new_directory = self.is_new_directory.then(|| self.model_dir.clone());
            self.unmount_with_retry();
            if let Some(directory) = new_directory {
                // This fails if the directory is not empty, and then the directory should stay.
                fs::remove_dir(directory).ok();
            }
        }
    }

    /// Unmounts the tmpfs when the model is no longer needed, if an agent mounted it.
    pub(super) fn unmount(self) {
        if self.is_agent_mount {
            self.unmount_with_retry();
        }
    }

    fn unmount_with_retry(self) {
        let started = Instant::now();
        let model_dir = self.model_dir.display();
        // Retry for longer while processes of the program remain, because they may be about to exit and close their
        // files.
        let may_retry = || {
            started.elapsed() < UNMOUNT_TIMEOUT
                || (started.elapsed() < END_TIMEOUT && dependents::has_children())
        };

        loop {
            match tmpfs::unmount(&self.model_dir) {
                Ok(()) => {
                    model_link::remove(&self.model_dir);
                    return tracing::info!(
                        event = "tmpfs_unmounted",
                        %model_dir,
                        "unmounted the tmpfs and freed the model's memory"
                    );
                }
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && may_retry() => {
                    thread::sleep(UNMOUNT_RETRY_INTERVAL);
                }
                Err(error) => {
                    return tracing::warn!(
                        event = "tmpfs_unmount_failed",
                        %model_dir,
                        %error,
                        "cannot unmount the tmpfs, so the model stays in memory; hint: `umount` the model directory \
                         when no process uses it"
                    );
                }
            }
        }
    }
}

/// Warns if an earlier agent left its tmpfs at the model directory. A load without `--in-memory` would use that tmpfs
/// as well.
pub(super) fn warn_of_old_mount(model_dir: &Path) {
    // If the directory does not exist yet, nothing is mounted there.
    if tmpfs::is_agent_mount(model_dir).unwrap_or(false) {
        tracing::warn!(
            event = "tmpfs_found",
            model_dir = %model_dir.display(),
            "the model directory is on the tmpfs of an earlier agent, so the model is loaded into memory; hint: to \
             load onto the disk, stop the agent, `umount` the directory and start again"
        );
    }
}

/// Bytes in use on a tmpfs, and its size.
fn used_and_size(model_dir: &Path) -> io::Result<(u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(model_dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    let used = bytes(stat.blocks().saturating_sub(stat.blocks_free()));
    Ok((used, bytes(stat.blocks())))
}

/// The largest size that the available memory allows for a tmpfs that already holds `used` bytes.
fn tmpfs_size(used: u64) -> u64 {
    let meminfo = fs::read_to_string(memory::MEMINFO).unwrap_or_default();
    let limit = memory::cgroup_limit().map(|(_, limit)| limit);
    let size = tmpfs_size_for(&meminfo, used, limit);

    tracing::debug!(
        event = "tmpfs_size_chosen",
        used = %ByteSize(used),
        size = %ByteSize(size),
        "tmpfs size chosen"
    );
    size
}

/// Computes [`tmpfs_size`] from the text of /proc/meminfo and the memory limit of the agent's cgroup.
fn tmpfs_size_for(meminfo: &str, used: u64, cgroup_limit: Option<u64>) -> u64 {
    let field = |name| memory::meminfo_field(meminfo, name).unwrap_or(0);
    let free = field("MemAvailable:").saturating_sub(field("MemTotal:") / RESERVE_DIVISOR);
    // Every byte that the agent writes to the tmpfs counts against the memory limit of the agent's cgroup. So stay
    // below that limit too, with the same reserve.
    let max = cgroup_limit.map_or(u64::MAX, |limit| limit - limit / RESERVE_DIVISOR);
    let allowed = used.saturating_add(free).min(max);
    allowed.max(used).max(MIN_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_size_is_available_memory_less_reserve() {
        const GIB: u64 = 1 << 30;
        let meminfo = format!("MemTotal: {} kB\nMemAvailable: {} kB\n", 100 << 20, 60 << 20);
        for (used, limit, expected) in [
            (0, None, 55 * GIB),
            (30 * GIB, None, 85 * GIB),
            (0, Some(40 * GIB), 38 * GIB),
            (39 * GIB, Some(40 * GIB), 39 * GIB),
        ] {
            assert_eq!(tmpfs_size_for(&meminfo, used, limit), expected, "{used} {limit:?}");
        }
        assert_eq!(tmpfs_size_for("", 0, None), MIN_SIZE);
    }
}
