//! The number of processors, and the limits that grow with it.

use std::sync::LazyLock;

/// Processors up to which limits are fixed. Clouds give such a machine about 25 Gbit/s, and a larger one more in proportion.
const BASE: u32 = 48;

/// The processors that this process may use, by its affinity and its cgroup's quota.
#[must_use]
pub fn count() -> u32 {
    static COUNT: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    u32::try_from(*COUNT).unwrap_or(1)
}

/// A `limit` on threads, buffers or requests, in proportion to the processors beyond 48.
#[must_use]
pub fn scaled(limit: u32) -> u32 {
    limit * count().max(BASE) / BASE
}

/// One thread for each processor, up to the [`scaled`] limit.
#[must_use]
pub fn threads(limit: u32) -> u32 {
    count().min(scaled(limit))
}
