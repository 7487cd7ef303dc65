//! Symbolic links that stand in for hidden files, and fail every access.
//!
//! An incomplete file is hidden when nothing would block its readers. A container that mounts the model directory would
//! then see a model that merely seems to have fewer files. With a *placeholder* at the file's name, opening the file
//! fails instead, even for root. The module `rename` creates and replaces the placeholders. The module `model_dir` lets
//! a file take the name of a placeholder.
//!
//! The process that hides the files may be a later agent, or the keeper. So a file in the state directory records
//! whether placeholders are enabled.
//!
//! A download creates placeholders for a second purpose. Its program runs with a preloaded library (`LD_PRELOAD`),
//! which waits for incomplete files. The target of each placeholder tells that library where the hidden file is.
//!
//! A load can be killed at any moment, so a placeholder must be harmless if nobody removes it ([`PlaceholderKind`]).

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, geteuid, symlinkat, unlinkat};

use super::control_socket::ControlSocket;
use super::dir::{PLACEHOLDER_SUFFIX, all_files, create_in, is_placeholder, open_path, state_dir};
use super::model_dir::ModelDir;
use super::object_path::{ObjectPath, STATE_DIR};
use super::state_dir::INCOMING_DIR;
use ossc_sys::procfs::fd_path;

/// The name of an empty file in the state directory. Placeholders are enabled if this file exists.
const ENABLED_MARKER: &str = "placeholders";

/// The maximum number of symbolic links that are followed from a file in a hub's cache to its placeholder.
const MAX_LINKS: usize = 8;

/// What a program without the preloaded library finds at the name of an incomplete file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaceholderKind {
    /// The link leads to itself, so the program receives the error ELOOP. If the file seemed to be missing instead,
    /// an inference engine that reads the folder would mistake the other shards for the whole model.
    Looping,
    /// The program finds no file (ENOENT), so the client of a model hub such as Hugging Face downloads the file itself.
    /// A looping link does not suit a hub's cache, because llama.cpp aborts on a loop anywhere in its cache.
    Dangling,
}

/// Enables placeholders: from now on, hiding a file of this model directory leaves a placeholder. The caller must hold
/// the directory's lock.
pub fn enable_placeholders(model_dir: &Path) -> io::Result<()> {
    let state = state_dir(model_dir)?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT;
    create_in(&state, ENABLED_MARKER, flags, Mode::from_bits_truncate(0o644)).map(drop)
}

/// Gives a group enough access that its processes can wait for the files of this user's download.
///
/// The group may connect to the download's socket, and may read the directories that lead to the hidden files.
///
/// The group can change nothing in the state directory, and the next load revokes the access again.
pub fn admit_group(model_dir: &Path, group: u32) -> io::Result<()> {
    const GROUP_READ_SEARCH: u32 = 0o050;
    const GROUP_WRITE: u32 = 0o020;
    let state = state_dir(model_dir)?;
    let metadata = state.metadata()?;
    // Change nothing if the directory has another owner, who could replace its entries. Also change nothing if other
    // users already have access, because changing the directory's group could take that access away.
    if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Ok(());
    }

    let socket = open_path(&state, ControlSocket::READERS.name())?;
    let incoming = open_path(&state, INCOMING_DIR)?;
    // Connecting to a Unix socket needs write permission (unix(7)).
    for (entry, rights) in [(socket, GROUP_WRITE), (incoming, GROUP_READ_SEARCH), (state, GROUP_READ_SEARCH)]
    {
        chown(fd_path(&entry), None, Some(group))?;
        fs::set_permissions(fd_path(&entry), Permissions::from_mode(entry.metadata()?.mode() | rights))?;
    }
    Ok(())
}

/// Whether the state directory contains an entry with this name.
fn state_has(model: &ModelDir, name: &str) -> bool {
    open_path(model.root(), Path::new(STATE_DIR).join(name)).is_ok()
}

/// Puts a placeholder at the name of a file that was just hidden, if placeholders are enabled.
pub(super) fn create(model: &ModelDir, parent: &File, name: &ObjectPath) {
    if state_has(model, ENABLED_MARKER)
        && let Err(error) =
            symlinkat(format!("{}{PLACEHOLDER_SUFFIX}", name.file_name()).as_str(), parent, name.file_name())
    {
        tracing::warn!(
            event = "placeholder_failed",
            file = name.as_str(),
            %error,
            "cannot create a placeholder link for a hidden file; programs that list the directory will not \
             notice that it is missing"
        );
    }
}

/// Creates a placeholder at `name` that leads the preloaded library to a hidden file.
///
/// `hidden` is the file name of the hidden file. `name` must be free, or hold another placeholder.
pub(super) fn create_for_library(
    parent: &File,
    name: &ObjectPath,
    hidden: &str,
    kind: PlaceholderKind,
) -> io::Result<()> {
    let leaf = name.file_name();
    let target = placeholder_target(name.as_str(), hidden, kind);

    if readlinkat(parent, leaf).is_ok_and(|found| found == *target) {
        return Ok(());
    }
    remove(parent, leaf);
    Ok(symlinkat(target.as_str(), parent, leaf)?)
}

/// The target of a placeholder at the path `name` that leads the preloaded library to the file `hidden`.
#[must_use]
pub fn placeholder_target(name: &str, hidden: &str, kind: PlaceholderKind) -> String {
    // The first component of the target makes every lookup fail: it is either the link itself or a name that does not
    // exist. The rest of the target tells the preloaded library which hidden file is meant.
    let (_, leaf) = ossc_formats::split_folder(name);
    let first = match kind {
        PlaceholderKind::Looping => leaf,
        PlaceholderKind::Dangling => ossc_preload::protocol::DANGLING_PREFIX,
    };
    // One `../` for each folder in `name` leads back to the model directory.
    let to_model_dir = "../".repeat(name.matches('/').count());
    format!(
        "{first}/{to_model_dir}{STATE_DIR}/{INCOMING_DIR}/{hidden}{}",
        ossc_preload::protocol::PLACEHOLDER_SUFFIX
    )
}

/// Removes this entry of a directory if it is a placeholder. Returns whether the entry was removed.
pub(super) fn remove(parent: &File, name: &str) -> bool {
    if !is_placeholder(parent, name) {
        return false;
    }

    unlinkat(parent, name, UnlinkatFlags::NoRemoveDir).is_ok()
}

/// Removes the placeholders that remain once a model is visible. Such placeholders stand for files that the model no
/// longer has.
pub(super) fn remove_all(model: &ModelDir) {
    // Avoid a search of the whole directory if possible. An agent creates placeholders only if the marker file
    // exists, and a download's socket exists for as long as its placeholders do. So without either, there are none.
    if state_has(model, ENABLED_MARKER) || state_has(model, ControlSocket::READERS.name()) {
        retain(model, |_| false);
        // Remove the socket too, because its existence says that placeholders remain.
        ControlSocket::READERS.unlink(model.path()).ok();
    }
}

/// Whether a download has shown placeholders to a program, and has not published all of its files since.
///
/// The evidence is the download's socket, which is removed together with the placeholders.
pub(super) fn were_shown(model: &ModelDir) -> bool {
    state_has(model, ControlSocket::READERS.name())
}

/// Whether this directory contains a placeholder, which means that programs find no whole model there.
#[must_use]
pub fn has_placeholders(model_dir: &Path) -> bool {
    File::open(model_dir).is_ok_and(|root| all_files(model_dir).any(|name| is_placeholder(&root, &name)))
}

/// Whether a path is a placeholder of the preloaded library, or a symbolic link that leads to one.
#[must_use]
pub fn leads_to_placeholder(path: &Path) -> bool {
    let suffix = ossc_preload::protocol::PLACEHOLDER_SUFFIX.as_bytes();
    let mut link = path.to_owned();

    for _ in 0..MAX_LINKS {
        let Ok(target) = fs::read_link(&link) else { return false };
        if target.as_os_str().as_encoded_bytes().ends_with(suffix) {
            return true;
        }
        // Resolve the target relative to the link's folder. An absolute target replaces the whole path.
        link.pop();
        link.push(target);
    }
    false
}

/// Removes all placeholders except those whose names `is_kept` accepts.
pub(super) fn retain(model: &ModelDir, is_kept: impl Fn(&str) -> bool) {
    let names = all_files(model.path()).filter(|name| !is_kept(name) && is_placeholder(model.root(), name));
    for name in names.filter_map(|name| model.parse_name(&name)) {
        if let Ok(parent) = model.parent_of(&name) {
            remove(&parent, name.file_name());
        }
    }
}
