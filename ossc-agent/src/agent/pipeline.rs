//! The steps of every load: connect, list (`listing`), lay out, fetch and verify.
//!
//! `startup` puts a gate in front of the files and shows them at once. `download` shows each file when it is verified.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::pending_files::PendingFiles;
use super::{Error, hub_cache, peer_bridge};
use ossc_base::{BlockSize, ByteSize, Object, millis};
use ossc_config::Config;
use ossc_fetch::{Event, Fetcher};
use ossc_modeldir::{StartOptions, Store};
use ossc_origin::{Client, Observers};
use ossc_peer::Peers;

/// Descriptors besides those of the files: sockets, events of held readers, probes, log.
const DESCRIPTORS_BESIDES_FILES: u64 = 512;

/// The event loop of a command that has no readers.
pub(super) fn runtime() -> Result<Runtime, Error> {
    Ok(Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(ossc_sys::Error::context("start the event loop"))?)
}

/// The client of all sources of the model.
pub(super) fn connect(config: &Config, observers: Observers) -> Result<Client, Error> {
    Ok(Client::for_sources(config.sources.iter(), observers)?)
}

/// Creates or resumes the files, on a separate thread. That may read and compare all existing files, and meanwhile the agent
/// must ask the service manager for more time.
pub(super) async fn lay_out(
    config: &Config,
    objects: Vec<Object>,
    start: StartOptions,
    started: Instant,
) -> Result<Store, Error> {
    let limit = ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;
    if required_descriptors(&objects, config.store.block_size) > limit {
        return Err(Error::TooManyFiles { files: objects.len(), limit });
    }
    let start = match config.staging_cache() {
        Some(cache) => StartOptions {
            directory: Some(hub_cache::open_model_dir(cache)?),
            is_staging: true,
            keep_edited: true,
            ..start
        },
        None => start,
    };
    let config = config.store.clone();
    let (sender, opened) = oneshot::channel();
    let open = move || drop(sender.send(Store::open_with(&config, objects, start)));
    let failed = ossc_sys::Error::context("start the thread that lays out the files");
    thread::Builder::new().name("ossc-layout".into()).spawn(open).map_err(failed)?;
    let panicked = |_| std::io::Error::other("the thread panicked");
    let store = opened.await.map_err(panicked).map_err(ossc_sys::Error::context("lay out the files"))??;
    log_store_report(store.report(), started);
    Ok(store)
}

/// Starts the threads that fetch and verify the files. Also returns the files that `events` will report as complete or failed.
pub(super) fn fetch(
    settings: &ossc_fetch::Config,
    store: &Arc<Store>,
    client: Client,
    peers: Option<&Peers>,
    events: UnboundedSender<Event>,
) -> Result<(Fetcher, PendingFiles), Error> {
    let pending = PendingFiles::of(store);
    let fetcher = Fetcher::start(settings, Arc::clone(store), client, peers.cloned(), events)?;
    peer_bridge::attach(peers, store, &fetcher);
    Ok((fetcher, pending))
}

/// Number of complete files that were compared with no checksum of their source.
pub(super) fn count_unverified(store: &Store) -> usize {
    store.files().iter().filter(|file| file.is_unverified()).count()
}

/// What the last line of a load adds if it has such files.
#[must_use]
pub fn unverified_note(files: usize) -> String {
    match files {
        0 => String::new(),
        1 => "; 1 file was not compared with a checksum".to_owned(),
        _ => format!("; {files} files were not compared with a checksum"),
    }
}

/// Descriptors that a load needs: one for each file, and one for the journal of each file with several blocks.
fn required_descriptors(objects: &[Object], block_size: Option<BlockSize>) -> u64 {
    let total = objects.iter().fold(0u64, |sum, object| sum.saturating_add(object.size));
    let block = block_size.unwrap_or_else(|| BlockSize::for_model(total)).bytes();
    let journals = objects.iter().filter(|object| object.size > block).count();
    (objects.len() as u64).saturating_add(journals as u64).saturating_add(DESCRIPTORS_BESIDES_FILES)
}

/// Logs which files the store found, and which of them it replaces, hides or keeps.
fn log_store_report(report: &ossc_modeldir::OpenReport, started: Instant) {
    tracing::info!(
        event = "files_laid_out",
        new = report.new.files,
        resumed = report.resumed.files,
        resumed_bytes = %ByteSize(report.resumed.bytes),
        complete = report.complete.files,
        unproven = report.unproven.files,
        ms = millis(started.elapsed()),
        "files laid out"
    );
    for name in &report.replaced {
        tracing::warn!(
            event = "file_replaced",
            file = %name,
            "object changed in the bucket since it was loaded; the new version replaces the file"
        );
    }
    for name in &report.unlisted {
        tracing::warn!(
            event = "file_unlisted",
            file = %name,
            "file belongs to no object of the model; it is hidden, and removed when all files are complete"
        );
    }
    for name in &report.edited {
        tracing::warn!(
            event = "edited_file_kept",
            file = %name,
            "file was edited since it was loaded; it stays as it is"
        );
    }
}
