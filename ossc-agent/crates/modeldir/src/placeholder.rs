//! Symbolic links that stand in for hidden files, and fail every access. A container that mounts the directory then gets an
//! error for each missing file, as root too, instead of a model that seems to have fewer files.
//!
//! The wish for them is stored in the state directory, because a keeper or a later agent may hide the files. `rename` creates and
//! replaces them, and `model_dir` treats their names as free.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};

use super::foreign_files::all_files;
use super::model_dir::{ModelDir, path_only_flags};
use super::object_path::{ObjectPath, STATE_DIR};
use ossc_sys::file;

/// Empty file in the state directory of a model that gets placeholders.
const SWITCH: &str = "placeholders";
/// A placeholder leads to its own name with this suffix, so a path through it fails with ELOOP.
const SUFFIX: &str = "/ossc-load-was-interrupted";

/// Lets each file of this model directory that is hidden from now on leave a placeholder. The caller has its lock.
pub fn enable_placeholders(model_dir: &Path) -> io::Result<()> {
    let (state, flags) = (super::state_dir(model_dir)?, OFlag::O_WRONLY | OFlag::O_CREAT);
    let switch = file::open_beneath(state.as_fd(), Path::new(SWITCH), flags, Mode::S_IWUSR)?;
    // Other users may copy the directory of a complete model.
    switch.set_permissions(Permissions::from_mode(0o644))
}

fn is_enabled(model: &ModelDir) -> bool {
    let switch = Path::new(STATE_DIR).join(SWITCH);
    file::open_beneath(model.root().as_fd(), &switch, path_only_flags(), Mode::empty()).is_ok()
}

/// Puts a placeholder at the name of a file that was just hidden, if the model gets them.
pub(super) fn create(model: &ModelDir, parent: &File, name: &ObjectPath) {
    if is_enabled(model)
        && let Err(error) =
            symlinkat(format!("{}{SUFFIX}", name.file_name()).as_str(), parent, name.file_name())
    {
        tracing::warn!(
            event = "placeholder_failed",
            file = name.as_str(),
            %error,
            "cannot put a link in place of a hidden file; programs that list the directory do not notice that it is missing"
        );
    }
}

/// Whether this entry of a directory is a placeholder. With an empty name, `at` is an `O_PATH` descriptor of the entry.
pub(super) fn is_at(at: &File, name: &str) -> bool {
    readlinkat(at, name).is_ok_and(|target| target.as_bytes().ends_with(SUFFIX.as_bytes()))
}

/// Removes this entry of a directory if it is a placeholder. Returns whether it did.
pub(super) fn remove(parent: &File, name: &str) -> bool {
    is_at(parent, name) && unlinkat(parent, name, UnlinkatFlags::NoRemoveDir).is_ok()
}

/// Removes the placeholders that are left when a model is visible. They stand for files that it no longer has.
pub(super) fn remove_all(model: &ModelDir) {
    if !is_enabled(model) {
        return;
    }
    let names = all_files(model.path()).filter(|name| is_at(model.root(), name));
    for name in names.filter_map(|name| ObjectPath::new(&name, model.path_len()).ok()) {
        if let Ok(parent) = model.parent_of(&name) {
            remove(&parent, name.file_name());
        }
    }
}
