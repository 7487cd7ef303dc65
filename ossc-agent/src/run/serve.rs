//! Serves a complete model to peers, and its metrics, while the user's program runs.
//!
//! A download does both by itself. Once it has ended, a late peer would have to fetch everything from the store, and
//! Prometheus would find its target down. So this phase of the loader takes over the download's ports. It also runs
//! after a start without a download.

use std::time::Duration;

use super::loader::needs::{Claim, Need};
use super::loader::{Loader, Phase};
use super::model::Model;
use super::program::{self, Lifeline};
use crate::agent::download::block_on;
use crate::agent::status_server;
use crate::error::Error;
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_load::seed::Seed;

/// How often to check whether the load has ended. Until this phase notices, nobody serves the peers, and they read from
/// the store instead.
const LOAD_INTERVAL: Duration = Duration::from_millis(50);
/// How often to poll the program.
const PROGRAM_INTERVAL: Duration = Duration::from_millis(500);

/// Whether the settings ask for anything that this phase serves.
pub(super) fn is_wanted(config: &Config) -> bool {
    config.peers.is_some() || config.status_address.is_some()
}

/// Begins the phase, if it is wanted.
pub(super) fn begin(model: &Model, loader: &Loader) {
    if !is_wanted(&model.config) {
        return;
    }

    if let Err(error) =
        loader.begin(Phase::Serve(Box::new(model.settings.clone()))).and_then(program::pass_on)
    {
        warn(&error);
    }
}

/// Serves the model until the program has exited. A failure to serve is only logged.
pub(super) fn run(config: &Config, lifeline: &Lifeline, claim: &mut Claim) {
    // Each served file needs a descriptor. If the limit cannot be raised, the usual limit is enough for most models.
    ossc_sys::process::raise_nofile_limit().ok();

    let result = block_on(async {
        tokio::select! {
            () = wait_for_exit(lifeline) => Ok(()),
            Err(error) = serve(config, claim) => Err(error),
        }
    });
    if let Err(error) = result {
        warn(&error);
    }
}

/// Waits until the model is complete, and then serves it.
async fn serve(config: &Config, claim: &mut Claim) -> Result<!, Error> {
    let mut seed = Seed::new(config).await?;
    let mut model = loop {
        match seed.open() {
            Some(model) => break model,
            None => tokio::time::sleep(LOAD_INTERVAL).await,
        }
    };

    let layouts = std::mem::take(&mut model.layouts);
    // The model is served in the background for as long as `peers` is alive.
    let peers = model.serve().inspect_err(|error| warn(error)).unwrap_or_default();

    // The loader's own download has the HTTP port, from before it locks the model until after it has unlocked it.
    claim.needs.ended(Need::Download).await;
    if let Err(error) = status_server::serve_complete(config, layouts, peers.clone()) {
        tracing::warn!(event = "option_ignored", "the program continues, but {}", error_chain(&error));
    }

    // Messages about nodes that join and leave do not belong in the program's log.
    claim.lower_to(Need::Process);
    std::future::pending().await
}

async fn wait_for_exit(lifeline: &Lifeline) {
    while lifeline.is_alive() {
        tokio::time::sleep(PROGRAM_INTERVAL).await;
    }
}

fn warn(error: &dyn std::error::Error) {
    let error = error_chain(error);
    tracing::warn!(event = "seeding_failed", error, "this node cannot serve its complete model");
}
