//! The user who reads a directory, and for pods the allowed roots.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use nix::fcntl::OFlag;

use crate::settings::{SettingError, Variables};
use ossc_base::env_vars;
use ossc_sys::file::{current_metadata, open_with_flags};
use ossc_sys::procfs::fd_path;

/// The user and group of pods. The driver does not learn those of a pod, and NFS maps root to these (exports(5),
/// `root_squash`).
const NOBODY: (u32, u32) = (65534, 65534);

/// Limits what a source of this machine can show.
#[derive(Debug, Clone, Default)]
pub struct DirectoryAccess {
    /// User and group; None = those of the process.
    pub(super) user: Option<(u32, u32)>,
    /// Each file must be below one of these; None = anywhere.
    pub(crate) roots: Option<Vec<PathBuf>>,
    /// The load writes into these, so no link may lead there.
    pub(crate) written: Vec<PathBuf>,
}

impl DirectoryAccess {
    pub(crate) fn of(source: &Path, env: &dyn Variables) -> Result<Self, SettingError> {
        let roots: Option<Vec<_>> = env
            .get_raw(env_vars::internal::OSSC_VOLUME_ROOTS)
            .map(|text| text.lines().map(PathBuf::from).collect());
        let is_below = |root: &PathBuf| {
            source.starts_with(root) && source.components().all(|part| part != Component::ParentDir)
        };
        if roots.as_ref().is_some_and(|roots| !roots.iter().any(is_below)) {
            let wanted = "pods may not read this directory; \
                 hint: an administrator can add it to volumes.directories in the chart's values";
            return Err(SettingError::invalid("from", &source.to_string_lossy(), wanted));
        }

        let id = |name| env.get(name)?.parse().ok();
        let user = if roots.is_some() { Some(NOBODY) } else { id("SUDO_UID").zip(id("SUDO_GID")) };
        Ok(Self { user: user.filter(|_| nix::unistd::geteuid().is_root()), roots, written: Vec::new() })
    }

    /// Returns the metadata from the server, not from the cache of this machine's client.
    pub(super) fn metadata(&self, path: &Path) -> io::Result<fs::Metadata> {
        self.with(path, |path| current_metadata(&open_with_flags(path, OFlag::O_PATH)?))
    }

    /// Opens a file for reading, and does not wait for the writer of a FIFO that replaced it.
    pub(super) fn open(&self, path: &Path) -> io::Result<File> {
        self.with(path, |path| open_with_flags(path, OFlag::O_NONBLOCK))
    }

    /// Checks that the file is below a root, and calls `action` with a path of the same file that no link can redirect.
    pub(super) fn with<T>(&self, path: &Path, action: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let Some(roots) = &self.roots else { return action(path) };
        let file = open_with_flags(path, OFlag::O_PATH)?;
        let pinned = fd_path(&file);
        let real = fs::read_link(&pinned)?;
        if !roots.iter().any(|root| real.starts_with(root)) {
            return Err(io::Error::other("a link points outside volumes.directories"));
        }
        action(&pinned)
    }
}
