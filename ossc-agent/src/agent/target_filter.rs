//! Selects the processes from which the agent learns the read order.
//!
//! The agent records the order in which a program reads the model, so that later downloads can fetch the bytes in that
//! order. Reads by other programs would spoil the record. So the user names the [targets](ossc_bpf::Targets) with
//! `--pid` or `--cgroup`. The descendants of a target are targets too.
//!
//! The agent learns about reads from two sources. The [probes](ossc_bpf) select the targets in the kernel, and need no
//! filter here. But the [gate](ossc_gate) sees every reader. So the gate's reports pass through this filter, which
//! reads /proc once for each process.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ossc_base::lock;
use ossc_config::Targets;
use ossc_sys::procfs;

/// Maximum number of ancestors that are looked up. A longer chain means that reused pids have formed a loop.
const MAX_DEPTH: usize = 64;
/// Maximum number of cached processes. If a node starts more processes during a load, some of them are looked up again.
const MAX_CACHED: usize = 4096;

/// Warns about each target that does not exist. The load does not depend on its targets, and a cgroup may appear later.
pub(super) fn warn_of_missing(targets: &Targets) {
    for pid in &targets.pids {
        if !process_exists(*pid) {
            tracing::warn!(
                event = "target_not_found",
                "--pid {pid}: there is no such process, so no read order is learned from it; hint: use a PID that \
                 `ps` shows in the agent's PID namespace"
            );
        }
    }

    // If the mount table cannot be read, it counts as empty, and each cgroup then causes a warning.
    let mounts = procfs::own_mount_table().unwrap_or_default();
    for path in &targets.cgroups {
        if let Some(problem) = cgroup_problem(path, &mounts) {
            tracing::warn!(event = "target_not_found", "--cgroup {}: {problem}", path.display());
        }
    }
}

pub(super) fn process_exists(pid: u32) -> bool {
    procfs::process_id_of(pid).is_ok()
}

/// Why no process can be observed in this cgroup at the moment, and what to do.
fn cgroup_problem(path: &Path, mounts: &str) -> Option<String> {
    if cgroup_name(path, mounts).is_some() {
        if path.is_dir() {
            return None;
        }
        return Some("there is no such cgroup yet; the agent observes it when it appears".to_owned());
    }

    let advice = match cgroup_mounts(mounts).next() {
        Some(tree) => format!("name a directory in {}", tree.mount_point),
        None => "that tree is not mounted, so use --pid".to_owned(),
    };
    Some(format!("this is not in the cgroup v2 tree, so no read order is learned from it; hint: {advice}"))
}

/// Returns the target cgroups whose paths are in the cgroup v2 tree, even if they do not exist yet.
pub(super) fn observable_cgroups(targets: &Targets) -> Vec<PathBuf> {
    let mounts = procfs::own_mount_table().unwrap_or_default();
    targets.cgroups.iter().filter(|path| cgroup_name(path, &mounts).is_some()).cloned().collect()
}

/// The mounts of the cgroup v2 tree, the latest first. If cgroup v1 is also in use, systemd mounts the v2 tree at
/// /sys/fs/cgroup/unified.
fn cgroup_mounts(mounts: &str) -> impl Iterator<Item = procfs::Mount<'_>> {
    procfs::parse_mounts(mounts).rev().filter(|mount| mount.file_system == "cgroup2")
}

/// Resolves the symbolic links in the part of a path that exists.
fn canonicalize_existing_part(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let existing = path.ancestors().find(|ancestor| ancestor.exists())?;
    let missing = path.strip_prefix(existing).ok()?;

    Some(existing.canonicalize().ok()?.join(missing))
}

/// Converts a directory, which need not exist yet, to the cgroup path that /proc/PID/cgroup shows. `None` if the
/// directory is outside the cgroup v2 tree.
fn cgroup_name(directory: &Path, mounts: &str) -> Option<PathBuf> {
    let directory = canonicalize_existing_part(directory)?;
    cgroup_mounts(mounts).find_map(|mount| {
        let below_mount = directory.strip_prefix(mount.mount_point).ok()?;
        Some(Path::new(mount.root).join(below_mount))
    })
}

/// Matches the target processes of a load, or all processes.
pub(super) struct TargetFilter {
    is_match_all: bool,
    /// The target cgroups, by the paths that /proc/PID/cgroup shows for them.
    cgroups: Vec<PathBuf>,
    /// Whether each process matches, by pid. The processes that the user named are entered here from the start.
    cache: Mutex<HashMap<u32, bool>>,
}

impl TargetFilter {
    /// Creates a filter for these targets, or for every process if `is_match_all`. A program that the agent starts is
    /// added later (`add_pid`).
    pub(super) fn new(targets: &Targets, is_match_all: bool) -> Self {
        let mounts = procfs::own_mount_table().unwrap_or_default();
        Self {
            is_match_all,
            cgroups: targets.cgroups.iter().filter_map(|path| cgroup_name(path, &mounts)).collect(),
            cache: Mutex::new(targets.pids.iter().map(|pid| (*pid, true)).collect()),
        }
    }

    /// Also matches this process and its descendants.
    pub(super) fn add_pid(&self, pid: u32) {
        lock(&self.cache).insert(pid, true);
    }

    /// Whether a process matches. The process is blocked in a read or is running, so it still has an entry in /proc.
    pub(super) fn matches(&self, pid: u32) -> bool {
        self.is_match_all || self.look_up(&mut lock(&self.cache), pid)
    }

    /// Walks up the ancestors of `pid` until one of them is in the cache or in a target cgroup, and caches the result.
    fn look_up(&self, cache: &mut HashMap<u32, bool>, pid: u32) -> bool {
        let mut visited = Vec::new();
        let mut ancestor = pid;
        let is_match = loop {
            if let Some(is_match) = cache.get(&ancestor) {
                break *is_match;
            }
            visited.push(ancestor);

            let parent = procfs::parent_pid(ancestor);
            if self.is_in_cgroup(ancestor) {
                break true;
            }
            match parent {
                // The parent 0 means that the top of the process tree is reached.
                Ok(parent) if parent != 0 && visited.len() < MAX_DEPTH => ancestor = parent,
                _ => break false,
            }
        };

        // If the cache is too large, evict only the processes that do not match. The others must stay, because the
        // cache is the only record of the processes that the user named.
        if cache.len() > MAX_CACHED {
            cache.retain(|_, is_match| *is_match);
        }
        // A mismatch holds for every visited ancestor, so all of them are cached. A match is cached for `pid` alone.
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
        self.cgroups.iter().any(|cgroup| Path::new(&path).starts_with(cgroup))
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
        let mounts = procfs::own_mount_table().unwrap();
        assert!(in_cgroup(cgroup_mounts(&mounts).next().unwrap().mount_point).matches(own));
        assert!(!in_cgroup("/sys/fs/cgroup/does/not/exist").matches(own));
    }

    #[test]
    fn a_cgroup_has_its_name_wherever_the_tree_is_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        for folder in ["unified/a.slice", "memory/a.slice", "pod/engine"] {
            std::fs::create_dir_all(top.join(folder)).unwrap();
        }
        let mounts = format!(
            "1 0 0:1 / {0}/unified rw - cgroup2 cgroup2 rw\n\
             2 0 0:2 / {0}/memory rw - cgroup cgroup rw,memory\n\
             3 0 0:1 /pods/7 {0}/pod rw - cgroup2 cgroup2 rw\n",
            top.display()
        );
        for (folder, name) in [
            ("unified/a.slice", Some("/a.slice")),
            ("unified", Some("/")),
            ("pod/engine", Some("/pods/7/engine")),
            ("unified/later.slice/engine.service", Some("/later.slice/engine.service")),
            ("later.slice", None),
            ("memory/a.slice", None),
        ] {
            assert_eq!(cgroup_name(&top.join(folder), &mounts), name.map(PathBuf::from), "{folder}");
        }
    }
}
