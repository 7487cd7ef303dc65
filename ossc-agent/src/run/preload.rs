//! Starts a program during the download into its directory, without privileges.
//!
//! This is the side of the launcher. `library` decides whether the program can wait in the preloaded library, `downloader` is the
//! process that loads the model, and `server` answers the library there.
//! `connector` and `coordinator` serve programs that have the library without `run`.

pub(crate) mod connector;
pub(crate) mod coordinator;
pub(crate) mod downloader;
pub(crate) mod library;
mod server;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use tokio::io::AsyncReadExt;

use self::downloader::Report;
use super::program::keep_for_program;
use super::role::{self, Role, spawn_beside};

/// Returns when the program finds all names of the model, or cannot start before the download.
pub(super) async fn start() -> Report {
    spawn().await.unwrap_or_else(|error| Report::Declined(format!("its downloader has failed: {error}")))
}

/// The standard input of the downloader is a socket, whose other end the program inherits.
async fn spawn() -> io::Result<Report> {
    let ((own, other), mut text) = (UnixStream::pair()?, Vec::new());
    spawn_beside(Role::PreloadDownloader(role::program()), Some(OwnedFd::from(other)))?;
    own.set_nonblocking(true)?;
    let mut own = tokio::net::UnixStream::from_std(own)?;
    own.read_to_end(&mut text).await?;
    let report = serde_json::from_slice(&text).map_err(|_| io::Error::other("it has ended"))?;
    match report {
        Report::Ready if role::program() != std::process::id() => connector::pass_to_program(own)?,
        Report::Ready => keep_for_program(own)?,
        Report::Declined(_) | Report::Interrupted | Report::Failed(_) => {}
    }
    Ok(report)
}
