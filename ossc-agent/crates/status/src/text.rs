//! Formats the output of `ossc-agent status`, and fits it into a terminal window.
//!
//! The status describes one load. If an agent runs the load, its [gate](ossc_gate) may hold readers. A plain download
//! has no gate.

use std::fmt::{self, Write as _};
use std::time::Duration;

use super::snapshot::{
    EvictionStats, FileStatus, LoadState, LoaderKind, PeerSharing, PrefetchStats, PriorityCounts, Snapshot,
    SourceStats, WarmupStats, as_f64, as_u64,
};
use ossc_base::text::printable;

/// Maximum number of files shown, unless all are requested.
const MAX_FILES: usize = 20;
/// Maximum number of waiting readers shown.
const MAX_READERS: usize = 8;
/// Maximum number of refused files (files that cannot be fetched) that are shown.
const MAX_REFUSED: usize = 10;
/// Width of a progress bar in characters.
const BAR_WIDTH: usize = 24;

/// Formats the status as text. If `lists_all_files` is set, the text lists every file. Otherwise it lists only
/// incomplete files, and at most `MAX_FILES` of them.
#[must_use]
pub fn text(snapshot: &Snapshot, lists_all_files: bool) -> String {
    format_status(snapshot, lists_all_files, max_files(lists_all_files))
}

/// Maximum number of files to list.
fn max_files(lists_all_files: bool) -> usize {
    if lists_all_files { usize::MAX } else { MAX_FILES }
}

fn format_status(snapshot: &Snapshot, lists_all_files: bool, max_files: usize) -> String {
    let mut text = String::new();
    // Writing to a String cannot fail.
    write(&mut text, snapshot, lists_all_files, max_files).ok();
    text
}

fn write(out: &mut String, snapshot: &Snapshot, lists_all_files: bool, max_files: usize) -> fmt::Result {
    write_load(out, snapshot)?;
    write_evictions(out, &snapshot.eviction)?;
    if let Some(warming) = &snapshot.warming {
        write_warming(out, warming)?;
    }
    write_problems(out, snapshot)?;

    write_sources(out, &snapshot.sources)?;
    write_requests(out, snapshot)?;
    if let Some(peers) = &snapshot.peers {
        write_peers(out, peers)?;
    }
    write_prefetch(out, snapshot.prefetch)?;

    write_readers(out, snapshot)?;
    write_files(out, snapshot, lists_all_files, max_files)
}

fn write_load(out: &mut String, snapshot: &Snapshot) -> fmt::Result {
    writeln!(out, "{} from {}", printable(&snapshot.model_dir), printable(&snapshot.source))?;
    write_progress(out, snapshot)?;
    write_process(out, snapshot)
}

fn write_progress(out: &mut String, snapshot: &Snapshot) -> fmt::Result {
    let bytes = &snapshot.bytes;
    let ready = format_size(bytes.ready);
    let total = format_size(bytes.total);
    let activity = if snapshot.unpacking { "unpacking" } else { "loading" };
    let items = if snapshot.unpacking { "layers" } else { "files" };

    let mut files = format!("{} of {} {items}", snapshot.files_complete, snapshot.files_total);
    for (count, what) in [
        (snapshot.files_evicted, "evicted"),
        (snapshot.files_comparing, "being compared"),
        (snapshot.files_unverified, "without a checksum"),
        (snapshot.files_in_memory, "only in memory"),
    ] {
        if count > 0 {
            write!(files, ", {count} {what}")?;
        }
    }

    match snapshot.state {
        LoadState::Complete => writeln!(out, "complete: {files}, {total}"),
        LoadState::Loading | LoadState::Lost | LoadState::Evicted => {
            let eta = snapshot.eta_seconds.map_or_else(|| "unknown".to_owned(), format_duration);
            let percent = percent(bytes.ready, bytes.total);
            writeln!(out, "{activity}: {ready} of {total} ({percent}), {files}, time left: {eta}")
        }
    }
}

/// Describes the process that loads the model.
fn write_process(out: &mut String, snapshot: &Snapshot) -> fmt::Result {
    let Snapshot { agent, bytes, .. } = snapshot;
    // Show the method by which the gate blocks readers, or the reason why no gate is needed.
    let gate = match &snapshot.gate {
        Some(gate) => gate,
        None if snapshot.unpacking => "none, because no file is visible yet",
        None => "none, because all files were complete at the start",
    };

    let uptime = format_duration(agent.uptime_seconds);
    let process = format!("{} (process {}), running for {uptime}", printable(&agent.version), agent.pid);
    match agent.kind {
        LoaderKind::Agent => writeln!(out, "agent {process}; gate: {gate}")?,
        LoaderKind::Download => writeln!(out, "download by ossc-agent {process}")?,
    }

    writeln!(out, "{} were ready when it started", format_size(bytes.at_start))
}

/// Writes the progress of reading complete files from the disk into the page cache.
fn write_warming(out: &mut String, stats: &WarmupStats) -> fmt::Result {
    let read = format_size(stats.read_bytes);
    let left = format_size(stats.left_bytes);
    let speed = format_size(stats.bytes_per_second);
    let why = if stats.waits_for_memory { ", waiting for free memory" } else { "" };
    writeln!(out, "read ahead from the disk: {read} at {speed}/s, {left} left{why}")
}

/// Lists the problems that affect readers, and the files in the directory that do not belong to the model.
fn write_problems(out: &mut String, snapshot: &Snapshot) -> fmt::Result {
    // If the agent and its keeper both die, only the kernel lock protects the readers.
    if let Some(error) = snapshot.kernel_lock.as_ref().and_then(|lock| lock.error.as_ref()) {
        writeln!(out, "no kernel lock, so readers get zeros if agent and keeper are both killed: {error}")?;
    }
    if snapshot.gate_broken {
        writeln!(out, "THE GATE IS BROKEN: readers wait until the agent is started again")?;
    }

    // Files that another program has deleted, replaced or resized.
    for file in &snapshot.displaced {
        let name = printable(&file.name);
        let what = printable(&file.what);
        writeln!(
            out,
            "{name} WAS {} BY ANOTHER PROGRAM: start the agent again to load it again",
            what.to_uppercase()
        )?;
    }

    for file in snapshot.refused.iter().take(MAX_REFUSED) {
        writeln!(out, "{} cannot be fetched: {}", printable(&file.name), printable(&file.why))?;
    }
    let more = snapshot.refused.len().saturating_sub(MAX_REFUSED);
    if more > 0 {
        writeln!(out, "and {more} more files cannot be fetched")?;
    }

    if let Some(disk) = &snapshot.disk {
        let speed = format_size(disk.bytes_per_second);
        let left = disk.left_seconds;
        // An estimate of how many seconds the whole load would take if the files were kept in memory instead of on the
        // disk.
        let memory = disk.in_memory_seconds;
        writeln!(
            out,
            "the disk writes {speed}/s and is slower than the network: {left} s left; in memory (--in-memory), the \
             whole load takes {memory} s"
        )?;
    }

    for name in &snapshot.others {
        writeln!(out, "{} is not part of the model", printable(name))?;
    }
    Ok(())
}

fn write_sources(out: &mut String, sources: &[SourceStats]) -> fmt::Result {
    writeln!(out, "\n{:<24}{:>12}{:>14}{:>13}", "FROM", "RECEIVED", "SPEED", "CONNECTIONS")?;
    for source in sources {
        let name = source_label(source);
        let received = format_size(source.received_bytes);
        let speed = format!("{}/s", format_size(as_u64(source.bytes_per_second)));
        let open = source.connections.map_or_else(|| "-".to_owned(), |open| open.to_string());
        writeln!(out, "{name:<24}{received:>12}{speed:>14}{open:>13}")?;
    }
    Ok(())
}

fn write_requests(out: &mut String, snapshot: &Snapshot) -> fmt::Result {
    let Snapshot { connections, requests, .. } = snapshot;
    writeln!(
        out,
        "{} of {} connections active; requests: {}, {} of them retries; {} failed, {} cancelled, {} throttled by \
         the store",
        connections.active,
        connections.most,
        requests.total,
        requests.retries,
        requests.failed,
        requests.given_up,
        requests.throttled
    )?;

    if !snapshot.priorities.is_empty() {
        let describe = |counts: &PriorityCounts| {
            let PriorityCounts { priority, queued_blocks, begun_blocks } = counts;
            format!("{} {begun_blocks} + {queued_blocks}", printable(priority))
        };
        let priorities: Vec<_> = snapshot.priorities.iter().map(describe).collect();
        writeln!(out, "blocks started + queued, by priority: {}", priorities.join(", "))?;
    }
    Ok(())
}

fn write_peers(out: &mut String, peers: &PeerSharing) -> fmt::Result {
    let PeerSharing { members, quarantined, bytes, requests, same_name, .. } = peers;
    if !same_name.is_empty() {
        let addresses = printable(&same_name.join(", "));
        writeln!(
            out,
            "THE NODE AT {addresses} HAS THE NAME OF THIS ONE: give each its own --peers-node, or behind NAT --peers-advertise"
        )?;
    }

    // The owner of a block reads it from the store for all peers. If the owner fails, another node reads the block in
    // its place. A peer that has sent corrupt blocks is in quarantine, and no more blocks are taken from it.
    writeln!(
        out,
        "{members} peers, {quarantined} in quarantine; read from the store as owner {}, in place of owners {}, for other \
         reasons {}; sent to peers {}",
        format_size(bytes.owner),
        format_size(bytes.backup),
        format_size(bytes.fallback + bytes.no_peers + bytes.refetch),
        format_size(bytes.served)
    )?;
    writeln!(
        out,
        "requests to peers: {} to owners, {} to others; {} redirected, {} failed, {} wrong blocks",
        requests.owner, requests.holder, requests.redirected, requests.failed, requests.corrupt
    )
}

fn write_prefetch(out: &mut String, stats: PrefetchStats) -> fmt::Result {
    let total = stats.hits + stats.misses;
    if total == 0 {
        return Ok(());
    }

    let share = percent(stats.hits, total);
    writeln!(out, "first accesses to blocks: {share} of {total} found the block ready")
}

fn write_evictions(out: &mut String, stats: &EvictionStats) -> fmt::Result {
    let EvictionStats { expire_seconds, budget_bytes, memory_bytes, evictions, freed_bytes } = *stats;
    if let Some(memory) = memory_bytes {
        write!(out, "files take {} of memory", format_size(memory))?;
        if let Some(budget) = budget_bytes {
            write!(out, ", at most {}", format_size(budget))?;
        }
        if let Some(seconds) = expire_seconds {
            write!(out, ", evicted after {} without use", format_duration(as_f64(seconds)))?;
        }
        writeln!(out)?;
    }

    if evictions > 0 {
        writeln!(out, "{evictions} evictions have freed {}", format_size(freed_bytes))?;
    }
    Ok(())
}

fn write_readers(out: &mut String, snapshot: &Snapshot) -> fmt::Result {
    let readers = &snapshot.readers;
    if readers.held == 0 {
        // Only an agent knows that no reader waits. During a plain download, programs may wait uncounted for the file
        // locks in huggingface_hub's cache.
        if snapshot.agent.kind == LoaderKind::Agent {
            writeln!(out, "\nno reader waits")?;
        }
        return Ok(());
    }

    let longest = format_duration(readers.longest_hold_seconds);
    writeln!(out, "\nREADERS THAT WAIT: {}, the longest for {longest}", readers.held)?;

    for reader in readers.waiting.iter().take(MAX_READERS) {
        let program = printable(&reader.program);
        let file = printable(&reader.file);
        let seconds = format_duration(reader.seconds);
        let start = format_size(reader.start);
        let length = format_size(reader.end.saturating_sub(reader.start));
        writeln!(out, "  {program} ({}) for {seconds}: {file}, {length} at {start}", reader.pid)?;
    }
    Ok(())
}

/// Returns the files to list: all files if `lists_all_files` is set, and otherwise the incomplete files.
fn listed_files(snapshot: &Snapshot, lists_all_files: bool) -> impl Iterator<Item = &FileStatus> {
    snapshot.files.iter().filter(move |file| lists_all_files || file.state != LoadState::Complete)
}

fn write_files(
    out: &mut String,
    snapshot: &Snapshot,
    lists_all_files: bool,
    max_files: usize,
) -> fmt::Result {
    let files: Vec<_> = listed_files(snapshot, lists_all_files).collect();
    if files.is_empty() {
        return Ok(());
    }

    let shown = files.len().min(max_files);
    let longest_name = files.iter().take(shown).map(|file| file.name.chars().count()).max().unwrap_or(0);
    // The column is at least as wide as its heading, `FILE`, which has 4 characters.
    let width = longest_name.max(4);

    writeln!(out, "\n{:<width$}  {:>10}  READY", "FILE", "SIZE")?;
    for file in files.iter().take(shown) {
        write_file(out, file, width)?;
    }

    // Take the total from the counters, because `snapshot.files` may itself be truncated.
    let total = if lists_all_files {
        snapshot.files_total
    } else {
        snapshot.files_total.saturating_sub(snapshot.files_complete)
    };
    let hidden = total.saturating_sub(shown as u64);
    if hidden > 0 {
        writeln!(out, "and {hidden} more")?;
    }
    Ok(())
}

/// Writes one row of the table of files. `width` is the width of the name column.
fn write_file(out: &mut String, file: &FileStatus, width: usize) -> fmt::Result {
    // The number of characters of the bar that stand for the downloaded part of the file. `max(1)` avoids a division by
    // zero for an empty file.
    let filled = usize::try_from(file.ready * BAR_WIDTH as u64 / file.size.max(1)).unwrap_or(0);
    // The bar shows the downloaded part as `#`, and the rest as dots.
    let bar: String = (0..BAR_WIDTH).map(|at| if at < filled { '#' } else { '.' }).collect();
    let state = match file.state {
        LoadState::Complete => " complete",
        LoadState::Lost => " LOST: its readers get errors, see the log",
        LoadState::Evicted => " evicted: fetched again for the next reader",
        LoadState::Loading => "",
    };

    let name = printable(&file.name);
    let percent = percent(file.ready, file.size);
    writeln!(out, "{name:<width$}  {:>10}  {bar} {percent}{state}", format_size(file.size))
}

/// Names where bytes come from. The store has one row for each network interface (`nic`), and the other sources have no
/// interface.
fn source_label(source: &SourceStats) -> String {
    let paused_note = if source.up == Some(false) { " (paused)" } else { "" };
    match &source.nic {
        Some(nic) => format!("store by {nic}{paused_note}"),
        None if source.source == "copy" => "copy on a disk".to_owned(),
        None => "peers".to_owned(),
    }
}

fn format_size(bytes: u64) -> String {
    ossc_base::ByteSize(bytes).to_string()
}

fn percent(part: u64, total: u64) -> String {
    // A total of 0, such as an empty file, counts as 100 %.
    let percent = part.saturating_mul(100).checked_div(total).unwrap_or(100);
    format!("{percent} %")
}

/// Formats a duration as hours and minutes, as minutes and seconds, or as seconds alone, depending on its length.
fn format_duration(seconds: f64) -> String {
    let seconds = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).as_secs();
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds} s"),
        (0, minutes, seconds) => format!("{minutes} min {seconds} s"),
        (hours, minutes, _) => format!("{hours} h {minutes} min"),
    }
}

/// Size of a window in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowSize {
    /// Number of lines.
    pub rows: usize,
    /// Number of characters per line.
    pub columns: usize,
}

/// Formats the status as text that fits into the window.
///
/// If the text is too long, the list of files is shortened first, and then the last lines are dropped. Long lines are
/// truncated.
#[must_use]
pub fn text_for_window(snapshot: &Snapshot, lists_all_files: bool, size: WindowSize) -> String {
    // Leave one row for the cursor, which ends up on the line after the text.
    let rows = size.rows.saturating_sub(1).max(1);
    let file_limit = max_files(lists_all_files);
    let mut text = format_status(snapshot, lists_all_files, file_limit);

    let excess = text.lines().count().saturating_sub(rows);
    if excess > 0 {
        let listed = listed_files(snapshot, lists_all_files).count().min(file_limit);
        // Each file takes one line, so list `excess` fewer files. Omit one further file, to make room for the line "and
        // N more".
        text = format_status(snapshot, lists_all_files, listed.saturating_sub(excess + 1));
    }

    let truncate_line = |line: &str| line.chars().take(size.columns).chain(['\n']).collect::<String>();
    text.lines().take(rows).map(truncate_line).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::snapshot::{
        AgentInfo, BlockProgress, ByteProgress, Connections, DiskBottleneck, DisplacedFile, Readers,
        RefusedFile, RequestStats, ThroughputHistory, VERSION, WaitingReader,
    };
    use super::*;

    pub(in super::super) fn snapshot() -> Snapshot {
        let source = |nic: Option<&str>, bytes_per_second| SourceStats {
            source: if nic.is_some() { "oss" } else { "peer" }.to_owned(),
            nic: nic.map(str::to_owned),
            received_bytes: 3 << 30,
            bytes_per_second,
            connections: nic.map(|_| 4),
            up: nic.map(|_| true),
        };
        let file = |name: &str, state, ready| FileStatus {
            name: name.to_owned(),
            state,
            size: 4 << 30,
            ready,
            block_size: 16 << 20,
            blocks: String::new(),
        };
        let reader = WaitingReader {
            pid: 42,
            program: "llama\x1b[2J".to_owned(),
            file: "b".to_owned(),
            start: 0,
            end: 1 << 20,
            seconds: 61.5,
        };
        Snapshot {
            version: VERSION,
            agent: AgentInfo {
                kind: LoaderKind::Agent,
                version: "1".into(),
                pid: 7,
                started: String::new(),
                uptime_seconds: 3700.0,
            },
            source: "oss://b/m/".to_owned(),
            model_dir: "/m".to_owned(),
            state: LoadState::Loading,
            unpacking: false,
            gate: Some("pre-content".to_owned()),
            gate_broken: false,
            kernel_lock: None,
            bytes: ByteProgress { total: 8 << 30, ready: 5 << 30, at_start: 1 << 30 },
            blocks: BlockProgress::default(),
            files_complete: 1,
            files_evicted: 0,
            files_comparing: 0,
            files_unverified: 0,
            files_in_memory: 0,
            files_total: 2,
            displaced: vec![DisplacedFile { name: "a".to_owned(), what: "deleted".to_owned() }],
            refused: vec![RefusedFile { name: "b".to_owned(), why: "AccessDenied".to_owned() }],
            disk: Some(DiskBottleneck {
                bytes_per_second: 350 << 20,
                left_seconds: 900,
                in_memory_seconds: 60,
            }),
            others: vec!["old.index\n".to_owned()],
            eviction: EvictionStats::default(),
            warming: None,
            eta_seconds: Some(75.0),
            sources: vec![source(Some("eth0"), f64::from(1 << 30)), source(None, 0.0)],
            peers: Some(PeerSharing {
                members: 7,
                same_name: vec!["10.0.0.8:7600".to_owned()],
                ..PeerSharing::default()
            }),
            connections: Connections { active: 8, most: 16 },
            requests: RequestStats {
                total: 9,
                failed: 2,
                given_up: 1,
                retries: 1,
                throttled: 0,
                blocks_lost: 0,
            },
            readers: Readers {
                held: 1,
                longest_hold_seconds: 61.5,
                waiting: vec![reader],
                ..Readers::default()
            },
            priorities: [("demand", 3, 1), ("background", 40, 7)]
                .map(|(priority, begun_blocks, queued_blocks)| PriorityCounts {
                    priority: priority.to_owned(),
                    queued_blocks,
                    begun_blocks,
                })
                .to_vec(),
            prefetch: PrefetchStats { hits: 3, misses: 1 },
            history: ThroughputHistory::default(),
            files: vec![file("a", LoadState::Complete, 4 << 30), file("b", LoadState::Loading, 1 << 30)],
        }
    }

    #[test]
    fn shows_the_load_and_escapes_control_characters() {
        let text = text(&snapshot(), false);
        for words in [
            "loading: 5.0 GiB of 8.0 GiB (62 %), 1 of 2 files, time left: 1 min 15 s",
            "agent 1 (process 7), running for 1 h 1 min; gate: pre-content",
            "a WAS DELETED BY ANOTHER PROGRAM: start the agent again",
            "old.index? is not part of the model",
            "store by eth0",
            "1.0 GiB/s",
            "8 of 16 connections active; requests: 9, 1 of them retries; 2 failed, 1 cancelled",
            "THE NODE AT 10.0.0.8:7600 HAS THE NAME OF THIS ONE",
            "7 peers, 0 in quarantine; read from the store as owner 0 B",
            "blocks started + queued, by priority: demand 3 + 1, background 40 + 7",
            "75 % of 4 found the block ready",
            "READERS THAT WAIT: 1, the longest for 1 min 1 s",
            "llama?[2J (42) for 1 min 1 s: b, 1.0 MiB at 0 B",
            "b        4.0 GiB  ######.................. 25 %",
        ] {
            assert!(text.contains(words), "{words} is not in:\n{text}");
        }
        assert!(!text.contains("\na   "), "{text}");
        assert!(
            super::text(&snapshot(), true)
                .contains("a        4.0 GiB  ######################## 100 % complete")
        );
    }

    #[test]
    fn shows_evictions() {
        let mut snapshot = snapshot();
        snapshot.state = LoadState::Complete;
        (snapshot.files_evicted, snapshot.files[1].state, snapshot.files[1].ready) =
            (1, LoadState::Evicted, 0);
        snapshot.eviction = EvictionStats {
            expire_seconds: Some(120),
            budget_bytes: Some(6 << 30),
            memory_bytes: Some(4 << 30),
            evictions: 3,
            freed_bytes: 5 << 30,
        };
        let text = text(&snapshot, false);
        for words in [
            "complete: 1 of 2 files, 1 evicted, 8.0 GiB",
            "files take 4.0 GiB of memory, at most 6.0 GiB, evicted after 2 min 0 s without use",
            "3 evictions have freed 5.0 GiB",
            "0 % evicted: fetched again for the next reader",
        ] {
            assert!(text.contains(words), "{words} is not in:\n{text}");
        }
    }

    #[test]
    fn the_json_goes_there_and_back() {
        let there = serde_json::to_string(&snapshot()).unwrap();
        assert_eq!(serde_json::from_str::<Snapshot>(&there).unwrap(), snapshot());
    }

    #[test]
    fn the_text_fits_into_every_window() {
        let mut snapshot = snapshot();
        let file = snapshot.files[1].clone();
        snapshot.files = (0..30).map(|_| file.clone()).collect();
        (snapshot.files_total, snapshot.files_complete) = (30, 0);
        for (rows, columns) in [(24, 80), (40, 200), (1000, 80), (9, 30), (1, 1)] {
            for lists_all_files in [false, true] {
                let text = text_for_window(&snapshot, lists_all_files, WindowSize { rows, columns });
                assert!(text.lines().count() < rows.max(2), "{rows}: {text}");
                assert!(text.lines().all(|line| line.chars().count() <= columns), "{columns}: {text}");
            }
        }
        let text = text_for_window(&snapshot, false, WindowSize { rows: 40, columns: 200 });
        let shown = text.lines().filter(|line| line.starts_with("b   ")).count();
        assert!(shown > 0 && text.ends_with(&format!("and {} more\n", 30 - shown)), "{text}");
    }
}
