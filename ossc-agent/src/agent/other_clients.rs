//! Finds the clients of a model in memory that were started without `run`.
//!
//! Such a client has returned paths that lead into the tmpfs, so the memory must stay while it lives. It shows itself by an open(2)
//! of a branch, a list of files or a lock, which fanotify(7) reports with its process. The files of the model get no mark: on some kernels its
//! removal lets held readers pass (`gate::mark_removal`).

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use ossc_config::Config;
use ossc_sys::fanotify::{EventBuffer, Group, MAX_BATCH_EVENTS, Mark};
use ossc_sys::procfs;

/// Most reads of events in one call: as many events as the kernel queues (`FANOTIFY_DEFAULT_MAX_EVENTS`).
const MAX_READS: usize = 16_384 / MAX_BATCH_EVENTS;
/// Most ancestors of a process that are examined.
const MAX_DEPTH: usize = 64;

pub(super) struct OtherClients {
    group: Group,
    /// Folders that are not watched yet, because the first client creates them.
    unwatched: Vec<PathBuf>,
    /// The program descends from this process.
    root: u32,
    clients: HashSet<u32>,
}

impl OtherClients {
    /// Begins to watch, if `run` keeps a hub's model in memory. The program descends from the process `root`.
    pub(super) fn watch(config: &Config, root: u32) -> Option<Self> {
        let cache = config.hub_cache.as_ref().filter(|_| config.in_memory && config.process.is_run())?;
        let group = Group::for_notifications().ok()?;
        let unwatched = ossc_hub_cache::lookup_folders(cache).into();
        let mut clients = Self { group, unwatched, root, clients: HashSet::new() };
        clients.is_any_alive();
        Some(clients)
    }

    /// Whether such a client is alive. To be called several times a second, while the program's processes still have their parents.
    pub(super) fn is_any_alive(&mut self) -> bool {
        let watch = |path: &Path| self.group.watch_folder(open_folder(path)?.as_fd()).ok();
        self.unwatched.retain(|path| watch(path).is_none());
        let (mut buffer, mut seen) = (EventBuffer::new(), HashSet::new());
        for _ in 0..MAX_READS {
            let Ok(events) = self.group.read(Mark::Open, MAX_BATCH_EVENTS, &mut buffer) else { break };
            seen.extend(events.flatten().map(|event| event.pid));
        }
        let root = self.root;
        self.clients.extend(seen.into_iter().filter(|pid| is_other(*pid, root)));
        self.clients.retain(|pid| procfs::is_alive(*pid));
        !self.clients.is_empty()
    }
}

fn open_folder(path: &Path) -> Option<File> {
    File::options().read(true).custom_flags(OFlag::O_DIRECTORY.bits()).open(path).ok()
}

/// Whether a process belongs neither to the program nor to ossc.
fn is_other(pid: u32, root: u32) -> bool {
    let mut ancestors = std::iter::successors(Some(pid), |pid| procfs::parent_pid(*pid).ok()).take(MAX_DEPTH);
    procfs::name_of(pid).is_ok_and(|name| !name.starts_with("ossc-")) && !ancestors.any(|pid| pid == root)
}
