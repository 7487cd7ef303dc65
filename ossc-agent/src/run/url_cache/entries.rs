//! Lists and removes the model directories in all places of a user's cache.
//!
//! `ossc-agent run` keeps the models that it downloads from a URL such as `s3://models/m` in a cache. The cache has one
//! or more places. A place has a folder for each URL, and that folder has a model directory for each version. The
//! command `ossc-agent cache` shows each model directory as an *entry*.
//!
//! A place may contain unrelated files too, which must never be removed. So a directory counts as an entry only if ossc
//! chose its name. The module `dirs` makes the current names, and release 0.4 had names of its own.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use jiff::Timestamp;

use super::dirs::{self, BLOCK_BYTES, URL_FILE, VersionDir};
use crate::error::{Error, LoadError};
use ossc_base::{ByteSize, Object, error_chain};
use ossc_config::{Environment, UrlCache};
use ossc_load::other_users::is_unfinished;
use ossc_modeldir::Error::{NoMemory, NoSpace};
use ossc_modeldir::recorded_objects;
use ossc_sys::file_tree::FileTree;

/// The maximum number of models that the message about a full disk names.
const MAX_NAMED: usize = 5;
/// The number of digits of the hash in the name of a folder.
const HASH_DIGITS: usize = 16;

/// One version of a URL.
#[derive(Debug)]
pub(crate) struct Entry {
    /// The URL, without a trailing slash.
    pub(crate) url: String,
    pub(crate) model_dir: PathBuf,
    /// Created by release 0.4.
    is_legacy: bool,
    /// A key that all versions of one model have in common.
    ///
    /// Two entries have the same key if they have the same user, URL and endpoint. They must also hold the same subset
    /// of the URL's files.
    pub(crate) series: String,
    /// When the source last listed this version.
    pub(crate) last_listed: Option<SystemTime>,
    /// Space on the disk. A file that versions share counts for each of them.
    pub(crate) bytes: u64,
    /// When a program last started on any version in the folder of the URL.
    pub(crate) last_used: Timestamp,
    /// Whether a load has finished, and all its files exist.
    pub(crate) is_complete: bool,
    /// Whether a file of a complete entry was truncated or edited, so that its size differs from the size in the
    /// source.
    pub(crate) is_modified: bool,
    pub(crate) is_in_use: bool,
}

/// Lists the entries below these root folders.
///
/// The most recently used URL comes first. The versions of one URL are ordered from newest to oldest.
pub(crate) fn list(roots: &[PathBuf]) -> Vec<Entry> {
    // Remove duplicate roots, because an entry that is listed twice would count as its own earlier version.
    let roots: BTreeSet<_> = roots.iter().flat_map(fs::canonicalize).collect();
    // `flat_map` skips the roots that cannot be read, the first `flatten` lists each root, and the second skips the
    // entries that cannot be read.
    let folders = roots.iter().flat_map(fs::read_dir).flatten().flatten();

    let mut entries = Vec::new();
    for folder in folders.filter_map(|folder| UrlFolder::read(&folder.path())) {
        entries.extend(folder.dirs.iter().filter_map(|dir| folder.entry(dir)));
    }
    entries.sort_by_key(|entry| Reverse(entry.last_used));
    entries
}

/// The folder of a URL, which holds one model directory for each version.
///
/// In release 0.4, the folder itself was the only model directory.
struct UrlFolder {
    name: String,
    url: String,
    dirs: Vec<VersionDir>,
    last_used: Timestamp,
}

impl UrlFolder {
    /// Reads the folder of a URL. Returns `None` for a folder of another program or user.
    fn read(folder: &Path) -> Option<Self> {
        if !UrlCache::is_trusted(folder) {
            return None;
        }
        let name = folder.file_name()?.to_str()?.to_owned();

        // Release 0.4 kept the URL only in the folder's name, with `--` in place of `://` and of each slash. For
        // example, `s3://models/m` became `s3--models--m--HASH`.
        if let Some((escaped, hash)) = name.rsplit_once("--")
            && is_hash(hash)
            && dirs::is_version(folder)
        {
            let url = escaped.replacen("--", "://", 1).replace("--", "/");
            let dirs = vec![VersionDir::legacy(folder.to_owned())];
            return Some(Self { name, url, dirs, last_used: modified(folder)? });
        }

        let url_file = folder.join(URL_FILE);
        let url = fs::read_to_string(&url_file).ok()?;
        Some(Self { name, url, dirs: dirs::in_folder(folder), last_used: modified(&url_file)? })
    }

    /// Describes one model directory. Returns `None` if ossc has not created the directory.
    fn entry(&self, dir: &VersionDir) -> Option<Entry> {
        // The directory names of release 0.4 do not say which subset of the files they hold.
        let choice =
            if dir.is_legacy { "" } else { parse_choice(&self.name, dir.path.file_name()?.to_str()?)? };

        // List all files, to add up their sizes. An error only makes the sum too small.
        let mut tree = FileTree::default();
        tree.add(&dir.path, |_| false).ok();

        // A load records which files it expects. If that record is unreadable, the entry counts as incomplete.
        let objects = recorded_objects(&dir.path).unwrap_or_default();
        let size_of = |object: &Object| Some(dir.path.join(&object.name).metadata().ok()?.len());
        let has_all_files = !objects.is_empty() && objects.iter().all(|object| size_of(object).is_some());
        let is_complete = has_all_files && !is_unfinished(&dir.path);

        Some(Entry {
            url: self.url.trim_end_matches(['/', '\n']).to_owned(),
            model_dir: dir.path.clone(),
            is_legacy: dir.is_legacy,
            series: format!("{}/{choice}", self.name),
            last_listed: dir.last_listed(),
            bytes: tree.files.iter().map(|(_, file)| file.blocks() * BLOCK_BYTES).sum(),
            last_used: self.last_used,
            is_complete,
            is_modified: is_complete && objects.iter().any(|object| size_of(object) != Some(object.size)),
            is_in_use: dir.is_in_use(),
        })
    }
}

fn modified(path: &Path) -> Option<Timestamp> {
    let time = path.metadata().ok()?.modified().ok()?;
    Some(time.try_into().unwrap_or_default())
}

/// Extracts CHOICE, the hash that identifies a subset of the URL's files, from the name of a model directory.
///
/// Returns `None` unless the URL's folder is named `NAME_HASH`, and the directory in it `NAME_CHOICE_NUMBER`.
fn parse_choice<'a>(folder: &str, dir: &'a str) -> Option<&'a str> {
    let (name, hash) = folder.rsplit_once('_')?;
    let (choice, number) = dir.strip_prefix(name)?.strip_prefix('_')?.split_once('_')?;

    let is_valid = is_hash(hash) && is_hash(choice) && number.parse::<u32>().is_ok();
    if is_valid { Some(choice) } else { None }
}

fn is_hash(text: &str) -> bool {
    text.len() == HASH_DIGITS && u64::from_str_radix(text, 16).is_ok()
}

impl Entry {
    /// Whether `name` is the entry's URL, or a path to the entry's directory.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.url == name.trim_end_matches('/')
            || fs::canonicalize(name).is_ok_and(|path| path == self.model_dir)
    }

    /// Removes the files that ossc wrote, or fails if a program or a load uses them.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.if_unused(VersionDir::remove)
    }

    /// Fails as [`Self::remove`] would, but removes nothing.
    pub(crate) fn check_unused(&self) -> io::Result<()> {
        self.if_unused(|_| Ok(()))
    }

    fn if_unused(&self, action: fn(&VersionDir) -> io::Result<()>) -> io::Result<()> {
        let dir = VersionDir { path: self.model_dir.clone(), is_legacy: self.is_legacy };
        // Keep other processes from choosing this directory between the check and the removal.
        let _lock = dir.lock_url();

        if dir.is_in_use() {
            return Err(io::Error::other("it is in use; hint: stop its program or its download first"));
        }
        action(&dir)
    }
}

/// Formats an error for the user.
///
/// If the error is a lack of space, a hint lists unused models on the same file system that could be removed. The model
/// that has been unused for the longest time comes first.
pub(crate) fn explain(error: &Error) -> String {
    let message = error_chain(error);
    let Error::Load(LoadError::ModelDir(NoSpace { path, .. } | NoMemory { path, .. })) = error else {
        return message;
    };

    let mut roots = UrlCache::roots(&Environment::from_process()).unwrap_or_default();
    // An option of the inference engine may have chosen another root for the cache. `path` has the form
    // `ROOT/URL_FOLDER/MODEL_DIR`, so it reveals that root.
    if let Some(root) = path.ancestors().nth(2) {
        roots.push(root.to_owned());
    }

    // The device of a path, or of the nearest folder above it that exists.
    let device = |path: &Path| path.ancestors().find_map(|above| Some(above.metadata().ok()?.dev()));
    let entries = list(&roots);
    let unused =
        entries.iter().rev().filter(|entry| !entry.is_in_use && device(&entry.model_dir) == device(path));
    let named: Vec<_> =
        unused.take(MAX_NAMED).map(|entry| format!("{} ({})", entry.url, ByteSize(entry.bytes))).collect();
    if named.is_empty() {
        return message;
    }
    format!("{message}; hint: `ossc-agent cache rm URL` removes an unused model: {}", named.join(", "))
}
