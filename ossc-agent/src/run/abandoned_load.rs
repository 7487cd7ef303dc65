//! Keeps the program of `run` from reading the holes of an abandoned load.
//!
//! An agent makes files visible before they are complete, and blocks their readers. While the agent restarts, its
//! [keeper](ossc_keeper) blocks the readers. A load is *abandoned* if both processes are gone, for example after a
//! power loss. The missing bytes (holes) then read as zeros.
//!
//! The incomplete files stay visible until root starts an agent or runs `ossc-agent hide`. So when `run` starts a
//! program without an agent, it calls this module first.

use std::fs::File;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use crate::agent::hide_incomplete;
use crate::error::{Error, LoadError};
use ossc_config::{Config, HubCache};
use ossc_load::other_users::{is_abandoned, is_loaded_by_other_user};
use ossc_modeldir::STATE_DIR;
use ossc_sys::file::has_hole;
use ossc_sys::file_tree::FileTree;

/// Keeps the program from finding the incomplete files of an abandoned load.
///
/// Returns `Ok(Some(error))` if this user cannot load the model, but the program can download it with its hub client,
/// such as huggingface_hub. The caller then logs the error, and starts the program without a load.
///
/// # Errors
/// If the program would read holes.
pub(super) fn withdraw_abandoned_load(config: &Config) -> Result<Option<Error>, Error> {
    let model_dir = &config.files.model_dir;
    if !is_abandoned(model_dir) {
        return Ok(None);
    }

    if !is_loaded_by_other_user(model_dir) {
        // The load was this user's own. Only root's loads make incomplete files visible, so only root has files to
        // hide. Hiding also fails in a read-only directory with a complete model, where nothing is wrong. A failure
        // therefore counts only if a file has holes.
        if geteuid().is_root()
            && let Err(error) = hide_incomplete(model_dir)
            && has_holes(model_dir)
        {
            return Err(error);
        }
        return Ok(None);
    }

    let abandoned = Error::Load(LoadError::AbandonedLoad { model_dir: model_dir.clone() });
    match &config.hub_cache {
        // In a hub's cache, removing the links to the incomplete files lets the hub's client download them itself.
        Some(cache) if ossc_hub_cache::unlink_staged(cache).is_ok() => Ok(Some(abandoned)),
        // Builds of 0.1.0 before 2026-12-25 left the state directory of a complete model unreadable for other users.
        // Such a model only appears to be abandoned.
        None if !has_holes(model_dir) => Ok(None),
        _ => Err(abandoned),
    }
}

/// The model's files that were visible when the program started. They reveal later whether the program has lost any.
pub(super) struct ShownFiles {
    model_dir: PathBuf,
    /// The paths of the visible files. Empty if the hub's client is online, because it then fetches any missing file.
    paths: Vec<PathBuf>,
}

impl ShownFiles {
    /// Lists the files that are visible now.
    pub(super) fn list(config: &Config) -> Self {
        let model_dir = config.files.model_dir.clone();

        // The closures name the folder to skip. After an error, the tree has the files that were found so far.
        let mut tree = FileTree::default();
        match &config.hub_cache {
            // An online client fetches any missing file, so there is nothing to lose.
            Some(_) if config.hub_client().is_online() => {}
            Some(cache) => {
                tree.add(&cache.folder, |name| name == HubCache::MODEL_DIR).ok();
            }
            None => {
                tree.add(&model_dir, |name| name == STATE_DIR).ok();
            }
        }
        let paths = tree.files.into_iter().map(|(path, _)| path).collect();
        Self { model_dir, paths }
    }

    /// Whether the program has lost files after the agent was killed.
    ///
    /// Files are lost in two cases: the keeper has hidden the incomplete files, or they are still visible but no
    /// process blocks their readers.
    pub(super) fn are_lost(&self) -> bool {
        let is_any_hidden = self.paths.iter().any(|path| !path.exists());
        is_any_hidden || (is_abandoned(&self.model_dir) && has_holes(&self.model_dir))
    }
}

/// Whether a file has a hole, or cannot be opened. For example, ossc's eBPF programs refuse to let an abandoned file be
/// opened.
fn is_incomplete(path: &Path) -> bool {
    File::open(path).and_then(|file| has_hole(&file)).unwrap_or(true)
}

/// Whether any file of the model is incomplete. A directory that cannot be listed counts as incomplete.
fn has_holes(model_dir: &Path) -> bool {
    let mut tree = FileTree::default();
    let is_listed = tree.add(model_dir, |name| name == STATE_DIR).is_ok();
    !is_listed || tree.files.iter().any(|(path, _)| is_incomplete(path))
}
