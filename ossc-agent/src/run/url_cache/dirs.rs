//! Manages the directories in which `ossc-agent run` caches the versions of one model URL.
//!
//! Programs may still be reading one version while the next is downloaded. So each version gets its own directory in
//! the URL's folder:
//!
//! ```text
//! url               the URL; also the lock for changes to this folder
//! NAME_1/           the files of one version, which never changes
//! NAME_1.version    that version's id; the file's modification time is when the source last listed the version
//! NAME_2/           ...
//! ```
//!
//! Each program that uses a directory inherits a shared flock(2) on its version file. A new version takes the lowest
//! number that no program uses. Paths are thus reused, which matters because vLLM recompiles its model for each new
//! path.
//!
//! Removing a version deletes only the files that ossc wrote. A directory in which the user has added or changed a file
//! keeps its path and those files, and is no version any more.
//!
//! Programs may need different subsets of the URL's files, such as different formats of the weights. Each subset is a
//! *choice*, and has its own prefix `NAME_`. The directories of different choices are not versions of each other.
//!
//! The cache can have several *places*, such as the user's own folder and a read-only folder in a container image. A
//! *legacy* directory, which release 0.4 created, counts as the oldest version of every choice.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::geteuid;

use crate::run::program::FIRST_DESCRIPTOR;
use ossc_base::Object;
use ossc_config::UrlCache;
use ossc_load::other_users::is_unfinished;
use ossc_modeldir::{STATE_DIR, UsageLock, has_user_files, listed_version, recorded_objects, remove_loaded};
use ossc_sys::file::ignore_missing;
use ossc_sys::file::modes::create_dirs;
use ossc_sys::file_tree::FileTree;
use ossc_sys::in_use::is_any_open;
use ossc_sys::procfs;

/// The mode of each new folder.
const PRIVATE_MODE: u32 = 0o700;
/// The unit of `st_blocks` (stat(2)).
pub(in crate::run) const BLOCK_BYTES: u64 = 512;
/// The name of the file that contains the URL, in the URL's folder.
///
/// A process locks this file while it changes the directories beside it. The file's modification time records when a
/// program last used one of these directories.
pub(super) const URL_FILE: &str = "url";

/// The folder of a URL, while this process holds its lock.
#[derive(Debug)]
pub(super) struct LockedFolder<'a> {
    cache: &'a UrlCache,
    _lock: File,
}

/// The model directory of one version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VersionDir {
    pub(super) path: PathBuf,
    /// Created by release 0.4, which wrote no version file.
    pub(super) is_legacy: bool,
}

impl<'a> LockedFolder<'a> {
    /// Waits for the lock. Creates the folder if it is missing.
    pub(super) fn lock(cache: &'a UrlCache) -> io::Result<Self> {
        let folder = &cache.folder;
        let root = folder.parent().unwrap_or(folder);

        // `sudo -E` keeps HOME. If root created `~/.cache/ossc` for itself, the user could not use the cache any more.
        // An error is ignored, because the next step creates the same folders, and reports why that fails.
        if let Some(caller) = cache.caller {
            ossc_load::create_for(caller, root).ok();
        }

        // Several users may share the parent folders. Only the URL's own folder is private.
        create_dirs(root, |_| ())?;
        DirBuilder::new().recursive(true).mode(PRIVATE_MODE).create(folder)?;

        let mut lock = open_for_lock(&folder.join(URL_FILE))?;
        lock.lock()?;
        if lock.metadata()?.len() == 0 {
            lock.write_all(format!("{}\n", cache.url).as_bytes())?;
        }
        Ok(Self { cache, _lock: lock })
    }

    /// Creates an empty directory, with the lowest number that no program uses. The directory has no version yet.
    ///
    /// If an unused directory has that number, it is renamed to a higher number, unless it has files of the user.
    pub(super) fn create(&self) -> io::Result<VersionDir> {
        let dir = self.lowest_numbered(|dir| {
            if !dir.path.exists() {
                return true;
            }
            // The number becomes free if its unused directory can be moved away.
            !dir.is_in_use() && !has_user_files(&dir.path) && self.move_away(dir)
        });

        ignore_missing(fs::remove_file(dir.version_file()))?;
        DirBuilder::new().mode(PRIVATE_MODE).create(&dir.path)?;
        Ok(dir)
    }

    /// Tries the numbers 1, 2, 3 and so on, and returns the first directory that `fits` accepts. It need not exist.
    fn lowest_numbered(&self, mut fits: impl FnMut(&VersionDir) -> bool) -> VersionDir {
        let UrlCache { folder, dir_prefix, .. } = self.cache;
        let mut number = 0;
        loop {
            number += 1;
            let dir = VersionDir { path: folder.join(format!("{dir_prefix}{number}")), is_legacy: false };
            if fits(&dir) {
                return dir;
            }
        }
    }

    /// Renames a directory to the lowest free number. Returns false if that fails, for example because a model in
    /// memory is mounted on the directory.
    fn move_away(&self, dir: &VersionDir) -> bool {
        let free = self.lowest_numbered(|other| !other.path.exists());
        if fs::rename(&dir.path, &free.path).is_err() {
            return false;
        }

        // The error is ignored, because a directory whose creation was interrupted has no version file to rename.
        fs::rename(dir.version_file(), free.version_file()).ok();
        true
    }

    /// Removes the unused directories of all choices.
    pub(super) fn remove_unused(&self) {
        for dir in own(self.cache) {
            dir.remove_if_unused();
        }
    }

    /// Removes the unused versions except the newest.
    ///
    /// While the newest version is incomplete, the newest complete version is kept too, so that a program can start
    /// during an outage of the source.
    pub(super) fn prune(&self) {
        let versions = versions(self.cache);
        let earlier = versions.get(1..).unwrap_or_default();
        if earlier.iter().all(VersionDir::is_in_use) {
            return;
        }

        let newest_complete = versions.iter().find(|dir| dir.is_complete());
        for dir in earlier.iter().filter(|dir| Some(*dir) != newest_complete) {
            dir.remove_if_unused();
        }
    }
}

/// Whether a path is the directory of a version, and not just what the user had put into a removed one.
pub(super) fn is_version(path: &Path) -> bool {
    let has_entries = || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    path.is_dir() && (path.join(STATE_DIR).exists() || !has_entries())
}

fn legacy(cache: &UrlCache) -> impl Iterator<Item = VersionDir> {
    cache.legacy_dirs.iter().filter(|path| is_version(path)).cloned().map(VersionDir::legacy)
}

/// The directories in one folder of a URL, the newest version first. Like the other functions that list directories,
/// this one needs no lock.
pub(super) fn in_folder(folder: &Path) -> Vec<VersionDir> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path()).filter(|path| is_version(path));

    let mut dirs: Vec<_> = paths.map(|path| VersionDir { path, is_legacy: false }).collect();
    dirs.sort_by_cached_key(|dir| Reverse(dir.last_listed()));
    dirs
}

/// The directories that `run` may change and remove on behalf of this user, for all choices of files.
pub(super) fn own(cache: &UrlCache) -> Vec<VersionDir> {
    let is_own =
        |dir: &VersionDir| dir.path.metadata().is_ok_and(|metadata| metadata.uid() == geteuid().as_raw());

    let mut dirs = in_folder(&cache.folder);
    dirs.extend(legacy(cache).filter(is_own));
    dirs
}

/// The directories of [`own`] that have the program's choice of files.
pub(super) fn versions(cache: &UrlCache) -> Vec<VersionDir> {
    own(cache).into_iter().filter(|dir| dir.is_legacy || dir.has_prefix(&cache.dir_prefix)).collect()
}

/// The directories of the URL in all places of the cache and for all choices of files, the newest first.
pub(super) fn everywhere(cache: &UrlCache) -> Vec<VersionDir> {
    let folders = std::iter::once(&cache.folder).chain(&cache.other_folders);
    let mut dirs: Vec<_> = folders.flat_map(|folder| in_folder(folder)).collect();

    // Unlike `own`, do not check the owner: a directory in a container image may belong to another user.
    dirs.extend(legacy(cache));
    dirs.sort_by_cached_key(|dir| Reverse(dir.last_listed()));
    dirs
}

/// The directories of [`everywhere`] that include the program's choice of files.
pub(super) fn usable(cache: &UrlCache) -> Vec<VersionDir> {
    let is_usable =
        |dir: &VersionDir| dir.is_legacy || dir.has_prefix(&cache.dir_prefix) || dir.is_superset(cache);
    everywhere(cache).into_iter().filter(is_usable).collect()
}

/// Whether a process has this path in its command line.
///
/// `ossc-agent cache rm PATH` does not count, because that command would otherwise find its own argument in use.
fn is_named_by_process(path: &Path) -> bool {
    let names_path = |pid| {
        let Ok(words) = fs::read_to_string(format!("/proc/{pid}/cmdline")) else { return false };
        words.contains(&*path.to_string_lossy()) && !words.contains("\0cache\0rm\0")
    };
    procfs::process_ids().into_iter().flatten().any(names_path)
}

/// Opens or creates a file. NFS locks only a file that is open for writing (flock(2)).
fn open_for_lock(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).open(path)
}

impl VersionDir {
    /// A model directory from release 0.4.
    pub(super) fn legacy(path: PathBuf) -> Self {
        Self { path, is_legacy: true }
    }

    fn version_file(&self) -> PathBuf {
        self.path.with_added_extension("version")
    }

    /// Opens the [`URL_FILE`] of its folder. A directory from release 0.4 has none.
    fn url_file(&self) -> io::Result<File> {
        File::options().append(true).open(self.path.with_file_name(URL_FILE))
    }

    /// Takes the lock of its URL. Returns `None` if the cache is read-only.
    pub(super) fn lock_url(&self) -> Option<File> {
        let file = self.url_file().ok()?;
        file.lock().ok()?;
        Some(file)
    }

    /// Whether the directory belongs to the choice of files with this [`UrlCache::dir_prefix`].
    pub(super) fn has_prefix(&self, prefix: &str) -> bool {
        self.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
    }

    /// Whether the directory belongs to a larger choice of files, which includes all files that the program needs.
    pub(super) fn is_superset(&self, cache: &UrlCache) -> bool {
        cache.superset_prefixes.iter().any(|prefix| self.has_prefix(prefix))
    }

    /// Whether the directory is in another place of the cache, or in another user's folder.
    pub(super) fn is_elsewhere(&self, cache: &UrlCache) -> bool {
        let real_parent = |path: &Path| path.parent()?.canonicalize().ok();
        // Release 0.4 put its directories beside the folders of URLs.
        let own_place =
            if self.is_legacy { real_parent(&cache.folder) } else { cache.folder.canonicalize().ok() };
        real_parent(&self.path) != own_place
    }

    /// When the source last listed its version.
    pub(super) fn last_listed(&self) -> Option<SystemTime> {
        if self.is_legacy {
            return None;
        }
        self.version_file().metadata().ok()?.modified().ok()
    }

    pub(super) fn has_version(&self, version: &str) -> bool {
        fs::read(self.version_file()).is_ok_and(|text| text == version.as_bytes())
    }

    /// Records the version, and that the source has just listed it.
    pub(super) fn set_version(&self, version: &str) -> io::Result<()> {
        // Overwrite the file without truncating it first, so that a kill or a full disk cannot leave it empty.
        let mut file = File::options().write(true).create(true).truncate(false).open(self.version_file())?;
        file.write_all(version.as_bytes())
    }

    /// Returns the objects (remote files) of the directory's version, or `None` unless a load has recorded all of them.
    ///
    /// A version's id is computed from its objects. So the records are whole if they yield the id in the version file.
    pub(super) fn objects(&self) -> Option<Vec<Object>> {
        let objects = recorded_objects(&self.path).ok()?;
        let is_whole = self.is_legacy || self.has_version(&listed_version(&self.path, &objects));
        if is_whole { Some(objects) } else { None }
    }

    /// Whether a load has completed its version.
    pub(super) fn is_complete(&self) -> bool {
        !is_unfinished(&self.path) && self.objects().is_some()
    }

    /// Whether a load or a program uses it.
    pub(super) fn is_in_use(&self) -> bool {
        // Open the file for writing if possible, because NFS needs that for a lock.
        let path = self.version_file();
        let file = File::options().write(true).open(&path).or_else(|_| File::open(&path));

        // A load holds the `UsageLock`. A program holds a shared lock on the version file, which makes `try_lock` fail.
        // Programs of release 0.4 hold no lock, so their command lines are searched instead.
        UsageLock::is_held(&self.path)
            || file.is_ok_and(|file| file.try_lock().is_err())
            || (self.is_legacy && is_named_by_process(&self.path))
            || self.has_open_file()
    }

    /// Whether a program has a file open or mapped, such as one that was given the path that `download --cache` prints.
    fn has_open_file(&self) -> bool {
        // Opening a file of an unfinished load may block.
        if is_unfinished(&self.path) {
            return false;
        }

        let objects = recorded_objects(&self.path).unwrap_or_default();
        is_any_open(objects.iter().map(|object| self.path.join(&object.name)))
    }

    /// Removes the version, and the directory unless it has files of the user. The caller holds the lock of the URL.
    pub(super) fn remove(&self) -> io::Result<()> {
        // The version file goes first, so that an interrupted removal leaves no version.
        ignore_missing(fs::remove_file(self.version_file()))?;
        remove_loaded(&self.path).map_err(io::Error::other)?;

        match fs::remove_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        }
    }

    fn remove_if_unused(&self) {
        if !self.is_in_use() {
            // An error is harmless, because the next `run` tries again.
            self.remove().ok();
        }
    }

    /// The disk space that removing the directory would free. Files that have another hard link do not count.
    pub(super) fn unshared_bytes(&self) -> u64 {
        // After an error, the tree has the files that were found until then.
        let mut tree = FileTree::default();
        let skip_nothing = |_: &std::ffi::OsStr| false;
        tree.add(&self.path, skip_nothing).ok();

        let files = tree.files.iter().map(|(_, file)| file);
        files.filter(|file| file.nlink() == 1).map(|file| file.blocks() * BLOCK_BYTES).sum()
    }

    /// Marks the directory as used until this process's program and its children have exited.
    pub(super) fn reserve_for_program(&self) -> io::Result<()> {
        // The cache may be read-only, as in a container image. The file is then opened for reading only, and the
        // failure to record the time of the last use is ignored.
        let file = open_for_lock(&self.version_file()).or_else(|_| File::open(self.version_file()))?;
        file.lock_shared()?;
        self.url_file().and_then(|url| url.set_modified(SystemTime::now())).ok();

        // Duplicate the descriptor to a number that shell scripts do not use. The duplicate is never closed, and stays
        // open across execve(2), so the program inherits the lock.
        fcntl(file, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
        Ok(())
    }
}
