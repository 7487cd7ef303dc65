//! Describes where the files of a load go: a directory, or a hub's cache.
//!
//! The files either stay in a plain model directory, or move on into the hub's cache. In both cases, the model
//! directory holds the state of the load. The destination is determined once, before the load begins.
//!
//! Each `match` in this file lists every variant, so that a new variant cannot be overlooked.

#![deny(clippy::wildcard_enum_match_arm)]

use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, mkdirat};

use crate::error::Result;

use ossc_base::error_chain;
use ossc_hub_cache::HubFiles;
pub use ossc_hub_cache::release_abandoned_cache as release_abandoned;
use ossc_modeldir::{ModelFiles, Owner};
use ossc_spec::{HubCache, LoadSpec};
use ossc_sys::file::{modes, open_beneath, open_with_flags};

/// The folder in the state directory that holds the empty model directories of [`Destination::CompleteCache`].
const UNUSED_MODEL_DIRS: &str = "complete-models";

/// Where programs find the files of a load.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the variants explain the fields")]
pub enum Destination {
    /// In the model directory itself.
    Directory(PathBuf),
    /// In a hub cache. The model directory is inside that cache, and holds the files until they are complete.
    HubCache { cache: HubCache, model_dir: PathBuf },
    /// In a hub cache that a load cannot fill, for example because the cache is read-only. Such a cache can serve only
    /// a model that is already complete. The model directory is elsewhere, and stays empty.
    CompleteCache { cache: HubCache, model_dir: PathBuf },
}

impl Destination {
    /// Returns the destination that the settings name. Nothing is created on the disk.
    pub fn of(spec: &LoadSpec) -> Self {
        let model_dir = spec.files.model_dir.clone();
        match spec.hub_cache.clone() {
            Some(cache) => Self::HubCache { cache, model_dir },
            None => Self::Directory(model_dir),
        }
    }

    /// Returns the destination to which an existing model directory belongs. Nothing is created on the disk.
    pub fn at(model_dir: PathBuf) -> Self {
        match ossc_hub_cache::cache_for_model_dir(&model_dir) {
            Some(cache) => Self::HubCache { cache, model_dir },
            None => Self::Directory(model_dir),
        }
    }

    /// Prepares the destination for an agent, which blocks programs in the kernel until their bytes arrive.
    ///
    /// For a hub cache, creates the cache's folders. Under sudo, creates a plain model directory on behalf of the user
    /// who ran sudo.
    pub fn for_readers(spec: &LoadSpec) -> Result<Self> {
        match Self::of(spec) {
            // The load would have to write into this cache, and cannot.
            Self::HubCache { cache, .. }
                if !spec.in_memory && ossc_hub_cache::check_loadable(&cache).is_err() =>
            {
                let model_dir = spec.state_dir.join(UNUSED_MODEL_DIRS).join(ossc_hub_cache::id_of(&cache));
                Ok(Self::CompleteCache { cache, model_dir })
            }
            named @ (Self::Directory(_) | Self::HubCache { .. } | Self::CompleteCache { .. }) => {
                named.create_for_caller(spec);
                named.open()?;
                Ok(named)
            }
        }
    }

    /// Creates the model directory on behalf of the user who ran sudo, if any.
    pub(super) fn create_for_caller(&self, spec: &LoadSpec) {
        if let Self::Directory(model_dir) = self
            && let Some(caller) = spec.caller
            && let Err(error) = create_for(caller, model_dir)
        {
            tracing::debug!(event = "model_dir_not_given", %error, "cannot create the model directory for its user");
        }
    }

    /// Returns the same destination, but refers to its model directory by `path`.
    pub fn by_path(mut self, path: &Path) -> Self {
        let (Self::Directory(model_dir)
        | Self::HubCache { model_dir, .. }
        | Self::CompleteCache { model_dir, .. }) = &mut self;
        path.clone_into(model_dir);
        self
    }

    /// The directory that holds the state of the load.
    pub fn model_dir(&self) -> &Path {
        let (Self::Directory(model_dir)
        | Self::HubCache { model_dir, .. }
        | Self::CompleteCache { model_dir, .. }) = self;
        model_dir
    }

    /// The folder in which programs find the files.
    pub(super) fn visible_dir(&self, hub: Option<&HubFiles>) -> PathBuf {
        hub.map_or_else(|| self.model_dir().to_owned(), HubFiles::snapshot_dir)
    }

    /// The cache in which programs look for the model.
    pub(super) fn cache(&self) -> Option<&HubCache> {
        match self {
            Self::Directory(_) => None,
            Self::HubCache { cache, .. } | Self::CompleteCache { cache, .. } => Some(cache),
        }
    }

    /// The cache to which complete files move from the model directory.
    pub(super) fn target(&self) -> Option<&HubCache> {
        match self {
            Self::HubCache { cache, .. } => Some(cache),
            Self::Directory(_) | Self::CompleteCache { .. } => None,
        }
    }

    /// Whether complete files leave the model directory.
    pub fn moves_files(&self) -> bool {
        self.target().is_some()
    }

    /// Creates and opens the model directory if it is inside a hub cache. Returns `None` for any other destination.
    ///
    /// The cache may belong to another user, who could redirect the directory's path later. The open descriptor is not
    /// affected by that.
    pub fn open(&self) -> Result<Option<fs::File>> {
        let Some(cache) = self.target() else { return Ok(None) };
        Ok(Some(ossc_hub_cache::open_model_dir(cache)?))
    }

    /// The commit that offline programs currently find in the cache.
    ///
    /// The caller later passes this commit to [`Self::close`], which restores it after a load into memory.
    pub fn version(&self) -> Option<String> {
        ossc_hub_cache::cached_commit(self.target()?)
    }

    /// Makes the destination's user the owner of the files, which this process may have created as root.
    ///
    /// `model` is the caller's load, if it has one. Without a load, the call does nothing while another process holds
    /// the lock of the model directory.
    pub fn release(&self, model: Option<&ModelFiles>) {
        let ownership_change = match self {
            Self::HubCache { cache, .. } => return ossc_hub_cache::release_cache(cache, model),
            Self::Directory(_) | Self::CompleteCache { .. } => model.map(ModelFiles::give_to_owner),
        };
        if let Some(Err(error)) = ownership_change {
            tracing::warn!(
                event = "model_dir_not_given",
                error = error_chain(&error),
                "the files remain owned by root; the next load with sudo changes their owner to the user"
            );
        }
    }

    /// Undoes the creation of the files, for a load that cannot start.
    ///
    /// `is_takeover` means that a keeper is still blocking readers. In that case, root stays the owner of the
    /// destination.
    pub(crate) fn undo(&self, model: &ModelFiles, is_takeover: bool) -> Result<()> {
        // The closure would run once the incomplete files are hidden. Nothing has to happen at that point.
        model.roll_back(|| ())?;
        if !is_takeover {
            self.release(Some(model));
        }
        Ok(())
    }

    /// Cleans up a hub cache: removes the files that only a running program needs.
    ///
    /// The files of a load into memory do not last. So after such a load, this function also points the cache's branch
    /// back to `earlier`, the commit from before the load. If there is no such commit, the branch is removed.
    pub fn close(self, spec: &LoadSpec, earlier: Option<&str>) {
        let Some(cache) = self.cache() else { return };
        if spec.in_memory {
            if let Err(error) = ossc_hub_cache::restore_reference(cache, earlier) {
                tracing::warn!(
                    event = "reference_not_restored",
                    error = error_chain(&error),
                    "the cached branch points to a snapshot without files; an online client will complete it"
                );
            }
            // Restoring the branch may have written to the cache as root.
            self.release(None);
        }
        ossc_hub_cache::remove_moved_blobs(cache);
    }
}

/// Creates the missing folders of a path on behalf of `owner`. Stops at a folder in which that user may not write.
///
/// # Errors
/// If a folder cannot be opened, created or given to `owner`.
pub fn create_for(owner: Owner, path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(&path);
    let mut folder = open_with_flags(existing, OFlag::O_DIRECTORY)?;

    for part in path.strip_prefix(existing).unwrap_or(Path::new("")) {
        let parent = folder.metadata()?;
        if !ossc_hub_cache::may_write(owner.user, &parent) {
            break;
        }

        let mode = Mode::from_bits_truncate(0o777);
        mkdirat(&folder, part, mode)?;
        folder = open_beneath(folder.as_fd(), part.as_ref(), OFlag::O_RDONLY | OFlag::O_DIRECTORY, mode)?;

        let inherited = Mode::from_bits_truncate(parent.mode()) & (Mode::S_ISGID | Mode::S_IWGRP);
        // A setgid folder is shared by a group, so the new folder keeps that group and its write permission.
        let is_shared = inherited.contains(Mode::S_ISGID);
        if is_shared {
            if inherited.contains(Mode::S_IWGRP) {
                modes::share_with_group(&folder)?;
            }
            fchown(&folder, Some(owner.user), None)?;
        } else {
            fchown(&folder, Some(owner.user), Some(owner.group))?;
        }
    }
    Ok(())
}
