//! Runs a download with its own event loop and signal handling.
//!
//! `ossc-agent download` uses this module. So does `ossc-agent run` when it downloads a model for the user's program.
//! The crate `load` does the actual download. This module adds the progress reports, and stops the download cleanly
//! after SIGINT or SIGTERM.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

use super::first_line::RUN_TARGET;
use super::monitor::Monitor;
use super::{Error, Outcome};
use ossc_base::ByteSize;
use ossc_config::{Config, LoadSpec};
use ossc_fetch::LoadProgress;
use ossc_load::download::{Download, DownloadObserver, Target, download_from};
use ossc_load::other_users::is_abandoned;
use ossc_load::{SourceAnswer, unverified_note};
use ossc_sys::{signals, start_state};

/// Runs `ossc-agent download` for the model of `spec`.
///
/// `config` says how the download is monitored. If `show` is given, it is called with the progress, and replaces the
/// progress bar. The outcome is [`Outcome::Complete`] or [`Outcome::Interrupted`].
pub(crate) fn download(
    config: &Config,
    spec: &LoadSpec,
    target: Target,
    show: Option<fn(&LoadProgress)>,
) -> Result<(Outcome, Download), Error> {
    // A killed agent may have left protections that would also hit the files of this download.
    let model_dir = &spec.files.model_dir;
    if geteuid().is_root() && is_abandoned(model_dir) {
        super::hide_incomplete(model_dir)?;
    }

    block_on(async {
        let mut stop = StopSignals::listen()?;
        let mut monitor = Monitor::start(config);
        monitor.show = show;

        let download = ossc_load::download::download(spec, target, &mut stop, &mut monitor).await;
        // Even after an error, remove the files in a hub's cache that only a running program needs.
        ossc_load::Destination::of(spec).close(spec, None);

        let download = download?;
        let outcome = stop.received.map_or(Outcome::Complete, Outcome::Interrupted);
        Ok((outcome, download))
    })
}

/// Downloads into the model directory, with a [`Monitor`] that reports the progress as the settings ask.
///
/// If the source has already been listed, `answer` is the result of that listing.
pub(crate) async fn with_monitor(
    config: &Config,
    answer: Option<SourceAnswer>,
    observer: &mut impl DownloadObserver,
) -> Result<Download, Error> {
    Ok(download_from(answer, config, Target::ModelDir, observer, &mut Monitor::start(config)).await?)
}

/// Logs that `ossc-agent run` has completed a download. Logs nothing if no bytes had to be fetched.
pub(crate) fn log_completion(download: &Download) {
    if download.is_complete && download.progress.fetched > 0 {
        let size = ByteSize(download.progress.fetched);
        let note = unverified_note(download.unverified);
        tracing::info!(target: RUN_TARGET, event = "download_completed", "downloaded {size}{note}");
    }
}

/// Runs `work` on its own event loop. If SIGINT or SIGTERM arrives, drops it and fails with [`Error::Interrupted`].
///
/// A download must not be dropped, because it has steps left after a signal. It needs [`with_stop_signals`].
pub(crate) fn unless_stopped<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    with_stop_signals(async |stop| stop.interrupt(work).await)
}

/// Runs `work`, which reacts to the signals itself, to its end. Fails with [`Error::Interrupted`] if one has arrived.
///
/// The signals are caught explicitly, because process 1 of a container would otherwise ignore them.
pub(crate) fn with_stop_signals<T>(
    work: impl AsyncFnOnce(&mut StopSignals) -> Result<T, Error>,
) -> Result<T, Error> {
    block_on(async {
        let mut stop = StopSignals::listen()?;
        let result = work(&mut stop).await;

        // The signal takes precedence over an error, because after an error the caller might start the program without
        // its model.
        match stop.finish().await {
            Some(signal) => Err(Error::Interrupted(signal)),
            None => result,
        }
    })
}

/// Runs a download on an event loop of its own.
pub(crate) fn block_on<T>(download: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    ossc_load::runtime()?.block_on(async {
        catch_file_signals()?;
        download.await
    })
}

/// Catches the signals that file operations raise, so that they do not kill this process. Needs a tokio runtime.
pub(super) fn catch_file_signals() -> Result<(), Error> {
    signals::catch_file_size_signal().map_err(ossc_sys::Error::context("receive SIGXFSZ"))?;
    // The kernel sends SIGIO when another process opens a file on which this process has a lease (`sys::lease`).
    // Tokio's handler stays installed after the stream is dropped.
    drop(signal(SignalKind::io()).map_err(ossc_sys::Error::context("receive SIGIO"))?);
    Ok(())
}

/// Listens for SIGINT and SIGTERM, which stop a download gracefully.
///
/// Other signals keep their default action. If one of them kills the process, only the blocks that are being downloaded
/// at that moment are lost.
pub(crate) struct StopSignals {
    interrupt: SignalStream,
    terminate: SignalStream,
    pub(crate) received: Option<Signal>,
}

impl StopSignals {
    pub(crate) fn listen() -> Result<Self, ossc_sys::Error> {
        // An earlier `finish` may have removed the handlers, and tokio does not install them a second time.
        start_state::resume_handlers().map_err(ossc_sys::Error::context("receive signals"))?;

        let listen = |kind| signal(kind).map_err(ossc_sys::Error::context("receive signals"));
        let interrupt = listen(SignalKind::interrupt())?;
        let terminate = listen(SignalKind::terminate())?;
        Ok(Self { interrupt, terminate, received: None })
    }

    /// Runs `work`. Drops it and fails with [`Error::Interrupted`] if a signal arrives, or has arrived before.
    pub(crate) async fn interrupt<T>(
        &mut self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if self.received.is_none() {
            tokio::select! {
                biased;
                result = work => return result,
                _ = self.next_demand() => {}
            }
        }
        Err(Error::Interrupted(self.received.unwrap_or(Signal::SIGTERM)))
    }

    /// Pauses for `duration`, or until a signal arrives. Returns whether one has arrived.
    pub(crate) async fn arrives_within(&mut self, duration: Duration) -> bool {
        tokio::time::timeout(duration, self.next_demand()).await.is_ok()
    }

    /// Restores the original signal actions. Returns the signal that has arrived, if any. This includes a signal that
    /// arrived while the event loop was blocked.
    pub(crate) async fn finish(mut self) -> Option<Signal> {
        start_state::suspend_handlers([Signal::SIGINT, Signal::SIGTERM]).ok();

        // The event loop polls for signals only while it waits, so sleep briefly. Then check for a signal without
        // waiting.
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.arrives_within(Duration::ZERO).await;
        self.received
    }
}

impl DownloadObserver for StopSignals {
    /// Waits for a signal. The download calls this to learn which files readers want next, and takes `None` as the
    /// request to stop. This observer has no readers, so it returns only `None`.
    async fn next_demand(&mut self) -> Option<Vec<String>> {
        self.received = Some(tokio::select! {
            _ = self.interrupt.recv() => Signal::SIGINT,
            _ = self.terminate.recv() => Signal::SIGTERM,
        });
        None
    }

    async fn is_served(model_dir: &Path) -> bool {
        ossc_status::Client::new(model_dir).status().await.is_ok()
    }
}
