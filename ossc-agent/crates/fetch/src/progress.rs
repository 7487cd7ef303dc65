//! What a load reports: events, counters, and the states of files, blocks and connections.
//!
//! A model's files are fetched in *blocks* of a fixed size. A block is *ready* once it has arrived, so that programs
//! can read it without waiting. A complete file may later be *evicted*: its bytes are removed to free memory or disk
//! space.
//!
//! The module `queue` updates the counters once per block or request. The agent's event loop, the progress bar, the
//! status and the metrics read the results.

use super::error::FetchError;
use ossc_base::{FileId, Priority};

/// Event of a file, for the agent's event loop.
#[derive(Debug)]
pub enum Event {
    /// Every block of the file is ready, and its checksum matches or the object store has none.
    ///
    /// The event is not sent for files that were already complete when the agent started.
    Complete(FileId),
    /// A step of the file has had its last try, for the given reason, and waiting is not expected to help.
    ///
    /// The bytes are requested again as soon as a process tries to read them, and otherwise after a pause.
    Refused(FileId, String),
    /// The file cannot be completed, because its object was replaced or its bytes are wrong. The event is sent once
    /// per file. The file's ready blocks stay ready, unless its bytes are wrong.
    Failed(FileId, FetchError),
}

/// State of a block. For a ready block, the state says where the block came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockState {
    /// Missing, and not being fetched yet.
    Missing,
    /// Being fetched.
    Fetching,
    /// Already ready when the agent started.
    AtStart,
    /// Fetched from the object store.
    Origin,
    /// Fetched from a peer, which is another node that loads the same model.
    Peer,
    /// Read from a copy of the model on a local disk.
    Copy,
}

/// Connections to the object store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnectionStats {
    /// Current limit for active connections.
    pub active: u32,
    /// Highest value that `active` can reach.
    pub max: u32,
    /// State of each NIC, in the order of the configuration. If no NIC is configured, a single entry stands for the
    /// NICs that the routing table chooses.
    pub nics: Vec<NicStats>,
}

/// State of one NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NicStats {
    /// Active connections through this NIC.
    pub connections: u32,
    /// False while the NIC is not used, because requests through it failed.
    pub is_up: bool,
}

/// State of a model file.
#[derive(Debug, Clone)]
pub enum FileState {
    /// Some blocks are missing, or the file is not verified yet.
    Loading,
    /// Every block is ready, and the file is verified.
    Complete,
    /// The file is being evicted, or is being compared with its object in the store. Meanwhile none of its blocks is
    /// fetched, and its readers wait.
    Suspended,
    /// The file was evicted, and is not fetched until it is requested.
    Evicted,
    /// The file cannot be completed, for this reason.
    Failed(FetchError),
}

/// How many files a load has, and how many of them are done.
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
    pub fn from_states(states: &[FileState]) -> Self {
        let complete = states.iter().filter(|state| matches!(state, FileState::Complete)).count();
        let evicted = states.iter().filter(|state| matches!(state, FileState::Evicted)).count();
        Self { total: states.len(), complete, evicted }
    }

    /// Number of files that still lack bytes or are not verified yet. Evicted files do not count.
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
    /// Bytes that have been written to blocks that are not ready yet.
    pub bytes_in_flight: u64,
    /// Totals of this run.
    pub counts: FetchStats,
    /// Number of readers' system calls that are blocked until their bytes arrive.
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
    /// Requests that were retried.
    pub retries: u64,
    /// The part of `retries` that followed a response in which the store throttled requests or bandwidth.
    pub throttled: u64,
    /// Blocks that failed after all tries.
    pub failed_blocks: u64,
    /// Number of blocks whose fetch was started, for each priority in the order of [`Priority::ALL`].
    pub(super) started: [u64; Priority::ALL.len()],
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
