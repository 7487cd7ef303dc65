//! Starts the program at once, and lets it wait in the preloaded library.
//!
//! This is the launcher's side. The helper in `preload::downloader` loads the model and answers the library.

use std::io;
use std::os::unix::net::UnixStream;

use nix::sys::signal::Signal;
use tokio::io::AsyncReadExt;

use super::attempt::Attempt;
use crate::agent::FirstLine;
use crate::agent::download::unless_stopped;
use crate::error::Error;
use crate::run::job::{Helpers, Task};
use crate::run::model::Model;
use crate::run::preload::connector;
use crate::run::preload::library::LdPreload;
use crate::run::preload::report::Report;
use crate::run::{program, warnings};

/// Installs the library, starts the downloader, and waits for its report.
///
/// The downloader reports once each file exists, at least as a placeholder (a link at which the library waits). It may
/// also decline, and the launcher then tries another way to start the program.
pub(in crate::run) fn start(
    model: &Model,
    ld_preload: LdPreload,
    helpers: &Helpers,
) -> Result<Attempt, Error> {
    let variables = match ld_preload.install(&model.config, helpers.program) {
        Ok(variables) => variables,
        Err(reason) => {
            if model.config.in_memory {
                warnings::warn_in_memory_ignored(&reason);
            }
            return Ok(Attempt::Unavailable(reason));
        }
    };

    let report = unless_stopped(async { Ok(start_downloader(model, helpers).await) })?;
    match report {
        Ok(Report::Ready) => Ok(Attempt::Ready(variables)),
        Ok(Report::Complete) => {
            FirstLine::Copy.log(&model.config);
            Ok(Attempt::Ready(Vec::new()))
        }
        Ok(Report::Declined(reason)) => Ok(Attempt::Unavailable(reason)),
        Ok(Report::Failed(status)) => Ok(Attempt::Exited(status)),
        Ok(Report::Interrupted) => Err(Error::Interrupted(Signal::SIGINT)),
        Err(error) => Ok(Attempt::Unavailable(format!("its downloader failed: {error}"))),
    }
}

/// Starts the downloader, and waits for its report. The program inherits the socket, which keeps the downloader alive.
async fn start_downloader(model: &Model, helpers: &Helpers) -> io::Result<Report> {
    let socket = helpers.start(Task::Library(model.load_job()))?;
    let report = receive_report(&socket).await?;

    if let Report::Ready = report {
        // If this process will become the program, the socket is simply inherited. Otherwise the program is already
        // running, and its coordinator keeps the socket.
        if helpers.program == std::process::id() {
            program::pass_on(socket)?;
        } else {
            connector::pass_to_program(socket)?;
        }
    }
    Ok(report)
}

async fn receive_report(socket: &UnixStream) -> io::Result<Report> {
    socket.set_nonblocking(true)?;
    let mut socket = tokio::net::UnixStream::from_std(socket.try_clone()?)?;

    let mut text = Vec::new();
    socket.read_to_end(&mut text).await?;
    serde_json::from_slice(&text).map_err(|_| io::Error::other("it exited without a report"))
}
