//! A single access of a reader to a model file.
//!
//! Both sources of accesses, the gate (held calls) and the eBPF probes, yield this type, so that neither depends on the
//! module that records them.

use super::{ByteRange, FileId};

/// How a reader accessed a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AccessKind {
    /// open(2) and similar calls.
    Open,
    /// mmap(2).
    Map,
    /// mremap(2), with the range that is mapped behind it.
    Remap,
    /// munmap(2), or another mapping over this one.
    Unmap,
    /// A read system call.
    Read,
    /// A page fault on a mapping.
    Fault,
}

/// One access of a reader to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    /// The file.
    pub file: FileId,
    /// The accessed bytes; the whole file if the source does not know them.
    pub range: ByteRange,
    /// Kind of access.
    pub kind: AccessKind,
    /// Process id of the reader, in the agent's pid namespace.
    pub pid: u32,
    /// Thread id of the reader.
    pub tid: u32,
    /// Time of the access: `CLOCK_MONOTONIC` in nanoseconds.
    pub at_ns: u64,
}
