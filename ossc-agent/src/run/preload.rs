//! Starts a program during the download into its directory, without privileges.
//!
//! This is the side of the launcher. `library` decides whether the program can wait in the preloaded library, `downloader` is the
//! process that loads the model, and `server` answers the library there.

pub(crate) mod downloader;
pub(crate) mod library;
mod server;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use tokio::io::AsyncReadExt;

use self::downloader::Report;
use super::downloader::keep_for_program;
use super::role::{Role, spawn_beside};
use crate::agent::StartMode;
use crate::agent::dependents::join_load;
use ossc_config::Config;
use ossc_load::other_users::is_abandoned;
use ossc_modeldir::{UsageLock, all_files, is_weights};

/// Looks at a load that has begun at the same time, and their interval. Together they last longer than a layout.
const JOIN_TRIES: u32 = 100;
const JOIN_INTERVAL: Duration = Duration::from_millis(20);

/// Returns when the program finds all names of the model, or cannot start before the download.
pub(super) async fn start(config: &Config) -> Report {
    let model_dir = &config.files.model_dir;
    for _ in 0..JOIN_TRIES {
        // Before the question, so that the other downloader stays.
        let joined = join_load(model_dir);
        if server::serves(config) {
            std::mem::forget(joined);
            StartMode::announce_other_load(&config.url());
            return Report::Ready;
        }
        if !UsageLock::is_held(model_dir) {
            // Saves a start on a loaded model the second listing.
            if !is_abandoned(model_dir) && all_files(model_dir).any(|name| is_weights(&name, 0)) {
                return Report::Declined(downloader::UPDATE.to_owned());
            }
            match spawn().await {
                Ok(Report::Busy) => {}
                report => {
                    return report.unwrap_or_else(|error| {
                        Report::Declined(format!("its downloader has failed: {error}"))
                    });
                }
            }
        } else if all_files(model_dir).any(|name| model_dir.join(name).exists()) && !server::serves(config) {
            break;
        }
        tokio::time::sleep(JOIN_INTERVAL).await;
    }
    Report::Busy
}

/// The standard input of the downloader is a socket, whose other end the program inherits.
async fn spawn() -> io::Result<Report> {
    let ((own, other), mut text) = (UnixStream::pair()?, Vec::new());
    spawn_beside(Role::PreloadDownloader(std::process::id()), Some(OwnedFd::from(other)))?;
    own.set_nonblocking(true)?;
    let mut own = tokio::net::UnixStream::from_std(own)?;
    own.read_to_end(&mut text).await?;
    let report = serde_json::from_slice(&text).map_err(|_| io::Error::other("it has ended"))?;
    if let Report::Ready = report {
        keep_for_program(own)?;
    }
    Ok(report)
}
