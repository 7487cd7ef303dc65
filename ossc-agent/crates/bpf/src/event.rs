//! The events that ossc's eBPF programs report about the readers of a model's files.
//!
//! Programs may read a file while ossc is still downloading it. ossc puts a fanotify permission mark on such a file.
//! The kernel then blocks each read until ossc permits it, which ossc does once the bytes have arrived.

use super::ThreadEvent;
use ossc_base::{Access, FileId};

/// An event that a probe reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeEvent {
    /// A file was accessed.
    Access(Access),
    /// A thread has touched this byte of a mapped file, and caused a page fault. The [`Access`] of that fault follows,
    /// and covers all pages that the kernel maps. Only x86-64 reports this.
    Touch {
        /// Thread id of the reader.
        tid: u32,
        /// Offset in the file.
        offset: u64,
    },
    /// A call had to wait for ossc's permission.
    Stall(Stall),
    /// A file with a fanotify permission mark was searched for holes.
    Holes(HoleSearch),
    /// A thread did something that shows where a program spends its startup time.
    Thread(ThreadEvent),
}

/// A program asked where a sparse file has holes, by lseek(2) with `SEEK_DATA` or `SEEK_HOLE`, or by the FIEMAP ioctl.
///
/// In an incomplete file, the holes are the bytes that have not arrived yet. A program that copies the file may skip
/// the holes without reading them, so its copy would contain zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HoleSearch {
    /// The file.
    pub file: FileId,
    /// Process id of the program.
    pub pid: u32,
}

/// How long a read or an mmap(2) was blocked on a file with a fanotify permission mark.
///
/// The time runs from the call's entry until the call reached the file's pages, or until it returned. Even a call that
/// is allowed at once takes some microseconds.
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
    /// How long the call was blocked, in nanoseconds.
    pub duration_ns: u64,
}
