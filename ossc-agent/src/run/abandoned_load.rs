//! Keeps the program of `run` from reading the holes of an abandoned load.
//!
//! After a power loss, or a kill of both agent and keeper, incomplete files stay visible until root starts an agent or `hide`. A
//! `run` without a gate calls this first.

use std::fs::File;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use crate::agent::hide_incomplete;
use crate::error::Error;
use ossc_config::{Config, HubCache};
use ossc_load::other_users::{is_abandoned, is_loaded_by_other_user};
use ossc_modeldir::STATE_DIR;
use ossc_sys::file::has_hole;
use ossc_sys::file_tree::FileTree;

/// Takes the incomplete files of an abandoned load out of the program's way. Returns why this user cannot load the model, if its
/// client has to.
///
/// # Errors
/// If the program would read holes.
pub(super) fn withdraw_abandoned_load(config: &Config) -> Result<Option<Error>, Error> {
    let model_dir = &config.files.model_dir;
    if !is_abandoned(model_dir) {
        return Ok(None);
    }
    if !is_loaded_by_other_user(model_dir) {
        // Only root's loads show incomplete files. A directory without them may be read-only.
        if geteuid().is_root()
            && let Err(error) = hide_incomplete(model_dir)
            && has_holes(model_dir)
        {
            return Err(error);
        }
        return Ok(None);
    }
    let abandoned = Error::Load(ossc_load::Error::AbandonedLoad { model_dir: model_dir.clone() });
    match &config.hub_cache {
        Some(cache) if ossc_hub_cache::unlink_staged(cache).is_ok() => Ok(Some(abandoned)),
        // Builds of 0.1.0 before 2026-12-25 leave the state directory of a complete model closed.
        None if !has_holes(model_dir) => Ok(None),
        _ => Err(abandoned),
    }
}

/// The files that an agent shows when the program starts.
pub(super) struct ShownFiles {
    model_dir: PathBuf,
    /// Empty if the program's client fetches what is missing.
    paths: Vec<PathBuf>,
    /// The folder of the blobs, if the program reaches files of the load only through links there.
    blobs: Option<PathBuf>,
}

impl ShownFiles {
    pub(super) fn of(config: &Config) -> Self {
        let (model_dir, mut tree) = (config.files.model_dir.clone(), FileTree::default());
        // The files that were found before an error are listed.
        match &config.hub_cache {
            Some(_) if config.hub_client().is_online() => None,
            Some(cache) => tree.add(&cache.folder, |name| name == HubCache::MODEL_DIR).ok(),
            None => tree.add(&model_dir, |name| name == STATE_DIR).ok(),
        };
        let blobs = config
            .hub_cache
            .as_ref()
            .filter(|_| config.wait_mode.policy().holds_locks)
            .map(|it| it.folder.join("blobs"));
        Self { model_dir, paths: tree.files.into_iter().map(|(path, _)| path).collect(), blobs }
    }

    /// After a kill of the agent: whether its keeper has hidden incomplete files, or nothing holds their readers.
    pub(super) fn are_lost(&self) -> bool {
        let shows_holes = || match &self.blobs {
            Some(blobs) => {
                let mut paths = std::fs::read_dir(blobs).into_iter().flatten().flatten().map(|it| it.path());
                paths.any(|path| path.is_symlink() && is_incomplete(&path))
            }
            None => has_holes(&self.model_dir),
        };
        self.paths.iter().any(|path| !path.exists()) || is_abandoned(&self.model_dir) && shows_holes()
    }
}

/// Whether a file has a hole, or cannot be opened, as behind a kernel lock.
fn is_incomplete(path: &Path) -> bool {
    File::open(path).and_then(|file| has_hole(&file)).unwrap_or(true)
}

fn has_holes(model_dir: &Path) -> bool {
    let mut tree = FileTree::default();
    tree.add(model_dir, |name| name == STATE_DIR).is_err()
        || tree.files.iter().any(|(path, _)| is_incomplete(path))
}
