//! The pods that wait for a copy to be complete.
//!
//! Their calls end after a time, and the kubelet pauses before the next. Without this list the copy would be unused then, and the load
//! of another waiting pod would evict it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The kubelet pauses for at most 122 s (`maxDurationBeforeRetry` in pkg/util/goroutinemap/exponentialbackoff).
const LONGEST_PAUSE: Duration = Duration::from_secs(150);

/// The time of the last call for each volume, by its target path.
#[derive(Default)]
pub(super) struct WaitingPods(RefCell<BTreeMap<PathBuf, Instant>>);

impl WaitingPods {
    pub(super) fn set(&self, target: &Path, is_waiting: bool) {
        if is_waiting {
            self.0.borrow_mut().insert(target.to_owned(), Instant::now());
        } else {
            self.0.borrow_mut().remove(target);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        let mut volumes = self.0.borrow_mut();
        // The kubelet makes no call for a deleted pod whose volume was never mounted, but it removes the pod's folder. A target is
        // POD/volumes/kubernetes.io~csi/NAME/mount.
        let has_pod = |target: &Path| target.ancestors().nth(4).is_some_and(Path::exists);
        volumes.retain(|target, last_call| last_call.elapsed() < LONGEST_PAUSE && has_pod(target));
        volumes.is_empty()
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
            assert_eq!(waiting.is_empty(), !is_waiting);
        }
        drop(pod);
        assert!(waiting.is_empty());
    }
}
