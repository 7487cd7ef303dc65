//! The explanation of a start, and the advice that follows from it. Its fields are those of a `start` record
//! (docs/reference/trace.md). Times are nanoseconds, and moments count from the start of the trace.

use std::cmp::Reverse;
use std::ops::{Index, IndexMut};

use serde::{Serialize, Serializer};

/// Advice is given only for a cause that takes at least this long, and at least a twentieth of the start.
const ADVICE_MIN_NS: u64 = 100_000_000;

/// What the time of a start went to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Row {
    Model,
    Disk,
    Processor,
    BeforeWeights,
    Afterwards,
    Idle,
}

impl Row {
    pub(super) const ALL: [Self; 6] =
        [Self::Model, Self::Disk, Self::Processor, Self::BeforeWeights, Self::Afterwards, Self::Idle];

    /// The label that is shown to users.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Model => "waiting for the model",
            Self::Disk => "waiting for the disk",
            Self::Processor => "waiting for a processor",
            Self::BeforeWeights => "computing before the weights",
            Self::Afterwards => "computing afterwards",
            Self::Idle => "idle",
        }
    }
}

/// Nanoseconds of each [`Row`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Times([u64; 6]);

impl Times {
    pub(super) fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The times of these intervals, where the rest of `duration_ns` is idle.
    pub(super) fn sum(intervals: &[Interval], duration_ns: u64) -> Self {
        let mut sum = Self(Row::ALL.map(|row| intervals.iter().map(|interval| interval.times[row]).sum()));
        sum[Row::Idle] += duration_ns.saturating_sub(sum.total());
        sum
    }
}

impl Index<Row> for Times {
    type Output = u64;

    fn index(&self, row: Row) -> &u64 {
        &self.0[row as usize]
    }
}

impl IndexMut<Row> for Times {
    fn index_mut(&mut self, row: Row) -> &mut u64 {
        &mut self.0[row as usize]
    }
}

impl Serialize for Times {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(Row::ALL.iter().zip(self.0).filter(|(_, ns)| *ns > 0))
    }
}

/// A short part of a start. It lasts as long as its times together.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Interval {
    pub(super) begin_ns: u64,
    #[serde(rename = "rows_ns")]
    pub(super) times: Times,
}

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
}

/// What would shorten a start.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Advice {
    /// A row, or `bytecode`.
    pub(super) cause: &'static str,
    /// The time that it concerns.
    pub(super) concerns_ns: u64,
    pub(super) text: &'static str,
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

    /// Label and time of each row, and of Python's parts below their rows, which have no [`Row`].
    pub(super) fn lines(&self) -> Vec<(Option<Row>, &'static str, u64)> {
        let mut lines = Vec::new();
        for row in Row::ALL {
            lines.push((Some(row), row.label(), self.times[row]));

            if let Row::BeforeWeights | Row::Afterwards = row {
                let Python { imports_ns, compiling_ns } = self.python[usize::from(row == Row::Afterwards)];
                let parts =
                    [(None, "Python's imports", imports_ns), (None, "compiling bytecode", compiling_ns)];
                lines.extend(parts.into_iter().filter(|(.., ns)| *ns > self.duration_ns / 100));
            }
        }
        lines
    }

    /// At most two pieces of advice, the more valuable one first.
    pub(super) fn advice(&self) -> Vec<Advice> {
        let compiling_ns = self.python.iter().map(|python| python.compiling_ns).sum();
        let all = [
            (
                "model",
                self.times[Row::Model],
                "Load the model before the start (`ossc-agent download`), or faster (`ossc-agent doctor`).",
            ),
            (
                "disk",
                self.times[Row::Disk],
                "Keep the files in the page cache (`ossc-agent warm`), or read ahead with `ossc-agent run`.",
            ),
            (
                "processor",
                self.times[Row::Processor],
                "Raise the program's CPU limit, or stop other work on its processors.",
            ),
            (
                "bytecode",
                compiling_ns,
                "Python lacks bytecode: run `python -m compileall` on its packages, as in the image's build.",
            ),
            (
                "idle",
                self.times[Row::Idle],
                "No thread worked: look for a sleep, a timeout, or a download that `ossc-agent run` could do.",
            ),
        ];

        let mut advice = all.map(|(cause, concerns_ns, text)| Advice { cause, concerns_ns, text }).to_vec();
        advice.retain(|advice| advice.concerns_ns >= ADVICE_MIN_NS.max(self.duration_ns / 20));
        advice.sort_by_key(|advice| Reverse(advice.concerns_ns));
        advice.truncate(2);
        advice
    }
}

/// A time in seconds, with its unit.
pub(super) fn seconds(ns: u64) -> String {
    format!("{:.2} s", ns as f64 / 1e9)
}
