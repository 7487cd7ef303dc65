//! The explanation of a start.
//!
//! Its fields are those of a `start` record (docs/reference/trace.md). Times are nanoseconds, and moments count
//! from the start of the trace.

use serde::Serialize;

use super::causes::Cause;
use super::rows::{Interval, Row, Times};
use ossc_base::text::escape_control;

/// A row that is split off from another one is shown only if it rounds to at least 0.01 s.
const SHOWN_MIN_NS: u64 = 5_000_000;
/// Maximum number of parts that are shown below a row.
const PARTS_MAX: usize = 3;

/// A process of the program.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Process {
    pub(super) pid: u32,
    /// Its last name, as ps(1) shows it.
    pub(super) name: String,
    #[serde(skip)]
    pub(super) is_ossc: bool,
    pub(super) begin_ns: u64,
    pub(super) duration_ns: u64,
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// The intervals in which it was not idle.
    pub(super) intervals: Vec<Interval>,
}

/// Many short processes with the same name.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Program {
    pub(super) name: String,
    pub(super) pids: Vec<u32>,
    /// When the first of them began.
    pub(super) begin_ns: u64,
    /// The sums of their rows.
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// Their part of the start's rows of computing.
    #[serde(rename = "share_ns")]
    pub(super) share_of_start: Times,
}

/// The time that Python's module loading takes within a row of computing.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Python {
    /// Imports, without the compiling.
    pub(super) imports_ns: u64,
    /// Compiling of modules that have no bytecode.
    pub(super) compiling_ns: u64,
}

/// How long all threads together waited for one tensor, or for a file as a whole.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Wait {
    pub(super) row: Row,
    /// The short name of the file.
    pub(super) name: String,
    pub(super) tensor: Option<String>,
    pub(super) waited_ns: u64,
}

/// The reason why a start ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// The program listens, and its health route succeeded, or listening was the last step of its start.
    Listens,
    /// The program listened, continued to work, and then became idle.
    Idle,
    /// The command of `--ready` succeeded.
    Command,
    /// The program exited.
    Exited,
    /// The trace ended first.
    Stopped,
}

/// What is known about a program as a server.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Server {
    pub(super) port: Option<u16>,
    /// When it began to listen, if it seemed ready afterwards and no health route has confirmed that.
    pub(super) listens_ns: Option<u64>,
    /// The route that has confirmed that it is ready.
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
    /// The first access to weights.
    pub(super) weights_ns: Option<u64>,
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
    /// Before the first access to weights, and afterwards.
    pub(super) python: [Python; 2],
    /// The intervals in which the program was not idle.
    pub(super) intervals: Vec<Interval>,
    /// In the order in which they began.
    pub(super) processes: Vec<Process>,
    /// The longest first.
    pub(super) waits: Vec<Wait>,
    /// The longest first.
    pub(super) causes: Vec<Cause>,
    /// The busiest first.
    pub(super) programs: Vec<Program>,
    /// Whether the page cache could have held the files that the program read.
    #[serde(skip)]
    pub(super) has_room_for_cache: bool,
}

impl Start {
    /// The first sentence: how long the start took, and how its end is known.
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

    /// Label and time of each row, followed by its largest parts, which have no [`Row`].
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

    /// Label and time of each known part of a row.
    fn parts(&self, row: Row) -> Vec<(String, u64)> {
        let causes = self.causes.iter().filter(|cause| cause.row == row);
        let mut parts: Vec<_> = causes.map(|cause| (cause.label(), cause.waited_ns)).collect();

        if let Row::BeforeWeights | Row::Afterwards = row {
            let python = self.python[usize::from(row == Row::Afterwards)];
            parts.push(("Python's imports".to_owned(), python.imports_ns));
            parts.push(("compiling bytecode".to_owned(), python.compiling_ns));

            for program in &self.programs {
                let label = format!("{} runs of {}", program.pids.len(), escape_control(&program.name));
                parts.push((label, program.share_of_start[row]));
            }
        }

        parts.sort_by_key(|(_, ns)| std::cmp::Reverse(*ns));
        parts
    }
}

/// A time in seconds, with its unit.
pub(super) fn seconds(ns: u64) -> String {
    format!("{:.2} s", ns as f64 / 1e9)
}
