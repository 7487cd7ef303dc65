//! Finds the modules and data files that Python reads, with inotify(7).
//!
//! A Python program such as vLLM reads thousands of files while it starts. ossc records these files, so that it can
//! read them into the page cache ahead of the next start.
//!
//! An inotify watch covers only one folder. Watching all folders of a Python environment would take too long, because
//! each must first be listed from the disk. So the watcher stays just one level ahead of the program. When the program
//! uses a package, the watcher *enters* that package: it starts to watch the package's folder and its direct
//! subfolders.
//!
//! An event does not say which process caused it, so reads of other programs in these folders are recorded too. An
//! event does not say which bytes were read either, so the watcher assumes the beginning of the file. It records up to
//! 1 MiB of each file, in [grains](ossc_order::StartRecord).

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
use nix::sys::inotify::{AddWatchFlags as Mask, InitFlags, Inotify, InotifyEvent, WatchDescriptor};

use ossc_base::lock;
use ossc_order::{StartRecord, StartStep};

/// Number of threads that handle events. They spend most of their time waiting for the disk, while they list new
/// folders.
const THREADS: usize = 4;
/// How long a thread sleeps after it has handled the queued events. New events accumulate meanwhile, so the program
/// does not wake a thread with each read.
const BATCH_TIME: Duration = Duration::from_millis(4);
/// Maximum number of grains that are recorded for one file. The kernel's own readahead covers the rest of the file.
const MAX_GRAINS: u32 = 8;
/// Maximum number of bytes to read from a `RECORD` file, which lists the files of an installed Python distribution.
/// PyTorch's `RECORD` has 1.5 MB.
const MAX_LIST_BYTES: u64 = 4 << 20;
/// The watcher uses inotify only if the user may create at least this many instances. If fewer are allowed, they are
/// left to other programs.
const MIN_INSTANCE_LIMIT: usize = 8;
/// The folder in which Python caches the bytecode of a package.
const BYTECODE: &str = "__pycache__";

/// Watches the folders of Python packages, and reports reads of their files.
pub(super) struct ImportWatcher {
    /// Called for each grain that is recorded, with the file's path and the index of the grain.
    on_access: Box<dyn Fn(StartStep) + Send + Sync>,
    inotify: Option<Inotify>,
    max_watches: AtomicUsize,
    /// The watched folders, oldest watch first.
    folders: Mutex<BTreeMap<WatchDescriptor, PathBuf>>,
    /// The packages whose folders are watched.
    entered: Mutex<HashSet<PathBuf>>,
    /// Files that this process is about to read itself. The next event of such a file must not be recorded.
    ///
    /// The lock has a second purpose. A thread holds it from reading events until it has recorded them, which keeps
    /// the events in order.
    own_reads: Mutex<HashSet<PathBuf>>,
}

/// A read of a file, or a listing of a folder.
pub(super) struct AccessEvent {
    path: PathBuf,
    is_folder: bool,
}

impl ImportWatcher {
    /// Starts the threads that handle events until the process exits. If inotify is not available, the watcher reports
    /// nothing. The caller then records only the libraries, which it finds by other means.
    pub(super) fn start(on_access: Box<dyn Fn(StartStep) + Send + Sync>) -> Arc<Self> {
        // The user's limits on inotify also apply to the watched program, and to other programs that ossc starts. So
        // create no inotify instance if only a few are allowed, and take at most half of the allowed watches. For
        // scale: Linux 5.10 allows 8,192 watches, and the Python package `transformers` alone needs over 1,000.
        let inotify = if inotify_limit("instances") >= MIN_INSTANCE_LIMIT {
            Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok()
        } else {
            None
        };
        let max_watches = inotify_limit("watches") / 2;

        let watcher = Arc::new(Self {
            on_access,
            inotify,
            max_watches: AtomicUsize::new(max_watches),
            folders: Mutex::default(),
            entered: Mutex::default(),
            own_reads: Mutex::default(),
        });

        for _ in 0..THREADS {
            let watcher = Arc::clone(&watcher);
            let thread = std::thread::Builder::new().name("ossc-imports".to_owned());
            // If a thread cannot start, the others handle its share of the events.
            thread.spawn(move || watcher.run_worker()).ok();
        }
        watcher
    }

    /// Handles batches of events, until polling fails.
    fn run_worker(&self) {
        let Some(inotify) = &self.inotify else { return };

        while poll(&mut [PollFd::new(inotify.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE).is_ok() {
            while let Some(events) = self.next_events() {
                for event in events {
                    if event.is_folder {
                        self.enter(&event.path);
                    } else {
                        self.enter_module(&event.path);
                    }
                }
            }

            std::thread::sleep(BATCH_TIME);
        }
    }

    /// Reads the queued events, records the reads of files, and returns all events. Returns `None` if no event is
    /// queued.
    pub(super) fn next_events(&self) -> Option<Vec<AccessEvent>> {
        let mut own_reads = lock(&self.own_reads);

        let mut events = Vec::new();
        for event in self.inotify.as_ref()?.read_events().ok()? {
            if let Some(path) = self.path_of(&event) {
                events.push(AccessEvent { path, is_folder: event.mask.contains(Mask::IN_ISDIR) });
            }
        }

        for event in &events {
            if event.is_folder {
                continue;
            }
            let is_own_read = own_reads.remove(&event.path);
            if !is_own_read && let Some(path) = event.path.to_str() {
                self.record_file(path);
            }
        }

        Some(events)
    }

    /// Returns the path of the entry that an event names, if its folder is still watched.
    fn path_of(&self, event: &InotifyEvent) -> Option<PathBuf> {
        let folders = lock(&self.folders);
        let folder = folders.get(&event.wd)?;
        Some(folder.join(event.name.as_ref()?))
    }

    /// Records the first grains of a file as read.
    fn record_file(&self, path: &str) {
        // The dynamic loader calls read(2) only for the header of a library, and maps the rest. So pretend that a
        // library has 1 byte, which records only its first grain.
        let size = if is_library(path) { 1 } else { fs::metadata(path).map_or(0, |metadata| metadata.len()) };

        for grain in 0..MAX_GRAINS {
            if u64::from(grain) * StartRecord::GRAIN >= size {
                break;
            }
            (self.on_access)((path.to_owned(), grain));
        }
    }

    /// Starts to watch Python packages, because the process `pid` has mapped the file `library`.
    ///
    /// If the file is an extension module (a module in native code), the packages that contain it are watched. If the
    /// file is the Python interpreter, the folders on its module search path are watched. Other files are ignored.
    pub(super) fn enter_library(&self, pid: u32, library: &Path) {
        let is_extension = [".cpython-", ".abi3."].iter().any(|tag| library.to_string_lossy().contains(tag));
        if is_extension {
            self.enter_enclosing_packages(library);
        }

        if is_named_python(library) {
            self.enter_search_path(pid, library);
        }
    }

    /// Watches each package that encloses `module`, and the folder that contains the outermost package.
    fn enter_enclosing_packages(&self, module: &Path) {
        for folder in module.ancestors().skip(1) {
            let is_watched = self.enter(folder);
            if !is_watched || !folder.join("__init__.py").exists() {
                break;
            }
        }
    }

    /// Watches the folders in which a Python process searches for modules. Returns `None` if the process cannot be
    /// inspected.
    fn enter_search_path(&self, pid: u32, interpreter: &Path) -> Option<()> {
        let command_line = read_proc_file(pid, "cmdline")?;
        let environment = read_proc_file(pid, "environ")?;
        // Returns the value of an environment variable, or an empty string. `prefix` is the variable's name followed by
        // `=`.
        let variable =
            |prefix| environment.split('\0').find_map(|entry| entry.strip_prefix(prefix)).unwrap_or_default();

        // In a virtual environment, the interpreter is started through a symlink, and the environment's packages are
        // next to that symlink. `interpreter` is the symlink's target. So find the symlink from the first word of the
        // command line.
        let program = command_line.split('\0').next()?;
        let working_dir = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
        let symlink =
            ossc_sys::process::find_program(program.as_ref(), variable("PATH=").as_ref(), &working_dir);

        if let Some(symlink) = &symlink {
            self.enter_installation(symlink);
        }
        self.enter_installation(interpreter);

        for folder in variable("PYTHONPATH=").split(':') {
            if !folder.is_empty() {
                self.enter(&working_dir.join(folder));
            }
        }
        Some(())
    }

    /// Watches the standard library and the installed packages that belong to the interpreter `PREFIX/bin/python`.
    fn enter_installation(&self, interpreter: &Path) {
        // Strip `bin/python`.
        let Some(prefix) = interpreter.ancestors().nth(2) else { return };

        for lib in ["lib", "local/lib"] {
            let Ok(entries) = fs::read_dir(prefix.join(lib)) else { continue };
            for entry in entries.flatten() {
                let folder = entry.path();
                if is_named_python(&folder) && !folder.is_symlink() {
                    self.enter(&folder);
                    self.enter(&folder.join("site-packages"));
                    self.enter(&folder.join("dist-packages"));
                }
            }
        }
    }

    /// If this file is a module, watches its package, and caches the inode of its source file.
    pub(super) fn enter_module(&self, path: &Path) {
        let Some((package, name)) = package_and_name(path) else { return };
        self.enter(package);

        // Python will stat the source file, to compare its modification time with the bytecode. This call only brings
        // the inode into the cache, so its result does not matter.
        fs::metadata(package.join(format!("{name}.py"))).ok();
    }

    /// Returns the files that a distribution's `RECORD` lists.
    ///
    /// Python's `importlib.metadata` checks that each of these files exists (`Distribution.files`, since Python 3.12).
    /// The package `transformers` triggers that check for every distribution in the environment. The check raises no
    /// inotify event, so the watcher can learn these files only from the list.
    pub(super) fn listed_files(&self, path: &Path) -> Option<Vec<PathBuf>> {
        // `path` is `ROOT/NAME.dist-info/RECORD`, and the paths in the list are relative to `ROOT`.
        let root = path.ancestors().nth(2)?;
        let (mut file, size) = ossc_sys::page_cache::open_stored(path)?;
        let mut list = vec![0; usize::try_from(size.min(MAX_LIST_BYTES)).ok()?];

        // The read below raises an event, which must not be recorded as an access of the program. An event is raised
        // only if the folder is watched, so add the watch first, and note the read only if that succeeds.
        let mut own_reads = lock(&self.own_reads);
        let is_watched = self.watch(path.parent()?.to_owned());
        if is_watched {
            own_reads.insert(path.to_owned());
        }
        drop(own_reads);
        file.read_exact(&mut list).ok()?;

        // Each line is `PATH,HASH,SIZE`.
        String::from_utf8_lossy(&list).lines().map(|line| Some(root.join(line.split(',').next()?))).collect()
    }

    /// Watches a package's folder, and the bytecode folder of each subpackage.
    ///
    /// The import of a subpackage begins by reading the bytecode of its `__init__`. So a watch on the subpackage's
    /// bytecode folder gives the earliest sign that the subpackage is used. As a side effect, adding the watches brings
    /// the folders into the kernel's cache.
    ///
    /// Returns false if this call failed to watch or list the package. Each package is tried only once, and later
    /// calls return true.
    fn enter(&self, package: &Path) -> bool {
        let is_new = lock(&self.entered).insert(package.to_owned());
        if !is_new {
            return true;
        }

        let is_watched = self.watch(package.to_owned());
        if !is_watched {
            return false;
        }

        let Ok(entries) = fs::read_dir(package) else { return false };
        for entry in entries.flatten() {
            // A symlink may point to a folder, so skip only regular files.
            let may_be_folder = entry.file_type().is_ok_and(|kind| !kind.is_file());
            if !may_be_folder {
                continue;
            }

            // If the subfolder has no bytecode folder, watch the subfolder itself.
            let watches_bytecode = self.watch(entry.path().join(BYTECODE));
            if !watches_bytecode {
                self.watch(entry.path());
            }
        }
        true
    }

    /// Adds a watch for reads in `folder`, and returns whether that succeeded.
    fn watch(&self, folder: PathBuf) -> bool {
        let Some(inotify) = &self.inotify else { return false };
        if lock(&self.folders).len() >= self.max_watches.load(Relaxed) {
            return false;
        }

        let added = inotify.add_watch(&folder, Mask::IN_ACCESS | Mask::IN_ONLYDIR);
        let mut folders = lock(&self.folders);
        match added {
            Ok(descriptor) => {
                folders.entry(descriptor).or_insert(folder);
                true
            }
            Err(Errno::ENOSPC) => {
                // The user's limit of watches is reached. Remove the newer half of our watches, so that other programs
                // can add some.
                self.max_watches.fetch_min(folders.len() / 2, Relaxed);
                while folders.len() > self.max_watches.load(Relaxed)
                    && let Some((newest, _)) = folders.pop_last()
                {
                    // This fails if the folder was deleted, which already removed the watch.
                    inotify.rm_watch(newest).ok();
                }
                false
            }
            Err(_) => false,
        }
    }
}

/// Returns the inotify limit on `instances` or `watches`.
///
/// The user and the user namespace each have such a limit, and the lower value applies. If neither can be read, the
/// result is 0, and nothing is watched.
fn inotify_limit(limit: &str) -> usize {
    // For `watches`, this reads /proc/sys/fs/inotify/max_user_watches and /proc/sys/user/max_inotify_watches.
    let read = |name| ossc_sys::procfs::read_number(format!("/proc/sys/{name}_{limit}"));
    ["fs/inotify/max_user", "user/max_inotify"].into_iter().filter_map(read).min().unwrap_or(0)
}

/// Reads a file in a process's /proc directory as text.
fn read_proc_file(pid: u32, name: &str) -> Option<String> {
    let bytes = fs::read(format!("/proc/{pid}/{name}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Whether the file is named like a shared library, such as `libc.so` or `libc.so.6`.
fn is_library(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.ends_with(".so") || name.contains(".so."))
}

/// Whether the last component of `path` starts with `python`, like an interpreter or the folder of its library.
fn is_named_python(path: &Path) -> bool {
    path.to_string_lossy().rsplit('/').next().is_some_and(|name| name.starts_with("python"))
}

/// Returns the package folder and the name of a module, given its source or bytecode file. `None` for other files.
fn package_and_name(path: &Path) -> Option<(&Path, &str)> {
    let folder = path.parent()?;
    let (name, suffix) = path.file_name()?.to_str()?.split_once('.')?;

    if folder.ends_with(BYTECODE) {
        Some((folder.parent()?, name))
    } else if suffix == "py" {
        Some((folder, name))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_is_recognized_by_its_own_name() {
        assert!(is_library("/lib/libc.so.6"));
        assert!(is_library("/venv/torch/_C.cpython-312-x86_64-linux-gnu.so"));
        assert!(!is_library("/home/j.soto/venv/torch/__init__.py"));
        assert!(!is_library("/venv/a.so.d/config.json"));
        assert!(!is_library("/venv/words.sorted.txt"));
    }
}
