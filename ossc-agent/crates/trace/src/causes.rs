//! Describes what a program waited for, such as a mount, host, lock or process.
//!
//! The report of a trace divides a program's startup time into [rows](crate::rows). Below each row, the report lists
//! the *causes* of the waits, such as one particular host.

use serde::Serialize;

use super::rows::Row;

/// The kind of thing that a thread waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    /// Waiting for ossc, which runs as a child process. This counts as waiting for the model.
    Model,
    /// Reading from a local file system through the page cache.
    Read,
    /// Reading from a local file system with `O_DIRECT`.
    DirectRead,
    /// Reading from a FUSE mount or a network share.
    Mount,
    /// Writing to any file system.
    Write,
    /// Rereading pages that the kernel had evicted because of a memory limit.
    Memory,
    /// A TCP connection that is not established yet.
    Connect,
    /// The answer of a name server.
    Resolve,
    /// Data on an established connection.
    Transfer,
    /// A file lock.
    Lock,
    /// A lock file that seems to be left over: no process has it open, and it contains no pid of a live process.
    StaleLock,
    /// A call on a device file.
    Device,
    /// A child process, if the cause of the child's own wait is unknown.
    Child,
    /// A timer.
    Sleep,
}

impl Kind {
    /// The row that counts waits of this kind.
    pub(super) fn row(self) -> Row {
        match self {
            Self::Model => Row::Model,
            Self::Read | Self::DirectRead | Self::Mount | Self::Write => Row::Disk,
            Self::Memory => Row::Memory,
            Self::Connect | Self::Resolve | Self::Transfer => Row::Network,
            Self::Lock | Self::StaleLock => Row::Lock,
            Self::Device => Row::Device,
            Self::Child => Row::Child,
            Self::Sleep => Row::Sleep,
        }
    }
}

/// What a thread waits for at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Blocker {
    pub(super) kind: Kind,
    /// The mount, cgroup, host, lock file, device or process.
    pub(super) name: String,
    /// The file on a mount, or the holder of a lock.
    pub(super) detail: Option<String>,
    /// Whether this wait may merely result from another wait. A wait is indirect if the traced program itself holds the
    /// lock, or if the connection leads to the same machine.
    pub(super) is_indirect: bool,
}

impl Blocker {
    pub(super) fn new(kind: Kind, name: impl Into<String>) -> Self {
        Self { kind, name: name.into(), detail: None, is_indirect: false }
    }
}

/// The total of all waits for one thing during a program's startup.
///
/// The JSON output lists these totals under `causes` (docs/reference/trace.md).
#[derive(Debug, Clone, Serialize)]
pub(super) struct Cause {
    pub(super) row: Row,
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The file or the holder that accounts for the most time.
    pub(super) detail: Option<String>,
    /// The number of different files or holders.
    pub(super) details: usize,
    pub(super) waited_ns: u64,
    /// The longest uninterrupted wait for this cause, as far as the samples show.
    #[serde(skip)]
    pub(super) longest_ns: u64,
    #[serde(skip)]
    pub(super) is_indirect: bool,
}

impl Cause {
    /// The label that is shown to users, below the label of the row.
    pub(super) fn label(&self) -> String {
        let name = &self.name;
        let label = match self.kind {
            Kind::Read => format!("reading from {name}"),
            Kind::DirectRead => format!("reading with O_DIRECT from {name}"),
            Kind::Mount => format!("the mount {name}"),
            Kind::Write => format!("writing to {name}"),
            Kind::Memory => format!("rereading what was evicted under {name}"),
            Kind::Connect => format!("connecting to {name}"),
            Kind::Resolve => format!("resolving {name}"),
            Kind::Transfer => format!("the connection to {name}"),
            Kind::StaleLock => format!("{name}, which no process has open"),
            Kind::Sleep => format!("in {name}"),
            Kind::Model | Kind::Lock | Kind::Device | Kind::Child => name.clone(),
        };

        let Some(detail) = &self.detail else { return label };
        let separator = if self.kind == Kind::Lock { ", held by" } else { ":" };
        match self.details {
            0 | 1 => format!("{label}{separator} {detail}"),
            count => format!("{label}{separator} {detail} and {} more", count - 1),
        }
    }
}
