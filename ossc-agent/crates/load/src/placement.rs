//! Makes the files of a running load available to programs, and ends the load.
//!
//! A load downloads into its *model directory*. Programs look for the files at the load's *destination*, which is
//! either that directory or the cache of a *hub's client*, a library such as `huggingface_hub`.
//!
//! Programs may start before the download has ended. One of three mechanisms then makes them wait for a file:
//!
//! - The *gate*, a fanotify listener, blocks each read until its bytes have arrived.
//! - ossc holds the lock file for which the hub's client waits before it downloads a file.
//! - A *placeholder*, a symbolic link, occupies the file's name. A library that ossc preloads into the program
//!   recognizes the placeholder, and requests the file from the load.

#![deny(clippy::wildcard_enum_match_arm)]

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use crate::destination::Destination;
use crate::end::{End, Rest, Version};
use crate::error::{Error, Result};
use crate::setback;
use ossc_base::error_chain;
use ossc_hub_cache::{CachedFile, HubFiles};
use ossc_modeldir::{File, ModelFiles, PlaceholderKind};
use ossc_preload::protocol::ColdFile;
use ossc_spec::Policy;

/// The destination of a load, together with the files that have been created for that load.
#[derive(Debug)]
pub struct Placement {
    /// Where programs find the files.
    pub destination: Destination,
    pub(super) model: Arc<ModelFiles>,
    pub(super) hub: Option<HubFiles>,
    pub(super) policy: Policy,
}

impl Placement {
    /// Makes all files available to programs. The files must already be visible in the model directory.
    ///
    /// A program that reads an incomplete file waits at the gate.
    pub fn show_gated(&self) -> Result<()> {
        if let Some(hub) = &self.hub {
            hub.show_all(&self.model)?;
        }
        Ok(())
    }

    /// Creates the placeholders by which the preloaded library finds the files, and records `program` as their reader.
    ///
    /// `program` is a process id. `load` holds the files that receive the downloaded bytes, which are the files in
    /// memory if the model is loaded there.
    ///
    /// Returns the files of `load` that are still hidden. The key of each file is the identifier that the library sends
    /// when it requests that file.
    ///
    /// # Errors
    /// If the folder does not support symbolic links.
    pub fn show_placeholders(
        &self,
        load: &ModelFiles,
        program: u32,
    ) -> io::Result<HashMap<Vec<u8>, Arc<File>>> {
        self.destination.add_readers(&self.model, &[program]);

        // The kind matters to a program without the library. A dangling link looks like a missing file, which a hub's
        // client then downloads. A looping link causes an error, so that no program runs with a part of the model.
        let kind = if self.hub.is_some() { PlaceholderKind::Dangling } else { PlaceholderKind::Looping };
        let mut ids = self.model.show_placeholders(kind)?;
        // A cold file is complete on a slow disk, and is fetched again into memory. Such a file has no placeholder, so
        // the library identifies it by its device, inode and modification time.
        for file in self.model.files().iter().filter(|file| file.is_visible() && file.keeps_descriptor()) {
            let metadata = file.open()?.metadata()?;
            let modified = [metadata.mtime(), metadata.mtime_nsec()];
            let cold_file = ColdFile { device: metadata.dev(), inode: metadata.ino(), modified };
            ids.insert(cold_file.to_string().into(), file.id());
        }

        if let Some(hub) = &self.hub {
            // The program's client moves the branch to the new commit, whose placeholders lead nowhere after a kill.
            if !self.model.is_complete() {
                hub.remember_commit().map_err(io::Error::other)?;
            }
            hub.show_all(&self.model).map_err(io::Error::other)?;
        }

        let with_file_of_load = |(name, id)| Some((name, Arc::clone(load.file(id)?)));
        let is_hidden = |(_, file): &(_, Arc<File>)| !file.is_visible();
        Ok(ids.into_iter().filter_map(with_file_of_load).filter(is_hidden).collect())
    }

    /// Opens the model's files that a hub's cache already held, and that are therefore not part of the load.
    pub fn open_other_files(&self) -> Vec<CachedFile> {
        self.hub.iter().flat_map(HubFiles::open_downloaded).collect()
    }

    /// Puts a complete, visible file into the hub cache, if that is its destination.
    pub fn place(&self, file: &File) -> Result<()> {
        if let Some(cache) = self.destination.target() {
            ossc_hub_cache::place_file(cache, file)?;
        }
        Ok(())
    }

    /// Removes a file's name from the model directory, after `place` has put the file into a hub cache.
    pub fn unstage(&self, file: &File) -> Result<()> {
        if let Some(cache) = self.destination.target() {
            ossc_hub_cache::unstage(cache, file)?;
        }
        Ok(())
    }

    /// Undoes [`Self::place`], before the file is evicted.
    pub fn take_back(&self, file: &File) -> Result<()> {
        if let Some(cache) = self.destination.target() {
            ossc_hub_cache::take_back(cache, file)?;
        }
        Ok(())
    }

    /// Confirms that the new version of the model is complete, so that the update can no longer be rolled back.
    ///
    /// A failure is only logged, because the end of the load tries again.
    pub fn confirm(&self) {
        setback::record_completion(self.destination.model_dir());

        let confirmed = match (&self.destination, &self.hub) {
            (Destination::HubCache { .. }, Some(hub)) if !self.model.files().is_empty() => {
                hub.confirm(self.model.files()).map_err(Error::from)
            }
            // The load only used what the cache already contained, so there is no update to confirm.
            (Destination::HubCache { .. } | Destination::CompleteCache { .. }, _) => Ok(()),
            (Destination::Directory(_), _) => self.model.confirm_update().map_err(Error::from),
        };
        if let Err(error) = confirmed {
            tracing::debug!(
                event = "update_not_confirmed",
                error = error_chain(&error),
                "cannot confirm the update"
            );
        }
    }

    /// Ends the load: confirms, keeps or rolls back the new version, depending on how the load ended (`end`).
    ///
    /// `readers` are the process ids of the programs that read the files.
    pub(super) fn finish(self, end: End, readers: &[u32]) -> Result<()> {
        let Self { destination, model, .. } = &self;
        let (version, incomplete_files) = end.steps(self.policy.client);

        // Sync the files. A failure is returned last, so that it does not prevent the remaining steps.
        let saved = model.persist();
        match version {
            Version::Confirm => self.confirm(),
            Version::Keep => {}
            Version::RollBack => destination.roll_back(model, readers),
        }
        // This process may have created the files as root, so make the destination's user their owner.
        destination.release(Some(model));

        // The incomplete files need attention only in a hub cache.
        match (destination.target(), incomplete_files) {
            (None, _) | (_, Rest::Keep) => {}
            (Some(_), Rest::Trim) => ossc_hub_cache::free_missing_blocks(model),
            // Store the beginning of each file in the client's own format, so that the client can resume the download.
            // `HandOver` also removes ossc's incomplete files.
            (Some(cache), Rest::Offer | Rest::HandOver) => {
                let hands_over = incomplete_files == Rest::HandOver;
                ossc_hub_cache::write_partial_files(cache, model, hands_over)?;
            }
        }
        saved?;

        // The names go to the disk last, when nothing changes them any more.
        match end {
            End::Complete if destination.moves_files() => model.sync_file_system()?,
            End::Complete => model.sync_folders()?,
            End::Unneeded | End::Stopped | End::Shutdown | End::TakenOver | End::Fallback => {}
        }
        Ok(())
    }
}
