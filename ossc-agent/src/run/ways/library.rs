//! Starts a program before its model is downloaded, with a library that makes it wait.
//!
//! The launcher loads the library into the program with `LD_PRELOAD`. When the program accesses a file of the model,
//! the library waits until the bytes have arrived. The loader fetches the model and answers the library
//! (`preload::downloader`). This file is the launcher's part.

use std::io;
use std::os::unix::net::UnixStream;

use nix::sys::signal::Signal;
use tokio::io::AsyncReadExt;

use super::attempt::Attempt;
use crate::agent::FirstLine;
use crate::agent::download::unless_stopped;
use crate::error::Error;
use crate::run::loader::{Loader, Phase};
use crate::run::model::Model;
use crate::run::preload::connector;
use crate::run::preload::library::LdPreload;
use crate::run::preload::report::Report;
use crate::run::{program, warnings};

/// Installs the library, starts the downloader, and waits for its report.
///
/// The downloader reports once each file exists, at least as a placeholder (a link at which the library waits). It may
/// also decline, and the launcher then tries another way to start the program.
pub(in crate::run) fn start(model: &Model, ld_preload: LdPreload, loader: &Loader) -> Result<Attempt, Error> {
    // These are the environment variables that make the program load the library.
    let variables = match ld_preload.install(&model.config, loader.program()) {
        Ok(variables) => variables,
        Err(reason) => {
            if model.config.in_memory {
                warnings::warn_in_memory_ignored(&reason);
            }
            return Ok(Attempt::Unavailable(reason));
        }
    };

    let report =
        unless_stopped(async { Ok(begin_and_wait(Phase::Library(model.load_job()), loader).await) })?;
    match report {
        Ok(Report::Ready | Report::View(_)) => Ok(Attempt::Ready(variables)),
        Ok(Report::Complete) => {
            // All files are already on the disk. Tell the user, and start the program without the library's variables.
            FirstLine::Copy.log(&model.config);
            Ok(Attempt::Ready(Vec::new()))
        }
        Ok(Report::Declined(reason)) => Ok(Attempt::Unavailable(reason)),
        Ok(Report::Failed(status)) => Ok(Attempt::Exited(status)),
        Ok(Report::Interrupted) => Err(Error::Interrupted(Signal::SIGINT)),
        Err(error) => Ok(Attempt::Unavailable(format!("its downloader failed: {error}"))),
    }
}

/// Begins a phase that answers the library, and waits for its report. The program inherits the socket, which keeps the
/// phase alive.
pub(in crate::run) async fn begin_and_wait(phase: Phase, loader: &Loader) -> io::Result<Report> {
    let socket = loader.begin(phase)?;
    let report = receive_report(&socket).await?;

    if let Report::Ready | Report::View(_) = report {
        // Usually this process becomes the program by exec(2), and the socket is simply inherited. But if ossc stands
        // in for the OSS Connector (another model loader), the program is already running. The socket then goes to the
        // coordinator, which lives as long as the program.
        if loader.program() == std::process::id() {
            program::pass_on(socket)?;
        } else {
            connector::pass_to_program(socket)?;
        }
    }
    Ok(report)
}

/// Reads the downloader's report, a JSON value that extends to the end of the stream.
async fn receive_report(socket: &UnixStream) -> io::Result<Report> {
    socket.set_nonblocking(true)?;
    let mut socket = tokio::net::UnixStream::from_std(socket.try_clone()?)?;

    let mut text = Vec::new();
    socket.read_to_end(&mut text).await?;
    serde_json::from_slice(&text).map_err(|_| io::Error::other("it exited without a report"))
}
