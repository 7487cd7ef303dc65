//! Downloads a model while huggingface_hub waits at its own lock files.

use std::time::Duration;

use super::program;
use super::ready::wait_mark::Wait;
use super::role::Role;
use crate::agent::dependents::{Evidence, has_joined_program};
use crate::agent::download::{StopSignals, block_on, with_monitor};
use crate::agent::{RUN_TARGET, StartMode};
use crate::error::{Error, LoadError};
use ossc_base::text::parse_bool;
use ossc_base::{ByteSize, Object, error_chain};
use ossc_config::{Config, Environment, HubCache};
use ossc_hub_cache::BlobLocks;
use ossc_load::download::{Download, DownloadObserver};
use ossc_load::{Listing, Plan, unverified_note};

/// Interval of looks at the client's demands and at its process. The client polls as often (`poll_interval` of filelock).
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the downloader of the model with this index, for this process.
pub(super) fn start(model: usize) -> Result<(), Error> {
    let started = program::spawn_helper(Role::Downloader(std::process::id(), model));
    Ok(started.map_err(ossc_sys::Error::context("start the download"))?)
}

pub(super) fn log_completion(download: &Download) {
    if download.is_complete && download.progress.fetched > 0 {
        let (size, note) = (ByteSize(download.progress.fetched), unverified_note(download.unverified));
        tracing::info!(target: RUN_TARGET, event = "download_completed", "downloaded {size}{note}");
    }
}

/// The work of the downloader for the process `program`. Logs its error.
pub(super) fn download(config: &Config, program: u32) {
    match config.hub_cache.as_ref().map(|cache| download_behind_locks(config, cache, program)) {
        None | Some(Ok(())) => {}
        Some(Err(Error::Load(LoadError::ModelDir(ossc_modeldir::Error::Busy { .. })))) => {
            StartMode::announce_other_load(&config.url())
        }
        Some(Err(error)) => StartMode::Alone
            .announce(format_args!("the program downloads the model itself: {}", error_chain(&error))),
    }
}

/// Downloads the model into `cache` until it is complete, or no program needs it. If another `run` downloads it, continues when that
/// one ends. Fails with [`ossc_modeldir::Error::Busy`] if an agent or `download` loads it.
fn download_behind_locks(config: &Config, cache: &HubCache, program: u32) -> Result<(), Error> {
    let locks = BlobLocks::new(cache);
    // Two downloads would share the blobs among them, but only one can have the model directory.
    let is_taken = || !locks.try_reserve();
    let is_announced = is_taken();
    if is_announced {
        StartMode::announce_other_load(&config.url());
    }
    while is_taken() {
        let _mark = Wait::Unknown.mark(program);
        if !program::is_alive(program) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;
    block_on(async {
        let stop = StopSignals::listen()?;
        let mut downloader = LockDownloader { cache, locks, program, stop, is_announced, wait_mark: None };
        log_completion(&with_monitor(config, &mut downloader).await?);
        if cache.has_no_symlinks && downloader.stop.received.is_none() {
            while downloader.next_demand().await.is_some() {}
            ossc_hub_cache::remove_moved_blobs(cache);
        }
        Ok(())
    })
}

/// The part of the download that serves the program's client.
struct LockDownloader<'a> {
    cache: &'a HubCache,
    locks: BlobLocks,
    program: u32,
    stop: StopSignals,
    /// Whether the log has said how the program gets its files.
    is_announced: bool,
    /// Exists while the client waits at a lock.
    wait_mark: Option<std::fs::File>,
}

impl DownloadObserver for LockDownloader<'_> {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        let (spec, Listing { objects, hub, .. }) = (plan.spec(), &mut plan.listing);
        hub.iter().for_each(|hub| hub.commit.clone_into(&mut self.locks.commit));
        let missing = objects.len();
        *objects = self.locks.take(std::mem::take(objects))?;
        let is_left_to_client = objects.len() < missing;
        // Without Xet, the client keeps the files of repositories apart.
        if Environment::from_process().get("HF_HUB_DISABLE_XET").and_then(parse_bool) != Some(true) {
            let cache = self.cache;
            for object in
                objects.extract_if(.., |object| ossc_hub_cache::link_from_other_repository(cache, object))
            {
                self.completed(&object);
            }
        }
        if self.is_announced {
            return Ok(());
        }
        let url = spec.url();
        if objects.is_empty() && is_left_to_client {
            StartMode::Present.announce(format_args!("the hub's client has begun to download {url} itself"));
        } else if objects.is_empty() {
            StartMode::Present.announce(format_args!("no download is needed for {url}"));
        } else {
            StartMode::Locks.announce_load(
                spec,
                plan.bytes_to_fetch(),
                "while the program starts; it waits for each file that it needs",
            );
        }
        Ok(())
    }

    fn completed(&mut self, object: &Object) {
        self.locks.release(object);
        self.wait_mark = None;
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let names = self.locks.new_demands();
            self.wait_mark = self.locks.is_tried().then(|| Wait::Model.mark(self.program)).flatten();
            if !names.is_empty() {
                return Some(names);
            }
            // The client of an engine in the background, or of a second server, would have to begin the file again.
            let has_programs = self.locks.is_awaited() || program::is_alive(self.program);
            let has_joined_program = !has_programs && has_joined_program(&self.cache.model_dir());
            Evidence { has_programs, has_joined_program, ..Evidence::default() }.need()?;
            if let Ok(stopped) = tokio::time::timeout(POLL_INTERVAL, self.stop.next_demand()).await {
                return stopped;
            }
        }
    }
}
