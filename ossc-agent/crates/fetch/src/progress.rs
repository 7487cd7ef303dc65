//! Counters and snapshots of a load's progress, and the states of its files. `queue` counts once per block or request.
//! The progress bar, the status and the metrics read them.

use super::FetchError;
use ossc_base::Priority;

/// State of a model file.
#[derive(Debug, Clone)]
pub enum FileState {
    /// Some blocks are missing, or the file is not verified yet.
    Loading,
    /// Every block is ready, and the file is verified.
    Complete,
    /// The file is being evicted or compared. None of its blocks is fetched, and its readers wait.
    Suspended,
    /// The file was evicted or deferred, and is not fetched until it is requested.
    Evicted,
    /// The file cannot be completed, for this reason.
    Failed(FetchError),
}

/// Numbers of the files of a load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileCounts {
    /// All files of the model.
    pub total: usize,
    /// Files that are [`FileState::Complete`].
    pub complete: usize,
    /// Files that are [`FileState::Evicted`].
    pub evicted: usize,
}

impl FileCounts {
    /// Counts these states.
    #[must_use]
    pub fn of(states: &[FileState]) -> Self {
        let complete = states.iter().filter(|state| matches!(state, FileState::Complete)).count();
        let evicted = states.iter().filter(|state| matches!(state, FileState::Evicted)).count();
        Self { total: states.len(), complete, evicted }
    }

    /// Files that still lack bytes, or a checksum.
    #[must_use]
    pub fn incomplete(self) -> usize {
        self.total - self.complete - self.evicted
    }

    /// Whether each file is complete, or was evicted and not requested since.
    #[must_use]
    pub fn is_load_complete(self) -> bool {
        self.incomplete() == 0
    }
}

/// Snapshot of a load's progress.
#[derive(Debug, Clone)]
pub struct Progress {
    /// Bytes of all files.
    pub bytes_total: u64,
    /// Bytes of ready blocks, which readers get without waiting.
    pub bytes_ready: u64,
    /// Bytes that the store has sent in this run, also those of blocks that are not ready yet. Blocks that could not be written
    /// do not count.
    pub bytes_arrived: u64,
    /// Totals of this run.
    pub counts: FetchStats,
    /// Demands that are not answered yet: system calls of held readers.
    pub waiting_readers: usize,
}

/// Totals since the start of this run.
#[derive(Debug, Clone, Default)]
pub struct FetchStats {
    /// Bytes of blocks fetched. A block that was fetched again after a checksum mismatch counts twice.
    pub bytes_fetched: u64,
    /// Bytes of blocks read from a copy on a disk.
    pub bytes_copied: u64,
    /// The part of `bytes_fetched` that peers sent.
    pub bytes_from_peers: u64,
    /// Ranged GETs sent, including retries.
    pub requests: u64,
    /// Requests that were sent again.
    pub retries: u64,
    /// Retries after a response that asked for fewer requests (QPS or bandwidth limit); part of `retries`.
    pub throttled: u64,
    /// Blocks that failed after all tries.
    pub failed_blocks: u64,
    /// Blocks handed out for each of [`Priority::ALL`].
    started: [u64; Priority::ALL.len()],
}

/// Blocks of one priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PriorityStats {
    /// The priority.
    pub priority: Priority,
    /// Missing blocks that were requested with this priority, and not with a more urgent one.
    pub queued: u64,
    /// Blocks whose fetch was started with this priority in this run. A block that failed and was started again counts
    /// twice.
    pub started: u64,
}

impl FetchStats {
    pub(super) fn count_started(&mut self, priority: Priority, blocks: u32) {
        self.count_blocks(priority, blocks);
        self.requests += 1;
    }

    pub(super) fn count_blocks(&mut self, priority: Priority, blocks: u32) {
        self.started[priority as usize] += u64::from(blocks);
    }

    /// Statistics of each priority, with these numbers of `queued` blocks.
    pub(super) fn priority_stats(
        &self,
        queued: [u64; Priority::ALL.len()],
    ) -> [PriorityStats; Priority::ALL.len()] {
        Priority::ALL.map(|priority| {
            let at = priority as usize;
            PriorityStats { priority, queued: queued[at], started: self.started[at] }
        })
    }
}
