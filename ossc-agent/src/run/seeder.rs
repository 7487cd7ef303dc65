//! Serves a complete model to peers for as long as its program runs.
//!
//! A downloader serves them during its load, and the seeder takes its port over. An agent needs no seeder, because it stays.

use std::time::Duration;

use super::program;
use super::role::{self, Role};
use crate::agent::download::block_on;
use crate::error::Error;
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_load::seed::Seed;
use ossc_sys::standard_error;

/// Interval of looks at the load. Peers read from the store between its end and the next look.
const LOAD_INTERVAL: Duration = Duration::from_millis(50);
/// Interval of looks at the program afterwards.
const PROGRAM_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the seeder, if the model has peers.
pub(super) fn start(config: &Config) {
    if config.peers.is_some()
        && let Err(error) = program::spawn_helper(Role::Seeder(role::program()))
    {
        warn(&error);
    }
}

/// The work of the seeder for the process `program`. Logs its error.
pub(crate) fn seed(config: &Config, program: u32) {
    ossc_sys::process::raise_nofile_limit().ok();
    let serve = async {
        let mut seed = Seed::new(config).await?;
        let _peers = loop {
            match seed.start()? {
                Some(peers) => break peers,
                None => tokio::time::sleep(LOAD_INTERVAL).await,
            }
        };
        // The log of the program is no place for the comings and goings of other nodes.
        standard_error::close();
        // Otherwise its file system could not be unmounted.
        std::env::set_current_dir("/").ok();
        std::future::pending::<Result<(), Error>>().await
    };
    let end = async {
        while program::is_alive(program) {
            tokio::time::sleep(PROGRAM_INTERVAL).await;
        }
    };
    let result = block_on(async {
        tokio::select! {
            () = end => Ok(()),
            failed = serve => failed,
        }
    });
    result.unwrap_or_else(|error| warn(&error));
}

fn warn(error: &dyn std::error::Error) {
    let error = error_chain(error);
    tracing::warn!(event = "seeding_failed", error, "this node does not serve its complete model to peers");
}
