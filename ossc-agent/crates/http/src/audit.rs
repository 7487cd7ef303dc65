//! Audit log with one JSON line for each request that is sent.
//!
//! A separate thread writes the lines. The task that finishes a request puts its line into a bounded queue and
//! continues. If the queue is full, the line is dropped, and the next line that is written reports the number of
//! dropped lines.
//!
//! The module `request_observer` adds the lines for requests to the store. The crate `peer` adds the lines for requests
//! to peers. docs/reference/monitoring.md describes the fields.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use serde::Serialize;

use ossc_base::{ByteRange, Priority, error_chain, ignore_poison, lock};
use ossc_sys::log_file::LogFile;
use ossc_sys::privileges;

/// Maximum number of lines that wait to be written. Even the fastest downloads need a few seconds to fill the queue.
/// A full queue takes a few MiB of memory.
const QUEUE_CAPACITY: usize = 8192;
/// Maximum number of lines in one write to the file.
const BATCH_RECORDS: usize = 128;

/// One request and its outcome. A record never contains the request's headers or its query string.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct AuditRecord {
    /// Start of the request: RFC 3339, UTC, milliseconds.
    pub time: String,
    /// The purpose of the request: `get`, `head`, `list`, `credentials`, `probe` or `peer`.
    pub operation: &'static str,
    /// Name of the peer, if the request went to another node instead of the store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// What was requested: the key of an object, the prefix of a listing, or the path or action of a request for
    /// credentials.
    pub key: String,
    /// The requested bytes, in the format of the `Range` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<String>,
    /// The network interface of the connection, as the configuration names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nic: Option<String>,
    /// Local address and port of the connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local: Option<String>,
    /// HTTP status, if there was a response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The id that the store gave the request, for example in `x-oss-request-id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Received bytes of the response body.
    pub bytes: u64,
    /// Time from the start to the last byte or the error.
    pub(super) duration_ms: f64,
    /// The name of the request's priority, such as `demand` if a process is blocked until the range arrives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lane: Option<&'static str>,
    /// Number of the attempt, starting at 1.
    pub attempt: u32,
    /// The `Code` in the store's error response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl AuditRecord {
    /// Record of a request that starts now.
    pub(crate) fn new(operation: &'static str, key: &str, range: Option<ByteRange>, attempt: u32) -> Self {
        let time = match Timestamp::try_from(SystemTime::now()) {
            Ok(now) => format!("{now:.3}"),
            Err(_) => String::new(),
        };

        Self {
            time,
            operation,
            key: key.to_owned(),
            range: range.map(|range| format!("bytes={}-{}", range.start(), range.end().saturating_sub(1))),
            attempt,
            ..Self::default()
        }
    }

    /// Records the response head.
    pub(crate) fn on_response(&mut self, status: u16) {
        self.status = Some(status);
        self.error = (status >= 400).then(|| format!("status {status}"));
    }

    /// Completes the record. `duration` is the time until the whole response arrived or an error occurred. It is `None`
    /// if the request was dropped before either happened.
    pub(crate) fn finish(&mut self, duration: Option<Duration>, started_at: Instant) {
        if duration.is_none() {
            self.error = Some("given up before its end".to_owned());
        }

        let duration = duration.unwrap_or_else(|| started_at.elapsed());
        // Only a `u32` converts to `f64` without loss. The duration is therefore capped at about 71 minutes.
        let micros = u32::try_from(duration.as_micros()).unwrap_or(u32::MAX);
        self.duration_ms = f64::from(micros) / 1000.0;
    }
}

/// A line as it is written to the file.
#[derive(Serialize)]
struct SerializedRecord<'a> {
    #[serde(flatten)]
    line: &'a AuditRecord,
    /// Number of lines that were dropped before this line, because the queue was full or a write failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
}

/// The audit log of this process. Clones write to the same log.
#[derive(Debug, Clone)]
pub struct AuditLog(Arc<Queue>);

#[derive(Debug)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
    capacity: usize,
}

#[derive(Debug, Default)]
struct State {
    lines: VecDeque<AuditRecord>,
    /// Number of dropped lines that the file does not report yet.
    dropped: u64,
    /// Whether the writer thread has taken lines from the queue that are not in the file yet.
    is_writing: bool,
    is_closed: bool,
}

impl AuditLog {
    /// Starts the thread that writes to `file`.
    ///
    /// # Errors
    /// When the kernel refuses a thread.
    pub fn start(file: Arc<LogFile>) -> std::io::Result<Self> {
        let audit = Self::with_capacity(QUEUE_CAPACITY);
        let queue = Arc::clone(&audit.0);
        // The thread writes batches until the log is closed.
        privileges::spawn("ossc-audit", privileges::NONE, move || {
            loop {
                let is_open = queue.write_batch(&file);
                if !is_open {
                    break;
                }
            }
        })?;
        Ok(audit)
    }

    fn with_capacity(capacity: usize) -> Self {
        Self(Arc::new(Queue { state: Mutex::default(), changed: Condvar::new(), capacity }))
    }

    /// Queues a line to be written. Never waits for the disk.
    pub(crate) fn enqueue(&self, line: AuditRecord) {
        let mut state = lock(&self.0.state);
        if state.lines.len() >= self.0.capacity {
            state.dropped += 1;
            return;
        }

        state.lines.push_back(line);
        // A writer thread that is busy checks the queue when it has finished, and needs no notification.
        if !state.is_writing {
            self.0.changed.notify_all();
        }
    }

    /// Stops the writer thread, and waits at most `limit` until all lines are in the file.
    ///
    /// The wait is limited because a disk that hangs must not delay the agent's exit. The agent calls this function
    /// after its last request.
    pub fn shutdown(&self, limit: Duration) {
        let mut state = lock(&self.0.state);
        state.is_closed = true;
        self.0.changed.notify_all();

        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        let (state, wait) = ignore_poison(self.0.changed.wait_timeout_while(state, limit, is_busy));
        if wait.timed_out() {
            tracing::warn!(
                event = "audit_flush_timed_out",
                lines = state.lines.len(),
                "the audit log was not written in time; its last lines are missing"
            );
        } else if state.dropped > 0 {
            tracing::warn!(
                event = "audit_lines_dropped",
                lines = state.dropped,
                "lines are missing at the end of the audit log; its disk was too slow or failed"
            );
        }
    }

    /// Starts the record of a request that asks the node `peer` for a range of an object.
    ///
    /// `attempt` is the number of this request among the requests for the range, from 1. `is_urgent` means that a
    /// process is blocked until the range arrives.
    #[must_use]
    pub fn start_peer_request(
        &self,
        peer: &str,
        key: &str,
        range: ByteRange,
        is_urgent: bool,
        attempt: u32,
    ) -> PeerRequest {
        let record = AuditRecord {
            peer: Some(peer.to_owned()),
            lane: is_urgent.then(|| Priority::Demand.name()),
            ..AuditRecord::new("peer", key, Some(range), attempt)
        };
        PeerRequest { audit: self.clone(), record, started_at: Instant::now(), duration: None }
    }
}

impl Queue {
    /// Waits for lines and writes them. Returns false if the log is closed and all lines are written.
    fn write_batch(&self, file: &LogFile) -> bool {
        let mut state = lock(&self.state);
        while state.lines.is_empty() {
            if state.is_closed {
                return false;
            }
            state = ignore_poison(self.changed.wait(state));
        }

        let mut lines = std::mem::take(&mut state.lines);
        let dropped = std::mem::take(&mut state.dropped);
        state.is_writing = true;
        drop(state);

        let lost = append_lines(file, lines.make_contiguous(), dropped);

        let mut state = lock(&self.state);
        state.dropped += lost;
        state.is_writing = false;
        self.changed.notify_all();
        true
    }
}

/// Appends `lines` to the file in batches. `lost` is the number of lines that were dropped before them.
///
/// Returns the number of lost lines that are not mentioned in the file yet. The next line that is written reports
/// them.
fn append_lines(file: &LogFile, lines: &[AuditRecord], mut lost: u64) -> u64 {
    for batch in lines.chunks(BATCH_RECORDS) {
        match file.append(&to_json_lines(batch, lost)) {
            Ok(()) => lost = 0,
            Err(error) => {
                // Do not repeat the error while lines are being lost.
                if lost == 0 {
                    tracing::error!(
                        event = "audit_write_failed",
                        path = %file.path().display(),
                        %error,
                        "cannot write to the audit log; dropping its lines until the file can be written"
                    );
                }
                lost += batch.len() as u64;
            }
        }
    }
    lost
}

/// Serializes the lines for the file. The first line reports the number of lines that were dropped before it.
fn to_json_lines(lines: &[AuditRecord], lost: u64) -> Vec<u8> {
    let mut text = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let line_start = text.len();
        let lost = if index == 0 && lost > 0 { Some(lost) } else { None };

        match serde_json::to_writer(&mut text, &SerializedRecord { line, lost }) {
            Ok(()) => text.push(b'\n'),
            // This cannot happen, because every key of a line is a string.
            Err(error) => {
                tracing::error!(
                    event = "audit_line_invalid",
                    %error,
                    "cannot serialize a line of the audit log; the line is dropped"
                );
                text.truncate(line_start);
            }
        }
    }
    text
}

/// A request to a peer that is in progress. Dropping this value queues the request's line for the log.
#[derive(Debug)]
pub struct PeerRequest {
    audit: AuditLog,
    record: AuditRecord,
    started_at: Instant,
    /// Time until the whole response arrived or an error occurred. `None` while the request is running.
    duration: Option<Duration>,
}

impl PeerRequest {
    /// Records the response head.
    pub fn on_response(&mut self, status: u16) {
        self.record.on_response(status);
    }

    /// Counts received bytes of the block.
    pub fn on_bytes(&mut self, bytes: u64) {
        self.record.bytes += bytes;
    }

    /// Ends the request. The caller passes an error if the response is incomplete.
    pub fn finish(&mut self, error: Option<&dyn std::error::Error>) {
        self.duration.get_or_insert_with(|| self.started_at.elapsed());
        if let Some(error) = error {
            self.record.error = Some(error_chain(error));
        }
    }
}

impl Drop for PeerRequest {
    fn drop(&mut self) {
        self.record.finish(self.duration, self.started_at);
        self.audit.enqueue(self.record.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(key: &str) -> AuditRecord {
        AuditRecord::new("get", key, None, 1)
    }

    #[test]
    fn audit_log_reports_dropped_records_in_the_next_line() {
        let dir = tempfile::tempdir().unwrap();
        let file = LogFile::open(&dir.path().join("audit")).unwrap();
        // The writer thread is not running.
        let audit = AuditLog::with_capacity(2);
        (0..5).for_each(|nth| audit.enqueue(line(&format!("before {nth}"))));
        assert!(audit.0.write_batch(&file));
        audit.enqueue(line("after\n"));
        assert!(audit.0.write_batch(&file));
        audit.shutdown(Duration::ZERO);
        assert!(!audit.0.write_batch(&file));
        let text = std::fs::read_to_string(file.path()).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let keys: Vec<_> = lines.iter().map(|line| line["key"].as_str().unwrap()).collect();
        assert_eq!(keys, ["before 0", "before 1", "after\n"]);
        let lost: Vec<_> = lines.iter().map(|line| line["lost"].as_u64()).collect();
        assert_eq!(lost, [Some(3), None, None]);
        assert!(lines[0].get("error").is_none());
    }

    #[test]
    fn audit_log_shutdown_flushes_queued_records() {
        let dir = tempfile::tempdir().unwrap();
        let file = Arc::new(LogFile::open(&dir.path().join("audit")).unwrap());
        let audit = AuditLog::start(Arc::clone(&file)).unwrap();
        (0..1000).for_each(|nth| audit.enqueue(line(&nth.to_string())));
        audit.shutdown(Duration::from_secs(60));
        assert_eq!(std::fs::read_to_string(file.path()).unwrap().lines().count(), 1000);
    }

    #[test]
    fn audit_record_has_peer_range_and_outcome() {
        let audit = AuditLog::with_capacity(8);
        let ask = || audit.start_peer_request("n7", "m/a", ByteRange::new(4, 8), true, 2);
        let mut whole = ask();
        whole.on_response(200);
        whole.on_bytes(3);
        whole.on_bytes(1);
        whole.finish(None);
        drop(whole);
        let mut busy = ask();
        busy.on_response(503);
        busy.finish(None);
        drop(busy);
        let mut broken = ask();
        broken.finish(Some(&std::io::Error::other("cut")));
        drop(broken);
        drop(ask());
        let lines = lock(&audit.0.state).lines.clone();
        let ends: Vec<_> =
            lines.iter().map(|line| (line.status, line.bytes, line.error.as_deref())).collect();
        let given_up = "given up before its end";
        let wanted = [
            (Some(200), 4, None),
            (Some(503), 0, Some("status 503")),
            (None, 0, Some("cut")),
            (None, 0, Some(given_up)),
        ];
        assert_eq!(ends, wanted);
        for line in &lines {
            assert_eq!(
                (line.operation, line.peer.as_deref(), line.key.as_str()),
                ("peer", Some("n7"), "m/a")
            );
            assert_eq!(
                (line.range.as_deref(), line.lane, line.attempt),
                (Some("bytes=4-7"), Some("demand"), 2)
            );
        }
    }
}
