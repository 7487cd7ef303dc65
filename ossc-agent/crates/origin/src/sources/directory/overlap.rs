//! Keeps ossc from writing into a directory that it loads a model from.
//!
//! A model's source can be a directory, such as `/mnt/share/model`. If the download directory were inside the source,
//! or the source inside the download directory, the load could overwrite or remove the originals. Symbolic links and
//! bind mounts can hide such an overlap, so comparing the paths as text is not enough.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::config::SourceConfig;
use crate::directory::ThreadPool;

/// How long the check waits for the source's file system. If the file system hangs, the paths are only compared as
/// text.
const TIMEOUT: Duration = Duration::from_secs(2);

impl SourceConfig {
    /// Returns true if it is safe to write a model into the directory `written`, and false if that could modify this
    /// source. A source that is not a path is always safe.
    ///
    /// This function also records `written`, so that later listings of the source refuse links that point into it.
    pub fn keep_apart(&mut self, written: &Path) -> bool {
        let (Some(source), Ok(written)) = (self.path(), std::path::absolute(written)) else { return true };
        // This simple comparison is the result if the thorough `check` is skipped or times out.
        let is_apart = !written.starts_with(&source);

        let check = move || {
            let source = resolve(&source);
            let written = resolve(&written);
            // The two overlap if `written` is inside the source, or if the source is inside `written`. A source that is
            // a single file may lie in a subdirectory of `written`. So for a file, check only the file and its parent.
            let levels = if source.is_file() { 2 } else { usize::MAX };
            let overlaps = is_within(&written, &source, usize::MAX) || is_within(&source, &written, levels);
            (!overlaps, written)
        };

        // Run the check on another thread, so that a hanging file system causes only a timeout. Skip the check for the
        // volume of a Kubernetes pod, the only case in which `roots` is set. The CSI driver must not wait for the file
        // system, and it writes into a folder of its own anyway.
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
    let mut resolved = PathBuf::new();
    for part in path.components() {
        resolved = match (part, resolved.parent()) {
            (Component::ParentDir, Some(parent)) => parent.to_owned(),
            // `canonicalize` fails for a component that does not exist, which is then kept as it is.
            _ => resolved.join(part).canonicalize().unwrap_or_else(|_| resolved.join(part)),
        };
    }
    resolved
}
