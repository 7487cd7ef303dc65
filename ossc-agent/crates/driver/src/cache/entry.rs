//! Keeps track of who uses a copy: pods, waiting volumes and leases.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use super::Cache;
use crate::Error;
use crate::agent_process::AgentProcess;
use crate::model_copy::{ModelCopy, Record, has_pod, is_pod_on_node};
use crate::usage::{Usage, Users};
use ossc_status::snapshot::{LoadState, Snapshot};

/// How long a pod counts as waiting after the kubelet's last call for it. The kubelet pauses for at most 122 s between
/// two calls (`maxDurationBeforeRetry` in pkg/util/goroutinemap/exponentialbackoff).
const LONGEST_PAUSE: Duration = Duration::from_secs(150);

/// A copy, together with its agent and its users.
pub(super) struct Entry {
    pub(super) copy: Rc<ModelCopy>,
    pub(super) agent: RefCell<Option<Rc<AgentProcess>>>,
    /// The number of [`Lease`]s on this copy.
    leases: Cell<usize>,
    waiting: WaitingPods,
    pub(super) users: Cell<UserCount>,
}

/// The users of a copy at the last [`Cache::count_users`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UserCount {
    /// Pods that mounted the copy.
    pub(super) pods: usize,
    /// Whether a lease existed at the time of the count. The call that held the lease may have mounted the copy since
    /// then. So the copy counts as used until the next count.
    had_lease: bool,
}

/// Keeps a copy in use until the lease is dropped.
pub(crate) struct Lease {
    pub(super) entry: Rc<Entry>,
}

/// The pods that wait for a copy to be complete. Maps the target path of each volume to the time of the kubelet's last
/// call.
///
/// The kubelet's calls for these pods time out, and the kubelet pauses before it calls again. Without this list, the
/// copy would count as unused during that pause, and the download for another waiting pod would evict it.
#[derive(Debug, Default)]
struct WaitingPods(RefCell<BTreeMap<PathBuf, Instant>>);

impl Cache {
    /// Reads the node's mount tables, and records which volumes use each copy.
    ///
    /// If the caller holds the lock `changes`, a copy that is found idle stays idle until the lock is released.
    pub(crate) fn count_users(&self) -> Result<(), Error> {
        let volume_mounts = Usage::from_volume_mounts()?;
        let mut node_mounts = None;
        for entry in self.entries() {
            let record = entry.copy.record();
            let Users { mut pods, volumes: mut targets } = volume_mounts.users(&record.dir)?;
            // After a reboot, a volume's pod still exists but the volume is not mounted. Keep such a volume in the
            // record, so that it gets the same copy again.
            let is_pinned = |target: &PathBuf| has_pod(target) && !volume_mounts.is_mount_point(target);
            targets.extend(record.volumes.into_iter().filter(is_pinned));

            // Stop charging namespaces for volumes that no longer have a pod and are not waiting for this copy.
            let mut namespaces = record.namespaces;
            namespaces.retain(|target, _| has_pod(target) || entry.waiting.current().contains_key(target));
            // Ignore a failed write, because a full disk must not keep pods from mounting a cached model.
            entry
                .copy
                .update(|record| {
                    record.volumes = targets;
                    record.namespaces = namespaces;
                })
                .ok();

            if pods == 0 && record.is_of_chart {
                // A container may also mount one of the chart's models as a `hostPath` volume. Such a mount appears
                // only in the container's own mount table. So read the mount tables of all processes, and keep them
                // in `node_mounts` for the remaining copies.
                let usage = match node_mounts.take() {
                    Some(usage) => usage,
                    None => Usage::from_node_mounts()?,
                };
                pods = usage.users(&record.dir)?.pods;
                node_mounts = Some(usage);
            }
            entry.users.set(UserCount { pods, had_lease: entry.leases.get() > 0 });
        }
        Ok(())
    }
}

impl Entry {
    pub(super) fn new(copy: ModelCopy) -> Rc<Self> {
        Rc::new(Self {
            copy: Rc::new(copy),
            agent: RefCell::default(),
            leases: Cell::default(),
            waiting: WaitingPods::default(),
            users: Cell::default(),
        })
    }

    pub(super) fn agent(&self) -> Option<Rc<AgentProcess>> {
        self.agent.borrow().clone()
    }

    /// Whether no pod uses the copy or waits for it.
    pub(super) fn is_idle(&self) -> bool {
        let was_unused_at_last_count = self.users.get() == UserCount { pods: 0, had_lease: false };
        if self.leases.get() > 0 || !was_unused_at_last_count || !self.waiting.current().is_empty() {
            return false;
        }

        // After a reboot, a pod may still exist although its volume is not mounted yet.
        !self.copy.record().volumes.iter().any(|target| has_pod(target))
    }

    pub(super) async fn stop_agent(&self) {
        if let Some(agent) = self.agent.take() {
            agent.stop().await;
        }
    }
}

impl Lease {
    pub(super) fn new(entry: &Rc<Entry>) -> Self {
        entry.leases.update(|leases| leases + 1);
        entry.copy.set_last_use(SystemTime::now());
        Self { entry: Rc::clone(entry) }
    }

    /// Sets whether the volume at `target` is waiting for the copy.
    ///
    /// A waiting volume keeps the copy in use after the lease is dropped, until the kubelet calls again.
    pub(crate) fn set_awaited(&self, target: &Path, is_awaited: bool) {
        self.entry.waiting.set(target, is_awaited);
    }

    pub(crate) fn record(&self) -> Record {
        self.entry.copy.record()
    }

    /// Returns the status of the download, or `None` until the agent has made the files visible.
    pub(crate) async fn status(&self) -> Result<Option<Snapshot>, Error> {
        Self::status_of(&self.entry).await
    }

    pub(super) async fn status_of(entry: &Entry) -> Result<Option<Snapshot>, Error> {
        let Some(agent) = entry.agent() else { return Ok(None) };
        let Some(status) = agent.status().await? else { return Ok(None) };

        let ready_percent =
            (u128::from(status.bytes.ready) * 100).checked_div(status.bytes.total.into()).unwrap_or(0);
        // 100 % means that the load is complete, so stay at 99 % until the agent says so.
        let percent = if status.state == LoadState::Complete {
            100
        } else {
            u64::try_from(ready_percent).unwrap_or(0).min(99)
        };

        // Ignore a failed write, because a full disk must not keep pods from mounting a cached model.
        entry.copy.update(|record| record.percent = percent).ok();
        Ok(Some(status))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.entry.leases.update(|leases| leases - 1);
    }
}

/// Returns why a download cannot be completed, or `None` if no file has failed.
pub(crate) fn refusal(status: &Snapshot) -> Option<String> {
    // The text is published in an annotation of the Kubernetes node, where it may be truncated. So the remedy comes
    // before the cause.
    let remedy = "if the source has changed, delete the pod and create it again";
    status.refused.first().map(|file| format!("{} cannot be fetched ({remedy}): {}", file.name, file.why))
}

impl WaitingPods {
    fn set(&self, target: &Path, is_waiting: bool) {
        if is_waiting {
            self.0.borrow_mut().insert(target.to_owned(), Instant::now());
        } else {
            self.0.borrow_mut().remove(target);
        }
    }

    /// Forgets the pods that no longer wait, and returns the remaining entries.
    fn current(&self) -> RefMut<'_, BTreeMap<PathBuf, Instant>> {
        let mut volumes = self.0.borrow_mut();
        // If a pod is deleted before its volume was mounted, the kubelet does not tell the driver. But it removes the
        // pod's folder, so check for that folder.
        volumes.retain(|target, last_call| last_call.elapsed() < LONGEST_PAUSE && is_pod_on_node(target));
        volumes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_waits_until_it_is_mounted_or_deleted() {
        let (pod, waiting) = (tempfile::tempdir().unwrap(), WaitingPods::default());
        let target = pod.path().join("volumes/kubernetes.io~csi/model/mount");
        for is_waiting in [true, false, true] {
            waiting.set(&target, is_waiting);
            assert_eq!(waiting.current().is_empty(), !is_waiting);
        }
        drop(pod);
        assert!(waiting.current().is_empty());
    }
}
