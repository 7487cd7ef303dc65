//! Finds the regular files below a directory.
//!
//! Symbolic links are followed, because model caches keep their files behind links.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

/// The files that were found. A file that is reached twice is listed once, under its first name.
#[derive(Debug, Default)]
pub struct FileTree {
    /// Path and metadata of each file, sorted by name within each directory.
    pub files: Vec<(PathBuf, Metadata)>,
    /// The device and inode of every visited file and directory. They prevent duplicates, and endless loops of links.
    visited: HashSet<(u64, u64)>,
    limit: Option<usize>,
}

impl FileTree {
    /// Creates an empty tree that stops searching once it has more than `limit` files.
    ///
    /// The one extra file distinguishes an incomplete list from a list of exactly `limit` files.
    #[must_use]
    pub fn with_limit(limit: usize) -> Self {
        Self { limit: Some(limit), ..Self::default() }
    }

    /// Whether the search stopped at the limit, so that files may be missing.
    #[must_use]
    pub fn exceeds_limit(&self) -> bool {
        self.limit.is_some_and(|limit| self.files.len() > limit)
    }

    /// Adds a file, or all files below a directory. Skips each entry for whose name `is_skipped` returns true.
    ///
    /// # Errors
    /// If a path cannot be read. The error includes that path.
    pub fn add(&mut self, path: &Path, is_skipped: fn(&OsStr) -> bool) -> Result<(), (PathBuf, io::Error)> {
        let entries = WalkDir::new(path).follow_links(true).sort_by_file_name().into_iter();
        let mut entries = entries.filter_entry(|entry| entry.depth() == 0 || !is_skipped(entry.file_name()));

        while !self.exceeds_limit()
            && let Some(entry) = entries.next()
        {
            let found = match entry {
                Ok(entry) => entry.into_path(),
                // Skip dangling links, and files that were removed after the listing.
                Err(error) if error.depth() > 0 && error.path().is_some_and(|path| !path.exists()) => {
                    continue;
                }
                Err(error) => {
                    let failed = error.path().unwrap_or(path).to_owned();
                    // A loop of links has no error of the system, and loses no file.
                    let Some(source) = error.into_io_error() else { continue };
                    return Err((failed, source));
                }
            };

            let Ok(metadata) = fs::metadata(&found) else { continue };
            let is_new = self.visited.insert((metadata.dev(), metadata.ino()));
            if is_new && metadata.is_file() {
                self.files.push((found, metadata));
            } else if !is_new && metadata.is_dir() {
                entries.skip_current_dir();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_directory_gives_each_file_once_by_name_and_follows_links() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        fs::create_dir_all(root.join("a/deep")).unwrap();
        fs::create_dir(root.join(".ossc")).unwrap();
        for name in ["z.gguf", "a/deep/x", "a/b", ".ossc/lock"] {
            fs::write(root.join(name), name).unwrap();
        }
        symlink(root, root.join("a/round")).unwrap();
        symlink("deep/x", root.join("a/again")).unwrap();
        symlink("nowhere", root.join("a/broken")).unwrap();
        let found = |paths: &[&str]| {
            let mut tree = FileTree::default();
            let is_skipped = |name: &OsStr| name == ".ossc";
            paths.iter().try_for_each(|path| tree.add(&root.join(path), is_skipped)).map(|()| {
                let name = |(path, _): &(PathBuf, _)| path.strip_prefix(root).unwrap().display().to_string();
                tree.files.iter().map(name).collect::<Vec<_>>()
            })
        };
        assert_eq!(found(&[""]).unwrap(), ["a/again", "a/b", "z.gguf"]);
        assert_eq!(found(&["z.gguf", "a"]).unwrap(), ["z.gguf", "a/again", "a/b"]);
        assert_eq!(found(&["a", "gone"]).unwrap_err().0, root.join("gone"));
    }
}
