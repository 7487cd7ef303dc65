//! Sums up the progress of a model's download for the progress bar and the log.

use crate::Fetcher;
use crate::progress::FileCounts;
use ossc_base::Algorithm;

/// Progress of a load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadProgress {
    /// Bytes of the model in ready blocks.
    pub ready: u64,
    /// Bytes of the model.
    pub total: u64,
    /// Bytes of the blocks that were fetched in this run, from the store or from other nodes.
    pub fetched: u64,
    /// Bytes that were read from a local copy of the model, instead of being downloaded.
    pub copied: u64,
    /// Received bytes of the blocks that are not ready yet. On a slow link, the first blocks may take a minute, and
    /// only this number shows progress during that time.
    pub in_flight: u64,
    /// Files of the model.
    pub files: FileCounts,
    /// Number of readers that are blocked at this moment, because their bytes have not arrived.
    pub held: u64,
    /// The algorithm of the checksum that a file is still waiting for after its last byte, if any. Only checksums that
    /// cannot be divided among threads are reported, such as MD5.
    pub awaited_checksum: Option<Algorithm>,
}

impl LoadProgress {
    /// Bytes that arrived in this run, from any source.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.fetched.saturating_add(self.copied).saturating_add(self.in_flight)
    }

    /// Bytes of the model that are present on this machine.
    #[must_use]
    pub fn present(&self) -> u64 {
        self.ready.saturating_add(self.in_flight).min(self.total)
    }
}

impl Fetcher {
    /// Returns the current progress of the load.
    ///
    /// `held` counts only the blocked readers whose requests have reached this fetcher.
    #[must_use]
    pub fn load_progress(&self) -> LoadProgress {
        let progress = self.progress();
        LoadProgress {
            ready: progress.bytes_ready,
            total: progress.bytes_total,
            fetched: progress.counts.bytes_fetched,
            copied: progress.counts.bytes_copied,
            in_flight: progress.bytes_in_flight,
            files: self.file_counts(),
            held: progress.waiting_readers as u64,
            awaited_checksum: self.shared.hashers.awaited_undivided_digest(),
        }
    }
}
