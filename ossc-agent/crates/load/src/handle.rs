//! The handle of a running load: its progress, priorities, cancellation and end.
//!
//! The code that drives a load (its *driver*) calls [`Load::next_event`] in a loop, alongside its own sources of
//! events, and then calls [`Load::finish`]. There are two drivers. `download` needs no privileges. The agent adds the
//! gate (the fanotify listener that blocks readers until their bytes have arrived) and the probes (eBPF programs that
//! observe the readers).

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

/// A load whose files have been created, and whose fetch threads are running.
#[derive(Debug)]
pub struct Load {
    /// The files that receive the bytes. For a load into memory, they stand in for the files on the disk, which
    /// `placement` manages.
    pub model: Arc<ModelFiles>,
    /// Whether the downloaded bytes go to the disk or into memory.
    pub medium: Medium,
    /// The reason why the files in memory will not be copied to the disk. `None` if nothing prevents the copy.
    pub no_copy: Option<NoCopy>,
    /// Moves the files to their destination.
    pub placement: Placement,
    /// Fetches the bytes of the files.
    pub fetcher: Fetcher,
    /// The exchange of blocks with other nodes, or `None` if sharing is off.
    pub peers: Option<Peers>,
    /// The files that are still to be reported as complete or failed.
    pub pending: PendingFiles,
    /// The check for missing shards, which the driver runs when every file is complete.
    pub shards: ShardCheck,
    /// The client for listing the source again before an update becomes final. `None` if the objects come from the
    /// records of an earlier load.
    pub source: Option<Client>,
    /// Counts the requests to the source.
    pub requests: RequestMetrics,
    /// Records the load for tracing, with a span for each file.
    pub trace: LoadTrace,
    /// When the load began, before its listing.
    pub started: Instant,
    /// The bytes that the files already had when this load began to fetch.
    pub initial_bytes_ready: u64,
    /// Lets the driver send itself a [`LoadEvent::Fetch`], for a file that it completes without the fetcher.
    pub event_sender: UnboundedSender<Event>,
    /// Sending on this channel cancels the load, like [`Self::cancel`]. Another thread can hold a clone of the sender
    /// without holding the load itself.
    pub cancel_sender: UnboundedSender<()>,
    /// The bytes of OCI image layers that were fetched before the files were created.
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

    /// The path of the marker file that records a slow disk.
    ///
    /// The marker makes a load fetch files into memory although they are complete on the disk. Returns `None` if this
    /// load fetches no such file.
    #[must_use]
    pub fn slow_disk_record(&self) -> Option<PathBuf> {
        let stored = &self.placement.model;
        let mut files = self.model.files().iter().zip(stored.files());
        let fetches_again = files.any(|(file, on_disk)| file.is_anonymous() && on_disk.is_complete());
        fetches_again.then(|| disk_copy::record_path(stored.model_dir()))
    }

    /// Fetches the files of these names before all others, in this order. Ignores unknown names.
    pub fn prioritize(&self, names: &[String]) {
        // A hub cache stores identical contents only once, so the load fetches only one of several identical files.
        // Given the name of a duplicate, find the file that is fetched.
        let find_identical = |name: &String| {
            let duplicate =
                self.placement.hub.as_ref()?.duplicates.iter().find(|object| object.name == *name)?;
            self.model.files().iter().find(|file| file.object().etag == duplicate.etag)
        };

        // Go in reverse order, because each call puts its file in front of all other files.
        for name in names.iter().rev() {
            if let Some(file) = self.model.find(name).or_else(|| find_identical(name)) {
                self.fetcher.plan_first(file.id());
            }
        }
    }

    /// Makes [`LoadEvent::Cancelled`] the next event. Fetched data is kept for the next load.
    pub fn cancel(&self) {
        // Sending cannot fail, because `self` holds the receiver.
        self.cancel_sender.send(()).ok();
    }

    /// Ends the tracing span of the load. Call it when the load is complete or has been stopped.
    pub fn end_trace(&self) {
        self.trace.end(&self.progress(), self.pending.count());
    }

    /// Gives up this node's share of the download, so that the peers fetch those blocks from the store themselves.
    ///
    /// This node keeps serving the blocks that it has.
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

    /// Ends a load whose files never became visible, and undoes their creation.
    ///
    /// `is_takeover` means that a keeper (the process that keeps readers blocked while the agent restarts) is blocking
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

    /// Ends the load. The fetch threads must be idle, and the incomplete files must be hidden. `readers` are the
    /// processes that have read the files.
    ///
    /// # Errors
    /// If the progress cannot be saved, or the incomplete files cannot be passed on to a hub's client.
    pub fn finish(self, end: End, readers: &[u32]) -> Result<()> {
        self.placement.finish(end, readers)
    }
}
