//! Finds the modules and data files that Python reads, with inotify(7).
//!
//! An environment has too many folders to walk them on a cold disk. So the watches stay one level ahead of the program: when it uses a
//! package, the folders in that package get theirs. Events name no process, so the reads of other programs in these folders count, too.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::Read as _;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags as Mask, InitFlags, Inotify, WatchDescriptor};

use ossc_base::lock;
use ossc_order::{StartRecord, StartStep};

/// Threads that take events. Most of their time goes to new folders on a cold disk.
const THREADS: usize = 4;
/// Events gather for this time, so that the program does not wake a thread with each read.
const BATCH_TIME: Duration = Duration::from_millis(4);
/// Most grains of a file that count as read. The kernel reads ahead in the rest.
const MAX_GRAINS: u32 = 8;
/// Most bytes of the list of a distribution's files. That of PyTorch has 1.5 MB.
const MAX_LIST_BYTES: u64 = 4 << 20;
const BYTECODE: &str = "__pycache__";

pub(super) struct ImportWatcher {
    on_access: Box<dyn Fn(StartStep) + Send + Sync>,
    inotify: Option<Inotify>,
    max_watches: AtomicUsize,
    folders: Mutex<BTreeMap<WatchDescriptor, PathBuf>>,
    /// The packages whose folders are watched.
    entered: Mutex<HashSet<PathBuf>>,
    /// Files whose next event is of this process. Locked from the read of events until they are recorded, which keeps their order.
    own_reads: Mutex<HashSet<PathBuf>>,
}

/// The limit of the user or the user namespace.
fn limit_of(limit: &str) -> usize {
    let read = |name| ossc_sys::procfs::read_number(format!("/proc/sys/{name}_{limit}"));
    ["fs/inotify/max_user", "user/max_inotify"].into_iter().filter_map(read).min().unwrap_or(0)
}

impl ImportWatcher {
    /// Starts the threads that take the events, until the process ends. Without inotify, a record has only libraries.
    pub(super) fn start(on_access: Box<dyn Fn(StartStep) + Send + Sync>) -> Arc<Self> {
        let init = || Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
        // The program and other starts need inotify, too. Linux 5.10 has 8,192 watches, and transformers alone takes over 1,000.
        let (inotify, max_watches) =
            ((limit_of("instances") >= 8).then(init).flatten(), (limit_of("watches") / 2).into());
        let (folders, entered, own_reads) = Default::default();
        let watcher = Arc::new(Self { on_access, inotify, max_watches, folders, entered, own_reads });
        for watcher in std::iter::repeat_n(Arc::clone(&watcher), THREADS) {
            std::thread::Builder::new().name("ossc-imports".to_owned()).spawn(move || watcher.work()).ok();
        }
        watcher
    }

    fn work(&self) -> Option<()> {
        loop {
            poll(&mut [PollFd::new(self.inotify.as_ref()?.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE)
                .ok()?;
            for (path, is_folder) in std::iter::from_fn(|| self.next_events()).flatten() {
                if is_folder {
                    self.enter(&path)
                } else {
                    self.enter_module(&path)
                };
            }
            std::thread::sleep(BATCH_TIME);
        }
    }

    /// Takes events, if there are any, and records the files. Returns all paths, each with whether it is a folder that was listed.
    pub(super) fn next_events(&self) -> Option<Vec<(PathBuf, bool)>> {
        let (mut own_reads, mut paths) = (lock(&self.own_reads), Vec::new());
        for event in self.inotify.as_ref()?.read_events().ok()? {
            let path =
                lock(&self.folders).get(&event.wd).zip(event.name).map(|(folder, name)| folder.join(name));
            paths.extend(path.map(|path| (path, event.mask.contains(Mask::IN_ISDIR))));
        }
        for text in paths.iter().filter(|it| !it.1 && !own_reads.remove(&it.0)).filter_map(|it| it.0.to_str())
        {
            // The dynamic loader reads only the head of a library.
            let size =
                if text.contains(".so") { 1 } else { fs::metadata(text).map_or(0, |about| about.len()) };
            let grains = (0..MAX_GRAINS).take_while(|grain| u64::from(*grain) * StartRecord::GRAIN < size);
            grains.for_each(|grain| (self.on_access)((text.to_owned(), grain)));
        }
        Some(paths)
    }

    /// Watches the packages around a file that a process has mapped, if it is Python or one of its extension modules.
    pub(super) fn enter_library(&self, pid: u32, library: &Path) -> Option<()> {
        let is_python = |path: &Path| {
            path.to_string_lossy().rsplit('/').next().is_some_and(|it| it.starts_with("python"))
        };
        if [".cpython-", ".abi3."].iter().any(|tag| library.to_string_lossy().contains(tag)) {
            // Each package around it, and the folder that has the outermost one.
            library
                .ancestors()
                .skip(1)
                .find(|it| self.enter(it).is_none() || !it.join("__init__.py").exists());
        }
        let read = |name| {
            fs::read(format!("/proc/{pid}/{name}")).map(|it| String::from_utf8_lossy(&it).into_owned())
        };
        let (words, variables) =
            is_python(library).then(|| read("cmdline").ok().zip(read("environ").ok()))??;
        let get = |name| variables.split('\0').find_map(|entry| entry.strip_prefix(name)).unwrap_or_default();
        // In a virtual environment, the interpreter is a link, and only the first word names it.
        let (first, directory) = (words.split('\0').next()?, fs::read_link(format!("/proc/{pid}/cwd")).ok()?);
        let link = ossc_sys::process::find_program(first.as_ref(), get("PATH=").as_ref(), &directory);
        let prefixes = link.iter().map(AsRef::as_ref).chain([library]).filter_map(|it| it.ancestors().nth(2));
        let folders =
            prefixes.flat_map(|it| ["lib", "local/lib"].map(|lib| it.join(lib))).flat_map(fs::read_dir);
        let versions =
            folders.flatten().flatten().map(|it| it.path()).filter(|it| is_python(it) && !it.is_symlink());
        let roots = versions.flat_map(|it| [it.clone(), it.join("site-packages"), it.join("dist-packages")]);
        let named = get("PYTHONPATH=").split(':').filter(|it| !it.is_empty()).map(|it| directory.join(it));
        for root in roots.chain(named) {
            self.enter(&root);
        }
        Some(())
    }

    /// If this file is a module, watches its package, and reads the inode of its source, whose time Python compares.
    pub(super) fn enter_module(&self, path: &Path) -> Option<()> {
        let (folder, (name, suffix)) = (path.parent()?, path.file_name()?.to_str()?.split_once('.')?);
        let package =
            if folder.ends_with(BYTECODE) { folder.parent()? } else { (suffix == "py").then_some(folder)? };
        self.enter(package).and(fs::metadata(package.join(format!("{name}.py"))).ok().map(drop))
    }

    /// The files that a distribution's `RECORD` lists. `importlib.metadata` checks that each one exists (`Distribution.files`,
    /// since Python 3.12), which raises no event. transformers has it do that for the whole environment.
    pub(super) fn listed_files(&self, path: &Path) -> Option<Vec<PathBuf>> {
        let (root, (mut file, size)) = (path.ancestors().nth(2)?, ossc_sys::page_cache::open_stored(path)?);
        let mut list = vec![0; usize::try_from(size.min(MAX_LIST_BYTES)).ok()?];
        lock(&self.own_reads).extend(self.watch(path.parent()?.to_owned()).map(|()| path.to_owned()));
        file.read_exact(&mut list).ok()?;
        String::from_utf8_lossy(&list).lines().map(|line| Some(root.join(line.split(',').next()?))).collect()
    }

    /// Watches a package, and the bytecode of those in it, of which an import reads `__init__` first. That also reads their directories into memory.
    fn enter(&self, package: &Path) -> Option<()> {
        if lock(&self.entered).insert(package.to_owned()) {
            self.watch(package.to_owned())?;
            let entries = fs::read_dir(package).ok()?.flatten();
            for folder in entries.filter(|it| it.file_type().is_ok_and(|kind| !kind.is_file())) {
                self.watch(folder.path().join(BYTECODE)).or_else(|| self.watch(folder.path()));
            }
        }
        Some(())
    }

    fn watch(&self, folder: PathBuf) -> Option<()> {
        let inotify =
            self.inotify.as_ref().filter(|_| lock(&self.folders).len() < self.max_watches.load(Relaxed))?;
        let (added, mut folders) =
            (inotify.add_watch(&folder, Mask::IN_ACCESS | Mask::IN_ONLYDIR), lock(&self.folders));
        if added == Err(Errno::ENOSPC) {
            // The user has no watch left, so the newer half goes back to other programs.
            self.max_watches.fetch_min(folders.len() / 2, Relaxed);
            while folders.len() > self.max_watches.load(Relaxed) {
                inotify.rm_watch(folders.pop_last()?.0).ok();
            }
        }
        folders.entry(added.ok()?).or_insert(folder);
        Some(())
    }
}
