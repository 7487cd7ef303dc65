//! Computes how much disk and memory cached models may use, and how many to evict.
//!
//! A [copy](crate::model_copy) stays after its last pod has gone, until the space is needed. Three limits apply to the
//! copies on one disk, or in memory:
//! - The *budget* is the maximum total size of the copies.
//! - The *reserve* is free space that the driver tries to keep, by evicting unused copies. If evictions do not free
//!   enough, a new copy may use the reserve.
//! - The *floor* is free space that no new copy may use, because the kubelet would begin to evict pods.

use std::path::Path;

use super::Error;
use super::settings::{Budget, Settings};
use ossc_sys::memory::{MEMINFO, meminfo_field};

/// The default floor of a disk whose free space the kubelet watches.
///
/// By default, the kubelet evicts pods when less than 15 % of the disk is free (`imagefs.available`;
/// kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction).
const KUBELET_FLOOR: Budget = Budget::Percent(ossc_load::disk_copy::RESERVE_PERCENT);
/// Percentages of a disk and of the memory that the driver keeps free by evicting unused copies.
const DISK_RESERVE_PERCENT: u64 = 20;
const MEMORY_RESERVE_PERCENT: u64 = 10;
/// Maximum number of unused copies on one disk or in memory, however small they are.
const MAX_UNUSED: usize = 100;

/// The sizes of a disk or of the memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    pub(super) total: u64,
    pub(super) available: u64,
    pub(super) budget: u64,
    /// Bytes that the driver tries to keep free by evicting unused copies. A new copy may use them.
    reserve: u64,
    /// Bytes that must stay free, even if a new copy needs them.
    floor: u64,
}

impl Space {
    pub(super) fn on_disk(folder: &Path, settings: &Settings) -> Result<Self, Error> {
        let total_and_available = |path: &Path| {
            let stat = nix::sys::statvfs::statvfs(path)?;
            Ok([stat.blocks(), stat.blocks_available()]
                .map(|blocks| blocks.saturating_mul(stat.fragment_size())))
        };
        let [total, available] = total_and_available(folder).map_err(Error::io("examine", folder))?;
        let space = Self::new(total, available, settings.disk_budget, DISK_RESERVE_PERCENT);

        // The floor applies only to the two disks that the kubelet watches: the disk with the pods' folders, and the
        // disk with the container images. This container's `/` is an overlay on the disk with the images.
        //
        // Device numbers cannot show whether `folder` is on one of these disks, because an overlay or a btrfs
        // subvolume has its own device number. But all paths on a disk report the same total size, so compare the
        // sizes.
        let watched = [&settings.kubelet_dir.join("pods"), Path::new("/")];
        let is_watched =
            watched.into_iter().any(|path| total_and_available(path).is_ok_and(|[size, _]| size == total));
        if !is_watched {
            return Ok(space);
        }

        let floor = settings.disk_reserve.unwrap_or(KUBELET_FLOOR).of(total);
        Ok(space.with_floor(floor))
    }

    pub(super) fn in_memory(budget: Budget) -> Result<Self, Error> {
        let table = std::fs::read_to_string(MEMINFO).map_err(Error::io("read", MEMINFO))?;
        let field = |name| meminfo_field(&table, name).unwrap_or(0);
        Ok(Self::new(field("MemTotal:"), field("MemAvailable:"), budget, MEMORY_RESERVE_PERCENT))
    }

    fn new(total: u64, available: u64, budget: Budget, reserve_percent: u64) -> Self {
        Self { total, available, budget: budget.of(total), reserve: total / 100 * reserve_percent, floor: 0 }
    }

    /// Sets the floor. The reserve is raised to at least the floor, so that unused copies are evicted before pods are.
    fn with_floor(self, floor: u64) -> Self {
        Self { floor, reserve: self.reserve.max(floor), ..self }
    }

    /// Whether the kubelet is about to evict pods.
    pub(super) fn is_under_pressure(self) -> bool {
        self.available < self.floor
    }

    /// Returns the maximum size of a new copy if all unused copies are evicted.
    ///
    /// `kept` is the total size of the copies in use, and `unused` has the size of each unused copy. `budget_applies`
    /// is false for a model that the driver's Helm chart lists, because such a model may exceed the budget.
    pub(super) fn room(self, kept: u64, unused: &[u64], budget_applies: bool) -> u64 {
        let in_budget = if budget_applies { self.budget.saturating_sub(kept) } else { u64::MAX };
        in_budget.min(self.above_floor(unused))
    }

    /// Whether a new copy of `needed` bytes would fit after evicting all unused copies, but only by using the space
    /// of the floor.
    pub(super) fn is_floor_in_the_way(self, unused: &[u64], needed: u64) -> bool {
        needed > self.above_floor(unused) && needed <= self.available.saturating_add(sum(unused))
    }

    /// The bytes that would be free beyond the floor if all unused copies were evicted.
    fn above_floor(self, unused: &[u64]) -> u64 {
        self.available.saturating_add(sum(unused)).saturating_sub(self.floor)
    }

    /// Returns how many unused copies to evict, so that `needed` more bytes fit the budget and leave the reserve free.
    ///
    /// `unused` has the sizes of the unused copies, in the order of eviction. `kept` is the total size of the copies in
    /// use.
    pub(super) fn evictions(self, kept: u64, unused: &[u64], needed: u64) -> usize {
        let is_enough = |count: &usize| {
            let (evicted, remaining) = unused.split_at(*count);
            let is_within_budget = sum(&[kept, sum(remaining), needed]) <= self.budget;
            let leaves_reserve =
                self.available.saturating_add(sum(evicted)) >= needed.saturating_add(self.reserve);
            is_within_budget && leaves_reserve
        };
        // However much space is free, keep no more than `MAX_UNUSED` unused copies.
        let min_evictions = unused.len().saturating_sub(MAX_UNUSED);
        // Take the smallest count that is enough. If none is enough, evict all unused copies.
        (min_evictions..unused.len()).find(is_enough).unwrap_or(unused.len())
    }
}

/// Adds up sizes without overflow, because a store may report absurd sizes.
pub(super) fn sum(sizes: &[u64]) -> u64 {
    sizes.iter().fold(0, |sum, size| sum.saturating_add(*size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_is_a_size_or_a_share() {
        let parse = |text: &str| Budget::try_from(text.to_owned());
        for text in ["500Gi", "500G", " 500 GiB"] {
            assert_eq!(parse(text), Ok(Budget::Bytes(500 << 30)), "{text}");
        }
        assert_eq!(parse("1.25Ti"), Ok(Budget::Bytes(1280 << 30)));
        assert_eq!(parse("80 %"), Ok(Budget::Percent(80)));
        for text in ["", "101%", "0.8", "-1G", "much"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn no_copy_takes_a_disk_past_the_threshold_of_the_kubelet() {
        let disk = |available| {
            Space::new(1000, available, Budget::Percent(80), 20).with_floor(KUBELET_FLOOR.of(1000))
        };
        for budget_applies in [true, false] {
            assert_eq!(disk(700).room(0, &[], budget_applies), 540);
            assert_eq!(disk(100).room(0, &[200], budget_applies), 140);
        }
        assert!(disk(700).is_floor_in_the_way(&[], 650) && !disk(700).is_floor_in_the_way(&[], 701));
        assert!(disk(159).is_under_pressure() && !disk(160).is_under_pressure());
    }

    #[test]
    fn no_more_copies_go_than_budget_and_reserve_need() {
        let unused = [100, 100, 100];
        for (available, budget, needed, evictions) in [
            (600, 80, 100, 0),
            (600, 50, 100, 0),
            (600, 50, 101, 1),
            (350, 80, 200, 1),
            (100, 80, 0, 1),
            (0, 80, 200, 3),
        ] {
            let space = Space::new(1000, available, Budget::Percent(budget), 20);
            assert_eq!(space.evictions(100, &unused, needed), evictions, "{available} {budget} {needed}");
        }
        let space = Space::new(1000, 600, Budget::Bytes(500), 20);
        assert_eq!((space.room(100, &unused, true), space.room(100, &unused, false)), (400, 900));
        assert_eq!(space.evictions(0, &[0; MAX_UNUSED + 3], 0), 3);
    }
}
