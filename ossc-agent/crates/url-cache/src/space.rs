//! Computes how many unused models must go so that a new one fits.
//!
//! The cache of URLs and the CSI driver share this arithmetic, which does no I/O. Three limits apply to the models on one
//! disk, or in memory:
//! - The *budget* is the maximum total size of the models.
//! - The *reserve* is free space that evictions try to keep. If they do not free enough, a new model may use it.
//! - The *floor* is free space that no new model may use, because the kubelet would begin to evict pods.

use ossc_config::Budget;

/// The floor of a disk whose free space the kubelet watches.
pub const KUBELET_FLOOR: Budget = Budget::Percent(ossc_load::disk_copy::RESERVE_PERCENT);
/// The reserve of a disk on a Kubernetes node.
pub const NODE_RESERVE: Budget = Budget::Percent(20);

/// The sizes of a disk or of the memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// The size of the disk or the memory.
    pub total: u64,
    /// What is free.
    pub available: u64,
    /// The maximum total size of the models.
    pub budget: u64,
    reserve: u64,
    floor: u64,
    max_unused: usize,
}

impl Space {
    /// A space without a reserve or a floor.
    #[must_use]
    pub fn new(total: u64, available: u64, budget: Budget) -> Self {
        Self { total, available, budget: budget.of(total), reserve: 0, floor: 0, max_unused: usize::MAX }
    }

    /// Sets the reserve.
    #[must_use]
    pub fn with_reserve(self, reserve: Budget) -> Self {
        Self { reserve: reserve.of(self.total), ..self }
    }

    /// Sets the floor. The reserve is raised to at least the floor, so that unused models are evicted before pods are.
    #[must_use]
    pub fn with_floor(self, floor: Budget) -> Self {
        let floor = floor.of(self.total);
        Self { floor, reserve: self.reserve.max(floor), ..self }
    }

    /// Limits the number of unused models, however small they are.
    #[must_use]
    pub fn with_max_unused(self, max_unused: usize) -> Self {
        Self { max_unused, ..self }
    }

    /// Whether the kubelet is about to evict pods.
    #[must_use]
    pub fn is_under_pressure(self) -> bool {
        self.available < self.floor
    }

    /// Returns the maximum size of a new model if all unused models are evicted.
    ///
    /// `kept` is the total size of the models that must stay, and `unused` has the size of each other model.
    /// `budget_applies` is false for a model that may exceed the budget.
    #[must_use]
    pub fn room(self, kept: u64, unused: &[u64], budget_applies: bool) -> u64 {
        let in_budget = if budget_applies { self.budget.saturating_sub(kept) } else { u64::MAX };
        in_budget.min(self.above_floor(unused))
    }

    /// Whether a new model of `needed` bytes would fit after evicting all unused models, but only by using the space
    /// of the floor.
    #[must_use]
    pub fn is_floor_in_the_way(self, unused: &[u64], needed: u64) -> bool {
        needed > self.above_floor(unused) && needed <= self.available.saturating_add(sum(unused))
    }

    /// The bytes that would be free beyond the floor if all unused models were evicted.
    fn above_floor(self, unused: &[u64]) -> u64 {
        self.available.saturating_add(sum(unused)).saturating_sub(self.floor)
    }

    /// The bytes to free, so that `needed` more fit the budget beside the `used` ones, and leave the reserve free.
    #[must_use]
    pub fn shortfall(self, used: u64, needed: u64) -> u64 {
        let beyond_budget = used.saturating_add(needed).saturating_sub(self.budget);
        let within_reserve = needed.saturating_add(self.reserve).saturating_sub(self.available);
        beyond_budget.max(within_reserve)
    }

    /// Returns how many unused models to evict for the [shortfall](Self::shortfall): all, if they do not cover it.
    ///
    /// `unused` has the sizes of the unused models, in the order of eviction. `kept` is the total size of the others.
    #[must_use]
    pub fn evictions(self, kept: u64, unused: &[u64], needed: u64) -> usize {
        let mut shortfall = self.shortfall(kept.saturating_add(sum(unused)), needed);
        let mut count = 0;
        for size in unused {
            if shortfall == 0 {
                break;
            }
            shortfall = shortfall.saturating_sub(*size);
            count += 1;
        }
        count.max(unused.len().saturating_sub(self.max_unused))
    }
}

/// Adds up sizes without overflow, because a store may report absurd sizes.
#[must_use]
pub fn sum(sizes: &[u64]) -> u64 {
    sizes.iter().fold(0, |sum, size| sum.saturating_add(*size))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(available: u64, budget: Budget) -> Space {
        Space::new(1000, available, budget).with_reserve(NODE_RESERVE)
    }

    #[test]
    fn no_model_takes_a_disk_past_the_threshold_of_the_kubelet() {
        let disk = |available| disk(available, Budget::Percent(80)).with_floor(KUBELET_FLOOR);
        for budget_applies in [true, false] {
            assert_eq!(disk(700).room(0, &[], budget_applies), 540);
            assert_eq!(disk(100).room(0, &[200], budget_applies), 140);
        }
        assert!(disk(700).is_floor_in_the_way(&[], 650) && !disk(700).is_floor_in_the_way(&[], 701));
        assert!(disk(159).is_under_pressure() && !disk(160).is_under_pressure());
    }

    #[test]
    fn no_more_models_go_than_budget_and_reserve_need() {
        let unused = [100, 100, 100];
        for (available, budget, needed, evictions) in [
            (600, 80, 100, 0),
            (600, 50, 100, 0),
            (600, 50, 101, 1),
            (350, 80, 200, 1),
            (100, 80, 0, 1),
            (0, 80, 200, 3),
        ] {
            let space = disk(available, Budget::Percent(budget));
            assert_eq!(space.evictions(100, &unused, needed), evictions, "{available} {budget} {needed}");
        }

        let space = disk(600, Budget::Bytes(500));
        assert_eq!((space.room(100, &unused, true), space.room(100, &unused, false)), (400, 900));
        assert_eq!(space.with_max_unused(100).evictions(0, &[0; 103], 0), 3);
    }
}
