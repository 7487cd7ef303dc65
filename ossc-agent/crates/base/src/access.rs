//! A single access to a model file by a reader, such as an inference engine.
//!
//! ossc records the order in which a program reads a model, so that the next download can follow that order. It sees
//! accesses in two ways: through the gate and through the probes. Both produce this type. The type is defined in this
//! base crate, so that neither has to depend on the recording code.

use super::{ByteRange, FileId};

/// How a reader accessed a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AccessKind {
    /// open(2) and similar calls.
    Open,
    /// mmap(2).
    Map,
    /// mremap(2). The access's range is the part of the file that is mapped after the call.
    Remap,
    /// munmap(2), or a new mapping that replaces this mapping.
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
    /// The accessed bytes. The range covers the whole file if the gate or the probe does not know which bytes were
    /// accessed.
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
