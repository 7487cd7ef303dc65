//! Loads and runs the *probes*: eBPF programs that report accesses to the model files.
//!
//! The build script compiles the programs. This crate tells them which processes and files to trace, and passes their
//! events to a *sink*, which is a callback of the caller. Most events describe one [`Access`](ossc_base::Access).
//!
//! The agent and the command `trace` both start the probes, each with its own sink. The probes only observe, and a
//! model also loads correctly without them. So if this kernel lacks a feature, the probes work without that feature,
//! and [`Probes::summary`] lists the feature as missing. An [`Error`] is returned only for a mistake in the
//! configuration, or if the kernel refuses BPF altogether.
//!
//! The programs write their events to a ring buffer. One thread reads that buffer and calls the sink, until [`Probes`]
//! is dropped. The programs' log lines (aya-log) are passed to the crate `log`, from which tracing-subscriber forwards
//! them to the agent's log.

mod address_resolver;
mod attach;
mod btf;
mod config;
mod consumer;
mod decode;
mod error;
mod event;
mod fanotify_marks;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/bpf.rs"]
pub mod fuzzing;
mod inode;
mod load;
pub mod lock;
mod lockdown;
mod mapping_table;
mod probes;
mod summary;
mod targets;
mod thread_event;

#[cfg(test)]
mod tests;

pub use probes::{MAX_WATCHED_FILES, Probes};

pub use config::{FaultProbeMode, ProbeConfig, ReadProbeMode, Targets};
pub use error::Error;
pub use event::{HoleSearch, ProbeEvent, Stall};
pub use fanotify_marks::PermissionMarks;
pub use load::raise_memlock_limit;
pub use lockdown::Lockdown;
pub use summary::{MissingFeature, ProbeSummary};
pub use thread_event::{Step, ThreadEvent, ThreadState};
