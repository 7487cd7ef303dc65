//! Reads how much memory this process can use, within the limits of its cgroups.
//!
//! ossc needs these figures, for example, to decide whether a model fits into memory. In a container, /proc/meminfo
//! still describes the whole machine, so the limits of cgroup v1 and v2 are read too.

use std::fs;
use std::path::PathBuf;

pub use super::procfs::{MEMINFO, meminfo_field};
use super::procfs::{field, own_cgroups, own_mount_table, read_number};

/// A cgroup v1 limit of at least this value means "unlimited": the kernel's PAGE_COUNTER_MAX is near 2^63.
const NO_LIMIT: u64 = 1 << 60;

/// Bytes that programs can use without swapping.
#[must_use]
pub fn available_bytes() -> Option<u64> {
    meminfo_field(&fs::read_to_string(MEMINFO).ok()?, "MemAvailable:")
}

/// The total and the free memory that is available to this process, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FreeMemory {
    /// All memory of the machine, or the cgroup's limit if that is lower.
    pub total: u64,
    /// Memory that nothing uses.
    pub unused: u64,
    /// Unused memory, and the page cache that the kernel can reclaim.
    pub reclaimable: u64,
}

impl FreeMemory {
    fn min(self, other: Self) -> Self {
        Self {
            total: self.total.min(other.total),
            unused: self.unused.min(other.unused),
            reclaimable: self.reclaimable.min(other.reclaimable),
        }
    }
}

/// Free memory of this machine, capped by the memory limits of this process's cgroups.
#[must_use]
pub fn free_memory() -> Option<FreeMemory> {
    let table = fs::read_to_string(MEMINFO).ok()?;
    let machine = FreeMemory {
        total: meminfo_field(&table, "MemTotal:")?,
        unused: meminfo_field(&table, "MemFree:")?,
        reclaimable: meminfo_field(&table, "MemAvailable:")?,
    };

    let cgroups = memory_cgroups(&own_cgroups().ok()?, &own_mount_table().ok()?);
    Some(cgroups.iter().filter_map(MemoryCgroup::free_memory).fold(machine, FreeMemory::min))
}

/// Returns how many unwritten (*dirty*) bytes the page cache may hold before writers have to wait for the disk.
///
/// The kernel has a background threshold and a hard threshold, and slows writers from the midpoint between them
/// (`dirty_freerun_ceiling` in mm/page-writeback.c). Each threshold is set in bytes, or as a percentage of the
/// available memory. The percentages also apply within a cgroup (cgroup-v2.rst, section Writeback).
#[must_use]
pub fn dirty_limit() -> Option<u64> {
    let free = free_memory()?.reclaimable;
    // Reads a threshold from `NAME_bytes`. If that setting is 0, the percentage in `NAME_ratio` applies instead.
    let threshold = |name, default_percent| {
        let setting = |unit| read_number::<u64>(format!("/proc/sys/vm/{name}_{unit}"));
        match setting("bytes") {
            Some(bytes) if bytes > 0 => bytes,
            _ => free / 100 * setting("ratio").unwrap_or(default_percent),
        }
    };

    // 20 % and 10 % are the kernel's defaults.
    let hard = threshold("dirty", 20);
    let background = threshold("dirty_background", 10);
    // If the background threshold is not below the hard threshold, use half of the hard threshold, as the kernel does
    // in `domain_dirty_limits`.
    let background = if background < hard { background } else { hard / 2 };
    Some(hard.midpoint(background))
}

/// Whether the kernel currently slows writers down to the speed of their disk.
///
/// It does so when too many pages of the machine are dirty (`dirty_freerun_ceiling` in mm/page-writeback.c).
#[must_use]
pub fn throttles_writers() -> bool {
    let table = fs::read_to_string("/proc/vmstat").unwrap_or_default();
    let pages = |name| table.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0u64);

    // The trailing space keeps `nr_dirty` from also matching `nr_dirty_threshold`.
    let unwritten = pages("nr_dirty ") + pages("nr_writeback ");
    let ceiling = pages("nr_dirty_threshold ").midpoint(pages("nr_dirty_background_threshold "));
    unwritten > ceiling
}

/// The lowest memory limit of this process's cgroups, v1 and v2, with the file that sets it.
#[must_use]
pub fn cgroup_limit() -> Option<(PathBuf, u64)> {
    memory_cgroups(&own_cgroups().ok()?, &own_mount_table().ok()?)
        .iter()
        // Start at the root, because `min_by_key` returns the first of equal limits. A v1 cgroup repeats the limits of
        // its ancestors, and the result must name the ancestor that really sets the limit.
        .rev()
        .filter_map(|cgroup| cgroup.limit().map(|(file, limit)| (cgroup.dir.join(file), limit)))
        .min_by_key(|(_, limit)| *limit)
}

/// A cgroup whose memory usage is close to its limit.
#[derive(Debug)]
pub struct FullCgroup {
    /// Its directory.
    pub dir: PathBuf,
    /// Its limit in bytes.
    pub limit: u64,
    /// How many pages the cgroup had to read again after the kernel had evicted them. `None` if the kernel does not
    /// count these pages, as with cgroup v1 on older kernels.
    pub refaults: Option<u64>,
}

/// The innermost of a process's cgroups whose memory usage has reached nine tenths of its limit.
#[must_use]
pub fn full_cgroup_of(pid: u32) -> Option<FullCgroup> {
    let membership = super::procfs::read(pid, "cgroup").ok()?;

    for cgroup in memory_cgroups(&membership, &own_mount_table().ok()?) {
        let Some(limit) = cgroup.files.limits.iter().filter_map(|file| cgroup.number(file)).min() else {
            continue;
        };
        let usage = cgroup.number(cgroup.files.usage)?;
        let is_nearly_full = usage >= limit / 10 * 9;
        if !is_nearly_full {
            continue;
        }

        let stat = fs::read_to_string(cgroup.dir.join("memory.stat")).ok()?;
        let names = &cgroup.files.refaults;
        // A kernel that does not count refaults lacks these fields. Report `None` then, instead of a sum of 0.
        let counts_refaults = field(&stat, names[0]).is_some();
        let refaults = if counts_refaults { Some(sum_of_fields(&stat, names)) } else { None };
        return Some(FullCgroup { dir: cgroup.dir, limit, refaults });
    }
    None
}

/// The kernel's count of the processes that it killed for lack of memory (OOM). The field is the file with the count.
#[derive(Debug)]
pub struct OomCounter(PathBuf);

impl OomCounter {
    /// Finds the counter of this process's memory cgroup. Falls back to the machine's counter.
    #[must_use]
    pub fn find() -> Self {
        let cgroups =
            memory_cgroups(&own_cgroups().unwrap_or_default(), &own_mount_table().unwrap_or_default());
        let mut files = cgroups.iter().map(|cgroup| cgroup.dir.join(cgroup.files.events));
        match files.find(|file| file.exists()) {
            Some(file) => Self(file),
            None => Self::for_machine(),
        }
    }

    /// The counter of the whole machine, which a container can read too, and which outlives any cgroup.
    #[must_use]
    pub fn for_machine() -> Self {
        Self("/proc/vmstat".into())
    }

    /// The number of kills so far.
    #[must_use]
    pub fn kills(&self) -> u64 {
        sum_of_fields(&fs::read_to_string(&self.0).unwrap_or_default(), &["oom_kill"])
    }
}

/// Names of a memory cgroup's files and fields.
#[derive(Debug)]
struct MemoryFiles {
    /// The files that each hold a limit. Above a limit, the kernel reclaims memory. Above `memory.high`, it also slows
    /// the processes down.
    limits: &'static [&'static str],
    usage: &'static str,
    /// The file with the field `oom_kill`.
    events: &'static str,
    /// Fields of `memory.stat` whose sum is the page cache of files on disks. Files on a tmpfs are not included.
    page_cache: [&'static str; 2],
    /// Fields of `memory.stat` that count the evicted pages that were read again.
    refaults: [&'static str; 2],
}

/// The names in cgroup v1 (Documentation/admin-guide/cgroup-v1/memory.rst).
const V1: MemoryFiles = MemoryFiles {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    events: "memory.oom_control",
    page_cache: ["total_inactive_file", "total_active_file"],
    refaults: ["total_workingset_refault_file", "total_workingset_refault_anon"],
};
/// The names in cgroup v2 (Documentation/admin-guide/cgroup-v2.rst).
const V2: MemoryFiles = MemoryFiles {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    events: "memory.events",
    page_cache: ["inactive_file", "active_file"],
    refaults: ["workingset_refault_file", "workingset_refault_anon"],
};

/// A cgroup that may have a memory limit.
#[derive(Debug)]
struct MemoryCgroup {
    dir: PathBuf,
    files: &'static MemoryFiles,
}

impl MemoryCgroup {
    /// The lowest limit, and the file that sets it.
    fn limit(&self) -> Option<(&'static str, u64)> {
        let limits = self.files.limits.iter().filter_map(|file| Some((*file, self.number(file)?)));

        // A container cannot see the ancestors of its cgroup. In cgroup v1, `memory.stat` reports their lowest limit.
        let stat = fs::read_to_string(self.dir.join("memory.stat")).unwrap_or_default();
        let inherited = field(&stat, "hierarchical_memory_limit ").and_then(|limit| limit.parse().ok());
        let limits = limits.chain(inherited.map(|limit| ("memory.stat", limit)));

        limits.filter(|(_, limit)| *limit < NO_LIMIT).min_by_key(|(_, limit)| *limit)
    }

    /// The memory that is left below the limit, or `None` without a limit.
    fn free_memory(&self) -> Option<FreeMemory> {
        let (_, total) = self.limit()?;
        let unused = total.saturating_sub(self.number(self.files.usage)?);
        let stat = fs::read_to_string(self.dir.join("memory.stat")).ok()?;
        let reclaimable = unused + sum_of_fields(&stat, &self.files.page_cache);
        Some(FreeMemory { total, unused, reclaimable })
    }

    fn number(&self, file: &str) -> Option<u64> {
        read_number(self.dir.join(file))
    }
}

/// Sum of these fields of a `memory.stat` file.
fn sum_of_fields(stat: &str, names: &[&str]) -> u64 {
    let fields = stat.lines().filter_map(|line| line.split_once(' '));
    let wanted = fields.filter(|(name, _)| names.contains(name));
    wanted.filter_map(|(_, value)| value.parse::<u64>().ok()).fold(0, u64::saturating_add)
}

/// The cgroups that may limit a process's memory, from its own cgroup up to the root (cgroups(7)).
///
/// `cgroups` is the text of the process's /proc/PID/cgroup, and `mounts` is the mount table.
fn memory_cgroups(cgroups: &str, mounts: &str) -> Vec<MemoryCgroup> {
    let dirs = super::procfs::cgroup_dirs(cgroups, mounts, "memory").into_iter();
    dirs.map(|(dir, is_v2)| MemoryCgroup { dir, files: if is_v2 { &V2 } else { &V1 } }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_files_that_may_limit_us() {
        let membership = "5:memory:/pods/a\n1:name=systemd:/x\n0::/unit.service\n";
        let mounts = "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      36 32 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      42 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let limit_file =
            |cgroup: &MemoryCgroup| cgroup.dir.join(cgroup.files.limits[0]).display().to_string();
        let files: Vec<_> = memory_cgroups(membership, mounts).iter().map(limit_file).collect();
        assert_eq!(
            files,
            [
                "/sys/fs/cgroup/memory/pods/a/memory.limit_in_bytes",
                "/sys/fs/cgroup/memory/pods/memory.limit_in_bytes",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
                "/sys/fs/cgroup/unified/unit.service/memory.max",
                "/sys/fs/cgroup/unified/memory.max",
            ]
        );
        assert!(memory_cgroups("garbage\n", mounts).is_empty());
    }

    #[test]
    fn a_container_knows_the_limit_above_it_in_version_1() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("memory.limit_in_bytes", "9223372036854771712\n");
        write("memory.usage_in_bytes", "30\n");
        write("memory.stat", "hierarchical_memory_limit 100\ntotal_active_file 5\n");
        let cgroup = MemoryCgroup { dir: dir.path().to_owned(), files: &V1 };
        assert_eq!(cgroup.free_memory(), Some(FreeMemory { total: 100, unused: 70, reclaimable: 75 }));
    }

    #[test]
    fn page_cache_of_a_cgroup_is_reclaimable() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let cgroup = MemoryCgroup { dir: dir.path().to_owned(), files: &V2 };
        write("memory.max", "max\n");
        write("memory.current", "70\n");
        write("memory.stat", "anon 20\ninactive_file 30\nactive_file 12\nworkingset_refault_file 9\n");
        assert_eq!(cgroup.free_memory(), None);
        write("memory.max", "100\n");
        assert_eq!(cgroup.free_memory(), Some(FreeMemory { total: 100, unused: 30, reclaimable: 72 }));
        write("memory.current", "170\n");
        assert_eq!(cgroup.free_memory(), Some(FreeMemory { total: 100, unused: 0, reclaimable: 42 }));
        write("memory.high", "max\n");
        assert_eq!(cgroup.limit(), Some(("memory.max", 100)));
        write("memory.high", "80\n");
        assert_eq!(cgroup.limit(), Some(("memory.high", 80)));
        write("memory.current", "60\n");
        assert_eq!(cgroup.free_memory(), Some(FreeMemory { total: 80, unused: 20, reclaimable: 62 }));
    }
}
