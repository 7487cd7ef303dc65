//! Decides whether a memory limit is the reason why a program reads from the disk.
//!
//! A full cgroup alone proves nothing, because the page cache fills any limit. The evidence is that the cgroup also
//! reads pages again that it has evicted, which the kernel counts as refaults.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::causes::{Blocker, Kind};
use ossc_base::ByteSize;
use ossc_sys::memory;

/// A limit is blamed for this long after its count of refaults has grown. The kernel updates the count in batches.
const BLAME_TIME: Duration = Duration::from_secs(1);

/// The refaults of one cgroup.
#[derive(Debug)]
struct Refaults {
    count: u64,
    /// When the count last grew.
    grew_at: Option<Instant>,
}

/// Watches the cgroups of the processes that read from the disk.
#[derive(Debug, Default)]
pub(super) struct MemoryWatch {
    cgroups: HashMap<PathBuf, Refaults>,
    /// Whether any of them was at its limit.
    pub(super) was_full: bool,
    /// Whether the kernel did not count the refaults of such a cgroup.
    pub(super) lacks_counter: bool,
}

impl MemoryWatch {
    /// Replaces a wait for the page cache by the limit that causes it. Returns `None` for a page fault in anonymous
    /// memory that no limit explains.
    pub(super) fn reconsider(&mut self, pid: u32, blocker: Blocker) -> Option<Blocker> {
        if !matches!(blocker.kind, Kind::Read | Kind::Mount | Kind::Memory) {
            return Some(blocker);
        }

        match self.exceeded_limit(pid) {
            Some(limit) => Some(Blocker::new(Kind::Memory, limit)),
            None if blocker.kind == Kind::Memory => None,
            None => Some(blocker),
        }
    }

    /// The name of the limit under which the process reads evicted pages again.
    fn exceeded_limit(&mut self, pid: u32) -> Option<String> {
        let cgroup = memory::full_cgroup_of(pid)?;
        self.was_full = true;

        let Some(count) = cgroup.refaults else {
            self.lacks_counter = true;
            return None;
        };
        let name = format!("the memory limit of {} ({})", cgroup.dir.display(), ByteSize(cgroup.limit));

        let refaults = self.cgroups.entry(cgroup.dir).or_insert(Refaults { count, grew_at: None });
        if count > refaults.count {
            refaults.count = count;
            refaults.grew_at = Some(Instant::now());
        }

        let has_grown_recently = refaults.grew_at?.elapsed() < BLAME_TIME;
        has_grown_recently.then_some(name)
    }
}
