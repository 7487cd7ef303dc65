//! Checks that the directories into which ossc writes do not overlap a source directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::config::Config;
use crate::directory::ThreadPool;

/// How long the check waits for the source's file system. If the file system hangs, the paths are only compared as
/// text.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Config {
    /// Checks that writing a model into the directory `written` cannot modify this source, and returns true if so.
    ///
    /// This function also records `written`, so that later listings refuse links that point into it.
    pub fn keep_apart(&mut self, written: &Path) -> bool {
        let Some((source, written)) = self.path().zip(std::path::absolute(written).ok()) else { return true };
        // This comparison of the paths as text is the result if the check below does not run, or times out.
        let is_apart = !written.starts_with(&source);

        let check = move || {
            let source = resolve(&source);
            let written = resolve(&written);
            // The two overlap if `written` is inside the source, or if the source is inside `written`. But a source
            // that is a single file overlaps only if it lies directly in `written`, not in a subdirectory. For a file,
            // check only two levels: the file and its parent. `usize::MAX` checks all ancestors.
            let levels = if source.is_file() { 2 } else { usize::MAX };
            let overlaps = is_within(&written, &source, usize::MAX) || is_within(&source, &written, levels);
            (!overlaps, written)
        };

        // For the volume of a Kubernetes pod (`roots` is set), only compare the paths as text. The CSI driver must not
        // wait for the file system, and it writes into a folder of its own anyway.
        let pool = if self.access.roots.is_none() { ThreadPool::start(&self.access).ok() } else { None };
        let Some((is_apart, written)) = pool.and_then(|pool| pool.wait_for(TIMEOUT, check)) else {
            return is_apart;
        };

        self.access.written.push(written);
        is_apart
    }
}

/// Whether `folder` is `path` or one of its ancestors. Only the first `levels` of these paths are checked, beginning
/// with `path` itself.
///
/// This function also compares inodes, because bind mounts give one folder several paths.
fn is_within(path: &Path, folder: &Path, levels: usize) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let folder_inode = inode(folder);
    path.ancestors()
        .take(levels)
        .any(|ancestor| ancestor == folder || (folder_inode.is_some() && inode(ancestor) == folder_inode))
}

/// Resolves the links in an absolute path, whose components need not exist.
fn resolve(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |resolved, part| match (part, resolved.parent()) {
        (Component::ParentDir, Some(parent)) => parent.to_owned(),
        _ => resolved.join(part).canonicalize().unwrap_or_else(|_| resolved.join(part)),
    })
}
