//! Runs a download from the creation of its files to its final report.
//!
//! The [fetcher](ossc_fetch) downloads blocks in its own threads, and sends an event when a file is complete. The loop
//! here then publishes the file. An [observer and a monitor](super::observer) follow the download.
//!
//! The files go either to the disk or into memory. A load into memory also copies its files to the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::early_copy::EarlyCopy;
use super::observer::{DownloadMonitor, DownloadObserver};
use super::publisher::Publisher;
use super::result::Download;
use super::ungated::Totals;
use super::write_behind;
use crate::disk_copy::Transfer;
use crate::end::End;
use crate::error::{Error, Result};
use crate::handle::{Load, LoadEvent};
use crate::layout::{count_unverified, has_blocks_on_disk};
use crate::medium::Medium;
use crate::pending_files::IdleTimeouts;
use crate::rollback::UNKNOWN_PID;
use crate::runtime::{IDLE_TIMEOUT, TICK};
use crate::setback;
use ossc_base::{ByteSize, error_chain, millis};
use ossc_fetch::{Event, LoadProgress};

use ossc_peer::Peers;
use ossc_spec::{LoadSpec, WaitMode};

/// How long an interrupted download waits for the blocks in flight. The time is short, so that the download ends before
/// a user presses Ctrl-C again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A download whose files have been created or resumed.
pub(super) struct RunningDownload {
    load: Load,
    /// The progress to report for the whole model at the end. Unlike the load's own progress, it includes files that
    /// were already in the cache of a model hub such as Hugging Face.
    whole: LoadProgress,
    /// Whether to wait until all files are synced to disk.
    sync: bool,
    timeouts: IdleTimeouts,
}

impl RunningDownload {
    pub(super) fn new(spec: &LoadSpec, load: Load, Totals { whole, is_cached }: Totals) -> Self {
        // A file that was never synced must be compared with its checksum after each boot. Syncing spares later starts
        // that work. So cached files and loads into memory are synced even without `sync_at_exit`.
        let sync = spec.sync_at_exit || is_cached || load.medium == Medium::Memory;
        // If this load gives up, an online hub client (such as `huggingface_hub`) fetches the missing files itself. The
        // timeouts are then chosen to suit that client.
        let timeouts = if spec.hub_client().is_online() {
            IdleTimeouts::for_client(spec)
        } else {
            IdleTimeouts::all(spec.fetch.reader_timeout.unwrap_or(IDLE_TIMEOUT))
        };
        Self { load, whole, sync, timeouts }
    }

    /// Fetches until every file is complete, the rest cannot be fetched, or the observer ends the download.
    ///
    /// The files named in `demanded` are fetched first.
    pub(super) async fn run(
        mut self,
        observer: &mut impl DownloadObserver,
        monitor: &mut dyn DownloadMonitor,
        demanded: &[String],
        spec: &LoadSpec,
    ) -> Result<Download> {
        self.load.prioritize(demanded);
        let mut publisher = Publisher::new(&self.load, spec)?;
        if self.fills_only_memory() {
            // The disk already has all files. Publish them now, because other users and programs must find a complete
            // model.
            let stored = &self.load.placement.model;
            stored.publish_all().and_then(|()| stored.persist())?;
        } else if self.load.medium == Medium::Memory {
            // Leave a note, from which a later start can tell if this load into memory was killed or interrupted.
            setback::record_attempt(self.load.model.model_dir());
        }

        // Notify the monitor first, because it provides the load's status. The observer may start a program, and the
        // status must be available by then.
        monitor.started(&self.load);
        observer.started(&self.load, publisher.is_update);

        // The result is `Ok(true)` if all files are complete, and `Ok(false)` if the download was interrupted.
        let result = match self.fetch(&mut publisher, observer, monitor, spec).await {
            // The model is complete on the disk, so a failure to fill the memory does not fail the download.
            Err(error) if self.fills_only_memory() => {
                let error = error_chain(&error);
                tracing::warn!(
                    event = "memory_fill_failed",
                    error,
                    "the program reads the other files from the disk"
                );
                Ok(true)
            }
            // A load on another node has removed or replaced these files on a shared file system. Report that cause
            // instead of the resulting error.
            Err(_) if self.load.placement.model.is_overtaken() => {
                Err(Error::Overtaken { model_dir: self.load.placement.destination.model_dir().to_owned() })
            }
            result => result,
        };

        monitor.fetched();
        // Peers are other nodes that share the work of this download. Let them take over this node's share.
        self.load.drain_peers();
        self.load.fetcher.drain(DRAIN_TIMEOUT);

        // The last blocks may have completed a file, so publish it if the download was merely interrupted. After an
        // error, the next load publishes the file.
        let was_interrupted = matches!(result, Ok(false));
        while let Ok(event) = self.load.events.try_recv()
            && was_interrupted
        {
            if let Some(file) = self.load.pending.on_event(event) {
                // The download is already interrupted, and the next load publishes the file if this fails.
                publisher.add(&self.load, &file, observer).ok();
            }
        }

        // Complete files get their names even if the download is not complete. If that fails, the next load does it.
        match &result {
            Ok(true) => {}
            // The observer has stopped the download already, and would say so again at once.
            Ok(false) => drop(timeout(DRAIN_TIMEOUT, publisher.show_all_synced(&self.load, observer)).await),
            Err(_) => drop(self.wait_for_disk(&mut publisher, observer).await),
        }
        drop(publisher);

        let has_all_files = matches!(result, Ok(true));
        if has_all_files && let Some(peers) = &self.load.peers {
            // Stay briefly, so that the peers need not fetch this node's last blocks from the source again.
            peers.serve_last_blocks().await;
        }
        self.load.stop_peers().await;

        self.load.end_trace();
        let peers = self.load.peers.as_ref().map(Peers::report);
        let mut progress = self.load.progress();
        let started = self.load.started;

        let needs_sync = self.sync && has_all_files;
        if !needs_sync {
            self.load.placement.model.cancel_sync();
        }

        let end = match result {
            Ok(true) => End::Complete,
            // A pod's sidecar container only begins the download. The program's own load continues it.
            _ if matches!(spec.wait_mode, WaitMode::Sidecar(_)) => End::TakenOver,
            Ok(false) => End::Stopped,
            // The remaining files are left to the program's hub client.
            Err(_) => End::Fallback,
        };

        let placement = &self.load.placement;
        let model = Arc::clone(&placement.model);
        let model_dir = placement.destination.visible_dir(placement.hub.as_ref());
        let moves_files = placement.destination.moves_files();

        // `finish` takes the process ids of the readers. The observer knows only whether there are any.
        let readers: &[u32] = if observer.has_readers() { &[UNKNOWN_PID] } else { &[] };
        let finished = self.load.finish(end, readers);
        // The load had to be finished in any case. Now report the errors, with that of the download first.
        let is_complete = result?;
        finished?;

        // The files have moved into a hub cache, so report the totals of the whole model there.
        if is_complete && moves_files {
            progress = LoadProgress { fetched: progress.fetched, ..self.whole };
        }

        let unverified = count_unverified(&model);
        tracing::info!(
            event = if is_complete { "load_completed" } else { "download_interrupted" },
            files = progress.files.complete,
            fetched = %ByteSize(progress.fetched),
            ms = millis(started.elapsed()),
            unverified,
            "download ended"
        );
        if let Some(report) = peers {
            report.log();
        }
        Ok(Download { is_complete, model_dir, progress, unverified })
    }

    /// Whether the disk already has all files, so that this load only puts them into memory.
    fn fills_only_memory(&self) -> bool {
        self.load.medium == Medium::Memory && self.load.is_stored()
    }

    /// Publishes the complete files as the disk stores them. Returns false if the observer stops that.
    async fn wait_for_disk(
        &self,
        publisher: &mut Publisher,
        observer: &mut impl DownloadObserver,
    ) -> Result<bool> {
        while publisher.awaits_disk(&self.load) {
            tokio::select! {
                biased;
                synced = publisher.next_sync() => synced?,
                () = observer.stopped() => return Ok(false),
                () = sleep(TICK) => publisher.release(/* min_bytes */ 0, observer),
            }
            publisher.show_synced(&self.load, observer)?;
        }
        Ok(true)
    }

    /// Runs the event loop, and returns whether every file is complete.
    async fn fetch(
        &mut self,
        publisher: &mut Publisher,
        observer: &mut impl DownloadObserver,
        monitor: &mut dyn DownloadMonitor,
        spec: &LoadSpec,
    ) -> Result<bool> {
        // Publish the files that need no download.
        for file in self.load.pending.others() {
            publisher.add(&self.load, file, observer)?;
        }

        let began = Instant::now();
        self.load.fetcher.start_background();
        // A load into memory reuses the blocks that an earlier load left on the disk.
        if has_blocks_on_disk(&self.load.model, &self.load.placement.model) {
            self.load.fetcher.fill_from(&self.load.placement.model)?;
        }
        // Blocks in memory are lost if this process is killed, so start to copy them to the disk during the download.
        let early_copy = EarlyCopy::start(&self.load, spec.copy_rule);

        while self.load.pending.count() > 0 {
            if let Some(error) = self.load.pending.completion_error() {
                return Err(error);
            }
            tokio::select! {
                biased;
                names = observer.next_demand() => match names {
                    Some(names) => self.load.prioritize(&names),
                    None => return Ok(false),
                },
                synced = publisher.next_sync() => {
                    synced?;
                    publisher.show_synced(&self.load, observer)?;
                }
                event = self.load.next_event() => match event {
                    LoadEvent::Cancelled => return Ok(false),
                    LoadEvent::Fetch(event) => {
                        if let Event::Failed(file, _) = event {
                            observer.failed(file);
                        }
                        if let Some(file) = self.load.pending.on_event(event) {
                            self.load.trace.record_file(&file);
                            publisher.add(&self.load, &file, observer)?;
                        }
                    }
                    LoadEvent::Tick => {
                        self.load.pending.check(&self.load.fetcher, self.timeouts)?;
                        publisher.show_synced(&self.load, observer)?;
                        publisher.release(/* min_bytes */ 0, observer);
                        monitor.progressed(&self.load);
                    }
                },
            }
        }

        publisher.add_last(&self.load, spec, observer).await?;
        let download = Transfer { bytes: self.load.progress().fetched, time: began.elapsed() };
        let is_stored = self.wait_for_disk(publisher, observer).await?;
        if !is_stored {
            return Ok(false);
        }
        publisher.finish(&self.load, spec).await?;
        self.load.trace.record_completion();

        // A load to the disk is done. A load into memory continues, to copy its files to the disk.
        if self.load.medium != Medium::Memory {
            return Ok(true);
        }

        monitor.fetched();
        write_behind::run(&mut self.load, spec, download, early_copy, observer).await
    }
}
