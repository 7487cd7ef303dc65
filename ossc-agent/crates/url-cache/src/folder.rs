//! The folder of a URL, which has a [directory](crate::dir) for each version.
//!
//! ```text
//! url         the URL, and the lock for changes to this folder; its modification time is the URL's last use
//! pinned      exists if `download --cache` was asked for the URL
//! NAME_1/     a version
//! NAME_2/     ...
//! ```
//!
//! A new version takes the lowest number that no program uses. Paths are thus reused, which matters because vLLM
//! recompiles its model for each new path.
//!
//! The cache can have several roots, such as the user's own and a read-only one in a container image. A root may contain
//! unrelated files too, which must never be removed. Listing needs no lock.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::unistd::geteuid;

use crate::dir::{URL_FILE, VersionDir, is_hash, modified};
use crate::error::Error;
use ossc_config::{UrlCache, Weights};
use ossc_sys::file::modes::create_dirs;

/// The mode of each new folder.
const PRIVATE_MODE: u32 = 0o700;
const PIN_FILE: &str = "pinned";
/// The file that tells backup programs to skip a folder, and its required first line (<https://bford.info/cachedir/>).
const TAG_FILE: &str = "CACHEDIR.TAG";
const TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n# This folder is the model cache of ossc.\n";

/// The folder of a URL, as it was found.
#[derive(Debug)]
pub(crate) struct UrlFolder {
    pub(crate) path: PathBuf,
    /// The URL, without a trailing slash.
    pub(crate) url: String,
    /// The newest version first.
    pub(crate) dirs: Vec<VersionDir>,
    pub(crate) last_used: SystemTime,
}

impl UrlFolder {
    /// The folders of this user and of root in these roots.
    pub(crate) fn all_in(roots: &[PathBuf]) -> Vec<Self> {
        // A folder that is listed twice would count as its own earlier version.
        let roots: BTreeSet<_> = roots.iter().flat_map(fs::canonicalize).collect();
        let entries = roots.iter().flat_map(fs::read_dir).flatten().flatten();
        entries.filter_map(|entry| Self::read(entry.path())).collect()
    }

    /// The folders of this user in the root that receives new models.
    pub(crate) fn own_beside(cache: &UrlCache) -> Vec<Self> {
        let entries = fs::read_dir(&cache.user.roots[0]).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| is_own(path)).filter_map(Self::read).collect()
    }

    fn read(path: PathBuf) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        if !has_hash(name) || !UrlCache::is_trusted(&path) {
            return None;
        }

        // Release 0.4 kept the URL only in the folder's name, with `--` in place of `://` and of each slash. For
        // example, `s3://models/m` became `s3--models--m--HASH`.
        if let Some((escaped, _)) = name.rsplit_once("--") {
            let url = escaped.replacen("--", "://", 1).replace("--", "/");
            let dirs = vec![VersionDir::at(path.clone(), /* is_legacy */ true)?];
            return Some(Self { url, dirs, last_used: modified(&path)?, path });
        }

        let url_file = path.join(URL_FILE);
        let url = fs::read_to_string(&url_file).ok()?.trim_end_matches(['/', '\n']).to_owned();
        Some(Self { url, dirs: dirs_in(&path), last_used: modified(&url_file)?, path })
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.path.join(PIN_FILE).exists()
    }
}

/// Whether ossc may have chosen this name for the folder of a URL.
fn has_hash(name: &str) -> bool {
    name.rsplit_once(['_', '-']).is_some_and(|(_, hash)| is_hash(hash))
}

fn is_own(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.uid() == geteuid().as_raw())
}

/// The directories in one folder of a URL, the newest version first.
pub(crate) fn dirs_in(folder: &Path) -> Vec<VersionDir> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let dirs = entries.filter_map(|entry| VersionDir::at(entry.path(), /* is_legacy */ false));
    newest_first(dirs.filter(|dir| dir.hash_in_name().is_some()))
}

pub(crate) fn newest_first(dirs: impl Iterator<Item = VersionDir>) -> Vec<VersionDir> {
    let mut dirs: Vec<_> = dirs.collect();
    dirs.sort_by_cached_key(|dir| Reverse(dir.last_listed()));
    dirs
}

fn legacy_dirs(cache: &UrlCache) -> impl Iterator<Item = VersionDir> {
    cache.legacy_dirs.iter().filter_map(|path| VersionDir::at(path.clone(), /* is_legacy */ true))
}

/// The directories of a URL that this user's loads may change and remove, the newest first.
pub(crate) fn own_dirs(cache: &UrlCache) -> Vec<VersionDir> {
    let mut dirs = dirs_in(&cache.folder);
    dirs.extend(legacy_dirs(cache).filter(|dir| is_own(&dir.path)));
    dirs
}

/// The directories of a URL in all roots, the newest first. One in a container image may belong to root.
pub(crate) fn all_dirs(cache: &UrlCache) -> Vec<VersionDir> {
    let folders = std::iter::once(&cache.folder).chain(&cache.other_folders);
    newest_first(folders.flat_map(|folder| dirs_in(folder)).chain(legacy_dirs(cache)))
}

/// The directory of the newest version of a URL, and whether it was made for all files.
#[must_use]
pub fn newest_dir(cache: &UrlCache) -> Option<(PathBuf, bool)> {
    let dir = all_dirs(cache).into_iter().next()?;
    let has_all_files = !dir.is_legacy && dir.serves(&cache.with_weights(Weights::All));
    Some((dir.path, has_all_files))
}

/// Whether a directory is in another root, or in another user's folder.
pub(crate) fn is_elsewhere(dir: &VersionDir, cache: &UrlCache) -> bool {
    let real_parent = |path: &Path| path.parent()?.canonicalize().ok();
    let own_place = if dir.is_legacy { real_parent(&cache.folder) } else { cache.folder.canonicalize().ok() };
    real_parent(&dir.path) != own_place
}

/// Keeps what `download --cache` has provided in `model_dir` from being evicted. Does nothing for another command.
///
/// The directory of a named version is pinned itself, and keeps its path. Otherwise the pin is for whichever version of
/// the URL is the newest.
pub fn pin(cache: &UrlCache, model_dir: &Path) {
    if !cache.pins {
        return;
    }
    if cache.named_version.is_none() {
        return pin_url(cache);
    }

    if let Some(dir) = all_dirs(cache).into_iter().find(|dir| dir.path == model_dir) {
        let _lock = FolderLock::of(dir.folder());
        // Nothing is evicted from a root that is read-only.
        dir.edit_label(|label| label.is_pinned = true).ok();
    }
}

/// Pins a URL in all roots that this user can write.
pub(crate) fn pin_url(cache: &UrlCache) {
    for folder in std::iter::once(&cache.folder).chain(&cache.other_folders) {
        File::create(folder.join(PIN_FILE)).ok();
    }
}

/// Waits until the disk has the records in a URL's folder, without which no start finds its versions offline.
///
/// # Errors
/// If the disk fails.
pub fn sync(cache: &UrlCache) -> Result<(), Error> {
    let records = fs::read_dir(&cache.folder).into_iter().flatten().flatten().map(|entry| entry.path());

    for path in records.chain([cache.folder.clone(), cache.user.roots[0].clone()]) {
        // Another process may have removed the file.
        let Ok(file) = File::open(&path) else { continue };
        file.sync_all().map_err(|source| Error::Folder { path, source })?;
    }
    Ok(())
}

/// Whether `download --cache` of a release without pins has made one of these directories. Their names show that.
pub(crate) fn were_downloaded(dirs: &[VersionDir], cache: &UrlCache) -> bool {
    let choices = cache.choices_of_download();
    dirs.iter().filter_map(VersionDir::hash_in_name).any(|hash| choices.iter().any(|choice| choice == hash))
}

/// The lock of a URL's folder.
#[derive(Debug)]
pub(crate) struct FolderLock {
    folder: PathBuf,
    _file: File,
}

impl FolderLock {
    /// Waits for the lock of an existing folder. Returns `None` if the folder is gone, read-only or of release 0.4.
    pub(crate) fn of(folder: &Path) -> Option<Self> {
        loop {
            let file = File::options().append(true).open(folder.join(URL_FILE)).ok()?;
            if let Some(lock) = Self::take(folder, file).ok()? {
                return Some(lock);
            }
        }
    }

    /// Waits for the lock, and creates the folder if it is missing.
    pub(crate) fn create(cache: &UrlCache) -> io::Result<Self> {
        let folder = &cache.folder;
        let root = &cache.user.roots[0];

        // `sudo -E` keeps HOME. If root created `~/.cache/ossc` for itself, the user could not use the cache any more.
        // An error is ignored, because the next step creates the same folders, and reports why that fails.
        if let Some(caller) = cache.caller {
            ossc_load::create_for(caller, root).ok();
        }
        // Several users may share the parent folders. Only the URL's own folder is private.
        create_dirs(root, |_| ())?;

        loop {
            DirBuilder::new().recursive(true).mode(PRIVATE_MODE).create(folder)?;
            let file = match File::options().append(true).create(true).open(folder.join(URL_FILE)) {
                // Another process has just removed the empty folder.
                Err(error) if error.kind() == io::ErrorKind::NotFound && !folder.exists() => continue,
                file => file?,
            };

            let mut url_file = file.try_clone()?;
            let Some(lock) = Self::take(folder, file)? else { continue };
            if url_file.metadata()?.len() == 0 {
                url_file.write_all(format!("{}\n", cache.url).as_bytes())?;
            }
            return Ok(lock);
        }
    }

    /// Returns `None` if the last holder has removed the file.
    fn take(folder: &Path, file: File) -> io::Result<Option<Self>> {
        file.lock()?;
        let inode = file.metadata()?.ino();
        let is_current = folder.join(URL_FILE).metadata().is_ok_and(|named| named.ino() == inode);
        Ok(is_current.then(|| Self { folder: folder.to_owned(), _file: file }))
    }

    /// Creates an empty directory, with the lowest number that no program uses. The directory has no version yet.
    ///
    /// If an unused directory has that number, it is renamed to a higher number, unless it is pinned or has files of the
    /// user.
    pub(crate) fn create_dir(&self, cache: &UrlCache) -> io::Result<VersionDir> {
        let lowest_numbered = |fits: &dyn Fn(&VersionDir) -> bool| {
            let mut number = 0;
            loop {
                number += 1;
                let path = self.folder.join(format!("{}{number}", cache.dir_prefix));
                let dir = VersionDir { path, is_legacy: false };
                if fits(&dir) {
                    return dir;
                }
            }
        };
        let is_free = |dir: &VersionDir| !dir.path.exists();
        let gives_way = |dir: &VersionDir| {
            let keeps_path = dir.is_in_use() || dir.label().is_pinned || dir.has_user_files();
            !keeps_path && dir.move_to(&lowest_numbered(&is_free)).is_ok()
        };
        let dir = lowest_numbered(&|dir| is_free(dir) || gives_way(dir));

        dir.remove_records()?;
        DirBuilder::new().mode(PRIVATE_MODE).create(&dir.path)?;
        // A cache without its tag only makes backups larger.
        tag(&cache.user.roots[0]).ok();
        Ok(dir)
    }

    /// Removes the pin and the folder if no version is left. Files of the user keep the folder.
    pub(crate) fn remove_if_empty(self) {
        if !dirs_in(&self.folder).is_empty() {
            return;
        }

        // What cannot be removed takes next to no space.
        fs::remove_file(self.folder.join(PIN_FILE)).ok();
        if fs::read_dir(&self.folder).is_ok_and(|entries| entries.count() == 1) {
            fs::remove_file(self.folder.join(URL_FILE)).ok();
            fs::remove_dir(&self.folder).ok();
        }
    }
}

/// Gives a root its [`TAG_FILE`], unless the user keeps other things there, which a backup must not skip.
fn tag(root: &Path) -> io::Result<()> {
    let path = root.join(TAG_FILE);
    if path.exists() {
        return Ok(());
    }

    for entry in fs::read_dir(root)? {
        if !entry?.file_name().to_str().is_some_and(|name| has_hash(name) || name == "lost+found") {
            return Ok(());
        }
    }
    fs::write(path, TAG)
}

/// Removes a directory, and its folder with the last one. Fails if a program or a load uses it.
///
/// `heir` is a directory that has all its files, and takes over its choices.
pub(crate) fn remove_unused(found: &Found, heir: Option<&VersionDir>) -> io::Result<()> {
    let lock = FolderLock::of(found.dir.folder());
    found.remove_locked(heir)?;

    if let Some(lock) = lock {
        lock.remove_if_empty();
    }
    Ok(())
}

/// A directory as it was when somebody decided on it. Another process may give its path to another version since.
#[derive(Debug, Clone)]
pub(crate) struct Found {
    pub(crate) dir: VersionDir,
    version: Option<String>,
}

impl Found {
    pub(crate) fn of(dir: &VersionDir) -> Self {
        Self { dir: dir.clone(), version: dir.version() }
    }

    pub(crate) fn check_unused(&self) -> io::Result<()> {
        if self.dir.version() != self.version || self.dir.is_in_use() {
            return Err(io::Error::other("it is in use; hint: stop its program or its download first"));
        }
        Ok(())
    }

    /// Like [`remove_unused`], for a caller that holds the lock of the URL.
    pub(crate) fn remove_locked(&self, heir: Option<&VersionDir>) -> io::Result<()> {
        self.check_unused()?;
        if let Some(heir) = heir {
            heir.edit_label(|label| label.choices.extend(self.dir.choices()))?;
        }
        self.dir.remove()
    }
}
