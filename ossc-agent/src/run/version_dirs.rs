//! The model directories of one URL in a user's cache, one for each version.
//!
//! A directory never changes its version. `NAME_1.version` has the version of the directory `NAME_1`, and each program that uses the
//! directory inherits a shared flock(2) of that file. Its modification time tells when the source last had the version.
//!
//! Programs that choose other files of the URL have directories of their own, which are no versions of each other. A directory of release
//! 0.4 counts as the oldest version of each choice.
//!
//! A new version gets the lowest number that no program uses, because vLLM compiles its model again for each new path.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::geteuid;

use super::program::FIRST_DESCRIPTOR;
use ossc_base::Object;
use ossc_config::UrlCache;
use ossc_load::other_users::is_unfinished;
use ossc_modeldir::{UsageLock, listed_version, recorded_objects};
use ossc_sys::file::{create_public_dirs, ignore_missing};
use ossc_sys::file_tree::FileTree;
use ossc_sys::procfs;

/// The mode of each folder.
const PRIVATE: u32 = 0o700;
/// The unit of `st_blocks` (stat(2)).
pub(super) const BLOCK_BYTES: u64 = 512;
/// The file that has the URL. Its lock allows changes of the directories, and its modification time is their last use.
pub(super) const URL_FILE: &str = "url";

/// The folder of a URL, while this process has its lock.
#[derive(Debug)]
pub(super) struct VersionDirs<'a> {
    cache: &'a UrlCache,
    _lock: File,
}

/// The model directory of one version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VersionDir {
    pub(super) path: PathBuf,
    /// Release 0.4 has made it, so no file has its version.
    pub(super) is_legacy: bool,
}

impl<'a> VersionDirs<'a> {
    /// Creates the folder if it is missing.
    pub(super) fn lock(cache: &'a UrlCache, url: &str) -> io::Result<Self> {
        let folder = &cache.folder;
        create_public_dirs(folder.parent().unwrap_or(folder), |_| ())?;
        DirBuilder::new().recursive(true).mode(PRIVATE).create(folder)?;
        // Kubernetes opens the folders of a volume to its `fsGroup`.
        fs::set_permissions(folder, Permissions::from_mode(PRIVATE)).ok();
        let lock = open(&folder.join(URL_FILE))?;
        lock.lock()?;
        if lock.metadata()?.len() == 0 {
            (&lock).write_all(format!("{url}\n").as_bytes())?;
        }
        Ok(Self { cache, _lock: lock })
    }

    /// The directory with the lowest number that fits.
    fn first(&self, mut fits: impl FnMut(&VersionDir) -> bool) -> VersionDir {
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

    /// Makes an empty directory without a version. The unused directory that has its number gets a higher one.
    pub(super) fn create(&self) -> io::Result<VersionDir> {
        let move_away = |dir: &VersionDir| {
            let free = self.first(|other| !other.path.exists());
            // This fails for the mount of a model in memory.
            let is_moved = fs::rename(&dir.path, &free.path).is_ok();
            if is_moved {
                fs::rename(dir.version_file(), free.version_file()).ok();
            }
            is_moved
        };
        let dir = self.first(|dir| !dir.path.exists() || !dir.is_in_use() && move_away(dir));
        ignore_missing(fs::remove_file(dir.version_file()))?;
        DirBuilder::new().mode(PRIVATE).create(&dir.path).map(|()| dir)
    }

    /// Removes the unused directories of all choices.
    pub(super) fn remove_unused(&self) {
        list_all(self.cache).iter().for_each(VersionDir::remove_if_unused);
    }

    /// Removes the unused versions but the newest one. Until that is complete, the newest complete one stays for an outage.
    pub(super) fn prune(&self) {
        let versions = list(self.cache);
        if versions.iter().skip(1).all(VersionDir::is_in_use) {
            return;
        }
        let complete = versions.iter().find(|dir| !is_unfinished(&dir.path) && dir.objects().is_some());
        versions.iter().skip(1).filter(|dir| Some(*dir) != complete).for_each(VersionDir::remove_if_unused);
    }
}

/// This user's directories of a URL, the newest version first. Needs no lock.
pub(super) fn list_all(cache: &UrlCache) -> Vec<VersionDir> {
    let is_own = |path: &PathBuf| path.metadata().is_ok_and(|it| it.uid() == geteuid().as_raw());
    let legacy = cache.legacy_dirs.clone().into_iter().filter(is_own).map(VersionDir::legacy);
    list_in(&cache.folder).into_iter().chain(legacy).collect()
}

/// The directories in one folder of a URL, the newest version first.
pub(super) fn list_in(folder: &Path) -> Vec<VersionDir> {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut dirs: Vec<_> =
        paths.filter(|path| path.is_dir()).map(|path| VersionDir { path, is_legacy: false }).collect();
    dirs.sort_by_cached_key(|dir| Reverse(dir.last_listed()));
    dirs
}

/// The directories of [`list_all`] that have the program's choice of files.
pub(super) fn list(cache: &UrlCache) -> Vec<VersionDir> {
    list_all(cache).into_iter().filter(|dir| dir.is_legacy || dir.has_prefix(&cache.dir_prefix)).collect()
}

/// Whether a process has this path in its command line, except as the argument of `cache rm`.
fn is_named_by_process(path: &Path) -> bool {
    let names = |pid| {
        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|it| it.contains(&*path.to_string_lossy()) && !it.contains("\0cache\0rm\0"))
    };
    procfs::process_ids().into_iter().flatten().any(names)
}

/// NFS locks only a file that is open for writing (flock(2)).
fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).open(path)
}

impl VersionDir {
    /// A model directory of release 0.4.
    pub(super) fn legacy(path: PathBuf) -> Self {
        Self { path, is_legacy: true }
    }

    fn version_file(&self) -> PathBuf {
        self.path.with_added_extension("version")
    }

    /// The file with the lock of its URL. A model directory of release 0.4 has none.
    fn url_file(&self) -> io::Result<File> {
        File::options().append(true).open(self.path.with_file_name(URL_FILE))
    }

    /// Takes the lock of its URL, unless the cache is read-only.
    pub(super) fn lock_url(&self) -> Option<File> {
        self.url_file().ok().filter(|file| file.lock().is_ok())
    }

    /// Whether it has the choice of files with this [`UrlCache::dir_prefix`].
    pub(super) fn has_prefix(&self, prefix: &str) -> bool {
        self.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
    }

    /// When the source last had its version.
    pub(super) fn last_listed(&self) -> Option<SystemTime> {
        self.version_file().metadata().and_then(|it| it.modified()).ok().filter(|_| !self.is_legacy)
    }

    pub(super) fn has_version(&self, version: &str) -> bool {
        fs::read(self.version_file()).is_ok_and(|text| text == version.as_bytes())
    }

    /// Records the version, and that the source has it at this time.
    pub(super) fn set_version(&self, version: &str) -> io::Result<()> {
        // Without truncation, so that a kill or a full disk cannot empty the file.
        let mut file = File::options().write(true).create(true).truncate(false).open(self.version_file())?;
        file.write_all(version.as_bytes())
    }

    /// The objects of its version, if a load has laid out all of them.
    pub(super) fn objects(&self) -> Option<Vec<Object>> {
        recorded_objects(&self.path)
            .ok()
            .filter(|objects| self.is_legacy || self.has_version(&listed_version(&self.path, objects)))
    }

    pub(super) fn is_in_use(&self) -> bool {
        let path = self.version_file();
        let file = File::options().write(true).open(&path).or_else(|_| File::open(&path));
        UsageLock::is_held(&self.path)
            || file.is_ok_and(|file| file.try_lock().is_err())
            || self.is_legacy && is_named_by_process(&self.path)
    }

    /// The caller has the lock of the URL.
    pub(super) fn remove(&self) -> io::Result<()> {
        // The version goes first, so that the rest of an interrupted removal has none.
        ignore_missing(fs::remove_file(self.version_file()))?;
        fs::remove_dir_all(&self.path)
    }

    fn remove_if_unused(&self) {
        if !self.is_in_use() {
            self.remove().ok();
        }
    }

    /// The space that its removal would free.
    pub(super) fn unshared_bytes(&self) -> u64 {
        let mut tree = FileTree::default();
        // The files that were found before an error are listed.
        tree.add(&self.path, |_| false).ok();
        let files = tree.files.iter().map(|(_, file)| file);
        files.filter(|file| file.nlink() == 1).map(|file| file.blocks() * BLOCK_BYTES).sum()
    }

    /// Marks the directory as used until the program of this process and its children have ended.
    pub(super) fn reserve_for_program(&self) -> io::Result<()> {
        // The cache may be that of an image.
        let file = open(&self.version_file()).or_else(|_| File::open(self.version_file()))?;
        file.lock_shared()?;
        self.url_file().and_then(|url| url.set_modified(SystemTime::now())).ok();
        Ok(fcntl(file, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR)).map(drop)?)
    }
}
