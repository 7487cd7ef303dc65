//! Keeps a model in memory by mounting a tmpfs at its directory.
//!
//! If the directory is already on a tmpfs, the agent uses that. Otherwise it mounts one, and unmounts it when the
//! model is no longer needed.
//!
//! The tmpfs is sized to the available memory. That way, the download's usual check for free disk space also catches a
//! model that does not fit into memory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::Error;
use super::dependents::{self, END_TIMEOUT};
use ossc_base::ByteSize;
use ossc_modeldir::model_link;
use ossc_sys::file::{FileSystem, modes};
use ossc_sys::procfs::fd_path;
use ossc_sys::{memory, tmpfs};

/// One twentieth (5 %) of the total memory stays free for other programs.
const RESERVE_DIVISOR: u64 = 20;
/// The minimum size of the tmpfs in bytes. The size must not be 0, which tmpfs takes to mean no limit.
const MIN_SIZE: u64 = 1 << 20;
/// How long to retry an unmount. The first attempts may fail because the keeper has not exited yet, and still has
/// files open.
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
        let is_new_directory = !model_dir.exists();
        let directory = match directory {
            Some(directory) => directory,
            None => {
                // We do not need to know which parent directories were created.
                let on_created = |_: &Path| {};
                modes::create_dirs(model_dir, on_created).map_err(io_error("create", model_dir))?;
                File::open(model_dir).map_err(io_error("create", model_dir))?
            }
        };

        // /proc/self/fd/N always leads to the directory that we opened, even if its path is redirected later.
        // Reading that link gives us the canonical path.
        let fd_link = fd_path(&directory);
        let model_dir = fs::read_link(&fd_link).map_err(io_error("find", model_dir))?;

        let file_system = FileSystem::of(&directory).map_err(io_error("examine", &model_dir))?;
        let is_old_mount = tmpfs::is_agent_mount(&model_dir).map_err(io_error("examine", &model_dir))?;
        if is_old_mount {
            let (used, size) = used_and_size(&model_dir).map_err(io_error("examine", &model_dir))?;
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
            let has_entries = fs::read_dir(&fd_link).map_err(io_error("list", &model_dir))?.next().is_some();
            if has_entries {
                return Err(Error::DirectoryNotEmpty { path: model_dir });
            }

            let size = tmpfs_size(0);
            let nodes = ossc_sys::numa::Nodes::for_model(numa_nodes);
            let options = tmpfs::mount(&fd_link, size, nodes.as_ref())
                .map_err(io_error("mount a tmpfs at", &model_dir))?;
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
        // If the agent launched a program, some of its child processes may still have the model open. They should exit
        // soon, so allow the longer `END_TIMEOUT` while any of them is alive.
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

/// Returns a function for `map_err` that adds the failed action and its path to an I/O error.
fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::InMemory { action, path, source }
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
    let reserve = field("MemTotal:") / RESERVE_DIVISOR;
    let free = field("MemAvailable:").saturating_sub(reserve);
    let mut size = used.saturating_add(free);

    // Writes to the tmpfs count against the cgroup's memory limit, so leave 5 % of that limit free as well.
    if let Some(limit) = cgroup_limit {
        size = size.min(limit - limit / RESERVE_DIVISOR);
    }

    // The tmpfs must at least hold its current contents.
    let smallest_size = used.max(MIN_SIZE);
    size.max(smallest_size)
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
