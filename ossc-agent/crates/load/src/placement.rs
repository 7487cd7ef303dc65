//! Puts the files of a running load into their destination, and ends the load.
//!
//! A *hub's client* is a library such as huggingface_hub, which looks for the files in its cache. A *placeholder* is
//! the link that has a file's name until the file is complete.

#![deny(clippy::wildcard_enum_match_arm)]

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::{fs, io};

use crate::destination::Destination;
use crate::end::{End, Rest, Version};
use crate::error::{Error, Result};
use crate::setback;
use ossc_base::error_chain;
use ossc_hub_cache::{BlobLocks, HubFiles};
use ossc_modeldir::{File, ModelFiles, PlaceholderKind};
use ossc_preload::protocol::ColdFile;
use ossc_spec::Policy;

/// The destination of a load whose files are laid out.
#[derive(Debug)]
pub struct Placement {
    /// Where programs find the files.
    pub destination: Destination,
    pub(super) model: Arc<ModelFiles>,
    pub(super) hub: Option<HubFiles>,
    pub(super) policy: Policy,
    /// The locks at which a hub's client waits for the incomplete files of an agent.
    pub(super) locks: Option<BlobLocks>,
}

impl Placement {
    /// Makes all files available to programs. The files must already be visible in the model directory.
    ///
    /// A program that reads an incomplete file waits either at the gate (the fanotify listener that blocks readers
    /// until their bytes have arrived), or at the locks of a hub's client.
    pub fn show_gated(&mut self) -> Result<()> {
        if let Some(hub) = &self.hub {
            self.locks = hub.show_all(&self.model, self.policy.holds_locks)?;
        }
        Ok(())
    }

    /// Creates the placeholders by which the preloaded library finds the files, and records `program` as their reader.
    ///
    /// `load` holds the files that receive the bytes. For a load into memory, they stand in for the files on the disk.
    /// Returns those files of `load` that are still hidden, each under the name by which the library requests it.
    ///
    /// # Errors
    /// If the folder does not support symbolic links.
    pub fn show_placeholders(
        &self,
        load: &ModelFiles,
        program: u32,
    ) -> io::Result<HashMap<Vec<u8>, Arc<File>>> {
        self.destination.add_readers(&self.model, &[program]);

        let kind = if self.hub.is_some() { PlaceholderKind::Dangling } else { PlaceholderKind::Looping };
        let mut ids = self.model.show_placeholders(kind)?;
        for file in self.model.files().iter().filter(|file| file.is_visible() && file.keeps_descriptor()) {
            let metadata = file.open()?.metadata()?;
            let modified = [metadata.mtime(), metadata.mtime_nsec()];
            let cold_file = ColdFile { device: metadata.dev(), inode: metadata.ino(), modified };
            ids.insert(cold_file.to_string().into(), file.id());
        }

        if let Some(hub) = &self.hub {
            let holds_locks = false;
            hub.show_all(&self.model, holds_locks).map_err(io::Error::other)?;
        }

        let with_file_of_load = |(name, id)| Some((name, Arc::clone(load.file(id)?)));
        let is_hidden = |(_, file): &(_, Arc<File>)| !file.is_visible();
        Ok(ids.into_iter().filter_map(with_file_of_load).filter(is_hidden).collect())
    }

    /// Whether the client of the program waits at its locks.
    pub fn holds_locks(&self) -> bool {
        self.locks.is_some()
    }

    /// Names of the files for which the program's client has begun to wait.
    pub fn new_demands(&mut self) -> Vec<String> {
        self.locks.iter_mut().flat_map(BlobLocks::new_demands).collect()
    }

    /// Releases a complete file to the program's client. After an error, the client fetches the file itself.
    pub fn unlock(&mut self, file: &File) -> Result<()> {
        if let Some(locks) = &mut self.locks {
            locks.release_file(file)?;
        }
        Ok(())
    }

    /// Opens the model's files that are at the destination but not in the load. Returns their names and sizes, too.
    pub fn open_other_files(&self) -> Vec<(String, u64, fs::File)> {
        self.hub.iter().flat_map(HubFiles::open_downloaded).collect()
    }

    /// Puts a complete, visible file into the hub cache, if that is its destination.
    pub fn place(&self, file: &File) -> Result<()> {
        if let Some(cache) = self.destination.target() {
            ossc_hub_cache::place_file(cache, file)?;
        }
        Ok(())
    }

    /// Removes a file's name from the model directory, if its destination is elsewhere.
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

    /// Finalizes a version whose files are all complete. A failure is only logged, because the end of the load tries
    /// again.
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

    /// Handles the files as `end` requires. The locks of a hub's client are released last.
    pub(super) fn finish(self, end: End, readers: &[u32]) -> Result<()> {
        let Self { destination, model, .. } = &self;
        let (version, rest) = end.steps(self.policy.client);

        let saved = model.persist();
        match version {
            Version::Confirm => self.confirm(),
            Version::Keep => {}
            Version::RollBack => destination.roll_back(model, readers),
        }
        destination.release(Some(model));

        match (destination.target(), rest) {
            (None, _) | (_, Rest::Keep) => {}
            (Some(_), Rest::Trim) => ossc_hub_cache::free_missing_blocks(model),
            (Some(cache), Rest::Offer | Rest::HandOver) => {
                ossc_hub_cache::write_partial_files(cache, model, rest == Rest::HandOver)?;
            }
        }
        Ok(saved?)
    }
}
