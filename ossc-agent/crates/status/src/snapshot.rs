//! Snapshot of a running load, for people and programs.
//!
//! The terminal output, the JSON, the web page and the metrics are all derived from this one value, so that they cannot
//! contradict each other. docs/reference/monitoring.md describes the JSON, which also contains old field names
//! (`old_names`). [`VERSION`] is incremented when a field is removed or changes its meaning, but not when one is added.

use serde::{Deserialize, Serialize};

use ossc_peer::{PeerBytes, PeerRequests, PeerSummary};

/// Version of the JSON.
pub const VERSION: u32 = 1;

/// The load at one moment.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    /// [`VERSION`].
    pub version: u32,
    /// The agent.
    pub agent: AgentInfo,
    /// The model, as given in OSS_PATH.
    pub source: String,
    /// Directory of its files.
    pub model_dir: String,
    /// State of the load.
    pub state: LoadState,
    /// Whether layers of a registry are being unpacked. The model has no files yet, and bytes, blocks and files are
    /// those of the layers.
    #[serde(default)]
    pub unpacking: bool,
    /// How readers are held; `None` for a download, and if every file was complete at the start.
    pub gate: Option<String>,
    /// Whether the gate no longer receives events from the kernel; readers then wait until the agent is restarted.
    pub gate_broken: bool,
    /// The lock that fails reads of incomplete files if agent and keeper are both killed; `None` while no file needs
    /// it.
    pub kernel_lock: Option<KernelLock>,
    /// Bytes of all files.
    pub bytes: ByteProgress,
    /// Blocks of all files.
    pub blocks: BlockProgress,
    /// Complete files.
    pub files_complete: u64,
    /// Files that were complete and are evicted now.
    #[serde(default)]
    pub files_evicted: u64,
    /// Existing files that are being compared with their objects.
    #[serde(default)]
    pub files_comparing: u64,
    /// Complete files whose store provides no checksum to compare them with.
    #[serde(default)]
    pub files_unverified: u64,
    /// Files that only the programs of `run` can read, because the model directory contains placeholders for them.
    #[serde(default)]
    pub files_in_memory: u64,
    /// Files of the model.
    pub files_total: u64,
    /// Files that other programs deleted, replaced or truncated while the agent runs. A long list is cut off.
    #[serde(default)]
    pub displaced: Vec<DisplacedFile>,
    /// Files that the store refuses, or whose fetch failed permanently. A long list is cut off.
    #[serde(default)]
    pub refused: Vec<RefusedFile>,
    /// Set if the disk, rather than the network, limits the speed of the load.
    pub disk: Option<DiskBottleneck>,
    /// Names of files in the model directory that do not belong to the model; the first hundred.
    #[serde(default)]
    pub others: Vec<String>,
    /// Evictions of complete files.
    #[serde(default)]
    pub eviction: EvictionStats,
    /// Complete files that are read from the disk ahead of readers; `None` if there were none, or if this is disabled.
    pub warming: Option<WarmupStats>,
    /// Time until the load is complete, at the speed of the last few seconds; `None` if that speed is too low.
    pub eta_seconds: Option<f64>,
    /// Sources of the bytes: each NIC, then the peers and the copy on a disk, if there are any.
    pub sources: Vec<SourceStats>,
    /// Exchange of blocks with other nodes; `None` if it is disabled.
    pub peers: Option<PeerSharing>,
    /// Connections to the store.
    pub connections: Connections,
    /// Requests to the store.
    pub requests: RequestStats,
    /// Blocks by priority, the most urgent first.
    #[serde(default)]
    pub priorities: Vec<PriorityCounts>,
    /// Programs that read files of the model.
    pub readers: Readers,
    /// First accesses of readers to blocks.
    pub prefetch: PrefetchStats,
    /// Speeds of the last minutes.
    pub history: ThroughputHistory,
    /// The files in the order of their names. A long list is cut off.
    pub files: Vec<FileStatus>,
}

/// The lock of incomplete files in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelLock {
    /// Whether the lock is attached.
    pub attached: bool,
    /// Why the lock could not be attached; `None` if it is attached.
    pub error: Option<String>,
}

/// The kind of process that loads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoaderKind {
    /// The privileged agent, which makes all files visible at once.
    #[default]
    Agent,
    /// `download`, or a downloader of `run`. It makes each file visible once the file is complete.
    Download,
}

/// The process that loads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentInfo {
    /// Its kind.
    #[serde(default)]
    pub kind: LoaderKind,
    /// Its version.
    pub version: String,
    /// Its process id.
    pub pid: u32,
    /// When it was started, RFC 3339.
    pub started: String,
    /// How long it has run.
    pub uptime_seconds: f64,
}

/// State of a load, or of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoadState {
    /// Bytes are missing.
    Loading,
    /// Every file is complete, or was complete and is evicted now.
    Complete,
    /// The file cannot be fetched, and reading it fails. Not used for a whole load.
    Lost,
    /// The file is evicted, and is fetched again for the next reader. Not used for a whole load.
    Evicted,
}

/// A file of the model that another program changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisplacedFile {
    /// Its name below the model directory.
    pub name: String,
    /// The change: `deleted`, `replaced` or `resized`.
    pub what: String,
}

/// A file that the store refuses, or that failed permanently.
///
/// The agent retries a refused file periodically. It loads a failed file again only after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedFile {
    /// Its name below the model directory.
    pub name: String,
    /// The reason.
    pub why: String,
}

/// A disk that is slower than the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskBottleneck {
    /// Bytes per second that it writes.
    pub bytes_per_second: u64,
    /// Seconds until everything is written, at this speed.
    pub left_seconds: u64,
    /// Seconds that the whole load would take in memory, at the speed of the network.
    pub in_memory_seconds: u64,
}

/// Bytes of all files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteProgress {
    /// All bytes.
    pub total: u64,
    /// Bytes that can be read without waiting.
    pub ready: u64,
    /// Bytes that were ready when the agent started.
    pub at_start: u64,
}

/// Progress of reading complete files from the disk into the page cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmupStats {
    /// Bytes of all files that were complete at the start.
    pub total_bytes: u64,
    /// Bytes that were in the page cache already.
    pub cached_bytes: u64,
    /// Bytes read from the disk.
    pub read_bytes: u64,
    /// Bytes that are neither cached nor read yet.
    pub left_bytes: u64,
    /// Bytes per second since the start.
    pub bytes_per_second: u64,
    /// Whether reading waits for free memory.
    pub waits_for_memory: bool,
}

/// Limits of the files' memory, and evictions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionStats {
    /// Seconds without use after which a file is evicted; `None` if there is no such limit.
    pub expire_seconds: Option<u64>,
    /// Maximum memory that files may take, in bytes; `None` without a limit.
    pub budget_bytes: Option<u64>,
    /// Bytes of memory that files take; `None` if nothing limits them.
    pub memory_bytes: Option<u64>,
    /// Evictions in this run.
    pub evictions: u64,
    /// Bytes that they freed.
    pub freed_bytes: u64,
}

/// Blocks of all files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockProgress {
    /// All blocks.
    pub total: u64,
    /// Blocks that are ready.
    pub ready: u64,
}

/// A source of bytes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SourceStats {
    /// `oss`, `peer` or `copy`.
    pub source: String,
    /// The NIC as configured; `routes` if none is; `None` for peers and the copy.
    pub nic: Option<String>,
    /// Bytes of objects received in this run.
    pub received_bytes: u64,
    /// Bytes per second, over the last seconds.
    pub bytes_per_second: f64,
    /// Active connections through the NIC.
    pub connections: Option<u32>,
    /// False while the NIC is not used because requests through it failed.
    pub up: Option<bool>,
}

/// Exchange of blocks with other nodes, in this run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSharing {
    /// Other nodes that are reachable now.
    pub members: u64,
    /// Nodes whose blocks are no longer accepted because they sent wrong bytes.
    pub quarantined: u64,
    /// Bytes of blocks, by source.
    pub bytes: PeerBytes,
    /// Requests to peers, and their answers.
    pub requests: PeerRequests,
    /// Addresses at which other nodes answer under the name of this one. No blocks are shared with them.
    #[serde(default)]
    pub same_name: Vec<String>,
    /// The other nodes. A long list is cut off, and keeps the nodes that exchanged the most bytes.
    #[serde(default)]
    pub nodes: Vec<PeerSummary>,
}

/// Connections to the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    /// Connections that may be active now.
    pub active: u32,
    /// Upper limit of `active`.
    pub most: u32,
}

/// Requests to the store in this run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// Completed requests.
    pub total: u64,
    /// Requests without a response, or with a status of 400 or higher that is not the expected answer to a HEAD.
    pub failed: u64,
    /// Requests that the agent cancelled, usually because they stalled and the remainder was requested on another
    /// connection.
    pub given_up: u64,
    /// Requests that were retries.
    pub retries: u64,
    /// Responses that asked for fewer requests.
    pub throttled: u64,
    /// Blocks that failed after all retries; a reader that needs one causes another attempt.
    pub blocks_lost: u64,
}

/// Blocks of one priority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PriorityCounts {
    /// `demand` (a reader waits), `planned` (a reader will soon need the block), `background`.
    pub priority: String,
    /// Missing blocks in the queue.
    pub queued_blocks: u64,
    /// Blocks whose fetch has started in this run; a block that failed and was started again counts twice.
    pub begun_blocks: u64,
}

/// Programs that read files of the model.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Readers {
    /// Readers held now.
    pub held: u64,
    /// Readers held so far, including these.
    pub held_total: u64,
    /// Calls that returned an error instead of data.
    pub denied_total: u64,
    /// Longest time that a reader held now has waited, in seconds.
    pub longest_hold_seconds: f64,
    /// The readers held now that have waited longest.
    pub waiting: Vec<WaitingReader>,
    /// Last positions of readers.
    pub positions: Vec<ReaderPosition>,
}

/// A reader that is held.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WaitingReader {
    /// Its process.
    pub pid: u32,
    /// Name of its program; empty if it is unknown.
    pub program: String,
    /// The file.
    pub file: String,
    /// First byte it waits for.
    pub start: u64,
    /// The byte after the last.
    pub end: u64,
    /// How long it has waited.
    pub seconds: f64,
}

/// The last position of a reader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReaderPosition {
    /// Its process.
    pub pid: u32,
    /// The file.
    pub file: String,
    /// First byte of its last access.
    pub start: u64,
    /// The byte after the last.
    pub end: u64,
    /// Seconds since this access.
    pub seconds_ago: f64,
}

/// First accesses of readers to blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchStats {
    /// Accesses to blocks that were ready.
    pub hits: u64,
    /// Accesses that had to wait.
    pub misses: u64,
}

/// Speeds of the last minutes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ThroughputHistory {
    /// Seconds between two samples.
    pub every_seconds: f64,
    /// Bytes per second of each of [`Snapshot::sources`], the oldest sample first.
    pub bytes_per_second: Vec<Vec<u64>>,
}

/// One file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FileStatus {
    /// Path below the model directory.
    pub name: String,
    /// State of the file.
    pub state: LoadState,
    /// Size in bytes.
    pub size: u64,
    /// Bytes that can be read without waiting.
    pub ready: u64,
    /// Size of a block in bytes.
    pub block_size: u64,
    /// The states of the blocks in file order, run-length encoded as pairs of a letter and a count:
    ///
    /// - `-`: missing
    /// - `h`: missing, and a held reader waits for it
    /// - `f`: being fetched
    /// - `c`: ready at the start
    /// - `o`: fetched from the store
    /// - `p`: fetched from a peer
    /// - `d`: read from the copy on a disk
    pub blocks: String,
}

impl Snapshot {
    /// Whether all files are complete, and some of them only in memory.
    #[must_use]
    pub fn is_whole_in_memory(&self) -> bool {
        self.state == LoadState::Complete && self.files_in_memory > 0
    }
}

pub(super) fn as_f64(bytes: u64) -> f64 {
    bytes as f64
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an approximate speed is enough, and it is never negative"
)]
pub(super) fn as_u64(speed: f64) -> u64 {
    speed as u64
}
