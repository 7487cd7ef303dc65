//! Budgets of disk and memory, and the evictions that they require.

use std::path::Path;

use serde::Deserialize;

use super::Error;
use ossc_base::ByteSize;
use ossc_sys::memory::{MEMINFO, meminfo_field};

/// Percent that stay free while unused copies can go. The kubelet evicts pods below 15 % of free disk (`imagefs.available`;
/// kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction).
const DISK_RESERVE: u64 = 20;
const MEMORY_RESERVE: u64 = 10;
/// Most unused copies in one place, however small they are.
const MAX_UNUSED: usize = 100;

/// Most bytes of all copies in one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Budget {
    Bytes(u64),
    /// Of the file system, or of the node's memory.
    Percent(u64),
}

impl Default for Budget {
    fn default() -> Self {
        Self::Percent(100)
    }
}

impl TryFrom<String> for Budget {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let budget = match text.trim().strip_suffix('%') {
            Some(percent) => percent.trim().parse().ok().filter(|percent| *percent <= 100).map(Self::Percent),
            // Kubernetes writes `500Gi`.
            None => text.trim().trim_end_matches('i').parse().ok().map(|ByteSize(bytes)| Self::Bytes(bytes)),
        };
        budget.ok_or_else(|| {
            format!("'{text}' is no budget: write a size such as 500Gi, or a share such as 80%")
        })
    }
}

/// A disk or the memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    pub(super) available: u64,
    budget: u64,
    reserve: u64,
}

impl Space {
    pub(super) fn of_disk(folder: &Path, budget: Budget) -> Result<Self, Error> {
        let stat =
            nix::sys::statvfs::statvfs(folder).map_err(|errno| Error::io("examine", folder)(errno.into()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        Ok(Self::new(bytes(stat.blocks()), bytes(stat.blocks_available()), budget, DISK_RESERVE))
    }

    pub(super) fn of_memory(budget: Budget) -> Result<Self, Error> {
        let table = std::fs::read_to_string(MEMINFO).map_err(Error::io("read", MEMINFO))?;
        let field = |name| meminfo_field(&table, name).unwrap_or(0);
        Ok(Self::new(field("MemTotal:"), field("MemAvailable:"), budget, MEMORY_RESERVE))
    }

    fn new(total: u64, available: u64, budget: Budget, reserve: u64) -> Self {
        let budget = match budget {
            Budget::Bytes(bytes) => bytes,
            Budget::Percent(percent) => total / 100 * percent,
        };
        Self { available, budget, reserve: total / 100 * reserve }
    }

    /// Most bytes for a new copy, if all unused ones go. `kept` are the bytes of the others.
    pub(super) fn room(self, kept: u64, unused: &[u64], has_budget: bool) -> u64 {
        let in_budget = if has_budget { self.budget.saturating_sub(kept) } else { u64::MAX };
        in_budget.min(self.available.saturating_add(sum(unused)))
    }

    /// How many of the first unused copies go, so that `needed` more bytes keep the budget and the reserve.
    pub(super) fn evictions(self, kept: u64, unused: &[u64], needed: u64) -> usize {
        let is_enough = |count: &usize| {
            let (gone, left) = unused.split_at(*count);
            sum(&[kept, sum(left), needed]) <= self.budget
                && self.available.saturating_add(sum(gone)) >= needed.saturating_add(self.reserve)
        };
        (unused.len().saturating_sub(MAX_UNUSED)..unused.len()).find(is_enough).unwrap_or(unused.len())
    }
}

/// Sum of sizes, which a store may have made up.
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
        assert_eq!(parse("80 %"), Ok(Budget::Percent(80)));
        for text in ["", "101%", "0.8", "-1G", "much"] {
            assert!(parse(text).is_err(), "{text}");
        }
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
