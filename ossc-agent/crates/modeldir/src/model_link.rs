//! Maintains a symbolic link that exists only while a model directory shows a whole model.
//!
//! A container may start before the agent, for example after a reboot, and would then find only a part of the model. To
//! avoid that, the container can mount the link instead of the directory. While the link is missing, the container
//! waits or fails.
//!
//! The link of `/models/qwen` is `/run/ossc/models/qwen`. `/run` is in memory, so a reboot removes the link. The agent
//! creates the link once all files are visible in the directory. The link is removed when an incomplete file is hidden
//! again.
//!
//! The links lead into directories that other users control, so no function here follows such a link.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat, readlinkat};
use nix::sys::stat::{Mode, fchmod, mkdirat};
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};

use ossc_sys::file::FileSystem;
use ossc_sys::procfs::fd_path;

/// The name of the directory in `/run` that contains the links.
const LINKS: &str = "ossc";
const RUN: &str = "/run";
/// Mode of the directories that contain links. Every user must be able to enter them, whatever the umask is.
const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o755);
/// The flags for opening a directory.
const DIRECTORY: OFlag = OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

/// Creates the link of a model directory. Does nothing if the directory cannot be opened, and logs other failures.
pub fn create(model_dir: &Path) {
    if let Ok(directory) = open(model_dir, DIRECTORY, Mode::empty()) {
        create_for(&directory.into());
    }
}

/// Creates the link of an open model directory. A failure is logged.
pub(crate) fn create_for(model_dir: &File) {
    let Ok(name) = path_of(model_dir) else { return };
    let links = Path::new(RUN).join(LINKS);
    // Create the link only on a tmpfs, because a link on a disk would survive a reboot.
    let parent = File::open(if links.exists() { &links } else { Path::new(RUN) });
    let is_on_tmpfs = parent.and_then(FileSystem::of).is_ok_and(|found| found == FileSystem::Tmpfs);
    if !is_on_tmpfs {
        return;
    }

    if let Err(error) = create_below(Path::new(RUN), &name) {
        tracing::warn!(
            event = "model_link_failed",
            model_dir = %name.display(),
            %error,
            "cannot link the model directory below /run/ossc; programs that read the model through the \
             link will not find it"
        );
    }
}

/// Removes the link of a model directory that does not show the whole model.
pub fn remove(model_dir: &Path) {
    if let Ok(directory) = open(model_dir, DIRECTORY, Mode::empty()) {
        remove_for(&directory.into());
    }
}

/// Removes the link of an open model directory.
pub(crate) fn remove_for(model_dir: &File) {
    if let Ok(name) = &path_of(model_dir) {
        remove_named(name);
    }
}

/// Removes the link of the model directory `name`.
///
/// `name` is the path under which the agent sees the directory, with symbolic links resolved. A process in another
/// mount namespace may see the directory under another path.
pub fn remove_named(name: &Path) {
    // Ignore a failure, because there may be no link.
    remove_below(Path::new(RUN), name).ok();
}

/// Returns the absolute path of an open directory, with symbolic links resolved.
fn path_of(directory: &File) -> io::Result<PathBuf> {
    fs::read_link(fd_path(directory))
}

/// Opens the directory that contains the link of `name`, and returns it with the file name of the link.
///
/// With `create`, missing directories are created. Returns `None` if a directory above `name` already has a link. For
/// example, the link of `/models` also leads to `/models/qwen`, which then needs no link of its own.
fn open_parent<'a>(run: &Path, name: &'a Path, create: bool) -> io::Result<Option<(OwnedFd, &'a OsStr)>> {
    let relative = name.strip_prefix("/").map_err(io::Error::other)?;
    let (parents, leaf) = relative.parent().zip(relative.file_name()).ok_or(io::ErrorKind::InvalidInput)?;

    let mut directory = open(run, DIRECTORY, Mode::empty())?;
    for part in Path::new(LINKS).iter().chain(parents) {
        let is_new = create && mkdirat(&directory, part, DIRECTORY_MODE).is_ok();
        directory = match openat(&directory, part, DIRECTORY | OFlag::O_NOFOLLOW, Mode::empty()) {
            // `O_NOFOLLOW` refused `part` because it is the link of a directory above `name`.
            Err(_) if readlinkat(&directory, part).is_ok() => return Ok(None),
            opened => opened?,
        };
        if is_new {
            // `mkdirat` applied the umask, which may have removed permissions.
            fchmod(&directory, DIRECTORY_MODE)?;
        }
    }
    Ok(Some((directory, leaf)))
}

/// Creates or corrects the link to `name`. `run` is the path `/run`, except in tests.
fn create_below(run: &Path, name: &Path) -> io::Result<()> {
    let Some((parent, leaf)) = open_parent(run, name, /* create */ true)? else { return Ok(()) };
    match readlinkat(&parent, leaf) {
        Ok(target) if target == name => return Ok(()),
        Ok(_) => unlinkat(&parent, leaf, UnlinkatFlags::NoRemoveDir)?,
        Err(Errno::ENOENT) => {}
        // The entry is not a link. A container runtime creates an empty directory if the source of a volume is missing,
        // so remove that directory.
        Err(_) => unlinkat(&parent, leaf, UnlinkatFlags::RemoveDir)?,
    }
    Ok(symlinkat(name, parent.as_fd(), leaf)?)
}

fn remove_below(run: &Path, name: &Path) -> io::Result<()> {
    let Some((parent, leaf)) = open_parent(run, name, /* create */ false)? else { return Ok(()) };
    // Remove only a symbolic link, because `/run/ossc` also holds the socket of a service. `readlinkat` fails for
    // anything but a link, which ends this function.
    readlinkat(&parent, leaf)?;
    Ok(unlinkat(&parent, leaf, UnlinkatFlags::NoRemoveDir)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn link_of(run: &Path, model_dir: &Path) -> PathBuf {
        run.join(LINKS).join(model_dir.strip_prefix("/").unwrap())
    }

    #[test]
    fn each_model_directory_has_its_own_link() {
        let scratch = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(scratch.path()).unwrap();
        // Two with the same name, and one inside another.
        let models = ["a/qwen", "b/qwen", "a/qwen/v2"].map(|name| root.join(name));
        for model_dir in models.iter().chain(&models) {
            fs::create_dir_all(model_dir).unwrap();
            create_below(&root, model_dir).unwrap();
            assert_eq!(fs::canonicalize(link_of(&root, model_dir)).unwrap(), *model_dir);
        }
        // A moved model leaves a link that leads nowhere.
        let link = link_of(&root, &models[1]);
        remove_below(&root, &models[1]).unwrap();
        symlink("/nowhere", &link).unwrap();
        create_below(&root, &models[1]).unwrap();
        assert_eq!(fs::canonicalize(link).unwrap(), models[1]);
    }

    /// The owner of a linked directory has replaced it by a link to a directory of root.
    #[test]
    fn nothing_behind_a_link_is_changed() {
        let scratch = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(scratch.path()).unwrap();
        let (cache, other) = (root.join("cache"), root.join("other"));
        create_below(&root, &cache).unwrap();
        fs::create_dir(&other).unwrap();
        symlink(&other, &cache).unwrap();
        symlink("kept", other.join("link")).unwrap();
        fs::write(other.join("file"), "kept").unwrap();
        for name in ["link", "file", "new/model"] {
            create_below(&root, &cache.join(name)).unwrap();
            remove_below(&root, &cache.join(name)).unwrap();
        }
        assert_eq!(fs::read_link(other.join("link")).unwrap(), Path::new("kept"));
        assert_eq!(fs::read_to_string(other.join("file")).unwrap(), "kept");
        assert_eq!(fs::read_dir(&other).unwrap().count(), 2);
    }
}
