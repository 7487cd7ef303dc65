//! The threads that the lines of a trace refer to. The recorder collects them, and the formats print their names.

use std::collections::BTreeMap;

/// A thread that was seen.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(super) struct Thread {
    pub(super) pid: u32,
    pub(super) tid: u32,
    /// Name of the process, as ps(1) shows it; empty if the process had already exited.
    pub(super) process: String,
    /// Name of the thread itself.
    pub(super) name: String,
}

/// The threads seen, by thread id. If the kernel reuses an id, the entry keeps the first thread.
pub(super) type Threads = BTreeMap<u32, Thread>;
