//! Chooses the files of a hub's repository that a load needs.
//!
//! `hub_choice` leaves out what the engine does not read. Files that a client of the hub has downloaded are not loaded again.
//! `listing` calls this, and `verify`, `download` and the doctor as well.

use std::fs::File;

use super::{Error, hub_cache, hub_choice};
use ossc_base::{ByteSize, Object};
use ossc_config::Config;
use ossc_modeldir::Store;

/// What the cache of a hub's clients shows of a load.
#[derive(Debug)]
pub(crate) struct HubFiles {
    /// The commit that is loaded.
    pub(super) commit: String,
    /// Files that a client has downloaded.
    pub(super) downloaded: Vec<Object>,
}

impl HubFiles {
    /// Moves the objects that the load does not need to the excluded ones. None: engines do not look for the model in the
    /// cache of a hub's clients.
    pub(crate) async fn select(
        config: &Config,
        client: &ossc_origin::Client,
        listing: &mut ossc_origin::Listing,
    ) -> Result<Option<Self>, Error> {
        hub_choice::leave_out_unread(config, client, listing).await?;
        let Some(cache) = &config.hub_cache else { return Ok(None) };
        let commit = match cache.hub {
            ossc_config::Hub::HuggingFace => client.commit().await?.unwrap_or_else(|| cache.revision.clone()),
            ossc_config::Hub::ModelScope => cache.revision.clone(),
        };
        let is_downloaded = |object: &mut Object| hub_cache::is_downloaded(cache, &commit, object);
        let downloaded: Vec<_> = listing.objects.extract_if(.., is_downloaded).collect();
        if !downloaded.is_empty() {
            let bytes = downloaded.iter().map(|object| object.size).sum();
            tracing::info!(
                event = "downloaded_files_used",
                files = downloaded.len(),
                bytes = %ByteSize(bytes),
                "files that a client of the hub has downloaded are used as they are"
            );
            listing.excluded.extend(downloaded.iter().cloned());
        }
        Ok(Some(Self { commit, downloaded }))
    }

    /// Opens the files that a client has downloaded. Returns them with their names and sizes.
    pub(super) fn open_downloaded(&self, config: &Config) -> Vec<(String, u64, File)> {
        let open = |object: &Object| {
            let path = hub_cache::downloaded_path(config.hub_cache.as_ref()?, &self.commit, object);
            Some((object.name.clone(), object.size, ossc_sys::user_path::open(&path).ok()?))
        };
        self.downloaded.iter().filter_map(open).collect()
    }

    /// Removes what the cache shows of versions that these objects are about to replace.
    pub(super) fn withdraw(&self, config: &Config, loaded: &[Object]) -> Result<(), Error> {
        config.hub_cache.iter().try_for_each(|cache| hub_cache::withdraw(cache, loaded))
    }

    /// Shows the files of these objects, which are visible, in the cache.
    pub(super) fn show(&self, config: &Config, loaded: &[Object]) -> Result<(), Error> {
        let Some(cache) = &config.hub_cache else { return Ok(()) };
        hub_cache::show(cache, &self.commit, loaded, &self.downloaded)?;
        tracing::info!(
            event = "model_in_hub_cache",
            folder = %cache.folder.display(),
            commit = self.commit,
            "engines find the model by its name"
        );
        Ok(())
    }
}

/// The objects of a load.
pub(super) fn objects_of(store: &Store) -> Vec<Object> {
    store.files().iter().map(|file| file.object().clone()).collect()
}
