//! Lists and removes the versions in all roots of a user's cache.
//!
//! The command `ossc-agent cache` shows each model directory as an *entry*.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::SystemTime;
use std::{fs, io};

use crate::dir::VersionDir;
use crate::folder::{Found, UrlFolder, remove_unused};
use crate::usage::{Removal, bytes_of, links_in};
use ossc_base::Object;

/// One version of a URL.
#[derive(Debug)]
pub struct Entry {
    /// The URL, without a trailing slash.
    pub url: String,
    /// The id of the version. `None` if the creation of its directory was interrupted.
    pub id: Option<String>,
    /// The folder with its files.
    pub model_dir: PathBuf,
    /// Space on the disk. A file that entries share counts for each of them.
    pub bytes: u64,
    /// When a program last started on any version in the folder of the URL.
    pub last_used: SystemTime,
    /// Whether a load has finished, and all its files exist.
    pub is_complete: bool,
    /// Whether a file of a complete entry was truncated or edited, so that its size differs from its object's.
    pub is_modified: bool,
    /// Whether a program or a load uses it.
    pub is_in_use: bool,
    /// Whether `download --cache` was asked for it, so that it is never evicted.
    pub is_pinned: bool,
    pub(crate) found: Found,
    /// The directory that takes over its choices of files when it goes.
    pub(crate) heir: Option<VersionDir>,
}

/// Lists the entries in these roots.
///
/// The most recently used URL comes first. The versions of one URL are ordered from newest to oldest.
#[must_use]
pub fn list(roots: &[PathBuf]) -> Vec<Entry> {
    list_if(roots, |_| true)
}

/// Like [`list`], but examines only the URLs that `is_wanted` accepts.
#[must_use]
pub fn list_if(roots: &[PathBuf], is_wanted: impl Fn(&str) -> bool) -> Vec<Entry> {
    let mut entries = Vec::new();
    for folder in UrlFolder::all_in(roots).iter().filter(|folder| is_wanted(&folder.url)) {
        entries.extend(folder.dirs.iter().map(|dir| Entry::of(folder, Found::of(dir))));
    }
    entries.sort_by_key(|entry| Reverse(entry.last_used));
    entries
}

/// Whether `name` is this URL, or a prefix that ends before a part of its path, a tag or a digest.
#[must_use]
pub fn is_below(url: &str, name: &str) -> bool {
    let name = name.trim_end_matches('/');
    let has_bucket = name.split_once("://").is_some_and(|(_, rest)| !rest.is_empty());
    let rest = url.strip_prefix(name).filter(|_| has_bucket);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', ':', '@', '#']))
}

impl Entry {
    pub(crate) fn of(folder: &UrlFolder, found: Found) -> Self {
        let dir = &found.dir;
        let objects = dir.complete_objects();
        let has_other_size = |object: &Object| {
            dir.path.join(&object.name).metadata().is_ok_and(|file| file.len() != object.size)
        };

        let is_newest_complete = || folder.dirs.iter().find(|other| other.is_complete()) == Some(dir);

        Self {
            url: folder.url.clone(),
            id: dir.id(),
            model_dir: dir.path.clone(),
            bytes: bytes_of(&links_in(&dir.path, |_| true)),
            last_used: folder.last_used,
            is_complete: objects.is_some(),
            is_modified: objects.iter().flatten().any(has_other_size),
            is_in_use: dir.is_in_use(),
            is_pinned: dir.label().is_pinned || (folder.is_pinned() && is_newest_complete()),
            found,
            heir: None,
        }
    }

    /// Whether `name` is the entry's URL or [a prefix](is_below) of it, its id, or a path to its directory.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        is_below(&self.url, name)
            || self.id.as_ref().is_some_and(|id| id.eq_ignore_ascii_case(name))
            || fs::canonicalize(name).is_ok_and(|path| path == self.model_dir)
    }

    /// Whether the user has added or changed files, which a removal leaves.
    #[must_use]
    pub fn has_user_files(&self) -> bool {
        self.found.dir.has_user_files()
    }
}

/// Removes entries, and counts the space that this frees.
#[derive(Debug, Default)]
pub struct Remover {
    /// The bytes that the removals so far have freed. A shared file counts with its last link.
    pub freed_bytes: u64,
    /// The links that a dry run would have removed. `None` if this is no dry run.
    dry_run: Option<Removal>,
}

impl Remover {
    /// With `is_dry_run`, everything is checked and counted, and nothing is removed.
    #[must_use]
    pub fn new(is_dry_run: bool) -> Self {
        Self { freed_bytes: 0, dry_run: is_dry_run.then(Removal::default) }
    }

    /// Removes the files that ossc wrote.
    ///
    /// # Errors
    /// If a program or a load uses them, or they cannot be removed.
    pub fn remove(&mut self, entry: &Entry) -> io::Result<()> {
        let links = entry.found.dir.removable_links();
        self.freed_bytes += match &mut self.dry_run {
            Some(removal) => entry.found.check_unused().map(|()| removal.add(&links))?,
            None => {
                remove_unused(&entry.found, entry.heir.as_ref()).map(|()| Removal::default().add(&links))?
            }
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_at_a_part_of_the_url() {
        for name in ["s3://b/qwen/v1", "s3://b/qwen/v1/", "s3://b/qwen/", "s3://b/qwen", "s3://b"] {
            assert!(is_below("s3://b/qwen/v1", name), "{name}");
        }
        for name in ["s3://b/qwen/v", "s3://b/qwen/v1/a", "s3://", "s3", "s3:", "", "/"] {
            assert!(!is_below("s3://b/qwen/v1", name), "{name}");
        }
        assert!(is_below("oci://host/qwen:v1", "oci://host/qwen"));
    }
}
