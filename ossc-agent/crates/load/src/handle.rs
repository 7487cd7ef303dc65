//! The handle of a running load: its progress, priorities, cancellation and end.
//!
//! The code that drives a load, the *driver*, calls [`Load::next_event`] in a loop, and finally calls [`Load::finish`].
//! There are two drivers. The module `download` needs no privileges, and shows only complete files. The agent shows the
//! files at once, and blocks each reading process until its bytes have arrived.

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
    /// The client for listing the source again, before the new version replaces an earlier version for good. `None` if
    /// the load took its list of files from the records of an earlier load.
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
    /// Waits for the next event. The future may be dropped, as in `select!`, without losing an event.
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

    /// Whether all files are complete on the disk. A load into memory may still be running then.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.placement.model.is_complete()
    }

    /// Returns the path of the file that records a slow disk, if that record affects this load.
    ///
    /// If the disk is slow, a load downloads files into memory although they are complete on the disk. Returns `None`
    /// if this load downloads no such file.
    #[must_use]
    pub fn slow_disk_record(&self) -> Option<PathBuf> {
        let stored = &self.placement.model;
        let mut files = self.model.files().iter().zip(stored.files());
        // An anonymous file is a file in memory that stands in for `on_disk`.
        let fetches_again = files.any(|(file, on_disk)| file.is_anonymous() && on_disk.is_complete());
        fetches_again.then(|| disk_copy::record_path(stored.model_dir()))
    }

    /// Fetches the files of these names before all others, because a program waits for them. Ignores unknown names.
    pub fn prioritize(&self, names: &[String]) {
        // A hub cache stores identical contents only once, so the load fetches only one of several identical files.
        // Given the name of a duplicate, find the file that is fetched.
        let find_identical = |name: &String| {
            let duplicate =
                self.placement.hub.as_ref()?.duplicates.iter().find(|object| object.name == *name)?;
            self.model.files().iter().find(|file| file.object().etag == duplicate.etag)
        };

        for name in names {
            if let Some(file) = self.model.find(name).or_else(|| find_identical(name)) {
                // The driver learns of the file's completion or failure from an event.
                self.fetcher.demand(file.id(), file.range(), Box::new(drop));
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

    /// Stops fetching blocks on behalf of the peers, which then fetch those blocks from the store themselves.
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
    /// `is_takeover` means that this agent replaces an earlier agent, whose readers are still blocked on these files.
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
    /// If the progress cannot be saved. Also if the load is in the cache of a hub's client library, and its incomplete
    /// files cannot be handed over to that client.
    pub fn finish(self, end: End, readers: &[u32]) -> Result<()> {
        self.placement.finish(end, readers)
    }
}
