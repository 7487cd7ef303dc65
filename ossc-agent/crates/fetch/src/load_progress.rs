//! The progress of a load as its users see it.

use crate::Fetcher;
use crate::progress::FileCounts;
use ossc_base::Algorithm;

/// Progress of a load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadProgress {
    /// Bytes of the model that are ready.
    pub ready: u64,
    /// Bytes of the model.
    pub total: u64,
    /// Bytes of the blocks that were fetched in this run, from the store or from other nodes.
    pub fetched: u64,
    /// Bytes read from the copy on a disk.
    pub copied: u64,
    /// Received bytes of the blocks that are not ready yet. On a slow link, the first blocks may take a minute, and
    /// only this number shows progress during that time.
    pub in_flight: u64,
    /// Files of the model.
    pub files: FileCounts,
    /// Number of readers that are blocked at this moment, because their bytes have not arrived.
    pub held: u64,
    /// The algorithm of a checksum that a file waits for after its last byte, and that only one thread can calculate.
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
    /// The current progress of the load. `held` counts only the readers that wait for this fetcher.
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
