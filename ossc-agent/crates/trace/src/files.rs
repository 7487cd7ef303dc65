//! Collects the files whose reads `ossc-agent trace` shows, from the paths that the user gave.
//!
//! A directory stands for all files below it. The files are collected once, before the trace begins, and a path that
//! cannot be read is an error. The [probes](ossc_bpf) may later add files with model weights, when a traced process
//! opens them.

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
    /// A path that reaches the file through /proc/PID of the process that opened it, even inside a container.
    ///
    /// It is set only for files that the probes found during the trace.
    pub(super) through_process: Option<PathBuf>,
}

impl TracedFile {
    /// Returns a copy of this entry. A relative path is made absolute if the process that opened the file is still
    /// running.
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

    /// Returns the path and all its suffixes, with the longest first. For `/a/b`, these are `/a/b`, `a/b` and `b`.
    pub(super) fn path_suffixes(&self) -> impl Iterator<Item = &Path> {
        let mut components = self.path.components();
        std::iter::from_fn(move || {
            let suffix = components.as_path();
            components.next().map(|_| suffix)
        })
    }

    /// Opens the file with `O_PATH`. The descriptor identifies the file but cannot read it, and this open does not show
    /// up in the trace.
    pub(super) fn open_path(&self) -> Result<File, Error> {
        OpenOptions::new()
            .read(true)
            .custom_flags(O_PATH)
            .open(&self.path)
            .map_err(|source| Error::Path { path: self.path.clone(), source })
    }
}

/// Returns all regular files at and below `paths`. They are in the order of `paths`, and sorted by name within each
/// path.
///
/// Set `may_appear` if the files may be created later. A missing path or an empty result is then no error.
///
/// Fails if there are more files than the probes can watch.
pub(super) fn collect_files(paths: &[PathBuf], may_appear: bool) -> Result<Vec<TracedFile>, Error> {
    let mut found = FileTree::with_limit(MAX_WATCHED_FILES);
    for path in paths {
        if may_appear && matches!(path.try_exists(), Ok(false)) {
            continue;
        }

        // Skip `.ossc`, where ossc keeps its own records in a model's directory.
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

/// Returns the path by which we reach an absolute path of a process or thread, which may be in a container.
pub(super) fn as_seen_by(id: u32, path: &Path) -> PathBuf {
    format!("/proc/{id}/root{}", path.display()).into()
}

/// Whether `path` is at or below one of `paths`. Symbolic links to folders are followed.
pub(super) fn is_below(path: &Path, paths: &[PathBuf]) -> bool {
    let resolve =
        |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_default();
    let roots: Vec<_> = paths.iter().map(|path| resolve(path)).collect();

    let Ok(path) = std::path::absolute(path) else { return false };
    path.ancestors().any(|ancestor| roots.contains(&resolve(ancestor)))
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
        std::assert_matches!(collect_files(&[root.join("empty")], false), Err(Error::NoFiles));
        assert_eq!(collect_files(&[root.join("empty"), root.join("none")], true).unwrap(), []);
        std::assert_matches!(collect_files(&["/dev/null".into()], true), Err(Error::Path { .. }));
        assert!(io::read_to_string(file.open_path().unwrap()).is_err(), "the descriptor cannot read");
    }
}
