//! Describes where a program's startup time went, for the report of `ossc-agent trace`.
//!
//! A *start* is the time from the launch of a program until the program is ready. The report divides this time into
//! categories, such as waiting for the disk. Each category is a [`Row`]. Below a row, the report shows the row's
//! largest *parts*, which are shares with a known cause. For example, Python's imports are a part of the computing
//! time.
//!
//! [`Start`] is also written as the JSON record `start` (docs/reference/trace.md). Durations are in nanoseconds. Points
//! in time are in nanoseconds since the trace began.

use std::cmp::Reverse;

use serde::Serialize;

use super::evidence::Cause;
use super::rows::{Interval, Row, Times};
use super::samples::{ThreadWait, Usage};

/// A row with less time than this would print as 0.00 s, and is omitted. The rows of [`Row::MEASURED`] are always
/// shown.
const SHOWN_MIN_NS: u64 = 5_000_000;
/// Maximum number of parts that are shown below a row.
const PARTS_MAX: usize = 3;
/// The shortest of the waits that are shown besides the rows, and their maximum number.
const OTHER_WAIT_MIN_NS: u64 = 100_000_000;
const OTHER_WAITS_MAX: usize = 6;

/// A process of the program.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Process {
    pub(super) pid: u32,
    /// The most recent name of the process, as ps(1) shows it.
    pub(super) name: String,
    /// Whether the process is one of ossc's own helpers.
    #[serde(skip)]
    pub(super) is_ossc: bool,
    pub(super) begin_ns: u64,
    pub(super) duration_ns: u64,
    /// In the end, the rows for computing and for waiting for a CPU are sums over all threads.
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// The intervals in which the process was not idle.
    pub(super) intervals: Vec<Interval>,
    pub(super) usage: Option<Usage>,
}

impl Process {
    /// Replaces the elapsed time in the rows of the CPU by the sum over all threads, as the kernel counts it.
    pub(super) fn sum_threads(&mut self) {
        for row in [Row::Processor, Row::BeforeWeights, Row::Afterwards] {
            self.times[row] = self.intervals.iter().map(|interval| interval.thread_times[row]).sum();
        }
    }
}

/// A long wait of one thread.
#[derive(Debug, Clone, Serialize)]
pub(super) struct LongWait {
    #[serde(flatten)]
    pub(super) wait: ThreadWait,
    pub(super) duration_ns: u64,
}

/// How much of the computing time Python spent on loading modules.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Python {
    /// The time spent on imports, not including `compiling_ns`.
    pub(super) imports_ns: u64,
    /// The time spent on modules for which no bytecode was cached.
    pub(super) compiling_ns: u64,
}

/// The reason why a start ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// The program listens on a port. In addition, either its HTTP health check succeeded, or it did no further work
    /// after it began to listen.
    Listens,
    /// The program listened, continued to work, and then became idle.
    Idle,
    /// The command of `--ready` succeeded.
    Command,
    /// The program exited.
    Exited,
    /// The trace ended before the program was ready.
    Stopped,
}

/// What is known about a program as a server.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Server {
    pub(super) port: Option<u16>,
    /// When the program began to listen. It is set only if the program seemed ready, but no health check confirmed
    /// that.
    pub(super) listens_ns: Option<u64>,
    /// The HTTP path of the health check that confirmed that the program is ready.
    pub(super) health_route: Option<&'static str>,
}

/// Where the time of a start went.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Start {
    pub(super) begin_ns: u64,
    pub(super) duration_ns: u64,
    pub(super) end: End,
    #[serde(flatten)]
    pub(super) server: Server,
    /// When the program first accessed the model's weights.
    pub(super) weights_ns: Option<u64>,
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// Python's time for loading modules: element 0 before the first access to weights, and element 1 after it.
    pub(super) python: [Python; 2],
    /// The intervals in which the program was not idle.
    pub(super) intervals: Vec<Interval>,
    /// The program's processes, in the order in which they began.
    pub(super) processes: Vec<Process>,
    /// Those that delayed the start the most come first.
    pub(super) causes: Vec<Cause>,
    /// The longest first.
    pub(super) thread_waits: Vec<LongWait>,
    /// Whether the page cache could have held the files that the program read.
    #[serde(skip)]
    pub(super) has_room_for_cache: bool,
}

impl Start {
    /// Returns the first sentence of the report, which says how long the start took and why it counts as ended.
    pub(super) fn headline(&self) -> String {
        let time = seconds(self.duration_ns);
        let port = match self.server.port {
            Some(port) if port > 0 => format!("port {port}"),
            _ => "a port".into(),
        };
        let listens_after = self.server.listens_ns.map(|at_ns| seconds(at_ns.saturating_sub(self.begin_ns)));

        match (self.end, self.server.health_route, listens_after) {
            (End::Listens, Some(_), _) => {
                format!("Ready after {time}: it listens on {port}, and its health check succeeds.")
            }
            (End::Listens, None, _) => format!("Ready after {time} (unconfirmed): it listens on {port}."),
            (End::Idle, ..) => {
                format!("Ready after {time} (unconfirmed): it listens on {port}, and has been idle since.")
            }
            (End::Command, ..) => format!("Ready after {time}: the command of --ready succeeds."),
            (End::Exited, ..) => format!("Ended after {time}."),
            (End::Stopped, _, Some(listens_after)) => {
                format!(
                    "Listens on {port} after {listens_after}, and was not idle when the trace ended after {time}."
                )
            }
            (End::Stopped, _, None) => format!("Not ready after {time}, when the trace ended."),
        }
    }

    /// Returns the lines of the table of times, each as its row, its label and its time.
    ///
    /// The line of a row is followed by lines for its largest parts, which have `None` in place of a row. Parts of at
    /// most 1 % of the start are left out.
    pub(super) fn lines(&self) -> Vec<(Option<Row>, String, u64)> {
        let mut lines = Vec::new();
        for row in Row::ALL {
            if !Row::MEASURED.contains(&row) && self.times[row] < SHOWN_MIN_NS {
                continue;
            }
            lines.push((Some(row), row.label().to_owned(), self.times[row]));

            let parts = self.parts(row).into_iter().filter(|(_, ns)| *ns > self.duration_ns / 100);
            lines.extend(parts.take(PARTS_MAX).map(|(label, ns)| (None, label, ns)));
        }
        lines
    }

    /// Returns the label and the duration of the long waits that the rows do not show, or show only a small part of.
    ///
    /// Waits with an object come first, because most threads of an idle pool wait at a futex.
    pub(super) fn other_waits(&self) -> Vec<(String, u64)> {
        let shown: Vec<_> = self.lines().into_iter().map(|(_, label, _)| label).collect();
        let is_shown =
            |cause: &Cause| cause.waited_ns >= cause.lasted_ns / 2 && shown.contains(&cause.label());
        let is_long = |cause: &Cause| cause.lasted_ns >= OTHER_WAIT_MIN_NS.max(self.duration_ns / 20);

        let mut others: Vec<_> =
            self.causes.iter().filter(|cause| is_long(cause) && !is_shown(cause)).collect();
        others.retain(|cause| ![Row::Processor, Row::Child].contains(&cause.row));
        others
            .sort_by_key(|cause| (cause.row >= Row::Sleep, cause.row == Row::Idle, Reverse(cause.lasted_ns)));
        others.iter().take(OTHER_WAITS_MAX).map(|cause| (cause.label(), cause.lasted_ns)).collect()
    }

    /// Returns the label and the time of each known part of a row, with the largest part first.
    fn parts(&self, row: Row) -> Vec<(String, u64)> {
        let causes = self.causes.iter().filter(|cause| cause.row == row);
        let mut parts: Vec<_> = causes.map(|cause| (cause.label(), cause.waited_ns)).collect();

        // These two rows are the computing time before and after the first access to weights.
        if let Row::BeforeWeights | Row::Afterwards = row {
            let [before_weights, afterwards] = self.python;
            let python = if row == Row::Afterwards { afterwards } else { before_weights };
            parts.push(("Python's imports".to_owned(), python.imports_ns));
            parts.push(("imports without bytecode".to_owned(), python.compiling_ns));
        }

        parts.sort_by_key(|(_, ns)| Reverse(*ns));
        parts
    }
}

/// A time in seconds, with its unit.
pub(super) fn seconds(ns: u64) -> String {
    format!("{:.2} s", ns as f64 / 1e9)
}
