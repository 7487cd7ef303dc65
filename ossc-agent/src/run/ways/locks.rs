//! Starts the program at once, and lets huggingface_hub wait at its own lock files.
//!
//! The hub's client huggingface_hub takes a lock file in its cache before it downloads a file, and waits if another
//! process holds that lock.
//!
//! `ossc-agent run` makes use of this. Its loader takes the lock of each missing file and downloads the file. It
//! releases the lock when the file is complete, and the client then finds the file in the cache. If the loader fails or
//! is killed, the client gets the locks and downloads the rest.

use std::fs::File;

use super::attempt::Attempt;
use crate::agent::FirstLine;
use crate::agent::dependents::{Evidence, has_joined_program};
use crate::agent::download::{StopSignals, block_on, log_completion, with_monitor};
use crate::error::{Error, LoadError};
use crate::run::loader::{Loader, Phase};
use crate::run::model::Model;
use crate::run::program::{self, Lifeline, POLL_INTERVAL};
use crate::run::ready::wait_mark::Wait;
use ossc_base::text::parse_bool;
use ossc_base::{Object, error_chain};
use ossc_config::{Config, Environment, HubCache};
use ossc_hub_cache::BlobLocks;
use ossc_load::download::DownloadObserver;
use ossc_load::{Destination, Plan, SourceAnswer};

/// Lets the loader begin the download, and does not wait for it.
pub(in crate::run) fn start(model: &Model, loader: &Loader) -> Attempt {
    // If another process is loading this model, make that load keep running for this program too. Do this first,
    // because the loader's own load would be mistaken for the load of another process.
    program::join_load(&model.config);
    Destination::of(&model.config).withdraw_killed_load(&model.config);

    match loader.begin(Phase::Locks(model.load_job())).and_then(program::pass_on) {
        // The program needs no additional environment variables.
        Ok(()) => Attempt::Ready(Vec::new()),
        Err(error) => Attempt::Failed(ossc_sys::Error::context("start the download")(error).into()),
    }
}

/// Runs the loader's phase. A failure is only logged, because the hub's client then takes over.
pub(in crate::run) fn download(
    config: &Config,
    answer: Option<SourceAnswer>,
    lifeline: &Lifeline,
    stop: StopSignals,
) {
    let Some(cache) = &config.hub_cache else { return };

    match block_on(download_behind_locks(config, cache, answer, lifeline, stop)) {
        Ok(()) => {}
        Err(Error::Load(LoadError::ModelDir(ossc_modeldir::Error::Busy { .. }))) => {
            FirstLine::OtherLoad.log(config);
        }
        Err(error) => FirstLine::LeftToClient { cause: &error_chain(&error) }.log(config),
    }
}

/// Downloads the model until it is complete, or until no program needs it.
///
/// If another `ossc-agent run` is downloading the model, this function waits for that download to end. It fails with
/// [`ossc_modeldir::Error::Busy`] if ossc's service or `ossc-agent download` is loading the model.
async fn download_behind_locks(
    config: &Config,
    cache: &HubCache,
    mut answer: Option<SourceAnswer>,
    lifeline: &Lifeline,
    mut stop: StopSignals,
) -> Result<(), Error> {
    let locks = BlobLocks::new(cache);

    // Only one download can own the model directory, even though each file has its own lock. So reserve the whole
    // repository first, and wait if another `run` has reserved it.
    let has_other_download = !locks.try_reserve();
    if has_other_download {
        FirstLine::OtherLoad.log(config);
        // Discard the list of files that `run` requested. It will be out of date when the other download ends.
        answer = None;
        if !wait_for_reservation(&locks, lifeline, &mut stop).await {
            return Ok(());
        }
    }

    // The loader keeps a lock file open for each missing file.
    ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;

    let mut downloader =
        LockDownloader { cache, locks, lifeline, stop, is_announced: has_other_download, wait_mark: None };
    let download = with_monitor(config, answer, &mut downloader).await?;
    log_completion(&download);

    // The client normally links each cached file (a blob) into the model's folder. On a file system without
    // symbolic links, it moves the blob instead. Wait until the client is done, and then remove the files that
    // these moves leave behind.
    if cache.has_no_symlinks && downloader.stop.received.is_none() {
        while downloader.next_demand().await.is_some() {}
        ossc_hub_cache::remove_moved_blobs(cache);
    }
    Ok(())
}

/// Waits until the other download has ended. Returns false if the program exits or a signal arrives first.
async fn wait_for_reservation(locks: &BlobLocks, lifeline: &Lifeline, stop: &mut StopSignals) -> bool {
    while !locks.try_reserve() {
        // Tell the timer that the time spent waiting for the model is unknown.
        let _mark = Wait::Unknown.mark(lifeline.program());
        if !lifeline.is_alive() || stop.arrives_within(POLL_INTERVAL).await {
            return false;
        }
    }
    true
}

/// Holds the locks during a download, and releases each lock when its file is complete.
struct LockDownloader<'a> {
    cache: &'a HubCache,
    locks: BlobLocks,
    lifeline: &'a Lifeline,
    stop: StopSignals,
    /// Whether the line that tells the user how the program starts has been logged.
    is_announced: bool,
    /// Tells the timer that the program is waiting for the model. It is `Some` while the client
    /// waits at a lock.
    wait_mark: Option<File>,
}

impl LockDownloader<'_> {
    /// Links the objects that are already cached for another repository, and removes those objects from the download.
    fn link_shared_blobs(&mut self, objects: &mut Vec<Object>) {
        // The client shares files between repositories only with Xet, Hugging Face's storage protocol. Do the same.
        let is_xet_disabled =
            Environment::from_process().get("HF_HUB_DISABLE_XET").and_then(parse_bool) == Some(true);
        if is_xet_disabled {
            return;
        }

        let cache = self.cache;
        for object in
            objects.extract_if(.., |object| ossc_hub_cache::link_from_other_repository(cache, object))
        {
            self.completed(&object);
        }
    }

    /// Whether any program needs the download.
    ///
    /// The program of this `run` is not the only one that counts. It may have left an engine in the background, or a
    /// second server may wait for the same model. If the download stopped, their clients would have to download the
    /// current file from its beginning.
    fn is_needed(&mut self) -> bool {
        let has_programs = self.locks.is_awaited() || self.lifeline.is_alive();
        let has_joined_program = !has_programs && has_joined_program(&self.cache.model_dir());
        Evidence { has_programs, has_joined_program, ..Evidence::default() }.need().is_some()
    }
}

impl DownloadObserver for LockDownloader<'_> {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        if let Some(hub) = &plan.listing.hub {
            self.locks.commit.clone_from(&hub.commit);
        }

        let objects = &mut plan.listing.objects;
        let missing_count = objects.len();
        // Keep only the objects whose lock this process gets. The client is downloading the others, or has them.
        *objects = self.locks.take(std::mem::take(objects))?;
        let has_client_begun = objects.len() < missing_count;
        self.link_shared_blobs(objects);

        let first_line = if !objects.is_empty() {
            FirstLine::Locks { bytes: plan.bytes_to_fetch() }
        } else if has_client_begun {
            FirstLine::ClientIsLoading
        } else {
            FirstLine::Cached
        };
        if !self.is_announced {
            first_line.log(plan.spec());
        }
        Ok(())
    }

    fn completed(&mut self, object: &Object) {
        self.locks.release(object);
        self.wait_mark = None;
    }

    /// Returns the names of the files that the client has begun to wait for, or `None` if the download should stop.
    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let names = self.locks.new_demands();
            // A waiting client polls its lock, and `is_tried` reports whether it is doing so now.
            self.wait_mark =
                if self.locks.is_tried() { Wait::Model.mark(self.lifeline.program()) } else { None };
            if !names.is_empty() {
                return Some(names);
            }

            if !self.is_needed() || self.stop.arrives_within(POLL_INTERVAL).await {
                return None;
            }
        }
    }
}
