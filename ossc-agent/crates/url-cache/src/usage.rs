//! Counts disk space among directories that share files.
//!
//! A file takes its space once, and frees it only with its last hard link.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use walkdir::WalkDir;

/// The unit of `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;

/// One name of a file or a folder.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    /// The device and the inode.
    file: (u64, u64),
    bytes: u64,
    /// The number of the file's names.
    names: u64,
}

/// The links in and below a folder, except those whose paths `is_counted` rejects. Skips what cannot be read.
pub(crate) fn links_in(folder: &Path, is_counted: impl Fn(&Path) -> bool) -> Vec<Link> {
    // A model in memory is mounted on its directory, and takes no space there.
    let entries = WalkDir::new(folder).same_file_system(true).into_iter().flatten();

    let mut links = Vec::new();
    for entry in entries.filter(|entry| is_counted(entry.path())) {
        let Ok(metadata) = entry.path().symlink_metadata() else { continue };
        links.push(Link {
            file: (metadata.dev(), metadata.ino()),
            bytes: metadata.blocks() * BLOCK_BYTES,
            names: if metadata.is_dir() { 1 } else { metadata.nlink() },
        });
    }
    links
}

/// The space that these links take together.
pub(crate) fn bytes_of<'a>(links: impl IntoIterator<Item = &'a Link>) -> u64 {
    let files: HashMap<_, _> = links.into_iter().map(|link| (link.file, link.bytes)).collect();
    files.values().sum()
}

/// The links that a plan removes, by file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Removal(HashMap<(u64, u64), u64>);

impl Removal {
    /// Adds links, and returns the bytes that this frees.
    pub(crate) fn add(&mut self, links: &[Link]) -> u64 {
        let mut freed = 0;
        for link in links {
            let removed = self.0.entry(link.file).or_default();
            *removed += 1;
            if *removed == link.names {
                freed += link.bytes;
            }
        }
        freed
    }

    /// The bytes that the plan would no longer free without these links, which it includes.
    pub(crate) fn freed_with(&self, links: &[Link]) -> u64 {
        bytes_of(links.iter().filter(|link| self.0.get(&link.file) >= Some(&link.names)))
    }

    /// Takes links out of the plan again.
    pub(crate) fn spare(&mut self, links: &[Link]) {
        for link in links {
            self.0.entry(link.file).and_modify(|removed| *removed -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_file_counts_once_and_is_freed_with_its_last_name() {
        let link = |inode, bytes, names| Link { file: (1, inode), bytes, names };
        let first = [link(1, 100, 2), link(2, 5, 1)];
        let second = [link(1, 100, 2), link(3, 7, 1)];
        assert_eq!(bytes_of(first.iter().chain(&second)), 112);

        let mut removal = Removal::default();
        assert_eq!(removal.add(&first), 5);
        assert_eq!(removal.freed_with(&first), 5);
        assert_eq!(removal.add(&second), 107);
        assert_eq!(removal.freed_with(&first), 105);

        removal.spare(&first);
        assert_eq!(removal.freed_with(&second), 7);
    }
}
