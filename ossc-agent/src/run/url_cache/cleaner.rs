//! Deletes outdated versions of a cached model once they are unused.
//!
//! Each version of a URL gets its own directory, because running programs may still read an earlier version. Without
//! this phase of the loader, the earlier version would occupy the disk while the new program runs.

use std::time::Duration;

use super::dirs::{self, LockedFolder};
use ossc_config::{Config, UrlCache};
use ossc_sys::procfs;

/// How often to poll the programs of earlier versions.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether the cache has more than one version of the URL. Programs may need different files of a model, and only the
/// directories with this program's selection of files count.
pub(in crate::run) fn has_earlier_versions(cache: &UrlCache) -> bool {
    dirs::versions(cache).len() > 1
}

/// Removes each earlier version once it is unused and a newer version is complete.
///
/// Returns when no earlier version is left, or when the process with the id `program` has exited.
pub(in crate::run) fn run(config: &Config, program: u32) {
    let Some(cache) = &config.run.url_cache else { return };

    let mut is_alive = true;
    while is_alive && has_earlier_versions(cache) {
        std::thread::sleep(POLL_INTERVAL);
        is_alive = procfs::is_alive(program);
        remove_unused(cache);
    }
}

/// Removes the earlier versions that are unused now, if a newer version is complete.
pub(in crate::run) fn remove_unused(cache: &UrlCache) {
    // Check that the folder exists, because taking the lock would recreate a folder that the user has removed.
    if cache.folder.exists()
        && let Ok(folder) = LockedFolder::lock(cache)
    {
        folder.prune();
    }
}
