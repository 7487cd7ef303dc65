//! Selects the processes from which the agent learns the read order. These are the processes that the user named, their
//! descendants, and the processes in cgroups that the user named. The probes filter in the kernel, but the gate sees
//! every reader, and the reads of another program would spoil the order. The filter runs on the gate's thread and reads
//! /proc once for each process.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ossc_base::lock;
use ossc_config::Targets;
use ossc_sys::procfs;

/// Most ancestors looked up. A deeper process tree is a loop of reused pids.
const MAX_DEPTH: usize = 64;
/// Most processes in the cache. On a node that starts more during a load, some are looked up again.
const MAX_CACHED: usize = 4096;
/// Where the cgroup v2 tree is mounted on every distribution (file-hierarchy(7)).
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Matches the target processes of a load, or all processes.
pub(super) struct TargetFilter {
    is_match_all: bool,
    cgroups: Vec<PathBuf>,
    /// Whether each process matches, by pid.
    cache: Mutex<HashMap<u32, bool>>,
}

impl TargetFilter {
    /// Matches these targets, or every process if `is_match_all`. A PROGRAM is added later (`add_pid`).
    pub(super) fn new(targets: &Targets, is_match_all: bool) -> Self {
        let canonical = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        Self {
            is_match_all,
            cgroups: targets.cgroups.iter().map(canonical).collect(),
            cache: Mutex::new(targets.pids.iter().map(|pid| (*pid, true)).collect()),
        }
    }

    /// Also matches this process and its descendants.
    pub(super) fn add_pid(&self, pid: u32) {
        lock(&self.cache).insert(pid, true);
    }

    /// Whether a process matches. The process is held or running, so it is in /proc.
    pub(super) fn matches(&self, pid: u32) -> bool {
        self.is_match_all || self.look_up(&mut lock(&self.cache), pid)
    }

    fn look_up(&self, cache: &mut HashMap<u32, bool>, pid: u32) -> bool {
        let mut visited = Vec::new();
        let mut ancestor = pid;
        let is_match = loop {
            if let Some(is_match) = cache.get(&ancestor) {
                break *is_match;
            }
            visited.push(ancestor);
            match procfs::parent_pid(ancestor) {
                _ if self.is_in_cgroup(ancestor) => break true,
                Ok(parent) if parent != 0 && visited.len() < MAX_DEPTH => ancestor = parent,
                _ => break false,
            }
        };
        // Matches stay in the cache, because the named processes are recorded only there.
        if cache.len() > MAX_CACHED {
            cache.retain(|_, is_match| *is_match);
        }
        if is_match {
            cache.insert(pid, true);
        } else {
            cache.extend(visited.into_iter().map(|pid| (pid, false)));
        }
        is_match
    }

    fn is_in_cgroup(&self, pid: u32) -> bool {
        if self.cgroups.is_empty() {
            return false;
        }
        let Ok(Some(path)) = procfs::cgroup_v2_path(pid) else { return false };
        let path = Path::new(CGROUP_ROOT).join(path.trim_start_matches('/'));
        self.cgroups.iter().any(|cgroup| path.starts_with(cgroup))
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A child process that exits when its standard input is closed.
    struct IdleChild(Child);

    impl IdleChild {
        fn start() -> Self {
            let pipe = Stdio::piped;
            Self(Command::new("cat").stdin(pipe()).stdout(pipe()).spawn().unwrap())
        }
    }

    impl Drop for IdleChild {
        fn drop(&mut self) {
            drop(self.0.stdin.take());
            self.0.wait().unwrap();
        }
    }

    #[test]
    fn target_filter_matches_named_pids_and_their_descendants() {
        let (one, other) = (IdleChild::start(), IdleChild::start());
        let own = std::process::id();
        let filter = TargetFilter::new(&Targets::default(), false);
        filter.add_pid(one.0.id());
        let matches =
            |filter: &TargetFilter| [one.0.id(), other.0.id(), own, 1].map(|pid| filter.matches(pid));
        assert_eq!(matches(&filter), [true, false, false, false]);
        assert_eq!(matches(&filter), [true, false, false, false], "the cache gives the same result");
        let filter = TargetFilter::new(&Targets { pids: vec![own], cgroups: vec![] }, false);
        assert_eq!(matches(&filter), [true, true, true, false]);
        assert_eq!(matches(&TargetFilter::new(&Targets::default(), true)), [true; 4]);
    }

    #[test]
    fn target_filter_matches_processes_in_named_cgroups() {
        let in_cgroup =
            |path: &str| TargetFilter::new(&Targets { pids: vec![], cgroups: vec![path.into()] }, false);
        let own = std::process::id();
        assert!(in_cgroup(CGROUP_ROOT).matches(own));
        assert!(!in_cgroup("/sys/fs/cgroup/does/not/exist").matches(own));
    }
}
