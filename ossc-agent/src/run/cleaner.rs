//! Removes the needless versions of a cached model once they are unused.
//!
//! When a program starts, its version may still be loading, and other programs may still read an old one. Without this
//! phase of the loader, such a version would occupy the disk until the next start.

use std::time::Duration;

use ossc_config::Config;
use ossc_sys::procfs;
use ossc_url_cache::retention::{expects_surplus, is_loading, remove_surplus};

/// How often to poll the programs of earlier versions.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns when no needless version is left, or when the process with the id `program` has exited and its load has ended.
pub(super) fn run(config: &Config, program: u32) {
    let Some(cache) = &config.run.url_cache else { return };

    let mut is_alive = true;
    while is_alive && expects_surplus(cache) {
        std::thread::sleep(POLL_INTERVAL);
        is_alive = procfs::is_alive(program) || is_loading(cache);
        remove_surplus(cache);
    }
}
