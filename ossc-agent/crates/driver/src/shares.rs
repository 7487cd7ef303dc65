//! Mounts the directories of `volumes.directories` into the driver's container.
//!
//! As a `hostPath`, a directory that hangs would keep the pod from starting. Here it blocks only a thread, and the
//! volumes that name it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde::Deserialize;

use super::Error;

/// Pause after a failed mount.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A directory of the node, for which the container has an empty one.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub(super) struct Share {
    path: PathBuf,
    #[serde(skip)]
    is_mounted: Arc<AtomicBool>,
}

impl Share {
    /// Starts a thread that retries the mount until it succeeds.
    pub(super) fn start_mount(&self) -> Result<(), Error> {
        let Self { path, is_mounted } = self.clone();
        let mount = move || {
            while let Err(error) = ossc_sys::bind_mount::mount_from_host(&path) {
                tracing::warn!(event = "share_not_mounted", path = %path.display(), %error, "cannot mount a directory of the node; retrying");
                thread::sleep(RETRY_INTERVAL);
            }
            is_mounted.store(true, Ordering::Release);
        };
        thread::Builder::new().spawn(mount).map(drop).map_err(Error::io("mount", &self.path))
    }

    /// Fails for a source in this share until that is mounted.
    pub(super) fn check(&self, source: &Path) -> Result<(), Error> {
        if source.starts_with(&self.path) && !self.is_mounted.load(Ordering::Acquire) {
            return Err(Error::Share(self.path.clone()));
        }
        Ok(())
    }
}
