//! Fixed-layout records shared by the eBPF programs and user space.
//!
//! The programs of `ossc-ebpf` write the records, and the crate `ossc-bpf` decodes them. This crate contains no logic.
//!
//! The records consist of `u32` and `u64` members without implicit padding, for two reasons. The two sides are built by
//! different compilers for different targets, and must agree on the layout. Also, padding is uninitialised, and the
//! kernel's eBPF verifier refuses to copy such bytes to user space.
#![no_std]

mod access;
mod limits;
mod lock;
mod settings;
mod start;

pub use access::{
    Inode, KIND_END, KIND_FAULT, KIND_FORK, KIND_HOLES, KIND_MAP, KIND_OPEN, KIND_PAGE_FAULT, KIND_READ,
    KIND_REMAP, KIND_STALL, KIND_UNMAP, Record, Span,
};
pub use limits::{
    CALLS_IN_FLIGHT_MAX, CGROUPS_MAX, LOCK_PROCESSES_MAX, LOCKED_FILES_MAX, LOCKS_MAX, LOSSES, LOST_CHILDREN,
    LOST_RECORDS, READERS_MAX, RING_BYTES, TARGETS_MAX, THREADS_MAX, WAKE_INTERVAL_MS, WATCHED_MAX,
};
pub use lock::{
    Claim, Claims, EVENT_BITS, EVENT_BITS_KNOWN, LOCK_ADD, LOCK_ADD_CLOSED, LOCK_ADD_READ_ONLY,
    LOCK_ADD_SPARSE, LOCK_ANSWER_SLOTS, LOCK_COUNT, LOCK_DISABLE, LOCK_DONE, LOCK_EXEMPT, LOCK_FILE_COUNT,
    LOCK_FULL, LOCK_GUARD, LOCK_HELD_READS, LOCK_HOLDS_READS, LOCK_IS_ABANDONED, LOCK_IS_GUARD, LOCK_REFUSES,
    LOCK_REMOVE, LOCK_REQUESTS, LOCK_SLOTS, LOCK_WAS_MAPPED, Lock, LockedFile, REFUSE_ALL, REFUSE_CLOSED,
    REFUSE_HOLES, REFUSE_UNHELD, WAS_MAPPED,
};
pub use settings::{Offsets, Settings, SystemCalls};
pub use start::*;
