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

use tokio::io::AsyncReadExt;

use self::downloader::Report;
use super::downloader::keep_for_program;
use super::role::{Role, spawn_beside};
use ossc_config::Config;
use ossc_load::other_users::is_unfinished;
use ossc_modeldir::{all_files, is_weights};

/// Returns when the program finds all names of the model, or cannot start before the download.
pub(super) async fn start(config: &Config) -> Report {
    let model_dir = &config.files.model_dir;
    // Saves a start on a loaded model a listing.
    if !is_unfinished(model_dir) && all_files(model_dir).any(|name| is_weights(&name, 0)) {
        return Report::Declined(downloader::UPDATE.to_owned());
    }
    spawn().await.unwrap_or_else(|error| Report::Declined(format!("its downloader has failed: {error}")))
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
