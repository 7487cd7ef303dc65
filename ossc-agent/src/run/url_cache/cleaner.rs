//! The helper that removes the earlier versions of a URL once no program uses them.

use std::time::Duration;

use super::dirs::{self, LockedFolder};
use ossc_config::{Config, UrlCache};
use ossc_sys::{procfs, standard_error};

/// How often to poll the programs of earlier versions.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether the cache has more than one version of the URL for the program's choice of files.
pub(in crate::run) fn has_earlier_versions(cache: &UrlCache) -> bool {
    dirs::versions(cache).len() > 1
}

/// Removes each earlier version once the new version is complete and the programs that use the earlier version have
/// exited. Returns at the latest when the process `program` exits.
pub(crate) fn run(config: &Config, program: u32) {
    let Some(cache) = &config.run.url_cache else { return };
    standard_error::close();
    // Leave the working directory, so that its file system can be unmounted.
    std::env::set_current_dir("/").ok();

    let mut is_alive = true;
    while is_alive && has_earlier_versions(cache) {
        std::thread::sleep(POLL_INTERVAL);
        is_alive = procfs::is_alive(program);

        // Taking the lock would create the folder again, after a user has removed it.
        if cache.folder.exists()
            && let Ok(folder) = LockedFolder::lock(cache)
        {
            folder.prune();
        }
    }
}
