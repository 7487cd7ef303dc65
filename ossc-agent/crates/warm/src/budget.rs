//! Limits how much of a model is read ahead into the page cache.
//!
//! Reading ahead does harm if it evicts pages that are still needed. So each worker thread reserves memory here before
//! it reads a piece of a file. The budget is the free memory minus a safety margin.
//!
//! While no program reads the model, only unused memory counts as free, so that no pages of other programs are
//! evicted from the page cache.
//!
//! A reader of the model makes the kernel evict such pages anyway. So while there are readers, memory that the kernel
//! can reclaim counts as free too.
//!
//! That memory must hold everything from the reader's position up to the new piece. Otherwise the new piece would push
//! out data that the reader needs sooner.

use std::time::{Duration, Instant};

use ossc_sys::memory::{self, FreeMemory};

/// Divisor that gives the safety margin: the margin is 1/50, or 2 %, of the total memory.
///
/// The kernel starts to reclaim pages when the free memory falls below certain thresholds, its watermarks. The margin
/// is meant to keep the free memory above them. For comparison, the watermarks are by default 0.1 % of the memory apart
/// (vm.watermark_scale_factor in Documentation/admin-guide/sysctl/vm.rst).
const MARGIN_DIVISOR: u64 = 50;
/// Maximum number of bytes that may be reserved between two checks of the free memory. The checks are repeated because
/// other programs allocate memory meanwhile.
const MAX_GRANT: u64 = 256 << 20;
/// How long to wait before retrying after a check that found too little free memory.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How much memory reading ahead may use.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemoryUse {
    /// Maximum number of bytes to read.
    pub max_bytes: Option<u64>,
    /// Whether other files may be evicted from the page cache even if no program reads the model.
    pub may_reclaim: bool,
}

#[derive(Debug)]
pub(super) struct MemoryBudget {
    usage: MemoryUse,
    /// Measures the free memory. Tests replace this function.
    measure: fn() -> Option<FreeMemory>,
    /// Bytes that were reserved in total.
    reserved: u64,
    /// Free memory at the last check, minus the safety margin.
    free: FreeMemory,
    /// Bytes that may be reserved before the next check.
    granted: u64,
    /// Time of the last check, if it found too little free memory.
    refused_at: Option<Instant>,
}

impl MemoryBudget {
    pub(super) fn new(usage: MemoryUse) -> Self {
        Self::with(usage, memory::free_memory)
    }

    fn with(usage: MemoryUse, measure: fn() -> Option<FreeMemory>) -> Self {
        Self { usage, measure, reserved: 0, free: FreeMemory::default(), granted: 0, refused_at: None }
    }

    /// Reserves memory for this many bytes. Returns false if too little is free at the moment.
    ///
    /// `preceding_bytes` is the number of bytes that the readers will read before they reach these bytes, or `None`
    /// if there are no readers.
    pub(super) fn reserve(&mut self, bytes: u64, preceding_bytes: Option<u64>) -> bool {
        if self.usage.max_bytes.is_some_and(|max| self.reserved + bytes > max) {
            return false;
        }

        // The allowance from the last check of the free memory is used up, so check again. After a refusal, wait for
        // `RETRY_INTERVAL` first.
        if self.granted < bytes {
            if self.refused_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
                return false;
            }
            self.check_free_memory();
            self.granted = MAX_GRANT.max(bytes);
        }

        // The kernel counts the bytes that were read ahead earlier as reclaimable, but they must stay cached. So each
        // comparison with the reclaimable memory adds those earlier bytes to `bytes`. With readers, they are
        // `preceding_bytes`. Without readers, they are all bytes reserved so far.
        let has_room = match preceding_bytes {
            Some(preceding_bytes) => preceding_bytes.saturating_add(bytes) <= self.free.reclaimable,
            None if self.usage.may_reclaim => self.reserved + bytes <= self.free.reclaimable,
            None => bytes <= self.free.unused,
        };
        if !has_room {
            self.refused_at = Some(Instant::now());
            self.granted = 0;
            return false;
        }

        self.refused_at = None;
        self.granted -= bytes;
        self.reserved += bytes;
        // The new pages are no longer unused. They are still reclaimable, so that number stays.
        self.free.unused = self.free.unused.saturating_sub(bytes);
        true
    }

    /// Measures the free memory, and subtracts the safety margin.
    fn check_free_memory(&mut self) {
        // If the measurement fails, no memory counts as free, and nothing is read ahead until a later check succeeds.
        self.free = (self.measure)().unwrap_or_default();

        let margin = self.free.total / MARGIN_DIVISOR;
        self.free.unused = self.free.unused.saturating_sub(margin);
        self.free.reclaimable = self.free.reclaimable.saturating_sub(margin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A budget on a machine with 100 unused and 500 reclaimable bytes, minus the reserve.
    fn budget(usage: MemoryUse) -> MemoryBudget {
        MemoryBudget::with(usage, || Some(FreeMemory { total: 200, unused: 104, reclaimable: 504 }))
    }

    #[test]
    fn page_cache_of_other_files_is_only_used_for_readers_or_on_request() {
        assert!(budget(MemoryUse::default()).reserve(100, None));
        assert!(!budget(MemoryUse::default()).reserve(101, None));
        assert!(budget(MemoryUse::default()).reserve(500, Some(0)));
        assert!(budget(MemoryUse { may_reclaim: true, ..MemoryUse::default() }).reserve(500, None));
    }

    #[test]
    fn nothing_is_read_that_would_evict_what_is_needed_first() {
        let mut budget = budget(MemoryUse { may_reclaim: true, ..MemoryUse::default() });
        assert!(budget.reserve(100, Some(400)));
        assert!(budget.reserve(400, None));
        assert!(!budget.reserve(1, None));
        budget.refused_at = None;
        assert!(!budget.reserve(101, Some(400)));
        budget.refused_at = None;
        assert!(budget.reserve(100, Some(0)));
    }

    #[test]
    fn a_used_grant_is_followed_by_the_next_one_at_once() {
        let mut budget = budget(MemoryUse::default());
        for _ in 0..100 {
            assert!(budget.reserve(100, None));
            budget.granted = 0;
        }
        assert!(!budget.reserve(101, None) && budget.refused_at.is_some());
        assert!(!budget.reserve(1, None), "no other check within the interval");
    }

    #[test]
    fn budget_never_exceeds_its_total() {
        let mut budget = budget(MemoryUse { max_bytes: Some(10), ..MemoryUse::default() });
        assert!(budget.reserve(6, None) && !budget.reserve(6, None));
        assert!(budget.reserve(4, Some(0)) && !budget.reserve(1, Some(0)));
    }
}
