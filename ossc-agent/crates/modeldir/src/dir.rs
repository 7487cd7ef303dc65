//! Opens, lists and removes the entries of a directory without being led outside of it.
//!
//! ossc may run as root in a model directory that other users can write to. A planted symbolic link could then make
//! ossc change any file. So entries are opened relative to the directory's descriptor with openat2(2). Such a lookup
//! never follows a symbolic link, leaves the directory or crosses a mount, even if another process changes the
//! directory at the same time.
//!
//! ossc keeps its own records in the [state directory](mod@crate::state_dir).

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use std::path::Path;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use walkdir::{DirEntry, WalkDir};

use super::object_path::STATE_DIR;
use ossc_sys::file::{self, FileStat, modes};

/// The suffix of a placeholder's target.
///
/// For example, the placeholder `a.bin` points to `a.bin/ossc-load-was-interrupted`. To resolve that target, the kernel
/// must first resolve the link itself, so every access fails with `ELOOP`.
pub(super) const PLACEHOLDER_SUFFIX: &str = "/ossc-load-was-interrupted";

/// Opens an entry that exists.
pub(super) fn open_in(dir: &File, path: impl AsRef<Path>, flags: OFlag) -> io::Result<File> {
    file::open_beneath(dir.as_fd(), path.as_ref(), flags, Mode::empty())
}

/// Opens an entry. If `O_CREAT` creates the entry, it receives this mode.
pub(super) fn create_in(dir: &File, path: impl AsRef<Path>, flags: OFlag, mode: Mode) -> io::Result<File> {
    file::open_beneath(dir.as_fd(), path.as_ref(), flags, mode)
}

pub(super) fn open_dir(dir: &File, path: impl AsRef<Path>) -> io::Result<File> {
    open_in(dir, path, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
}

/// Opens an entry of any kind with `O_PATH`, which allows only examining it.
///
/// Unlike a normal open, this causes no fanotify event, so it cannot be blocked until the file is downloaded.
pub(super) fn open_path(dir: &File, path: impl AsRef<Path>) -> io::Result<File> {
    open_in(dir, path, OFlag::O_PATH | OFlag::O_NOFOLLOW)
}

/// Opens a file for reading. If the entry is a FIFO, the call does not wait for a writer.
pub(super) fn open_for_reading(dir: &File, path: impl AsRef<Path>) -> io::Result<File> {
    open_in(dir, path, OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK)
}

/// Opens the state directory of a model directory, for modules that have a socket there.
///
/// # Errors
/// Returns the errors of open(2); `NotFound` if no agent has used the model directory yet.
pub fn state_dir(model_dir: &Path) -> io::Result<File> {
    let root = file::open_with_flags(model_dir, OFlag::O_DIRECTORY)?;
    open_in(&root, STATE_DIR, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW)
}

/// Whether the entry `name` of the directory `at` is a placeholder.
///
/// To examine an entry that is already open with `O_PATH`, pass the entry as `at`, and an empty `name`.
pub(super) fn is_placeholder(at: &File, name: &str) -> bool {
    // The second suffix marks the placeholders at which ossc's `LD_PRELOAD` library makes a program wait.
    let suffixes = [PLACEHOLDER_SUFFIX, ossc_preload::protocol::PLACEHOLDER_SUFFIX];
    readlinkat(at, name)
        .is_ok_and(|target| suffixes.iter().any(|suffix| target.as_bytes().ends_with(suffix.as_bytes())))
}

/// Opens a file of the model for reading and writing.
///
/// These files have a read-only mode, so even their owner cannot open them for writing without privileges. In that
/// case, this function makes the file writable for a moment.
pub(super) fn open_read_write(dir: &File, path: &Path) -> io::Result<File> {
    let open = |flags| open_in(dir, path, flags | OFlag::O_NOFOLLOW);
    match open(OFlag::O_RDWR) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            // Only `O_PATH` is sure to work here. The keeper may have removed all permissions.
            let found = open(OFlag::O_PATH)?;
            let stat = FileStat::of(&found)?;
            if !stat.is_file {
                return Err(error);
            }

            let set_mode = |mode| modes::set_mode(&found, mode);
            set_mode(stat.mode | (Mode::S_IRUSR | Mode::S_IWUSR).bits())?;
            let opened = open(OFlag::O_RDWR);
            set_mode(stat.mode)?;
            opened
        }
        outcome => outcome,
    }
}

/// Ignores a refused change of mode, unless `is_required` is true.
///
/// A network share or a Windows file system may take all modes from its mount options, and refuse to change them.
pub(super) fn ignore_refused_chmod(
    result: Result<(), impl Into<io::Error>>,
    is_required: bool,
) -> io::Result<()> {
    let is_refusal =
        |error: &io::Error| error.raw_os_error().map(Errno::from_raw).is_some_and(is_unsupported);
    match result.map_err(Into::into) {
        Err(error) if !is_required && is_refusal(&error) => Ok(()),
        result => result,
    }
}

/// Whether this error means that the file system does not support an operation, such as chmod(2) or link(2).
pub(super) fn is_unsupported(error: Errno) -> bool {
    matches!(error, Errno::EPERM | Errno::EACCES | Errno::EOPNOTSUPP | Errno::ENOSYS)
}

/// The names in a directory, without `.` and `..`. Names that are not UTF-8 are skipped.
pub(super) fn file_names(dir: &File) -> io::Result<Vec<String>> {
    // Open the directory again, so that listing it does not move the position of the shared descriptor.
    let reopened = open_dir(dir, ".")?;
    let mut names = Vec::new();
    for entry in Dir::from_fd(reopened.into())?.iter() {
        match entry?.file_name().to_str() {
            Ok("." | "..") => {}
            Ok(name) => names.push(name.to_owned()),
            Err(_) => {}
        }
    }
    Ok(names)
}

pub(super) fn remove_if_exists(dir: impl AsFd, name: &str) -> io::Result<()> {
    match unlinkat(dir, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The maximum number of files that a report names.
const MAX_NAMES: usize = 100;

/// Returns up to [`MAX_NAMES`] files below `root` that do not belong to the model, sorted by name.
///
/// `is_listed` says whether a name belongs to the model.
///
/// Unreadable directories are skipped, and no file is opened.
pub(super) fn find_foreign(root: &Path, is_listed: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found: Vec<_> = all_files(root).filter(|name| !is_listed(name)).take(MAX_NAMES).collect();
    found.sort();
    found
}

/// The relative paths of all files below `root`, except those in the state directory. Unreadable directories are
/// skipped.
pub fn all_files(root: &Path) -> impl Iterator<Item = String> {
    let is_state_dir = |entry: &DirEntry| entry.depth() == 1 && entry.file_name() == STATE_DIR;
    let entries = WalkDir::new(root).min_depth(1).into_iter().filter_entry(move |entry| !is_state_dir(entry));

    let files = entries.flatten().filter(|entry| !entry.file_type().is_dir());
    files.filter_map(move |entry| Some(entry.path().strip_prefix(root).ok()?.to_string_lossy().into_owned()))
}
