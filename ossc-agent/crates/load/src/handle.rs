//! The handle of a running load: its progress, priorities, cancellation and end.
//!
//! A driver calls [`Load::next_event`] in a loop, beside its own sources of events, and then [`Load::finish`].
//! `download` is the driver that needs no privileges. The agent is the other one, and adds the gate and the probes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Interval;

use crate::disk_copy::{self, NoCopy};
use crate::end::End;
use crate::error::Result;
use crate::medium::Medium;
use crate::pending_files::PendingFiles;
use crate::placement::Placement;
use crate::shards::ShardCheck;
use crate::trace::LoadTrace;
use ossc_fetch::{Event, Fetcher, LoadProgress};
use ossc_modeldir::ModelFiles;
use ossc_origin::Client;
use ossc_peer::Peers;
use ossc_telemetry::metrics::RequestMetrics;

/// A load whose files are laid out, and whose fetch threads run.
#[derive(Debug)]
pub struct Load {
    /// The files. In memory, they stand in for those of the placement.
    pub model: Arc<ModelFiles>,
    /// Where the bytes go.
    pub medium: Medium,
    /// Why the files in memory will not be copied to disk.
    pub no_copy: Option<NoCopy>,
    /// Moves the files to their destination.
    pub placement: Placement,
    /// Fetches their bytes.
    pub fetcher: Fetcher,
    /// The exchange of blocks with other nodes; None = off.
    pub peers: Option<Peers>,
    /// The files that are still to be reported as complete or failed.
    pub pending: PendingFiles,
    /// To be run when every file is complete.
    pub shards: ShardCheck,
    /// Lists the source again before an update is final. None = the objects are those of an earlier load.
    pub source: Option<Client>,
    /// Counts the requests to the source.
    pub requests: RequestMetrics,
    /// Records a span for each file.
    pub trace: LoadTrace,
    /// When the load began, before its listing.
    pub started: Instant,
    /// Bytes that were ready before anything was fetched.
    pub initial_bytes_ready: u64,
    /// Causes a [`LoadEvent::Fetch`], for a file that the driver completes by itself.
    pub event_sender: UnboundedSender<Event>,
    /// Does what [`Self::cancel`] does, from any thread. A clone does not keep the load alive.
    pub cancel_sender: UnboundedSender<()>,
    /// Bytes of layers that were fetched before the layout.
    pub(super) layer_bytes: u64,
    pub(super) events: UnboundedReceiver<Event>,
    pub(super) cancellations: UnboundedReceiver<()>,
    pub(super) tick: Interval,
}

/// What a driver has to handle next.
#[derive(Debug)]
pub enum LoadEvent {
    /// The load is cancelled, so the driver ends it.
    Cancelled,
    /// A file completed, was refused or failed. The driver passes this to [`PendingFiles::on_event`].
    Fetch(Event),
    /// It is time to show the progress.
    Tick,
}

impl Load {
    /// Waits for the next event. Cancel safe.
    pub async fn next_event(&mut self) -> LoadEvent {
        tokio::select! {
            biased;
            _ = self.cancellations.recv() => LoadEvent::Cancelled,
            Some(event) = self.events.recv() => LoadEvent::Fetch(event),
            _ = self.tick.tick() => LoadEvent::Tick,
        }
    }

    /// The progress at this moment.
    #[must_use]
    pub fn progress(&self) -> LoadProgress {
        let progress = self.fetcher.load_progress();
        LoadProgress { fetched: progress.fetched + self.layer_bytes, ..progress }
    }

    /// Whether all files are on disk, so that the load only fills memory.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.placement.model.is_complete()
    }

    /// The path of the slow-disk record, if that record makes this load refetch files that are already on disk.
    #[must_use]
    pub fn slow_disk_record(&self) -> Option<PathBuf> {
        let stored = &self.placement.model;
        let mut files = self.model.files().iter().zip(stored.files());
        let fetches_again = files.any(|(file, on_disk)| file.is_anonymous() && on_disk.is_complete());
        fetches_again.then(|| disk_copy::record_path(stored.model_dir()))
    }

    /// Fetches the files of these names before all others, in this order. Ignores unknown names.
    pub fn prioritize(&self, names: &[String]) {
        let identical = |name: &String| {
            let duplicate =
                self.placement.hub.as_ref()?.duplicates.iter().find(|object| object.name == *name)?;
            self.model.files().iter().find(|file| file.object().etag == duplicate.etag)
        };

        // Each call puts its file in front of all others.
        for file in names.iter().rev().filter_map(|name| self.model.find(name).or_else(|| identical(name))) {
            self.fetcher.plan_first(file.id());
        }
    }

    /// Makes [`LoadEvent::Cancelled`] the next event. Fetched data is kept for the next load.
    pub fn cancel(&self) {
        self.cancel_sender.send(()).ok();
    }

    /// Ends the span of the load, which is complete or stopped.
    pub fn end_trace(&self) {
        self.trace.end(&self.progress(), self.pending.count());
    }

    /// Leaves the blocks that this node owns to its peers, which it still serves.
    pub fn drain_peers(&self) {
        if let Some(peers) = &self.peers {
            peers.drain();
        }
    }

    /// Waits for the uploads in flight, and then stops the exchange with peers.
    pub async fn stop_peers(&self) {
        if let Some(peers) = &self.peers {
            peers.finish_uploads().await;
            peers.shutdown();
        }
    }

    /// Ends a load whose files were never published, and undoes its layout. `is_takeover` means that a keeper holds
    /// readers of these files.
    ///
    /// # Errors
    /// If incomplete files cannot be hidden.
    pub fn undo(self, is_takeover: bool) -> Result<()> {
        let destination = self.placement.destination.clone();
        let model = Arc::clone(&self.placement.model);
        drop(self);
        destination.undo(&model, is_takeover)
    }

    /// Ends the load, whose fetch threads are idle and whose incomplete files are hidden. `readers` are the processes
    /// that have read its files.
    ///
    /// # Errors
    /// If the progress cannot be saved, or a hub's client cannot get the incomplete files.
    pub fn finish(self, end: End, readers: &[u32]) -> Result<()> {
        self.placement.finish(end, readers)
    }
}
