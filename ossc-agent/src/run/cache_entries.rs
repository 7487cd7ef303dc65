//! Lists and removes the model directories in all places of a user's cache.
//!
//! A place may be a folder that has other things, too. Only directories with the names that `version_dirs` or release 0.4 gives
//! them are entries. `cli` prints them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use jiff::Timestamp;

use super::version_dirs::{self, BLOCK_BYTES, URL_FILE, VersionDir};
use crate::error::{Error, LoadError};
use ossc_base::{ByteSize, error_chain};
use ossc_config::{Environment, UrlCache};
use ossc_load::other_users::is_unfinished;
use ossc_modeldir::Error::{NoMemory, NoSpace};
use ossc_modeldir::recorded_objects;
use ossc_sys::file_tree::FileTree;

/// Most models in the message about a full disk.
const MAX_NAMED: usize = 5;
/// Digits of the hash in the name of a folder.
const HASH_DIGITS: usize = 16;

/// One version of a URL.
#[derive(Debug)]
pub(crate) struct Entry {
    /// Without a final slash.
    pub(crate) url: String,
    pub(crate) model_dir: PathBuf,
    /// Release 0.4 has made it.
    is_legacy: bool,
    /// The same for all versions that one user has of one URL, endpoint and choice of files.
    pub(crate) series: String,
    /// When the source last had this version.
    pub(crate) last_listed: Option<SystemTime>,
    /// Space on the disk. A file that versions share counts for each of them.
    pub(crate) bytes: u64,
    /// The last start on any version in the folder of the URL.
    pub(crate) last_used: Timestamp,
    pub(crate) is_complete: bool,
    pub(crate) is_in_use: bool,
}

/// The entries in these places: the URL that was used last comes first, and of its versions the newest.
pub(crate) fn list(roots: &[PathBuf]) -> Vec<Entry> {
    // An entry that is listed twice would count as its own earlier version.
    let roots: BTreeSet<_> = roots.iter().flat_map(fs::canonicalize).collect();
    let folders = roots.iter().flat_map(fs::read_dir).flatten().flatten();
    let mut entries: Vec<_> = folders.filter_map(|folder| entries_in(&folder.path())).flatten().collect();
    entries.sort_by_key(|entry| Reverse(entry.last_used));
    entries
}

/// The versions in the folder of a URL, or the one that a model directory of release 0.4 is.
fn entries_in(folder: &Path) -> Option<Vec<Entry>> {
    let name = folder.file_name()?.to_str().filter(|_| UrlCache::is_trusted(folder))?;
    let (url, dirs, used) = match name.rsplit_once("--") {
        // That release has the URL only in the name, with `--` for each special character.
        Some((url, hash)) if is_hash(hash) => (
            url.replacen("--", "://", 1).replace("--", "/"),
            vec![VersionDir::legacy(folder.into())],
            folder.into(),
        ),
        _ => {
            let url_file = folder.join(URL_FILE);
            (fs::read_to_string(&url_file).ok()?, version_dirs::list_in(folder), url_file)
        }
    };
    let last_used = used.metadata().ok()?.modified().ok()?.try_into().unwrap_or_default();
    let entry = |dir: VersionDir| {
        let choice = if dir.is_legacy { "" } else { choice_of(name, dir.path.file_name()?.to_str()?)? };
        let mut tree = FileTree::default();
        // The files that were found before an error are listed.
        tree.add(&dir.path, |_| false).ok();
        Some(Entry {
            url: url.trim_end_matches(['/', '\n']).to_owned(),
            is_legacy: dir.is_legacy,
            series: format!("{name}/{choice}"),
            last_listed: dir.last_listed(),
            bytes: tree.files.iter().map(|(_, file)| file.blocks() * BLOCK_BYTES).sum(),
            last_used,
            is_complete: !is_unfinished(&dir.path)
                && recorded_objects(&dir.path).is_ok_and(|all| {
                    !all.is_empty() && all.iter().all(|object| dir.path.join(&object.name).exists())
                }),
            is_in_use: dir.is_in_use(),
            model_dir: dir.path,
        })
    };
    Some(dirs.into_iter().filter_map(entry).collect())
}

/// The hash of the choice of files, if the folder `NAME_HASH` has a directory `NAME_CHOICE_NUMBER`.
fn choice_of<'a>(folder: &str, dir: &'a str) -> Option<&'a str> {
    let (name, hash) = folder.rsplit_once('_')?;
    let (choice, number) = dir.strip_prefix(name)?.strip_prefix('_')?.split_once('_')?;
    (is_hash(hash) && is_hash(choice) && number.parse::<u32>().is_ok()).then_some(choice)
}

fn is_hash(text: &str) -> bool {
    text.len() == HASH_DIGITS && u64::from_str_radix(text, 16).is_ok()
}

impl Entry {
    /// Whether this is its URL, or a path of its directory.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.url == name.trim_end_matches('/')
            || fs::canonicalize(name).is_ok_and(|path| path == self.model_dir)
    }

    /// Removes the directory unless a program or a load uses it. A dry run only checks that.
    pub(crate) fn remove(&self, is_dry_run: bool) -> io::Result<()> {
        let dir = VersionDir { path: self.model_dir.clone(), is_legacy: self.is_legacy };
        let _lock = dir.lock_url();
        if dir.is_in_use() {
            return Err(io::Error::other("it is in use; stop its program or its download first"));
        }
        if is_dry_run { Ok(()) } else { dir.remove() }
    }
}

/// The message of an error. If space is missing, it names the unused models on that file system, the longest unused first.
pub(crate) fn explain(error: &Error) -> String {
    let message = error_chain(error);
    let Error::Load(LoadError::ModelDir(NoSpace { path, .. } | NoMemory { path, .. })) = error else {
        return message;
    };
    let device = |path: &Path| path.ancestors().find_map(|above| Some(above.metadata().ok()?.dev()));
    let mut roots = UrlCache::roots(&Environment::from_process()).unwrap_or_default();
    // Only the path of the version shows the place that an option of the engine has chosen.
    roots.extend(path.ancestors().nth(2).map(Path::to_owned));
    let entries = list(&roots);
    let unused = entries.iter().rev().filter(|it| !it.is_in_use && device(&it.model_dir) == device(path));
    let named: Vec<_> =
        unused.take(MAX_NAMED).map(|it| format!("{} ({})", it.url, ByteSize(it.bytes))).collect();
    if named.is_empty() {
        return message;
    }
    format!("{message}; `ossc-agent cache rm URL` removes an unused model: {}", named.join(", "))
}
