//! Continues a load as soon as its full disk has space again.
//!
//! A retry costs bytes from the store, so a file that cannot be written pauses for long. The free space costs nothing to poll.

use std::sync::Arc;
use std::time::Duration;

use nix::sys::statvfs::statvfs;

use super::context::FetchContext;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Free space that is worth a retry, unless less is missing.
const MIN_FREE_BYTES: u64 = 64 << 20;

/// Runs until its thread ends.
pub(super) async fn watch(shared: Arc<FetchContext>) {
    let free_bytes = || {
        let space = statvfs(shared.model.model_dir()).ok()?;
        Some(space.blocks_available().saturating_mul(space.fragment_size()))
    };
    let mut pause = POLL_INTERVAL;
    loop {
        shared.disk_full.notified().await;
        // Some file systems refuse writes while they report free space.
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(shared.retry_policy.retry_pause);
        while free_bytes().is_some_and(|free| free < shared.queue.missing_bytes().min(MIN_FREE_BYTES)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        shared.queue.end_backoffs();
    }
}
