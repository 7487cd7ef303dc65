//! Keeps the load of a CSI volume at the version that its pods were given.
//!
//! The driver lists a source and passes the [`version_of`] its objects to the agent that it starts. That agent loads these objects or
//! none, also after a restart, whatever the source has by then.

use super::Error;
use ossc_base::{error_chain, version_of};
use ossc_config::Config;
use ossc_load::listing::{self, Listing};

/// The objects of a volume whose files are all complete. Its agent needs neither the store nor valid keys.
pub(super) fn complete_listing(config: &Config) -> Option<Listing> {
    let listing = recorded_listing(config)?;
    listing::missing_files(&config.files.model_dir, listing.objects.clone())
        .ok()?
        .is_empty()
        .then_some(listing)
}

/// The objects that an earlier agent has recorded, if they are the volume's version.
fn recorded_listing(config: &Config) -> Option<Listing> {
    let wanted = &config.agent.volume.as_ref()?.version;
    let objects = ossc_modeldir::recorded_objects(&config.files.model_dir).ok()?;
    (ossc_modeldir::listed_version(&config.files.model_dir, &objects) == *wanted).then_some(Listing {
        objects,
        excluded: Vec::new(),
        is_recorded: false,
        hub: None,
        layer_bytes: 0,
    })
}

/// The listing with the names of the volume's folder. If it has failed or is of another version, the objects that an earlier agent has
/// recorded. Loads without a volume keep their result.
pub(super) fn keep_version(config: &Config, listed: Result<Listing, Error>) -> Result<Listing, Error> {
    let Some(volume) = &config.agent.volume else { return listed };
    let error = match listed {
        Ok(mut listing) if version_of(&listing.objects) == volume.version => {
            add_folder(config, &mut listing);
            return Ok(listing);
        }
        Ok(_) => Error::VersionChanged { url: config.urls() },
        Err(error) => error,
    };
    let Some(recorded) = recorded_listing(config) else { return Err(error) };
    tracing::warn!(
        event = "recorded_version_kept",
        reason = error_chain(&error),
        "continuing with the version that the pods have"
    );
    Ok(recorded)
}

/// Moves the objects into the folder of the volume, if it has one.
pub(super) fn add_folder(config: &Config, listing: &mut Listing) {
    if let Some(folder) = config.agent.volume.as_ref().and_then(|volume| volume.folder.as_ref()) {
        listing.objects.iter_mut().for_each(|object| object.name = format!("{folder}/{}", object.name));
    }
}
