//! Measures how much disk and memory the copies of models may use.
//!
//! A [copy](crate::model_copy) stays after its last pod has gone, until the space is needed. [`Space`] computes how
//! many copies must go. This module gives it the sizes and limits of a node.

use std::path::Path;

use super::Error;
use super::settings::Settings;
use ossc_config::Budget;
use ossc_sys::memory::{MEMINFO, meminfo_field};
use ossc_url_cache::space::{KUBELET_FLOOR, NODE_RESERVE, Space};

/// The share of the memory that the driver keeps free by evicting unused copies.
const MEMORY_RESERVE: Budget = Budget::Percent(10);
/// Maximum number of unused copies on one disk or in memory, however small they are.
const MAX_UNUSED: usize = 100;

pub(super) fn on_disk(folder: &Path, settings: &Settings) -> Result<Space, Error> {
    let total_and_available = |path: &Path| {
        let stat = nix::sys::statvfs::statvfs(path)?;
        Ok([stat.blocks(), stat.blocks_available()].map(|blocks| blocks.saturating_mul(stat.fragment_size())))
    };
    let [total, available] = total_and_available(folder).map_err(Error::io("examine", folder))?;
    let space = Space::new(total, available, settings.disk_budget);
    let space = space.with_reserve(NODE_RESERVE).with_max_unused(MAX_UNUSED);

    // The floor applies only to the two disks that the kubelet watches: the disk with the pods' folders, and the disk
    // with the container images. This container's `/` is an overlay on the disk with the images.
    //
    // Device numbers cannot show whether `folder` is on one of these disks, because an overlay or a btrfs subvolume has
    // its own device number. But all paths on a disk report the same total size, so compare the sizes.
    let watched = [&settings.kubelet_dir.join("pods"), Path::new("/")];
    let is_watched =
        watched.into_iter().any(|path| total_and_available(path).is_ok_and(|[size, _]| size == total));
    if !is_watched {
        return Ok(space);
    }
    Ok(space.with_floor(settings.disk_reserve.unwrap_or(KUBELET_FLOOR)))
}

pub(super) fn in_memory(budget: Budget) -> Result<Space, Error> {
    let table = std::fs::read_to_string(MEMINFO).map_err(Error::io("read", MEMINFO))?;
    let field = |name| meminfo_field(&table, name).unwrap_or(0);

    let space = Space::new(field("MemTotal:"), field("MemAvailable:"), budget);
    Ok(space.with_reserve(MEMORY_RESERVE).with_max_unused(MAX_UNUSED))
}
