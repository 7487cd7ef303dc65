//! Collects the files to trace: the given ones, and all files below given directories.
//!
//! This runs once, at the start. A path that cannot be read ends the trace. The probes find weights that appear later.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::libc::O_PATH;

use super::error::Error;
use ossc_bpf::MAX_WATCHED_FILES;
use ossc_modeldir::STATE_DIR;
use ossc_sys::file_tree::FileTree;

/// A file to trace. Its index in the list of all files is its id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TracedFile {
    /// Path of the file, as reached from the given paths.
    pub(super) path: PathBuf,
    /// Size when the trace began, or when the probes found the file.
    pub(super) size: u64,
    /// For a file that the probes found: its path in /proc through the process that opened it. That process may run
    /// in a container.
    pub(super) through_process: Option<PathBuf>,
}

impl TracedFile {
    /// A copy of this file. A relative path is made absolute if the process that opened it is still running.
    pub(super) fn resolved(&self) -> Self {
        let path = self.absolute_path().unwrap_or_else(|| self.path.clone());
        Self { path, ..self.clone() }
    }

    /// Resolves a relative path through /proc. `None` if the path is absolute already, or cannot be resolved.
    fn absolute_path(&self) -> Option<PathBuf> {
        let proc_path = self.through_process.as_ref()?;
        if self.path.is_absolute() || !proc_path.is_file() {
            return None;
        }

        let folder = proc_path.parent()?.canonicalize().ok()?;
        Some(folder.join(proc_path.file_name()?))
    }

    /// The path, and each path that it ends with, the longest first: `/a/b`, `a/b` and `b`.
    pub(super) fn path_suffixes(&self) -> impl Iterator<Item = &Path> {
        let mut components = self.path.components();
        std::iter::from_fn(move || {
            let suffix = components.as_path();
            components.next().map(|_| suffix)
        })
    }

    /// A descriptor that identifies the file but cannot read it. Opening it is not traced.
    pub(super) fn open_path(&self) -> Result<File, Error> {
        OpenOptions::new()
            .read(true)
            .custom_flags(O_PATH)
            .open(&self.path)
            .map_err(|source| Error::Path { path: self.path.clone(), source })
    }
}

/// All regular files at and below `paths`, in the order of the paths and by name within each. With `may_appear`, a
/// path may be empty or missing. Fails if there are more files than the probes can watch.
pub(super) fn collect_files(paths: &[PathBuf], may_appear: bool) -> Result<Vec<TracedFile>, Error> {
    let mut found = FileTree::with_limit(MAX_WATCHED_FILES);
    for path in paths {
        if may_appear && matches!(path.try_exists(), Ok(false)) {
            continue;
        }

        // The agent's own state directory does not belong to the model.
        found.add(path, |name| name == STATE_DIR).map_err(|(path, source)| Error::Path { path, source })?;
        if !path.is_file() && !path.is_dir() {
            let source = io::Error::other("it is neither a regular file nor a directory");
            return Err(Error::Path { path: path.clone(), source });
        }
        if found.exceeds_limit() {
            return Err(Error::TooManyFiles { path: path.clone() });
        }
    }

    let to_traced_file = |(path, metadata): (PathBuf, Metadata)| TracedFile {
        path,
        size: metadata.len(),
        through_process: None,
    };
    let files: Vec<_> = found.files.into_iter().map(to_traced_file).collect();
    if files.is_empty() && !may_appear { Err(Error::NoFiles) } else { Ok(files) }
}

/// Whether a path is at or below one of `paths`, also through links to folders.
pub(super) fn is_below(path: &Path, paths: &[PathBuf]) -> bool {
    let resolve =
        |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_default();
    let roots: Vec<_> = paths.iter().map(|path| resolve(path)).collect();

    let Ok(path) = std::path::absolute(path) else { return false };
    path.ancestors().any(|ancestor| roots.contains(&resolve(ancestor)))
}

/// The usual suffix of a file with these first bytes, if they are those of weights.
pub(super) fn suffix_of_format(first_bytes: &[u8]) -> Option<&'static str> {
    match first_bytes {
        [b'G', b'G', b'U', b'F', ..] => Some(".gguf"),
        // The length of the header as a 64-bit number in little-endian order, and then its JSON.
        [_, _, _, _, 0, 0, 0, 0, b'{', b'"', ..] => Some(".safetensors"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_files_and_directories_with_files_can_be_traced() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        fs::create_dir_all(root.join("empty").join(STATE_DIR)).unwrap();
        fs::write(root.join("empty").join(STATE_DIR).join("lock"), "x").unwrap();
        fs::write(root.join("z.gguf"), "12345").unwrap();
        let file = TracedFile { path: root.join("z.gguf"), size: 5, through_process: None };
        assert_eq!(collect_files(&[root.to_owned()], false).unwrap(), std::slice::from_ref(&file));
        assert!(matches!(collect_files(&[root.join("empty")], false), Err(Error::NoFiles)));
        assert_eq!(collect_files(&[root.join("empty"), root.join("none")], true).unwrap(), []);
        assert!(matches!(collect_files(&["/dev/null".into()], true), Err(Error::Path { .. })));
        assert!(io::read_to_string(file.open_path().unwrap()).is_err(), "the descriptor cannot read");
    }
}
