//! Keeps the directories that a load writes apart from its source.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::config::Config;
use crate::directory::ThreadPool;

/// Timeout for checking the share. If the share hangs, the paths are compared as they are written.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Config {
    /// Returns whether a load into the directory `written` leaves this source as it is. A listing then refuses links
    /// into it.
    pub fn keep_apart(&mut self, written: &Path) -> bool {
        let Some((source, written)) = self.path().zip(std::path::absolute(written).ok()) else { return true };
        let is_apart = !written.starts_with(&source);

        let check = move || {
            let source = resolve(&source);
            let written = resolve(&written);
            // A single file may lie further down.
            let levels = if source.is_file() { 2 } else { usize::MAX };
            let overlaps = is_within(&written, &source, usize::MAX) || is_within(&source, &written, levels);
            (!overlaps, written)
        };

        // The driver, which must not wait, has a folder of its own.
        let pool = if self.access.roots.is_none() { ThreadPool::start(&self.access).ok() } else { None };
        let Some((is_apart, written)) = pool.and_then(|pool| pool.wait_for(TIMEOUT, check)) else {
            return is_apart;
        };

        self.access.written.push(written);
        is_apart
    }
}

/// Whether `folder` is among the last `levels` levels of `path`. Compares inodes, because bind mounts give a folder
/// several paths.
fn is_within(path: &Path, folder: &Path, levels: usize) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|about| (about.dev(), about.ino()));
    let wanted = inode(folder);
    path.ancestors().take(levels).any(|above| above == folder || wanted.is_some() && inode(above) == wanted)
}

/// Resolves the links in an absolute path, whose components need not exist.
fn resolve(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |above, part| match (part, above.parent()) {
        (Component::ParentDir, Some(parent)) => parent.to_owned(),
        _ => above.join(part).canonicalize().unwrap_or_else(|_| above.join(part)),
    })
}
