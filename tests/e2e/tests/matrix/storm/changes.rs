//! Counts the names that are created, renamed and removed below a directory.

use std::collections::HashMap;
use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

/// Watches a tree with inotify(7). It misses what happens in a new directory before it has seen that directory.
pub(super) struct Changes {
    inotify: Inotify,
    directories: HashMap<WatchDescriptor, PathBuf>,
    count: usize,
}

impl Changes {
    pub(super) fn below(root: &Path) -> anyhow::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let mut changes = Self { inotify, directories: HashMap::new(), count: 0 };
        changes.watch(root);
        Ok(changes)
    }

    /// Watches a directory and those below it. Ignores a path that is no directory, or has disappeared.
    fn watch(&mut self, path: &Path) {
        let events = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE;
        let flags = events | AddWatchFlags::IN_ONLYDIR | AddWatchFlags::IN_DONT_FOLLOW;
        let Ok(descriptor) = self.inotify.add_watch(path, flags) else { return };
        self.directories.insert(descriptor, path.to_owned());

        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            self.watch(&entry.path());
        }
    }

    /// The number of changes that [`Self::wait`] has seen.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Waits for the next changes, or until the timeout.
    pub(super) fn wait(&mut self, timeout_ms: u8) -> anyhow::Result<()> {
        poll(&mut [PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN)], timeout_ms)?;
        let events = match self.inotify.read_events() {
            Err(Errno::EAGAIN) => return Ok(()),
            events => events?,
        };

        for event in events {
            let Some(name) = event.name else { continue };
            self.count += 1;

            if event.mask.contains(AddWatchFlags::IN_ISDIR)
                && let Some(parent) = self.directories.get(&event.wd)
            {
                self.watch(&parent.join(name));
            }
        }
        Ok(())
    }
}
