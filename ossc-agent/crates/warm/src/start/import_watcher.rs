//! Finds the modules and data files that Python reads, with inotify(7).
//!
//! A Python environment contains too many folders to walk them on a cold disk. The watches therefore stay one level
//! ahead of the program: when the program uses a package, the folders in that package are watched. Events do not
//! identify a process, so reads of other programs in these folders are recorded, too.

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

/// Number of threads that handle events. They spend most of their time listing new folders on a cold disk.
const THREADS: usize = 4;
/// How long events accumulate between two batches, so that the program does not wake a thread with each read.
const BATCH_TIME: Duration = Duration::from_millis(4);
/// Maximum number of grains of a file that are recorded as read. The kernel's own readahead covers the rest.
const MAX_GRAINS: u32 = 8;
/// Maximum number of bytes read from a distribution's `RECORD` file. PyTorch's is 1.5 MB.
const MAX_LIST_BYTES: u64 = 4 << 20;
const BYTECODE: &str = "__pycache__";

/// Watches the folders of Python packages, and reports reads of their files.
pub(super) struct ImportWatcher {
    on_access: Box<dyn Fn(StartStep) + Send + Sync>,
    inotify: Option<Inotify>,
    max_watches: AtomicUsize,
    /// The watched folders, oldest watch first.
    folders: Mutex<BTreeMap<WatchDescriptor, PathBuf>>,
    /// The packages whose folders are watched.
    entered: Mutex<HashSet<PathBuf>>,
    /// Files whose next event is caused by this process, and must not be recorded. The lock is held from reading events
    /// until they are recorded, which preserves their order.
    own_reads: Mutex<HashSet<PathBuf>>,
}

/// A read of a file, or a listing of a folder.
fn limit_of(limit: &str) -> usize {
    let read = |name| ossc_sys::procfs::read_number(format!("/proc/sys/{name}_{limit}"));
    ["fs/inotify/max_user", "user/max_inotify"].into_iter().filter_map(read).min().unwrap_or(0)
}

impl ImportWatcher {
    /// Starts the threads that handle events until the process exits. Without inotify, only libraries are recorded.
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

    /// Reads queued events, records the files among them, and returns all of them. Returns `None` if none is queued.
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

    /// Returns the path of the entry that an event names, if its folder is still watched.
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

    /// Records the first grains of a file as read.
    pub(super) fn enter_module(&self, path: &Path) -> Option<()> {
        let (folder, (name, suffix)) = (path.parent()?, path.file_name()?.to_str()?.split_once('.')?);
        let package =
            if folder.ends_with(BYTECODE) { folder.parent()? } else { (suffix == "py").then_some(folder)? };
        self.enter(package).and(fs::metadata(package.join(format!("{name}.py"))).ok().map(drop))
    }

    /// Watches the packages around a file that a process mapped, if the file is Python or one of its extension modules.
    pub(super) fn listed_files(&self, path: &Path) -> Option<Vec<PathBuf>> {
        let (root, (mut file, size)) = (path.ancestors().nth(2)?, ossc_sys::page_cache::open_stored(path)?);
        let mut list = vec![0; usize::try_from(size.min(MAX_LIST_BYTES)).ok()?];
        lock(&self.own_reads).extend(self.watch(path.parent()?.to_owned()).map(|()| path.to_owned()));
        file.read_exact(&mut list).ok()?;
        String::from_utf8_lossy(&list).lines().map(|line| Some(root.join(line.split(',').next()?))).collect()
    }

    /// Watches each package that encloses `module`, and the folder that contains the outermost package.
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
