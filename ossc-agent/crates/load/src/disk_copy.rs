//! Decides whether to copy a model from memory to disk, and remembers slow disks.
//!
//! A model that is loaded into memory is gone when its program ends. A copy on the disk spares later loads the
//! download, so the copy is made whenever it fits. A Kubernetes pod has a stricter rule, because the kubelet evicts
//! pods when the disk is nearly full.
//!
//! If writing the copy was slower than the download, a marker file records that. A later load then fetches the model
//! again instead of reading it from the slow disk (see `memory_load`).

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ossc_modeldir::{ModelFiles, STATE_DIR};
use ossc_spec::CopyRule;
use ossc_sys::file::{FileSystem, FreeSpace, ignore_missing};

/// The percentage of a disk that the copy must leave free in a pod. The kubelet evicts pods below 15 %
/// (`imagefs.available` in Kubernetes' "Node-pressure Eviction").
pub const RESERVE_PERCENT: u64 = 16;
/// The name of the empty marker file in the state directory. The file exists if the copy was slower than the download.
const SLOW_DISK: &str = "slow-disk";
/// The minimum size of a transfer whose speed is compared. The duration of a smaller transfer says more about latency
/// than about speed.
const MIN_SAMPLE_BYTES: u64 = 32 << 20;
/// How much longer than the download the copy must take before the disk counts as slow. Saving less time is not worth
/// downloading the model again.
const MIN_DELAY: Duration = Duration::from_secs(1);

/// Why a model is not copied to its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoCopy {
    /// The settings forbid a copy.
    #[error("gets no copy")]
    Declined,
    /// The directory is in the pod's writable layer. The kubelet counts that layer against `ephemeral-storage`, and a
    /// restart of the container empties it.
    #[error("gets no copy in the pod's writable layer; hint: mount a volume there to keep a copy")]
    WritableLayer,
    /// The copy would leave less than [`RESERVE_PERCENT`] of the disk free.
    #[error(
        "has no room for a copy that leaves {RESERVE_PERCENT} % of the disk free; \
         hint: use --disk-copy on to fill that space too"
    )]
    Reserve,
    /// The copy would take the cache past its budget.
    #[error("has no room for a copy within OSSC_CACHE_SIZE")]
    Budget,
    /// The copy does not fit on the disk.
    #[error("has no room for a copy")]
    NoRoom,
}

/// Bytes that the files still lack.
pub(crate) fn missing_bytes(stored: &ModelFiles) -> u64 {
    stored.files().iter().map(|file| file.size() - file.ready().bytes()).sum()
}

/// Checks that `rule` permits a copy, and that the disk has room for it.
///
/// `stored` is the copy on the disk, which may already have some of its bytes. `replaced_bytes` is the size of an
/// earlier version that will be removed. That space counts as free.
pub(crate) fn check(rule: CopyRule, stored: &ModelFiles, replaced_bytes: u64) -> Result<(), NoCopy> {
    let missing = missing_bytes(stored);
    if missing == 0 {
        return Ok(());
    }

    let folder = File::open(stored.model_dir()).ok();
    // The writable layer of a container is an overlay file system.
    let is_overlay = || {
        let file_system = folder.as_ref().and_then(|folder| FileSystem::of(folder).ok());
        file_system.is_some_and(|file_system| file_system.name() == "overlayfs")
    };

    // If the free space is unknown, assume that the copy fits.
    let space = folder.as_ref().and_then(|folder| FreeSpace::of(folder).ok());
    let free = space.and_then(|space| space.bytes).unwrap_or(u64::MAX).saturating_add(replaced_bytes);
    let reserve = space.map_or(0, |space| space.total / 100 * RESERVE_PERCENT);

    match rule {
        CopyRule::Never => Err(NoCopy::Declined),
        CopyRule::OverBudget(_) => Err(NoCopy::Budget),
        _ if missing > free => Err(NoCopy::NoRoom),
        CopyRule::InPod if is_overlay() => Err(NoCopy::WritableLayer),
        CopyRule::InPod if free - missing < reserve => Err(NoCopy::Reserve),
        _ => Ok(()),
    }
}

/// The size and duration of a transfer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Transfer {
    pub(crate) bytes: u64,
    pub(crate) time: Duration,
}

/// Whether the network would have delivered the copied bytes clearly sooner than the disk stored them. `None` if the
/// transfers are too small.
fn is_copy_slower(copy: Transfer, download: Transfer) -> Option<bool> {
    if copy.bytes.min(download.bytes) < MIN_SAMPLE_BYTES {
        return None;
    }

    // How long the download would have taken for as many bytes as were copied.
    let download_seconds = download.time.as_secs_f64() * copy.bytes as f64 / download.bytes as f64;
    // Allow for 10 % and `MIN_DELAY` on top of that time.
    Some(copy.time.saturating_sub(MIN_DELAY).as_secs_f64() > download_seconds * 1.1)
}

/// The file whose existence marks the disk of a model directory as slow.
pub(crate) fn record_path(model_dir: &Path) -> PathBuf {
    model_dir.join(STATE_DIR).join(SLOW_DISK)
}

/// Records whether the copy was slower than the download. Without such a record, a later load simply reads the disk.
pub(crate) fn record_speed(model_dir: &Path, copy: Transfer, download: Transfer) {
    let Some(is_slow) = is_copy_slower(copy, download) else { return };

    // The record only affects the speed of later starts, so errors are ignored.
    if is_slow {
        File::create_new(record_path(model_dir)).ok();
    } else {
        ignore_missing(fs::remove_file(record_path(model_dir))).ok();
    }
}

/// Whether the last copy into this directory was slower than its download.
pub(crate) fn is_slow(model_dir: &Path) -> bool {
    record_path(model_dir).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_if_the_link_would_save_a_tenth_and_a_second() {
        let transfer =
            |(mib, seconds): (u64, u64)| Transfer { bytes: mib << 20, time: Duration::from_secs(seconds) };
        for (copy, download, expected) in [
            ((1000, 60), (1000, 10), Some(true)),
            ((1000, 105), (1000, 100), Some(false)),
            ((1000, 1), (1000, 0), Some(false)),
            // A part of the download was in the copy already.
            ((1000, 60), (100, 10), Some(false)),
            ((31, 60), (1000, 10), None),
        ] {
            assert_eq!(is_copy_slower(transfer(copy), transfer(download)), expected, "{copy:?} {download:?}");
        }
    }
}
