//! Decides which listing an agent loads: that of the store, or an earlier one.
//!
//! If the store cannot be reached, a service waits for it, because the network may come after the service.

use std::time::{Duration, Instant};

use super::{Error, service, volume};
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_load::listing::{
    add_checksums, complete_listing, initial_connections, list, pinned_listing, recorded_listing,
};
use ossc_load::unpack::Unpacker;
use ossc_load::update::{self, Loader};
use ossc_load::{Destination, Error as LoadError, Listing};
use ossc_modeldir::Gating;
use ossc_status::ProgressReporter;
use ossc_sys::systemd;

/// Pause of a service between two attempts to reach the store.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of the log lines of a service that waits.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Finds the objects of the model. `is_takeover`: a keeper holds the readers of an unfinished load.
pub(super) async fn find_objects(
    config: &Config,
    destination: &Destination,
    client: &ossc_origin::Client,
    is_takeover: bool,
) -> Result<Listing, Error> {
    if config.offline {
        if !is_takeover {
            destination.roll_back_abandoned(config);
        }
        // The layout detects which files are complete.
        return Ok(recorded_listing(config, destination)?);
    }
    if let Some(complete) = pinned_listing(config, destination)?.or_else(|| volume::complete_listing(config))
    {
        return Ok(complete);
    }
    let is_service = service::is_service(config);
    let mut wait = NetworkWait::default();
    loop {
        let error = match list_for_load(config, destination, client, is_takeover).await {
            Ok(listing) => return Ok(listing),
            Err(Error::Load(LoadError::Origin(error))) if error.is_retryable() => error,
            Err(Error::Load(error @ LoadError::IncompleteUpdate { .. }))
                if !config.agent.exit_when_complete || !config.command.is_empty() =>
            {
                return Ok(update::keep_loaded_version(config, destination, error)?);
            }
            Err(error) => return Err(error),
        };
        if (is_service || config.copy_dir.is_some() || !matches!(destination, Destination::Directory(_)))
            && let Some(complete) = complete_listing(config, destination)?
        {
            tracing::warn!(
                event = "recorded_model_used",
                error = error_chain(&error),
                "the source cannot be reached; using the complete model of an earlier load. Start again to load a newer one"
            );
            return Ok(complete);
        }
        if !is_service {
            return Err(error.into());
        }
        wait.pause(&error).await;
    }
}

/// The pauses of a service that waits for the network.
#[derive(Debug, Default)]
pub(super) struct NetworkWait {
    last_logged: Option<Instant>,
}

impl NetworkWait {
    /// Waits before the next attempt, and reports what the agent waits for.
    pub(super) async fn pause(&mut self, error: &(dyn std::error::Error + 'static)) {
        let error = error_chain(error);
        if self.last_logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            self.last_logged = Some(Instant::now());
            tracing::warn!(
                event = "network_awaited",
                error,
                "waiting for the network; trying again until it works"
            );
        }
        systemd::status(&format!("waiting for the network: {error}"));
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn list_for_load(
    config: &Config,
    destination: &Destination,
    client: &ossc_origin::Client,
    is_takeover: bool,
) -> Result<Listing, Error> {
    let started = Instant::now();
    let listed = list(config, client, initial_connections(config)).await.map_err(Error::from);
    let mut listing = volume::keep_version(config, listed)?;
    let unpacker =
        Unpacker { spec: config, client, model_dir: destination.model_dir(), gating: Gating::Gated };
    let mut reporter = None;
    let mut show =
        |progress: &_| reporter.get_or_insert_with(|| ProgressReporter::start(progress)).update(progress);
    let expanded =
        unpacker.expand(&mut listing, |listing| volume::add_folder(config, listing), &mut show).await;
    reporter.iter_mut().for_each(ProgressReporter::finish);
    expanded?;
    listing.log(destination, started);
    let loader = if is_takeover { Loader::Takeover } else { Loader::Agent };
    update::check(config, destination, client, &listing, loader).await?;
    add_checksums(client, destination.model_dir(), &mut listing.objects).await?;
    Ok(listing)
}
