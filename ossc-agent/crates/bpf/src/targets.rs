//! Tells the eBPF programs which processes to trace.
//!
//! One eBPF map lists the [targets](crate::Targets), and a second map says where each process has mapped watched files
//! into memory.
//!
//! The programs keep both maps up to date: they add each new child of a target, record each new mapping, and remove
//! processes that exit. This module adds the processes and mappings that existed before the programs were attached.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use aya::maps::{HashMap, MapData};

use super::Error;
use ossc_base::ByteRange;
use ossc_common::Span;
use ossc_sys::procfs;

/// The eBPF map `TARGETS`, whose keys are the ids of the traced processes.
#[derive(Debug)]
pub(super) struct TargetMap(pub(super) HashMap<MapData, u32, u32>);

impl TargetMap {
    /// Adds a process and its descendants, and returns their ids. `pid` may also be the id of one of the process's
    /// threads.
    ///
    /// The processes may fork meanwhile. Once a process is in the map, an eBPF program adds its new children. Its older
    /// children are found in /proc. But an older child may fork before it is in the map, and both ways would miss that
    /// grandchild. So /proc is listed again until no new process turns up.
    pub(super) fn add(&mut self, pid: u32) -> Result<BTreeSet<u32>, Error> {
        // eBPF programs see the host's process ids. The ids in a container's pid namespace would name other processes.
        if !procfs::is_initial_pid_namespace() {
            return Err(Error::PidNamespace { pid });
        }

        let failed = |source| Error::Process { pid, source };
        let process = procfs::process_id_of(pid).map_err(failed)?;

        let mut added = BTreeSet::new();
        let mut found = BTreeSet::from([process]);
        while !found.is_empty() {
            for &pid in &found {
                // Only the key matters. The zeros are a dummy value and the flags.
                self.0.insert(&pid, &0, 0).map_err(|source| Error::TargetsFull { pid, source })?;
            }
            added.append(&mut found);
            let all_processes = parents().map_err(failed)?;
            found = descendants(&all_processes, &added);
        }

        tracing::debug!(
            event = "targets_added",
            pid,
            processes = added.len(),
            "tracing a process and its descendants"
        );
        Ok(added)
    }

    /// Process ids of all current targets.
    pub(super) fn pids(&self) -> BTreeSet<u32> {
        self.0.keys().filter_map(Result::ok).collect()
    }
}

/// The eBPF map `MAPPED`, which has one range of addresses for each process.
///
/// The range covers all of the process's mappings of watched files. Page faults outside the range are not reported.
#[derive(Debug)]
pub(super) struct MappedRangeMap(pub(super) HashMap<MapData, u32, Span>);

impl MappedRangeMap {
    /// Widens the process's range of addresses, so that it includes this mapping of a watched file. If the eBPF map is
    /// full, the process's faults in this mapping are not reported.
    pub(super) fn extend(&mut self, process: u32, memory: ByteRange) {
        let mut begin = memory.start();
        let mut end = memory.end();
        if let Ok(span) = self.0.get(&process, 0) {
            begin = begin.min(span.begin);
            end = end.max(span.end);
        }

        if let Err(error) = self.0.insert(&process, &Span { begin, end }, 0) {
            tracing::warn!(
                event = "mapped_range_add_failed",
                process,
                %error,
                "cannot trace the mappings of a process; its accesses through them are not reported"
            );
        }
    }
}

/// Returns the id of each process with the id of its parent. Processes that start or exit during the listing may be
/// missing.
fn parents() -> io::Result<Vec<(u32, u32)>> {
    let processes = procfs::process_ids()?.into_iter();
    Ok(processes.filter_map(|pid| Some((pid, procfs::parent_pid(pid).ok()?))).collect())
}

/// Returns the descendants of the `known` processes, except for those that are in `known` already. `parents` pairs each
/// process with its parent.
fn descendants(parents: &[(u32, u32)], known: &BTreeSet<u32>) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    loop {
        // A child may be listed before its parent, so repeat until a pass finds nothing new.
        let count_before = found.len();
        for (process, parent) in parents {
            let is_descendant = known.contains(parent) || found.contains(parent);
            if is_descendant && !known.contains(process) {
                found.insert(*process);
            }
        }
        if found.len() == count_before {
            return found;
        }
    }
}

/// Adds the processes of a cgroup and of all cgroups below it to `found`. Skips cgroups that cannot be read.
pub(super) fn collect_cgroup_processes(cgroup: &Path, found: &mut BTreeSet<u32>) {
    let processes = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    found.extend(processes.lines().filter_map(|line| line.parse::<u32>().ok()));

    let below = fs::read_dir(cgroup).into_iter().flatten().filter_map(Result::ok);
    for entry in below.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        collect_cgroup_processes(&entry.path(), found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_are_found_in_any_order() {
        let parents = [(5, 4), (4, 2), (2, 1), (3, 1), (6, 3)];
        let below = |known: &[u32]| descendants(&parents, &known.iter().copied().collect());
        assert_eq!(below(&[2]), BTreeSet::from([4, 5]));
        assert_eq!(below(&[2, 4]), BTreeSet::from([5]));
        assert_eq!(below(&[6]), BTreeSet::new());
    }

    #[test]
    fn the_parent_of_this_process_is_known() {
        let own = (std::process::id(), std::os::unix::process::parent_id());
        assert!(parents().unwrap().contains(&own));
    }
}
