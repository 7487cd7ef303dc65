//! A single access to a model file by a reader, such as an inference engine.
//!
//! Two components observe accesses: the gate (the fanotify listener that blocks readers until their bytes have
//! arrived) and the probes (eBPF programs). Both produce this type. It is defined here, so that neither component has
//! to depend on the module that records accesses.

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
