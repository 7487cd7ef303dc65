//! Collects the state of a running load into a [`Snapshot`].
//!
//! When a user runs `ossc-agent status`, the agent's status server asks the collector for a snapshot. The collector
//! only reads counters and copies state, and never changes the load. Once per second, it also records a *sample* of
//! the bytes received so far. The speeds are computed from these samples.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;

use super::reader_positions::PositionTracker;
use super::snapshot::{
    AgentInfo, BlockProgress, ByteProgress, Connections, DiskBottleneck, DisplacedFile, EvictionStats,
    FileStatus, KernelLock, LoadState, LoaderKind, PeerSharing, PrefetchStats, PriorityCounts,
    ReaderPosition, Readers, RefusedFile, RequestStats, Snapshot, SourceStats, ThroughputHistory, VERSION,
    WaitingReader, WarmupStats, as_f64,
};
use ossc_base::text::printable;
use ossc_base::{BlockIndex, FileId, Layout, lock, per_second};
use ossc_fetch::{BlockState, ConnectionStats, Fetcher, FileCounts, FileState, PriorityStats};
use ossc_modeldir::{ExternalChange, File, ModelFiles};
use ossc_peer::{PeerStats, PeerSummary, Peers};
use ossc_sys::kernel_lock::LockState;
use ossc_sys::procfs;
use ossc_telemetry::metrics;

/// Maximum number of refused files (files that cannot be fetched) in the status.
///
/// A program that waits for the load compares the number of refused files with the number of missing files, to find out
/// whether any file can still arrive. With a truncated list, that program would count too few refused files, so the
/// limit is high.
const MAX_REFUSED_FILES: usize = 1000;
/// Interval between two samples of the speeds.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples in the history, which covers five minutes.
const MAX_SAMPLES: usize = 300;
/// Number of samples over which the current speed is averaged. With fewer samples the speed jumps, and with more
/// samples it lags.
const SPEED_SAMPLES: usize = 5;
/// Maximum number of other nodes in the status.
const MAX_NODES: usize = 256;
/// Maximum length of each of two lists in the status: the list of waiting readers, and the list of files that other
/// programs have changed. The status counts all waiting readers, even if it lists only some.
const MAX_LISTED: usize = 64;
/// Maximum number of files in the status. A list of a million entries, once per second, would be useless.
pub(super) const MAX_FILES: usize = 4096;

/// Facts about a load that never change.
#[derive(Debug)]
pub struct LoadInfo {
    /// The kind of process that loads.
    pub kind: LoaderKind,
    /// The model's URL, such as `s3://bucket/model/`.
    pub source: String,
    /// The directory of the model's files.
    pub model_dir: String,
    /// How long a complete file may stay unused before it is evicted, that is, removed from memory.
    pub expire: Option<Duration>,
    /// Maximum memory that the files may use, in bytes.
    pub budget: Option<u64>,
}

/// The parts of a load whose state is collected.
#[derive(Debug)]
pub struct LoadComponents {
    /// The model's files, and which of their blocks are downloaded.
    pub model: Arc<ModelFiles>,
    /// The fetcher, which knows the blocks that are being downloaded.
    pub fetcher: Fetcher,
    /// Requests to the store.
    pub requests: metrics::RequestMetrics,
    /// Counts how often blocks were already downloaded when readers first accessed them.
    pub prefetch_hits: metrics::PrefetchMetrics,
    /// Evictions of complete files.
    pub evictions: metrics::EvictionMetrics,
    /// The file and byte range that each reader accessed last.
    pub positions: Arc<PositionTracker>,
    /// Sharing with other nodes, if it is enabled.
    pub peers: Option<Peers>,
}

impl LoadComponents {
    /// Creates the components of a load that has no peers. The readers' positions and the counters of prefetch hits and
    /// evictions start empty.
    #[must_use]
    pub fn new(model: &Arc<ModelFiles>, fetcher: &Fetcher, requests: &metrics::RequestMetrics) -> Self {
        Self {
            model: Arc::clone(model),
            fetcher: fetcher.clone(),
            requests: requests.clone(),
            prefetch_hits: Default::default(),
            evictions: Default::default(),
            positions: Arc::default(),
            peers: None,
        }
    }
}

/// Collects the status of a load.
#[derive(Debug)]
pub struct StatusCollector {
    load_info: LoadInfo,
    components: LoadComponents,
    /// Bytes that were already downloaded when the load began.
    at_start: u64,
    /// When the agent started, by the wall clock.
    start_time: SystemTime,
    /// When the agent started, by the monotonic clock.
    started: Instant,
    samples: Mutex<VecDeque<ThroughputSample>>,
    /// Facts about the gate. The cell is empty until the agent has started a gate.
    gate: OnceLock<GateInfo>,
    /// Counters of the blocked readers. A reader is blocked either by the gate, or by the library that `ossc-agent
    /// run` preloads into a program.
    readers: OnceLock<ossc_gate::GateMetrics>,
    /// Progress of reading complete files into the page cache.
    warming: OnceLock<ossc_warm::ProgressHandle>,
    /// Files that cannot be fetched. The load cannot complete while there are such files.
    refused: Mutex<Vec<RefusedFile>>,
    /// The disk's speed and the estimated times, if the disk is what limits the speed of the load.
    disk: Mutex<Option<DiskBottleneck>>,
}

/// How much a [`Snapshot`] includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// Leaves out the history and the lists of files, which take longest to collect.
    Summary,
    /// Includes everything.
    Full,
}

#[derive(Debug)]
struct GateInfo {
    /// The name of the method by which the gate blocks readers, such as `pre-content`.
    mode: String,
    /// State of the kernel lock.
    lock: LockState,
}

/// The bytes received from one source so far.
struct SourceTotal {
    /// The kind of source: `oss` for the store, `peer` or `copy`. It becomes [`SourceStats::source`].
    source: &'static str,
    nic: Option<String>,
    bytes: u64,
}

fn warmup_stats(progress: &ossc_warm::WarmupProgress) -> WarmupStats {
    WarmupStats {
        total_bytes: progress.total,
        cached_bytes: progress.cached,
        read_bytes: progress.read,
        left_bytes: progress.left(),
        bytes_per_second: progress.speed(),
        waits_for_memory: progress.lacks_memory,
    }
}

fn priority_counts(stats: PriorityStats) -> PriorityCounts {
    let PriorityStats { priority, queued, started } = stats;
    PriorityCounts { priority: priority.name().to_owned(), queued_blocks: queued, begun_blocks: started }
}

/// How many bytes each source had delivered at one moment.
#[derive(Debug)]
struct ThroughputSample {
    at: Instant,
    /// Total bytes from each source, in the order in which `StatusCollector::received` lists the sources.
    received: Vec<u64>,
}

impl ThroughputSample {
    /// Bytes received from the source at `index`; 0 if that source appeared after this sample.
    fn received_from(&self, index: usize) -> u64 {
        self.received.get(index).copied().unwrap_or(0)
    }

    /// Returns the bytes per second of the source at `index`, between this sample and `end`. `bytes` is the source's
    /// total at `end`.
    fn speed_until(&self, end: Instant, index: usize, bytes: u64) -> u64 {
        per_second(bytes.saturating_sub(self.received_from(index)), end - self.at)
    }
}

impl StatusCollector {
    /// Creates the collector. `started` is when the agent started, and `at_start` is how many bytes were already
    /// downloaded then.
    #[must_use]
    pub fn new(load_info: LoadInfo, components: LoadComponents, at_start: u64, started: Instant) -> Self {
        let start_time = SystemTime::now().checked_sub(started.elapsed()).unwrap_or(SystemTime::UNIX_EPOCH);
        Self {
            load_info,
            components,
            at_start,
            start_time,
            started,
            samples: Mutex::default(),
            gate: OnceLock::new(),
            readers: OnceLock::new(),
            warming: OnceLock::new(),
            refused: Mutex::default(),
            disk: Mutex::default(),
        }
    }

    /// Adds the gate to the status. The agent calls this when it has started the gate.
    pub fn set_gate(&self, mode: String, gate_metrics: ossc_gate::GateMetrics, lock: LockState) {
        self.gate.get_or_init(|| GateInfo { mode, lock });
        self.set_readers(gate_metrics);
    }

    /// Adds the counters of blocked readers to the status. Only the first call has an effect.
    pub fn set_readers(&self, gate_metrics: ossc_gate::GateMetrics) {
        self.readers.get_or_init(|| gate_metrics);
    }

    pub(super) fn kind(&self) -> LoaderKind {
        self.load_info.kind
    }

    /// Whether the load is still unpacking the layers of a container image. During that phase, the files in the status
    /// are the image's layers, and not yet the model's files.
    pub(super) fn is_unpacking(&self) -> bool {
        self.components.model.is_streamed()
    }

    /// Sets the progress of reading complete files into the page cache.
    pub fn set_warmup(&self, progress: ossc_warm::ProgressHandle) {
        self.warming.get_or_init(|| progress);
    }

    /// Replaces the list of files that cannot be fetched. Each item is a file's name and the reason for the failure.
    pub fn set_refused_files(&self, files: impl Iterator<Item = (String, String)>) {
        let files = files.take(MAX_REFUSED_FILES).map(|(name, why)| RefusedFile { name, why }).collect();
        *lock(&self.refused) = files;
    }

    /// Records that the disk limits the speed of the load. `None` means that the disk is not the limit.
    pub fn set_disk_bottleneck(&self, disk: Option<DiskBottleneck>) {
        *lock(&self.disk) = disk;
    }

    /// Returns the counters of blocked readers. They are all zero if [`Self::set_readers`] has not been called.
    pub(super) fn gate_metrics(&self) -> ossc_gate::GateMetrics {
        self.readers.get().cloned().unwrap_or_default()
    }

    /// The components of the load. Callers use them for what a [`Snapshot`] does not hold, such as histograms.
    pub(super) fn components(&self) -> &LoadComponents {
        &self.components
    }

    /// When the agent started.
    pub(super) fn start_time(&self) -> SystemTime {
        self.start_time
    }

    /// Takes a sample of the speeds. Called every [`SAMPLE_INTERVAL`].
    pub(super) fn sample(&self) {
        let received = self.received().into_iter().map(|total| total.bytes).collect();

        let mut samples = lock(&self.samples);
        // Keep `MAX_SAMPLES + 1` samples, because each speed in the history needs two consecutive samples.
        if samples.len() > MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(ThroughputSample { at: Instant::now(), received });
    }

    /// Returns the bytes received from each source, in this order:
    ///
    /// - the store, with one entry for each network interface (NIC),
    /// - all peers together, if sharing is enabled,
    /// - a copy of the model on a disk, if any bytes were taken from such a copy.
    fn received(&self) -> Vec<SourceTotal> {
        let nics = self.components.requests.received_by_nic();
        let mut totals: Vec<_> = nics
            .map(|(name, bytes)| SourceTotal { source: "oss", nic: Some(name.to_owned()), bytes })
            .collect();

        let counts = self.components.fetcher.progress().counts;
        if self.components.peers.is_some() {
            totals.push(SourceTotal { source: "peer", nic: None, bytes: counts.bytes_from_peers });
        }
        if counts.bytes_copied > 0 {
            totals.push(SourceTotal { source: "copy", nic: None, bytes: counts.bytes_copied });
        }
        totals
    }

    /// Returns the current status.
    pub(super) fn snapshot(&self, detail: Detail) -> Snapshot {
        let LoadComponents { model, fetcher, .. } = &self.components;
        let includes_lists = detail == Detail::Full;
        let progress = fetcher.progress();
        let network = fetcher.connection_stats();

        let files = model.files();
        let states = fetcher.file_states();
        let file_counts = FileCounts::from_states(&states);
        let evicted_bytes = evicted_bytes(files, &states);
        let unpacking = self.is_unpacking();
        let is_complete = file_counts.is_load_complete() && !unpacking;
        let blocks = block_progress(files);

        let sources = self.sources(&network);
        let speed: f64 = sources.iter().map(|source| source.bytes_per_second).sum();
        // Evicted files are fetched again only for a reader, so they do not count towards the remaining time.
        let missing_bytes =
            progress.bytes_total.saturating_sub(progress.bytes_ready).saturating_sub(evicted_bytes);

        let requests = self.components.requests.totals();
        let readers = self.readers();
        let (refused, disk) = self.problems();
        // Foreign files are files in the model's directory that do not belong to the model.
        let foreign_files = if includes_lists && !unpacking { model.foreign_files() } else { Vec::new() };

        Snapshot {
            refused,
            disk,
            version: VERSION,
            agent: agent_info(self.load_info.kind, self.start_time, self.started.elapsed()),
            source: self.load_info.source.clone(),
            model_dir: self.load_info.model_dir.clone(),
            state: if is_complete { LoadState::Complete } else { LoadState::Loading },
            unpacking,
            gate: self.gate.get().map(|gate| gate.mode.clone()),
            gate_broken: self.gate_metrics().snapshot().broken,
            kernel_lock: self.kernel_lock(),
            bytes: ByteProgress {
                total: progress.bytes_total,
                ready: progress.bytes_ready,
                at_start: self.at_start,
            },
            blocks,
            files_complete: file_counts.complete as u64,
            files_evicted: file_counts.evicted as u64,
            // An unproven file already existed, and must still be compared with its checksum.
            files_comparing: files.iter().filter(|file| file.is_unproven()).count() as u64,
            // An unverified file is complete, but was not compared with any checksum.
            files_unverified: files.iter().filter(|file| file.is_unverified()).count() as u64,
            files_in_memory: files.iter().filter(|file| file.is_only_in_memory()).count() as u64,
            files_total: files.len() as u64,
            displaced: if includes_lists { displaced_files(files) } else { Vec::new() },
            others: foreign_files,
            eviction: self.eviction_stats(),
            warming: self.warming.get().map(|handle| warmup_stats(&handle.progress())),
            eta_seconds: eta(missing_bytes, speed, is_complete),
            sources,
            peers: self.components.peers.as_ref().map(peer_sharing),
            connections: Connections { active: network.active, most: network.max },
            requests: RequestStats {
                total: requests.completed,
                failed: requests.failed,
                given_up: requests.given_up,
                retries: requests.retried,
                throttled: progress.counts.throttled,
                blocks_lost: progress.counts.failed_blocks,
            },
            priorities: fetcher.priority_stats().into_iter().map(priority_counts).collect(),
            prefetch: PrefetchStats {
                hits: self.components.prefetch_hits.hits.get(),
                misses: self.components.prefetch_hits.misses.get(),
            },
            history: if includes_lists { self.history() } else { ThroughputHistory::default() },
            files: if includes_lists { self.files() } else { Vec::new() },
            readers,
        }
    }

    /// Returns the refused files and the disk bottleneck. Both locks are held together, so the two values are from the
    /// same moment.
    fn problems(&self) -> (Vec<RefusedFile>, Option<DiskBottleneck>) {
        let refused = lock(&self.refused);
        (refused.clone(), *lock(&self.disk))
    }

    /// Returns the result of attaching the kernel lock (see `GateInfo::lock`). Returns `None` if there is no gate, or
    /// if no result is known.
    fn kernel_lock(&self) -> Option<KernelLock> {
        let outcome = self.gate.get()?.lock.get()?;
        Some(KernelLock { attached: outcome.is_ok(), error: outcome.err() })
    }

    fn eviction_stats(&self) -> EvictionStats {
        let LoadInfo { expire, budget, .. } = self.load_info;
        let is_limited = expire.is_some() || budget.is_some();

        let metrics = &self.components.evictions;
        let (evictions, freed_bytes) = metrics.totals();
        EvictionStats {
            expire_seconds: expire.map(|expire| expire.as_secs()),
            budget_bytes: budget,
            memory_bytes: is_limited.then(|| metrics.memory()),
            evictions,
            freed_bytes,
        }
    }

    fn sources(&self, network: &ConnectionStats) -> Vec<SourceStats> {
        let samples = lock(&self.samples);
        // The speeds are averaged from this earlier sample until now. It is `SPEED_SAMPLES` from the end of the
        // history, or the oldest sample if the history is shorter.
        let baseline = samples.get(samples.len().saturating_sub(SPEED_SAMPLES));
        let now = Instant::now();

        let source_stats = |(index, total): (usize, SourceTotal)| {
            // The NICs come first among the sources, so `index` is also the index of the NIC.
            let nic_stats = if total.nic.is_some() { network.nics.get(index) } else { None };
            let speed = baseline.map_or(0, |baseline| baseline.speed_until(now, index, total.bytes));
            SourceStats {
                source: total.source.to_owned(),
                nic: total.nic,
                received_bytes: total.bytes,
                bytes_per_second: as_f64(speed),
                connections: nic_stats.map(|nic| nic.connections),
                up: nic_stats.map(|nic| nic.is_up),
            }
        };
        self.received().into_iter().enumerate().map(source_stats).collect()
    }

    fn history(&self) -> ThroughputHistory {
        let samples = lock(&self.samples);
        let source_count = samples.back().map_or(0, |last| last.received.len());

        let speeds_of_source = |index: usize| {
            // Each pair of consecutive samples gives one speed.
            let pairs = samples.iter().zip(samples.iter().skip(1));
            pairs
                .map(|(before, after)| before.speed_until(after.at, index, after.received_from(index)))
                .collect()
        };
        ThroughputHistory {
            every_seconds: SAMPLE_INTERVAL.as_secs_f64(),
            bytes_per_second: (0..source_count).map(speeds_of_source).collect(),
        }
    }

    fn readers(&self) -> Readers {
        let counts = self.gate_metrics().snapshot();
        let now = Instant::now();
        let waiting = self.gate_metrics().waiting(MAX_LISTED);
        let positions = self.components.positions.all();

        let file_name =
            |id: FileId| self.components.model.file(id).map_or_else(String::new, |file| file.name().clone());
        let seconds_since = |at: Instant| now.saturating_duration_since(at).as_secs_f64();

        Readers {
            held: counts.held,
            held_total: counts.held_total,
            denied_total: counts.denied_total,
            // The list is sorted by waiting time, so its first reader has waited longest.
            longest_hold_seconds: waiting.first().map_or(0.0, |reader| seconds_since(reader.since)),
            waiting: waiting
                .into_iter()
                .map(|reader| WaitingReader {
                    pid: reader.pid,
                    program: process_name(reader.pid),
                    file: file_name(reader.file),
                    start: reader.range.start(),
                    end: reader.range.end(),
                    seconds: seconds_since(reader.since),
                })
                .collect(),
            positions: positions
                .into_iter()
                .map(|access| ReaderPosition {
                    pid: access.pid,
                    file: file_name(access.file),
                    start: access.range.start(),
                    end: access.range.end(),
                    seconds_ago: seconds_since(access.at),
                })
                .collect(),
        }
    }

    fn files(&self) -> Vec<FileStatus> {
        let LoadComponents { model, fetcher, .. } = &self.components;
        let waiting = self.gate_metrics().waiting(MAX_LISTED);

        let file_status = |(file, state): (&Arc<File>, FileState)| {
            let layout = file.layout();
            // One letter for each block of the file.
            let mut blocks: Vec<u8> = fetcher.block_states(file.id()).into_iter().map(block_symbol).collect();
            for reader in waiting.iter().filter(|reader| reader.file == file.id()) {
                mark_awaited(&mut blocks, layout.blocks_of(reader.range));
            }

            FileStatus {
                name: file.name().clone(),
                state: load_state(&state),
                size: layout.size(),
                ready: ready_bytes(layout, &blocks),
                block_size: layout.block_size().bytes(),
                blocks: run_length_encode(&blocks),
            }
        };
        model.files().iter().zip(fetcher.file_states()).take(MAX_FILES).map(file_status).collect()
    }
}

pub(super) fn agent_info(kind: LoaderKind, start_time: SystemTime, uptime: Duration) -> AgentInfo {
    AgentInfo {
        kind,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        started: Timestamp::try_from(start_time).map_or_else(|_| String::new(), |at| format!("{at:.0}")),
        uptime_seconds: uptime.as_secs_f64(),
    }
}

/// Total size of the evicted files.
fn evicted_bytes(files: &[Arc<File>], states: &[FileState]) -> u64 {
    let evicted = files.iter().zip(states).filter(|(_, state)| matches!(state, FileState::Evicted));
    evicted.map(|(file, _)| file.size()).sum()
}

fn block_progress(files: &[Arc<File>]) -> BlockProgress {
    let mut blocks = BlockProgress::default();
    for file in files {
        blocks.total += u64::from(file.layout().block_count());
        blocks.ready += u64::from(file.ready().count());
    }
    blocks
}

/// Collects the statistics of the exchange of blocks with other nodes.
pub(super) fn peer_sharing(peers: &Peers) -> PeerSharing {
    let (members, quarantined) = peers.peer_counts();
    let PeerStats { bytes, requests } = peers.stats();

    // List the nodes with which this node has exchanged the most bytes.
    let mut nodes = peers.peer_summaries();
    let exchanged = |node: &PeerSummary| node.received_bytes.saturating_add(node.served_bytes);
    nodes.sort_by_cached_key(|node| (std::cmp::Reverse(exchanged(node)), node.name.clone()));
    nodes.truncate(MAX_NODES);

    let same_name = peers.name_conflicts().iter().map(ToString::to_string).collect();
    PeerSharing { members, quarantined, bytes, requests, same_name, nodes }
}

/// Files that other programs deleted, replaced or resized.
fn displaced_files(files: &[Arc<File>]) -> Vec<DisplacedFile> {
    let displaced = |file: &Arc<File>| {
        let what = match file.external_change()? {
            ExternalChange::Deleted => "deleted",
            ExternalChange::Replaced => "replaced",
            ExternalChange::Resized => "resized",
        };
        Some(DisplacedFile { name: file.name().clone(), what: what.to_owned() })
    };
    files.iter().filter_map(displaced).take(MAX_LISTED).collect()
}

fn load_state(state: &FileState) -> LoadState {
    match state {
        FileState::Complete => LoadState::Complete,
        FileState::Evicted => LoadState::Evicted,
        FileState::Failed(_) => LoadState::Lost,
        FileState::Loading | FileState::Suspended => LoadState::Loading,
    }
}

/// The letter that stands for a block's state in [`FileStatus::blocks`]. The letters are documented there.
pub(super) fn block_symbol(state: BlockState) -> u8 {
    match state {
        BlockState::Missing => b'-',
        BlockState::Fetching => b'f',
        BlockState::AtStart => b'c',
        BlockState::Origin => b'o',
        BlockState::Peer => b'p',
        BlockState::Copy => b'd',
    }
}

/// Marks the missing blocks that a reader waits for. Within `awaited`, each `-` (missing) becomes `h` (held).
fn mark_awaited(letters: &mut [u8], awaited: Range<u32>) {
    let Some(letters) = letters.get_mut(awaited.start as usize..awaited.end as usize) else { return };
    for letter in letters {
        if *letter == b'-' {
            *letter = b'h';
        }
    }
}

/// Returns the total size of the downloaded blocks. `blocks` has one letter for each block, from [`block_symbol`].
fn ready_bytes(layout: Layout, blocks: &[u8]) -> u64 {
    let ready_states = [BlockState::AtStart, BlockState::Origin, BlockState::Peer, BlockState::Copy];
    let ready_letters = ready_states.map(block_symbol);
    // Number the letters from 0, and keep the blocks whose letter means "downloaded".
    let ready = (0..).map(BlockIndex).zip(blocks).filter(|(_, letter)| ready_letters.contains(letter));
    ready.map(|(block, _)| layout.range_of(block).len()).sum()
}

/// Encodes `aaab` as `a3b1`.
pub(super) fn run_length_encode(letters: &[u8]) -> String {
    let runs = letters.chunk_by(|a, b| a == b);
    runs.filter_map(|run| Some(format!("{}{}", char::from(*run.first()?), run.len()))).collect()
}

/// Returns the name of a process, or an empty string if the process has exited or is not visible in this pid namespace.
fn process_name(pid: u32) -> String {
    printable(&procfs::name_of(pid).unwrap_or_default())
}

/// Estimates the seconds until the `missing` bytes arrive, at `speed` bytes per second.
fn eta(missing: u64, speed: f64, is_complete: bool) -> Option<f64> {
    if is_complete {
        return Some(0.0);
    }

    // Below one kilobyte per second, the estimate would be years.
    if speed >= 1024.0 { Some(as_f64(missing) / speed) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_states_are_run_length_encoded() {
        assert_eq!(run_length_encode(b"cccoof---h"), "c3o2f1-3h1");
        assert_eq!(run_length_encode(b""), "");
    }

    #[test]
    fn eta_needs_a_minimum_speed() {
        assert_eq!(eta(1 << 20, 1024.0 * 1024.0, false), Some(1.0));
        assert_eq!(eta(1 << 20, 1.0, false), None);
        assert_eq!(eta(0, 0.0, true), Some(0.0));
    }
}
