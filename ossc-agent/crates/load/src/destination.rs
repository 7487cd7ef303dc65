//! The place to which the files of a load go.
//!
//! It is resolved once, before the load. It alone knows what a start, a complete file, an eviction and the end of a load mean there.

use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::fcntl::{OFlag, open};
use nix::sys::stat::{Mode, fchmod, mkdirat};

use super::Listing;
use crate::error::Error;

use ossc_base::error_chain;
use ossc_config::{Config, HubCache};
use ossc_modeldir::{Condition, File, ModelFiles, Owner, StartOptions};
use ossc_sys::file::open_beneath;

/// Folder of the state directory with the empty model directories of caches that take no load.
const UNUSED_MODEL_DIRS: &str = "complete-models";

/// Where programs find the files of a load.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the variants explain the fields")]
pub enum Destination {
    /// In the model directory itself.
    Directory(PathBuf),
    /// In the cache of a hub's clients. The model directory is in that cache, and has the files while they are loaded.
    HubCache { cache: HubCache, model_dir: PathBuf },
    /// In such a cache that takes no load, and can serve only a complete model. The model directory is elsewhere, and stays empty.
    CompleteCache { cache: HubCache, model_dir: PathBuf },
}

impl Destination {
    /// The destination that the settings name. Changes nothing.
    pub fn of(config: &Config) -> Self {
        let model_dir = config.files.model_dir.clone();
        match config.hub_cache.clone() {
            Some(cache) => Self::HubCache { cache, model_dir },
            None => Self::Directory(model_dir),
        }
    }

    /// The destination of a load whose readers wait in the kernel. Creates the folders of a cache, and those of the caller of sudo.
    pub fn for_readers(config: &Config) -> Result<Self, Error> {
        match Self::of(config) {
            Self::HubCache { cache, .. }
                if !config.in_memory && ossc_hub_cache::check_loadable(&cache).is_err() =>
            {
                let model_dir = config.state_dir.join(UNUSED_MODEL_DIRS).join(ossc_hub_cache::id_of(&cache));
                Ok(Self::CompleteCache { cache, model_dir })
            }
            named => {
                named.create_for_caller(config);
                named.open().map(|_| named)
            }
        }
    }

    /// Creates a model directory as that of the caller of sudo, if there is one.
    pub(super) fn create_for_caller(&self, config: &Config) {
        if let (Self::Directory(model_dir), Some(caller)) = (self, config.caller)
            && let Err(error) = create_for(caller, model_dir)
        {
            tracing::debug!(event = "model_dir_not_given", %error, "cannot create the model directory for its user");
        }
    }

    /// The same destination, whose model directory has this path as well.
    pub fn by_path(mut self, path: &Path) -> Self {
        let (Self::Directory(model_dir)
        | Self::HubCache { model_dir, .. }
        | Self::CompleteCache { model_dir, .. }) = &mut self;
        path.clone_into(model_dir);
        self
    }

    /// The directory that has the state of the load.
    pub fn model_dir(&self) -> &Path {
        let (Self::Directory(model_dir)
        | Self::HubCache { model_dir, .. }
        | Self::CompleteCache { model_dir, .. }) = self;
        model_dir
    }

    /// The cache in which programs look for the model.
    pub(super) fn cache(&self) -> Option<&HubCache> {
        match self {
            Self::Directory(_) => None,
            Self::HubCache { cache, .. } | Self::CompleteCache { cache, .. } => Some(cache),
        }
    }

    /// The cache to which complete files move.
    fn target(&self) -> Option<&HubCache> {
        self.cache().filter(|_| self.moves_files())
    }

    /// Whether complete files leave the model directory.
    pub fn moves_files(&self) -> bool {
        matches!(self, Self::HubCache { .. })
    }

    /// Creates and opens the model directory, if another user can change where its path leads.
    pub fn open(&self) -> Result<Option<fs::File>, Error> {
        Ok(self.target().map(ossc_hub_cache::open_model_dir).transpose()?)
    }

    /// Prepares the model directory for a listing. Files that have left it join the load again if their condition is `wanted`. Returns
    /// whether anything was written.
    pub fn prepare(&self, listing: &mut Listing, wanted: impl Fn(Condition) -> bool) -> Result<bool, Error> {
        let Listing { objects, excluded, is_recorded, hub } = listing;
        match (self, hub) {
            (Self::HubCache { .. }, Some(hub)) => {
                Ok(hub.prepare(objects, excluded, !*is_recorded, wanted)?)
            }
            (Self::CompleteCache { cache, .. }, _) if !objects.is_empty() => {
                Ok(ossc_hub_cache::check_loadable(cache).map(|()| false)?)
            }
            _ => Ok(false),
        }
    }

    /// Adds what the layout of `listing` needs to know about this place.
    pub(super) fn start_options(
        &self,
        listing: &Listing,
        start: StartOptions,
    ) -> Result<StartOptions, Error> {
        Ok(match self {
            Self::Directory(_) => start,
            Self::HubCache { .. } => {
                StartOptions { directory: self.open()?, is_staging: true, keep_edited: true, ..start }
            }
            Self::CompleteCache { .. } => StartOptions { is_download: listing.objects.is_empty(), ..start },
        })
    }

    /// Gives a complete, visible file its place.
    pub fn place(&self, file: &File) -> Result<(), Error> {
        Ok(self.target().map_or(Ok(()), |cache| ossc_hub_cache::place_file(cache, file).map(drop))?)
    }

    /// Removes the name in the model directory of a file that has its place elsewhere.
    pub fn unstage(&self, file: &File) -> Result<(), Error> {
        Ok(self.target().map_or(Ok(()), |cache| ossc_hub_cache::unstage(cache, file))?)
    }

    /// Undoes [`Self::place`], before the file is evicted.
    pub fn take_back(&self, file: &File) -> Result<(), Error> {
        Ok(self.target().map_or(Ok(()), |cache| ossc_hub_cache::take_back(cache, file))?)
    }

    /// After [`Self::finish`], leaves the incomplete files to the client of the program, if it has one. `is_next`: it starts now.
    pub fn leave_to_client(&self, config: &Config, model: &ModelFiles, is_next: bool) -> Result<(), Error> {
        Ok(self
            .target()
            .map_or(Ok(()), |_| ossc_hub_cache::leave_incomplete_files(config, model, is_next))?)
    }

    /// Makes an update final whose files are all complete. After a failure, [`Self::finish`] does it.
    pub fn confirm(&self, model: &ModelFiles) {
        let confirmed: Result<(), Error> = match self.target() {
            // A start from what the cache shows has not completed the update.
            Some(_) if model.files().is_empty() => return,
            Some(cache) => ossc_hub_cache::confirm_update(cache).map_err(Into::into),
            None => model.confirm_update().map_err(Into::into),
        };
        if let Err(error) = confirmed.and_then(|()| Ok(model.forget_update_readers()?)) {
            tracing::debug!(
                event = "update_not_confirmed",
                error = error_chain(&error),
                "cannot confirm the update"
            );
        }
    }

    /// The version that offline programs find, for [`Self::restore_version`].
    pub fn version(&self) -> Option<String> {
        ossc_hub_cache::cached_commit(self.target()?)
    }

    /// Shows this earlier version again, or none, after a model in memory was freed. To be called before [`Self::finish`].
    pub fn restore_version(&self, earlier: Option<&str>) {
        if let Some(Err(error)) = self.target().map(|cache| ossc_hub_cache::restore_reference(cache, earlier))
        {
            tracing::warn!(
                event = "reference_not_restored",
                error = error_chain(&error),
                "the branch in the cache names a snapshot without files; a client that is online completes it"
            );
        }
    }

    /// Leaves the place to its user when a load ends. Without the `model` of a load, does nothing while another process has the model
    /// directory.
    pub fn finish(&self, model: Option<&ModelFiles>) {
        if let Some(cache) = self.target() {
            ossc_hub_cache::release_cache(cache, model);
        } else if let Some(Err(error)) = model.map(ModelFiles::give_to_owner) {
            tracing::warn!(
                event = "model_dir_not_given",
                error = error_chain(&error),
                "the files stay root's; the next load with sudo gives them to their user"
            );
        }
    }
}

/// Creates the missing folders of a path as those of this user, as far as the user could have created them.
fn create_for(owner: Owner, path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find(|above| above.exists()).unwrap_or(&path);
    let mut folder = fs::File::from(open(
        existing,
        OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?);
    for part in path.strip_prefix(existing).unwrap_or(Path::new("")) {
        let above = folder.metadata()?;
        if !ossc_hub_cache::may_write(owner.user, &above) {
            break;
        }
        let mode = Mode::from_bits_truncate(0o755);
        mkdirat(&folder, part, mode)?;
        folder = open_beneath(folder.as_fd(), part.as_ref(), OFlag::O_RDONLY | OFlag::O_DIRECTORY, mode)?;
        let inherited = Mode::from_bits_truncate(above.mode()) & Mode::S_ISGID;
        let of_team =
            Mode::from_bits_truncate(if inherited.is_empty() { 0 } else { above.mode() }) & Mode::S_IWGRP;
        fchmod(&folder, mode | inherited | of_team)?;
        fchown(&folder, Some(owner.user), inherited.is_empty().then_some(owner.group))?;
    }
    Ok(())
}
