//! Counts and lists the held readers, for status and metrics.
//!
//! The gate reports every hold and release here. A download without privileges has no gate. It uses the same types for
//! the programs that wait in ossc's preloaded library.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ossc_base::{ByteRange, FileId, lock};
use ossc_telemetry::metrics::{Histogram, duration_histogram};

/// Counter values at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GateStats {
    /// Readers that are held now.
    pub held: u64,
    /// Total number of readers that had to wait.
    pub held_total: u64,
    /// Total number of calls that were denied.
    pub denied_total: u64,
    /// Whether the gate stopped reading events after an error. Readers then wait until the agent exits.
    pub broken: bool,
}

/// A held reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitingReader {
    /// Process id in the agent's pid namespace.
    pub pid: u32,
    /// The file that the reader waits for. A reader inherited from an earlier agent may be reading a different file.
    pub file: FileId,
    /// The bytes that the reader waits for.
    pub range: ByteRange,
    /// Start of the wait.
    pub since: Instant,
}

/// Live metrics of the gate. They remain readable after the gate is dropped.
#[derive(Debug, Clone)]
pub struct GateMetrics {
    /// The counters and the list. The gate locks them only when it holds or answers a reader, not for every read.
    state: Arc<Mutex<State>>,
    hold_times: Histogram,
}

#[derive(Debug, Default)]
struct State {
    stats: GateStats,
    /// Held readers by id, in order of arrival.
    waiting: BTreeMap<u64, WaitingReader>,
}

impl Default for GateMetrics {
    fn default() -> Self {
        Self { state: Arc::default(), hold_times: duration_histogram() }
    }
}

impl GateMetrics {
    /// Current values of the counters.
    #[must_use]
    pub fn snapshot(&self) -> GateStats {
        let state = lock(&self.state);
        GateStats { held: state.waiting.len() as u64, ..state.stats }
    }

    /// At most `limit` readers that are held now, longest wait first.
    #[must_use]
    pub fn waiting(&self, limit: usize) -> Vec<WaitingReader> {
        lock(&self.state).waiting.values().take(limit).copied().collect()
    }

    /// How long readers were held, in seconds.
    #[must_use]
    pub fn hold_times(&self) -> Histogram {
        self.hold_times.clone()
    }

    /// The ids of the processes in which a reader is held now.
    pub(super) fn pids(&self) -> BTreeSet<u32> {
        lock(&self.state).waiting.values().map(|reader| reader.pid).collect()
    }

    /// Counts a held reader, and returns the id for `on_released`.
    #[must_use]
    pub fn on_held(&self, reader: WaitingReader) -> u64 {
        let mut state = lock(&self.state);
        // The running total serves as the id, so the ids are unique and follow the order of arrival.
        let id = state.stats.held_total;
        state.stats.held_total += 1;
        state.waiting.insert(id, reader);
        id
    }

    /// Removes a reader from the list, and records how long it has waited. `id` is the result of `on_held`.
    pub fn on_released(&self, id: u64, wait: Duration) {
        lock(&self.state).waiting.remove(&id);
        self.hold_times.observe(wait.as_secs_f64());
    }

    /// Counts a call that was denied.
    pub fn on_denied(&self) {
        lock(&self.state).stats.denied_total += 1;
    }

    pub(super) fn on_broken(&self) {
        lock(&self.state).stats.broken = true;
    }
}
