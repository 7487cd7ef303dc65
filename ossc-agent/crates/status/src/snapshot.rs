//! The status of a running model download at one moment, for people and programs.
//!
//! A load gets each [block](ossc_base::Layout) from the store or from [peers](ossc_peer). Downloaded bytes are
//! *ready*. The [gate](ossc_gate) holds a reader that asks for bytes that are not ready.
//!
//! The terminal output, the JSON, the web page and the metrics are all derived from one [`Snapshot`], so that they
//! cannot contradict each other. docs/reference/monitoring.md describes the JSON.

use serde::{Deserialize, Serialize};

use ossc_peer::{PeerBytes, PeerRequests, PeerSummary};

/// The version of the JSON format. It is incremented when a field is removed or changes its meaning, but not when a
/// field is added.
pub const VERSION: u32 = 2;

/// The load at one moment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The version of this format, which is [`VERSION`].
    pub version: u32,
    /// The process that runs the load.
    pub agent: AgentInfo,
    /// The model's URL, as given in OSS_PATH.
    pub source: String,
    /// The directory of the model's files.
    pub model_dir: String,
    /// State of the load.
    pub state: LoadState,
    /// Whether the layers of a container image are being unpacked. The model then has no files yet, and the counts of
    /// bytes, blocks and files refer to the layers.
    pub unpacking: bool,
    /// The kind of fanotify event with which the gate holds readers, such as `pre-content` or `open`.
    ///
    /// `None` if there is no gate. A download without privileges has no gate, and neither has a load whose files were
    /// all complete at the start.
    pub gate: Option<String>,
    /// Whether the gate no longer receives events from the kernel; readers then wait until the agent is restarted.
    pub gate_broken: bool,
    /// The state of the last safeguard for incomplete files. `None` while no file needs it.
    pub kernel_lock: Option<KernelLock>,
    /// Bytes of all files.
    pub bytes: ByteProgress,
    /// Blocks of all files.
    pub blocks: BlockProgress,
    /// Number of complete files.
    pub files_complete: u64,
    /// Number of files that were complete and have since been evicted, which means that their data was dropped to free
    /// memory.
    pub files_evicted: u64,
    /// Number of files that existed already, and are being compared with the objects in the store.
    pub files_comparing: u64,
    /// Number of complete files that could not be verified, because the store provides no checksum.
    pub files_unverified: u64,
    /// Number of files that exist only in memory.
    ///
    /// In the model directory, a link takes the place of each such file. Only the programs that `ossc-agent run`
    /// started can read these files.
    pub files_in_memory: u64,
    /// Number of files in the model.
    pub files_total: u64,
    /// Files that other programs deleted, replaced or truncated while the agent runs. A long list is cut off.
    pub displaced: Vec<DisplacedFile>,
    /// Files that the store refuses to deliver, or whose fetch failed permanently. A long list is cut off.
    pub refused: Vec<RefusedFile>,
    /// Set if the disk, rather than the network, limits the speed of the load.
    pub disk: Option<DiskBottleneck>,
    /// Names of files in the model directory that do not belong to the model. Only the first hundred are listed.
    pub others: Vec<String>,
    /// Evictions of complete files.
    pub eviction: EvictionStats,
    /// Progress of reading complete files from the disk ahead of their readers. `None` if no file was complete, or if
    /// reading ahead is disabled.
    pub warming: Option<WarmupStats>,
    /// Time until the load is complete, at the speed of the last few seconds; `None` if that speed is too low.
    pub eta_seconds: Option<f64>,
    /// Where the bytes come from.
    ///
    /// The list starts with one entry for each network interface (NIC) that connects to the store. If peers are used,
    /// one entry for all peers follows. If a copy of the model on a disk is used, its entry comes last.
    pub sources: Vec<SourceStats>,
    /// Exchange of blocks with other nodes; `None` if it is disabled.
    pub peers: Option<PeerSharing>,
    /// Connections to the store.
    pub connections: Connections,
    /// Requests to the store.
    pub requests: RequestStats,
    /// Blocks by priority, the most urgent first.
    pub priorities: Vec<PriorityCounts>,
    /// Programs that read files of the model.
    pub readers: Readers,
    /// How often a block was ready when a reader first accessed it.
    pub prefetch: PrefetchStats,
    /// Download speeds during the last minutes.
    pub history: ThroughputHistory,
    /// The files in the order of their names. A long list is cut off.
    pub files: Vec<FileStatus>,
}

/// The state of the kernel lock.
///
/// If the agent and the keeper are both killed, no process is left to hold readers. The lock then makes reads of
/// incomplete files fail.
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
    /// The privileged agent. It makes all files visible from the start, before they are complete.
    #[default]
    Agent,
    /// An unprivileged download, for the command `download` or `run`. It makes each file visible only when the file is
    /// complete.
    Download,
}

/// The process that loads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AgentInfo {
    /// Whether the process is the privileged agent or a plain download.
    pub kind: LoaderKind,
    /// The version of ossc that the process runs.
    pub version: String,
    /// Its process id.
    pub pid: u32,
    /// When it was started, in the format of RFC 3339.
    pub started: String,
    /// How long it has run.
    pub uptime_seconds: f64,
}

/// State of a load, or of one file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoadState {
    /// Bytes are missing.
    #[default]
    Loading,
    /// Every file has been downloaded completely. Some files may have been evicted since.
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
/// The agent periodically retries a file that the store refuses. A file that failed permanently is loaded again only
/// after the agent restarts.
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
    /// Bytes per second that the disk writes.
    pub bytes_per_second: u64,
    /// Seconds until everything is written, at this speed.
    pub left_seconds: u64,
    /// For comparison, the seconds that the whole load would take into memory, where only the network limits the speed.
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
    /// Whether reading ahead is paused until more memory is free.
    pub waits_for_memory: bool,
}

/// The limits on the memory that files may use, and the evictions so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionStats {
    /// Seconds without use after which a file is evicted; `None` if there is no such limit.
    pub expire_seconds: Option<u64>,
    /// Maximum memory that files may take, in bytes; `None` without a limit.
    pub budget_bytes: Option<u64>,
    /// Bytes of memory that the files use; `None` if there is no limit.
    pub memory_bytes: Option<u64>,
    /// Number of evictions since the agent started.
    pub evictions: u64,
    /// Bytes that these evictions freed.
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
    /// `oss` for any store, `peer` for other nodes, or `copy` for the model's copy on a disk.
    pub source: String,
    /// The NIC as it was configured. If no NIC is configured, the value is `routes`, because the routing table then
    /// chooses the NIC. It is `None` for peers and for the copy on a disk.
    pub nic: Option<String>,
    /// Bytes of the model that this source has delivered since the agent started.
    pub received_bytes: u64,
    /// Bytes per second, over the last seconds.
    pub bytes_per_second: f64,
    /// Number of active connections through the NIC, if the entry is for the store.
    pub connections: Option<u32>,
    /// Whether the NIC is in use. It is false while the NIC is paused because requests through it have failed.
    pub up: Option<bool>,
}

/// Exchange of blocks with other nodes, since the agent started.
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
    /// Addresses of other nodes that use the same name as this node. No blocks are shared with these nodes.
    pub same_name: Vec<String>,
    /// The other nodes. A long list is cut off, and keeps the nodes that exchanged the most bytes.
    pub nodes: Vec<PeerSummary>,
}

/// Connections to the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    /// Number of connections that the agent currently allows itself to use.
    pub active: u32,
    /// Upper limit of `active`.
    pub most: u32,
}

/// Requests to the store since the agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// Completed requests.
    pub total: u64,
    /// Requests that got no response, or a status of 400 or higher.
    ///
    /// A 4xx status for a HEAD request does not count. For example, 404 is a valid answer to the question whether an
    /// object exists.
    pub failed: u64,
    /// Requests that the agent cancelled, usually because they stalled and the remainder was requested on another
    /// connection.
    pub given_up: u64,
    /// Requests that were retries.
    pub retries: u64,
    /// Responses in which the store told the agent to slow down.
    pub throttled: u64,
    /// Blocks that failed after all retries. Such a block is tried again when a reader needs it.
    pub blocks_lost: u64,
}

/// Blocks of one priority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PriorityCounts {
    /// The name of the priority: `demand` (a reader waits for the block), `planned` (a reader will soon need the
    /// block), or `background` (all other blocks).
    pub priority: String,
    /// Missing blocks in the queue.
    pub queued_blocks: u64,
    /// Blocks whose fetch has begun since the agent started. A block that failed and was started again counts twice.
    pub begun_blocks: u64,
}

/// Programs that read files of the model.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Readers {
    /// Number of readers that are held now.
    pub held: u64,
    /// Number of readers that were held so far, including the readers that are held now.
    pub held_total: u64,
    /// Number of system calls of readers that were made to fail, instead of returning data.
    pub denied_total: u64,
    /// The longest wait so far among the readers that are held now, in seconds.
    pub longest_hold_seconds: f64,
    /// The readers that are held now, longest wait first. A long list is cut off.
    pub waiting: Vec<WaitingReader>,
    /// Last positions of readers.
    pub positions: Vec<ReaderPosition>,
}

/// A reader that is held.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WaitingReader {
    /// The reader's process id.
    pub pid: u32,
    /// Name of its program; empty if it is unknown.
    pub program: String,
    /// The file.
    pub file: String,
    /// Offset of the first byte that the reader waits for.
    pub start: u64,
    /// Offset just past the last byte that the reader waits for.
    pub end: u64,
    /// How long it has waited.
    pub seconds: f64,
}

/// The last position of a reader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReaderPosition {
    /// The reader's process id.
    pub pid: u32,
    /// The file.
    pub file: String,
    /// Offset of the first byte of the reader's last access.
    pub start: u64,
    /// Offset just past the last byte of that access.
    pub end: u64,
    /// Seconds since this access.
    pub seconds_ago: f64,
}

/// How often a block was ready when a reader first accessed it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchStats {
    /// Accesses to blocks that were ready.
    pub hits: u64,
    /// Accesses that had to wait.
    pub misses: u64,
}

/// Download speeds during the last minutes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ThroughputHistory {
    /// Seconds between two samples.
    pub every_seconds: f64,
    /// One list for each entry of [`Snapshot::sources`], with its speeds in bytes per second, oldest first.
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
    /// Whether the load is complete, and at least one of its files exists only in memory.
    #[must_use]
    pub fn is_whole_in_memory(&self) -> bool {
        self.state == LoadState::Complete && self.files_in_memory > 0
    }
}

/// Converts a number of bytes for the calculation of a speed.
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
