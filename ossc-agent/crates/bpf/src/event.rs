//! Events that the probes report.

use super::ThreadEvent;
use ossc_base::{Access, FileId};

/// An event that the probes report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeEvent {
    /// A file was accessed.
    Access(Access),
    /// A call had to wait for a fanotify permission.
    Stall(Stall),
    /// A file with a fanotify permission mark was searched for holes.
    Holes(HoleSearch),
    /// A thread did something that explains a start.
    Thread(ThreadEvent),
}

/// A search for holes: lseek(2) with SEEK_DATA or SEEK_HOLE, or FIEMAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HoleSearch {
    /// The file.
    pub file: FileId,
    /// Process id of the program.
    pub pid: u32,
}

/// A read call or mmap(2) on a file with a fanotify permission mark, and how long it was held: the time from its entry
/// until it reached the file's pages, or its end. A call that is allowed at once takes some microseconds, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    /// The file.
    pub file: FileId,
    /// Process id of the reader.
    pub pid: u32,
    /// Thread id of the reader.
    pub tid: u32,
    /// Start of the call, `CLOCK_MONOTONIC` in nanoseconds.
    pub at_ns: u64,
    /// How long the call was held, in nanoseconds.
    pub duration_ns: u64,
}
