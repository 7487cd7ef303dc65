//! Finds files in a model directory that are not part of the model. `verify` and `status` name them: a program that
//! looks for weights by their names may take them for a part of the model.

use std::fs;
use std::path::Path;

use super::object_path::STATE_DIR;

const MAX_NAMES: usize = 100;

/// Names below `root` for which `is_listed` returns false, in order. Unreadable directories are skipped, and no file is
/// opened.
pub(super) fn find_foreign(root: &Path, is_listed: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found: Vec<_> = all_files(root).filter(|name| !is_listed(name)).take(MAX_NAMES).collect();
    found.sort();
    found
}

/// Names of all files below `root`, directory by directory. Unreadable directories are skipped.
pub fn all_files(root: &Path) -> impl Iterator<Item = String> {
    let mut directories = vec![String::new()];
    let next_directory = move || {
        let directory = directories.pop()?;
        let mut names = Vec::new();
        for entry in fs::read_dir(root.join(&directory)).into_iter().flatten().flatten() {
            let name = format!("{directory}{}", entry.file_name().to_string_lossy());
            if name == STATE_DIR {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(name + "/");
            } else {
                names.push(name);
            }
        }
        Some(names)
    };
    std::iter::from_fn(next_directory).flatten()
}
