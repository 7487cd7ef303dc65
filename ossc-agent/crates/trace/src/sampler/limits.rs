//! Decides by the kernel's counters whether the limit of a cgroup makes a process wait.
//!
//! A limit alone proves nothing. The page cache, for example, grows until it reaches any memory limit. A limit is named
//! only while the cgroup's count of its effects grows: of evicted pages that were read again ("refaults"), or of
//! periods in which the cgroup was throttled.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ossc_base::ByteSize;
use ossc_sys::{memory, procfs};

/// How long a limit is named after its count has grown. The kernel updates the counts in batches.
const BLAME_TIME: Duration = Duration::from_secs(1);

/// Watches the cgroups of the processes that wait for a disk or a CPU.
#[derive(Debug, Default)]
pub(super) struct Limits {
    /// The last value of each counter, and when it last grew.
    counters: HashMap<PathBuf, (u64, Option<Instant>)>,
    /// Whether any of these cgroups was at its memory limit.
    pub(super) was_memory_full: bool,
}

impl Limits {
    /// Describes the memory limit of a process, if its cgroup is full and rereads evicted pages.
    pub(super) fn exceeded_memory_limit(&mut self, pid: u32) -> Option<String> {
        let cgroup = memory::full_cgroup_of(pid)?;
        self.was_memory_full = true;

        let is_exceeded = self.grows(cgroup.dir.join("memory.stat"), cgroup.refaults?);
        is_exceeded
            .then(|| format!("the memory limit of {} ({})", cgroup.dir.display(), ByteSize(cgroup.limit)))
    }

    /// Describes the CPU limit that throttles a process, in its own cgroup or in one above.
    pub(super) fn exceeded_cpu_limit(&mut self, pid: u32) -> Option<String> {
        let cgroups = procfs::read(pid, "cgroup").ok()?;
        procfs::cgroup_dirs(&cgroups, &procfs::own_mount_table().ok()?, "cpu").iter().find_map(|(dir, _)| {
            let file = dir.join("cpu.stat");
            let periods = procfs::field(&fs::read_to_string(&file).ok()?, "nr_throttled")?.parse().ok()?;
            let is_throttled = self.grows(file, periods);

            let cpus = is_throttled.then(|| cpu_limit(dir))??;
            Some(format!("the CPU limit of {} ({cpus:.2} CPUs)", dir.display()))
        })
    }

    /// Records the value of the counter in `file`, and returns whether the counter has recently grown.
    fn grows(&mut self, file: PathBuf, value: u64) -> bool {
        let (last, grew_at) = self.counters.entry(file).or_insert((value, None));
        if value > *last {
            *last = value;
            *grew_at = Some(Instant::now());
        }
        grew_at.is_some_and(|grew_at| grew_at.elapsed() < BLAME_TIME)
    }
}

/// The quota of a cgroup divided by its period. Version 2 has both in one file, and version 1 in two.
fn cpu_limit(dir: &Path) -> Option<f64> {
    let files = ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"];
    let text: String = files.iter().filter_map(|file| fs::read_to_string(dir.join(file)).ok()).collect();

    let mut numbers = text.split_whitespace().map(str::parse::<f64>);
    Some(numbers.next()?.ok()? / numbers.next()?.ok()?)
}
